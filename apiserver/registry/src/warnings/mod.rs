//! API warnings about objects that are accepted but deprecated or likely to be mistakes. They are
//! sent as `Warning` headers, with Kubernetes' wording (`pkg/api/*/warnings.go` and the
//! strategies).

mod pod;
mod storage;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use kontiki_machinery::cidr::{self, IpNet};
use kontiki_tree::Value;

use crate::admission::quota;
use crate::json::{go_quote, is_semantically_empty, map_at, str_at};
use crate::resource_type::ResourceType;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// A function that adds the warnings about an object.
type WarningCheck = fn(&Value, &mut Vec<String>);

/// The check for each group and kind. Kinds that are not listed produce no warnings.
static CHECKS_BY_KIND: &[(&str, &str, WarningCheck)] = &[
    ("", "Pod", |object, warnings| {
        warn_if_name_not_dns_label(object, "the Pod's hostname", warnings);
        pod::warn_pod_spec(
            &object["metadata"],
            &FieldValue::from_field(object, "spec"),
            "",
            warnings,
        );
    }),
    ("", "PodTemplate", |object, warnings| {
        warn_pod_template(&FieldValue::from_field(object, "template"), warnings)
    }),
    ("", "ReplicationController", warn_workload),
    ("", "Node", |object, warnings| {
        let spec = FieldValue::from_field(object, "spec");
        if spec.get("externalID").is_set() {
            warnings.push(
                "spec.externalID: this field is deprecated, and is unused by Kubernetes".into(),
            );
        }
        spec.get("podCIDRs")
            .items()
            .for_each(|cidr| warn_ambiguous_cidr(&cidr, warnings));
    }),
    ("", "Endpoints", |object, warnings| {
        for subset in FieldValue::from_field(object, "subsets").items() {
            let addresses = subset
                .get("addresses")
                .items()
                .chain(subset.get("notReadyAddresses").items());
            addresses.for_each(|address| warn_ipv4_mapped(&address.get("ip"), warnings));
        }
    }),
    ("", "PersistentVolume", storage::warn_pv),
    ("", "PersistentVolumeClaim", storage::warn_pvc),
    ("", "LimitRange", |object, warnings| {
        let limit_types = FieldValue::from_field(object, "spec")
            .get("limits")
            .items()
            .map(|item| item.get("type"));
        let unknown_types = limit_types
            .filter(|kind| !["Container", "PersistentVolumeClaim", "Pod"].contains(&kind.text()));
        warnings.extend(unknown_types.map(|kind| {
            format!(
                "{}: this limit type is not enforced; use Container, Pod or PersistentVolumeClaim",
                kind.path
            )
        }));
    }),
    ("", "ResourceQuota", |object, warnings| {
        let untracked = FieldValue::from_field(object, "spec")
            .get("hard")
            .entries()
            .filter(|(name, _)| !quota::is_tracked_resource(name));
        warnings.extend(untracked.map(|(_, amount)| {
            format!(
                "{}: quota does not track this resource name, so the limit has no effect",
                amount.path
            )
        }));
    }),
    ("", "Secret", warn_tls_secret),
    ("", "Service", warn_service),
    ("", "ServiceAccount", |object, warnings| {
        const MOUNTABLE_SECRETS_ANNOTATION: &str = "kubernetes.io/enforce-mountable-secrets";
        if has_annotation(object, MOUNTABLE_SECRETS_ANNOTATION) {
            let detail = "deprecated in v1.32+; prefer separate namespaces to isolate access to \
                mounted secrets";
            warnings.push(format!(
                "metadata.annotations[{MOUNTABLE_SECRETS_ANNOTATION}]: {detail}"
            ));
        }
    }),
    ("apps", "DaemonSet", |object, warnings| {
        warn_pod_template(
            &FieldValue::from_field(object, "spec").get("template"),
            warnings,
        )
    }),
    ("apps", "Deployment", warn_workload),
    ("apps", "ReplicaSet", warn_workload),
    ("apps", "StatefulSet", warn_stateful_set),
    ("batch", "CronJob", |object, warnings| {
        warn_if_name_not_dns_label(object, "Pod names and hostnames", warnings);
        warn_pod_template(
            &FieldValue::from_field(object, "spec")
                .get("jobTemplate")
                .get("spec")
                .get("template"),
            warnings,
        );
    }),
    ("batch", "Job", warn_job),
    ("discovery.k8s.io", "EndpointSlice", |object, warnings| {
        if object["addressType"] == "FQDN" {
            warnings.push("spec.addressType: FQDN endpoints are deprecated".into());
        }
        FieldValue::from_field(object, "endpoints")
            .items()
            .flat_map(|endpoint| endpoint.get("addresses").items())
            .for_each(|ip| warn_ipv4_mapped(&ip, warnings));
    }),
    ("networking.k8s.io", "Ingress", |object, warnings| {
        if has_annotation(object, "kubernetes.io/ingress.class") {
            warnings.push(
                "annotation \"kubernetes.io/ingress.class\" is deprecated, please use \
                'spec.ingressClassName' instead"
                    .into(),
            );
        }
    }),
    ("networking.k8s.io", "NetworkPolicy", |object, warnings| {
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for block in FieldValue::from_field(object, "spec")
                .get(direction)
                .items()
                .flat_map(|r| r.get(peers).items())
                .map(|p| p.get("ipBlock"))
            {
                warn_ambiguous_cidr(&block.get("cidr"), warnings);
                block
                    .get("except")
                    .items()
                    .for_each(|c| warn_ambiguous_cidr(&c, warnings));
            }
        }
    }),
    ("node.k8s.io", "RuntimeClass", |object, warnings| {
        for (key, _) in map_at(object, &["scheduling", "nodeSelector"])
            .into_iter()
            .flatten()
        {
            warnings.extend(
                node_label_deprecation(key)
                    .map(|detail| format!("scheduling.nodeSelector: {detail}")),
            );
        }
    }),
    (
        "storage.k8s.io",
        "StorageClass",
        storage::warn_storage_class,
    ),
    ("storage.k8s.io", "CSIDriver", storage::warn_csi_driver),
];

