//! Tests of the volume lifecycle with the scheduler in the loop: provisioning, binding, expansion,
//! attachment and reclaiming.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::local_storage;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::storage::binder;
use kontiki_control::plan::Action;
use kontiki_control::scheduler::storage::StorageCache;
use kontiki_control::scheduler::{Decision, Snapshot, explain, is_pending, plan_prebind, schedule};
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};

const PVC: Kind = Kind::PersistentVolumeClaim;
const PV: Kind = Kind::PersistentVolume;

fn cluster_key(name: &str) -> ObjectKey {
    ObjectKey::new("", name)
}

/// Returns a cluster with three nodes that have local storage, and the default StorageClass.
pub(crate) fn cluster_with_storage(seed: u64) -> Cluster {
    let mut c = Cluster::new(seed);
    for node in ["n0", "n1", "n2"] {
        let mut object = c.get(Kind::Node, node).unwrap().clone();
        object["metadata"]["annotations"] =
            json!({ local_storage::DIRECTORY_ANNOTATION: "/data/volumes" });
        object["metadata"]["labels"] = json!({ "kubernetes.io/hostname": node });
        c.apply(object.clone());
        object["status"]["allocatable"] = json!({ "cpu": "4", "memory": "8Gi", "pods": "3" });
        c.set_status(Kind::Node, object);
    }
    c.apply(storage_class("local", "WaitForFirstConsumer"));
    c
}

fn storage_class(name: &str, mode: &str) -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "provisioner": local_storage::PROVISIONER,
        "reclaimPolicy": "Delete",
        "metadata": {
            "name": name,
            "annotations": { "storageclass.kubernetes.io/is-default-class": "true" },
        },
        "volumeBindingMode": mode,
    })
}

pub(crate) fn new_pvc(name: &str, overrides: Value) -> Value {
    let mut pvc = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "name": name },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "hand",
            "resources": { "requests": { "storage": "1Gi" } },
        },
    });
    merge(&mut pvc, &overrides);
    pvc
}

pub(crate) fn new_pv(name: &str, overrides: Value) -> Value {
    let mut pv = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": { "name": name },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "hand",
            "capacity": { "storage": "1Gi" },
            "hostPath": { "path": "/d" },
            "persistentVolumeReclaimPolicy": "Retain",
        },
    });
    merge(&mut pv, &overrides);
    pv
}

pub(crate) fn snapshot(c: &Cluster) -> Snapshot {
    let mut snapshot = Snapshot::new();
    c.state
        .nodes
        .all()
        .for_each(|node| snapshot.upsert_node(node.clone()));
    c.state
        .pods
        .all()
        .for_each(|pod| snapshot.upsert_pod(pod.clone()));
    snapshot.storage = StorageCache::from_state(&c.state);
    snapshot
}

/// Runs the scheduler until it has written something for one pending pod. Returns false if it has
/// nothing to write.
fn scheduler_step(c: &mut Cluster) -> bool {
    let pending: Vec<Arc<Pod>> = c
        .state
        .pods
        .all()
        .filter(|pod| is_pending(pod))
        .cloned()
        .collect();
    for pod in pending {
        let mut snapshot = snapshot(c);
        let Decision::Bind { node, .. } = schedule(&pod, &mut snapshot, &BTreeMap::new()) else {
            continue;
        };
        let actions = match plan_prebind(&pod, &node, &mut snapshot) {
            Some(plan) => plan.actions,
            None => vec![Action::Bind {
                pod: meta::key(&pod.metadata),
                uid: meta::uid(&pod.metadata),
                node,
            }],
        };
        if !actions.is_empty() {
            assert!(
                actions.iter().all(|action| c.execute(action)),
                "{actions:?}"
            );
            return true;
        }
    }
    false
}

