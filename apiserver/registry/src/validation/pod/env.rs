//! Validation of environment variables and of downward API references to pod fields and container
//! resources.

use std::collections::BTreeMap;

use kontiki_tree::Value;

use super::paths::validate_no_backsteps;
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// Validates a container's `env` and `envFrom`.
pub fn validate_env(
    container: &FieldValue<'_>,
    volumes: &BTreeMap<&str, &Value>,
    errors: &mut Errors,
) {
    for env_var in container.get("env").items() {
        env_var
            .get("name")
            .check_required_format(errors, names::env_name);
        validate_value_from(&env_var, volumes, errors);
    }
    for env_from in container.get("envFrom").items() {
        env_from
            .get("prefix")
            .check_format_if_set(errors, names::env_name);
        let sources: Vec<FieldValue<'_>> = ["configMapRef", "secretRef"]
            .map(|f| env_from.get(f))
            .into_iter()
            .filter(FieldValue::is_set)
            .collect();
        for source in &sources {
            source
                .get("name")
                // Upstream checks this name as a prefix, which may end with a dash.
                .check_required_format(errors, |name| names::NameRule::Subdomain.check(name, true));
        }
        // Upstream reports these errors at the path of the list.
        let list_path = container.path.child("envFrom");
        match sources.len() {
            0 => errors.invalid(
                &list_path,
                "",
                "must specify one of: `configMapRef` or `secretRef`",
            ),
            1 => {}
            _ => errors.invalid(
                &list_path,
                "",
                "may not have more than one field specified at a time",
            ),
        }
    }
}

fn validate_value_from(
    env_var: &FieldValue<'_>,
    volumes: &BTreeMap<&str, &Value>,
    errors: &mut Errors,
) {
    let from = env_var.get("valueFrom");
    if !from.is_set() {
        return;
    }
    let mut source_count = 0;
    for (kind, source) in [
        "fieldRef",
        "resourceFieldRef",
        "configMapKeyRef",
        "secretKeyRef",
        "fileKeyRef",
    ]
    .map(|f| (f, from.get(f)))
    {
        if !source.is_set() {
            continue;
        }
        source_count += 1;
        match kind {
            "fieldRef" => validate_field_ref(&source, ENV_FIELD_PATHS, errors),
            "resourceFieldRef" => validate_resource_field_ref(&source, false, errors),
            "fileKeyRef" => validate_file_key_ref(&source, volumes, errors),
            _ => {
                source
                    .get("name")
                    .check_format(errors, names::dns1123_subdomain);
                source
                    .get("key")
                    .check_required_format(errors, names::config_key);
            }
        }
    }
    let detail = match source_count {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`"
        }
        _ if !env_var.get("value").text().is_empty() => {
            "may not be specified when `value` is not empty"
        }
        1 => return,
        _ => "may not have more than one field specified at a time",
    };
    errors.invalid(&from.path, "", detail);
}

fn validate_file_key_ref(
    source: &FieldValue<'_>,
    volumes: &BTreeMap<&str, &Value>,
    errors: &mut Errors,
) {
    source
        .get("key")
        .check_required_format(errors, names::env_name);
    let volume = source.get("volumeName");
    if volume.check_required(errors) {
        match volumes.get(volume.text()) {
            None => errors.not_found(&volume.path, volume.text()),
            Some(v) if v["emptyDir"].is_null() => {
                volume.invalid(errors, "referenced volume must be of type emptyDir")
            }
            Some(_) => {}
        }
    }
    if source.get("path").check_required(errors) {
        validate_no_backsteps(&source.get("path"), errors);
    }
}

/// The pod fields that the downward API can expose as an environment variable.
pub const ENV_FIELD_PATHS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// The pod fields that the downward API can expose as a file.
pub const VOLUME_FIELD_PATHS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Every pod field that a `fieldRef` recognizes, whether or not it is allowed in a given context.
const KNOWN_FIELD_PATHS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.serviceAccountName",
    "spec.schedulerName",
    "status.phase",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// Splits a path such as `metadata.labels['app']` into the base path and the key.
fn split_subscript(path: &str) -> Option<(&str, &str)> {
    path.strip_suffix("']")?
        .split_once("['")
        .filter(|(base, _)| !base.is_empty())
}

/// Validates a `fieldRef`, which must name one of the `allowed` pod fields or a single label or
/// annotation.
pub fn validate_field_ref(source: &FieldValue<'_>, allowed: &[&str], errors: &mut Errors) {
    let version = source.get("apiVersion");
    let path = source.get("fieldPath");
    if !version.check_required(errors) || !path.check_required(errors) {
        return;
    }
    if version.text() != "v1" {
        let detail = format!(
            "error converting fieldPath: unsupported pod version: {}",
            version.text()
        );
        return path.invalid(errors, detail);
    }
    match split_subscript(path.text()) {
        Some(("metadata.annotations", key)) => {
            names::qualified_name(&key.to_lowercase())
                .into_iter()
                .for_each(|detail| errors.invalid(&source.path, key, detail));
        }
        Some(("metadata.labels", key)) => {
            names::qualified_name(key)
                .into_iter()
                .for_each(|detail| errors.invalid(&source.path, key, detail));
        }
        Some((base, _)) => path.invalid(
            errors,
            format!("error converting fieldPath: field label does not support subscript: {base}"),
        ),
        // This is the old name of `spec.nodeName`.
        None if path.text() == "spec.host" && allowed.contains(&"spec.nodeName") => {}
        None if !KNOWN_FIELD_PATHS.contains(&path.text()) => {
            path.invalid(
                errors,
                format!(
                    "error converting fieldPath: field label not supported: {}",
                    path.text()
                ),
            );
        }
        None if !allowed.contains(&path.text()) => path.unsupported(errors, allowed),
        None => {}
    }
}

const RESOURCE_FIELD_PATHS: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const BYTE_DIVISORS: &[&str] = &[
    "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
];

/// Validates a `resourceFieldRef`. In a volume, `containerName` is required.
pub fn validate_resource_field_ref(source: &FieldValue<'_>, in_volume: bool, errors: &mut Errors) {
    let resource = source.get("resource");
    let name = resource.text();
    let is_huge_pages =
        name.starts_with("requests.hugepages-") || name.starts_with("limits.hugepages-");
    if (in_volume && !source.get("containerName").check_required(errors))
        || !resource.check_required(errors)
    {
        // `check_required` has already reported the error.
    } else if !RESOURCE_FIELD_PATHS.contains(&name) && !is_huge_pages {
        resource.unsupported(errors, RESOURCE_FIELD_PATHS);
    }
    let divisor = source.get("divisor");
    if divisor.quantity().is_none_or(|q| q.is_zero()) {
        return;
    }
    let (allowed, kind) = match name.split_once('.').map_or("", |(_, r)| r) {
        "cpu" => (&["1m", "1"][..], "cpu"),
        "memory" => (BYTE_DIVISORS, "memory"),
        "ephemeral-storage" => (BYTE_DIVISORS, "local ephemeral storage"),
        _ if is_huge_pages => (BYTE_DIVISORS, "hugepages"),
        _ => return,
    };
    if !allowed.contains(&divisor.text()) {
        let supported = if kind == "cpu" {
            "1m and 1".into()
        } else {
            BYTE_DIVISORS.join(", ")
        };
        errors.invalid(
            &divisor.path,
            name,
            format!("only divisor's values {supported} are supported with the {kind} resource"),
        );
    }
}
