//! Tests client guarantees while leaders are killed: locks stay mutually exclusive,
//! compare-and-swap loses no update, and a watch has no gaps.
//!
//! The clients are etcdctl processes, so they use etcd's own client library and its retries.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kontiki_tests::stores::{StoreCluster, StoreKind};
use kontiki_tests::{Output, run};
use kontiki_wait::blocking::eventually;

const LEADER_KILLS: usize = 4;
/// How many increments, and how many swaps, each leader commits before it is killed.
const WRITES_PER_LEADER: usize = 5;

/// Long enough for a call to wait for an election, but a hang still fails the test.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

fn etcdctl(endpoints: &str, args: &[&str]) -> Output {
    run(
        Command::new("etcdctl")
            .env("ETCDCTL_API", "3")
            .arg("--endpoints")
            .arg(endpoints)
            .args(args),
        COMMAND_TIMEOUT,
    )
}

/// Runs while the lock is held: increments a counter, and appends the new value to the journal once
/// the put has succeeded.
const INCREMENT_SCRIPT: &str = r#"
    value=$(etcdctl get counter --print-value-only --consistency=l) && next=$((value + 1)) &&
    etcdctl put counter $next && echo $next >> "$JOURNAL"
"#;

/// Repeatedly takes the lock and increments the counter, until `stop` is set.
fn run_lock_loop(endpoints: &str, journal: &Path, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let mut command = Command::new("etcdctl");
        command
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", endpoints)
            .env("JOURNAL", journal);
        // The command fails if the lock was lost with a leader, or if a call got no response. The
        // next iteration tries again.
        let _ = run(
            command.args(["lock", "mutex", "--", "sh", "-c", INCREMENT_SCRIPT]),
            COMMAND_TIMEOUT,
        );
    }
}

/// Increments a second counter with compare-and-swap until `stop` is set. Returns the number of
/// acknowledged swaps, and the number with an unknown outcome.
fn run_cas_loop(endpoints: &str, dir: &Path, name: &str, stop: &AtomicBool) -> (u64, u64) {
    let mut acknowledged = 0;
    let mut unknown = 0;
    while !stop.load(Ordering::Relaxed) {
        let read = etcdctl(endpoints, &["get", "swapped", "-w", "json"]);
        let Ok(response) = serde_json::from_str::<serde_json::Value>(&read.stdout) else {
            continue;
        };
        let mod_revision = response["kvs"][0]["mod_revision"].as_i64().unwrap_or(0);
        let version = response["kvs"][0]["version"].as_i64().unwrap_or(0);
        let script = dir.join(name);
        std::fs::write(
            &script,
            format!(
                "mod(\"swapped\") = \"{mod_revision}\"\n\nput swapped {}\n\n\n\n",
                version + 1
            ),
        )
        .unwrap();
        let input = std::fs::File::open(&script).unwrap();
        let mut command = Command::new("etcdctl");
        let output = command
            .env("ETCDCTL_API", "3")
            .arg("--endpoints")
            .arg(endpoints)
            .arg("txn")
            .stdin(input)
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        match (output.status.success(), stdout.starts_with("SUCCESS")) {
            (true, true) => acknowledged += 1,
            // Another client won the race.
            (true, false) => {}
            (false, _) => unknown += 1,
        }
    }
    (acknowledged, unknown)
}

