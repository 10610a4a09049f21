//! Pod specs, in pods and in templates.

use std::collections::BTreeSet;

use serde_json::Value;

use super::storage::{fraction, fractional, old_source};
use super::{ipv4_mapped, old_label, old_labels_in_term, repeated};
use crate::val::{abbreviate, go_quote, map_at};
use crate::validate::part::Part;
use crate::validate::pod::security::{APP_ARMOR, SECCOMP_CONTAINER, SECCOMP_POD};

/// Files of a volume and ports of a pod are compared in pairs, so only this many are checked.
const MAX_COMPARED: usize = 256;
/// No overlapping paths are reported beyond this many warnings, which is more than a response has room for.
const MAX_WARNINGS: usize = 100;
/// Maximum length of the name of a Secret or ConfigMap in a warning.
const MAX_NAME_BYTES: usize = 253;
const NO_SELECTOR: &str = "a null labelSelector results in matching no pod";
/// Annotations that do nothing any more.
const OLD_ANNOTATIONS: &[(&str, &str)] = &[
    ("scheduler.alpha.kubernetes.io/critical-pod", "non-functional in v1.16+; use the \"priorityClassName\" field instead"),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
];

/// A spec and the metadata beside it. `prefix`: the path of both, with a dot.
pub(super) fn spec(meta: &Value, spec: &Part<'_>, prefix: &str, w: &mut Vec<String>) {
    placement(spec, w);
    annotations(meta, spec, prefix, w);
    for volume in spec.get("volumes").items() {
        old_source(&volume, w);
        let claim = volume.get("ephemeral").get("volumeClaimTemplate").get("spec");
        fractional(&claim.get("resources"), &["storage"], w);
        overlapping_files(&volume, w);
    }
    for ip in repeated(spec.get("hostAliases").items().map(|a| a.get("ip"))) {
        w.push(format!("{}: duplicate ip {}", ip.path, go_quote(ip.text())));
    }
    spec.get("dnsConfig").get("nameservers").items().for_each(|ip| ipv4_mapped(&ip, w));
    spec.get("hostAliases").items().for_each(|alias| ipv4_mapped(&alias.get("ip"), w));
    let secrets = || spec.get("imagePullSecrets").items().map(|s| s.get("name"));
    for name in repeated(secrets()).iter().filter(|n| !n.text().is_empty()) {
        w.push(format!("{}: duplicate name {}", name.path, go_quote(name.text())));
    }
    for name in secrets().filter(|n| n.text().is_empty()) {
        w.push(format!("{}: invalid empty name \"\"", name.path));
    }
    for name in ["memory", "ephemeral-storage"] {
        fraction(&spec.get("overhead"), name, w);
    }
    for c in ["initContainers", "containers", "ephemeralContainers"].iter().flat_map(|l| spec.get(l).items()) {
        fractional(&c.get("resources"), &["memory", "ephemeral-storage"], w);
        hidden_variables(&c, w);
    }
    if spec.get("terminationGracePeriodSeconds").int().is_some_and(|n| n < 0) {
        let why = "must be >= 0; negative values are invalid and will be treated as 1";
        w.push(format!("{}: {why}", spec.path.child("terminationGracePeriodSeconds")));
    }
    same_ports(spec, w);
}

fn placement(spec: &Part<'_>, w: &mut Vec<String>) {
    for (key, at) in spec.get("nodeSelector").entries() {
        w.extend(old_label(key).map(|why| format!("{}: {why}", at.path)));
    }
    let node = spec.get("affinity").get("nodeAffinity");
    let (required, preferred) = ("requiredDuringSchedulingIgnoredDuringExecution", "preferredDuringSchedulingIgnoredDuringExecution");
    node.get(required).get("nodeSelectorTerms").items().for_each(|t| old_labels_in_term(&t, w));
    node.get(preferred).items().for_each(|t| old_labels_in_term(&t.get("preference"), w));
    for c in spec.get("topologySpreadConstraints").items() {
        let key = c.get("topologyKey");
        w.extend(old_label(key.text()).map(|why| format!("{}: {} is {why}", key.path, key.text())));
        without_selector(&c, w);
    }
    for kind in ["podAffinity", "podAntiAffinity"].map(|k| spec.get("affinity").get(k)) {
        kind.get(required).items().for_each(|t| without_selector(&t, w));
        kind.get(preferred).items().for_each(|t| without_selector(&t.get("podAffinityTerm"), w));
    }
}

fn without_selector(of: &Part<'_>, w: &mut Vec<String>) {
    if !of.get("labelSelector").is_set() {
        w.push(format!("{}: {NO_SELECTOR}", of.path.child("labelSelector")));
    }
}

fn annotations(meta: &Value, spec: &Part<'_>, prefix: &str, w: &mut Vec<String>) {
    let Some(all) = map_at(meta, &["annotations"]) else { return };
    let mut say = |key: &str, why: &str| w.push(format!("{prefix}metadata.annotations[{key}]: {why}"));
    for (key, why) in OLD_ANNOTATIONS.iter().filter(|(key, _)| all.contains_key(*key)) {
        say(key, why);
    }
    let seccomp = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    let lacks = |of: &Part<'_>, field: &str| !of.get("securityContext").get(field).is_set();
    if all.contains_key(SECCOMP_POD) && lacks(spec, "seccompProfile") {
        say(SECCOMP_POD, seccomp);
    }
    for c in ["initContainers", "containers"].iter().flat_map(|l| spec.get(l).items()) {
        let name = c.get("name").text();
        let (old_seccomp, old_armor) = (format!("{SECCOMP_CONTAINER}{name}"), format!("{APP_ARMOR}{name}"));
        if all.contains_key(&old_seccomp) && lacks(&c, "seccompProfile") {
            say(&old_seccomp, seccomp);
        }
        if all.contains_key(&old_armor) && lacks(&c, "appArmorProfile") {
            say(&old_armor, "deprecated since v1.30; use the \"appArmorProfile\" field instead");
        }
    }
}