/// Starts one scheduled pod or removes one deleted pod. Returns false if there is none.
fn node_step(c: &mut Cluster) -> bool {
    let pods: Vec<Value> = c.pods().cloned().collect();
    for mut pod in pods {
        let key = ObjectKey::new("d", pod["metadata"]["name"].as_str().unwrap());
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            c.remove_object(Kind::Pod, &key);
            return true;
        }
        if !pod["spec"]["nodeName"].is_null() && pod["status"]["phase"].is_null() {
            let since = meta::rfc3339(c.now);
            pod["status"] = json!({
                "phase": "Running",
                "conditions": [{ "type": "Ready", "status": "True", "lastTransitionTime": since }],
            });
            c.set_status(Kind::Pod, pod);
            return true;
        }
    }
    false
}

fn run_until_idle(c: &mut Cluster) {
    for _ in 0..5_000 {
        if !(c.step() || scheduler_step(c) || node_step(c)) {
            return;
        }
    }
    panic!(
        "the cluster did not settle: {:#?}",
        &c.action_log[c.action_log.len() - 10..]
    );
}

fn phase(c: &Cluster, kind: Kind, name: &str) -> String {
    c.get(kind, name).map_or("gone".into(), |object| {
        object["status"]["phase"].as_str().unwrap_or("-").to_owned()
    })
}

fn stateful_set(replicas: u32) -> Value {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": "1Gi" } },
    });
    let data = json!({ "metadata": { "name": "data" }, "spec": spec });
    json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": { "name": "db" },
        "spec": {
            "replicas": replicas,
            "serviceName": "db",
            "selector": { "matchLabels": { "app": "db" } },
            "volumeClaimTemplates": [data],
            "template": {
                "metadata": { "labels": { "app": "db" } },
                "spec": { "containers": [{ "name": "c", "image": "db" }] },
            },
        },
    })
}

#[test]
fn statefulset_volumes_are_provisioned_and_reclaimed() {
    for seed in 0..20 {
        let mut c = cluster_with_storage(seed);
        c.apply(stateful_set(3));
        run_until_idle(&mut c);
        for i in 0..3 {
            let pvc = c.get(PVC, &format!("data-db-{i}")).unwrap().clone();
            let node = c.get(Kind::Pod, &format!("db-{i}")).unwrap()["spec"]["nodeName"].clone();
            assert_eq!(
                (&pvc["status"]["phase"], &pvc["spec"]["storageClassName"]),
                (&json!("Bound"), &json!("local"))
            );
            assert_eq!(
                pvc["metadata"]["annotations"]["volume.kubernetes.io/selected-node"],
                node
            );
            let pv = c
                .get(PV, pvc["spec"]["volumeName"].as_str().unwrap())
                .unwrap();
            let term = &pv["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"]
                [0];
            assert_eq!(
                (&term["values"], &pv["status"]["phase"]),
                (&json!([node]), &json!("Bound"))
            );
            assert_eq!(
                pv["spec"]["local"]["path"],
                json!(format!(
                    "/data/volumes/pvc-{}",
                    pvc["metadata"]["uid"].as_str().unwrap()
                ))
            );
        }
        c.assert_idle();
        // A recreated pod returns to the node that has its volume.
        let original_node = c.get(Kind::Pod, "db-1").unwrap()["spec"]["nodeName"].clone();
        c.remove_object(Kind::Pod, &ObjectKey::new("d", "db-1"));
        run_until_idle(&mut c);
        assert_eq!(
            c.get(Kind::Pod, "db-1").unwrap()["spec"]["nodeName"],
            original_node
        );
        // No node has mounted the volume, so there is no data to remove before the PV is deleted.
        c.remove_object(Kind::StatefulSet, &ObjectKey::new("d", "db"));
        c.delete(PVC, &ObjectKey::new("d", "data-db-0"), None, None);
        run_until_idle(&mut c);
        assert_eq!((c.state.pvcs.len(), c.state.pvs.len()), (2, 2));
    }
}

