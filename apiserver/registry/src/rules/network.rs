//! Rules of Ingresses, their classes, and network policies.

use serde_json::Value;

use super::{Generation, OPEN, Rules, WITH_SPEC};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::val::map_at;
use crate::validate::meta::label_selector;
use crate::validate::part::Part;
use crate::validate::pod::containers::PROTOCOLS;
use crate::validate::{names, net, status};

/// Ingresses.
pub const INGRESS: Rules = Rules {
    generation: Generation::Spec,
    defaults: defaults::network::ingress,
    validate: ingress,
    validate_status: status::cluster::ingress,
    validate_create: |i, e| {
        let annotation = map_at(i, &["metadata", "annotations"]).and_then(|a| a.get("kubernetes.io/ingress.class"));
        let class = &i["spec"]["ingressClassName"];
        if let Some(old) = annotation.filter(|a| class.is_string() && *a != class) {
            let path = Path::new("annotations").child("kubernetes.io/ingress.class");
            e.invalid(&path, old.clone(), "must match `ingressClassName` when both are specified");
        }
    },
    ..OPEN
};

/// IngressClasses.
pub const INGRESS_CLASS: Rules = Rules {
    defaults: defaults::network::ingress_class,
    validate: ingress_class,
    validate_update: |new, old, e| e.immutable(&Path::new("spec.controller"), &new["spec"]["controller"], &old["spec"]["controller"]),
    ..WITH_SPEC
};

/// NetworkPolicies.
pub const NETWORK_POLICY: Rules = Rules { defaults: defaults::network::network_policy, validate: network_policy, ..WITH_SPEC };

fn ingress(i: &Value, e: &mut Errors) {
    let spec = Part::of(i, "spec");
    let (rules, default) = (spec.get("rules"), spec.get("defaultBackend"));
    if rules.list().is_empty() && !default.is_set() {
        e.invalid(&spec.path, rules.v.clone(), "either `defaultBackend` or `rules` must be specified");
    }
    if default.is_set() {
        backend(&default, e);
    }
    for rule in rules.items() {
        host(&rule.get("host"), e);
        let http = rule.get("http");
        if !http.is_set() {
            continue;
        }
        if http.get("paths").list().is_empty() {
            http.get("paths").required(e, "");
        }
        http.get("paths").items().for_each(|p| path(&p, e));
    }
    for tls in spec.get("tls").items() {
        tls.get("hosts").items().for_each(|h| dns_name(&h, e));
        tls.get("secretName").form(e, names::dns1123_subdomain);
    }
    let class = spec.get("ingressClassName");
    if class.is_set() {
        class.must(e, names::dns1123_subdomain);
    }
}

fn host(host: &Part<'_>, e: &mut Errors) {
    if host.text().is_empty() {
        return;
    }
    if host.text().parse::<std::net::IpAddr>().is_ok() {
        host.invalid(e, "must be a DNS name, not an IP address");
    }
    dns_name(host, e);
}

fn dns_name(name: &Part<'_>, e: &mut Errors) {
    name.must(e, if name.text().contains('*') { names::wildcard_subdomain } else { names::dns1123_subdomain });
}

fn path(p: &Part<'_>, e: &mut Errors) {
    let (kind, path) = (p.get("pathType"), p.get("path"));
    if !kind.is_set() {
        return kind.required(e, "pathType must be specified");
    }
    let exact = ["Exact", "Prefix"].contains(&kind.text());
    if (exact || !path.text().is_empty()) && !path.text().starts_with('/') {
        e.invalid(&path.path, path.text(), "must be an absolute path");
    }
    if exact {
        for part in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|s| path.text().contains(**s)) {
            path.invalid(e, format!("must not contain '{part}'"));
        }
        for end in ["/..", "/."].iter().filter(|s| path.text().ends_with(**s)) {
            path.invalid(e, format!("cannot end with '{end}'"));
        }
    }
    kind.one_of_if_set(e, &["Exact", "ImplementationSpecific", "Prefix"]);
    backend(&p.get("backend"), e);
}