/// A variable that is there twice, unless the second value builds on the first.
fn hidden_variables(c: &Part<'_>, w: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for item in c.get("env").items().filter(|item| !seen.insert(item.get("name").text())) {
        let name = item.get("name");
        let own = format!("$({})", name.text());
        let value = item.get("value").text();
        if item.get("valueFrom").is_set() || value == own || !value.contains(&own) {
            let why = format!("hides previous definition of {}, which may be dropped when using apply", go_quote(name.text()));
            w.push(format!("{}: {why}", item.path));
        }
    }
}

/// Files of a volume of which one would have to be a folder.
fn overlapping_files(volume: &Part<'_>, w: &mut Vec<String>) {
    let name = go_quote(volume.get("name").text());
    for (kind, field, named) in [("ConfigMap", "configMap", "name"), ("Secret", "secret", "secretName"), ("DownwardAPI", "downwardAPI", "")]
    {
        let source = volume.get(field);
        let shown = if named.is_empty() {
            kind.into()
        } else {
            format!("{kind} {}", go_quote(&abbreviate(source.get(named).text(), MAX_NAME_BYTES)))
        };
        let mut files: Vec<(&str, String)> = Vec::new();
        for item in source.get("items").items() {
            add_file(&format!("volume {name} ({shown})"), &mut files, item.get("path").text(), String::new(), w);
        }
    }
    let mut files = Vec::new();
    let label = format!("volume {name} (Projected)");
    for source in volume.get("projected").get("sources").items() {
        for (kind, field) in [("Secret", "secret"), ("ConfigMap", "configMap"), ("DownwardAPI", "downwardAPI")] {
            let part = source.get(field);
            let of = if kind == "DownwardAPI" {
                kind.into()
            } else {
                format!("{kind} {}", go_quote(&abbreviate(part.get("name").text(), MAX_NAME_BYTES)))
            };
            for item in part.get("items").items() {
                add_file(&label, &mut files, item.get("path").text(), format!(" ({of})"), w);
            }
        }
        for (kind, field) in [("ServiceAccountToken", "serviceAccountToken"), ("ClusterTrustBundle", "clusterTrustBundle")] {
            add_file(&label, &mut files, source.get(field).get("path").text(), format!(" ({kind})"), w);
        }
    }
}

fn add_file<'a>(label: &str, files: &mut Vec<(&'a str, String)>, path: &'a str, of: String, w: &mut Vec<String>) {
    if path.is_empty() || files.len() >= MAX_COMPARED || w.len() >= MAX_WARNINGS {
        return;
    }
    let inside = |a: &str, b: &str| a == b || a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
    for (other, other_of) in files.iter().filter(|(other, _)| inside(path, other) || inside(other, path)) {
        w.push(format!("{label}: overlapping paths: {}{of} with {}{other_of}", go_quote(path), go_quote(other)));
    }
    files.push((path, of));
}

/// Ports of containers that run side by side and are defined twice.
fn same_ports(spec: &Part<'_>, w: &mut Vec<String>) {
    let sidecars = spec.get("initContainers").items().filter(|c| c.get("restartPolicy").text() == "Always");
    let mut seen: Vec<Part<'_>> = Vec::new();
    for port in sidecars.chain(spec.get("containers").items()).flat_map(|c| c.get("ports").items()).take(MAX_COMPARED) {
        let name = port.get("name").text();
        let same = |other: &&Part<'_>| ["containerPort", "protocol"].iter().all(|f| other.v.get(f) == port.v.get(f));
        let namesake = seen.iter().find(|o| !name.is_empty() && o.get("name").text() == name && container(o) != container(&port));
        if let Some(other) = namesake {
            w.push(format!(
                "{}: duplicate port name {} with {other}, services and probes that select ports by name will use {other}",
                port.path,
                go_quote(name),
                other = other.path
            ));
        }
        let clash = seen.iter().filter(same).find_map(|other| Some((clash(&port, other)?, other)));
        if let Some((how, other)) = clash {
            w.push(format!("{}: {how} port definition with {}", port.path, other.path));
        }
        seen.push(port);
    }
}

fn container(port: &Part<'_>) -> String {
    port.path.to_string().split(".ports").next().unwrap_or_default().to_string()
}

/// How two definitions of one port get in each other's way, if they do.
fn clash(a: &Part<'_>, b: &Part<'_>) -> Option<&'static str> {
    let (host, other) = (a.get("hostPort").int().unwrap_or(0), b.get("hostPort").int().unwrap_or(0));
    let (ip, other_ip) = (a.get("hostIP").text(), b.get("hostIP").text());
    match (host, other) {
        (0, 0) => Some("duplicate"),
        (0, _) | (_, 0) => Some("overlapping"),
        (x, y) if x != y => None,
        _ if ip == other_ip => Some("duplicate"),
        _ if ip.is_empty() || other_ip.is_empty() => Some("dangerously ambiguous"),
        _ => None,
    }
}
