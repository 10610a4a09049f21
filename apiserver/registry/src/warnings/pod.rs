//! Warnings about pod specs, in Pods and in pod templates.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::storage::{warn_fractional_bytes, warn_fractional_resources, warn_volume_source};
use super::{
    find_duplicates, node_label_deprecation, warn_deprecated_labels_in_term, warn_ipv4_mapped,
};
use crate::json::{abbreviate, go_quote, map_at};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::security::{
    APP_ARMOR_ANNOTATION_PREFIX, SECCOMP_ANNOTATION_PREFIX, SECCOMP_POD_ANNOTATION,
};

/// A volume's files and a pod's ports are compared pairwise, so only this many are checked.
const MAX_COMPARED_ITEMS: usize = 256;
/// Overlapping paths are no longer reported after this many warnings, which is already more than
/// fit in a response.
const MAX_WARNINGS: usize = 100;
/// Maximum length of the name of a Secret or ConfigMap in a warning.
const MAX_NAME_BYTES: usize = 253;
const NULL_SELECTOR_MSG: &str = "a null labelSelector results in matching no pod";
/// Annotations that no longer have any effect.
const DEPRECATED_ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];

/// Adds the warnings about a pod spec and its metadata. `prefix` is the path of their parent with a
/// trailing dot, or empty for a Pod.
pub(super) fn warn_pod_spec(
    meta: &Value,
    spec: &FieldValue<'_>,
    prefix: &str,
    warnings: &mut Vec<String>,
) {
    warn_scheduling_constraints(spec, warnings);
    warn_deprecated_annotations(meta, spec, prefix, warnings);
    for volume in spec.get("volumes").items() {
        warn_volume_source(&volume, warnings);
        let pvc_spec = volume
            .get("ephemeral")
            .get("volumeClaimTemplate")
            .get("spec");
        warn_fractional_resources(&pvc_spec.get("resources"), &["storage"], warnings);
        warn_overlapping_paths(&volume, warnings);
    }
    for ip in find_duplicates(spec.get("hostAliases").items().map(|a| a.get("ip"))) {
        warnings.push(format!("{}: duplicate ip {}", ip.path, go_quote(ip.text())));
    }
    spec.get("dnsConfig")
        .get("nameservers")
        .items()
        .for_each(|ip| warn_ipv4_mapped(&ip, warnings));
    spec.get("hostAliases")
        .items()
        .for_each(|alias| warn_ipv4_mapped(&alias.get("ip"), warnings));
    let secrets = || spec.get("imagePullSecrets").items().map(|s| s.get("name"));
    for name in find_duplicates(secrets())
        .iter()
        .filter(|n| !n.text().is_empty())
    {
        warnings.push(format!(
            "{}: duplicate name {}",
            name.path,
            go_quote(name.text())
        ));
    }
    for name in secrets().filter(|n| n.text().is_empty()) {
        warnings.push(format!("{}: invalid empty name \"\"", name.path));
    }
    for name in ["memory", "ephemeral-storage"] {
        warn_fractional_bytes(&spec.get("overhead"), name, warnings);
    }
    for container in ["initContainers", "containers", "ephemeralContainers"]
        .iter()
        .flat_map(|l| spec.get(l).items())
    {
        warn_fractional_resources(
            &container.get("resources"),
            &["memory", "ephemeral-storage"],
            warnings,
        );
        warn_duplicate_env_vars(&container, warnings);
    }
    if spec
        .get("terminationGracePeriodSeconds")
        .int()
        .is_some_and(|n| n < 0)
    {
        let detail = "must be >= 0; negative values are invalid and will be treated as 1";
        warnings.push(format!(
            "{}: {detail}",
            spec.path.child("terminationGracePeriodSeconds")
        ));
    }
    warn_duplicate_ports(spec, warnings);
}

fn warn_scheduling_constraints(spec: &FieldValue<'_>, warnings: &mut Vec<String>) {
    for (key, entry) in spec.get("nodeSelector").entries() {
        warnings
            .extend(node_label_deprecation(key).map(|detail| format!("{}: {detail}", entry.path)));
    }
    let node_affinity = spec.get("affinity").get("nodeAffinity");
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    node_affinity
        .get(required)
        .get("nodeSelectorTerms")
        .items()
        .for_each(|term| warn_deprecated_labels_in_term(&term, warnings));
    node_affinity
        .get(preferred)
        .items()
        .for_each(|term| warn_deprecated_labels_in_term(&term.get("preference"), warnings));
    for constraint in spec.get("topologySpreadConstraints").items() {
        let key = constraint.get("topologyKey");
        warnings.extend(
            node_label_deprecation(key.text())
                .map(|detail| format!("{}: {} is {detail}", key.path, key.text())),
        );
        warn_null_selector(&constraint, warnings);
    }
    for pod_affinity in ["podAffinity", "podAntiAffinity"].map(|k| spec.get("affinity").get(k)) {
        pod_affinity
            .get(required)
            .items()
            .for_each(|term| warn_null_selector(&term, warnings));
        pod_affinity
            .get(preferred)
            .items()
            .for_each(|term| warn_null_selector(&term.get("podAffinityTerm"), warnings));
    }
}