#[test]
fn local_pv_waits_for_data_deletion_or_node_removal() {
    let mut c = cluster_with_storage(1);
    c.apply(stateful_set(1));
    run_until_idle(&mut c);
    let pv_name = meta::name(&c.state.pvs.all().next().unwrap().metadata).to_owned();
    let mut object = c.get(PV, &pv_name).unwrap().clone();
    let node = object["metadata"]["labels"][local_storage::NODE_LABEL]
        .as_str()
        .unwrap()
        .to_owned();
    object["metadata"]["finalizers"]
        .as_array_mut()
        .unwrap()
        .push(json!(local_storage::DATA_FINALIZER));
    c.apply(object);
    c.remove_object(Kind::StatefulSet, &ObjectKey::new("d", "db"));
    run_until_idle(&mut c);
    c.delete(PVC, &ObjectKey::new("d", "data-db-0"), None, None);
    run_until_idle(&mut c);
    let object = c.get(PV, &pv_name).unwrap();
    assert_eq!(
        (
            phase(&c, PV, &pv_name).as_str(),
            &object["metadata"]["finalizers"]
        ),
        ("Released", &json!([local_storage::DATA_FINALIZER]))
    );
    assert!(!object["metadata"]["deletionTimestamp"].is_null());
    c.remove_object(Kind::Node, &cluster_key(&node));
    run_until_idle(&mut c);
    assert_eq!(phase(&c, PV, &pv_name), "gone");
}

#[test]
fn binding_resumes_after_crash_at_any_write() {
    // The plan is interrupted after each of its writes in turn. The next reconcile must observe
    // those writes and finish the binding.
    for written in 0..5 {
        let mut c = cluster_with_storage(written);
        c.apply(new_pv("v", json!({})));
        c.apply(new_pvc("a", json!({})));
        let plan = c.run_controller(&binder::CONTROLLER, &ObjectKey::new("d", "a"));
        assert_eq!(plan.actions.len(), 4);
        assert!(
            plan.actions
                .iter()
                .take(written as usize)
                .all(|action| c.execute(action))
        );
        c.apply(new_pvc("b", json!({})));
        run_until_idle(&mut c);
        let pv = c.get(PV, "v").unwrap();
        let first_pvc = c.get(PVC, "a").unwrap();
        let winner_name = if first_pvc["status"]["phase"] == "Bound" {
            "a"
        } else {
            "b"
        };
        assert!(
            winner_name == "a" || written == 0,
            "a PV that references a PVC must not be bound to another"
        );
        let winner = c.get(PVC, winner_name).unwrap();
        let loser = if winner_name == "a" { "b" } else { "a" };
        assert_eq!(
            (&pv["spec"]["claimRef"]["uid"], &pv["status"]["phase"]),
            (&winner["metadata"]["uid"], &json!("Bound"))
        );
        assert_eq!(
            (
                &winner["spec"]["volumeName"],
                &winner["status"]["capacity"]["storage"]
            ),
            (&json!("v"), &json!("1Gi"))
        );
        let annotations = json!({
            "pv.kubernetes.io/bind-completed": "yes",
            "pv.kubernetes.io/bound-by-controller": "yes",
        });
        assert_eq!(winner["metadata"]["annotations"], annotations);
        assert_eq!(
            c.get(PVC, loser).unwrap()["spec"]["volumeName"],
            Value::Null
        );
        c.assert_idle();
    }
}

