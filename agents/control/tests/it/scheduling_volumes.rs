//! Tests of what the scheduler remembers about volumes between attempts, and of attach limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::Change;
use kontiki_control::scheduler::queue::SchedulingQueue;
use kontiki_control::scheduler::{
    ClusterEvent, Decision, PrebindError, Snapshot, is_binding_volumes, plan_prebind, schedule,
    wait_for_claims,
};
use kontiki_control::{ClusterState, Kind};
use serde_json::{Value, json};

use crate::scheduling::{bound_to, node, pod};

#[derive(Default)]
struct Fixture {
    state: ClusterState,
    snapshot: Snapshot,
}

impl Fixture {
    fn new(provisioner: &str) -> Self {
        let mut fixture = Self::default();
        fixture.snapshot.upsert_node(node("n1", "4", Value::Null));
        let class =
            json!({ "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer" });
        fixture.upsert(Kind::StorageClass, "class", class);
        fixture
    }

    /// Returns whether the change requeues pods.
    fn apply(&mut self, kind: Kind, change: Change<'_>) -> bool {
        let applied = self.state.apply(kind, change).unwrap();
        applied
            .deltas
            .iter()
            .any(|delta| self.snapshot.storage.apply(delta))
    }

    fn upsert(&mut self, kind: Kind, name: &str, mut object: Value) {
        object["metadata"]["name"] = name.into();
        if kind.namespaced() {
            object["metadata"]["namespace"] = "d".into();
        }
        self.apply(kind, Change::Upsert(object.to_string().as_bytes()));
    }

    fn upsert_pvc(&mut self, name: &str, volume: &str, annotations: &Value) {
        let spec = json!({ "storageClassName": "class", "volumeName": volume });
        let pvc = json!({ "metadata": { "annotations": annotations }, "spec": spec });
        self.upsert(Kind::PersistentVolumeClaim, name, pvc);
    }

    fn add_bound_volume(&mut self, name: &str, handle: &str) {
        self.upsert_pvc(
            name,
            name,
            &json!({ "pv.kubernetes.io/bind-completed": "yes" }),
        );
        let pv = json!({ "spec": { "csi": { "driver": "csi", "volumeHandle": handle } } });
        self.upsert(Kind::PersistentVolume, name, pv);
    }

    /// Runs one attempt without executing its writes, and returns the node.
    fn attempt(&mut self, pod: &Arc<Pod>) -> Option<String> {
        let decision = schedule(pod, &mut self.snapshot, &BTreeMap::new());
        let Decision::Bind { node, .. } = decision else {
            return None;
        };
        plan_prebind(pod, &node, &mut self.snapshot);
        Some(node)
    }
}

fn pod_with_pvc(name: &str) -> Arc<Pod> {
    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
    pod(name, "1", json!({ "spec": { "volumes": [volume] } }))
}

fn with_attach_limit_of_one() -> Fixture {
    let mut fixture = Fixture::new("csi");
    let driver = json!({ "name": "csi", "nodeID": "n1", "allocatable": { "count": 1 } });
    fixture.upsert(
        Kind::CSINode,
        "n1",
        json!({ "spec": { "drivers": [driver] } }),
    );
    for (name, handle) in [("a", "disk-1"), ("alias", "disk-1"), ("b", "disk-2")] {
        fixture.add_bound_volume(name, handle);
    }
    fixture
}

#[test]
fn attach_limit_counts_pvs_with_the_same_handle_once() {
    let mut fixture = with_attach_limit_of_one();
    fixture
        .snapshot
        .upsert_pod(bound_to(pod_with_pvc("a"), "n1"));
    assert!(fixture.attempt(&pod_with_pvc("b")).is_none());
    assert!(fixture.attempt(&pod_with_pvc("alias")).is_some());
}

#[test]
fn attach_limit_counts_a_volume_until_it_is_detached() {
    let mut fixture = with_attach_limit_of_one();
    let source = json!({ "persistentVolumeName": "a" });
    let spec = json!({ "attacher": "csi", "nodeName": "n1", "source": source });
    fixture.upsert(Kind::VolumeAttachment, "va", json!({ "spec": spec }));
    assert!(fixture.attempt(&pod_with_pvc("a")).is_some());
    assert!(fixture.attempt(&pod_with_pvc("b")).is_none());
    assert!(fixture.apply(
        Kind::VolumeAttachment,
        Change::Remove(&ObjectKey::new("", "va"))
    ));
    assert!(fixture.attempt(&pod_with_pvc("b")).is_some());
}