fn warn_null_selector(parent: &FieldValue<'_>, warnings: &mut Vec<String>) {
    if !parent.get("labelSelector").is_set() {
        warnings.push(format!(
            "{}: {NULL_SELECTOR_MSG}",
            parent.path.child("labelSelector")
        ));
    }
}

fn warn_deprecated_annotations(
    meta: &Value,
    spec: &FieldValue<'_>,
    prefix: &str,
    warnings: &mut Vec<String>,
) {
    let Some(annotation_map) = map_at(meta, &["annotations"]) else {
        return;
    };
    let mut warn = |key: &str, detail: &str| {
        warnings.push(format!("{prefix}metadata.annotations[{key}]: {detail}"))
    };
    for (key, detail) in DEPRECATED_ANNOTATIONS
        .iter()
        .filter(|(key, _)| annotation_map.contains_key(*key))
    {
        warn(key, detail);
    }
    let seccomp_detail = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    let lacks =
        |parent: &FieldValue<'_>, field: &str| !parent.get("securityContext").get(field).is_set();
    if annotation_map.contains_key(SECCOMP_POD_ANNOTATION) && lacks(spec, "seccompProfile") {
        warn(SECCOMP_POD_ANNOTATION, seccomp_detail);
    }
    for container in ["initContainers", "containers"]
        .iter()
        .flat_map(|l| spec.get(l).items())
    {
        let name = container.get("name").text();
        let seccomp_key = format!("{SECCOMP_ANNOTATION_PREFIX}{name}");
        let app_armor_key = format!("{APP_ARMOR_ANNOTATION_PREFIX}{name}");
        if annotation_map.contains_key(&seccomp_key) && lacks(&container, "seccompProfile") {
            warn(&seccomp_key, seccomp_detail);
        }
        // In a Pod, the annotation has already been copied to the field.
        if annotation_map.contains_key(&app_armor_key)
            && (prefix.is_empty() || lacks(&container, "appArmorProfile"))
        {
            warn(
                &app_armor_key,
                "deprecated since v1.30; use the \"appArmorProfile\" field instead",
            );
        }
    }
}

/// Warns about an environment variable that is defined twice, unless the second value expands the
/// first.
fn warn_duplicate_env_vars(container: &FieldValue<'_>, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for item in container
        .get("env")
        .items()
        .filter(|item| !seen.insert(item.get("name").text()))
    {
        let name = item.get("name");
        let self_reference = format!("$({})", name.text());
        let value = item.get("value").text();
        if item.get("valueFrom").is_set()
            || value == self_reference
            || !value.contains(&self_reference)
        {
            let detail = format!(
                "hides previous definition of {}, which may be dropped when using apply",
                go_quote(name.text())
            );
            warnings.push(format!("{}: {detail}", item.path));
        }
    }
}

