//! Runs `kontiki store`, `kontiki member`, `kontiki snapshot` and `kontiki bench` as processes.
//! Checks their messages and exit codes for invalid arguments and unmet preconditions, and their
//! normal operation.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::kv::{Kv as _, Op, PutReq, Txn};
use kontiki_proto::client::EtcdKv;
use kontiki_proto::env::SystemEnv;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::ports::free_ports;
use kontiki_tests::stores::{StoreCluster, StoreKind};
use kontiki_tests::{Output, run};
use kontiki_wait::blocking::eventually;
use kontiki_wait::until_ok;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

fn kontiki(args: &[&str]) -> Output {
    run(Command::new(kontiki_binary()).args(args), COMMAND_TIMEOUT)
}

/// Runs `kontiki` and returns its exit code, and its stdout followed by its stderr.
fn exit_code_and_output(args: &[&str]) -> (i32, String) {
    let output = Command::new(kontiki_binary())
        .args(args)
        .stdin(std::process::Stdio::null())
        .output()
        .unwrap();
    (
        output.status.code().unwrap_or(-1),
        format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        ),
    )
}

/// The arguments, the expected exit code (2 for a usage error, 1 for a valid command that fails),
/// and fragments that the output must contain.
const FAILING_COMMANDS: &[(&[&str], i32, &[&str])] = &[
    (&["store", "--no-such-flag"], 2, &["no-such-flag", "--help"]),
    (
        &["store", "--quota-backend-bytes", "many"],
        1,
        &["quota-backend-bytes", "many"],
    ),
    (
        &[
            "store",
            "--election-timeout",
            "100",
            "--heartbeat-interval",
            "100",
        ],
        1,
        &["election-timeout"],
    ),
    (
        &["store", "--initial-cluster", "a=nonsense"],
        1,
        &["initial-cluster"],
    ),
    (&["store", "--auto-tls"], 1, &["auto-tls"]),
    (
        &["store", "--auto-compaction-mode", "sometimes"],
        1,
        &["auto-compaction-mode", "periodic", "revision"],
    ),
    (
        &["store", "--config-file", "/nonexistent/etcd.yaml"],
        1,
        &["/nonexistent/etcd.yaml"],
    ),
    (&["store", "verify"], 2, &["DIR"]),
    (
        &["store", "verify", "/nonexistent/data"],
        1,
        &["/nonexistent/data"],
    ),
    (&["member"], 2, &["Usage"]),
    (&["member", "remove"], 2, &["Usage"]),
    (
        &["member", "list", "--endpoints", "http://127.0.0.1:1"],
        1,
        &["127.0.0.1:1"],
    ),
    (&["snapshot"], 2, &["Usage"]),
    (&["snapshot", "save"], 2, &["Usage"]),
    (
        &["snapshot", "save", "/nonexistent/backups/"],
        1,
        &["/nonexistent/backups/ is a directory", "--every"],
    ),
    (
        &["snapshot", "save", "s3:///snapshot.db"],
        1,
        &["s3:///snapshot.db", "missing bucket name"],
    ),
    (
        &["snapshot", "save", "gs://backups/snapshot.db"],
        1,
        &["gs://backups/snapshot.db", "s3://bucket/name"],
    ),
    (
        &["snapshot", "status", "/nonexistent/snapshot.db"],
        1,
        &["/nonexistent/snapshot.db"],
    ),
    (
        &[
            "snapshot",
            "restore",
            "/nonexistent/snapshot.db",
            "--data-dir",
            "/nonexistent/new",
        ],
        1,
        &["/nonexistent/snapshot.db"],
    ),
    (
        &[
            "snapshot",
            "import",
            "--from-etcd",
            "http://127.0.0.1:1",
            "--data-dir",
            concat!(env!("CARGO_TARGET_TMPDIR"), "/imported"),
        ],
        1,
        &["127.0.0.1:1"],
    ),
    (
        &[
            "agent",
            "--name=a",
            "--servers=https://127.0.0.1:1",
            "--data-dir=/nowhere",
            "--ca=a",
            "--cert=b",
            "--key=c",
        ],
        1,
        &["no container runtime", "--cri-socket", "--simulate-pods"],
    ),
    (&["bench", "etcd"], 2, &["--endpoints"]),
    (
        &["bench", "etcd", "--start", "--run", "nonsense"],
        2,
        &["nonsense"],
    ),
    (
        &["bench", "cluster", "--start", "--run", "failover"],
        1,
        &["--servers 3"],
    ),
    (&["bench", "history", "--puts", "0"], 2, &["--puts"]),
    (
        &["bench", "large", "--large", "900000000"],
        1,
        &["--dir", "--large"],
    ),
];