#[test]
fn chosen_pv_is_not_offered_to_another_pvc_before_the_write_is_observed() {
    let mut fixture = Fixture::new("kubernetes.io/no-provisioner");
    let pv = json!({ "spec": { "storageClassName": "class" } });
    fixture.upsert(Kind::PersistentVolume, "pv", pv);
    for (name, fits) in [("a", true), ("b", false), ("a", true), ("b", false)] {
        fixture.upsert_pvc(name, "", &json!({}));
        assert_eq!(
            fixture.attempt(&pod_with_pvc(name)).is_some(),
            fits,
            "{name}"
        );
    }
    fixture.snapshot.remove_pod(&ObjectKey::new("d", "a"));
    assert!(fixture.attempt(&pod_with_pvc("b")).is_some());
}

#[test]
fn pv_of_a_shared_pvc_stays_chosen_until_its_last_pod_is_removed() {
    let mut fixture = Fixture::new("kubernetes.io/no-provisioner");
    let pv = json!({ "spec": { "storageClassName": "class" } });
    fixture.upsert(Kind::PersistentVolume, "pv", pv);
    fixture.upsert_pvc("a", "", &json!({}));
    fixture.upsert_pvc("b", "", &json!({}));
    for name in ["first", "second"] {
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "a" } });
        let sharing = pod(name, "1", json!({ "spec": { "volumes": [volume] } }));
        assert!(fixture.attempt(&sharing).is_some());
    }
    fixture.snapshot.remove_pod(&ObjectKey::new("d", "first"));
    assert!(fixture.attempt(&pod_with_pvc("b")).is_none());
    fixture.snapshot.remove_pod(&ObjectKey::new("d", "second"));
    assert!(fixture.attempt(&pod_with_pvc("b")).is_some());
}

#[test]
fn refused_nodes_are_tried_again_in_turn() {
    let mut fixture = Fixture::new("csi");
    fixture.snapshot.upsert_node(node("n2", "2", Value::Null));
    let selected = [(); 4].map(|()| {
        fixture.upsert_pvc("a", "", &json!({}));
        fixture.snapshot.remove_pod(&ObjectKey::new("d", "a"));
        let node = fixture.attempt(&pod_with_pvc("a")).unwrap();
        fixture.upsert_pvc(
            "a",
            "",
            &json!({ "volume.kubernetes.io/selected-node": node }),
        );
        node
    });
    assert_eq!(selected, ["n1", "n2", "n1", "n2"]);
}

#[test]
fn reservation_survives_a_partly_observed_binding_until_the_timeout() {
    let minute = |minute| MonoTime(Duration::from_mins(minute));
    let mut fixture = Fixture::new("csi");
    let p = pod_with_pvc("a");
    fixture.upsert_pvc("a", "", &json!({}));
    for now in [minute(0), minute(5)] {
        fixture.attempt(&p).unwrap();
        wait_for_claims(&p, &mut fixture.snapshot, now).unwrap();
    }
    for annotations in [
        json!({}),
        json!({ "pv.kubernetes.io/bind-completed": "yes" }),
    ] {
        fixture.upsert_pvc("a", "a", &annotations);
        assert_eq!(
            [9, 10].map(|now| is_binding_volumes(&p, &fixture.snapshot, minute(now))),
            [Ok(true), Err(PrebindError::TimedOut("n1".into()))]
        );
    }
    fixture.add_bound_volume("a", "disk");
    assert_eq!(
        is_binding_volumes(&p, &fixture.snapshot, minute(10)),
        Ok(false)
    );
}

#[test]
fn reservation_is_dropped_when_its_node_is_removed() {
    let mut fixture = Fixture::new("csi");
    fixture.upsert_pvc("a", "", &json!({}));
    fixture.attempt(&pod_with_pvc("a")).unwrap();
    fixture.snapshot.remove_node("n1");
    assert_eq!(fixture.attempt(&pod_with_pvc("a")), None);
    assert_eq!(fixture.snapshot.assumed().count(), 0);
}

