//! `kontiki envtest` with a test command and with `--serve`, and the fixtures that are built on it.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kontiki_sdk::envtest::Envtest;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::{Output, python, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::{eventually, until_ok};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::tidy::repo_root;

const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

/// Returns the command, with `dir` as its working directory and for its temporary files.
fn envtest(dir: &TempDir, flags: &str) -> Command {
    let mut command = Command::new(kontiki_binary());
    command.arg("envtest").args(flags.split_whitespace());
    command.current_dir(dir).env("TMPDIR", dir.path());
    command
}

fn suite(dir: &TempDir, flags: &str, script: &str) -> Command {
    let mut command = envtest(dir, flags);
    command.args(["--", "sh", "-ec", script]);
    command
}

fn is_empty(dir: &TempDir) -> bool {
    dir.path().read_dir().unwrap().next().is_none()
}

fn kubectl(kubeconfig: &Path, args: &str) -> Output {
    let mut command = Command::new("kubectl");
    command.env("KUBECONFIG", kubeconfig).args(args.split(' '));
    run(&mut command, TIMEOUT)
}

#[track_caller]
fn assert_fails_with(output: &Output, text: &str) {
    assert!(
        !output.success && output.stderr.contains(text),
        "{output:?}"
    );
}

/// A process whose standard input stays open.
struct Running(Child);

impl Running {
    /// Returns once the process has printed a line.
    fn start(command: &mut Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut running = command.spawn().map(Self).unwrap();
        let stdout = BufReader::new(running.0.stdout.take().unwrap());
        stdout.lines().next().unwrap().unwrap();
        running
    }

    /// Returns the exit code.
    fn stop(mut self, signal: Signal) -> Option<i32> {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
        let exited = || self.0.try_wait().unwrap().ok_or("it is running");
        until_ok("the process exits", exited).code()
    }
}

/// Counts the processes whose command line names a file in `dir`.
fn count_processes(dir: &TempDir) -> usize {
    let processes = procfs::process::all_processes().unwrap().flatten();
    processes
        .filter_map(|process| process.cmdline().ok())
        .filter(|args| args.join(" ").contains(dir.path().to_str().unwrap()))
        .count()
}

#[test]
fn suite_gets_the_assets_and_no_cached_results() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"test "$TEST_ASSET_ETCD" = "$KUBEBUILDER_ASSETS/etcd"
        "$TEST_ASSET_KUBE_APISERVER" --help | grep -q etcd-servers
        echo "$GOFLAGS $KONTIKI_ENVTEST_CONTROLLERS""#;
    let mut command = suite(&dir, "--controllers namespace", script);
    let stdout = run(command.env("GOFLAGS", "-mod=vendor"), TIMEOUT).expect_ok();
    assert_eq!(stdout, "-count=1 -mod=vendor namespace\n");
    assert!(is_empty(&dir));
}

#[test]
fn signals_and_exit_codes_are_passed_on() {
    let dir = tempfile::tempdir().unwrap();
    for (script, code) in [
        ("trap 'exit 7' TERM; echo; while sleep 0.05; do :; done", 7),
        ("echo; exec cat", 143),
    ] {
        let running = Running::start(&mut suite(&dir, "", script));
        assert_eq!(running.stop(Signal::SIGTERM), Some(code));
        assert!(is_empty(&dir));
    }
}

#[test]
fn no_server_or_file_outlives_the_suite() {
    let script = r#"url=http://127.0.0.1:0
        data=$TMPDIR/k8s_test_framework_1
        "$TEST_ASSET_ETCD" --data-dir=$data --unsafe-no-fsync --listen-peer-urls=$url \
            --listen-client-urls=$url --advertise-client-urls=$url >/dev/null 2>&1 &
        until test -d $data/store/log; do kill -0 $!; sleep 0.01; done
        echo hit >>"$KONTIKI_ENVTEST_FAULT_LOG"
        echo; exec cat"#;
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let dir = tempfile::tempdir().unwrap();
        let running = Running::start(&mut suite(&dir, "--faults", script));
        assert_eq!(count_processes(&dir), 1);
        running.stop(signal);
        eventually("the store exits", || count_processes(&dir) == 0);
        eventually("the files are removed", || is_empty(&dir));
    }
}

