//! What is said about objects that are accepted all the same: sent as `Warning` headers, in Kubernetes' words
//! (`pkg/api/*/warnings.go` and the strategies).

mod pod;
mod storage;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use serde_json::Value;

use crate::admit::quota;
use crate::row::Row;
use crate::val::{go_quote, is_empty, map_at, str_at};
use crate::validate::part::Part;
use crate::validate::{names, net};

/// A function that adds the warnings about an object.
type Warn = fn(&Value, &mut Vec<String>);

/// Group, kind, and what is to be said about it. Kinds that are not named here give no reason.
static KINDS: &[(&str, &str, Warn)] = &[
    ("", "Pod", |o, w| {
        dotted_name(o, "the Pod's hostname", w);
        pod::spec(&o["metadata"], &Part::of(o, "spec"), "", w);
    }),
    ("", "PodTemplate", |o, w| template(&Part::of(o, "template"), w)),
    ("", "ReplicationController", workload),
    ("", "Node", |o, w| {
        let spec = Part::of(o, "spec");
        if spec.get("externalID").is_set() {
            w.push("spec.externalID: this field is deprecated, and is unused by Kubernetes".into());
        }
        spec.get("podCIDRs").items().for_each(|cidr| ambiguous_cidr(&cidr, w));
    }),
    ("", "Endpoints", |o, w| {
        for subset in Part::of(o, "subsets").items() {
            let addresses = subset.get("addresses").items().chain(subset.get("notReadyAddresses").items());
            addresses.for_each(|address| ipv4_mapped(&address.get("ip"), w));
        }
    }),
    ("", "PersistentVolume", storage::volume),
    ("", "PersistentVolumeClaim", storage::claim),
    ("", "LimitRange", |o, w| {
        let kinds = Part::of(o, "spec").get("limits").items().map(|item| item.get("type"));
        let others = kinds.filter(|kind| !["Container", "PersistentVolumeClaim", "Pod"].contains(&kind.text()));
        w.extend(others.map(|kind| format!("{}: nothing is limited by this type", kind.path)));
    }),
    ("", "ResourceQuota", |o, w| {
        let names = Part::of(o, "spec").get("hard").entries().filter(|(name, _)| !quota::counts(name));
        w.extend(names.map(|(_, amount)| format!("{}: nothing is counted by this name", amount.path)));
    }),
    ("", "Secret", tls_secret),
    ("", "Service", service),
    ("", "ServiceAccount", |o, w| {
        const MOUNTABLE: &str = "kubernetes.io/enforce-mountable-secrets";
        if has_annotation(o, MOUNTABLE) {
            let why = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
            w.push(format!("metadata.annotations[{MOUNTABLE}]: {why}"));
        }
    }),
    ("apps", "DaemonSet", |o, w| template(&Part::of(o, "spec").get("template"), w)),
    ("apps", "Deployment", workload),
    ("apps", "ReplicaSet", workload),
    ("apps", "StatefulSet", stateful_set),
    ("batch", "CronJob", |o, w| {
        dotted_name(o, "Pod names and hostnames", w);
        template(&Part::of(o, "spec").get("jobTemplate").get("spec").get("template"), w);
    }),
    ("batch", "Job", job),
    ("discovery.k8s.io", "EndpointSlice", |o, w| {
        if o["addressType"] == "FQDN" {
            w.push("spec.addressType: FQDN endpoints are deprecated".into());
        }
        Part::of(o, "endpoints").items().flat_map(|endpoint| endpoint.get("addresses").items()).for_each(|ip| ipv4_mapped(&ip, w));
    }),
    ("networking.k8s.io", "Ingress", |o, w| {
        if has_annotation(o, "kubernetes.io/ingress.class") {
            w.push("annotation \"kubernetes.io/ingress.class\" is deprecated, please use 'spec.ingressClassName' instead".into());
        }
    }),
    ("networking.k8s.io", "NetworkPolicy", |o, w| {
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for block in Part::of(o, "spec").get(direction).items().flat_map(|r| r.get(peers).items()).map(|p| p.get("ipBlock")) {
                ambiguous_cidr(&block.get("cidr"), w);
                block.get("except").items().for_each(|c| ambiguous_cidr(&c, w));
            }
        }
    }),
    ("node.k8s.io", "RuntimeClass", |o, w| {
        for (key, _) in map_at(o, &["scheduling", "nodeSelector"]).into_iter().flatten() {
            w.extend(old_label(key).map(|why| format!("scheduling.nodeSelector: {why}")));
        }
    }),
    ("storage.k8s.io", "StorageClass", storage::class),
    ("storage.k8s.io", "CSIDriver", storage::driver),
];

/// Whole kinds that have had their day: said on every request.
pub fn of_kind(row: &Row) -> Option<&'static str> {
    match (row.group.as_str(), row.kind.as_str()) {
        ("", "Endpoints") => Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        ("", "ComponentStatus") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        _ => None,
    }
}

/// What is to be said about an object that has just been written.
pub fn of_object(row: &Row, object: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some((.., warn)) = KINDS.iter().find(|(group, kind, _)| *group == row.group && *kind == row.kind) {
        warn(object, &mut warnings);
    }
    warnings
}

fn has_annotation(o: &Value, key: &str) -> bool {
    map_at(o, &["metadata", "annotations"]).is_some_and(|a| a.contains_key(key))
}

fn dotted_name(o: &Value, used_in: &str, w: &mut Vec<String>) {
    let wrong = names::dns1123_label(str_at(o, &["metadata", "name"]));
    if !wrong.is_empty() {
        let why = "which can result in surprising behavior; a DNS label is recommended";
        w.push(format!("metadata.name: this is used in {used_in}, {why}: [{}]", wrong.join(" ")));
    }
}

