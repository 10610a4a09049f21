//! Crash recovery tests: everything that a member acknowledged still holds after it is killed and
//! restarted.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::time::Duration;

use kontiki_tests::run::have;
use kontiki_tests::stores::{StoreCluster, StoreKind};
use kontiki_wait::blocking::eventually;
use serde_json::Value;

/// Runs etcdctl against the only member, and returns its stdout.
fn etcdctl(stores: &StoreCluster, args: &[&str]) -> String {
    stores.etcdctl(&[0], args).expect_ok()
}

fn etcdctl_json(stores: &StoreCluster, args: &[&str]) -> Value {
    serde_json::from_str(&etcdctl(stores, &[args, &["-w", "json"]].concat())).unwrap()
}

fn revision(response: &Value) -> i64 {
    response["header"]["revision"].as_i64().unwrap()
}

fn kill_and_restart(stores: &mut StoreCluster) {
    stores.kill(0);
    stores.start_member(0);
    stores.wait_for_leader();
}

#[test]
fn killed_member_resumes_compaction_and_keeps_its_revision() {
    if !have("etcdctl") {
        return;
    }
    let mut stores = StoreCluster::start(StoreKind::Kontiki, 1);
    for round in 0..3 {
        for n in 0..20 {
            etcdctl(
                &stores,
                &["put", &format!("k{}", n % 5), &format!("{round} {n}")],
            );
        }
        let last_revision = revision(&etcdctl_json(&stores, &["get", "k0"]));
        let before = etcdctl(&stores, &["get", "--prefix", "k"]);
        let compact_revision = (last_revision - 1).to_string();
        // The compaction is acknowledged but may not have finished: records are removed in the
        // background.
        etcdctl(&stores, &["compaction", &compact_revision]);
        kill_and_restart(&mut stores);
        assert_eq!(
            etcdctl(&stores, &["get", "--prefix", "k"]),
            before,
            "acknowledged writes must survive"
        );
        assert_eq!(
            revision(&etcdctl_json(&stores, &["get", "k0"])),
            last_revision,
            "the revision must not change"
        );
        let compacted_read = stores.etcdctl(
            &[0],
            &["get", "k0", &format!("--rev={}", last_revision - 2)],
        );
        assert!(
            !compacted_read.success
                && compacted_read
                    .stderr
                    .contains("required revision has been compacted"),
            "compacted revisions must stay compacted: {}",
            compacted_read.stderr
        );
        assert_eq!(
            revision(&etcdctl_json(&stores, &["put", "k0", "new"])),
            last_revision + 1
        );
        // A physical compaction returns once its records, and those of the earlier compaction, have
        // been removed.
        etcdctl(
            &stores,
            &["compaction", "--physical", &last_revision.to_string()],
        );
    }
    // The data directory is consistent.
    stores.kill(0);
    let verified = kontiki_tests::run(
        std::process::Command::new(kontiki_tests::cluster::kontiki_binary())
            .args(["store", "verify"])
            .arg(stores.data_dir(0)),
        Duration::from_secs(60),
    );
    assert!(verified.success, "{}{}", verified.stdout, verified.stderr);
}

/// Puts a key with a new lease, and returns the lease's ID.
fn put_with_lease(stores: &StoreCluster, key: &str, ttl: &str) -> String {
    let granted = etcdctl_json(stores, &["lease", "grant", ttl]);
    let lease = format!("{:x}", granted["ID"].as_i64().unwrap());
    etcdctl(stores, &["put", key, "v", "--lease", &lease]);
    lease
}

#[test]
fn lease_ttl_is_reset_after_crash() {
    if !have("etcdctl") {
        return;
    }
    let mut stores = StoreCluster::start(StoreKind::Kontiki, 1);
    let lease = put_with_lease(&stores, "long", "600");
    let time_to_live =
        |stores: &StoreCluster| etcdctl_json(stores, &["lease", "timetolive", &lease, "--keys"]);
    eventually("a part of the TTL has elapsed", || {
        time_to_live(&stores)["ttl"].as_u64().unwrap() < 597
    });
    put_with_lease(&stores, "short", "5");
    let killed_at = tokio::time::Instant::now();
    kill_and_restart(&mut stores);
    let restored = time_to_live(&stores);
    assert!(
        restored["ttl"].as_u64().unwrap() + killed_at.elapsed().as_secs() >= 599,
        "the TTL should count from the restart: {restored}"
    );
    assert_eq!(restored["granted-ttl"], 600);
    assert_eq!(restored["keys"].as_array().map(Vec::len), Some(1));
    eventually("a restored lease expires, and its key is deleted", || {
        etcdctl(&stores, &["get", "short"]).is_empty()
    });
}