#[test]
fn invalid_settings_are_reported_before_the_suite_runs() {
    let dir = tempfile::tempdir().unwrap();
    for name in [
        "KONTIKI_ENVTEST_CONTROLERS",
        "KONTIKI_ENVTEST_FAULT_SEED",
        "USE_EXISTING_CLUSTER",
    ] {
        let output = run(suite(&dir, "", "touch ran").env(name, "true"), TIMEOUT);
        assert_fails_with(&output, name);
        assert!(is_empty(&dir));
    }
}

#[test]
fn command_without_the_separator_is_not_taken_for_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let output = run(&mut envtest(&dir, "sh"), TIMEOUT);
    assert_fails_with(&output, "kontiki envtest -- sh");
    assert!(is_empty(&dir));
    run(&mut envtest(&dir, "./sh"), TIMEOUT).expect_ok();
}

#[test]
fn suite_passes_only_if_a_fault_hit_in_this_run() {
    let dir = tempfile::tempdir().unwrap();
    let run_script = |script: &str| {
        let mut command = suite(&dir, "--faults", script);
        run(command.env("KONTIKI_ENVTEST_FAULT_LOG", "hits"), TIMEOUT)
    };
    let hit = run_script(r#"mkdir pkg; cd pkg; seq 2 >>"$KONTIKI_ENVTEST_FAULT_LOG""#);
    assert!(hit.stderr.contains("faults that hit: 2\n"), "{hit:?}");
    hit.expect_ok();
    assert_fails_with(&run_script("true"), "no fault hit them");
    // A server has emptied the log, because it was full.
    run_script("seq 1 >hits").expect_ok();
}

#[test]
fn failed_suite_gets_the_last_hits_and_the_command_that_repeats_them() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"seq 100 >>"$KONTIKI_ENVTEST_FAULT_LOG"; false"#;
    let mut command = suite(&dir, "", script);
    command.env("KONTIKI_ENVTEST_FAULT_SEED", "7");
    let output = run(command.env("KONTIKI_ENVTEST_FAULT_PERCENT", "5"), TIMEOUT);
    assert_fails_with(&output, "faults that hit: 100\n  (70 not shown)\n  71\n");
    assert_fails_with(
        &output,
        ": KONTIKI_ENVTEST_FAULT_PERCENT=5 kontiki envtest --seed 7 -- sh -ec '",
    );
    let mut lines = output.stderr.lines();
    let log = lines.find_map(|line| line.strip_prefix("the whole list is in "));
    let hits = std::fs::read_to_string(log.unwrap()).unwrap();
    assert_eq!(hits.lines().count(), 100);
}

#[test]
fn no_process_or_file_outlives_the_server_command() {
    let dir = tempfile::tempdir().unwrap();
    let start = || Running::start(&mut envtest(&dir, "--serve"));
    let terminated = start();
    let killed = start();
    assert_eq!(count_processes(&dir), 4);
    assert_eq!(terminated.stop(Signal::SIGTERM), Some(0));
    assert_eq!(count_processes(&dir), 2);
    killed.stop(Signal::SIGKILL);
    eventually("the processes exit", || count_processes(&dir) == 0);
    eventually("the files are removed", || is_empty(&dir));
}

#[test]
fn server_cleans_up_after_a_test_that_dies_during_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = envtest(&dir, "--serve");
    command
        .stdin(Stdio::null())
        .stdout(writer)
        .output()
        .unwrap();
    assert!(is_empty(&dir));
    assert_eq!(count_processes(&dir), 0);
}

#[test]
fn store_that_cannot_write_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"trap '' XFSZ; ulimit -f 16; "$KONTIKI_BINARY" envtest --serve </dev/null"#;
    let output = run(&mut suite(&dir, "", script), TIMEOUT);
    assert_fails_with(&output, "cannot start the store");
    assert_fails_with(&output, "File too large");
    assert!(is_empty(&dir));
}