fn template(template: &Part<'_>, w: &mut Vec<String>) {
    pod::spec(&template.v["metadata"], &template.get("spec"), &format!("{}.", template.path), w);
}

fn workload(o: &Value, w: &mut Vec<String>) {
    dotted_name(o, "Pod names and hostnames", w);
    template(&Part::of(o, "spec").get("template"), w);
}

fn stateful_set(o: &Value, w: &mut Vec<String>) {
    let spec = Part::of(o, "spec");
    template(&spec.get("template"), w);
    for claim in spec.get("volumeClaimTemplates").items() {
        // The path lacks the spec upstream, too.
        storage::fractional(&Part::new(&claim.v["spec"]["resources"], claim.path.child("resources")), &["storage"], w);
    }
    if spec.get("revisionHistoryLimit").int().is_some_and(|n| n < 0) {
        w.push("spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended".into());
    }
}

fn job(o: &Value, w: &mut Vec<String>) {
    dotted_name(o, "Pod names and hostnames", w);
    let spec = Part::of(o, "spec");
    let above = |field: &str, n: i64| spec.get(field).int().is_some_and(|have| have > n);
    if spec.get("completionMode").text() == "Indexed" && above("completions", 100_000) && above("parallelism", 10_000) {
        w.push(
            "spec: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not \
             be able to track completedIndexes when a big number of indexes fail"
                .into(),
        );
    }
    template(&spec.get("template"), w);
}

const OLD_HINTS: &str = "service.kubernetes.io/topology-aware-hints";

fn service(o: &Value, w: &mut Vec<String>) {
    let spec = Part::of(o, "spec");
    if has_annotation(o, OLD_HINTS) {
        w.push(format!("annotation {OLD_HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"));
    }
    spec.get("loadBalancerSourceRanges").items().for_each(|c| ambiguous_cidr(&c, w));
    spec.get("externalIPs").items().for_each(|ip| ipv4_mapped(&ip, w));
    let external = !is_empty(spec.get("externalIPs").v);
    if spec.get("type").text() == "ExternalName" && external {
        w.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
    }
    if spec.get("clusterIP").text() == "None" {
        if external {
            w.push("spec.externalIPs is ignored for headless services".into());
        }
        if spec.get("sessionAffinity").text() == "ClientIP" {
            w.push("spec.SessionAffinity is ignored for headless services".into());
        }
    }
}

/// Warns about an IPv4 address in IPv6 notation, which programs disagree about.
fn ipv4_mapped(ip: &Part<'_>, w: &mut Vec<String>) {
    if let Some(plain) = ip.text().parse::<Ipv6Addr>().ok().and_then(|address| address.to_ipv4_mapped()) {
        w.push(format!("{}: non-standard IP address {} is invalid: use \"{plain}\"", ip.path, go_quote(ip.text())));
    }
}

/// A network that is written with the address of a host in it.
fn ambiguous_cidr(cidr: &Part<'_>, w: &mut Vec<String>) {
    let text = cidr.text().trim();
    let Some((ip, length)) = net::parse_cidr(text) else { return };
    let first = net::first_of(ip, length);
    if first != ip {
        let all = if ip.is_ipv4() { 32 } else { 128 };
        let maybe = format!("should be \"{first}/{length}\" or \"{ip}/{all}\"?");
        w.push(format!("{}: CIDR value {} is ambiguous in this context ({maybe})", cidr.path, go_quote(text)));
    }
}

/// A certificate that no server will be able to load.
fn tls_secret(o: &Value, w: &mut Vec<String>) {
    use base64::Engine as _;
    if o["type"] != "kubernetes.io/tls" {
        return;
    }
    let holds = |key: &str| {
        let bytes = base64::engine::general_purpose::STANDARD.decode(str_at(o, &["data", key])).unwrap_or_default();
        bytes.windows(10).any(|part| part == b"-----BEGIN")
    };
    for (key, what) in [("tls.crt", "certificate"), ("tls.key", "key")] {
        if !holds(key) {
            return w.push(format!("tls: failed to find any PEM data in {what} input"));
        }
    }
}

/// Labels of nodes that have got new names: old, since when, new.
const OLD_LABELS: &[(&str, &str, &str)] = &[
    ("beta.kubernetes.io/arch", "v1.14", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "v1.14", "kubernetes.io/os"),
    ("failure-domain.beta.kubernetes.io/region", "v1.17", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "v1.17", "topology.kubernetes.io/zone"),
    ("beta.kubernetes.io/instance-type", "v1.17", "node.kubernetes.io/instance-type"),
];

/// What is to be said of a label of nodes that has a new name.
fn old_label(key: &str) -> Option<String> {
    OLD_LABELS.iter().find(|(old, ..)| *old == key).map(|(_, since, new)| format!("deprecated since {since}; use \"{new}\" instead"))
}

/// Terms that select nodes by labels with new names.
fn old_labels_in_term(term: &Part<'_>, w: &mut Vec<String>) {
    for key in term.get("matchExpressions").items().map(|r| r.get("key")) {
        w.extend(old_label(key.text()).map(|why| format!("{}: {} is {why}", key.path, key.text())));
    }
}

/// Elements of a list whose text was there before: the second and its text.
fn repeated<'a>(items: impl Iterator<Item = Part<'a>>) -> Vec<Part<'a>> {
    let mut seen = BTreeMap::new();
    items.filter(|item| seen.insert(item.text(), ()).is_some()).collect()
}