#[test]
fn failing_commands_report_cause_and_exit_code() {
    let mut failures = Vec::new();
    for (args, code, fragments) in FAILING_COMMANDS {
        let (actual_code, output) = exit_code_and_output(args);
        let missing: Vec<_> = fragments
            .iter()
            .filter(|fragment| !output.contains(**fragment))
            .collect();
        let panicked = output.contains("panicked");
        if actual_code != *code || !missing.is_empty() || panicked {
            failures.push(format!(
                "kontiki {}: exit code {actual_code} (expected {code}), missing \
                {missing:?}:\n{output}",
                args.join(" ")
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Simulates `kontiki chaos list | head -1`.
#[test]
fn broken_pipe_exits_silently() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = Command::new(kontiki_binary())
        .args(["chaos", "list"])
        .stdout(writer)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(141) && stderr.is_empty(),
        "{:?}: {stderr}",
        output.status
    );
}

#[test]
fn full_disk_under_the_output_is_an_error_and_not_a_panic() {
    let output = Command::new(kontiki_binary())
        .args(["chaos", "list"])
        .stdout(std::fs::File::create("/dev/full").unwrap())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.starts_with("error: cannot write the output: No space"));
}

#[test]
fn peer_port_in_use_is_reported_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (code, output) = exit_code_and_output(&[
        "store",
        &format!("--data-dir={}/data", dir.path().display()),
        &format!("--listen-peer-urls=http://{}", other.local_addr().unwrap()),
        "--listen-client-urls=http://127.0.0.1:0",
    ]);
    assert!(code == 1 && output.contains("in use"), "{code}, {output}");
}

#[test]
fn store_shuts_down_cleanly_as_soon_as_it_listens() {
    let dir = tempfile::tempdir().unwrap();
    let peer = format!("127.0.0.1:{}", free_ports(1)[0]);
    let mut command = Command::new(kontiki_binary());
    command
        .args(["store", "--listen-client-urls=http://127.0.0.1:0"])
        .args([
            "--log-level=error",
            "--listen-peer-urls",
            &peer,
            "--data-dir",
        ])
        .arg(dir.path());
    let mut store = KillOnDrop(command.spawn().unwrap());
    eventually("the store listens", || {
        std::net::TcpStream::connect(&peer).is_ok()
    });
    kill(Pid::from_raw(store.0.id().cast_signed()), Signal::SIGTERM).unwrap();
    eventually("the store exits", || store.0.try_wait().unwrap().is_some());
    assert_eq!(store.0.wait().unwrap().code(), Some(0));
}

#[test]
fn bash_completes_the_flags_of_a_command() {
    let script = r#"source <("$0" completion bash)
        COMP_WORDS=(kontiki support-bundle --time) COMP_CWORD=2
        _kontiki kontiki --time support-bundle
        echo "${COMPREPLY[@]}"
        # The hidden command `watchdog` is not offered.
        COMP_WORDS=(kontiki w) COMP_CWORD=1
        _kontiki kontiki w kontiki
        echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).arg(kontiki_binary());
    assert_eq!(
        run(&mut bash, kontiki_wait::TIMEOUT).expect_ok(),
        "--timeout\nwhy\n"
    );
}

/// Neither `store verify` nor a second member opens the data directory of a running member.
#[test]
fn data_dir_in_use_is_rejected() {
    if !kontiki_tests::run::have("etcdctl") {
        return;
    }
    let stores = StoreCluster::start(StoreKind::Kontiki, 1);
    let data_dir = stores.data_dir(0);
    let data_dir = data_dir.to_str().unwrap();
    let (code, output) = exit_code_and_output(&["store", "verify", data_dir]);
    assert!(
        code == 1 && output.contains("in use by process"),
        "the directory should be reported as in use: {code}, {output}"
    );
    let urls = [
        "--listen-client-urls",
        "http://127.0.0.1:0",
        "--advertise-client-urls",
        "http://127.0.0.1:0",
    ];
    let peers = [
        "--listen-peer-urls",
        "http://127.0.0.1:0",
        "--name",
        "m0",
        "--data-dir",
        data_dir,
    ];
    let (code, output) = exit_code_and_output(&[&["store"][..], &urls, &peers].concat());
    assert!(
        code == 1 && output.contains(data_dir),
        "the error should name the directory: {code}, {output}"
    );
}

