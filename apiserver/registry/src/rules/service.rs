//! Rules of Services.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{PLAIN, Rules, SelectableField, StatusMeta};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::val::{copy, int_at, is_empty, list_at, list_mut, put, same, str_at};
use crate::validate::names::{self, NameRule};
use crate::validate::net;
use crate::validate::part::Part;
use crate::validate::pod::containers::PROTOCOLS;
use crate::validate::status;

/// The rules of Services.
pub const RULES: Rules = Rules {
    name: NameRule::Label,
    status_meta: StatusMeta::Open,
    defaults: defaults::network::service,
    prepare_create,
    prepare_update,
    validate: check,
    validate_update: check_update,
    validate_status: status::cluster::service,
    delete_returns_object: true,
    create_on_update: true,
    fields: FIELDS,
    ..PLAIN
};

const FIELDS: &[SelectableField] =
    &[("spec.clusterIP", |s| str_at(s, &["spec", "clusterIP"]).into()), ("spec.type", |s| str_at(s, &["spec", "type"]).into())];

fn prepare_create(svc: &mut Value) {
    join_cluster_ips(svc, None);
    put(svc, &["status"], json!({"loadBalancer": {}}));
}

/// `clusterIP` and `clusterIPs[0]` are one thing: who changes one of them changes the other.
fn join_cluster_ips(svc: &mut Value, old: Option<&Value>) {
    let ip = str_at(svc, &["spec", "clusterIP"]).to_string();
    let list_is_old = old.is_some_and(|o| same(&o["spec"]["clusterIPs"], &svc["spec"]["clusterIPs"]));
    let ip_is_old = old.is_some_and(|o| str_at(o, &["spec", "clusterIP"]) == ip);
    if ip.is_empty() && (old.is_none() || ip_is_old) {
        if let Some(first) = list_at(svc, &["spec", "clusterIPs"]).first().cloned() {
            put(svc, &["spec", "clusterIP"], first);
        }
    } else if !ip_is_old && (list_is_old || is_empty(&svc["spec"]["clusterIPs"])) {
        let list = if ip.is_empty() { Value::Null } else { json!([ip]) };
        put(svc, &["spec", "clusterIPs"], list);
    }
}

fn needs_ip(svc: &Value) -> bool {
    matches!(str_at(svc, &["spec", "type"]), "ClusterIP" | "NodePort" | "LoadBalancer")
}

fn needs_ports(svc: &Value) -> bool {
    let kind = str_at(svc, &["spec", "type"]);
    kind == "NodePort" || (kind == "LoadBalancer" && svc["spec"]["allocateLoadBalancerNodePorts"] != json!(false))
}

/// A PUT that leaves out what was allocated keeps it; a change of type lets go of what the new type has no use for.
fn prepare_update(svc: &mut Value, old: &Value) {
    if needs_ip(svc) && needs_ip(old) {
        let (ip, list) = (is_empty_text(&svc["spec"]["clusterIP"]), is_empty(&svc["spec"]["clusterIPs"]));
        if ip && list {
            copy(svc, old, &["spec", "clusterIP"]);
            copy(svc, old, &["spec", "clusterIPs"]);
        }
        for field in ["ipFamilies", "ipFamilyPolicy"] {
            if is_empty(&svc["spec"][field]) || is_empty_text(&svc["spec"][field]) {
                copy(svc, old, &["spec", field]);
            }
        }
    }
    join_cluster_ips(svc, Some(old));
    let old_ports: BTreeMap<&str, i64> = list_at(old, &["spec", "ports"]).iter().map(|o| (str_at(o, &["name"]), node_port(o))).collect();
    let both = needs_ports(svc) && needs_ports(old);
    let dropped = !needs_ports(svc) && needs_ports(old);
    let given: BTreeSet<i64> = list_at(svc, &["spec", "ports"]).iter().map(node_port).collect();
    for p in list_mut(svc, &["spec", "ports"]) {
        // A port is known by its name: whatever else of it changes, what stands before the cluster finds it where it was.
        let before = old_ports.get(str_at(p, &["name"])).copied().unwrap_or(0);
        if both && node_port(p) == 0 && before != 0 && !given.contains(&before) {
            put(p, &["nodePort"], json!(before));
        } else if dropped && node_port(p) == before {
            put(p, &["nodePort"], Value::Null);
        }
    }
    if str_at(svc, &["spec", "type"]) == str_at(old, &["spec", "type"]) && int_at(svc, &["spec", "healthCheckNodePort"]).unwrap_or(0) == 0 {
        copy(svc, old, &["spec", "healthCheckNodePort"]);
    }
    drop_useless_fields(svc, old);
}

/// 0: none yet.
fn node_port(port: &Value) -> i64 {
    port["nodePort"].as_i64().unwrap_or(0)
}

