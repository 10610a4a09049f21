//! Tests fenced StatefulSet failover with real containers and CSI volumes, and its explanation by
//! `kontiki why pending`.

use std::process::Command;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_wait::blocking::eventually;

use crate::containers::CriCluster;
use crate::drivers::{CSI_MANIFESTS, csi_driver_pod};

const STATEFUL_SET: &str = r#"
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

/// Returns whether any process on this host is in the pod's cgroup.
fn has_processes(uid: &str) -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|process| std::fs::read_to_string(process.path().join("cgroup")).ok())
        .any(|cgroups| cgroups.contains(uid))
}

/// The node agent is frozen while its containers keep running, so only the watchdog can stop the
/// pod in time.
#[test]
fn stateful_pod_is_fenced_before_replacement_and_keeps_its_data() {
    let store = tempfile::tempdir().unwrap();
    let Some(cri_cluster) = CriCluster::start(3) else {
        return;
    };
    let drivers = ["node-1", "node-2", "node-3"]
        .map(|node| csi_driver_pod(node, store.path()))
        .join("\n---\n");
    cri_cluster.apply(&[CSI_MANIFESTS, &drivers].join("\n---\n"));
    eventually("every node has the driver", || {
        cri_cluster
            .kubectl("get csinodes -o jsonpath={..nodeID}")
            .split(' ')
            .count()
            == 3
    });
    cri_cluster.kubectl("annotate csidriver disks.example.com csi.kontiki.dev/detach-fences=true");
    cri_cluster.apply(STATEFUL_SET);
    let cluster = &cri_cluster.0;
    cluster
        .kubectl(&["rollout", "status", "statefulset/db", "--timeout=120s"])
        .expect_ok();
    let field = |path: &str| {
        cluster
            .kubectl(&["get", "pod", "db-0", "-o", &format!("jsonpath={{{path}}}")])
            .stdout
    };
    let old_uid = field(".metadata.uid");
    let old_node = field(".spec.nodeName");
    assert!(has_processes(&old_uid));
    PODS.iter().for_each(|pod| {
        drop(cri_cluster.kubectl(&format!("exec {pod} -- /demo write /data/f {pod}")))
    });

    let state = cluster.state();
    let agent_pid = state["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["name"] == old_node)
        .unwrap()["pid"]
        .to_string();
    let signal = |flag: &str| {
        assert!(
            Command::new("kill")
                .args([flag, &agent_pid])
                .status()
                .unwrap()
                .success()
        )
    };
    signal("-STOP");
    let stopped_at = tokio::time::Instant::now();
    std::fs::write(store.path().join(format!("dead-id-of-{old_node}")), "").unwrap();
    eventually("`kontiki why pending` explains the wait", || {
        let explanation = Command::new(kontiki_binary())
            .args(["why", "pending", "db-0", "--kubeconfig"])
            .arg(cluster.file("kubeconfig"))
            .output()
            .unwrap();
        String::from_utf8_lossy(&explanation.stdout).contains("The node stops the pod 10 s after")
    });
    eventually("the pod is removed", || field(".metadata.uid") != old_uid);
    assert!(
        !has_processes(&old_uid),
        "the old pod is still running although its replacement may start"
    );
    eventually("the replacement pod is running", || {
        field(".status.phase") == "Running"
    });
    assert_ne!(field(".spec.nodeName"), old_node);
    cri_cluster.wait_for_output("get statefulset db", "3/3");
    println!(
        "all three pods are running again after {:.1?}",
        stopped_at.elapsed()
    );
    assert_eq!(
        PODS.map(|pod| cri_cluster.kubectl(&format!("exec {pod} -- /demo cat /data/f"))),
        PODS
    );
    let journal = std::fs::read_to_string(store.path().join("journal")).unwrap();
    assert!(!journal.contains("WRONG"), "{journal}");
    signal("-CONT");
}
