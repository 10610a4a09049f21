//! Claims and volumes find each other, with the scheduler in between: from a claim to a disk, and back.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::disk;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::storage::binder;
use kontiki_control::plan::Action;
use kontiki_control::schedule::storage::Storage;
use kontiki_control::schedule::{Decision, Snapshot, explain, is_pending, schedule, settle};
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};

const CLAIM: Kind = Kind::PersistentVolumeClaim;
const VOLUME: Kind = Kind::PersistentVolume;

fn name(name: &str) -> ObjectKey {
    ObjectKey::new("", name)
}

/// Three nodes whose agents keep volumes, and the class that every cluster has.
pub(crate) fn cluster(seed: u64) -> Cluster {
    let mut c = Cluster::new(seed);
    for node in ["n0", "n1", "n2"] {
        let mut object = c.get(Kind::Node, node).unwrap().clone();
        object["metadata"]["annotations"] = json!({ disk::DIRECTORY: "/data/volumes" });
        object["metadata"]["labels"] = json!({ "kubernetes.io/hostname": node });
        c.apply(object.clone());
        object["status"]["allocatable"] = json!({ "cpu": "4", "memory": "8Gi", "pods": "3" });
        c.set_status(Kind::Node, object);
    }
    c.apply(class("local", "WaitForFirstConsumer"));
    c
}

fn class(name: &str, mode: &str) -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": disk::PROVISIONER, "reclaimPolicy": "Delete",
        "metadata": { "name": name, "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } }, "volumeBindingMode": mode,
    })
}

pub(crate) fn claim(name: &str, more: Value) -> Value {
    let mut claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": name },
        "spec": { "accessModes": ["ReadWriteOnce"], "storageClassName": "hand", "resources": { "requests": { "storage": "1Gi" } } },
    });
    merge(&mut claim, &more);
    claim
}

pub(crate) fn volume(name: &str, more: Value) -> Value {
    let mut volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name },
        "spec": {
            "accessModes": ["ReadWriteOnce"], "storageClassName": "hand", "capacity": { "storage": "1Gi" }, "hostPath": { "path": "/d" },
            "persistentVolumeReclaimPolicy": "Retain",
        },
    });
    merge(&mut volume, &more);
    volume
}

pub(crate) fn snapshot(c: &Cluster) -> Snapshot {
    let mut snapshot = Snapshot::new();
    c.world.nodes.all().for_each(|node| snapshot.upsert_node(node.clone()));
    c.world.pods.all().for_each(|pod| snapshot.upsert_pod(pod.clone()));
    let (claims, volumes, classes) = (c.world.claims.clone(), c.world.volumes.clone(), c.world.storage_classes.clone());
    let (csi_nodes, drivers, capacities) = (c.world.csi_nodes.clone(), c.world.drivers.clone(), c.world.capacities.clone());
    snapshot.storage = Storage { claims, volumes, classes, csi_nodes, drivers, capacities };
    snapshot
}

/// The scheduler looks at the pods that wait; false: it has nothing to write.
fn schedules(c: &mut Cluster) -> bool {
    let waiting: Vec<Arc<Pod>> = c.world.pods.all().filter(|pod| is_pending(pod)).cloned().collect();
    for pod in waiting {
        let mut snapshot = snapshot(c);
        let Decision::Bind { node, .. } = schedule(&pod, &mut snapshot, &BTreeMap::new()) else { continue };
        let actions = match settle(&pod, &node, &mut snapshot) {
            Some(plan) => plan.actions,
            None => vec![Action::Bind { pod: meta::key(&pod.metadata), uid: meta::uid(&pod.metadata), node }],
        };
        if !actions.is_empty() {
            assert!(actions.iter().all(|action| c.act(action)), "{actions:?}");
            return true;
        }
    }
    false
}