#[test]
fn node_with_more_free_storage_is_preferred() {
    for kind in [Kind::CSIStorageCapacity, Kind::PersistentVolume] {
        for (sizes, expected) in [(["9Gi", "2Gi"], "n1"), (["2Gi", "9Gi"], "n2")] {
            let mut fixture = Fixture::new("csi");
            fixture.snapshot.upsert_node(node("n2", "4", Value::Null));
            fixture.upsert(
                Kind::CSIDriver,
                "csi",
                json!({ "spec": { "storageCapacity": true } }),
            );
            for (node, size) in ["n1", "n2"].into_iter().zip(sizes) {
                fixture.upsert(kind, node, storage_on(kind, node, size));
            }
            let resources = json!({ "requests": { "storage": "1Gi" } });
            let spec = json!({ "storageClassName": "class", "resources": resources });
            fixture.upsert(Kind::PersistentVolumeClaim, "a", json!({ "spec": spec }));
            assert_eq!(
                fixture.attempt(&pod_with_pvc("a")).unwrap(),
                expected,
                "{kind}"
            );
        }
    }
}

/// Returns a CSIStorageCapacity or a PV that only one node can access.
fn storage_on(kind: Kind, node: &str, size: &str) -> Value {
    let is_node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
    let term = json!({ "matchExpressions": [is_node] });
    if kind == Kind::CSIStorageCapacity {
        return json!({ "storageClassName": "class", "capacity": size, "nodeTopology": term });
    }
    json!({ "spec": {
        "storageClassName": "class",
        "capacity": { "storage": size },
        "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } },
    } })
}

#[test]
fn pvc_that_a_pod_names_twice_needs_one_pv() {
    let mut fixture = Fixture::new("kubernetes.io/no-provisioner");
    let pv = json!({ "spec": { "storageClassName": "class" } });
    fixture.upsert(Kind::PersistentVolume, "pv", pv);
    fixture.upsert_pvc("a", "", &json!({}));
    let volume = |name| json!({ "name": name, "persistentVolumeClaim": { "claimName": "a" } });
    let p = pod(
        "p",
        "1",
        json!({ "spec": { "volumes": [volume("v"), volume("w")] } }),
    );
    assert!(fixture.attempt(&p).is_some());
}

#[test]
fn unusable_reserved_pv_does_not_prevent_provisioning() {
    let mut fixture = Fixture::new("csi");
    let spec = json!({ "volumeMode": "Block", "claimRef": { "namespace": "d", "name": "a" } });
    fixture.upsert(Kind::PersistentVolume, "pv", json!({ "spec": spec }));
    fixture.upsert_pvc("a", "", &json!({}));
    assert!(fixture.attempt(&pod_with_pvc("a")).is_some());
}

#[test]
fn reserved_capacity_is_not_free_for_a_pod_of_higher_priority() {
    let mut fixture = Fixture::new("csi");
    fixture.upsert_pvc("a", "", &json!({}));
    let urgent = pod("urgent", "4", json!({ "spec": { "priority": 100 } }));
    assert!(fixture.attempt(&urgent).is_some());
    assert!(fixture.attempt(&pod_with_pvc("a")).is_some());
    assert!(fixture.attempt(&urgent).is_none());
}

#[test]
fn only_its_own_pvc_requeues_a_pod_that_waits_for_provisioning() {
    let mut fixture = Fixture::new("csi");
    fixture.upsert_pvc("a", "", &json!({}));
    let waiting = pod_with_pvc("a");
    fixture.attempt(&waiting);
    let now = MonoTime(Duration::ZERO);
    let filters = wait_for_claims(&waiting, &mut fixture.snapshot, now).unwrap();
    let mut queue = SchedulingQueue::default();
    queue.upsert(waiting, now);
    queue.wait_for_event(&ObjectKey::new("d", "a"), filters, now);
    for (event, is_requeued) in [
        (ClusterEvent::Storage, false),
        (ClusterEvent::Pvc(ObjectKey::new("d", "b")), false),
        (ClusterEvent::Pvc(ObjectKey::new("d", "a")), true),
    ] {
        queue.handle(&event, &fixture.snapshot);
        assert_eq!(queue.pop(now).is_some(), is_requeued, "{event:?}");
    }
}
