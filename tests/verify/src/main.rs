//! `cargo verify`: runs every check that must pass before a change is merged. It never writes to
//! the source tree.
//!
//! It uses a single build: the whole workspace with debug assertions. `cargo verify release` also
//! builds the optimized binary, checks that a seed produces the same run in both
//! builds, simulates hundreds of clusters, and runs `kontiki chaos matrix` and the soak plan.
//! `cargo verify host` runs only its checks on a Debian virtual machine, which are in `../host`.
//! `cargo verify check` runs only rustfmt, clippy and the [quick tests](quick_tests).
//!
//! No step builds a single package. Cargo recompiles a crate for each feature set, and a package on
//! its own resolves different features than the whole workspace.

mod quick_tests;

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

/// A command to run, with its arguments.
#[derive(Clone, Copy)]
enum Step {
    Cargo(&'static [&'static str]),
    /// Runs the debug build of `kontiki` from an earlier step, which has assertions enabled.
    DebugBuild(&'static [&'static str]),
    /// Runs the optimized build, which is more than ten times faster.
    ReleaseBuild(&'static [&'static str]),
    /// Runs both builds and requires identical output, so that a failure found with one can be
    /// reproduced with the other.
    BothBuilds(&'static [&'static str]),
    /// Runs the optimized build and the runtime tests on a Debian virtual machine.
    Host,
    /// Runs the tests that [`quick_tests`] selects.
    QuickTests,
}

impl Step {
    /// Returns the command line for display.
    fn command_line(self) -> String {
        let (program, args) = match self {
            Self::Cargo(args) => ("cargo", args),
            Self::QuickTests => ("cargo", quick_tests::CARGO_ARGS),
            Self::Host => ("cargo", &["verify", "host"][..]),
            Self::DebugBuild(args) | Self::ReleaseBuild(args) | Self::BothBuilds(args) => {
                ("kontiki", args)
            }
        };
        format!("{program} {}", args.join(" "))
    }

    /// Runs the step and returns whether it passed.
    fn run(self) -> bool {
        let succeeds = |mut command: Command| command.status().is_ok_and(|status| status.success());
        match self {
            Self::Cargo(args) => succeeds(cargo(args)),
            Self::DebugBuild(args) => succeeds(kontiki("debug", args)),
            Self::ReleaseBuild(args) => succeeds(kontiki("release", args)),
            Self::BothBuilds(args) => builds_agree(args),
            Self::Host => succeeds(host()),
            Self::QuickTests => {
                let mut command = cargo(quick_tests::CARGO_ARGS);
                let runner = target_dir().join("debug/verify");
                command
                    .arg("--config")
                    .arg(quick_tests::runner_config(&runner));
                succeeds(command)
            }
        }
    }
}

/// Returns whether the debug and release builds both succeed and print the same output.
fn builds_agree(args: &[&str]) -> bool {
    let profiles = ["debug", "release"];
    let stdout = profiles.map(|profile| {
        let output = kontiki(profile, args)
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    });
    let agree = stdout[0].is_some() && stdout[0] == stdout[1];
    if !agree {
        for (profile, stdout) in profiles.iter().zip(&stdout) {
            eprintln!("verify: the {profile} build printed {stdout:?}");
        }
    }
    agree
}

/// The steps of `cargo verify check`.
const CHECK_STEPS: &[(&str, Step)] = &[
    ("format", Step::Cargo(FORMAT_ARGS)),
    ("lints", Step::Cargo(CLIPPY_ARGS)),
    ("quick tests", Step::QuickTests),
];

/// The steps, in order. The first failure stops the run.
const STEPS: &[(&str, Step)] = &[
    ("format", Step::Cargo(FORMAT_ARGS)),
    ("dependencies", Step::Cargo(DENY_ARGS)),
    ("lints", Step::Cargo(CLIPPY_ARGS)),
    // The end-to-end tests start the binary, so it is built before they run.
    (
        "build",
        Step::Cargo(&[
            "build",
            "--locked",
            "--workspace",
            "--all-targets",
            "--quiet",
        ]),
    ),
    ("tests", Step::Cargo(NEXTEST_ARGS)),
    ("faults", Step::DebugBuild(FAULT_FAMILIES_ARGS)),
    ("installed machines", Step::DebugBuild(CERT_EXPIRY_ARGS)),
];

