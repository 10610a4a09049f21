//! Pod specs, in pods and in templates (`pkg/apis/core/validation`).
//!
//! | module | what it checks |
//! |---|---|
//! | [`volumes`] | names and sources of volumes |
//! | [`containers`] | containers of all three kinds, their ports and images |
//! | [`env`] | environment variables and what they refer to |
//! | [`mounts`] | where volumes and devices are mounted |
//! | [`handlers`] | probes and lifecycle hooks |
//! | [`resources`] | requests and limits, of containers and of the pod |
//! | [`affinity`] | node selectors, affinities, tolerations, topology spread |
//! | [`security`] | security contexts, sysctls, what an operating system forbids |

pub mod affinity;
pub mod containers;
pub mod env;
pub mod handlers;
pub mod mounts;
pub mod resources;
pub mod security;
pub mod volumes;

use std::collections::BTreeSet;

use serde_json::Value;

use super::names::{self, NameRule};
use super::part::Part;
use crate::field::{Errors, Path};
use crate::val::{is_empty, map_at};

/// What a spec is part of.
#[derive(Clone, Copy, Debug, Default)]
pub struct Place<'a> {
    /// Whether it is a pod's own: some fields are filled in only when a pod is made of a template.
    pub pod: bool,
    /// The name of the pod, where it is known.
    pub name: &'a str,
}

/// Names that the parts of a spec refer to.
pub struct Names<'a> {
    /// The volumes that are right, by name.
    pub volumes: std::collections::BTreeMap<&'a str, &'a Value>,
    /// The claims of devices.
    pub claims: BTreeSet<&'a str>,
}

/// A spec.
pub fn spec(spec: &Part<'_>, place: Place<'_>, e: &mut Errors) {
    if !spec.get("terminationGracePeriodSeconds").is_set() {
        spec.get("terminationGracePeriodSeconds").required(e, "");
    }
    let claims = spec.get("resourceClaims");
    let names = Names {
        volumes: volumes::all(&spec.get("volumes"), place, e),
        claims: claims.items().map(|c| c.get("name").text()).filter(|n| !n.is_empty()).collect(),
    };
    resource_claims(&claims, e);
    containers::all(spec, &names, place, e);
    resources::of_pod(spec, e);
    spec.get("restartPolicy").one_of(e, &["Always", "OnFailure", "Never"]);
    spec.get("dnsPolicy").one_of(e, &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"]);
    super::meta::labels(spec.get("nodeSelector").v, &spec.path.child("nodeSelector"), e);
    security::of_pod(spec, e);
    affinity::affinity(&spec.get("affinity"), e);
    dns(spec, e);
    hostname_override(spec, e);
    for gate in spec.get("readinessGates").items() {
        gate.get("conditionType").must(e, names::qualified_name);
    }
    gates(&spec.get("schedulingGates"), e);
    affinity::spread(&spec.get("topologySpreadConstraints"), e);
    security::host_users(spec, e);
    for (field, rule) in [
        ("serviceAccountName", NameRule::Subdomain),
        ("nodeName", NameRule::Subdomain),
        ("hostname", NameRule::Label),
        ("subdomain", NameRule::Label),
        ("priorityClassName", NameRule::Subdomain),
    ] {
        let part = spec.get(field);
        if !part.text().is_empty() {
            rule.check(part.text(), false).into_iter().for_each(|why| part.invalid(e, why));
        }
    }
    spec.get("activeDeadlineSeconds").within(e, 1, i64::from(i32::MAX));
    affinity::tolerations(&spec.get("tolerations"), e);
    host_aliases(&spec.get("hostAliases"), e);
    if spec.get("runtimeClassName").is_set() {
        spec.get("runtimeClassName").must(e, names::dns1123_subdomain);
    }
    spec.get("preemptionPolicy").one_of_if_set(e, &["PreemptLowerPriority", "Never"]);
    resources::overhead(&spec.get("overhead"), e);
    security::system(spec, e);
}

/// A template. Whether a selector fits it is the workload's business.
pub fn template(template: &Part<'_>, e: &mut Errors) {
    let meta = &template.v["metadata"];
    // Upstream leaves `metadata` out of these two paths.
    super::meta::labels(&meta["labels"], &template.path.child("labels"), e);
    super::meta::annotations(&meta["annotations"], &template.path.child("annotations"), e);
    let inner = template.get("spec");
    annotations(meta, &inner, &template.path.child("annotations"), e);
    spec(&inner, Place::default(), e);
    security::annotations_agree(meta, &inner, e);
    if !inner.get("ephemeralContainers").list().is_empty() {
        inner.get("ephemeralContainers").forbidden(e, "ephemeral containers not allowed in pod template");
    }
}

/// The kernel's limit for a host name.
const MAX_HOSTNAME_BYTES: usize = 64;

/// `hostnameOverride`, and the fields that exclude it.
fn hostname_override(spec: &Part<'_>, e: &mut Errors) {
    let name = spec.get("hostnameOverride");
    if !name.is_set() {
        return;
    }
    for field in ["setHostnameAsFQDN", "hostNetwork"].into_iter().filter(|field| spec.get(field).is_true()) {
        name.forbidden(e, &format!("may not be specified when {field} is true"));
    }
    if name.text().len() > MAX_HOSTNAME_BYTES {
        e.too_long(&name.path, MAX_HOSTNAME_BYTES);
    }
    name.must(e, names::dns1123_subdomain);
}

/// Marks a pod that a node runs by itself and only shows to the API.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Annotations that mean something for pods.
pub fn annotations(meta: &Value, spec: &Part<'_>, path: &Path, e: &mut Errors) {
    let Some(all) = map_at(meta, &["annotations"]) else { return };
    if let Some(value) = all.get(MIRROR).filter(|_| spec.get("nodeName").text().is_empty()) {
        e.invalid(&path.key(MIRROR), value.clone(), "must set spec.nodeName if mirror pod annotation is set");
    }
    if let Some(cost) = all.get(DELETION_COST) {
        let text = cost.as_str().unwrap_or("");
        let plain = !text.starts_with('+') && (text == "0" || !text.trim_start_matches('-').starts_with('0'));
        if !plain || text.parse::<i32>().is_err() {
            e.invalid(&path.key(DELETION_COST), text, "must be a 32bit integer");
        }
    }
    security::annotations(all, spec, path, e);
}

/// What a pod has to obey beyond what its template had to.
pub fn only_for_pods(pod: &Value, e: &mut Errors) {
    let spec = Part::of(pod, "spec");
    if spec.get("serviceAccountName").text().is_empty() {
        for volume in spec.get("volumes").items() {
            for source in volume.get("projected").get("sources").items().filter(|s| s.get("serviceAccountToken").is_set()) {
                source.get("serviceAccountToken").forbidden(e, "must not be specified when serviceAccountName is not set");
            }
        }
    }
    for list in ["containers", "initContainers"] {
        spec.get(list).items().for_each(|c| containers::trimmed_image(&c, e));
    }
}

fn gates(gates: &Part<'_>, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for gate in gates.items() {
        let name = gate.get("name").text();
        for why in names::qualified_name(name) {
            e.invalid(&gate.path, name, why);
        }
        if !seen.insert(name) {
            e.duplicate(&gate.path, name);
        }
    }
}