/// Each command reports what it did, or why it was rejected.
#[test]
fn member_commands_list_add_update_and_remove() {
    if !kontiki_tests::run::have("etcdctl") {
        return;
    }
    let stores = StoreCluster::start(StoreKind::Kontiki, 3);
    let leader = stores.wait_for_leader();
    let endpoint = format!("http://{}", stores.endpoint((leader + 1) % 3));
    let member =
        |args: &[&str]| kontiki(&[&["member"], args, &["--endpoints", &endpoint]].concat());
    let listed = member(&["list"]).expect_ok();
    for n in 0..3 {
        assert!(
            listed.contains(&format!("m{n}")) && listed.contains(&stores.peer_addr(n)),
            "{listed}"
        );
    }
    let duplicate = member(&[
        "add",
        "x",
        "--peer-urls",
        &format!("http://{}", stores.peer_addr(0)),
    ]);
    assert!(
        !duplicate.success && duplicate.stderr.contains("Peer URLs already exists"),
        "{duplicate:?}"
    );
    let added = member(&["add", "x", "--peer-urls", "http://127.0.0.1:9", "--learner"]).expect_ok();
    assert!(
        added.contains("http://127.0.0.1:9"),
        "the output should explain how to start the member: {added}"
    );
    let listed = member(&["list", "-o", "json"]).expect_ok();
    let members: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
    let learner = members.iter().find(|member| member["isLearner"] == true);
    let id = learner.unwrap()["id"].as_str().unwrap().to_owned();
    let early_promote = member(&["promote", &id]);
    assert!(
        !early_promote.success && early_promote.stderr.contains("in sync with leader"),
        "{early_promote:?}"
    );
    member(&["update", &id, "--peer-urls", "http://127.0.0.1:7"]).expect_ok();
    assert!(member(&["list"]).expect_ok().contains("http://127.0.0.1:7"));
    member(&["remove", &id]).expect_ok();
    assert!(!member(&["list"]).expect_ok().contains("http://127.0.0.1:7"));
    let second_remove = member(&["remove", &id]);
    assert!(
        !second_remove.success && second_remove.stderr.contains("not found; the members are"),
        "{second_remove:?}"
    );
}

/// Saves, inspects, restores and verifies a snapshot. A restore never overwrites an existing
/// directory.
#[test]
fn snapshot_commands_save_inspect_and_restore() {
    if !kontiki_tests::run::have("etcdctl") {
        return;
    }
    let stores = StoreCluster::start(StoreKind::Kontiki, 1);
    stores.etcdctl(&[0], &["put", "kept", "1"]).expect_ok();
    let file = stores.dir().join("backup.db");
    let file = file.to_str().unwrap();
    let endpoint = format!("http://{}", stores.endpoint(0));
    kontiki(&["snapshot", "save", file, "--endpoints", &endpoint]).expect_ok();
    let status = kontiki(&["snapshot", "status", file, "-w", "json"]).expect_ok();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["revision"], 2);
    let dir = stores.dir().join("restored");
    let restore = [
        "snapshot",
        "restore",
        file,
        "--data-dir",
        dir.to_str().unwrap(),
        "--bump-revision",
        "0",
    ];
    kontiki(&restore).expect_ok();
    for secret in [Path::new(file), &dir] {
        let mode = std::fs::metadata(secret).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "others can read {}", secret.display());
    }
    let second_restore = kontiki(&restore);
    assert!(
        !second_restore.success && second_restore.stderr.contains("exists"),
        "{second_restore:?}"
    );
    kontiki(&["store", "verify", dir.to_str().unwrap()]).expect_ok();
    // A corrupted file is rejected, and the restore leaves nothing behind.
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0xff;
    std::fs::write(file, bytes).unwrap();
    let other_dir = stores.dir().join("other");
    let damaged = kontiki(&[
        "snapshot",
        "restore",
        file,
        "--data-dir",
        other_dir.to_str().unwrap(),
    ]);
    assert!(
        !damaged.success && damaged.stderr.contains(file),
        "{damaged:?}"
    );
    assert!(
        !other_dir.exists() && !Path::new(&format!("{}.restoring", other_dir.display())).exists()
    );
}

