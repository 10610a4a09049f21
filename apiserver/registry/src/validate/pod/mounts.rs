//! Where containers see volumes: as folders (mounts) or as block devices.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::volumes::{descending, no_backsteps};
use crate::field::Errors;
use crate::validate::part::Part;

/// Mounts and devices of a container.
pub fn all(c: &Part<'_>, volumes: &BTreeMap<&str, &Value>, e: &mut Errors) {
    let (mounts, devices) = (c.get("volumeMounts"), c.get("volumeDevices"));
    let privileged = c.get("securityContext").get("privileged").is_true();
    let device_names = texts(&devices, "name");
    let device_paths = texts(&devices, "devicePath");
    let mut seen = BTreeSet::new();
    for m in mounts.items() {
        let (name, at) = (m.get("name"), m.get("mountPath"));
        name.need(e);
        let volume = volumes.get(name.text());
        if volume.is_none() {
            e.not_found(&name.path, name.text());
        }
        at.need(e);
        if !seen.insert(at.text()) {
            at.invalid(e, "must be unique");
        }
        if device_names.contains(name.text()) {
            name.invalid(e, "must not already exist in volumeDevices");
        }
        if device_paths.contains(at.text()) {
            at.invalid(e, "must not already exist as a path in volumeDevices");
        }
        sub_paths(&m, &mounts, e);
        propagation(&m, &mounts, privileged, e);
    }
    block_devices(&devices, &mounts, volumes, e);
}

/// The values of one field in the items of a list.
fn texts<'a>(list: &Part<'a>, field: &str) -> BTreeSet<&'a str> {
    list.list().iter().map(|item| item[field].as_str().unwrap_or_default()).collect()
}

/// Upstream names the list, and not the mount, where a path leads out of the volume.
fn sub_paths(m: &Part<'_>, mounts: &Part<'_>, e: &mut Errors) {
    let (plain, expression) = (m.get("subPath"), m.get("subPathExpr"));
    if !plain.text().is_empty() && !expression.text().is_empty() {
        expression.invalid(e, "subPathExpr and subPath are mutually exclusive");
    }
    descending(&Part::new(plain.v, mounts.path.child("subPath")), e);
    descending(&Part::new(expression.v, mounts.path.child("subPathExpr")), e);
}

fn propagation(m: &Part<'_>, mounts: &Part<'_>, privileged: bool, e: &mut Errors) {
    let way = Part::new(m.get("mountPropagation").v, mounts.path.child("mountPropagation"));
    way.one_of_if_set(e, &["Bidirectional", "HostToContainer", "None"]);
    if way.text() == "Bidirectional" && !privileged {
        way.forbidden(e, "Bidirectional mount propagation is available only to privileged containers");
    }
    let deep = Part::new(m.get("recursiveReadOnly").v, mounts.path.child("recursiveReadOnly"));
    deep.one_of_if_set(e, &["Disabled", "Enabled", "IfPossible"]);
    if ["Enabled", "IfPossible"].contains(&deep.text()) {
        if !m.get("readOnly").is_true() {
            deep.forbidden(e, "may only be specified when readOnly is true");
        }
        if !["", "None"].contains(&way.text()) {
            deep.forbidden(e, "may only be specified when mountPropagation is None or not specified");
        }
    }
}

fn block_devices(devices: &Part<'_>, mounts: &Part<'_>, volumes: &BTreeMap<&str, &Value>, e: &mut Errors) {
    let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
    let mount_names = texts(mounts, "name");
    let mount_paths = texts(mounts, "mountPath");
    for d in devices.items() {
        let (name, path) = (d.get("name"), d.get("devicePath"));
        if name.need(e) && !names.insert(name.text()) {
            name.invalid(e, "must be unique");
        }
        match volumes.get(name.text()) {
            None => e.not_found(&name.path, name.text()),
            Some(v) if v["persistentVolumeClaim"].is_null() && v["ephemeral"].is_null() => {
                name.invalid(e, "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode");
            }
            Some(_) => {}
        }
        if path.need(e) && !paths.insert(path.text()) {
            path.invalid(e, "must be unique");
        }
        let mut steps = Errors::default();
        no_backsteps(&path, &mut steps);
        if !steps.is_empty() {
            path.invalid(e, "can not contain backsteps ('..')");
        }
        if mount_names.contains(name.text()) {
            name.invalid(e, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(path.text()) {
            path.invalid(e, "must not already exist as a path in volumeMounts");
        }
    }
}