/// Pods that have a node run, and those that are to go, go.
fn nodes_act(c: &mut Cluster) -> bool {
    let pods: Vec<Value> = c.pods().cloned().collect();
    for mut pod in pods {
        let key = ObjectKey::new("d", pod["metadata"]["name"].as_str().unwrap());
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            c.drop_object(Kind::Pod, &key);
            return true;
        }
        if !pod["spec"]["nodeName"].is_null() && pod["status"]["phase"].is_null() {
            let since = meta::rfc3339(c.now);
            pod["status"] =
                json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True", "lastTransitionTime": since }] });
            c.set_status(Kind::Pod, pod);
            return true;
        }
    }
    false
}

fn rest(c: &mut Cluster) {
    for _ in 0..5_000 {
        if !(c.step() || schedules(c) || nodes_act(c)) {
            return;
        }
    }
    panic!("does not settle: {:#?}", &c.log[c.log.len() - 10..]);
}

fn phase(c: &Cluster, kind: Kind, name: &str) -> String {
    c.get(kind, name).map_or("gone".into(), |object| object["status"]["phase"].as_str().unwrap_or("-").to_owned())
}

fn stateful_set(replicas: u32) -> Value {
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    let data = json!({ "metadata": { "name": "data" }, "spec": spec });
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "db" },
        "spec": {
            "replicas": replicas, "serviceName": "db", "selector": { "matchLabels": { "app": "db" } }, "volumeClaimTemplates": [data],
            "template": { "metadata": { "labels": { "app": "db" } }, "spec": { "containers": [{ "name": "c", "image": "db" }] } },
        },
    })
}

