//! Fenced failover with real containers, and the question why a pod does not run.

use std::process::Command;

use kontiki_tests::cluster::program;

use crate::cluster::eventually;
use crate::containers::Containers;

const SET: &str = r#"{"apiVersion":"apps/v1","kind":"StatefulSet","metadata":{"name":"db"},"spec":{"selector":{"matchLabels":{"app":"db"}},
    "template":{"metadata":{"labels":{"app":"db"},"annotations":{"kontiki.dev/failover-seconds":"10"}},
        "spec":{"containers":[{"name":"c","image":"kontiki.dev/demo:1"}]}}}}"#;

/// Whether any process of this machine is in the pod's control group.
fn runs(uid: &str) -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| std::fs::read_to_string(process.path().join("cgroup")).ok()).any(|groups| groups.contains(uid))
}

/// The agent stands still while the containers run on: only the watchdog can keep its promise.
#[test]
fn a_pod_with_an_identity_is_dead_before_it_is_replaced() {
    let Some(containers) = Containers::start(2) else { return };
    containers.apply(SET);
    let cluster = &containers.0;
    cluster.kubectl(&["rollout", "status", "statefulset/db", "--timeout=60s"]).expect_ok();
    let field = |path: &str| cluster.kubectl(&["get", "pod", "db-0", "-o", &format!("jsonpath={{{path}}}")]).out;
    let (old, home) = (field(".metadata.uid"), field(".spec.nodeName"));
    assert!(runs(&old));

    let state = cluster.state();
    let agent = state["nodes"].as_array().unwrap().iter().find(|node| node["name"] == home).unwrap()["pid"].to_string();
    let signal = |which: &str| assert!(Command::new("kill").args([which, &agent]).status().unwrap().success());
    signal("-STOP");
    eventually("the wait is explained", || {
        let why =
            Command::new(program()).args(["why", "pending", "db-0", "--kubeconfig"]).arg(cluster.file("kubeconfig")).output().unwrap();
        String::from_utf8_lossy(&why.stdout).contains("The node stops the pod 10 s after")
    });
    eventually("the pod is removed", || field(".metadata.uid") != old);
    assert!(!runs(&old), "its successor may start, and it still runs");
    eventually("its successor runs", || field(".status.phase") == "Running");
    assert_ne!(field(".spec.nodeName"), home);
    signal("-CONT");
}