#[test]
fn server_is_announced_only_when_its_nodes_are_ready() {
    if !have("kubectl") {
        return;
    }
    let builder = Envtest::builder().binary(kontiki_binary());
    let server = builder.controllers("all").start().unwrap();
    kubectl(server.admin_kubeconfig(), "get --raw /healthz").expect_ok();
}

#[test]
fn rust_helper_installs_crds_and_removes_its_files() {
    if !have("kubectl") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let builder = Envtest::builder().binary(kontiki_binary()).crds(dir.path());
    std::fs::write(dir.path().join("kustomization.yaml"), "resources: []").unwrap();
    let error = builder.clone().start().unwrap_err().to_string();
    assert!(error.contains("contains no CRD"), "{error}");

    std::fs::write(dir.path().join("crd.yaml"), CRD).unwrap();
    let server = builder.start().unwrap();
    let kubeconfig = server.operator_kubeconfig().to_owned();
    kubectl(&kubeconfig, "get --raw /apis/example.com/v1/widgets").expect_ok();
    assert_eq!(server.seed(), None);
    drop(server);
    assert!(!kubeconfig.parent().unwrap().exists());
}

#[test]
fn seed_gives_each_rust_test_its_own_faults() {
    if !have("kubectl") {
        return;
    }
    let get_errors = || {
        let builder = Envtest::builder().binary(kontiki_binary());
        let server = builder.seed(7).start().unwrap();
        kubectl(
            server.operator_kubeconfig(),
            "get nodes a b c d e f g h i j",
        )
        .stderr
    };
    let errors_of = |test: &str| {
        let thread = std::thread::Builder::new().name(test.to_owned());
        let stderr = thread.spawn(get_errors).unwrap().join().unwrap();
        Vec::from_iter(stderr.lines().map(|line| line.contains("seed 7")))
    };
    let errors = errors_of("test_a");
    assert_eq!(errors, errors_of("test_a"));
    assert_ne!(errors, errors_of("test_h"));
}

/// A user's test whose operator does not retry.
fn fragile_test() {
    let server = Envtest::builder().start().unwrap();
    kubectl(server.admin_kubeconfig(), "create configmap a").expect_ok();
    let created = kubectl(server.operator_kubeconfig(), "create configmap b");
    eventually("the hit is logged", || !server.hits().unwrap().is_empty());
    assert!(created.success, "the operator gave up");
}

#[test]
fn failed_rust_test_gets_its_hits_and_seed() {
    if std::env::var_os("RUN_FRAGILE_TEST").is_some() {
        fragile_test();
        return;
    }
    if !have("kubectl") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut command = envtest(&dir, "--seed 7 --");
    command
        .arg(std::env::current_exe().unwrap())
        .arg("failed_rust_test_gets_its_hits_and_seed")
        .env_remove("RUST_TEST_NOCAPTURE")
        .env("RUN_FRAGILE_TEST", "1")
        .env("KONTIKI_ENVTEST_FAULTS", "error-500")
        .env("KONTIKI_ENVTEST_FAULT_PERCENT", "100");
    let output = run(&mut command, TIMEOUT);
    for text in ["the operator gave up", "error-500", "FAULT_SEED=7"] {
        assert!(output.stdout.contains(text), "{output:?}");
    }
    assert_fails_with(&output, "the tests failed; faults that hit: ");
}

#[test]
fn pytest_plugin_passes_its_tests() {
    let Some(interpreter) = python::interpreter().filter(|_| have("kubectl")) else {
        return;
    };
    let package = repo_root().join("proto/clients/python");
    let mut command = Command::new(interpreter);
    command
        .args(["-m", "pytest", "-p", "pytester", "-p", "no:cacheprovider"])
        .arg(package.join("tests/test_pytest_plugin.py"))
        .env("PYTHONPATH", &package)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("KONTIKI_BINARY", kontiki_binary());
    run(&mut command, TIMEOUT).expect_ok();
}