fn spawn_watch(endpoints: &str, watch_log: &Path) -> Child {
    let file = std::fs::File::create(watch_log).unwrap();
    let mut command = Command::new("etcdctl");
    command
        .env("ETCDCTL_API", "3")
        .arg("--endpoints")
        .arg(endpoints)
        .args(["watch", "--prefix", "", "--rev=1"]);
    command
        .stdin(Stdio::null())
        .stdout(file)
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Returns the values of `key` in the order in which the watch reported them.
fn watched_values(watch_log: &Path, key: &str) -> Vec<u64> {
    let text = std::fs::read_to_string(watch_log).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    lines
        .windows(3)
        .filter(|event| event[0] == "PUT" && event[1] == key)
        .map(|event| event[2].parse().unwrap())
        .collect()
}

/// Returns a key's version (its number of writes) and its value.
fn version_and_value(endpoints: &str, key: &str) -> (u64, u64) {
    let response: serde_json::Value =
        serde_json::from_str(&etcdctl(endpoints, &["get", key, "-w", "json"]).expect_ok()).unwrap();
    let value = etcdctl(endpoints, &["get", key, "--print-value-only"]).expect_ok();
    (
        response["kvs"][0]["version"].as_u64().unwrap(),
        value.trim().parse().unwrap(),
    )
}

fn wait_for_writes(watch_log: &Path) {
    let count = |key| watched_values(watch_log, key).len();
    for (key, before) in ["counter", "swapped"].map(|key| (key, count(key))) {
        eventually(&format!("the watch reports more writes of {key}"), || {
            count(key) >= before + WRITES_PER_LEADER
        });
    }
}

/// Repeatedly kills the leader, and restarts it once a new leader is elected.
fn kill_leaders(stores: &mut StoreCluster, watch_log: &Path) {
    for _ in 0..LEADER_KILLS {
        wait_for_writes(watch_log);
        let leader = stores.wait_for_leader();
        stores.kill(leader);
        stores.wait_for_leader();
        stores.start_member(leader);
        stores.wait_for_leader();
    }
    wait_for_writes(watch_log);
}

#[test]
fn locks_cas_and_watches_survive_leader_kills() {
    if !kontiki_tests::run::have("etcdctl") {
        return;
    }
    let mut stores = StoreCluster::start(StoreKind::Kontiki, 3);
    let endpoints = stores.endpoints(&[0, 1, 2]);
    let dir = tempfile::tempdir().unwrap();
    let journal = dir.path().join("journal");
    let watch_log = dir.path().join("watched");
    let mut watcher = spawn_watch(&endpoints, &watch_log);
    let stop = AtomicBool::new(false);
    let acknowledged = AtomicU64::new(0);
    let unknown = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for n in 0..2 {
            scope.spawn(|| run_lock_loop(&endpoints, &journal, &stop));
            let endpoints = &endpoints;
            let dir = dir.path();
            let stop = &stop;
            let acknowledged = &acknowledged;
            let unknown = &unknown;
            scope.spawn(move || {
                let (worker_acknowledged, worker_unknown) =
                    run_cas_loop(endpoints, dir, &format!("swap-{n}"), stop);
                acknowledged.fetch_add(worker_acknowledged, Ordering::Relaxed);
                unknown.fetch_add(worker_unknown, Ordering::Relaxed);
            });
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            kill_leaders(&mut stores, &watch_log)
        }));
        stop.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });

    // Mutual exclusion: each lock holder saw the value written by the previous one.
    let text = std::fs::read_to_string(&journal).unwrap();
    let increments: Vec<u64> = text.lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        increments.len() >= LEADER_KILLS
            && increments.is_sorted()
            && increments.iter().collect::<BTreeSet<_>>().len() == increments.len(),
        "{increments:?}"
    );
    // No acknowledged swap is lost, and none is applied twice.
    let (version, swapped) = version_and_value(&endpoints, "swapped");
    let acknowledged = acknowledged.into_inner();
    let unknown = unknown.into_inner();
    assert_eq!(
        version, swapped,
        "each swap must increment the previous value"
    );
    assert!(
        acknowledged > 0 && (acknowledged..=acknowledged + unknown).contains(&swapped),
        "{acknowledged} acknowledged, {unknown} unknown, {swapped} applied"
    );
    // The watch reported every write exactly once and in order.
    for key in ["counter", "swapped"] {
        let (version, last) = version_and_value(&endpoints, key);
        eventually("the watch reports the last write", || {
            watched_values(&watch_log, key).len() as u64 >= version
        });
        let values = watched_values(&watch_log, key);
        assert!(
            values.len() as u64 == version && values.last() == Some(&last) && values.is_sorted(),
            "{key}: {version} writes, but the watch reported {values:?}"
        );
    }
    watcher.kill().unwrap();
    watcher.wait().unwrap();
    eprintln!(
        "{LEADER_KILLS} leaders killed: {} increments under the lock, {acknowledged} swaps, \
         {unknown} with an unknown outcome, no event lost",
        increments.len()
    );
}
