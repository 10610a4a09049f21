//! Validation of pod specs, in Pods and in pod templates (`pkg/apis/core/validation`).
//!
//! - `volumes`: volume names and sources.
//! - `certificates`: the sources of projected volumes that hold certificates.
//! - `containers`: regular, init and ephemeral containers, with their ports and images.
//! - `env`: environment variables and the objects that they reference.
//! - `mounts`: volume mounts and volume devices.
//! - `paths`: file paths, which must stay inside their volume.
//! - `handlers`: probes and lifecycle hooks.
//! - `resources`: container and pod-level requests and limits.
//! - `affinity`: node selectors, affinities, tolerations and topology spread constraints.
//! - `formats`, `windows`: the rules that a stored template may violate.
//! - `security`: security contexts, sysctls and OS-specific restrictions.

pub mod affinity;
mod certificates;
pub mod containers;
pub mod env;
pub(crate) mod formats;
pub mod handlers;
pub mod mounts;
mod paths;
pub mod resources;
pub mod security;
pub mod volumes;
mod windows;

use std::collections::BTreeSet;

use kontiki_tree::{Text, Value};

use super::field_value::FieldValue;
use super::names::{self, NameRule};
use crate::field::{Errors, Path};
use crate::json::{is_semantically_empty, map_at};

/// The object that a pod spec belongs to: a Pod or a template.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpecOwner<'a> {
    /// False for a template, in which some fields stay empty until a pod is created from it.
    pub is_pod: bool,
    /// Empty if the name is not known.
    pub pod_name: &'a str,
}

/// The names that a pod spec declares and its containers can reference.
pub struct DeclaredNames<'a> {
    /// The volumes that passed validation, by name.
    pub volumes: std::collections::BTreeMap<&'a str, &'a Value>,
    /// The names in `spec.resourceClaims`.
    pub resource_claims: BTreeSet<&'a str>,
}

pub fn validate_pod_spec(spec: &FieldValue<'_>, owner: SpecOwner<'_>, errors: &mut Errors) {
    if !spec.get("terminationGracePeriodSeconds").is_set() {
        spec.get("terminationGracePeriodSeconds")
            .required(errors, "");
    }
    let claims = spec.get("resourceClaims");
    let names = DeclaredNames {
        volumes: volumes::validate_volumes(&spec.get("volumes"), owner, errors),
        resource_claims: claims
            .items()
            .map(|container| container.get("name").text())
            .filter(|n| !n.is_empty())
            .collect(),
    };
    validate_resource_claims(&claims, errors);
    containers::validate_containers(spec, &names, owner, errors);
    resources::validate_pod_resources(spec, errors);
    spec.get("restartPolicy")
        .check_one_of(errors, &["Always", "OnFailure", "Never"]);
    spec.get("dnsPolicy").check_one_of(
        errors,
        &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"],
    );
    super::meta::validate_labels(
        spec.get("nodeSelector").value,
        &spec.path.child("nodeSelector"),
        errors,
    );
    security::validate_pod_security_context(spec, errors);
    affinity::validate_affinity(&spec.get("affinity"), errors);
    validate_dns_config(spec, errors);
    validate_hostname_override(spec, errors);
    for gate in spec.get("readinessGates").items() {
        gate.get("conditionType")
            .check_format(errors, names::qualified_name);
    }
    validate_scheduling_gates(&spec.get("schedulingGates"), errors);
    affinity::validate_topology_spread_constraints(&spec.get("topologySpreadConstraints"), errors);
    security::validate_host_users(spec, errors);
    for (field, rule) in [
        ("serviceAccountName", NameRule::Subdomain),
        ("nodeName", NameRule::Subdomain),
        ("hostname", NameRule::Label),
        ("subdomain", NameRule::Label),
        ("priorityClassName", NameRule::Subdomain),
    ] {
        let value = spec.get(field);
        if !value.text().is_empty() {
            rule.check(value.text(), false)
                .into_iter()
                .for_each(|detail| value.invalid(errors, detail));
        }
    }
    spec.get("activeDeadlineSeconds")
        .check_range(errors, 1, i64::from(i32::MAX));
    affinity::validate_tolerations(&spec.get("tolerations"), errors);
    validate_host_aliases(&spec.get("hostAliases"), errors);
    if spec.get("runtimeClassName").is_set() {
        spec.get("runtimeClassName")
            .check_format(errors, names::dns1123_subdomain);
    }
    spec.get("preemptionPolicy")
        .check_one_of_if_set(errors, &["PreemptLowerPriority", "Never"]);
    resources::validate_overhead(&spec.get("overhead"), errors);
    security::validate_os(spec, errors);
}