#[test]
fn two_restores_of_one_snapshot_share_no_revision() {
    let stores = StoreCluster::start(StoreKind::Kontiki, 1);
    let file = stores.dir().join("backup.db").display().to_string();
    let endpoint = format!("http://{}", stores.endpoint(0));
    kontiki(&["snapshot", "save", &file, "--endpoints", &endpoint]).expect_ok();
    let restore = |dir: &str, flags: &str| {
        let dir = stores.dir().join(dir).display().to_string();
        let line = format!("snapshot restore {file} --data-dir {dir} {flags}");
        kontiki(&Vec::from_iter(line.split_whitespace()))
    };
    let revision = |dir: &str, flags: &str| -> u64 {
        let printed = restore(dir, flags).expect_ok();
        let raised = regex::Regex::new(r"raised the revision from \d+ to (\d+)").unwrap();
        raised.captures(&printed).unwrap()[1].parse().unwrap()
    };
    assert!(revision("first", "") < revision("second", ""));

    let members = "--initial-cluster a=http://127.0.0.1:1,b=http://127.0.0.1:2";
    let refused = restore("a", &format!("{members} --name a"));
    assert!(!refused.success, "{refused:?}");
    let suggested = refused.stderr.split('`').nth(1).unwrap();
    for name in ["a", "b"] {
        let raised = revision(name, &format!("{members} --name {name} {suggested}"));
        assert_eq!(format!("--revision {raised}"), suggested);
    }
    let reused = restore("low", "--revision 1");
    assert!(reused.stderr.contains("would reuse"), "{reused:?}");
}

/// With a low `RLIMIT_NOFILE`, the member raises the soft limit, and caps client connections so
/// that the WAL and the engine can still open files.
#[tokio::test]
async fn idle_clients_do_not_exhaust_file_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let mut command = Command::new("sh");
    command
        .args(["-c", "ulimit -n 256 && ulimit -Sn 64 && exec \"$0\" \"$@\""])
        .arg(kontiki_binary());
    command
        .args(["store", "--data-dir"])
        .arg(dir.path().join("data"));
    command
        .args([
            "--listen-client-urls",
            &url(ports[0]),
            "--listen-peer-urls",
            &url(ports[1]),
        ])
        .stderr(std::process::Stdio::null());
    let mut member = KillOnDrop(command.spawn().unwrap());
    let kv = EtcdKv::new(
        &[url(ports[0])],
        None,
        Arc::new(SystemEnv::new()),
        COMMAND_TIMEOUT,
    )
    .unwrap();
    let put = |n: usize| {
        let put = PutReq {
            key: n.to_string().into(),
            value: vec![7; 1 << 20].into(),
            ..PutReq::default()
        };
        kv.txn(
            Txn {
                success: vec![Op::Put(put)],
                ..Txn::default()
            },
            None,
        )
    };
    until_ok("the member serves", async || {
        assert!(
            member.0.try_wait().unwrap().is_none(),
            "the member exited during startup"
        );
        put(0).await
    })
    .await;
    // More connections than the member accepts, but few enough that the rest fit in the listen
    // backlog.
    let idle: Vec<_> = (0..150)
        .map(|_| std::net::TcpStream::connect(("127.0.0.1", ports[0])).unwrap())
        .collect();
    // Write enough to create new WAL segments and SST files.
    for n in 0..100 {
        put(n).await.unwrap();
    }
    let open_files = std::fs::read_dir(format!("/proc/{}/fd", member.0.id()))
        .unwrap()
        .count();
    assert!(
        open_files > 64 && open_files < 192,
        "{open_files} files for {} clients",
        idle.len()
    );
}