fn backend(b: &Part<'_>, e: &mut Errors) {
    let (resource, service) = (b.get("resource"), b.get("service"));
    match (resource.is_set(), service.is_set()) {
        (true, true) => e.invalid(&b.path, "", "cannot set both resource and service backends"),
        (false, false) => e.invalid(&b.path, "", "resource or service backend is required"),
        (true, false) => typed_reference(&resource, e),
        (false, true) => {
            service.get("name").need_form(e, names::dns1123_label);
            let (name, number) = (service.get("port").get("name"), service.get("port").get("number"));
            match (name.text().is_empty(), number.int().unwrap_or(0) == 0) {
                (false, false) => e.invalid(&b.path, "", "cannot set both port name & port number"),
                (true, true) => b.required(e, "port name or number is required"),
                (false, true) => name.must(e, names::port_name),
                (true, false) => number.port(e),
            }
        }
    }
}

fn typed_reference(r: &Part<'_>, e: &mut Errors) {
    if r.get("apiGroup").is_set() {
        r.get("apiGroup").must(e, names::dns1123_subdomain);
    }
    for field in ["kind", "name"] {
        r.get(field).need_form(e, |s| names::path_segment(s, false));
    }
}

/// The longest name of an ingress controller.
const CONTROLLER_BYTES: usize = 250;

fn ingress_class(c: &Value, e: &mut Errors) {
    let spec = Part::of(c, "spec");
    let controller = spec.get("controller");
    controller.need_form(e, names::domain_prefixed_path);
    if controller.text().len() > CONTROLLER_BYTES {
        e.too_long(&controller.path, CONTROLLER_BYTES);
    }
    let r = spec.get("parameters");
    if !r.is_set() {
        return;
    }
    typed_reference(&r, e);
    let (scope, ns) = (r.get("scope"), r.get("namespace"));
    match scope.text() {
        "Namespace" if !ns.is_set() => ns.required(e, "`parameters.scope` is set to 'Namespace'"),
        "Namespace" => ns.must(e, names::dns1123_label),
        "Cluster" if ns.is_set() => ns.forbidden(e, "`parameters.scope` is set to 'Cluster'"),
        _ => scope.one_of(e, &["Cluster", "Namespace"]),
    }
}

fn network_policy(p: &Value, e: &mut Errors) {
    let spec = Part::of(p, "spec");
    label_selector(&spec.v["podSelector"], &spec.path.child("podSelector"), e);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports").items().for_each(|p| policy_port(&p, e));
            rule.get(peers).items().for_each(|p| peer(&p, e));
        }
    }
    let types = spec.get("policyTypes");
    if types.list().len() > 2 {
        return types.invalid(e, "may not specify more than two policyTypes");
    }
    types.items().for_each(|t| t.one_of_if_set(e, &["Ingress", "Egress"]));
}

fn policy_port(p: &Part<'_>, e: &mut Errors) {
    let (protocol, port, end) = (p.get("protocol"), p.get("port"), p.get("endPort"));
    if protocol.is_set() && !PROTOCOLS.contains(&protocol.text()) {
        protocol.unsupported(e, &["TCP", "UDP", "SCTP"]);
    }
    if !port.is_set() {
        if end.is_set() {
            end.invalid(e, "may not be specified when `port` is not specified");
        }
        return;
    }
    crate::validate::pod::handlers::port_or_name(&port, e);
    if !end.is_set() {
        return;
    }
    match port.int() {
        None => end.invalid(e, "may not be specified when `port` is non-numeric"),
        Some(n) => {
            if end.int().unwrap_or(0) < n {
                end.invalid(e, "must be greater than or equal to `port`");
            }
            end.port(e);
        }
    }
}

fn peer(p: &Part<'_>, e: &mut Errors) {
    let (pods, namespaces, block) = (p.get("podSelector"), p.get("namespaceSelector"), p.get("ipBlock"));
    for selector in [&pods, &namespaces] {
        label_selector(selector.v, &selector.path, e);
    }
    let selects = pods.is_set() || namespaces.is_set();
    if !block.is_set() {
        if !selects {
            p.required(e, "must specify a peer");
        }
        return;
    }
    ip_block(&block, e);
    if selects {
        p.forbidden(e, "may not specify both ipBlock and another peer");
    }
}

fn ip_block(block: &Part<'_>, e: &mut Errors) {
    let cidr = block.get("cidr");
    if !cidr.need(e) {
        return;
    }
    net::cidr(&cidr, e);
    let Some(outer) = net::parse_cidr(cidr.text()) else { return };
    for except in block.get("except").items() {
        net::cidr(&except, e);
        if net::parse_cidr(except.text()).is_some_and(|inner| !net::strictly_contains(outer, inner)) {
            except.invalid(e, "must be a strict subset of `cidr`");
        }
    }
}