#[test]
fn pv_and_pvc_phases_follow_deletions_and_reclaim_policy() {
    let mut c = cluster_with_storage(2);
    let policy = |policy: &str| json!({ "spec": { "persistentVolumeReclaimPolicy": policy } });
    for (name, reclaim_policy) in [
        ("keep", "Retain"),
        ("hand", "Delete"),
        ("old", "Recycle"),
        ("lost", "Retain"),
    ] {
        c.apply(new_pv(name, policy(reclaim_policy)));
        c.apply(new_pvc(name, json!({ "spec": { "volumeName": name } })));
    }
    c.apply(new_pv(
        "theirs",
        json!({
            "metadata": { "annotations": { "pv.kubernetes.io/provisioned-by": "csi.example.com" } },
        }),
    ));
    run_until_idle(&mut c);
    assert_eq!(
        [
            phase(&c, PVC, "keep"),
            phase(&c, PV, "keep"),
            phase(&c, PV, "theirs")
        ],
        ["Bound", "Bound", "Available"]
    );
    for name in ["keep", "hand", "old"] {
        c.delete(PVC, &ObjectKey::new("d", name), None, None);
    }
    c.remove_object(PV, &cluster_key("lost"));
    run_until_idle(&mut c);
    assert_eq!(
        ["keep", "hand", "old"].map(|name| phase(&c, PV, name)),
        ["Released", "Failed", "Failed"]
    );
    assert_eq!(phase(&c, PVC, "lost"), "Lost");
    // An administrator has inspected the data and makes the PV available again.
    let mut object = c.get(PV, "keep").unwrap().clone();
    object["spec"]["claimRef"] = Value::Null;
    c.apply(object);
    run_until_idle(&mut c);
    assert_eq!(phase(&c, PV, "keep"), "Available");
    c.apply(new_pvc(
        "next",
        json!({ "spec": { "selector": { "matchLabels": { "none": "such" } } } }),
    ));
    c.apply(new_pvc(
        "large",
        json!({
            "spec": { "volumeName": "keep", "resources": { "requests": { "storage": "2Gi" } } },
        }),
    ));
    run_until_idle(&mut c);
    assert_eq!(
        [phase(&c, PVC, "next"), phase(&c, PVC, "large")],
        ["-", "-"]
    );
    assert!(
        c.events
            .iter()
            .any(|e| e
                .contains("Cannot bind to requested volume \"keep\": requested PV is too small")),
        "{:?}",
        c.events
    );
    c.assert_idle();
}

#[test]
fn ephemeral_pvc_is_created_and_deleted_with_its_pod() {
    let mut c = cluster_with_storage(3);
    let template = json!({
        "metadata": { "labels": { "a": "b" } },
        "spec": new_pvc("x", json!({ "spec": { "storageClassName": "local" } }))["spec"],
    });
    let pod = |name: &str| {
        let volume = json!({ "name": "v", "ephemeral": { "volumeClaimTemplate": template } });
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name },
            "spec": { "containers": [], "volumes": [volume] },
        })
    };
    c.apply(new_pvc("q-v", json!({})));
    c.apply(pod("p"));
    c.apply(pod("q"));
    run_until_idle(&mut c);
    let pvc = c.get(PVC, "p-v").unwrap();
    assert_eq!(
        (&pvc["status"]["phase"], &pvc["metadata"]["labels"]["a"]),
        (&json!("Bound"), &json!("b"))
    );
    assert!(!c.get(Kind::Pod, "p").unwrap()["spec"]["nodeName"].is_null());
    assert!(
        c.get(Kind::Pod, "q").unwrap()["spec"]["nodeName"].is_null(),
        "the pod must not use a PVC that it does not own"
    );
    assert!(
        c.events
            .iter()
            .any(|e| e.contains("PVC \"q-v\" was not created for this pod")),
        "{:?}",
        c.events
    );
    c.delete(Kind::Pod, &ObjectKey::new("d", "p"), None, None);
    run_until_idle(&mut c);
    assert_eq!((c.get(PVC, "p-v"), c.state.pvs.len()), (None, 0));
}

#[test]
fn local_pvc_is_expanded() {
    let mut c = cluster_with_storage(4);
    c.apply(stateful_set(1));
    run_until_idle(&mut c);
    let mut object = c.get(PVC, "data-db-0").unwrap().clone();
    object["spec"]["resources"]["requests"]["storage"] = json!("5Gi");
    c.apply(object);
    run_until_idle(&mut c);
    let pvc = c.get(PVC, "data-db-0").unwrap();
    let pv = c
        .get(PV, pvc["spec"]["volumeName"].as_str().unwrap())
        .unwrap();
    assert_eq!(
        [
            &pvc["status"]["capacity"]["storage"],
            &pv["spec"]["capacity"]["storage"]
        ],
        [&json!("5Gi"); 2]
    );
    c.assert_idle();
}