/// Warns about file paths in a volume that are equal, or where one would have to be a directory
/// that contains the other.
fn warn_overlapping_paths(volume: &FieldValue<'_>, warnings: &mut Vec<String>) {
    let name = go_quote(volume.get("name").text());
    for (kind, field, name_field) in [
        ("ConfigMap", "configMap", "name"),
        ("Secret", "secret", "secretName"),
        ("DownwardAPI", "downwardAPI", ""),
    ] {
        let source = volume.get(field);
        let description = if name_field.is_empty() {
            kind.into()
        } else {
            format!(
                "{kind} {}",
                go_quote(&abbreviate(source.get(name_field).text(), MAX_NAME_BYTES))
            )
        };
        let mut files: Vec<(&str, String)> = Vec::new();
        for item in source.get("items").items() {
            add_path_and_warn_overlaps(
                &format!("volume {name} ({description})"),
                &mut files,
                item.get("path").text(),
                String::new(),
                warnings,
            );
        }
    }
    let mut files = Vec::new();
    let label = format!("volume {name} (Projected)");
    for source in volume.get("projected").get("sources").items() {
        for (kind, field) in [
            ("Secret", "secret"),
            ("ConfigMap", "configMap"),
            ("DownwardAPI", "downwardAPI"),
        ] {
            let projection = source.get(field);
            let origin = if kind == "DownwardAPI" {
                kind.into()
            } else {
                format!(
                    "{kind} {}",
                    go_quote(&abbreviate(projection.get("name").text(), MAX_NAME_BYTES))
                )
            };
            for item in projection.get("items").items() {
                add_path_and_warn_overlaps(
                    &label,
                    &mut files,
                    item.get("path").text(),
                    format!(" ({origin})"),
                    warnings,
                );
            }
        }
        for (kind, field, path) in [
            ("ServiceAccountToken", "serviceAccountToken", "path"),
            ("ClusterTrustBundle", "clusterTrustBundle", "path"),
            (
                "PodCertificate chain",
                "podCertificate",
                "certificateChainPath",
            ),
            ("PodCertificate key", "podCertificate", "keyPath"),
            (
                "PodCertificate credential bundle",
                "podCertificate",
                "credentialBundlePath",
            ),
        ] {
            add_path_and_warn_overlaps(
                &label,
                &mut files,
                source.get(field).get(path).text(),
                format!(" ({kind})"),
                warnings,
            );
        }
    }
}

fn add_path_and_warn_overlaps<'a>(
    label: &str,
    files: &mut Vec<(&'a str, String)>,
    path: &'a str,
    origin: String,
    warnings: &mut Vec<String>,
) {
    if path.is_empty() || files.len() >= MAX_COMPARED_ITEMS || warnings.len() >= MAX_WARNINGS {
        return;
    }
    let is_within =
        |a: &str, b: &str| a == b || a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
    for (other, other_origin) in files
        .iter()
        .filter(|(other, _)| is_within(path, other) || is_within(other, path))
    {
        warnings.push(format!(
            "{label}: overlapping paths: {}{origin} with {}{other_origin}",
            go_quote(path),
            go_quote(other)
        ));
    }
    files.push((path, origin));
}

/// Warns about duplicate ports and port names among containers that run at the same time.
fn warn_duplicate_ports(spec: &FieldValue<'_>, warnings: &mut Vec<String>) {
    let sidecars = spec
        .get("initContainers")
        .items()
        .filter(|c| c.get("restartPolicy").text() == "Always");
    let mut seen: Vec<FieldValue<'_>> = Vec::new();
    for port in sidecars
        .chain(spec.get("containers").items())
        .flat_map(|c| c.get("ports").items())
        .take(MAX_COMPARED_ITEMS)
    {
        let name = port.get("name").text();
        let is_same_port = |other: &&FieldValue<'_>| {
            ["containerPort", "protocol"]
                .iter()
                .all(|f| other.value.get(f) == port.value.get(f))
        };
        let same_name = seen.iter().find(|o| {
            !name.is_empty()
                && o.get("name").text() == name
                && container_path(o) != container_path(&port)
        });
        if let Some(other) = same_name {
            warnings.push(format!(
                "{}: duplicate port name {} with {other}, services and probes that select ports \
                 by name will use {other}",
                port.path,
                go_quote(name),
                other = other.path
            ));
        }
        let conflict = seen
            .iter()
            .filter(is_same_port)
            .find_map(|other| Some((port_conflict(&port, other)?, other)));
        if let Some((conflict_kind, other)) = conflict {
            warnings.push(format!(
                "{}: {conflict_kind} port definition with {}",
                port.path, other.path
            ));
        }
        seen.push(port);
    }
}

fn container_path(port: &FieldValue<'_>) -> String {
    port.path
        .to_string()
        .split(".ports")
        .next()
        .unwrap_or_default()
        .to_string()
}

/// Classifies the conflict between two definitions of the same container port, or returns `None` if
/// they are compatible.
fn port_conflict(a: &FieldValue<'_>, b: &FieldValue<'_>) -> Option<&'static str> {
    let host_port = a.get("hostPort").int().unwrap_or(0);
    let other_host_port = b.get("hostPort").int().unwrap_or(0);
    let ip = a.get("hostIP").text();
    let other_ip = b.get("hostIP").text();
    match (host_port, other_host_port) {
        (0, 0) => Some("duplicate"),
        (0, _) | (_, 0) => Some("overlapping"),
        (x, y) if x != y => None,
        _ if ip == other_ip => Some("duplicate"),
        _ if ip.is_empty() || other_ip.is_empty() => Some("dangerously ambiguous"),
        _ => None,
    }
}
