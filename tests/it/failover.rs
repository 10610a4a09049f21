//! Fenced failover with real containers and volumes, and the question why a pod does not run.

use std::process::Command;

use kontiki_tests::cluster::program;

use crate::cluster::eventually;
use crate::containers::Containers;
use crate::drivers::{STORAGE, driver};

const SET: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}, annotations: {kontiki.dev/failover-seconds: "10"}}
    spec: {containers: [{name: c, image: "kontiki.dev/demo:1", volumeMounts: [{name: data, mountPath: /data}]}]}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {storageClassName: disks, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
"#;
const PODS: [&str; 3] = ["db-0", "db-1", "db-2"];

/// Whether any process of this machine is in the pod's control group.
fn runs(uid: &str) -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| std::fs::read_to_string(process.path().join("cgroup")).ok()).any(|groups| groups.contains(uid))
}

/// The agent stands still while the containers run on: only the watchdog can keep its promise.
#[test]
fn a_pod_with_an_identity_is_dead_before_it_is_replaced_and_finds_its_data() {
    let store = tempfile::tempdir().unwrap();
    let Some(containers) = Containers::start(3) else { return };
    let drivers = ["node-1", "node-2", "node-3"].map(|node| driver(&containers, node, store.path())).join("\n---\n");
    containers.apply(&[STORAGE, &drivers].join("\n---\n"));
    eventually("every node has the driver", || containers.kubectl("get csinodes -o jsonpath={..nodeID}").split(' ').count() == 3);
    containers.apply(SET);
    let cluster = &containers.0;
    cluster.kubectl(&["rollout", "status", "statefulset/db", "--timeout=60s"]).expect_ok();
    let field = |path: &str| cluster.kubectl(&["get", "pod", "db-0", "-o", &format!("jsonpath={{{path}}}")]).out;
    let (old, home) = (field(".metadata.uid"), field(".spec.nodeName"));
    assert!(runs(&old));
    PODS.iter().for_each(|pod| drop(containers.kubectl(&format!("exec {pod} -- /demo write /data/f {pod}"))));

    let state = cluster.state();
    let agent = state["nodes"].as_array().unwrap().iter().find(|node| node["name"] == home).unwrap()["pid"].to_string();
    let signal = |which: &str| assert!(Command::new("kill").args([which, &agent]).status().unwrap().success());
    signal("-STOP");
    let stopped = tokio::time::Instant::now();
    std::fs::write(store.path().join(format!("dead-id-of-{home}")), "").unwrap();
    eventually("the wait is explained", || {
        let why =
            Command::new(program()).args(["why", "pending", "db-0", "--kubeconfig"]).arg(cluster.file("kubeconfig")).output().unwrap();
        String::from_utf8_lossy(&why.stdout).contains("The node stops the pod 10 s after")
    });
    eventually("the pod is removed", || field(".metadata.uid") != old);
    assert!(!runs(&old), "its successor may start, and it still runs");
    eventually("its successor runs", || field(".status.phase") == "Running");
    assert_ne!(field(".spec.nodeName"), home);
    containers.until("get statefulset db", "3/3");
    println!("all three run again after {:.1?}", stopped.elapsed());
    assert_eq!(PODS.map(|pod| containers.kubectl(&format!("exec {pod} -- /demo cat /data/f"))), PODS);
    let journal = std::fs::read_to_string(store.path().join("journal")).unwrap();
    assert!(!journal.contains("WRONG"), "{journal}");
    signal("-CONT");
}