#[test]
fn local_provisioner_reports_unsupported_pvcs() {
    let mut c = cluster_with_storage(5);
    c.apply(storage_class("now", "Immediate"));
    let cases = [
        (
            "now",
            json!({ "spec": { "storageClassName": "now" } }),
            "must set volumeBindingMode to WaitForFirstConsumer",
        ),
        (
            "many",
            json!({ "spec": { "accessModes": ["ReadWriteMany"] } }),
            "access mode ReadWriteMany is not supported",
        ),
        (
            "block",
            json!({ "spec": { "volumeMode": "Block" } }),
            "volumeMode Block is not supported",
        ),
        (
            "none",
            json!({ "spec": { "storageClassName": "none" } }),
            "storageclass.storage.k8s.io \"none\" not found",
        ),
    ];
    for (name, overrides, _) in &cases {
        let mut object = new_pvc(name, json!({ "spec": { "storageClassName": "local" } }));
        merge(&mut object, overrides);
        c.apply(object);
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
        c.apply(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name },
            "spec": { "containers": [], "volumes": [volume] },
        }));
    }
    run_until_idle(&mut c);
    for (name, _, expected) in &cases {
        assert!(
            c.events
                .iter()
                .any(|e| e.starts_with("ProvisioningFailed") && e.contains(expected)),
            "{name}: {:?}",
            c.events
        );
        assert!(c.get(Kind::Pod, name).unwrap()["spec"]["nodeName"].is_null());
    }
}

fn pod(name: &str, pvc_name: &str) -> Value {
    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": pvc_name } });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name },
        "spec": { "containers": [], "volumes": [volume] },
    })
}

/// The node that a pod would get, or why there is none.
fn scheduling_result(c: &Cluster, pod: &str) -> String {
    let pod = c.state.pods.get(&ObjectKey::new("d", pod)).unwrap().clone();
    match schedule(&pod, &mut snapshot(c), &BTreeMap::new()) {
        Decision::Unschedulable(reason) => reason.summary(),
        Decision::Bind { node, .. } => node,
    }
}

#[test]
fn scheduler_respects_csi_storage_capacity() {
    let mut c = cluster_with_storage(7);
    let storage = |kind: &str, name: &str, overrides: Value| {
        let mut object = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": kind,
            "metadata": { "name": name },
        });
        merge(&mut object, &overrides);
        object
    };
    let storage_capacity = |node: &str, class: &str, max_volume_size: &str| {
        let topology = json!({ "matchLabels": { "kubernetes.io/hostname": node } });
        let fields = json!({
            "storageClassName": class,
            "nodeTopology": topology,
            "capacity": "9Gi",
            "maximumVolumeSize": max_volume_size,
        });
        storage("CSIStorageCapacity", node, fields)
    };
    c.apply(storage(
        "StorageClass",
        "hand",
        json!({ "provisioner": "lvm", "volumeBindingMode": "WaitForFirstConsumer" }),
    ));
    c.apply(storage(
        "CSIDriver",
        "lvm",
        json!({ "spec": { "storageCapacity": true } }),
    ));
    c.apply(storage_capacity("n0", "hand", "1023Mi"));
    c.apply(storage_capacity("n1", "other", "1Gi"));
    c.apply(new_pvc("one", json!({})));
    c.apply(pod("p", "one"));
    assert_eq!(
        scheduling_result(&c, "p"),
        "0/3 nodes are available: 3 node(s) did not have enough free storage."
    );
    c.apply(storage_capacity("n2", "hand", "1Gi"));
    assert_eq!(scheduling_result(&c, "p"), "n2");
    run_until_idle(&mut c);
    c.apply(storage_capacity("n2", "hand", "0"));
    assert_eq!(
        scheduling_result(&c, "p"),
        "n2",
        "the capacity was consumed by this PVC itself"
    );
}

