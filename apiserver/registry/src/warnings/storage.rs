//! Warnings about PVCs, PVs, volume sources, StorageClasses and CSIDrivers.

use kontiki_base::local_storage::CONTROLLER_NODES_ANNOTATION;
use kontiki_tree::Value;

use super::{has_annotation, node_label_deprecation, warn_deprecated_labels_in_term};
use crate::json::go_quote;
use crate::validation::field_value::FieldValue;

const DEPRECATED_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Volume sources that Kubernetes no longer mounts, as (field, name in the warning, message).
pub(super) const DEPRECATED_SOURCES: &[(&str, &str, &str)] = &[
    (
        "photonPersistentDisk",
        "photonPersistentDisk",
        "deprecated in v1.11, non-functional in v1.16+",
    ),
    (
        "gitRepo",
        "gitRepo",
        "deprecated in v1.11, and disabled by default in v1.33+",
    ),
    (
        "scaleIO",
        "scaleIO",
        "deprecated in v1.16, non-functional in v1.22+",
    ),
    (
        "flocker",
        "flocker",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    (
        "storageos",
        "storageOS",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    (
        "quobyte",
        "quobyte",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    (
        "glusterfs",
        "glusterfs",
        "deprecated in v1.25, non-functional in v1.26+",
    ),
    (
        "cephfs",
        "cephfs",
        "deprecated in v1.28, non-functional in v1.31+",
    ),
    (
        "rbd",
        "rbd",
        "deprecated in v1.28, non-functional in v1.31+",
    ),
];

/// In-tree volume types that a kubelet mounts, itself or through a CSI driver, and that the node
/// agent does not.
const UNSUPPORTED_SOURCES: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cinder",
    "fc",
    "flexVolume",
    "gcePersistentDisk",
    "iscsi",
    "nfs",
    "portworxVolume",
    "vsphereVolume",
];

/// Warns about a deprecated or unsupported source in a pod volume or a PersistentVolume spec.
pub(super) fn warn_volume_source(volume: &FieldValue<'_>, warnings: &mut Vec<String>) {
    for (_, reported_field, detail) in DEPRECATED_SOURCES
        .iter()
        .filter(|(field, ..)| volume.get(field).is_set())
    {
        warnings.push(format!("{}: {detail}", volume.path.child(reported_field)));
    }
    for field in UNSUPPORTED_SOURCES
        .iter()
        .filter(|field| !volume.value[**field].is_null())
    {
        warnings.push(format!(
            "{}: the node agent cannot mount this volume type; use a CSI driver instead",
            volume.path.child(field)
        ));
    }
}

/// Warns about memory or storage requests and limits that are not a whole number of bytes. For
/// example, `512m` is half a byte.
pub(super) fn warn_fractional_resources(
    resources: &FieldValue<'_>,
    names: &[&str],
    warnings: &mut Vec<String>,
) {
    for name in names {
        for list in ["limits", "requests"] {
            warn_fractional_bytes(&resources.get(list), name, warnings);
        }
    }
}

/// Warns if the quantity for `name` in a resource list is not a whole number of bytes.
pub(super) fn warn_fractional_bytes(list: &FieldValue<'_>, name: &str, warnings: &mut Vec<String>) {
    let amount = list.get(name);
    if amount
        .quantity()
        .is_some_and(|q| q.milli_value() % 1000 != 0)
    {
        let detail = format!(
            "fractional byte value {} is invalid, must be an integer",
            go_quote(amount.text())
        );
        warnings.push(format!("{}: {detail}", list.path.key(name)));
    }
}

fn warn_deprecated_class_annotation(object: &Value, warnings: &mut Vec<String>) {
    if has_annotation(object, DEPRECATED_CLASS_ANNOTATION) {
        warnings.push(format!(
            "metadata.annotations[{DEPRECATED_CLASS_ANNOTATION}]: deprecated \
            since v1.8; use \"storageClassName\" attribute instead"
        ));
    }
}

pub(super) fn warn_pvc(object: &Value, warnings: &mut Vec<String>) {
    warn_deprecated_class_annotation(object, warnings);
    warn_fractional_resources(
        &FieldValue::from_field(object, "spec").get("resources"),
        &["storage"],
        warnings,
    );
}

pub(super) fn warn_pv(object: &Value, warnings: &mut Vec<String>) {
    warn_deprecated_class_annotation(object, warnings);
    let spec = FieldValue::from_field(object, "spec");
    if spec.get("persistentVolumeReclaimPolicy").text() == "Recycle" {
        let detail = "The Recycle reclaim policy is deprecated. Instead, the recommended approach \
            is to use dynamic provisioning.";
        warnings.push(format!("spec.persistentVolumeReclaimPolicy: {detail}"));
    }
    warn_volume_source(&spec, warnings);
    spec.get("nodeAffinity")
        .get("required")
        .get("nodeSelectorTerms")
        .items()
        .for_each(|term| warn_deprecated_labels_in_term(&term, warnings));
}

pub(super) fn warn_storage_class(object: &Value, warnings: &mut Vec<String>) {
    for key in FieldValue::from_field(object, "allowedTopologies")
        .items()
        .flat_map(|term| term.get("matchLabelExpressions").items())
        .map(|requirement| requirement.get("key"))
    {
        warnings.extend(
            node_label_deprecation(key.text()).map(|detail| format!("{}: {detail}", key.path)),
        );
    }
}

pub(super) fn warn_csi_driver(object: &Value, warnings: &mut Vec<String>) {
    if object["spec"]["storageCapacity"] == true
        && has_annotation(object, CONTROLLER_NODES_ANNOTATION)
    {
        warnings.push(format!(
            "spec.storageCapacity: has no effect with \
            {CONTROLLER_NODES_ANNOTATION}: no CSIStorageCapacity objects are published, and the \
            scheduler does not check capacity"
        ));
    }
}
