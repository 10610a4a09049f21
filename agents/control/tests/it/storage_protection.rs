//! Tests of PVC protection and PV protection: deletion is delayed while the object is in use.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::Cluster;

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("d", name)
}

fn pvc(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "name": name },
        "spec": { "accessModes": ["ReadWriteOnce"] },
    })
}

fn pod(name: &str, volume: Value) -> Value {
    let spec = json!({ "nodeName": "n0", "containers": [], "volumes": [volume] });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
}

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

#[test]
fn pvc_is_deleted_when_no_pod_uses_it() {
    let mut c = Cluster::new(1);
    for name in ["used", "free"] {
        c.apply(pvc(name));
    }
    c.apply(pod(
        "p",
        json!({ "name": "v", "persistentVolumeClaim": { "claimName": "used" } }),
    ));
    run_controllers(&mut c);
    let finalizers =
        c.get(Kind::PersistentVolumeClaim, "free").unwrap()["metadata"]["finalizers"].clone();
    assert_eq!(finalizers, json!(["kubernetes.io/pvc-protection"]));
    for name in ["used", "free"] {
        c.delete(Kind::PersistentVolumeClaim, &key(name), None, None);
    }
    run_controllers(&mut c);
    assert!(c.get(Kind::PersistentVolumeClaim, "free").is_none());
    assert!(
        c.get(Kind::PersistentVolumeClaim, "used").is_some(),
        "a pod still has the PVC mounted"
    );
    // A finished pod may have left its result there.
    let mut succeeded = c.get(Kind::Pod, "p").unwrap().clone();
    succeeded["status"] = json!({ "phase": "Succeeded" });
    c.set_status(Kind::Pod, succeeded);
    run_controllers(&mut c);
    assert!(c.get(Kind::PersistentVolumeClaim, "used").is_some());
    c.remove_object(Kind::Pod, &key("p"));
    run_controllers(&mut c);
    assert!(c.get(Kind::PersistentVolumeClaim, "used").is_none());
}

#[test]
fn unscheduled_and_deleted_pods_do_not_protect_pvc() {
    let mut c = Cluster::new(2);
    c.apply(pvc("a"));
    let mut unscheduled = pod(
        "waiting",
        json!({ "name": "v", "persistentVolumeClaim": { "claimName": "a" } }),
    );
    unscheduled["spec"]["nodeName"] = Value::Null;
    c.apply(unscheduled);
    c.apply(pod(
        "running",
        json!({ "name": "v", "persistentVolumeClaim": { "claimName": "a" } }),
    ));
    run_controllers(&mut c);
    c.delete(Kind::PersistentVolumeClaim, &key("a"), None, None);
    run_controllers(&mut c);
    assert!(c.get(Kind::PersistentVolumeClaim, "a").is_some());
    c.remove_object(Kind::Pod, &key("running"));
    run_controllers(&mut c);
    assert!(c.get(Kind::PersistentVolumeClaim, "a").is_none());
}

#[test]
fn ephemeral_volume_protects_only_pvc_that_its_pod_owns() {
    let mut c = Cluster::new(3);
    c.apply(pod(
        "p",
        json!({ "name": "v", "ephemeral": { "volumeClaimTemplate": { "spec": {} } } }),
    ));
    let uid = c.get(Kind::Pod, "p").unwrap()["metadata"]["uid"].clone();
    let mut owned_pvc = pvc("p-v");
    owned_pvc["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1",
        "kind": "Pod",
        "name": "p",
        "uid": uid.clone(),
        "controller": true,
    }]);
    c.apply(owned_pvc);
    run_controllers(&mut c);
    c.delete(Kind::PersistentVolumeClaim, &key("p-v"), None, None);
    run_controllers(&mut c);
    assert!(c.get(Kind::PersistentVolumeClaim, "p-v").is_some());
    // A PVC with the same name that the pod does not own.
    c.remove_object(Kind::PersistentVolumeClaim, &key("p-v"));
    c.apply(pvc("p-v"));
    run_controllers(&mut c);
    c.delete(Kind::PersistentVolumeClaim, &key("p-v"), None, None);
    run_controllers(&mut c);
    let owner = &c.get(Kind::PersistentVolumeClaim, "p-v").unwrap()["metadata"]["ownerReferences"]
        [0]["uid"];
    assert_eq!(
        *owner, uid,
        "the PVC must be replaced by one that the pod owns"
    );
}

#[test]
fn pv_is_deleted_when_not_bound() {
    let mut c = Cluster::new(4);
    let pv_exists = |c: &Cluster, name: &str| c.get(Kind::PersistentVolume, name).is_some();
    for name in ["bound", "free"] {
        let spec =
            json!({ "accessModes": ["ReadWriteOnce"], "persistentVolumeReclaimPolicy": "Retain" });
        c.apply(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": { "name": name },
            "spec": spec,
        }));
    }
    let mut bound_pvc = pvc("holder");
    bound_pvc["spec"]["volumeName"] = json!("bound");
    c.apply(bound_pvc);
    run_controllers(&mut c);
    for name in ["bound", "free"] {
        c.delete(
            Kind::PersistentVolume,
            &ObjectKey::new("", name),
            None,
            None,
        );
    }
    run_controllers(&mut c);
    assert_eq!(
        (pv_exists(&c, "bound"), pv_exists(&c, "free")),
        (true, false)
    );
    c.delete(Kind::PersistentVolumeClaim, &key("holder"), None, None);
    run_controllers(&mut c);
    assert!(!pv_exists(&c, "bound"));
}

#[test]
fn namespace_with_pvc_can_be_deleted() {
    let mut c = Cluster::new(5);
    c.apply(pvc("a"));
    c.apply(pod(
        "p",
        json!({ "name": "v", "persistentVolumeClaim": { "claimName": "a" } }),
    ));
    run_controllers(&mut c);
    c.delete(Kind::Namespace, &ObjectKey::new("", "d"), None, None);
    c.settle(|_| true, |_| {});
    assert!(
        !c.objects
            .contains_key(&(Kind::Namespace, ObjectKey::new("", "d")))
    );
}
