//! Tests with real containers that a node whose agent only stalls comes to no harm.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;

use kontiki_wait::blocking::eventually;

use crate::containers::CriCluster;

const WORKLOADS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: single}
spec:
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  selector: {matchLabels: {app: single}}
  template:
    metadata: {labels: {app: single}}
    spec:
      volumes: [{name: data, emptyDir: {}}]
      containers: [{name: c, image: "kontiki.dev/demo:1", volumeMounts: [{name: data, mountPath: /data}]}]
---
apiVersion: v1
kind: Service
metadata: {name: single}
spec: {selector: {app: single}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: stateless}
spec:
  selector: {matchLabels: {app: stateless}}
  template:
    metadata: {labels: {app: stateless}}
    spec: {terminationGracePeriodSeconds: 1, containers: [{name: c, image: "kontiki.dev/demo:1"}]}
"#;

/// Stops a process until it is dropped.
pub(crate) struct Stopped(String);

impl Stopped {
    pub(crate) fn new(pid: String) -> Self {
        let status = Command::new("kill").args(["-STOP", &pid]).status();
        assert!(status.is_ok_and(|status| status.success()));
        let stopped = Self(pid);
        // The other threads run on until one of them has taken the signal.
        let process = procfs::process::Process::new(stopped.0.parse().unwrap()).unwrap();
        eventually("all threads have stopped", || {
            let mut threads = process.tasks().unwrap().flatten();
            threads.all(|thread| thread.stat().is_ok_and(|stat| stat.state == 'T'))
        });
        stopped
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        _ = Command::new("kill").args(["-CONT", &self.0]).status();
    }
}

#[test]
fn stalled_agent_keeps_its_pods_and_their_traffic() {
    let Some(cluster) = CriCluster::start(2) else {
        return;
    };
    cluster.kubectl("cordon node-1");
    cluster.apply(WORKLOADS);
    cluster.kubectl("wait --for=condition=Available deployment --all --timeout=120s");
    cluster.kubectl("uncordon node-1");
    cluster.kubectl("exec deploy/single -- /demo write /data/f kept");
    let pods = || cluster.kubectl("get pods -o name");
    let before = pods();

    let agent = Stopped::new(cluster.0.state()["nodes"][1]["pid"].to_string());
    let on_node_1 = "get pods --field-selector spec.nodeName=node-1";
    cluster.wait_for_output(on_node_1, "1/1");
    let spare = cluster.kubectl(&format!("{on_node_1} -o name"));
    assert!(
        spare.starts_with("pod/stateless-") && spare.lines().count() == 1,
        "{spare}"
    );
    let response = cluster.kubectl(&format!("exec {spare} -- /demo get http://single/"));
    assert!(response.contains("hello from single-"), "{response}");
    let status = cluster.0.kontiki(&["status"]).stdout;
    assert!(status.contains("node-2 is suspected"), "{status}");

    drop(agent);
    eventually("only the spare is deleted", || pods() == before);
    assert_eq!(
        cluster.kubectl("exec deploy/single -- /demo cat /data/f"),
        "kept"
    );
}