/// Returns the deprecation warning for a whole resource type, which is sent on every request.
pub fn for_resource_type(resource_type: &ResourceType) -> Option<&'static str> {
    match (resource_type.group.as_str(), resource_type.kind.as_str()) {
        ("", "Endpoints") => {
            Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        }
        ("", "ComponentStatus") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        _ => None,
    }
}

/// Returns the warnings about an object that has just been written.
pub fn for_object(resource_type: &ResourceType, object: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some((.., warn)) = CHECKS_BY_KIND
        .iter()
        .find(|(group, kind, _)| *group == resource_type.group && *kind == resource_type.kind)
    {
        warn(object, &mut warnings);
    }
    warnings
}

fn has_annotation(object: &Value, key: &str) -> bool {
    map_at(object, &["metadata", "annotations"]).is_some_and(|a| a.contains_key(key))
}

fn warn_if_name_not_dns_label(object: &Value, used_in: &str, warnings: &mut Vec<String>) {
    let details = names::dns1123_label(str_at(object, &["metadata", "name"]));
    if !details.is_empty() {
        let detail = "which can result in surprising behavior; a DNS label is recommended";
        warnings.push(format!(
            "metadata.name: this is used in {used_in}, {detail}: [{}]",
            details.join(" ")
        ));
    }
}

fn warn_pod_template(template: &FieldValue<'_>, warnings: &mut Vec<String>) {
    pod::warn_pod_spec(
        &template.value["metadata"],
        &template.get("spec"),
        &format!("{}.", template.path),
        warnings,
    );
}

fn warn_workload(object: &Value, warnings: &mut Vec<String>) {
    warn_if_name_not_dns_label(object, "Pod names and hostnames", warnings);
    warn_pod_template(
        &FieldValue::from_field(object, "spec").get("template"),
        warnings,
    );
}

fn warn_stateful_set(object: &Value, warnings: &mut Vec<String>) {
    let spec = FieldValue::from_field(object, "spec");
    warn_pod_template(&spec.get("template"), warnings);
    for claim in spec.get("volumeClaimTemplates").items() {
        // Upstream also omits `spec` from this path.
        storage::warn_fractional_resources(
            &FieldValue::new(
                &claim.value["spec"]["resources"],
                claim.path.child("resources"),
            ),
            &["storage"],
            warnings,
        );
    }
    if spec
        .get("revisionHistoryLimit")
        .int()
        .is_some_and(|n| n < 0)
    {
        warnings.push(
            "spec.revisionHistoryLimit: a negative value retains all historical \
            revisions; a value >= 0 is recommended"
                .into(),
        );
    }
}

fn warn_job(object: &Value, warnings: &mut Vec<String>) {
    warn_if_name_not_dns_label(object, "Pod names and hostnames", warnings);
    let spec = FieldValue::from_field(object, "spec");
    let exceeds = |field: &str, n: i64| spec.get(field).int().is_some_and(|actual| actual > n);
    if spec.get("completionMode").text() == "Indexed"
        && exceeds("completions", 100_000)
        && exceeds("parallelism", 10_000)
    {
        warnings.push(
            "spec: In Indexed Jobs with a number of completions higher than 10^5 and a \
             parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes \
             when a big number of indexes fail"
                .into(),
        );
    }
    warn_pod_template(&spec.get("template"), warnings);
}