#[test]
fn a_stateful_set_gets_its_disks_and_gives_them_back() {
    for seed in 0..20 {
        let mut c = cluster(seed);
        c.apply(stateful_set(3));
        rest(&mut c);
        for i in 0..3 {
            let claim = c.get(CLAIM, &format!("data-db-{i}")).unwrap().clone();
            let node = c.get(Kind::Pod, &format!("db-{i}")).unwrap()["spec"]["nodeName"].clone();
            assert_eq!((&claim["status"]["phase"], &claim["spec"]["storageClassName"]), (&json!("Bound"), &json!("local")));
            assert_eq!(claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"], node);
            let its = c.get(VOLUME, claim["spec"]["volumeName"].as_str().unwrap()).unwrap();
            let term = &its["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0];
            assert_eq!((&term["values"], &its["status"]["phase"]), (&json!([node]), &json!("Bound")));
            assert_eq!(its["spec"]["local"]["path"], json!(format!("/data/volumes/pvc-{}", claim["metadata"]["uid"].as_str().unwrap())));
        }
        c.assert_idle();
        // A pod comes back to its disk.
        let home = c.get(Kind::Pod, "db-1").unwrap()["spec"]["nodeName"].clone();
        c.drop_object(Kind::Pod, &ObjectKey::new("d", "db-1"));
        rest(&mut c);
        assert_eq!(c.get(Kind::Pod, "db-1").unwrap()["spec"]["nodeName"], home);
        // Nobody has mounted anything: there is no data that anybody must remove.
        c.drop_object(Kind::StatefulSet, &ObjectKey::new("d", "db"));
        c.delete(CLAIM, &ObjectKey::new("d", "data-db-0"), None, None);
        rest(&mut c);
        assert_eq!((c.world.claims.len(), c.world.volumes.len()), (2, 2));
    }
}

#[test]
fn a_volume_goes_after_its_data_or_with_its_node() {
    let mut c = cluster(1);
    c.apply(stateful_set(1));
    rest(&mut c);
    let volume = meta::name(&c.world.volumes.all().next().unwrap().metadata).to_owned();
    let mut object = c.get(VOLUME, &volume).unwrap().clone();
    let node = object["metadata"]["labels"][disk::NODE].as_str().unwrap().to_owned();
    object["metadata"]["finalizers"].as_array_mut().unwrap().push(json!(disk::DATA));
    c.apply(object);
    c.drop_object(Kind::StatefulSet, &ObjectKey::new("d", "db"));
    rest(&mut c);
    c.delete(CLAIM, &ObjectKey::new("d", "data-db-0"), None, None);
    rest(&mut c);
    let object = c.get(VOLUME, &volume).unwrap();
    assert_eq!((phase(&c, VOLUME, &volume).as_str(), &object["metadata"]["finalizers"]), ("Released", &json!([disk::DATA])));
    assert!(!object["metadata"]["deletionTimestamp"].is_null());
    c.drop_object(Kind::Node, &name(&node));
    rest(&mut c);
    assert_eq!(phase(&c, VOLUME, &volume), "gone");
}

#[test]
fn whoever_dies_while_binding_leaves_no_mess() {
    // The plan is cut after each of its writes; what was written is seen, and the next look finishes it.
    for written in 0..5 {
        let mut c = cluster(written);
        c.apply(volume("v", json!({})));
        c.apply(claim("a", json!({})));
        let plan = c.run(&binder::CONTROLLER, &ObjectKey::new("d", "a"));
        assert_eq!(plan.actions.len(), 4);
        assert!(plan.actions.iter().take(written as usize).all(|action| c.act(action)));
        c.apply(claim("b", json!({})));
        rest(&mut c);
        let (of, has) = (c.get(VOLUME, "v").unwrap(), c.get(CLAIM, "a").unwrap());
        let by = if has["status"]["phase"] == "Bound" { "a" } else { "b" };
        assert!(by == "a" || written == 0, "a volume that names a claim is nobody else's");
        let (winner, loser) = (c.get(CLAIM, by).unwrap(), if by == "a" { "b" } else { "a" });
        assert_eq!((&of["spec"]["claimRef"]["uid"], &of["status"]["phase"]), (&winner["metadata"]["uid"], &json!("Bound")));
        assert_eq!((&winner["spec"]["volumeName"], &winner["status"]["capacity"]["storage"]), (&json!("v"), &json!("1Gi")));
        let annotations = json!({ "pv.kubernetes.io/bind-completed": "yes", "pv.kubernetes.io/bound-by-controller": "yes" });
        assert_eq!(winner["metadata"]["annotations"], annotations);
        assert_eq!(c.get(CLAIM, loser).unwrap()["spec"]["volumeName"], Value::Null);
        c.assert_idle();
    }
}

#[test]
fn what_becomes_of_volumes_and_claims_that_lose_each_other() {
    let mut c = cluster(2);
    let policy = |policy: &str| json!({ "spec": { "persistentVolumeReclaimPolicy": policy } });
    for (name, how) in [("keep", "Retain"), ("hand", "Delete"), ("old", "Recycle"), ("lost", "Retain")] {
        c.apply(volume(name, policy(how)));
        c.apply(claim(name, json!({ "spec": { "volumeName": name } })));
    }
    c.apply(volume("theirs", json!({ "metadata": { "annotations": { "pv.kubernetes.io/provisioned-by": "csi.example.com" } } })));
    rest(&mut c);
    assert_eq!([phase(&c, CLAIM, "keep"), phase(&c, VOLUME, "keep"), phase(&c, VOLUME, "theirs")], ["Bound", "Bound", "Available"]);
    for name in ["keep", "hand", "old"] {
        c.delete(CLAIM, &ObjectKey::new("d", name), None, None);
    }
    c.drop_object(VOLUME, &name("lost"));
    rest(&mut c);
    assert_eq!(["keep", "hand", "old"].map(|name| phase(&c, VOLUME, name)), ["Released", "Failed", "Failed"]);
    assert_eq!(phase(&c, CLAIM, "lost"), "Lost");
    // Somebody has looked at the data and gives the volume free.
    let mut object = c.get(VOLUME, "keep").unwrap().clone();
    object["spec"]["claimRef"] = Value::Null;
    c.apply(object);
    rest(&mut c);
    assert_eq!(phase(&c, VOLUME, "keep"), "Available");
    c.apply(claim("next", json!({ "spec": { "selector": { "matchLabels": { "none": "such" } } } })));
    c.apply(claim("large", json!({ "spec": { "volumeName": "keep", "resources": { "requests": { "storage": "2Gi" } } } })));
    rest(&mut c);
    assert_eq!([phase(&c, CLAIM, "next"), phase(&c, CLAIM, "large")], ["-", "-"]);
    assert!(c.events.iter().any(|e| e.contains("Cannot bind to requested volume \"keep\": requested PV is too small")), "{:?}", c.events);
    c.assert_idle();
}

#[test]
fn a_pod_brings_its_own_claim_and_takes_it_with_it() {
    let mut c = cluster(3);
    let template =
        json!({ "metadata": { "labels": { "a": "b" } }, "spec": claim("x", json!({ "spec": { "storageClassName": "local" } }))["spec"] });
    let pod = |name: &str| {
        let volume = json!({ "name": "v", "ephemeral": { "volumeClaimTemplate": template } });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": { "containers": [], "volumes": [volume] } })
    };
    c.apply(claim("q-v", json!({})));
    c.apply(pod("p"));
    c.apply(pod("q"));
    rest(&mut c);
    let its = c.get(CLAIM, "p-v").unwrap();
    assert_eq!((&its["status"]["phase"], &its["metadata"]["labels"]["a"]), (&json!("Bound"), &json!("b")));
    assert!(!c.get(Kind::Pod, "p").unwrap()["spec"]["nodeName"].is_null());
    assert!(c.get(Kind::Pod, "q").unwrap()["spec"]["nodeName"].is_null(), "the claim of that name is somebody else's");
    assert!(c.events.iter().any(|e| e.contains("PVC \"q-v\" was not created for this pod")), "{:?}", c.events);
    c.delete(Kind::Pod, &ObjectKey::new("d", "p"), None, None);
    rest(&mut c);
    assert_eq!((c.get(CLAIM, "p-v"), c.world.volumes.len()), (None, 0));
}

#[test]
fn a_claim_grows() {
    let mut c = cluster(4);
    c.apply(stateful_set(1));
    rest(&mut c);
    let mut object = c.get(CLAIM, "data-db-0").unwrap().clone();
    object["spec"]["resources"]["requests"]["storage"] = json!("5Gi");
    c.apply(object);
    rest(&mut c);
    let claim = c.get(CLAIM, "data-db-0").unwrap();
    let volume = c.get(VOLUME, claim["spec"]["volumeName"].as_str().unwrap()).unwrap();
    assert_eq!([&claim["status"]["capacity"]["storage"], &volume["spec"]["capacity"]["storage"]], [&json!("5Gi"); 2]);
    c.assert_idle();
}

#[test]
fn the_local_driver_says_what_it_cannot_make() {
    let mut c = cluster(5);
    c.apply(class("now", "Immediate"));
    let table = [
        ("now", json!({ "spec": { "storageClassName": "now" } }), "must be WaitForFirstConsumer"),
        ("many", json!({ "spec": { "accessModes": ["ReadWriteMany"] } }), "access mode ReadWriteMany is not supported"),
        ("block", json!({ "spec": { "volumeMode": "Block" } }), "volumeMode Block is not supported"),
        ("none", json!({ "spec": { "storageClassName": "none" } }), "storageclass.storage.k8s.io \"none\" not found"),
    ];
    for (name, more, _) in &table {
        let mut object = claim(name, json!({ "spec": { "storageClassName": "local" } }));
        merge(&mut object, more);
        c.apply(object);
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
        c.apply(
            json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": { "containers": [], "volumes": [volume] } }),
        );
    }
    rest(&mut c);
    for (name, _, why) in &table {
        assert!(c.events.iter().any(|e| e.starts_with("ProvisioningFailed") && e.contains(why)), "{name}: {:?}", c.events);
        assert!(c.get(Kind::Pod, name).unwrap()["spec"]["nodeName"].is_null());
    }
}

fn pod(name: &str, claim: &str) -> Value {
    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": claim } });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": { "containers": [], "volumes": [volume] } })
}