/// Fields for which the service has no use any more, unless this write sets them anew.
fn drop_useless_fields(svc: &mut Value, old: &Value) {
    let kind = str_at(svc, &["spec", "type"]).to_string();
    let external = matches!(kind.as_str(), "NodePort" | "LoadBalancer") || !is_empty(&svc["spec"]["externalIPs"]);
    for (field, keep) in [
        ("externalTrafficPolicy", external),
        ("healthCheckNodePort", kind == "LoadBalancer"),
        ("allocateLoadBalancerNodePorts", kind == "LoadBalancer"),
        ("loadBalancerClass", kind == "LoadBalancer"),
        ("internalTrafficPolicy", kind != "ExternalName"),
        ("externalName", kind == "ExternalName"),
    ] {
        if !keep && same(&svc["spec"][field], &old["spec"][field]) {
            put(svc, &["spec", field], Value::Null);
        }
    }
    if kind == "ExternalName" && same(&svc["spec"]["clusterIP"], &old["spec"]["clusterIP"]) {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            put(svc, &["spec", field], Value::Null);
        }
    }
}

fn is_empty_text(v: &Value) -> bool {
    v.as_str().unwrap_or("").is_empty()
}

const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const ONLY_BALANCED: &str = "may only be used when `type` is 'LoadBalancer'";

fn is_headless(spec: &Part<'_>) -> bool {
    spec.get("clusterIP").text() == "None"
}

fn check(svc: &Value, e: &mut Errors) {
    let spec = Part::of(svc, "spec");
    let kind = spec.get("type").text();
    let ports = spec.get("ports");
    if ports.list().is_empty() && !is_headless(&spec) && kind != "ExternalName" {
        ports.required(e, "");
    }
    match kind {
        "ExternalName" => external_name(&spec, e),
        "LoadBalancer" | "NodePort" if is_headless(&spec) => {
            let path = spec.path.child("clusterIPs").index(0);
            e.invalid(&path, "None", format!("may not be set to 'None' for {kind} services"));
        }
        _ => {}
    }
    all_ports(&ports, kind, e);
    crate::validate::meta::labels(spec.get("selector").v, &spec.path.child("selector"), e);
    affinity(&spec, e);
    if kind != "ExternalName" {
        addresses(&spec, e);
    }
    for ip in spec.get("externalIPs").items() {
        if ip.text().parse::<std::net::IpAddr>().is_err() { net::ip(&ip, e) } else { net::non_special_ip(&ip, e) }
    }
    spec.get("type").one_of(e, TYPES);
    balancer(svc, &spec, e);
    traffic(&spec, kind, e);
}

fn external_name(spec: &Part<'_>, e: &mut Errors) {
    for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"].map(|f| spec.get(f)).iter().filter(|f| !is_empty(f.v)) {
        field.forbidden(e, "may not be set for ExternalName services");
    }
    let name = spec.get("externalName");
    let text = name.text().strip_suffix('.').unwrap_or(name.text());
    if text.is_empty() {
        return name.required(e, "");
    }
    names::dns1123_subdomain(text).into_iter().for_each(|why| e.invalid(&name.path, text, why));
}

fn all_ports(ports: &Part<'_>, kind: &str, e: &mut Errors) {
    let (mut named, mut pairs, mut on_nodes) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for p in ports.items() {
        let (name, number, protocol, target) = (p.get("name"), p.get("port"), p.get("protocol"), p.get("targetPort"));
        if ports.list().len() > 1 {
            name.need_form(e, names::dns1123_label)
        } else {
            name.form(e, names::dns1123_label)
        }
        if !name.text().is_empty() && !named.insert(name.text()) {
            name.duplicate(e);
        }
        number.port(e);
        protocol.one_of(e, PROTOCOLS);
        crate::validate::pod::handlers::port_or_name(&target, e);
        super::config::app_protocol(&p.get("appProtocol"), e);
        let on_node = p.get("nodePort");
        let node = on_node.int().unwrap_or(0);
        if kind == "ClusterIP" && node != 0 {
            on_node.forbidden(e, "may not be used when `type` is 'ClusterIP'");
        }
        if node != 0 && !on_nodes.insert((node, protocol.text())) {
            on_node.duplicate(e);
        }
        if !pairs.insert((number.int(), protocol.text())) {
            e.duplicate(&p.path, json!({"protocol": protocol.v, "port": number.v}));
        }
    }
}

/// The longest that a client sticks to a pod: a day.
const STICKY_SECONDS: i64 = 86400;

fn affinity(spec: &Part<'_>, e: &mut Errors) {
    let (kind, config) = (spec.get("sessionAffinity"), spec.get("sessionAffinityConfig"));
    kind.one_of(e, &["ClientIP", "None"]);
    if kind.text() == "None" && config.is_set() {
        config.forbidden(e, "must not be set when session affinity is None");
    }
    let timeout = config.get("clientIP").get("timeoutSeconds");
    if kind.text() == "ClientIP" && timeout.int().is_some_and(|s| !(1..=STICKY_SECONDS).contains(&s)) {
        timeout.invalid(e, format!("must be greater than 0 and less than {STICKY_SECONDS}"));
    }
}