#[test]
fn scheduler_places_pods_by_volume_topology() {
    let mut c = cluster_with_storage(6);
    let affinity_to = |node: &str| {
        json!({
            "nodeAffinity": {
                "required": {
                    "nodeSelectorTerms": [{
                        "matchExpressions": [{
                            "key": "kubernetes.io/hostname",
                            "operator": "In",
                            "values": [node],
                        }],
                    }],
                },
            },
        })
    };
    let mut manual_class = storage_class("hand", "WaitForFirstConsumer");
    manual_class["provisioner"] = json!("kubernetes.io/no-provisioner");
    c.apply(manual_class);
    c.apply(new_pv("v1", json!({ "spec": affinity_to("n1") })));
    c.apply(new_pv("v2", json!({ "spec": affinity_to("n2") })));
    c.apply(new_pvc(
        "one",
        json!({ "spec": { "accessModes": ["ReadWriteOnce"] } }),
    ));
    c.apply(pod("p1", "one"));
    c.apply(pod("p0", "nothing"));
    assert_eq!(
        scheduling_result(&c, "p0"),
        "0/3 nodes are available: persistentvolumeclaim \"nothing\" not found."
    );
    run_until_idle(&mut c);
    let original_node = c.get(Kind::Pod, "p1").unwrap()["spec"]["nodeName"]
        .as_str()
        .unwrap()
        .to_owned();
    let pv_name = c.get(PVC, "one").unwrap()["spec"]["volumeName"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        pv_name.trim_start_matches('v'),
        original_node.trim_start_matches('n')
    );
    // A second pod with the same PVC goes to the same node. With `ReadWriteOncePod` it is
    // unschedulable.
    c.apply(pod("p2", "one"));
    assert_eq!(scheduling_result(&c, "p2"), original_node);
    let mut single_pod_pvc = c.get(PVC, "one").unwrap().clone();
    single_pod_pvc["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    c.apply(single_pod_pvc);
    assert_eq!(
        scheduling_result(&c, "p2"),
        "0/3 nodes are available: 3 node(s) unavailable due to PersistentVolumeClaim with \
         ReadWriteOncePod access mode already in-use by another pod."
    );
    c.apply(new_pvc("two", json!({})));
    c.apply(new_pvc("three", json!({})));
    c.apply(pod("p3", "two"));
    run_until_idle(&mut c);
    c.apply(pod("p4", "three"));
    assert_eq!(
        scheduling_result(&c, "p4"),
        "0/3 nodes are available: 3 node(s) didn't find available persistent volumes to bind."
    );
    let pending_pod = c
        .state
        .pods
        .get(&ObjectKey::new("d", "p4"))
        .unwrap()
        .clone();
    let explanation = explain(&pending_pod, &snapshot(&c), &BTreeMap::new());
    assert_eq!(
        explanation.nodes[0].reasons,
        ["PVC three: no PV of its StorageClass is available on this node"]
    );
}

#[test]
fn csi_volumes_are_attached_to_nodes_of_their_pods() {
    let mut c = cluster_with_storage(7);
    c.apply(new_pv("disk", json!({
        "spec": { "hostPath": null, "csi": { "driver": "d.example.com", "volumeHandle": "v-1" } },
    })));
    c.apply(new_pvc("one", json!({})));
    let pod = |name: &str, node: &str| {
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "one" } });
        let spec = json!({ "nodeName": node, "containers": [], "volumes": [volume] });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
    };
    c.apply(pod("p0", "n0"));
    run_until_idle(&mut c);
    let attachment_nodes = |c: &Cluster| {
        c.state
            .volume_attachments
            .all()
            .map(|attachment| attachment.spec.node_name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(attachment_nodes(&c), ["n0"]);
    c.apply(pod("p1", "n1"));
    run_until_idle(&mut c);
    assert_eq!(
        attachment_nodes(&c),
        ["n0"],
        "the volume must be attached to one node at a time"
    );
    assert!(
        c.events
            .iter()
            .any(|e| e.starts_with("FailedAttachVolume: Multi-Attach error")),
        "{:?}",
        c.events
    );
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "p0"));
    c.now.0 += 60_000;
    run_until_idle(&mut c);
    assert_eq!(attachment_nodes(&c), ["n1"]);
    let manual_spec = json!({
        "attacher": "d.example.com",
        "nodeName": "n2",
        "source": { "persistentVolumeName": "disk" },
    });
    c.apply(json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": { "name": "mine" },
        "spec": manual_spec,
    }));
    run_until_idle(&mut c);
    assert_eq!(
        attachment_nodes(&c).len(),
        2,
        "a manually created VolumeAttachment must not be deleted"
    );
    c.assert_idle();
}

