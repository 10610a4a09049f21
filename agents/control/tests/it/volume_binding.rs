//! Edge cases of the PV binder and of the attach/detach controller.

use kontiki_base::object::ObjectKey;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};
use crate::volumes::{cluster_with_storage, new_pv, new_pvc};

const PVC: Kind = Kind::PersistentVolumeClaim;
const PV: Kind = Kind::PersistentVolume;

fn apply(c: &mut Cluster, object: Value) {
    c.apply(object);
    while c.step() {}
}

fn edit(c: &mut Cluster, kind: Kind, name: &str, patch: &Value) {
    let mut object = c.get(kind, name).unwrap().clone();
    merge(&mut object, patch);
    apply(c, object);
}

fn pvc(c: &Cluster) -> &Value {
    c.get(PVC, "c").unwrap()
}

#[test]
fn pvc_without_a_class_prefers_an_existing_pv_to_the_default_class() {
    let mut c = cluster_with_storage(1);
    let no_class = json!({"spec": {"storageClassName": null}});
    apply(&mut c, new_pv("v", no_class.clone()));
    apply(&mut c, new_pvc("c", no_class));
    assert_eq!(pvc(&c)["spec"]["volumeName"], "v");
}

#[test]
fn default_class_may_have_the_beta_annotation_and_ties_go_to_the_first_name() {
    let mut c = Cluster::new(1);
    for name in ["a", "b"] {
        let annotations = json!({"storageclass.beta.kubernetes.io/is-default-class": "true"});
        c.apply(json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": name, "annotations": annotations},
            "provisioner": "example.com",
        }));
    }
    apply(
        &mut c,
        new_pvc("c", json!({"spec": {"storageClassName": null}})),
    );
    assert_eq!(pvc(&c)["spec"]["storageClassName"], "a");
}

#[test]
fn pv_with_the_fewest_access_modes_is_bound_first() {
    let mut c = Cluster::new(1);
    let shared = json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}});
    apply(&mut c, new_pv("a", shared));
    apply(
        &mut c,
        new_pv("b", json!({"spec": {"capacity": {"storage": "2Gi"}}})),
    );
    apply(&mut c, new_pvc("c", json!({})));
    assert_eq!(pvc(&c)["spec"]["volumeName"], "b");
}

#[test]
fn pvc_is_not_bound_to_a_named_pv_that_is_being_deleted() {
    let mut c = Cluster::new(1);
    let metadata = json!({"finalizers": ["a/b"], "deletionTimestamp": "2020-01-01T00:00:00Z"});
    apply(&mut c, new_pv("v", json!({"metadata": metadata})));
    apply(&mut c, new_pvc("c", json!({"spec": {"volumeName": "v"}})));
    assert_ne!(pvc(&c)["status"]["phase"], "Bound");
}

#[test]
fn pvc_status_follows_its_pv() {
    let mut c = Cluster::new(1);
    let annotations = json!({"volume.alpha.kubernetes.io/pre-resize-capacity": "5Mi"});
    apply(
        &mut c,
        new_pv("v", json!({"metadata": {"annotations": annotations}})),
    );
    apply(&mut c, new_pvc("c", json!({})));
    let modes = json!(["ReadWriteMany"]);
    edit(&mut c, PV, "v", &json!({"spec": {"accessModes": modes}}));
    assert_eq!(
        pvc(&c)["status"],
        json!({"phase": "Bound", "accessModes": modes, "capacity": {"storage": "5Mi"}})
    );
    c.remove_object(PV, &ObjectKey::new("", "v"));
    while c.step() {}
    assert_eq!(pvc(&c)["status"], json!({"phase": "Lost"}));
}

#[test]
fn reserved_pv_is_freed_when_its_pvc_binds_to_another() {
    let mut c = Cluster::new(1);
    apply(&mut c, new_pvc("c", json!({})));
    let reference = json!({"namespace": "d", "name": "c", "uid": pvc(&c)["metadata"]["uid"]});
    let spec = json!({"claimRef": reference, "capacity": {"storage": "1Mi"}});
    apply(&mut c, new_pv("small", json!({"spec": spec})));
    apply(&mut c, new_pv("v", json!({})));
    assert_eq!(c.get(PV, "small").unwrap()["status"]["phase"], "Available");
}

fn use_csi_volume(c: &mut Cluster, name: &str) {
    let source = json!({"driver": "d.example.com", "volumeHandle": name});
    apply(
        c,
        new_pv(name, json!({"spec": {"hostPath": null, "csi": source}})),
    );
    apply(c, new_pvc(name, json!({})));
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
    let spec = json!({"nodeName": "n0", "containers": [], "volumes": [volume]});
    apply(
        c,
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}),
    );
}

fn attachments(c: &Cluster) -> Vec<String> {
    let all = c.state.volume_attachments.all();
    all.map(|va| meta::name(&va.metadata).to_owned()).collect()
}

#[test]
fn upgraded_agent_keeps_its_attachments_and_gets_upstreams_names_for_new_ones() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "old");
    let mut expected = attachments(&c);
    assert_eq!(expected[0].len(), 36);
    let annotations = json!({"csi.kontiki.dev/upstream-attachment-names": "true"});
    edit(
        &mut c,
        Kind::Node,
        "n0",
        &json!({"metadata": {"annotations": annotations}}),
    );
    use_csi_volume(&mut c, "v-1");
    expected.push("csi-c98e3039de4c2209d8b0adb8205d1ad177d808fd291138f8a5bf5a4c3762581c".into());
    expected.sort();
    assert_eq!(attachments(&c), expected);
    c.assert_idle();
}

#[test]
fn node_of_an_agent_lists_its_attached_volumes() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    let mut attachment = c
        .get(Kind::VolumeAttachment, &attachments(&c)[0])
        .unwrap()
        .clone();
    attachment["status"] = json!({"attached": true});
    c.set_status(Kind::VolumeAttachment, attachment);
    while c.step() {}
    let listed = &c.get(Kind::Node, "n0").unwrap()["status"]["volumesAttached"];
    assert_eq!(listed[0]["name"], "kubernetes.io/csi/d.example.com^v");
}

#[test]
fn volume_is_attached_when_its_driver_begins_to_require_that() {
    let mut c = Cluster::new(1);
    c.apply(json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIDriver",
        "metadata": {"name": "d.example.com"},
        "spec": {"attachRequired": false},
    }));
    use_csi_volume(&mut c, "v");
    assert!(attachments(&c).is_empty());
    c.remove_object(Kind::CSIDriver, &ObjectKey::new("", "d.example.com"));
    while c.step() {}
    assert_eq!(attachments(&c).len(), 1);
}
