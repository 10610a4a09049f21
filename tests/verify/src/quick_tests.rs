//! Selects the tests of `make check`: unit tests, the integration tests of the pure crates, and the
//! structural rules.
//!
//! Selecting packages on cargo's command line would change their features and recompile their
//! dependencies. Cargo therefore builds all test binaries, and starts each through this program as
//! its runner, which skips the binary or adds filters.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The argument with which cargo starts this program as a runner.
pub(crate) const RUNNER_ARG: &str = "run-quick-tests";

pub(crate) const CARGO_ARGS: &[&str] = &[
    "test",
    "--locked",
    "--workspace",
    "--tests",
    "--no-fail-fast",
];

/// Their integration tests start no server.
const PURE_PACKAGES: &[&str] = &[
    "kontiki-control",
    "kontiki-machinery",
    "kontiki-mvcc",
    "kontiki-registry",
];

/// Returns the value of cargo's `--config` that makes `runner` start every test binary.
pub(crate) fn runner_config(runner: &Path) -> String {
    format!("target.'cfg(all())'.runner = [{runner:?}, {RUNNER_ARG:?}]")
}

/// Runs the quick tests of one test binary of `package`.
pub(crate) fn run(package: &str, binary: &Path) -> ExitCode {
    let Some(filters) = filters(package, binary) else {
        eprintln!("verify: left to `make test`");
        return ExitCode::SUCCESS;
    };
    let error = Command::new(binary).arg("--quiet").args(filters).exec();
    eprintln!("verify: cannot run {}: {error}", binary.display());
    ExitCode::FAILURE
}

/// Returns libtest's arguments, or `None` if the binary has no quick tests.
fn filters(package: &str, binary: &Path) -> Option<&'static [&'static str]> {
    if PURE_PACKAGES.contains(&package) {
        return Some(&[]);
    }
    if is_integration_test(package, binary) {
        return (package == "kontiki-tests").then_some(&["tidy::", "import_cycles::"]);
    }
    // These modules start or simulate whole clusters.
    Some(match package {
        "kontiki-chaos" => &["--skip", "sim::", "--skip", "real::"],
        "kontiki-store" => &["--skip", "raft::tests::"],
        "kontiki-local" => &["--skip", "nodes::tests::"],
        _ => &[],
    })
}

/// Cargo names a test binary `TARGET-HASH`, and the target of unit tests is named after its package.
fn is_integration_test(package: &str, binary: &Path) -> bool {
    let name = binary.file_name().unwrap_or_default().to_string_lossy();
    let target = name.split('-').next().unwrap_or_default().replace('_', "-");
    package != target && package.strip_prefix("kontiki-") != Some(&target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integration_tests_run_only_if_they_start_no_server() {
        for (package, binary, runs) in [
            ("kontiki", "deps/kontiki-0a1b", true),
            ("kontiki-verify", "deps/verify-0a1b", true),
            ("kontiki-apiserver", "deps/kontiki_apiserver-0a1b", true),
            ("kontiki-apiserver", "deps/it-0a1b", false),
            ("kontiki-agents", "deps/acting-0a1b", false),
            ("kontiki-control", "deps/it-0a1b", true),
        ] {
            let filters = filters(package, Path::new(binary));
            assert_eq!(filters.is_some(), runs, "{package}: {binary}");
        }
    }
}