/// The additional steps of `cargo verify release`. They are separate because the release build
/// takes as long as everything else.
const RELEASE_STEPS: &[(&str, Step)] = &[
    ("slow tests", Step::Cargo(SLOW_TESTS_ARGS)),
    ("parity with kube-apiserver", Step::Cargo(PARITY_ARGS)),
    (
        "release build",
        Step::Cargo(&["build", "--locked", "--release", "--quiet"]),
    ),
    ("memory of requests", Step::Cargo(MEMORY_TESTS_ARGS)),
    ("one seed, two builds", Step::BothBuilds(DETERMINISM_ARGS)),
    ("simulations", Step::ReleaseBuild(SIM_ARGS)),
    ("clusters", Step::ReleaseBuild(CLUSTER_SIM_ARGS)),
    (
        "autoscaling",
        Step::ReleaseBuild(&["chaos", "replay", "0", "--plan", "black-friday"]),
    ),
    (
        "three hours",
        Step::ReleaseBuild(&["chaos", "replay", "0", "--plan", "long-running"]),
    ),
    (
        "dead nodes",
        Step::ReleaseBuild(&[
            "chaos",
            "sim",
            "--plan",
            "node-death",
            "--from",
            "1",
            "--seeds",
            "3",
            "--out",
            "target",
        ]),
    ),
    (
        "real workloads",
        Step::ReleaseBuild(&["chaos", "real", "--plan", "tenants"]),
    ),
    (
        "devices",
        Step::ReleaseBuild(&["chaos", "real", "--plan", "devices"]),
    ),
    (
        "data plane",
        Step::ReleaseBuild(&["chaos", "real", "--plan", "dataplane"]),
    ),
    (
        "full load",
        Step::ReleaseBuild(&["chaos", "real", "--plan", "full-load"]),
    ),
    ("Debian host", Step::Host),
    (
        "sick servers",
        Step::ReleaseBuild(&["chaos", "matrix", "--out", "target/chaos-matrix"]),
    ),
    (
        "soak",
        Step::ReleaseBuild(&[
            "chaos",
            "real",
            "--plan",
            "soak",
            "--out",
            "target/chaos-soak",
        ]),
    ),
];

const FORMAT_ARGS: &[&str] = &["fmt", "--all", "--check"];
const CLIPPY_ARGS: &[&str] = &[
    "clippy",
    "--locked",
    "--workspace",
    "--all-targets",
    "--quiet",
    "--",
    "-D",
    "warnings",
];
/// The final status names the tests that are marked `#[ignore]`.
const NEXTEST_ARGS: &[&str] = &[
    "nextest",
    "run",
    "--locked",
    "--workspace",
    "--no-fail-fast",
    "--final-status-level",
    "skip",
];
/// The tests that are marked `#[ignore = "release check: …"]`.
const SLOW_TESTS_ARGS: &[&str] = &[
    "nextest",
    "run",
    "--locked",
    "--workspace",
    "--profile",
    "long",
    "--run-ignored",
    "only",
    "-E",
    "test(/^(backups|dependencies|fitness|full_disk|identity|sim::backup_tests|sim::kube::scenario_tests)::/)",
];
/// The test reports itself as skipped unless `KONTIKI_KUBE_APISERVER` names a kube-apiserver.
const PARITY_ARGS: &[&str] = &[
    "test",
    "--locked",
    "--workspace",
    "--test",
    "it",
    "upstream_parity",
    "--",
    "--ignored",
];
const MEMORY_TESTS_ARGS: &[&str] = &[
    "test",
    "--locked",
    "--release",
    "--workspace",
    "--test",
    "memory",
    "--",
    "--ignored",
    "--nocapture",
    "--test-threads=1",
];
const DENY_ARGS: &[&str] = &["deny", "--locked", "check", "bans", "licenses", "sources"];
const CARGO_TEST_ARGS: &[&str] = &["test", "--locked", "--workspace", "--no-fail-fast"];

/// Simulates whole clusters: API servers, controllers, scheduler and nodes.
const CLUSTER_SIM_ARGS: &[&str] = &[
    "chaos", "sim", "--nodes", "8", "--from", "1", "--seeds", "20", "--time", "10s", "--out",
    "target",
];

/// Replays a seed with many kinds of faults, including the control plane. The output contains a
/// hash of the entire run.
const DETERMINISM_ARGS: &[&str] = &["chaos", "replay", "5", "--time", "8s", "--nodes", "3"];

/// Simulates the same first seeds in every run, so that the result depends on the change and not on
/// luck. `kontiki chaos sim --fresh` explores new seeds.
const SIM_ARGS: &[&str] = &[
    "chaos",
    "sim",
    "--regress",
    "chaos/seeds",
    "--from",
    "1",
    "--seeds",
    "200",
    "--time",
    "10s",
    "--out",
    "target",
];

