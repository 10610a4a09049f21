//! Claims, volumes and their classes.

use kontiki_base::disk::CONTROLLER_NODES;
use serde_json::Value;

use super::{has_annotation, old_label, old_labels_in_term};
use crate::val::go_quote;
use crate::validate::part::Part;

const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// Sources of volumes that nothing mounts any more, and since when.
pub(super) const OLD_SOURCES: &[(&str, &str, &str)] = &[
    ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// In-tree volume types that a kubelet mounts, itself or through a CSI driver, and that the node agent does not.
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

/// Volumes of old kinds: of a pod, or the spec of a PersistentVolume.
pub(super) fn old_source(volume: &Part<'_>, w: &mut Vec<String>) {
    for (_, shown, why) in OLD_SOURCES.iter().filter(|(field, ..)| volume.get(field).is_set()) {
        w.push(format!("{}: {why}", volume.path.child(shown)));
    }
    for field in UNSUPPORTED_SOURCES.iter().filter(|field| !volume.v[**field].is_null()) {
        w.push(format!("{}: the node agent cannot mount this volume type; use a CSI driver instead", volume.path.child(field)));
    }
}

/// Amounts of memory or storage that are no whole number of bytes: `512m` is half a byte.
pub(super) fn fractional(resources: &Part<'_>, names: &[&str], w: &mut Vec<String>) {
    for name in names {
        for list in ["limits", "requests"] {
            fraction(&resources.get(list), name, w);
        }
    }
}

/// One amount of a list.
pub(super) fn fraction(list: &Part<'_>, name: &str, w: &mut Vec<String>) {
    let amount = list.get(name);
    if amount.quantity().is_some_and(|q| q.milli_value() % 1000 != 0) {
        let why = format!("fractional byte value {} is invalid, must be an integer", go_quote(amount.text()));
        w.push(format!("{}: {why}", list.path.key(name)));
    }
}

fn old_class(o: &Value, w: &mut Vec<String>) {
    if has_annotation(o, OLD_CLASS) {
        w.push(format!("metadata.annotations[{OLD_CLASS}]: deprecated since v1.8; use \"storageClassName\" attribute instead"));
    }
}

pub(super) fn claim(o: &Value, w: &mut Vec<String>) {
    old_class(o, w);
    fractional(&Part::of(o, "spec").get("resources"), &["storage"], w);
}

pub(super) fn volume(o: &Value, w: &mut Vec<String>) {
    old_class(o, w);
    let spec = Part::of(o, "spec");
    if spec.get("persistentVolumeReclaimPolicy").text() == "Recycle" {
        let why = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.";
        w.push(format!("spec.persistentVolumeReclaimPolicy: {why}"));
    }
    old_source(&spec, w);
    spec.get("nodeAffinity").get("required").get("nodeSelectorTerms").items().for_each(|t| old_labels_in_term(&t, w));
}

pub(super) fn class(o: &Value, w: &mut Vec<String>) {
    for key in Part::of(o, "allowedTopologies").items().flat_map(|t| t.get("matchLabelExpressions").items()).map(|r| r.get("key")) {
        w.extend(old_label(key.text()).map(|why| format!("{}: {why}", key.path)));
    }
}

pub(super) fn driver(o: &Value, w: &mut Vec<String>) {
    if o["spec"]["storageCapacity"] == true && has_annotation(o, CONTROLLER_NODES) {
        w.push(format!("spec.storageCapacity: with {CONTROLLER_NODES} nobody publishes capacities, and the scheduler looks at none"));
    }
}