/// Validates a pod template. The workload's own validation checks that its selector matches the
/// labels.
pub fn validate_pod_template_spec(template: &FieldValue<'_>, errors: &mut Errors) {
    let meta = &template.value["metadata"];
    // Upstream leaves `metadata` out of these two paths.
    super::meta::validate_labels(&meta["labels"], &template.path.child("labels"), errors);
    super::meta::validate_annotations(
        &meta["annotations"],
        &template.path.child("annotations"),
        errors,
    );
    let pod_spec = template.get("spec");
    validate_pod_annotations(meta, &pod_spec, &template.path.child("annotations"), errors);
    validate_pod_spec(&pod_spec, SpecOwner::default(), errors);
    security::validate_annotations_match_fields(meta, &pod_spec, errors);
    if !pod_spec.get("ephemeralContainers").list().is_empty() {
        pod_spec
            .get("ephemeralContainers")
            .forbidden(errors, "ephemeral containers not allowed in pod template");
    }
}

/// The kernel's limit for a host name.
const MAX_HOSTNAME_BYTES: usize = 64;

/// Validates `hostnameOverride`, and rejects it together with the fields that exclude it.
fn validate_hostname_override(spec: &FieldValue<'_>, errors: &mut Errors) {
    let name = spec.get("hostnameOverride");
    if !name.is_set() {
        return;
    }
    for field in ["setHostnameAsFQDN", "hostNetwork"]
        .into_iter()
        .filter(|field| spec.get(field).is_true())
    {
        name.forbidden(
            errors,
            &format!("may not be specified when {field} is true"),
        );
    }
    if name.text().len() > MAX_HOSTNAME_BYTES {
        errors.too_long(&name.path, MAX_HOSTNAME_BYTES);
    }
    name.check_format(errors, names::dns1123_subdomain);
}

/// Marks a mirror pod: the API object of a static pod that a node runs on its own.
pub const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";
const DELETION_COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Validates the annotations that have a special meaning for pods.
pub fn validate_pod_annotations(
    meta: &Value,
    spec: &FieldValue<'_>,
    path: &Path,
    errors: &mut Errors,
) {
    let Some(annotation_map) = map_at(meta, &["annotations"]) else {
        return;
    };
    if let Some(value) = annotation_map
        .get(MIRROR_POD_ANNOTATION)
        .filter(|_| spec.get("nodeName").text().is_empty())
    {
        errors.invalid(
            &path.key(MIRROR_POD_ANNOTATION),
            value.clone(),
            "must set spec.nodeName if mirror pod annotation is set",
        );
    }
    if let Some(cost) = annotation_map.get(DELETION_COST_ANNOTATION) {
        let text = cost.as_str().unwrap_or("");
        let is_canonical = text == "0" || !text.starts_with(['+', '0']);
        if !is_canonical || text.parse::<i32>().is_err() {
            errors.invalid(
                &path.key(DELETION_COST_ANNOTATION),
                text,
                "must be a 32bit integer",
            );
        }
    }
    security::validate_profile_annotations(annotation_map, spec, path, errors);
}

/// Validates the constraints that apply to a Pod but not to a template.
pub fn validate_pod_only_fields(pod: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(pod, "spec");
    if spec.get("serviceAccountName").text().is_empty() {
        for volume in spec.get("volumes").items() {
            for source in volume
                .get("projected")
                .get("sources")
                .items()
                .filter(|s| s.get("serviceAccountToken").is_set())
            {
                source.get("serviceAccountToken").forbidden(
                    errors,
                    "must not be specified when serviceAccountName is not set",
                );
            }
        }
    }
    for list in ["containers", "initContainers"] {
        spec.get(list)
            .items()
            .for_each(|container| containers::validate_image_is_trimmed(&container, errors));
    }
}

fn validate_scheduling_gates(gates: &FieldValue<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for gate in gates.items() {
        let name = gate.get("name").text();
        for detail in names::qualified_name(name) {
            errors.invalid(&gate.path, name, detail);
        }
        if !seen.insert(name) {
            errors.duplicate(&gate.path, name);
        }
    }
}