fn resource_claims(claims: &Part<'_>, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.get("name");
        if name.need(e) && !seen.insert(name.text()) {
            name.duplicate(e);
        } else {
            name.form(e, names::dns1123_label);
        }
        let (own, made) = (claim.get("resourceClaimName"), claim.get("resourceClaimTemplateName"));
        match (own.is_set(), made.is_set()) {
            (true, true) => claim.invalid(e, "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified"),
            (false, false) => claim.invalid(e, "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"),
            _ => {}
        }
        for part in [own, made].iter().filter(|p| p.is_set()) {
            part.must(e, names::dns1123_subdomain);
        }
    }
}

fn host_aliases(aliases: &Part<'_>, e: &mut Errors) {
    for alias in aliases.items() {
        super::net::ip(&alias.get("ip"), e);
        alias.get("hostnames").items().for_each(|h| h.must(e, names::dns1123_subdomain));
    }
}

/// What the resolver of the C library can hold.
const NAMESERVERS: usize = 3;
const SEARCHES: usize = 32;
const SEARCH_CHARS: usize = 2048;

fn dns(spec: &Part<'_>, e: &mut Errors) {
    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    if spec.get("dnsPolicy").text() == "None" {
        if !config.is_set() {
            return config.required(e, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if servers.list().is_empty() {
            return servers.required(e, "must provide at least one DNS nameserver when `dnsPolicy` is None");
        }
    }
    if servers.list().len() > NAMESERVERS {
        servers.invalid(e, format!("must not have more than {NAMESERVERS} nameservers"));
    }
    servers.items().for_each(|s| super::net::ip(&s, e));
    let searches = config.get("searches");
    if searches.list().len() > SEARCHES {
        searches.invalid(e, format!("must not have more than {SEARCHES} search paths"));
    }
    let chars: usize = searches.items().map(|s| s.text().len() + 1).sum();
    if chars > SEARCH_CHARS + 1 {
        searches.invalid(e, format!("must not have more than {SEARCH_CHARS} characters (including spaces) in the search list"));
    }
    for search in searches.items().filter(|s| s.text() != ".") {
        let name = search.text().strip_suffix('.').unwrap_or(search.text());
        for why in names::dns1123_subdomain_with_underscore(name) {
            e.invalid(&search.path, name, why);
        }
    }
    for option in config.get("options").items().filter(|o| o.get("name").text().is_empty()) {
        option.required(e, "must not be empty");
    }
}

/// A line for each field in which two values differ, for messages: `-path: old` and `+path: new`.
pub fn diff(path: &str, new: &Value, old: &Value, out: &mut String) {
    match (new, old) {
        _ if crate::val::same(new, old) => {}
        (Value::Object(n), Value::Object(o)) => {
            let keys: BTreeSet<&String> = n.keys().chain(o.keys()).collect();
            for k in keys {
                diff(&format!("{path}.{k}"), n.get(k).unwrap_or(&Value::Null), o.get(k).unwrap_or(&Value::Null), out);
            }
        }
        (Value::Array(n), Value::Array(o)) if n.len() == o.len() => {
            for (i, (n, o)) in n.iter().zip(o).enumerate() {
                diff(&format!("{path}[{i}]"), n, o, out);
            }
        }
        _ => {
            let show = |v: &Value| v.as_str().map_or_else(|| v.to_string(), crate::val::go_quote);
            out.push_str(&format!("-{path}: {}\n+{path}: {}\n", show(old), show(new)));
        }
    }
}

/// Whether a list of scheduling gates holds a pod back.
pub fn is_gated(spec: &Value) -> bool {
    !is_empty(&spec["schedulingGates"])
}