/// Runs real processes with one fault from each family.
const FAULT_FAMILIES_ARGS: &[&str] = &["chaos", "real", "--plan", "families", "--by-flags"];

/// Runs a cluster installed as operators install it, while its certificates expire.
const CERT_EXPIRY_ARGS: &[&str] = &["chaos", "real", "--plan", "years"];

const HOST_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/host/run");

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let steps = match args.as_slice() {
        [] => STEPS.to_vec(),
        ["check"] => CHECK_STEPS.to_vec(),
        ["release"] => [STEPS, RELEASE_STEPS].concat(),
        ["host", args @ ..] => {
            let error = host().args(args).exec();
            eprintln!("verify: cannot run {HOST_SCRIPT}: {error}");
            return ExitCode::FAILURE;
        }
        [quick_tests::RUNNER_ARG, binary, ..] => {
            let package = std::env::var("CARGO_PKG_NAME").unwrap_or_default();
            return quick_tests::run(&package, Path::new(binary));
        }
        _ => {
            eprintln!("usage: cargo verify [check | release | host [OPTIONS]]");
            return ExitCode::from(2);
        }
    };
    match verify(&steps) {
        Ok(code) => code,
        Err(error) => {
            eprintln!(
                "verify: cannot write or read the list of skipped tests in {}: {error}",
                skip_log().display()
            );
            ExitCode::FAILURE
        }
    }
}

/// Runs the steps, and then lists the tests that could not run on this machine.
fn verify(steps: &[(&str, Step)]) -> io::Result<ExitCode> {
    std::fs::write(skip_log(), "")?;
    let code = run_steps(steps);
    eprintln!(
        "verify: {}",
        kontiki_skip::summary(&std::fs::read_to_string(skip_log())?)
    );
    Ok(code)
}

fn run_steps(steps: &[(&str, Step)]) -> ExitCode {
    let mut timings = Vec::new();
    for (name, step) in steps {
        let step = match *step {
            Step::Cargo(NEXTEST_ARGS) if !is_installed("nextest") => Step::Cargo(CARGO_TEST_ARGS),
            Step::Cargo(DENY_ARGS) if !is_installed("deny") => {
                eprintln!("verify: {name}: skipped, because cargo-deny is not installed");
                continue;
            }
            step => step,
        };
        eprintln!("verify: {name}: {}", step.command_line());
        let (ok, elapsed) = timed(|| step.run());
        timings.push(format!("{name} {:.0} s", elapsed.as_secs_f64()));
        if !ok {
            eprintln!("verify: {name} failed after {:.0} s", elapsed.as_secs_f64());
            return ExitCode::FAILURE;
        }
    }
    eprintln!("verify: all good ({})", timings.join(", "));
    ExitCode::SUCCESS
}

fn is_installed(subcommand: &str) -> bool {
    let output = cargo(&[subcommand, "--version"]).output();
    output.is_ok_and(|output| output.status.success())
}

fn cargo(args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .args(args)
        .env(kontiki_skip::LOG_VARIABLE, skip_log());
    // Remove the variables that `cargo run` set for this package. They would rerun ring's build
    // script and recompile half of the workspace, both now and in the next manual cargo run.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| {
            name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
        }) {
            command.env_remove(name);
        }
    }
    command
}

fn host() -> Command {
    let mut command = Command::new(HOST_SCRIPT);
    command.env("CARGO_TARGET_DIR", target_dir());
    command
}

/// Returns Cargo's target directory. This binary is in its `debug` subdirectory.
fn target_dir() -> PathBuf {
    let current_exe = std::env::current_exe().unwrap_or_default();
    current_exe
        .parent()
        .and_then(Path::parent)
        .unwrap_or(Path::new("target"))
        .to_owned()
}

/// Returns the file in which tests record that they were skipped.
fn skip_log() -> PathBuf {
    target_dir().join("skipped-tests.tsv")
}

/// Returns a command that runs the `kontiki` binary of a Cargo profile.
fn kontiki(profile: &str, args: &[&str]) -> Command {
    let mut command = Command::new(target_dir().join(profile).join("kontiki"));
    command.args(args);
    command
}

#[allow(
    clippy::disallowed_methods,
    reason = "measures wall-clock time for display only"
)]
fn timed<T>(f: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    let value = f();
    (value, start.elapsed())
}
