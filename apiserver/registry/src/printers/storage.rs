//! Table printers for the `storage` API group and for Dynamic Resource Allocation (DRA).

use kontiki_tree::Value;

use super::format::{
    NONE, UNSET, age, is_being_deleted, join, name, non_empty_or, strings_at, text_or,
};
use super::network::name_with_default_marker;
use super::{AGE, Column, NAME, NAME_AGE, Printer, flag, int as integer, row, text};
use crate::duration;
use crate::json::{at, bool_at, list_at, str_at};

pub(super) fn printer(group: &str, kind: &str) -> Option<Printer> {
    Some(match (group, kind) {
        ("storage", "StorageClass") => STORAGE_CLASS,
        ("storage", "VolumeAttributesClass") => VOLUME_ATTRIBUTES_CLASS,
        ("storage", "CSINode") => CSI_NODE,
        ("storage", "VolumeAttachment") => VOLUME_ATTACHMENT,
        ("storage", "CSIDriver") => CSI_DRIVER,
        ("resource", "DeviceClass" | "ResourceClaimTemplate") => NAME_AGE,
        ("resource", "ResourceSlice") => RESOURCE_SLICE,
        ("resource", "ResourceClaim") => RESOURCE_CLAIM,
        ("resource", "DeviceTaintRule") => DEVICE_TAINT_RULE,
        _ => return None,
    })
}

const STORAGE_CLASS: Printer = Printer {
    columns: &[
        NAME,
        text("Provisioner"),
        text("ReclaimPolicy"),
        text("VolumeBindingMode"),
        text("AllowVolumeExpansion"),
        AGE,
    ],
    cells: |obj, now| {
        let is_annotation_true =
            |key: &str| str_at(obj, &["metadata", "annotations", key]) == "true";
        let is_default = is_annotation_true("storageclass.kubernetes.io/is-default-class")
            || is_annotation_true("storageclass.beta.kubernetes.io/is-default-class");
        row![
            name_with_default_marker(obj, is_default),
            str_at(obj, &["provisioner"]),
            text_or(obj, &["reclaimPolicy"], "Delete"),
            text_or(obj, &["volumeBindingMode"], "Immediate"),
            bool_at(obj, &["allowVolumeExpansion"]),
            age(obj, now),
        ]
    },
};

const VOLUME_ATTRIBUTES_CLASS: Printer = Printer {
    columns: &[NAME, text("DriverName"), AGE],
    cells: |obj, now| row![name(obj), str_at(obj, &["driverName"]), age(obj, now)],
};

const CSI_NODE: Printer = Printer {
    columns: &[NAME, integer("Drivers"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            list_at(obj, &["spec", "drivers"]).len(),
            age(obj, now)
        ]
    },
};

const VOLUME_ATTACHMENT: Printer = Printer {
    columns: &[
        NAME,
        Column {
            format: "name",
            ..text("Attacher")
        },
        text("PV"),
        text("Node"),
        flag("Attached"),
        AGE,
    ],
    cells: |obj, now| {
        row![
            name(obj),
            str_at(obj, &["spec", "attacher"]),
            str_at(obj, &["spec", "source", "persistentVolumeName"]),
            str_at(obj, &["spec", "nodeName"]),
            bool_at(obj, &["status", "attached"]),
            age(obj, now),
        ]
    },
};

const CSI_DRIVER: Printer = Printer {
    columns: &[
        NAME,
        flag("AttachRequired"),
        flag("PodInfoOnMount"),
        flag("StorageCapacity"),
        text("TokenRequests"),
        flag("RequiresRepublish"),
        text("Modes"),
        AGE,
    ],
    cells: |obj, now| {
        let spec = |field| bool_at(obj, &["spec", field]);
        let audiences = join(
            list_at(obj, &["spec", "tokenRequests"])
                .iter()
                .map(|t| str_at(t, &["audience"])),
            ",",
        );
        let modes = join(strings_at(obj, &["spec", "volumeLifecycleModes"]), ",");
        row![
            name(obj),
            at(obj, &["spec", "attachRequired"])
                .as_bool()
                .unwrap_or(true),
            spec("podInfoOnMount"),
            spec("storageCapacity"),
            non_empty_or(&audiences, UNSET),
            spec("requiresRepublish"),
            non_empty_or(&modes, NONE),
            age(obj, now),
        ]
    },
};

const RESOURCE_SLICE: Printer = Printer {
    columns: &[NAME, text("Node"), text("Driver"), text("Pool"), AGE],
    cells: |obj, now| {
        let spec = |path: &[&str]| str_at(at(obj, &["spec"]), path).to_owned();
        row![
            name(obj),
            spec(&["nodeName"]),
            spec(&["driver"]),
            spec(&["pool", "name"]),
            age(obj, now)
        ]
    },
};

const RESOURCE_CLAIM: Printer = Printer {
    columns: &[NAME, text("State"), AGE],
    cells: |obj, now| row![name(obj), resource_claim_state(obj), age(obj, now)],
};

fn resource_claim_state(obj: &Value) -> String {
    let mut state = Vec::new();
    if is_being_deleted(obj) {
        state.push("deleted");
    }
    if at(obj, &["status", "allocation"]).is_null() {
        if state.is_empty() {
            state.push("pending");
        }
    } else {
        state.push("allocated");
        if !list_at(obj, &["status", "reservedFor"]).is_empty() {
            state.push("reserved");
        }
    }
    state.join(",")
}

const DEVICE_TAINT_RULE: Printer = Printer {
    columns: &[
        NAME,
        text("Key"),
        text("Value"),
        text("Effect"),
        text("TimeAdded"),
        AGE,
    ],
    cells: |obj, now| {
        let taint = |field| str_at(obj, &["spec", "taint", field]);
        row![
            name(obj),
            taint("key"),
            taint("value"),
            taint("effect"),
            duration::format_age(taint("timeAdded"), now),
            age(obj, now)
        ]
    },
};
