//! Tests how a server keeps within its memory limit.

use std::process::Command;
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::{Cluster, run};
use kontiki_wait::blocking::eventually;
use serde_json::json;

/// Creates pods with an annotation of this size until the server refuses one with `message`.
fn assert_refused(memory: &str, padding: usize, message: &str) {
    kontiki_tests::take_turn();
    let args = format!(
        "bench kube --start --run create --pods 20000 --padding {padding} --clients 4 -- \
         --memory {memory}"
    );
    let output = run(
        Command::new(kontiki_binary()).args(args.split(' ')),
        Duration::from_secs(600),
    );
    assert!(
        output.stderr.contains(message) && !output.stderr.contains("exited unexpectedly"),
        "{output:?}"
    );
}

#[test]
fn server_at_memory_limit_reports_it_and_keeps_running() {
    // Smaller replicas would share their padding.
    assert_refused("128Mi", 61_000, "the server's memory is used up");
}

#[test]
fn namespace_cannot_hold_more_than_controllers_can_decode() {
    // With the smallest budget, the limit of the whole server can be reached first.
    assert_refused("640Mi", 250_000, "need too much memory");
}

fn unaccounted_megabytes(cluster: &Cluster) -> u64 {
    let metrics = cluster.kubectl(&["get", "--raw", "/metrics"]).stdout;
    let prefix = r#"kontiki_memory_bytes{holder="other"} "#;
    let bytes = metrics.lines().find_map(|line| line.strip_prefix(prefix));
    let bytes = bytes.and_then(|bytes| bytes.parse::<u64>().ok());
    bytes.expect("the server should report its memory") >> 20
}

#[test]
fn memory_of_deleted_objects_is_returned() {
    let cluster = Cluster::start(1, 1);
    let at_start = unaccounted_megabytes(&cluster);
    let pod = |n: usize| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": format!("p{n}"), "annotations": {"a": "x".repeat(61_000)}},
            "spec": {"schedulerName": "none", "containers": [{"name": "c", "image": "i"}]},
        })
    };
    let items = Vec::from_iter((0..500).map(pod));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    let file = cluster.file("list.json");
    std::fs::write(&file, list.to_string()).unwrap();
    let collection = "/api/v1/namespaces/default/pods";
    for args in [
        &["create", "--validate=false", "-f", file.to_str().unwrap()][..],
        &["get", "--raw", collection],
        &["delete", "--raw", collection],
    ] {
        cluster.kubectl(args).expect_ok();
    }
    eventually("the allocator has returned its free pages", || {
        unaccounted_megabytes(&cluster) < at_start + 45
    });
}
