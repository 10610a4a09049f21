//! The steps of `make check`, `make test` and `make release`.
//!
//! A step builds the binaries that it runs, so it can run alone, and never tests a stale one.

use std::time::Duration;

/// Timeouts only end steps that hang. Most steps may have to build first, which takes hours on a
/// slow, busy machine.
const DEFAULT_TIMEOUT: Duration = Duration::from_hours(6);
const LONG_TIMEOUT: Duration = Duration::from_hours(12);

/// Commands for one shell, which has read `.ci/lib.sh` and exits at the first error.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    pub(crate) name: &'static str,
    pub(crate) commands: &'static [&'static str],
    pub(crate) always_runs: bool,
    pub(crate) timeout: Duration,
}

pub(crate) const fn step(name: &'static str, commands: &'static [&'static str]) -> Step {
    Step {
        name,
        commands,
        always_runs: false,
        timeout: DEFAULT_TIMEOUT,
    }
}

impl Step {
    /// Marks a step whose result depends on more than the commit, so a resumed release repeats it.
    pub(crate) const fn always(mut self) -> Self {
        self.always_runs = true;
        self
    }

    const fn long(mut self) -> Self {
        self.timeout = LONG_TIMEOUT;
        self
    }
}

const ROOT: &str = "require_root";
const BUILD: &str = "cargo build --locked --workspace --all-targets --quiet";
/// After this command, `kontiki` is the optimized build, which is more than ten times faster.
const OPTIMIZED: &str = "cargo build --locked --release --quiet; PATH=$target_dir/release:$PATH";

const FORMAT: Step = step("format", &["cargo fmt --all --check"]);
const LINTS: Step = step(
    "lints",
    &["cargo clippy --locked --workspace --all-targets --quiet -- -D warnings"],
);

/// Gives [`LINTS`] a head start with the CPU time that a step leaves idle. Nothing waits for this
/// run, because it starves on a busy machine. `timeout` passes the signal on to the compilers.
const LINT_WHILE_IDLE: &str = "timeout 1h nice -n 19 \
    cargo clippy --locked --workspace --all-targets -- -D warnings &>/dev/null & \
    trap 'kill %1 2>/dev/null || true' EXIT";

#[rustfmt::skip]
pub(crate) const CHECK: &[Step] = &[
    FORMAT,
    LINTS,
    // The skipped modules start or simulate whole clusters.
    step("unit-tests", &[
        // Many tests wait for a socket or the disk.
        "export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((3 * $(nproc)))}",
        "cargo test --locked --quiet --no-fail-fast --lib --bins --workspace \
         --exclude=kontiki-{chaos,features,local,tests} -- --skip=raft::tests::",
        "cargo test --locked --quiet --no-fail-fast --lib \
         --package=kontiki-{chaos,local,tests} -- --skip={sim,real,nodes::tests}::",
    ]),
    // The integration tests of these crates start no server.
    step("pure-crates", &[
        "cargo test --locked --quiet --no-fail-fast --test '*' \
         --package=kontiki-{control,machinery,manual,mvcc,registry,tree}",
    ]),
    step("structure", &[
        "cargo test --locked --quiet --package kontiki-tests --test it \
         -- tidy:: import_cycles:: sleeps:: --skip=building_one_crate",
    ]),
];

#[rustfmt::skip]
pub(crate) const TEST: &[Step] = &[
    FORMAT,
    step("dependencies", &[
        "require cargo-deny",
        "cargo deny --locked check bans licenses sources",
    ]),
    step("script-lints", &[".ci/lint-scripts"]),
    step("manual-machine", &["tests/manual/machine/self-test"]),
    step("build", &[BUILD]),
    step("chaos-real", &[
        "((EUID == 0)) || skip 'the plans families and years need root'",
        BUILD,
        LINT_WHILE_IDLE,
        r#""$target_dir/debug/kontiki" chaos real --plan families --by-flags"#,
        r#""$target_dir/debug/kontiki" chaos real --plan years"#,
    ]),
    LINTS,
    // The final status names the tests that are marked `#[ignore]`. Many tests mostly wait, so
    // one test per core would leave the cores idle.
    step("tests", &[
        BUILD,
        "cargo nextest run --locked --workspace --no-fail-fast --final-status-level skip \
         --test-threads ${NEXTEST_TEST_THREADS:-$(($(nproc) + 2))}",
    ]),
];

pub(crate) const RELEASE: &[&[Step]] = &[PRECONDITIONS, TEST, UPGRADES, SLOW_CHECKS, ARTIFACTS];

#[rustfmt::skip]
const PRECONDITIONS: &[Step] = &[
    step("version", &[".ci/release/check-version"]),
    step("advisories", &[".ci/release/check-advisories"]).always(),
    step("scripts", &[
        "require shellcheck",
        "shellcheck $(git grep -lE '^#!|shell=bash' .ci tests/manual/machine tests/verify/host)",
    ]),
    step("workflows", &["require actionlint", "actionlint"]),
];

/// The last release is upgraded while it serves, and earlier ones after a full stop. Version 0.1.0
/// installs no machines; the tests in `released_data` open what it has stored.
#[rustfmt::skip]
const UPGRADES: &[Step] = &[
    step("upgrade-0.2.0", &[BUILD, ".ci/release/check-upgrade 577303595b4b versions::installed"]),
    step("upgrade-0.3.0", &[BUILD, ".ci/release/check-upgrade 7c51ebf3e95a versions::installed"]),
    step("upgrade-0.4.0", &[
        BUILD,
        ".ci/release/check-upgrade 05035117b31f versions::installed",
        ".ci/release/check-upgrade 05035117b31f",
    ]),
];

#[rustfmt::skip]
const SLOW_CHECKS: &[Step] = &[
    // The tests that .config/nextest.toml leaves out, and those that are marked `#[ignore]`. The
    // filter names the exceptions, so that no new test is missed. Other steps run them, except for
    // the one that needs an external client.
    step("slow-tests", &[
        BUILD,
        "cargo nextest run --locked --workspace --ignore-default-filter -E 'not default()'",
        "cargo nextest run --locked --workspace --run-ignored only -E 'not ( \
         binary_id(kontiki-apiserver::memory) | test(/^(sim|upstream_parity)::/) \
         | test(/^upgrade::(versions::installed)?[a-z_]+$/) \
         | test(scale_demo) | test(external_client_can_use_the_sockets))'",
    ]),
    step("scale-demo", &[
        ROOT,
        OPTIMIZED,
        "cargo nextest run --locked --release --package kontiki-tests --test it \
         --run-ignored only scale_demo",
    ]),
    step("manual", &[
        ROOT,
        OPTIMIZED,
        // The pages' machines have no route out, and get Go's modules from the host's cache.
        "go -C proto/clients/go mod tidy -diff",
        "GLOBIGNORE=docs/how-to/grpc.md",
        r#"cargo manual --binary "$target_dir/release/kontiki" docs/{start,how-to}/*.md"#,
    ]),
    step("manual-grpc", &[
        ROOT,
        "require grpcurl",
        OPTIMIZED,
        r#"cargo manual --binary "$target_dir/release/kontiki" docs/how-to/grpc.md"#,
    ]),
    step("upstream-parity", &[
        "[[ -v KONTIKI_KUBE_APISERVER ]] || skip 'KONTIKI_KUBE_APISERVER is not set'",
        "cargo test --locked --package kontiki-apiserver --test it upstream_parity -- --ignored",
    ]),
    step("instructions", &[
        "require valgrind vgdb",
        OPTIMIZED,
        "last_release=$(.ci/release/build-earlier 05035117b31f release)",
        r#"kontiki bench instructions --vs "$last_release" --max-growth 5"#,
    ]),
    step("request-memory", &[
        OPTIMIZED,
        "cargo test --locked --release --package kontiki-apiserver --test memory \
         -- --ignored --nocapture --test-threads=1",
    ]),
    // A failure that one build finds must be reproducible with the other. The output contains a
    // hash of the entire run.
    step("determinism", &[
        BUILD,
        OPTIMIZED,
        "replay='chaos replay 5 --time 8s --nodes 3'",
        r#"expected=$("$target_dir/debug/kontiki" $replay)"#,
        r#"actual=$(kontiki $replay); diff <(echo "$expected") <(echo "$actual")"#,
    ]),
    // Includes the tests that are too slow without optimization. The two exceptions take their
    // input from the environment.
    step("sim-tests", &[
        OPTIMIZED,
        "cargo nextest run --locked --release --package kontiki-chaos --run-ignored all \
         -E 'test(/^sim::/) - test(/print_trace_hash|run_command_from_env/)'",
    ]),
    // The seeds are fixed, so that the result depends on the change and not on luck.
    step("sim-store", &[
        OPTIMIZED,
        "kontiki chaos sim --regress chaos/seeds --from 1 --seeds 200 --time 10s --out target",
    ]),
    step("sim-clusters", &[
        OPTIMIZED,
        "kontiki chaos sim --nodes 8 --from 1 --seeds 20 --time 10s --out target",
    ]),
    step("sim-node-death", &[
        OPTIMIZED,
        "kontiki chaos sim --plan node-death --from 1 --seeds 3 --out target",
    ]),
    step("sim-false-alarms", &[
        OPTIMIZED,
        "kontiki chaos sim --plan false-alarms --from 1 --seeds 3 --out target",
    ]),
    step("sim-upgrades", &[OPTIMIZED, "kontiki chaos sim --upgrades --from 1 --seeds 500"]),
    step("sim-liveness", &[OPTIMIZED, "kontiki chaos sim --liveness --from 1 --seeds 1000"]),
    step("sim-black-friday", &[OPTIMIZED, "kontiki chaos replay 0 --plan black-friday"]),
    step("sim-long-running", &[OPTIMIZED, "kontiki chaos replay 0 --plan long-running"]),
    // With a target directory of its own, so that target/release/kontiki never has mutants.
    step("mutants", &[
        ROOT,
        "CARGO_TARGET_DIR=$target_dir/mutants \
         cargo run --locked --release --quiet --features mutants -- chaos score --budget 60s",
    ]).long(),
    step("real-tenants", &[ROOT, OPTIMIZED, "kontiki chaos real --plan tenants"]),
    step("real-devices", &[ROOT, OPTIMIZED, "kontiki chaos real --plan devices"]),
    step("real-dataplane", &[ROOT, OPTIMIZED, "kontiki chaos real --plan dataplane"]),
    step("real-floating-address", &[ROOT, OPTIMIZED, "kontiki chaos real --plan floating-address"]),
    step("real-behind-nat", &[ROOT, OPTIMIZED, "kontiki chaos real --plan behind-nat"]),
    step("real-full-load", &[ROOT, OPTIMIZED, "kontiki chaos real --plan full-load"]),
    step("debian-host", &[
        ROOT,
        "[[ $host_arch == x86_64 ]] || skip 'needs an x86-64 host'",
        "require qemu-system-x86_64 mmdebstrap ssh",
        BUILD,
        OPTIMIZED,
        "tests/verify/host/run",
    ]).long(),
    step("fault-matrix", &[
        ROOT,
        OPTIMIZED,
        r#"kontiki chaos matrix --resume --out "${ARTIFACTS%/*}/fault-matrix""#,
    ]).long(),
    step("soak", &[
        ROOT,
        OPTIMIZED,
        "kontiki chaos real --plan soak --out target/chaos-soak",
    ]).long(),
];

#[rustfmt::skip]
const ARTIFACTS: &[Step] = &[
    step("binary-x86_64", &[
        "binary=$(.ci/release/compile x86_64 dist)",
        r#".ci/release/archive "$ARTIFACTS" x86_64 "$binary""#,
    ]).long(),
    step("binary-aarch64", &[
        "binary=$(.ci/release/compile aarch64 dist)",
        r#".ci/release/archive "$ARTIFACTS" aarch64 "$binary""#,
    ]).long(),
    step("packages-x86_64", &[r#".ci/release/packages "$ARTIFACTS" x86_64"#]),
    step("packages-aarch64", &[r#".ci/release/packages "$ARTIFACTS" aarch64"#]),
    step("clients", &[r#".ci/release/clients "$ARTIFACTS""#]),
    step("check-install", &[r#".ci/release/check-install "$ARTIFACTS""#]),
    step("check-image", &[r#".ci/release/check-image "$ARTIFACTS""#]),
    step("check-aarch64", &[r#".ci/release/check-emulated "$ARTIFACTS" aarch64"#]),
    step("sign", &[r#".ci/release/sign "$ARTIFACTS" "${SIGNING_KEY:-}""#]).always(),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_earlier_version_in_the_changelog_has_an_upgrade_step() {
        let versions = include_str!("../../../CHANGELOG.md")
            .lines()
            .filter_map(|line| line.strip_prefix("## ")?.split(' ').next())
            .filter(|version| version.starts_with(char::is_numeric));
        for version in versions.filter(|v| !["0.1.0", env!("CARGO_PKG_VERSION")].contains(v)) {
            let name = format!("upgrade-{version}");
            assert!(
                UPGRADES.iter().any(|step| step.name == name),
                "add the step {name}"
            );
        }
    }
}