/// The node that a pod would get, or why there is none.
fn why(c: &Cluster, pod: &str) -> String {
    let pod = c.world.pods.get(&ObjectKey::new("d", pod)).unwrap().clone();
    match schedule(&pod, &mut snapshot(c), &BTreeMap::new()) {
        Decision::Unschedulable(why) => why.sentence(),
        Decision::Bind { node, .. } => node,
    }
}

#[test]
fn a_volume_is_ordered_where_its_driver_has_room() {
    let mut c = cluster(7);
    let storage = |kind: &str, name: &str, more: Value| {
        let mut object = json!({ "apiVersion": "storage.k8s.io/v1", "kind": kind, "metadata": { "name": name } });
        merge(&mut object, &more);
        object
    };
    let room = |node: &str, class: &str, largest: &str| {
        let topology = json!({ "matchLabels": { "kubernetes.io/hostname": node } });
        let says = json!({ "storageClassName": class, "nodeTopology": topology, "capacity": "9Gi", "maximumVolumeSize": largest });
        storage("CSIStorageCapacity", node, says)
    };
    c.apply(storage("StorageClass", "hand", json!({ "provisioner": "lvm", "volumeBindingMode": "WaitForFirstConsumer" })));
    c.apply(storage("CSIDriver", "lvm", json!({ "spec": { "storageCapacity": true } })));
    c.apply(room("n0", "hand", "1023Mi"));
    c.apply(room("n1", "other", "1Gi"));
    c.apply(claim("one", json!({})));
    c.apply(pod("p", "one"));
    assert_eq!(why(&c, "p"), "0/3 nodes are available: 3 node(s) did not have enough free storage.");
    c.apply(room("n2", "hand", "1Gi"));
    assert_eq!(why(&c, "p"), "n2");
    rest(&mut c);
    c.apply(room("n2", "hand", "0"));
    assert_eq!(why(&c, "p"), "n2", "the room went to this very claim");
}

