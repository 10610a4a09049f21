//! Tests of VolumeAttributesClasses.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use serde_json::json;

use crate::common::Cluster;
use crate::volumes::{cluster_with_storage, new_pv, new_pvc};

const PVC: Kind = Kind::PersistentVolumeClaim;
const PV: Kind = Kind::PersistentVolume;

#[test]
fn class_is_deleted_only_after_its_last_reference() {
    let class = Kind::VolumeAttributesClass;
    let modifying = json!({"status": "Pending", "targetVolumeAttributesClassName": "gold"});
    for (kind, part, field, value) in [
        (PV, "spec", "volumeAttributesClassName", json!("gold")),
        (PVC, "spec", "volumeAttributesClassName", json!("gold")),
        (
            PVC,
            "status",
            "currentVolumeAttributesClassName",
            json!("gold"),
        ),
        (PVC, "status", "modifyVolumeStatus", modifying),
    ] {
        let mut c = Cluster::new(1);
        c.apply(json!({
            "apiVersion": class.api_version(),
            "kind": class.name(),
            "metadata": {"name": "gold"},
            "driverName": "example.com",
        }));
        c.apply(new_pv("x", json!({})));
        c.apply(new_pvc("x", json!({})));
        c.settle_now();
        c.patch(kind, "x", json!({part: {field: value}}));
        c.delete(class, &ObjectKey::new("", "gold"), None, None);
        c.settle_now();
        assert_eq!(c.names(class), ["gold"], "{field}");
        c.patch(kind, "x", json!({part: {field: null}}));
        c.settle_now();
        assert!(c.names(class).is_empty(), "{field}");
    }
}

#[test]
fn local_provisioner_refuses_an_attributes_class() {
    let mut c = cluster_with_storage(1);
    let pvc = json!({
        "metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n0"}},
        "spec": {"storageClassName": "local", "volumeAttributesClassName": "gold"},
    });
    c.apply(new_pvc("c", pvc));
    c.settle_now();
    assert!(c.names(PV).is_empty());
}
