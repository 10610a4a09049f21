//! Rules that a template stored by an earlier version may violate. The pods, ReplicaSets and Jobs
//! that controllers create from a template are exempt from those that do not protect the node.

use std::sync::LazyLock;

use regex::Regex;

use super::paths::validate_local_descending_path;
use super::security::{SECCOMP_ANNOTATION_PREFIX, SECCOMP_POD_ANNOTATION, all_containers};
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// The IQN, EUI and NAA formats of RFC 3720 and RFC 3980, as far as Kubernetes checks them.
static ISCSI_NAME: LazyLock<Regex> = LazyLock::new(|| {
    let iqn = r"iqn\.[0-9]{4}-[0-9]{2}\.[-.0-9A-Za-z]+:[^$&*,;|[:space:]]+";
    let pattern = format!("{iqn}$|^(eui.[0-9A-Za-z]{{16}}|naa.[0-9A-Za-z]{{32}})$");
    Regex::new(&pattern).expect("the pattern is valid")
});
/// The limit for `VOLUME:PORTAL`, which names the interface of a custom initiator.
const MAX_ISCSI_INTERFACE_BYTES: usize = 64;
const MAX_QUOBYTE_TENANT_BYTES: usize = 64;

/// Validates a pod or a pod template.
pub(crate) fn validate_formats(pod: &FieldValue<'_>, is_from_template: bool, errors: &mut Errors) {
    let spec = pod.get("spec");
    if !is_from_template {
        super::windows::validate_windows_options(&spec, errors);
        for volume in spec.get("volumes").items() {
            validate_in_tree_source(&volume, volume.get("name").text(), errors);
        }
    }
    validate_seccomp_paths(&pod.get("metadata").get("annotations"), errors);
    if spec.value["hostUsers"] == false {
        all_containers(&spec)
            .map(|container| container.get("volumeDevices"))
            .filter(|devices| !devices.list().is_empty())
            .for_each(|devices| devices.forbidden(errors, "when `hostUsers` is false"));
    }
}

fn validate_seccomp_paths(annotations: &FieldValue<'_>, errors: &mut Errors) {
    for (key, profile) in annotations.entries() {
        if (key == SECCOMP_POD_ANNOTATION || key.starts_with(SECCOMP_ANNOTATION_PREFIX))
            && let Some(file) = profile.text().strip_prefix("localhost/")
        {
            let path = annotations.path.child(key);
            validate_local_descending_path(&FieldValue::new(&file.into(), path), errors);
        }
    }
}

/// Validates the names and addresses in a pod's volume or a PV's spec.
pub(crate) fn validate_in_tree_source(volume: &FieldValue<'_>, name: &str, errors: &mut Errors) {
    for (kind, _) in volume.map().into_iter().flatten() {
        let source = volume.get(kind);
        match kind.as_str() {
            "azureDisk" => validate_azure_disk(&source, errors),
            "azureFile" if source.value["secretNamespace"] == "" => {
                source.get("secretNamespace").required(errors, "")
            }
            "glusterfs" if source.get("endpointsNamespace").is_set() => source
                .get("endpointsNamespace")
                .check_format(errors, names::dns1123_label),
            "iscsi" => validate_iscsi(&source, name, errors),
            "quobyte" => validate_quobyte(&source, errors),
            "storageos" => {
                for field in ["volumeName", "volumeNamespace"] {
                    source
                        .get(field)
                        .check_format_if_set(errors, names::dns1123_label);
                }
            }
            _ => {}
        }
    }
}

fn validate_azure_disk(source: &FieldValue<'_>, errors: &mut Errors) {
    let prefix = if source.value["kind"] == "Managed" {
        "/subscriptions/"
    } else {
        "https://"
    };
    let uri = source.get("diskURI");
    if !uri.text().starts_with(prefix) {
        uri.invalid(errors, format!("must start with {prefix} for this kind"));
    }
}

fn validate_iscsi(source: &FieldValue<'_>, volume_name: &str, errors: &mut Errors) {
    let initiator = source.get("initiatorName");
    for name in [&source.get("iqn"), &initiator] {
        if name.is_set() && !ISCSI_NAME.is_match(name.text()) {
            name.invalid(
                errors,
                "must be an iSCSI name, such as iqn.2020-01.com.example:disk",
            );
        }
    }
    let portal = source.get("targetPortal");
    let max = MAX_ISCSI_INTERFACE_BYTES.saturating_sub(volume_name.len() + 1);
    if initiator.is_set() && portal.text().len() > max {
        errors.too_long(&portal.path, max);
    }
}

fn validate_quobyte(source: &FieldValue<'_>, errors: &mut Errors) {
    let has_port = |address: &str| {
        address.rsplit_once(':').is_some_and(|(host, _)| {
            !host.contains(':') || host.starts_with('[') && host.ends_with(']')
        })
    };
    let registry = source.get("registry");
    if !registry.text().is_empty() && !registry.text().split(',').all(has_port) {
        registry.invalid(errors, "must be a comma-separated list of host:port");
    }
    let tenant = source.get("tenant");
    if tenant.text().len() > MAX_QUOBYTE_TENANT_BYTES {
        errors.too_long(&tenant.path, MAX_QUOBYTE_TENANT_BYTES);
    }
}
