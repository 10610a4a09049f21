//! Validation of a container's `volumeMounts` (directories) and `volumeDevices` (block devices).

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;

use super::paths::{validate_local_descending_path, validate_no_backsteps};
use crate::field::Errors;
use crate::validation::field_value::FieldValue;

pub fn validate_mounts_and_devices(
    container: &FieldValue<'_>,
    volumes: &BTreeMap<&str, &Value>,
    errors: &mut Errors,
) {
    let mounts = container.get("volumeMounts");
    let devices = container.get("volumeDevices");
    let is_privileged = container.get("securityContext").get("privileged").is_true();
    let device_names = field_values(&devices, "name");
    let device_paths = field_values(&devices, "devicePath");
    let mut seen_paths = BTreeSet::new();
    for mount in mounts.items() {
        let name = mount.get("name");
        let mount_path = mount.get("mountPath");
        name.check_required(errors);
        let volume = volumes.get(name.text());
        if volume.is_none() {
            errors.not_found(&name.path, name.text());
        }
        mount_path.check_required(errors);
        if !seen_paths.insert(mount_path.text()) {
            mount_path.invalid(errors, "must be unique");
        }
        if device_names.contains(name.text()) {
            name.invalid(errors, "must not already exist in volumeDevices");
        }
        if device_paths.contains(mount_path.text()) {
            mount_path.invalid(errors, "must not already exist as a path in volumeDevices");
        }
        validate_sub_paths(&mount, &mounts, errors);
        validate_mount_options(&mount, &mounts, is_privileged, errors);
    }
    validate_volume_devices(&devices, &mounts, volumes, errors);
}

/// Returns the values of `field` across the items of a list.
fn field_values<'a>(list: &FieldValue<'a>, field: &str) -> BTreeSet<&'a str> {
    list.list()
        .iter()
        .map(|item| item[field].as_str().unwrap_or_default())
        .collect()
}

/// Validates `subPath` and `subPathExpr`. Upstream reports a path that escapes the volume at the
/// list, not at the mount.
fn validate_sub_paths(mount: &FieldValue<'_>, mounts: &FieldValue<'_>, errors: &mut Errors) {
    let sub_path = mount.get("subPath");
    let sub_path_expr = mount.get("subPathExpr");
    if !sub_path.text().is_empty() && !sub_path_expr.text().is_empty() {
        sub_path_expr.invalid(errors, "subPathExpr and subPath are mutually exclusive");
    }
    validate_local_descending_path(
        &FieldValue::new(sub_path.value, mounts.path.child("subPath")),
        errors,
    );
    validate_local_descending_path(
        &FieldValue::new(sub_path_expr.value, mounts.path.child("subPathExpr")),
        errors,
    );
}

/// Validates `mountPropagation` and `recursiveReadOnly`.
fn validate_mount_options(
    mount: &FieldValue<'_>,
    mounts: &FieldValue<'_>,
    is_privileged: bool,
    errors: &mut Errors,
) {
    let propagation_mode = FieldValue::new(
        mount.get("mountPropagation").value,
        mounts.path.child("mountPropagation"),
    );
    propagation_mode.check_one_of_if_set(errors, &["Bidirectional", "HostToContainer", "None"]);
    if propagation_mode.text() == "Bidirectional" && !is_privileged {
        propagation_mode.forbidden(
            errors,
            "Bidirectional mount propagation is available only to privileged containers",
        );
    }
    let recursive = FieldValue::new(
        mount.get("recursiveReadOnly").value,
        mounts.path.child("recursiveReadOnly"),
    );
    recursive.check_one_of_if_set(errors, &["Disabled", "Enabled", "IfPossible"]);
    if ["Enabled", "IfPossible"].contains(&recursive.text()) {
        if !mount.get("readOnly").is_true() {
            recursive.forbidden(errors, "may only be specified when readOnly is true");
        }
        if !["", "None"].contains(&propagation_mode.text()) {
            recursive.forbidden(
                errors,
                "may only be specified when mountPropagation is None or not specified",
            );
        }
    }
}

fn validate_volume_devices(
    devices: &FieldValue<'_>,
    mounts: &FieldValue<'_>,
    volumes: &BTreeMap<&str, &Value>,
    errors: &mut Errors,
) {
    let mut seen_names = BTreeSet::new();
    let mut seen_paths = BTreeSet::new();
    let mount_names = field_values(mounts, "name");
    let mount_paths = field_values(mounts, "mountPath");
    for device in devices.items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        if name.check_required(errors) && !seen_names.insert(name.text()) {
            name.invalid(errors, "must be unique");
        }
        match volumes.get(name.text()) {
            None => errors.not_found(&name.path, name.text()),
            Some(volume)
                if volume["persistentVolumeClaim"].is_null() && volume["ephemeral"].is_null() =>
            {
                name.invalid(
                    errors,
                    "can only use volume source type of PersistentVolumeClaim or \
                    Ephemeral for block mode",
                );
            }
            Some(_) => {}
        }
        if path.check_required(errors) && !seen_paths.insert(path.text()) {
            path.invalid(errors, "must be unique");
        }
        let mut backstep_errors = Errors::default();
        validate_no_backsteps(&path, &mut backstep_errors);
        if !backstep_errors.is_empty() {
            path.invalid(errors, "can not contain backsteps ('..')");
        }
        if mount_names.contains(name.text()) {
            name.invalid(errors, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(path.text()) {
            path.invalid(errors, "must not already exist as a path in volumeMounts");
        }
    }
}