const DEPRECATED_HINTS_ANNOTATION: &str = "service.kubernetes.io/topology-aware-hints";

fn warn_service(object: &Value, warnings: &mut Vec<String>) {
    let spec = FieldValue::from_field(object, "spec");
    if has_annotation(object, DEPRECATED_HINTS_ANNOTATION) {
        warnings.push(format!(
            "annotation {DEPRECATED_HINTS_ANNOTATION} is deprecated, please use \
            service.kubernetes.io/topology-mode instead"
        ));
    }
    spec.get("loadBalancerSourceRanges")
        .items()
        .for_each(|c| warn_ambiguous_cidr(&c, warnings));
    spec.get("externalIPs")
        .items()
        .for_each(|ip| warn_ipv4_mapped(&ip, warnings));
    let has_external_ips = !is_semantically_empty(spec.get("externalIPs").value);
    if spec.get("type").text() == "ExternalName" && has_external_ips {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
    }
    if spec.get("clusterIP").text() == "None" {
        if has_external_ips {
            warnings.push("spec.externalIPs is ignored for headless services".into());
        }
        if spec.get("sessionAffinity").text() == "ClientIP" {
            warnings.push("spec.SessionAffinity is ignored for headless services".into());
        }
    }
}

/// Warns about an IPv4-mapped IPv6 address, which programs interpret inconsistently.
fn warn_ipv4_mapped(ip: &FieldValue<'_>, warnings: &mut Vec<String>) {
    if let Some(ipv4) = ip
        .text()
        .parse::<Ipv6Addr>()
        .ok()
        .and_then(|address| address.to_ipv4_mapped())
    {
        warnings.push(format!(
            "{}: non-standard IP address {} is invalid: use \"{ipv4}\"",
            ip.path,
            go_quote(ip.text())
        ));
    }
}

/// Warns about a CIDR that has host bits set.
fn warn_ambiguous_cidr(cidr: &FieldValue<'_>, warnings: &mut Vec<String>) {
    let text = cidr.text().trim();
    let Ok(parsed) = cidr::parse(text) else {
        return;
    };
    let network = parsed.trunc();
    if network != parsed {
        let host = IpNet::from(parsed.addr());
        let suggestion = format!("should be \"{network}\" or \"{host}\"?");
        warnings.push(format!(
            "{}: CIDR value {} is ambiguous in this context ({suggestion})",
            cidr.path,
            go_quote(text)
        ));
    }
}

/// Warns about a TLS Secret whose certificate or key contains no PEM data, so that no server can
/// load it.
fn warn_tls_secret(object: &Value, warnings: &mut Vec<String>) {
    use base64::Engine as _;
    if object["type"] != "kubernetes.io/tls" {
        return;
    }
    let has_pem = |key: &str| {
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(str_at(object, &["data", key]))
            .unwrap_or_default();
        bytes.windows(10).any(|part| part == b"-----BEGIN")
    };
    for (key, input_name) in [("tls.crt", "certificate"), ("tls.key", "key")] {
        if !has_pem(key) {
            return warnings.push(format!(
                "tls: failed to find any PEM data in {input_name} input"
            ));
        }
    }
}

/// Deprecated node labels, as (label, deprecated since, replacement).
const DEPRECATED_NODE_LABELS: &[(&str, &str, &str)] = &[
    ("beta.kubernetes.io/arch", "v1.14", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "v1.14", "kubernetes.io/os"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "v1.17",
        "topology.kubernetes.io/region",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "v1.17",
        "topology.kubernetes.io/zone",
    ),
    (
        "beta.kubernetes.io/instance-type",
        "v1.17",
        "node.kubernetes.io/instance-type",
    ),
];

/// Returns the deprecation message for a node label, or `None` if the label is not deprecated.
fn node_label_deprecation(key: &str) -> Option<String> {
    DEPRECATED_NODE_LABELS
        .iter()
        .find(|(old, ..)| *old == key)
        .map(|(_, since, new)| format!("deprecated since {since}; use \"{new}\" instead"))
}

/// Warns about deprecated node labels in a node selector term.
fn warn_deprecated_labels_in_term(term: &FieldValue<'_>, warnings: &mut Vec<String>) {
    for key in term.get("matchExpressions").items().map(|r| r.get("key")) {
        warnings.extend(
            node_label_deprecation(key.text())
                .map(|detail| format!("{}: {} is {detail}", key.path, key.text())),
        );
    }
}

/// Returns the items whose string value equals that of an earlier item.
fn find_duplicates<'a>(items: impl Iterator<Item = FieldValue<'a>>) -> Vec<FieldValue<'a>> {
    let mut seen = BTreeMap::new();
    items
        .filter(|item| seen.insert(item.text(), ()).is_some())
        .collect()
}