fn validate_resource_claims(claims: &FieldValue<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.get("name");
        if name.check_required(errors) && !seen.insert(name.text()) {
            name.duplicate(errors);
        } else {
            name.check_format_if_set(errors, names::dns1123_label);
        }
        let claim_name = claim.get("resourceClaimName");
        let template_name = claim.get("resourceClaimTemplateName");
        match (claim_name.is_set(), template_name.is_set()) {
            (true, true) => claim.invalid(
                errors,
                "at most one of `resourceClaimName` or \
                `resourceClaimTemplateName` may be specified",
            ),
            (false, false) => claim.invalid(
                errors,
                "must specify one of: `resourceClaimName`, \
                `resourceClaimTemplateName`",
            ),
            _ => {}
        }
        for value in [claim_name, template_name].iter().filter(|p| p.is_set()) {
            value.check_format(errors, names::dns1123_subdomain);
        }
    }
}

fn validate_host_aliases(aliases: &FieldValue<'_>, errors: &mut Errors) {
    for alias in aliases.items() {
        super::net::validate_ip(&alias.get("ip"), errors);
        alias
            .get("hostnames")
            .items()
            .for_each(|hostname| hostname.check_format(errors, names::dns1123_subdomain));
    }
}

/// Limits of the libc resolver.
const MAX_DNS_NAMESERVERS: usize = 3;
const MAX_DNS_SEARCH_PATHS: usize = 32;
const MAX_DNS_SEARCH_LIST_CHARS: usize = 2048;

fn validate_dns_config(spec: &FieldValue<'_>, errors: &mut Errors) {
    let config = spec.get("dnsConfig");
    let nameservers = config.get("nameservers");
    if spec.get("dnsPolicy").text() == "None" {
        if !config.is_set() {
            return config.required(errors, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if nameservers.list().is_empty() {
            return nameservers.required(
                errors,
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
            );
        }
    }
    if nameservers.list().len() > MAX_DNS_NAMESERVERS {
        nameservers.invalid(
            errors,
            format!("must not have more than {MAX_DNS_NAMESERVERS} nameservers"),
        );
    }
    nameservers
        .items()
        .for_each(|s| super::net::validate_ip(&s, errors));
    let searches = config.get("searches");
    if searches.list().len() > MAX_DNS_SEARCH_PATHS {
        searches.invalid(
            errors,
            format!("must not have more than {MAX_DNS_SEARCH_PATHS} search paths"),
        );
    }
    let search_list_len: usize = searches.items().map(|s| s.text().len() + 1).sum();
    if search_list_len > MAX_DNS_SEARCH_LIST_CHARS + 1 {
        searches.invalid(
            errors,
            format!(
                "must not have more than {MAX_DNS_SEARCH_LIST_CHARS} \
            characters (including spaces) in the search list"
            ),
        );
    }
    for search in searches.items().filter(|s| s.text() != ".") {
        let name = search.text().strip_suffix('.').unwrap_or(search.text());
        for detail in names::dns1123_subdomain_with_underscore(name) {
            errors.invalid(&search.path, name, detail);
        }
    }
    for option in config
        .get("options")
        .items()
        .filter(|o| o.get("name").text().is_empty())
    {
        option.required(errors, "must not be empty");
    }
}

/// Appends a `-path: old` and a `+path: new` line to `out` for each field that differs. Used in
/// error messages.
pub fn write_diff(path: &str, new: &Value, old: &Value, out: &mut String) {
    match (new, old) {
        _ if crate::json::semantic_eq(new, old) => {}
        (Value::Object(n), Value::Object(o)) => {
            let keys: BTreeSet<&Text> = n.keys().chain(o.keys()).collect();
            for key in keys {
                write_diff(
                    &format!("{path}.{key}"),
                    n.get(key).unwrap_or(&Value::Null),
                    o.get(key).unwrap_or(&Value::Null),
                    out,
                );
            }
        }
        (Value::Array(n), Value::Array(o)) if n.len() == o.len() => {
            for (i, (n, o)) in n.iter().zip(o).enumerate() {
                write_diff(&format!("{path}[{i}]"), n, o, out);
            }
        }
        _ => {
            let format_value = |v: &Value| {
                v.as_str()
                    .map_or_else(|| v.to_string(), crate::json::go_quote)
            };
            out.push_str(&format!(
                "-{path}: {}\n+{path}: {}\n",
                format_value(old),
                format_value(new)
            ));
        }
    }
}

/// Returns whether the pod spec has any scheduling gates.
pub fn is_gated(spec: &Value) -> bool {
    !is_semantically_empty(&spec["schedulingGates"])
}
