//! Tests `kontiki undo` where controllers, admission or later changes are in its way.

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

use crate::machines::assert_fails_with;
use crate::undo::{CRD, SHOP, apply, assert_contains, create_widget, kontiki, kubectl};

fn start(nodes: u8) -> Option<Cluster> {
    have("kubectl").then(|| Cluster::start(1, nodes))
}

#[track_caller]
fn undo(cluster: &Cluster, arguments: &str) -> String {
    kontiki(cluster, &format!("undo --yes {arguments}")).expect_ok()
}

fn field(cluster: &Cluster, object: &str, path: &str) -> String {
    kubectl(cluster, &format!("get {object} -o jsonpath={{{path}}}"))
}

fn wait_until_gone(cluster: &Cluster, object: &str) {
    eventually(object, || {
        kubectl(cluster, &format!("get --ignore-not-found {object}")).is_empty()
    });
}

#[test]
fn deleted_conversion_webhook_does_not_block_its_own_undo() {
    let Some(cluster) = &start(0) else { return };
    create_widget(cluster, "default");
    kubectl(cluster, "create service clusterip convert --tcp=443");
    let conversion =
        "  - {name: v2, served: true, storage: false, schema: {openAPIV3Schema: {type: object}}}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {service: {namespace: default, name: convert}}
";
    apply(cluster, "default", &format!("{CRD}{conversion}"));
    kubectl(cluster, "delete service/convert");
    assert_contains(&undo(cluster, "service/convert"), &["restored"]);
}

#[test]
fn undo_of_an_update_keeps_field_managers_and_never_deletes_unasked() {
    let Some(cluster) = &start(0) else { return };
    let apply_value = |value: &str| {
        let head = "apiVersion: v1, kind: ConfigMap, metadata: {name: c}";
        apply(
            cluster,
            "default",
            &format!("{{{head}, data: {{k: {value}}}}}"),
        );
    };
    apply_value("one");
    assert_fails_with(kontiki(cluster, "undo cm/c --yes"), "add --revision");
    apply_value("two");
    for expected in ["one", "two", "one"] {
        undo(cluster, "cm/c");
        assert_eq!(field(cluster, "cm/c", ".data.k"), expected);
    }
    apply_value("three");
}

#[test]
fn namespace_comes_back_into_a_cluster_that_has_changed() {
    let Some(cluster) = &start(0) else { return };
    kubectl(cluster, "create namespace shop");
    let uid = field(cluster, "namespace/shop", ".metadata.uid");
    let objects = "
apiVersion: v1
kind: Service
metadata: {name: s}
spec:
  type: NodePort
  clusterIP: 10.96.0.77
  ports: [{name: a, port: 1, nodePort: 30001}, {name: b, port: 2, nodePort: 30002}]
---
{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: c}]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: owned, ownerReferences: [{apiVersion: v1, kind: Namespace, name: shop, uid: UID}]}
";
    eventually("the service account exists", || {
        !kubectl(cluster, "get -n shop sa").is_empty()
    });
    apply(cluster, "shop", &objects.replace("UID", &uid));
    kubectl(cluster, "delete namespace/shop");
    kubectl(
        cluster,
        "create service nodeport other --tcp=1 --node-port=30001",
    );
    kubectl(cluster, "create priorityclass p --value=7 --global-default");

    let history = kontiki(cluster, "history -n shop --last 0").expect_ok();
    let history = Vec::from_iter(history.split_whitespace()).join(" ");
    assert_contains(&history, &["kontiki-admin deleted namespaces/shop"]);
    let diff = kontiki(cluster, "diff -n shop --since 1h");
    assert!(!diff.stderr.contains("can be missing"), "{diff:?}");
    let diff = diff.expect_ok();
    assert!(!diff.contains("namespaces/default"), "{diff}");
    for (line, error) in [
        ("undo -n shop service/s --dry-run", "undo that first"),
        ("undo namespace/shop --except pod/typo", "matches nothing"),
    ] {
        assert_fails_with(kontiki(cluster, line), error);
    }
    undo(cluster, "namespace/shop");
    for (object, path, expected) in [
        ("service/s", ".spec.clusterIP", "10.96.0.77"),
        ("service/s", ".spec.ports[1].nodePort", "30002"),
        ("pod/p", ".spec.priority", "7"),
        (
            "clusterrole/owned",
            ".metadata.ownerReferences[0].name",
            "shop",
        ),
    ] {
        assert_eq!(field(cluster, &format!("-n shop {object}"), path), expected);
    }
}

