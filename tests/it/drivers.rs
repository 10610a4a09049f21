//! The whole life of volumes of a CSI driver that runs in pods, brings no sidecars, and dies at bad moments.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails here")]

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::cluster::eventually;
use crate::containers::Containers;

pub(crate) const STORAGE: &str = r#"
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

const CLAIMS: &str = "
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

const USER: &str = "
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

/// The driver's folder. Loop devices would outlive a test that fails.
struct Store(tempfile::TempDir);

impl Store {
    fn volumes(&self) -> Vec<PathBuf> {
        self.0.path().read_dir().unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let staged = self.volumes().into_iter().filter_map(|volume| std::fs::read_to_string(volume.join("staged")).ok());
        staged.filter(|path| path.starts_with("/dev/loop")).for_each(|device| drop(Command::new("losetup").args(["-d", &device]).status()));
    }
}

/// The driver's pod on a node. It borrows libraries and `mount` from the machine.
pub(crate) fn driver(c: &Containers, node: &str, store: &Path) -> String {
    let (home, program) = (c.0.file(node), env!("CARGO_BIN_EXE_csi-driver"));
    let shared = ["pods", "plugins"].map(|dir| (home.join(dir), "Bidirectional", false));
    let own = [home.join("plugins_registry"), store.to_owned()].map(|dir| (dir, "None", false));
    let borrowed = ["/usr", "/lib", "/lib64", program].map(|path| (PathBuf::from(path), "None", true));
    let all = shared.into_iter().chain(own).chain(borrowed.into_iter().filter(|(path, ..)| path.exists()));
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    for (at, (path, propagation, read_only)) in all.enumerate() {
        volumes.push(json!({"name": format!("v{at}"), "hostPath": {"path": path}}));
        mounts.push(json!({"name": format!("v{at}"), "mountPath": path, "mountPropagation": propagation, "readOnly": read_only}));
    }
    let container = json!({
        "name": "c", "image": "kontiki.dev/demo:1", "command": [program, home.join("plugins_registry/d.sock"), store, node],
        "securityContext": {"privileged": true}, "volumeMounts": mounts,
    });
    let spec = json!({"nodeName": node, "containers": [container], "volumes": volumes});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("driver-{node}")}, "spec": spec}).to_string()
}

#[test]
fn a_driver_without_sidecars_is_killed_and_no_volume_is_lost_or_forgotten() {
    let store = Store(tempfile::tempdir().unwrap());
    let (Some(c), dir) = (Containers::start(2), store.0.path()) else { return };
    let journal = || std::fs::read_to_string(dir.join("journal")).unwrap();
    std::fs::write(dir.join("die-after-create"), "").unwrap();
    let all = [STORAGE.into(), CLAIMS.into(), driver(&c, "node-1", dir), driver(&c, "node-2", dir), USER.replace("NODE", "node-1")];
    c.apply(&all.join("\n---\n"));
    c.until("get pod on-node-1", "Running");
    assert!(journal().matches("create").count() > 2 && store.volumes().len() == 2, "asked again, and made once: {}", journal());
    let volume = c.kubectl("get pvc files -o jsonpath={.spec.volumeName}");
    c.kubectl(r#"patch pvc files -p {"spec":{"resources":{"requests":{"storage":"2Mi"}}}}"#);
    c.kubectl("exec on-node-1 -- /demo write /data/f kept");
    c.kubectl("exec on-node-1 -- /demo write /dev/raw sector");
    assert_eq!(c.kubectl("exec on-node-1 -- /demo cat /inline/greeting"), "hello");
    c.until("get pvc files", "2Mi");

    // The pod's object is gone and its node cannot unmount, while the other node's driver could detach.
    c.kubectl("delete pod driver-node-1");
    c.kubectl("delete pod on-node-1 --force");
    c.apply(&USER.replace("NODE", "node-2"));
    c.until("get events", "FailedUnmount");
    c.until("get events", "Multi-Attach error");
    c.apply(&driver(&c, "node-1", dir));
    c.until("get pod on-node-2", "Running");
    assert_eq!(c.kubectl("exec on-node-2 -- /demo cat /data/f"), "kept");
    assert!(c.kubectl("exec on-node-2 -- /demo cat /dev/raw").starts_with("sector"));

    c.kubectl("delete pod/on-node-2 pvc/files pvc/raw storageclass/disks --wait=false");
    eventually("everything is gone", || c.kubectl("get pvc,pv,volumeattachments -o name").is_empty());
    let journal = journal();
    assert!(store.volumes().is_empty() && !journal.contains("WRONG"), "{journal}");
    let mut life: Vec<&str> = journal.lines().filter_map(|line| line.strip_prefix(&volume)).collect();
    life.dedup();
    let visit = |between: &str| format!("attach stage publish {between}unpublish unstage detach");
    assert_eq!(life.concat(), format!(" create {} {} delete", visit("expand grow "), visit("")));
}
