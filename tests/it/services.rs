//! Tests that real containers reach a Service by its DNS name during a rolling restart and a leader
//! failover.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;

use kontiki_tests::run::have;
use kontiki_tests::{Cluster, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::{eventually, until_ok};

/// The number of requests that each of the two callers sends, 20 ms apart.
const REQUESTS_PER_CALLER: &str = "400";

const WEB_MANIFESTS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
      - name: web
        image: kontiki.dev/demo:1
        ports: [{containerPort: 8080}]
        # The server exits immediately on SIGTERM, before every node has removed its endpoint.
        lifecycle: {preStop: {sleep: {seconds: 1}}}
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
"#;

/// Starts a pod on `node` that calls the Service repeatedly, and returns the pod's name.
fn start_caller(cluster: &Cluster, node: &str) -> String {
    let name = format!("caller-{node}");
    let overrides = format!(r#"{{"spec":{{"nodeName":"{node}"}}}}"#);
    let run_args = [
        "run",
        &name,
        "--image=kontiki.dev/demo:1",
        "--restart=Never",
        "--overrides",
        &overrides,
        "--",
    ];
    cluster
        .kubectl(&[&run_args[..], &["ask", "http://web/", REQUESTS_PER_CALLER]].concat())
        .expect_ok();
    name
}

pub(crate) fn leader_pid(cluster: &Cluster) -> String {
    let servers = cluster.state()["servers"].as_array().unwrap().len();
    let is_leader = |i: &usize| {
        let status = cluster
            .etcdctl(*i, &["endpoint", "status", "-w", "json"])
            .expect_ok();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status[0]["Status"]["leader"] == status[0]["Status"]["header"]["member_id"]
    };
    let leader = until_ok("a server leads", || {
        (0..servers).find(is_leader).ok_or("no leader")
    });
    cluster.server(leader)["pid"].to_string()
}

fn kill_leader(cluster: &Cluster) {
    let pid = leader_pid(cluster);
    run(Command::new("kill").args(["-9", &pid]), TIMEOUT).expect_ok();
}

#[test]
fn service_stays_reachable_during_rollout_and_leader_failover() {
    let required = ["containerd", "runc", "nft", "kubectl", "etcdctl"];
    if !kontiki_skip::have_root() || !required.into_iter().all(have) {
        return;
    }
    let cluster = Cluster::start_with(3, 2, &["--runtime", "cri"]);
    cluster.kontiki(&["image", "demo"]).expect_ok();
    let manifest = cluster.file("web.yaml");
    std::fs::write(&manifest, WEB_MANIFESTS).unwrap();
    cluster
        .kubectl(&["apply", "-f", manifest.to_str().unwrap()])
        .expect_ok();
    cluster
        .kubectl(&["rollout", "status", "deploy/web", "--timeout=120s"])
        .expect_ok();

    let callers = ["node-1", "node-2"].map(|node| start_caller(&cluster, node));
    cluster
        .kubectl(&["rollout", "restart", "deploy/web"])
        .expect_ok();
    kill_leader(&cluster);
    eventually("the API responds again", || {
        cluster.kubectl(&["get", "deploy/web"]).success
    });
    cluster
        .kubectl(&["rollout", "status", "deploy/web", "--timeout=120s"])
        .expect_ok();
    for caller in callers {
        let pod = format!("pod/{caller}");
        cluster
            .kubectl(&[
                "wait",
                "--for=jsonpath={.status.phase}=Succeeded",
                &pod,
                "--timeout=120s",
            ])
            .expect_ok();
        let logs = cluster.kubectl(&["logs", &caller]).expect_ok();
        assert_eq!(
            logs.trim(),
            format!("{REQUESTS_PER_CALLER} of {REQUESTS_PER_CALLER} answered")
        );
    }
}