/// A child process that is killed on drop.
struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn error_prints_its_cause_once() {
    let (_, output) = exit_code_and_output(&["snapshot", "status", "/no/such/file.db"]);
    assert_eq!(output.matches("No such file").count(), 1, "{output}");
}

#[test]
fn mutant_variable_warns_in_a_build_without_mutants() {
    let mut command = Command::new(kontiki_binary());
    command.args(["chaos", "list"]).env("KONTIKI_MUTANT", "M08");
    let output = run(&mut command, COMMAND_TIMEOUT);
    assert!(
        output.stderr.contains("KONTIKI_MUTANT has no effect"),
        "{}",
        output.stderr
    );
}

#[test]
fn cluster_benchmark_runs_every_phase_of_the_load() {
    kontiki_tests::take_turn();
    let dir = tempfile::tempdir().unwrap();
    let chart = dir.path().join("chart.svg");
    let flags = "bench cluster --start --nodes 3 --pods-per-node 20 --probes 2 --network-policies -o json --chart";
    let mut command = Command::new(kontiki_binary());
    command.args(flags.split(' ')).arg(&chart);
    let output = run(&mut command, 10 * COMMAND_TIMEOUT);
    assert!(output.success, "{}", output.stderr);
    let reports: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    let phases = reports[0]["phases"].as_array().unwrap();
    let names: Vec<_> = phases
        .iter()
        .map(|phase| phase["name"].as_str().unwrap())
        .collect();
    assert_eq!(
        names,
        ["register", "create", "latency", "scale", "roll", "delete"]
    );
    assert!(phases[2]["network_programming_p99_ms"].is_number());
    let samples = reports[0]["samples"].as_array().unwrap();
    assert!(samples.iter().any(|sample| sample["running_pods"] == 60));
    assert!(
        std::fs::read_to_string(chart)
            .unwrap()
            .contains("running pods")
    );
}

#[test]
fn cluster_benchmark_kills_the_leader_and_restarts_the_servers() {
    kontiki_tests::take_turn();
    let flags =
        "bench cluster --start --servers 3 --nodes 2 --pods-per-node 2 --run failover,restart";
    let output = run(
        Command::new(kontiki_binary()).args(flags.split(' ')),
        10 * COMMAND_TIMEOUT,
    );
    assert!(output.success, "{}", output.stderr);
    for phase in ["failover", "restart"] {
        let row = format!("| {phase} | seconds until a new pod runs |");
        assert!(output.stdout.contains(&row), "{}", output.stdout);
    }
}

#[test]
fn version_fails_if_the_cluster_of_a_flag_is_unavailable() {
    for flag in ["--kubeconfig", "--data-dir"] {
        let (code, output) = exit_code_and_output(&["version", flag, "/nonexistent"]);
        assert_eq!(code, 1, "{output}");
        assert!(output.starts_with("Client: "), "{output}");
    }
}

#[test]
fn snapshot_of_a_member_without_a_quorum_is_saved_only_on_request() {
    let mut stores = StoreCluster::start(StoreKind::Kontiki, 2);
    stores.kill(1);
    let file = stores.dir().join("backup.db");
    let endpoint = format!("http://{}", stores.endpoint(0));
    let save = [
        "snapshot",
        "save",
        file.to_str().unwrap(),
        "--endpoints",
        &endpoint,
    ];
    let refused = kontiki(&save);
    assert!(refused.stderr.contains("--allow-stale"), "{refused:?}");
    assert!(!refused.success && !file.exists());
    kontiki(&[&save[..], &["--allow-stale"]].concat()).expect_ok();
}

#[test]
fn snapshot_save_gives_up_on_a_member_that_hangs() {
    if !kontiki_tests::run::have("openssl") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [ca, file] = ["ca.crt", "backup.db"].map(|name| dir.path().join(name));
    let request = "req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout key -out ca.crt";
    let mut openssl = Command::new("openssl");
    run(
        openssl.args(request.split(' ')).current_dir(&dir),
        COMMAND_TIMEOUT,
    )
    .expect_ok();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints=https://{}", silent.local_addr().unwrap());
    let ca = format!("--cacert={}", ca.display());
    let output = kontiki(&["snapshot", "save", file.to_str().unwrap(), &endpoint, &ca]);
    assert!(output.stderr.contains("handshake timed out"), "{output:?}");
}
