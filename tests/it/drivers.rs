//! Tests the volume lifecycle with a CSI driver that runs in pods, has no sidecars, and crashes at
//! inconvenient moments.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_wait::blocking::eventually;
use serde_json::json;

use crate::containers::CriCluster;

pub(crate) const CSI_MANIFESTS: &str = r#"
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disks.example.com, annotations: {csi.kontiki.dev/controller-nodes: "*"}}
spec: {podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral]}
---
{apiVersion: v1, kind: Secret, metadata: {name: array}, stringData: {password: x}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: disks}
provisioner: disks.example.com
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/provisioner-secret-name: array
  csi.storage.k8s.io/provisioner-secret-namespace: ${pvc.namespace}
"#;

const PVCS: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files}
spec: {storageClassName: disks, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raw}
spec: {storageClassName: disks, volumeMode: Block, accessModes: [ReadWriteOnce], resources: {requests: {storage: 4Ki}}}
";

const CONSUMER_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: on-NODE}
spec:
  nodeSelector: {kubernetes.io/hostname: NODE}
  containers:
  - name: c
    image: kontiki.dev/demo:1
    volumeMounts: [{name: files, mountPath: /data}, {name: inline, mountPath: /inline}]
    volumeDevices: [{name: raw, devicePath: /dev/raw}]
  volumes:
  - {name: files, persistentVolumeClaim: {claimName: files}}
  - {name: raw, persistentVolumeClaim: {claimName: raw}}
  - {name: inline, csi: {driver: disks.example.com, volumeAttributes: {greeting: hello}}}
";

/// The driver's storage directory. Dropping it detaches the loop devices, which would otherwise
/// outlive a failed test.
struct BackingStore(tempfile::TempDir);

impl BackingStore {
    fn volumes(&self) -> Vec<PathBuf> {
        self.0
            .path()
            .read_dir()
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.is_dir())
            .collect()
    }
}

impl Drop for BackingStore {
    fn drop(&mut self) {
        let staged = self
            .volumes()
            .into_iter()
            .flat_map(|volume| [1, 2].map(|n| volume.join(format!("staged-id-of-node-{n}"))))
            .filter_map(|file| std::fs::read_to_string(file).ok());
        staged
            .filter(|path| path.starts_with("/dev/loop"))
            .for_each(|device| drop(Command::new("losetup").args(["-d", &device]).status()));
    }
}

/// Returns the manifest of the driver's pod on `node`. The pod uses the host's libraries and
/// `mount` binary.
pub(crate) fn csi_driver_pod(node: &str, store: &Path) -> String {
    let node_dir = Path::new("/var/lib/kubelet");
    let binary = env!("CARGO_BIN_EXE_csi-driver");
    let shared = ["pods", "plugins"].map(|dir| (node_dir.join(dir), "Bidirectional", false));
    let private =
        [node_dir.join("plugins_registry"), store.to_owned()].map(|dir| (dir, "None", false));
    let from_host =
        ["/usr", "/lib", "/lib64", binary].map(|path| (PathBuf::from(path), "None", true));
    let host_paths = shared
        .into_iter()
        .chain(private)
        .chain(from_host.into_iter().filter(|(path, ..)| path.exists()));
    let mut volumes = Vec::new();
    let mut mounts = Vec::new();
    for (index, (path, propagation, read_only)) in host_paths.enumerate() {
        volumes.push(json!({"name": format!("v{index}"), "hostPath": {"path": path}}));
        mounts.push(json!({
            "name": format!("v{index}"),
            "mountPath": path,
            "mountPropagation": propagation,
            "readOnly": read_only,
        }));
    }
    let container = json!({
        "name": "c",
        "image": "kontiki.dev/demo:1",
        "command": [binary, node_dir.join("plugins_registry/d.sock"), store, node],
        "securityContext": { "privileged": true },
        "volumeMounts": mounts,
    });
    let spec = json!({"nodeName": node, "containers": [container], "volumes": volumes});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": format!("driver-{node}") },
        "spec": spec,
    })
    .to_string()
}

#[test]
fn csi_driver_crashes_lose_and_leak_no_volumes() {
    let store = BackingStore(tempfile::tempdir().unwrap());
    let (Some(cluster), dir) = (CriCluster::start(2), store.0.path()) else {
        return;
    };
    let journal = || std::fs::read_to_string(dir.join("journal")).unwrap();
    std::fs::write(dir.join("die-after-create"), "").unwrap();
    let manifests = [
        CSI_MANIFESTS.into(),
        PVCS.into(),
        csi_driver_pod("node-1", dir),
        csi_driver_pod("node-2", dir),
        CONSUMER_POD.replace("NODE", "node-1"),
    ];
    cluster.apply(&manifests.join("\n---\n"));
    cluster.wait_for_output("get pod on-node-1", "Running");
    assert!(
        journal().matches("create").count() > 2 && store.volumes().len() == 2,
        "CreateVolume should be retried without creating a duplicate: {}",
        journal()
    );
    let volume = cluster.kubectl("get pvc files -o jsonpath={.spec.volumeName}");
    cluster.kubectl(r#"patch pvc files -p {"spec":{"resources":{"requests":{"storage":"2Mi"}}}}"#);
    cluster.kubectl("exec on-node-1 -- /demo write /data/f kept");
    cluster.kubectl("exec on-node-1 -- /demo write /dev/raw sector");
    assert_eq!(
        cluster.kubectl("exec on-node-1 -- /demo cat /inline/greeting"),
        "hello"
    );
    cluster.wait_for_output("get pvc files", "2Mi");

    // Remove node-1's driver and force-delete the pod, so that the volume stays mounted there. It
    // must not be detached, even though node-2's driver could do so.
    cluster.kubectl("delete pod driver-node-1");
    cluster.kubectl("delete pod on-node-1 --force");
    cluster.apply(&CONSUMER_POD.replace("NODE", "node-2"));
    cluster.wait_for_output("get events", "FailedUnmount");
    cluster.wait_for_output("get events", "Multi-Attach error");
    cluster.apply(&csi_driver_pod("node-1", dir));
    cluster.wait_for_output("get pod on-node-2", "Running");
    assert_eq!(
        cluster.kubectl("exec on-node-2 -- /demo cat /data/f"),
        "kept"
    );
    assert!(
        cluster
            .kubectl("exec on-node-2 -- /demo cat /dev/raw")
            .starts_with("sector")
    );

    cluster.kubectl("delete pod/on-node-2 pvc/files pvc/raw storageclass/disks --wait=false");
    eventually("all PVCs, PVs and VolumeAttachments are deleted", || {
        cluster
            .kubectl("get pvc,pv,volumeattachments -o name")
            .is_empty()
    });
    let journal = journal();
    assert!(
        store.volumes().is_empty() && !journal.contains("WRONG"),
        "{journal}"
    );
    let mut operations: Vec<&str> = journal
        .lines()
        .filter_map(|line| line.strip_prefix(&volume))
        .collect();
    operations.dedup();
    let mount_cycle =
        |between: &str| format!("attach stage publish {between}unpublish unstage detach");
    assert_eq!(
        operations.concat(),
        format!(
            " create {} {} delete",
            mount_cycle("expand grow "),
            mount_cycle("")
        )
    );
}