#[test]
fn scale_down_is_not_undone_onto_an_empty_volume() {
    let Some(cluster) = &start(1) else { return };
    apply(
        cluster,
        "default",
        &SHOP.replace("whenDeleted", "whenScaled"),
    );
    let volume = || {
        kubectl(cluster, "rollout status statefulset/db");
        field(cluster, "pvc/data-db-0", ".spec.volumeName")
    };
    let scale_down = || {
        kubectl(cluster, "scale statefulset/db --replicas=0");
        wait_until_gone(cluster, "pvc/data-db-0");
    };
    let original = volume();
    scale_down();
    assert_fails_with(
        kontiki(cluster, "undo statefulset/db --yes"),
        "kontiki undo persistentvolumeclaims/data-db-0",
    );
    undo(cluster, "statefulset/db --empty-volumes");
    assert_ne!(volume(), original);

    let refusal = kontiki(cluster, "undo pvc/data-db-0 --yes").stderr;
    let advice = refusal.rsplit("repeat the command with ").next();
    scale_down();
    undo(
        cluster,
        &format!("pvc/data-db-0 {}", advice.unwrap_or_default().trim()),
    );
    undo(cluster, "statefulset/db");
    assert_eq!(volume(), original);
}

#[test]
fn what_no_controller_would_recreate_is_restored() {
    let Some(cluster) = &start(1) else { return };
    kubectl(cluster, "delete node/node-1");
    undo(cluster, "node/node-1");

    kubectl(cluster, "create deployment web --image=web:1");
    kubectl(cluster, "rollout status deployment/web --timeout=40s");
    kubectl(cluster, "rollout pause deployment/web");
    kubectl(cluster, "delete deployment/web");
    undo(cluster, "deployment/web");
    eventually("the paused Deployment has its pod", || {
        field(cluster, "deployment/web", ".status.readyReplicas") == "1"
    });

    kubectl(cluster, "create cronjob c --image=c --schedule=@yearly");
    kubectl(cluster, "create job j --from=cronjob/c");
    kubectl(cluster, "delete job/j --cascade=foreground");
    undo(cluster, "job/j");
    kubectl(cluster, "delete cronjob/c --cascade=orphan");
    undo(cluster, "cronjob/c");
    assert_eq!(
        field(cluster, "job/j", ".metadata.ownerReferences[0].uid"),
        field(cluster, "cronjob/c", ".metadata.uid")
    );
}

#[test]
fn stuck_rollout_gets_its_old_pods_back_only_with_its_deployment() {
    let Some(cluster) = &start(1) else { return };
    kubectl(cluster, "create namespace shop");
    kubectl(cluster, "create -n shop deployment web --image=web:1");
    kubectl(cluster, "rollout status -n shop deployment/web");
    kubectl(
        cluster,
        "set resources -n shop deployment/web --requests=cpu=1000",
    );
    let status = |name: &str| {
        field(
            cluster,
            "-n shop deployment/web",
            &format!(".status.{name}"),
        )
    };
    eventually("the rollout has begun", || status("replicas") == "2");
    kubectl(cluster, "delete namespace/shop");

    undo(cluster, "namespace/shop --except deployment/web");
    assert_eq!(kubectl(cluster, "get -n shop replicasets -o name"), "");
    undo(cluster, "namespace/shop");
    eventually("the old pod is ready", || status("readyReplicas") == "1");
}

#[test]
fn forced_undo_names_the_replica_sets_that_it_leaves_out() {
    let Some(cluster) = &start(1) else { return };
    kubectl(cluster, "create deployment web --image=web:1");
    kubectl(cluster, "rollout status deployment/web");
    kubectl(cluster, "rollout pause deployment/web");
    kubectl(cluster, "delete deployment/web");
    wait_until_gone(cluster, "replicasets");
    kubectl(cluster, "create deployment web --image=web:2");
    let printed = undo(cluster, "deployment/web --force");
    assert_contains(&printed, &["Not restored: replicasets.apps/web-"]);
}

/// A statically provisioned volume, whose driver never responds.
const CSI_VOLUME: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk, finalizers: [example.com/driver]}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Delete
  csi: {driver: csi.example.com, volumeHandle: disk}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: '', accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

#[test]
fn terminating_volume_that_was_changed_to_retain_is_restored_so() {
    let Some(cluster) = &start(0) else { return };
    let is_bound = || field(cluster, "pvc/data", ".status.phase") == "Bound";
    apply(cluster, "default", CSI_VOLUME);
    eventually("the PVC is bound", is_bound);
    kubectl(cluster, "delete pv/disk --wait=false");
    kubectl(cluster, "delete pvc/data");
    assert_fails_with(
        kontiki(cluster, "undo pvc/data --timeout=1s"),
        "kubectl patch persistentvolumes/disk",
    );
    for patch in [
        r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#,
        r#"{"metadata":{"finalizers":null}}"#,
    ] {
        kubectl(cluster, &format!("patch pv/disk -p {patch}"));
    }
    undo(cluster, "pvc/data");
    eventually("the PVC is bound again", is_bound);
    let policy = field(cluster, "pv/disk", ".spec.persistentVolumeReclaimPolicy");
    assert_eq!(policy, "Retain");
}
