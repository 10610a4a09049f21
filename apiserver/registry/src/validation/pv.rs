//! Validation of PersistentVolume specs (`pkg/apis/core/validation`).

use kontiki_tree::Value;

use super::field_value::FieldValue;
use super::names;
use super::pod::{affinity, volumes};
use super::pvc::{validate_access_modes, validate_positive_quantity};
use crate::field::Errors;

pub fn validate_pv_spec(spec: &FieldValue<'_>, errors: &mut Errors) {
    validate_access_modes(spec, "", errors);
    let capacity = spec.get("capacity");
    let resource_count = capacity.map().map_or(0, kontiki_tree::Map::len);
    if resource_count == 0 {
        capacity.required(errors, "");
    }
    if !capacity.get("storage").is_set() || resource_count > 1 {
        let reported = if resource_count == 0 {
            Value::Null
        } else {
            capacity.value.clone()
        };
        errors.unsupported(&capacity.path, reported, &["storage"]);
    }
    capacity
        .entries()
        .for_each(|(_, amount)| validate_positive_quantity(&amount, errors));
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !policy.text().is_empty() {
        policy.check_one_of(errors, &["Delete", "Recycle", "Retain"]);
    }
    let affinity = spec.get("nodeAffinity");
    if affinity.is_set() {
        let required = affinity.get("required");
        if required.is_set() {
            affinity::validate_node_selector(&required, errors)
        } else {
            required.required(errors, "must specify required node constraints")
        }
    }
    volumes::validate_volume_source(spec, true, errors);
    if spec.get("local").is_set() && !affinity.is_set() {
        affinity.required(errors, "Local volume requires node affinity");
    }
    let host_path = spec.get("hostPath").get("path").text();
    if !host_path.is_empty()
        && host_path.split('/').all(|s| s.is_empty() || s == ".")
        && policy.text() == "Recycle"
    {
        policy.forbidden(errors, "may not be 'recycle' for a hostPath mount of '/'");
    }
    spec.get("storageClassName")
        .check_format_if_set(errors, names::dns1123_subdomain);
    spec.get("volumeMode")
        .check_one_of_if_set(errors, &["Block", "Filesystem"]);
    let class = spec.get("volumeAttributesClassName");
    if class.is_set() {
        if class.text().is_empty() {
            class.required(errors, "an empty string is disallowed");
        }
        class.check_format_if_set(errors, names::dns1123_subdomain);
        if !spec.get("csi").is_set() {
            spec.get("csi").required(
                errors,
                "has to be specified when using volumeAttributesClassName",
            );
        }
    }
}

/// Validates the spec in a VolumeAttachment that stands for an in-tree volume of a pod.
pub(crate) fn validate_inline_pv_spec(spec: &FieldValue<'_>, errors: &mut Errors) {
    validate_access_modes(spec, "", errors);
    volumes::validate_volume_source(spec, true, errors);
    if !spec.get("csi").is_set() {
        spec.get("csi").required(errors, "");
    }
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"].map(|f| spec.get(f)) {
        if field.is_set() {
            field.forbidden(errors, "must not be set for an inline volume");
        }
    }
    for (name, allowed) in [
        ("persistentVolumeReclaimPolicy", "Retain"),
        ("volumeMode", "Filesystem"),
    ] {
        let field = spec.get(name);
        if field.is_set() && field.text() != allowed {
            field.forbidden(errors, &format!("must be {allowed} for an inline volume"));
        }
    }
}
