//! Runs etcdctl against Kontiki store members.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Command, Output, Stdio};

use kontiki_wait::blocking::eventually;

use super::cluster::{start_cluster, wait_for_leader};
use super::etcd::Etcd;
use super::member::{endpoint, start_member};

const ETCDCTL: &str = "/usr/bin/etcdctl";

/// Returns whether etcdctl is installed. Records a skipped test if not.
pub(crate) fn has_etcdctl() -> bool {
    let exists = std::path::Path::new(ETCDCTL).exists();
    if !exists {
        kontiki_skip::skip(format_args!("{ETCDCTL} is not installed"));
    }
    exists
}

/// Runs etcdctl against one endpoint.
pub(crate) struct Etcdctl {
    pub(crate) endpoint: String,
}

impl Etcdctl {
    fn command(&self, args: &str) -> Command {
        let mut command = Command::new(ETCDCTL);
        // With the scheme, this etcdctl release sends the whole URL as the HTTP/2 `:authority` of
        // calls to a single endpoint.
        command
            .env("ETCDCTL_API", "3")
            .arg("--endpoints")
            .arg(format!("http://{}", self.endpoint))
            // The dial timeout, 2 s by default, also covers the password check.
            .args(["--dial-timeout=30s", "--command-timeout=30s"])
            .args(args.split(' '));
        command
    }

