//! Tests that a NetworkPolicy holds from a pod's first packet, with real containers.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;

use kontiki_tests::run;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::until_ok;
use serde_json::json;

use crate::containers::CriCluster;

const DENY_ALL: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {access: denied}}, policyTypes: [Ingress, Egress]}
";

fn pod(name: &str, access: &str, restart_policy: &str, args: &[&str]) -> String {
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "labels": { "access": access } },
        "spec": {
            "restartPolicy": restart_policy,
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "containers": [{ "name": "c", "image": "kontiki.dev/demo:1", "args": args }],
        },
    });
    format!("---\n{pod}\n")
}

fn sh(script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]), TIMEOUT).expect_ok()
}

/// Keeps the server stopped until it is dropped.
struct Paused(String);

impl Drop for Paused {
    fn drop(&mut self) {
        sh(&format!("kill -CONT {}", self.0));
    }
}

#[test]
fn denied_pod_reaches_nothing_from_its_start_or_in_a_sandbox_that_no_server_knows() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    cluster.apply(&(DENY_ALL.to_owned() + &pod("web", "open", "Always", &["serve"])));
    cluster.wait_for_output("get pod web", "Running");
    let url = cluster.kubectl("get pod web -o jsonpath=http://{.status.podIP}:8080");
    let callers = (0..3).map(|n| pod(&format!("caller-{n}"), "denied", "Never", &["get", &url]));
    let repeater = pod("repeater", "denied", "Always", &["ask", &url, "1000000"]);
    cluster.apply(&(callers.collect::<String>() + &repeater));
    cluster.wait_for_output("get pod repeater", "Running");

    let paused = Paused(cluster.0.server(0)["pid"].to_string());
    sh(&format!("kill -STOP {}", paused.0));
    let node = cluster.0.file("node-1").display().to_string();
    let ctr = format!("ctr -a {node}/containerd/cri.sock -n k8s.io");
    let sandbox =
        r#"'labels."io.kubernetes.pod.name"==repeater,labels."io.cri-containerd.kind"==sandbox'"#;
    sh(&format!(
        "{ctr} task kill -s KILL $({ctr} container ls -q {sandbox})"
    ));
    until_ok("the pod is refused in its second sandbox", || {
        let log = sh(&format!(
            "find {node}/log -path '*_repeater_*/1.log' -exec cat {{}} +"
        ));
        log.contains(" 1: ").then_some(()).ok_or(log)
    });
    drop(paused);

    cluster.apply(&pod("allowed", "open", "Never", &["get", &url]));
    cluster.wait_for_output("get pod allowed", "Completed");
    let response = cluster.kubectl("logs allowed");
    assert!(response.ends_with(" request 1"), "{response}");
}
