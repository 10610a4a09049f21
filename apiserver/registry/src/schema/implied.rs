//! The values that absent fields have in Kubernetes' Go types.

use kontiki_tree::{Value, json};

use super::SchemaType;
use super::messages::{Cardinality, Field};

/// Returns the value that means the same as the absence of a field, if Go encodes that value.
pub(super) fn implied_value(schema: &str, field: &Field, field_type: &SchemaType) -> Option<Value> {
    // `omitempty` has no effect on a struct.
    let is_struct = field.cardinality == Cardinality::Singular && field.message().is_some();
    let is_always_encoded = !field.is_pointer && (field.keep_zero || is_struct);
    constant_default(schema, field.json_name)
        .or_else(|| zero_value(field_type).filter(|_| is_always_encoded))
}

fn zero_value(field_type: &SchemaType) -> Option<Value> {
    Some(match field_type {
        SchemaType::Struct(_) | SchemaType::Map(_) => json!({}),
        SchemaType::List(_) => json!([]),
        SchemaType::String | SchemaType::Bytes => json!(""),
        SchemaType::Integer(_) | SchemaType::Number | SchemaType::IntOrString => json!(0),
        SchemaType::Boolean => json!(false),
        SchemaType::Quantity => json!("0"),
        SchemaType::Time | SchemaType::MicroTime | SchemaType::Any => return None,
    })
}

/// Defaults in pod templates and immutable fields that stored objects may lack. A defaulting
/// function would add them on the next update, which would start a rollout or be refused.
fn constant_default(schema: &str, field: &str) -> Option<Value> {
    Some(match (schema.strip_prefix("io.k8s.api.core.v1.")?, field) {
        ("AzureDiskVolumeSource", "cachingMode") => json!("ReadWrite"),
        ("AzureDiskVolumeSource", "fsType") => json!("ext4"),
        ("AzureDiskVolumeSource", "kind") => json!("Shared"),
        ("AzureDiskVolumeSource", "readOnly") | ("FileKeySelector", "optional") => json!(false),
        ("ISCSIPersistentVolumeSource", "iscsiInterface") => json!("default"),
        ("RBDPersistentVolumeSource", "keyring") => json!("/etc/ceph/keyring"),
        ("RBDPersistentVolumeSource", "pool") => json!("rbd"),
        ("RBDPersistentVolumeSource", "user") => json!("admin"),
        ("ScaleIOVolumeSource" | "ScaleIOPersistentVolumeSource", "fsType") => json!("xfs"),
        ("ScaleIOVolumeSource" | "ScaleIOPersistentVolumeSource", "storageMode") => {
            json!("ThinProvisioned")
        }
        // Go omits it, but releases up to 0.3.0 stored it. Removing it would start a rollout.
        ("ScaleIOVolumeSource" | "ScaleIOPersistentVolumeSource", "secretRef") => json!({}),
        _ => return None,
    })
}