#[test]
fn pods_go_where_their_volumes_are() {
    let mut c = cluster(6);
    let on = |node: &str| {
        json!({ "nodeAffinity": { "required": { "nodeSelectorTerms": [
        { "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] }] }] } } })
    };
    let mut hand = class("hand", "WaitForFirstConsumer");
    hand["provisioner"] = json!("kubernetes.io/no-provisioner");
    c.apply(hand);
    c.apply(volume("v1", json!({ "spec": on("n1") })));
    c.apply(volume("v2", json!({ "spec": on("n2") })));
    c.apply(claim("one", json!({ "spec": { "accessModes": ["ReadWriteOnce"] } })));
    c.apply(pod("p1", "one"));
    c.apply(pod("p0", "nothing"));
    assert_eq!(why(&c, "p0"), "0/3 nodes are available: persistentvolumeclaim \"nothing\" not found.");
    rest(&mut c);
    let home = c.get(Kind::Pod, "p1").unwrap()["spec"]["nodeName"].as_str().unwrap().to_owned();
    let its = c.get(CLAIM, "one").unwrap()["spec"]["volumeName"].as_str().unwrap().to_owned();
    assert_eq!(its.trim_start_matches('v'), home.trim_start_matches('n'));
    // The second pod with the same claim follows it; with a claim for one pod alone it waits.
    c.apply(pod("p2", "one"));
    assert_eq!(why(&c, "p2"), home);
    let mut alone = c.get(CLAIM, "one").unwrap().clone();
    alone["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    c.apply(alone);
    assert_eq!(
        why(&c, "p2"),
        "0/3 nodes are available: 3 node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode."
    );
    c.apply(claim("two", json!({})));
    c.apply(claim("three", json!({})));
    c.apply(pod("p3", "two"));
    rest(&mut c);
    c.apply(pod("p4", "three"));
    assert_eq!(why(&c, "p4"), "0/3 nodes are available: 3 node(s) didn't find available persistent volumes to bind.");
    let waits = c.world.pods.get(&ObjectKey::new("d", "p4")).unwrap().clone();
    let told = explain(&waits, &snapshot(&c), &BTreeMap::new());
    assert_eq!(told.nodes[0].because, ["claim three: no volume of its class is free here"]);
}

#[test]
fn volumes_of_drivers_are_attached_where_pods_want_them() {
    let mut c = cluster(7);
    c.apply(volume("disk", json!({ "spec": { "hostPath": null, "csi": { "driver": "d.example.com", "volumeHandle": "v-1" } } })));
    c.apply(claim("one", json!({})));
    let pod = |name: &str, node: &str| {
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "one" } });
        let spec = json!({ "nodeName": node, "containers": [], "volumes": [volume] });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
    };
    c.apply(pod("p0", "n0"));
    rest(&mut c);
    let orders = |c: &Cluster| c.world.attachments.all().map(|order| order.spec.node_name.clone()).collect::<Vec<_>>();
    assert_eq!(orders(&c), ["n0"]);
    c.apply(pod("p1", "n1"));
    rest(&mut c);
    assert_eq!(orders(&c), ["n0"], "one node at a time");
    assert!(c.events.iter().any(|e| e.starts_with("FailedAttachVolume: Multi-Attach error")), "{:?}", c.events);
    c.drop_object(Kind::Pod, &ObjectKey::new("d", "p0"));
    c.now.0 += 60_000;
    rest(&mut c);
    assert_eq!(orders(&c), ["n1"]);
    let by_hand = json!({ "attacher": "d.example.com", "nodeName": "n2", "source": { "persistentVolumeName": "disk" } });
    c.apply(json!({ "apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "metadata": { "name": "mine" }, "spec": by_hand }));
    rest(&mut c);
    assert_eq!(orders(&c).len(), 2, "what others order is theirs to end");
    c.assert_idle();
}

/// Two PVs, `a` and `b`, that name the same CSI volume, each bound to a PVC of its own name.
fn aliased_volume() -> Cluster {
    let mut c = cluster(8);
    for name in ["a", "b"] {
        c.apply(volume(name, json!({ "spec": { "hostPath": null, "csi": { "driver": "d.example.com", "volumeHandle": "v-1" } } })));
        c.apply(claim(name, json!({ "spec": { "volumeName": name } })));
    }
    rest(&mut c);
    c
}

fn pod_on(node: &str, name: &str, claim: &str) -> Value {
    let mut pod = pod(name, claim);
    pod["spec"]["nodeName"] = json!(node);
    pod
}

fn attached_nodes(c: &Cluster) -> Vec<&str> {
    c.world.attachments.all().map(|attachment| attachment.spec.node_name.as_str()).collect()
}

#[test]
fn exclusive_volume_is_attached_to_one_node_whichever_pv_names_it() {
    let mut c = aliased_volume();
    c.apply(pod_on("n0", "first", "a"));
    rest(&mut c);
    c.apply(pod_on("n0", "beside", "b"));
    c.apply(pod_on("n1", "elsewhere", "b"));
    rest(&mut c);
    assert_eq!(attached_nodes(&c), ["n0"]);
    let uid = |c: &Cluster| c.world.attachments.all().next().unwrap().metadata.uid.clone();
    let before = uid(&c);
    c.drop_object(Kind::Pod, &ObjectKey::new("d", "first"));
    rest(&mut c);
    assert_eq!(uid(&c), before, "a pod on the node still uses it through the other PV");
    c.drop_object(Kind::Pod, &ObjectKey::new("d", "beside"));
    rest(&mut c);
    assert_eq!(attached_nodes(&c), ["n1"]);
}

#[test]
fn concurrent_reconciles_attach_an_exclusive_volume_once() {
    let mut c = aliased_volume();
    c.apply(pod_on("n0", "p0", "a"));
    c.apply(pod_on("n1", "p1", "a"));
    // Workers take all keys at once, and none sees the writes of another.
    let keys = std::mem::take(&mut c.queue);
    let plans: Vec<_> = keys.iter().map(|key| c.reconcile(key)).collect();
    for action in plans.iter().flat_map(|plan| &plan.actions) {
        c.act(action);
    }
    assert_eq!(attached_nodes(&c).len(), 1);
}

#[test]
fn volume_is_attached_when_its_pv_is_seen_after_the_pod_and_the_pvc() {
    let mut c = aliased_volume();
    let pv = c.get(VOLUME, "a").unwrap().clone();
    c.drop_object(VOLUME, &name("a"));
    c.apply(pod_on("n0", "p", "a"));
    c.queue.clear();
    c.apply(pv);
    rest(&mut c);
    assert_eq!(attached_nodes(&c), ["n0"]);
}