/// Returns a cluster with two PVs, `a` and `b`, that refer to the same CSI volume. Each is bound to
/// a PVC of the same name.
fn cluster_with_aliased_volume() -> Cluster {
    let mut c = cluster_with_storage(8);
    for name in ["a", "b"] {
        c.apply(new_pv(
            name,
            json!({
                "spec": {
                    "hostPath": null,
                    "csi": { "driver": "d.example.com", "volumeHandle": "v-1" },
                },
            }),
        ));
        c.apply(new_pvc(name, json!({ "spec": { "volumeName": name } })));
    }
    run_until_idle(&mut c);
    c
}

fn pod_on(node: &str, name: &str, pvc_name: &str) -> Value {
    let mut pod = pod(name, pvc_name);
    pod["spec"]["nodeName"] = json!(node);
    pod
}

fn attached_nodes(c: &Cluster) -> Vec<&str> {
    c.state
        .volume_attachments
        .all()
        .map(|attachment| attachment.spec.node_name.as_str())
        .collect()
}

#[test]
fn exclusive_volume_is_attached_to_one_node_whichever_pv_names_it() {
    let mut c = cluster_with_aliased_volume();
    c.apply(pod_on("n0", "first", "a"));
    run_until_idle(&mut c);
    c.apply(pod_on("n0", "beside", "b"));
    c.apply(pod_on("n1", "elsewhere", "b"));
    run_until_idle(&mut c);
    assert_eq!(attached_nodes(&c), ["n0"]);
    let uid = |c: &Cluster| {
        c.state
            .volume_attachments
            .all()
            .next()
            .unwrap()
            .metadata
            .uid
            .clone()
    };
    let before = uid(&c);
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "first"));
    run_until_idle(&mut c);
    assert_eq!(
        uid(&c),
        before,
        "a pod on the node still uses the volume through the other PV"
    );
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "beside"));
    run_until_idle(&mut c);
    assert_eq!(attached_nodes(&c), ["n1"]);
}

#[test]
fn concurrent_reconciles_attach_an_exclusive_volume_once() {
    let mut c = cluster_with_aliased_volume();
    c.apply(pod_on("n0", "p0", "a"));
    c.apply(pod_on("n1", "p1", "a"));
    // Workers take all keys at once, and none of them sees another's writes.
    let keys = std::mem::take(&mut c.queue);
    let plans: Vec<_> = keys.iter().map(|key| c.reconcile(key)).collect();
    for action in plans.iter().flat_map(|plan| &plan.actions) {
        c.execute(action);
    }
    assert_eq!(attached_nodes(&c).len(), 1);
}

#[test]
fn volume_is_attached_when_its_pv_is_seen_after_the_pod_and_the_pvc() {
    let mut c = cluster_with_aliased_volume();
    let pv = c.get(PV, "a").unwrap().clone();
    c.remove_object(PV, &cluster_key("a"));
    c.apply(pod_on("n0", "p", "a"));
    c.queue.clear();
    c.apply(pv);
    run_until_idle(&mut c);
    assert_eq!(attached_nodes(&c), ["n0"]);
}