fn addresses(spec: &Part<'_>, e: &mut Errors) {
    let (first, list) = (spec.get("clusterIP").text(), spec.get("clusterIPs"));
    let given: Vec<&str> = list.items().map(|ip| ip.text()).collect();
    match given.first() {
        None if !first.is_empty() => list.required(e, ""),
        Some(_) if first.is_empty() => list.invalid(e, "must be empty when `clusterIP` is not specified"),
        Some(ip) if *ip != first => list.invalid(e, "first value must match `clusterIP`"),
        _ => {}
    }
    let families = spec.get("ipFamilies");
    let mut seen = BTreeSet::new();
    for family in families.items() {
        family.one_of_if_set(e, &["IPv4", "IPv6"]);
        if !seen.insert(family.text()) {
            family.duplicate(e);
        }
    }
    spec.get("ipFamilyPolicy").one_of_if_set(e, &["PreferDualStack", "RequireDualStack", "SingleStack"]);
    let before = e.0.len();
    if given.first() == Some(&"None") && given.len() > 1 {
        list.invalid(e, "'None' must be the first and only value");
    }
    list.items().enumerate().filter(|(i, ip)| *i > 0 || ip.text() != "None").for_each(|(_, ip)| net::ip(&ip, e));
    if given.len() > 2 {
        list.invalid(e, "may only hold up to 2 values");
    }
    if e.0.len() > before || is_headless(spec) {
        return;
    }
    if given.len() > 1 && net::is_dual_stack(given.iter().map(|ip| ip.parse().ok())) == Some(false) {
        list.invalid(e, "may specify no more than one IP for each IP family");
    }
    for ((i, ip), family) in list.items().enumerate().zip(families.items()) {
        let is_four = !ip.text().contains(':');
        if (family.text() == "IPv4") != is_four {
            ip.invalid(e, format!("expected an {} value as indicated by `ipFamilies[{i}]`", family.text()));
        }
    }
}

const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Fields that only a load balancer reads.
fn balancer(svc: &Value, spec: &Part<'_>, e: &mut Errors) {
    let balanced = spec.get("type").text() == "LoadBalancer";
    let ranges = Part::new(spec.get("loadBalancerSourceRanges").v, spec.path.child("LoadBalancerSourceRanges"));
    let annotation = &svc["metadata"]["annotations"][SOURCE_RANGES];
    if !ranges.list().is_empty() {
        if !balanced {
            ranges.forbidden(e, ONLY_BALANCED);
        }
        ranges.items().for_each(|r| net::cidr_text(&r, r.text().trim(), e));
    } else if annotation.is_string() {
        let old = Part::new(annotation, Path::new("metadata.annotations").key(SOURCE_RANGES));
        if !balanced {
            old.forbidden(e, ONLY_BALANCED);
        }
        old.text().split(',').map(str::trim).filter(|r| !r.is_empty()).for_each(|r| net::cidr_text(&old, r, e));
    }
    if balanced {
        if spec.get("loadBalancerClass").is_set() {
            spec.get("loadBalancerClass").must(e, names::qualified_name);
        }
        return;
    }
    for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"].map(|f| spec.get(f)).iter().filter(|f| f.is_set()) {
        field.forbidden(e, ONLY_BALANCED);
    }
}

fn traffic(spec: &Part<'_>, kind: &str, e: &mut Errors) {
    let (outside, inside) = (spec.get("externalTrafficPolicy"), spec.get("internalTrafficPolicy"));
    let external = matches!(kind, "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && !is_empty(spec.get("externalIPs").v));
    if external {
        outside.one_of(e, &["Cluster", "Local"]);
    } else if !outside.text().is_empty() {
        outside.invalid(e, "may only be set for externally-accessible services");
    }
    let health = spec.get("healthCheckNodePort");
    if (kind != "LoadBalancer" || outside.text() != "Local") && health.int().unwrap_or(0) != 0 {
        health.invalid(e, "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'");
    }
    inside.one_of_if_set(e, &["Cluster", "Local"]);
    spec.get("trafficDistribution").one_of_if_set(e, &["PreferClose", "PreferSameNode", "PreferSameZone"]);
}

fn check_update(new: &Value, old: &Value, e: &mut Errors) {
    let (n, o) = (Part::of(new, "spec"), Part::of(old, "spec"));
    let (ips, had) = (n.get("clusterIPs"), o.get("clusterIPs"));
    let both = |kind: &str| [&n, &o].iter().all(|s| s.get("type").text() == kind);
    if needs_ip(new) && needs_ip(old) && !had.list().is_empty() && had.list().first() != ips.list().first() {
        e.invalid(&ips.path.index(0), ips.v.clone(), "may not change once set");
    }
    if both("LoadBalancer") {
        if !same(n.get("loadBalancerClass").v, o.get("loadBalancerClass").v) {
            n.get("loadBalancerClass").invalid(e, "may not change once set");
        }
        let (health, before) = (n.get("healthCheckNodePort"), o.get("healthCheckNodePort").int().unwrap_or(0));
        if health.int().is_some_and(|n| n != 0 && before != 0 && n != before) {
            health.forbidden(e, "field is immutable");
        }
    }
}