    fn output(&self, args: &str) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub(crate) fn run(&self, args: &str) -> String {
        let output = self.output(args);
        assert!(
            output.status.success(),
            "etcdctl {args}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its stderr.
    pub(crate) fn run_failing(&self, args: &str) -> String {
        let output = self.output(args);
        assert!(!output.status.success(), "etcdctl {args} succeeded");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs a command with `input` on its stdin, and returns its stdout.
    pub(crate) fn run_with_stdin(&self, args: &str, input: &str) -> String {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(input.as_bytes())
            .unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "etcdctl {args}");
        String::from_utf8(output.stdout).unwrap()
    }
}

fn check_kv(ctl: &Etcdctl) {
    assert_eq!(ctl.run("put a 1"), "OK\n");
    assert_eq!(ctl.run("put b 2 --prev-kv"), "OK\n");
    assert_eq!(ctl.run("put a 3 --prev-kv"), "OK\na\n1\n");
    assert_eq!(ctl.run("get a"), "a\n3\n");
    assert_eq!(ctl.run("get a --rev=2"), "a\n1\n");
    assert_eq!(ctl.run("get --prefix --keys-only a"), "a\n\n");
    assert_eq!(ctl.run("get a z --limit=1 --order=DESCEND"), "b\n2\n");
    assert_eq!(ctl.run("del b"), "1\n");
    assert_eq!(ctl.run("del b"), "0\n");
    assert_eq!(
        ctl.run_with_stdin("txn", "value(\"a\") = \"3\"\n\nput c 4\nget c\n\nget a\n\n"),
        "SUCCESS\n\nOK\n\nc\n4\n"
    );
    assert_eq!(
        ctl.run_with_stdin("txn", "mod(\"a\") = \"1\"\n\nput c 5\n\nget a\n\n"),
        "FAILURE\n\na\n3\n"
    );
    assert!(
        ctl.run_failing("put a x --lease=77")
            .contains("etcdserver: requested lease not found")
    );
    assert!(
        ctl.run_failing("get a --rev=99")
            .contains("etcdserver: mvcc: required revision is a future revision")
    );
    assert_eq!(ctl.run("compaction 4"), "compacted revision 4\n");
    assert!(
        ctl.run_failing("get a --rev=2")
            .contains("etcdserver: mvcc: required revision has been compacted")
    );
    assert!(
        ctl.run_failing("compaction 4")
            .contains("etcdserver: mvcc: required revision has been compacted")
    );
}

fn check_leases(ctl: &Etcdctl) {
    let granted = ctl.run("lease grant 100");
    let id = granted.split(' ').nth(1).unwrap().to_owned();
    assert!(granted.ends_with("granted with TTL(100s)\n"), "{granted}");
    ctl.run(&format!("put under lease --lease={id}"));
    let time_to_live = ctl.run(&format!("lease timetolive {id} --keys"));
    assert!(
        time_to_live.contains("granted with TTL(100s)")
            && time_to_live.contains("attached keys([under])"),
        "{time_to_live}"
    );
    assert!(ctl.run("lease list").contains(&id));
    assert!(
        ctl.run(&format!("lease keep-alive {id} --once"))
            .contains("keepalived with TTL(100)")
    );
    assert_eq!(
        ctl.run(&format!("lease revoke {id}")),
        format!("lease {id} revoked\n")
    );
    assert_eq!(ctl.run("get under"), "");
    assert!(
        ctl.run(&format!("lease timetolive {id}"))
            .contains("already expired")
    );
    assert!(
        ctl.run_failing(&format!("lease revoke {id}"))
            .contains("etcdserver: requested lease not found")
    );
}

fn check_watch(ctl: &Etcdctl) {
    for n in 0..3 {
        ctl.run(&format!("put w {n}"));
    }
    let revision: u64 = ctl
        .run("get w -w fields")
        .lines()
        .find_map(|l| l.strip_prefix("\"Revision\" : ")?.parse().ok())
        .unwrap();
    let mut child = ctl
        .command(&format!("watch w --rev={} --prev-kv", revision - 1))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    ctl.run("put w live");
    ctl.run("del w");
    let expected = "PUT\nw\n0\nw\n1\nPUT\nw\n1\nw\n2\nPUT\nw\n2\nw\nlive\nDELETE\nw\nlive\nw\n\n";
    assert_eq!(read_stdout_and_kill(&mut child, expected.len()), expected);
}

/// Reads `len` bytes from the stdout of a command that never exits by itself, then kills it.
fn read_stdout_and_kill(child: &mut Child, len: usize) -> String {
    let mut buffer = vec![0; len];
    let result = child.stdout.as_mut().unwrap().read_exact(&mut buffer);
    child.kill().unwrap();
    child.wait().unwrap();
    result.unwrap();
    String::from_utf8(buffer).unwrap()
}

fn check_maintenance(ctl: &Etcdctl) {
    let members = ctl.run("member list -w simple");
    assert!(
        members.contains(", started, solo, ") && members.trim_end().ends_with(", false"),
        "{members}"
    );
    let status = ctl.run("endpoint status -w json");
    for part in [
        "\"version\":\"3.6.",
        "\"dbSize\":",
        "\"leader\":",
        "\"raftTerm\":",
        "\"raftAppliedIndex\":",
    ] {
        assert!(status.contains(part), "{part} is not in {status}");
    }
    assert!(
        ctl.run("endpoint status -w table")
            .contains("|      true |"),
        "the member should be the leader"
    );
    let health = ctl.output("endpoint health");
    let output = [health.stdout, health.stderr].concat();
    assert!(String::from_utf8_lossy(&output).contains("is healthy"));
    assert!(ctl.run("endpoint hashkv").contains(&ctl.endpoint));
    assert!(ctl.run("alarm list").is_empty());
    assert!(ctl.run("defrag").starts_with("Finished defragmenting"));
    assert!(
        ctl.run_failing("member add x --peer-urls=nonsense")
            .contains("URL")
    );
    assert!(
        ctl.run_failing("move-leader 1")
            .contains("bad leader transferee")
    );
}

fn check_lock_and_elect(ctl: &Etcdctl) {
    assert!(ctl.run("lock l echo held").contains("held"));
    let mut leader = ctl
        .command("elect e me")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut observer = ctl
        .command("elect -l e")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // The observer prints the leader's key and then its proposal value.
    let proposal = BufReader::new(observer.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok)
        .find(|line| line == "me");
    for child in [&mut leader, &mut observer] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    assert_eq!(proposal.as_deref(), Some("me"));
}

fn run_scenario(ctl: &Etcdctl) {
    check_kv(ctl);
    check_leases(ctl);
    check_watch(ctl);
    check_lock_and_elect(ctl);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_commands_work_on_single_member() {
    if !has_etcdctl() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    let ctl = Etcdctl {
        endpoint: endpoint(&store),
    };
    tokio::task::spawn_blocking(move || {
        run_scenario(&ctl);
        check_maintenance(&ctl);
    })
    .await
    .unwrap();
    store.shutdown().await;
}

/// Validates the scenario itself: a real etcd must pass what Kontiki's members have to pass.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_etcd_passes_etcdctl_scenario() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    let ctl = Etcdctl {
        endpoint: etcd.endpoint.clone(),
    };
    tokio::task::spawn_blocking(move || run_scenario(&ctl))
        .await
        .unwrap();
}

/// Retries until all members report the same hash. Each member hashes what it has applied, and may
/// not have applied the last write yet.
fn assert_hashes_converge(ctl: &Etcdctl) {
    let hashes_match = || {
        let hashes = ctl.run("endpoint hashkv --cluster");
        let distinct: std::collections::BTreeSet<&str> = hashes
            .lines()
            .filter_map(|line| line.rsplit(", ").next())
            .collect();
        assert_eq!(hashes.lines().count(), 3, "{hashes}");
        distinct.len() == 1
    };
    eventually("the members' hashes converge", hashes_match);
}

/// Runs the scenario through a follower, first with all three members up and then with one down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_commands_work_through_a_follower() {
    if !has_etcdctl() {
        return;
    }
    for one_down in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut stores = start_cluster(dir.path()).await;
        let leader_index = wait_for_leader(&stores).await;
        let id = |store: &kontiki_store::server::StoreHandle| store.status().borrow().id.get();
        let leader_id = id(&stores[leader_index]);
        let follower_id = id(&stores[(leader_index + 1) % 3]);
        let third_id = id(&stores[(leader_index + 2) % 3]);
        if one_down {
            stores.remove((leader_index + 2) % 3).shutdown().await;
        }
        let endpoint_of =
            |member: u64| endpoint(stores.iter().find(|store| id(store) == member).unwrap());
        let ctl = Etcdctl {
            endpoint: endpoint_of(follower_id),
        };
        let with_leader = Etcdctl {
            endpoint: format!(
                "{},http://{}",
                endpoint_of(follower_id),
                endpoint_of(leader_id)
            ),
        };
        tokio::task::spawn_blocking(move || {
            run_scenario(&ctl);
            assert_eq!(
                ctl.run("member list -w simple")
                    .lines()
                    .filter(|line| line.contains(", started, m"))
                    .count(),
                3
            );
            let status = with_leader.run("endpoint status -w simple");
            assert_eq!(
                status
                    .lines()
                    .filter(|line| line.contains(", true, "))
                    .count(),
                1,
                "expected exactly one leader: {status}"
            );
            if one_down {
                assert!(
                    ctl.run_failing("member add m9 --peer-urls=http://127.0.0.1:9")
                        .contains("etcdserver: unhealthy cluster")
                );
            } else {
                assert_hashes_converge(&ctl);
            }
            assert!(
                ctl.run_failing(&format!("move-leader {third_id:x}"))
                    .contains("no leader endpoint given")
            );
            let moved = with_leader.run(&format!("move-leader {follower_id:x}"));
            assert!(moved.starts_with("Leadership transferred from"), "{moved}");
        })
        .await
        .unwrap();
        for store in stores {
            store.shutdown().await;
        }
    }
}
