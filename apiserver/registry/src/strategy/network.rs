//! Strategies and validation for Ingresses, IngressClasses and NetworkPolicies.

use kontiki_machinery::cidr;
use kontiki_tree::Value;

use super::{GenerationPolicy, STATUS_WRITES_METADATA, Strategy, WITH_SPEC_GENERATION};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::map_at;
use crate::validation::field_value::FieldValue;
use crate::validation::meta::validate_label_selector;
use crate::validation::pod::containers::PROTOCOLS;
use crate::validation::{names, net, status};

pub const INGRESS: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    defaults: defaults::network::default_ingress,
    validate: validate_ingress,
    validate_status: status::cluster::validate_ingress_status,
    validate_create: |object, errors| {
        let annotation = map_at(object, &["metadata", "annotations"])
            .and_then(|a| a.get("kubernetes.io/ingress.class"));
        let class = &object["spec"]["ingressClassName"];
        if let Some(annotated_class) = annotation.filter(|a| class.is_string() && *a != class) {
            let path = Path::new("annotations").child("kubernetes.io/ingress.class");
            errors.invalid(
                &path,
                annotated_class.clone(),
                "must match `ingressClassName` when both are specified",
            );
        }
    },
    ..STATUS_WRITES_METADATA
};

pub const INGRESS_CLASS: Strategy = Strategy {
    defaults: defaults::network::default_ingress_class,
    validate: validate_ingress_class,
    validate_update: |new, old, errors| {
        errors.immutable(
            &Path::new("spec.controller"),
            &new["spec"]["controller"],
            &old["spec"]["controller"],
        )
    },
    ..WITH_SPEC_GENERATION
};

pub const NETWORK_POLICY: Strategy = Strategy {
    defaults: defaults::network::default_network_policy,
    validate: validate_network_policy,
    ..WITH_SPEC_GENERATION
};

fn validate_ingress(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    let rules = spec.get("rules");
    let default_backend = spec.get("defaultBackend");
    if rules.list().is_empty() && !default_backend.is_set() {
        errors.invalid(
            &spec.path,
            rules.value.clone(),
            "either `defaultBackend` or `rules` must be specified",
        );
    }
    if default_backend.is_set() {
        validate_ingress_backend(&default_backend, errors);
    }
    for rule in rules.items() {
        validate_ingress_host(&rule.get("host"), errors);
        let http = rule.get("http");
        if !http.is_set() {
            continue;
        }
        if http.get("paths").list().is_empty() {
            http.get("paths").required(errors, "");
        }
        http.get("paths")
            .items()
            .for_each(|p| validate_http_path(&p, errors));
    }
    for tls in spec.get("tls").items() {
        tls.get("hosts")
            .items()
            .for_each(|h| validate_wildcard_dns_name(&h, errors));
        tls.get("secretName")
            .check_format_if_set(errors, names::dns1123_subdomain);
    }
    let class = spec.get("ingressClassName");
    if class.is_set() {
        class.check_format(errors, names::dns1123_subdomain);
    }
}

fn validate_ingress_host(host: &FieldValue<'_>, errors: &mut Errors) {
    if host.text().is_empty() {
        return;
    }
    if host.text().parse::<std::net::IpAddr>().is_ok() {
        host.invalid(errors, "must be a DNS name, not an IP address");
    }
    validate_wildcard_dns_name(host, errors);
}

fn validate_wildcard_dns_name(name: &FieldValue<'_>, errors: &mut Errors) {
    name.check_format(
        errors,
        if name.text().contains('*') {
            names::wildcard_subdomain
        } else {
            names::dns1123_subdomain
        },
    );
}

fn validate_http_path(http_path: &FieldValue<'_>, errors: &mut Errors) {
    let path_type = http_path.get("pathType");
    let path = http_path.get("path");
    if !path_type.is_set() {
        return path_type.required(errors, "pathType must be specified");
    }
    let is_strict = ["Exact", "Prefix"].contains(&path_type.text());
    if (is_strict || !path.text().is_empty()) && !path.text().starts_with('/') {
        errors.invalid(&path.path, path.text(), "must be an absolute path");
    }
    if is_strict {
        for sequence in ["//", "/./", "/../", "%2f", "%2F"]
            .iter()
            .filter(|s| path.text().contains(**s))
        {
            path.invalid(errors, format!("must not contain '{sequence}'"));
        }
        for suffix in ["/..", "/."].iter().filter(|s| path.text().ends_with(**s)) {
            path.invalid(errors, format!("cannot end with '{suffix}'"));
        }
    }
    path_type.check_one_of_if_set(errors, &["Exact", "ImplementationSpecific", "Prefix"]);
    validate_ingress_backend(&http_path.get("backend"), errors);
}

fn validate_ingress_backend(target: &FieldValue<'_>, errors: &mut Errors) {
    let resource = target.get("resource");
    let service = target.get("service");
    match (resource.is_set(), service.is_set()) {
        (true, true) => errors.invalid(
            &target.path,
            "",
            "cannot set both resource and service backends",
        ),
        (false, false) => {
            errors.invalid(&target.path, "", "resource or service backend is required")
        }
        (true, false) => validate_typed_reference(&resource, errors),
        (false, true) => {
            service
                .get("name")
                .check_required_format(errors, names::dns1123_label);
            let name = service.get("port").get("name");
            let number = service.get("port").get("number");
            match (name.text().is_empty(), number.int().unwrap_or(0) == 0) {
                (false, false) => {
                    errors.invalid(&target.path, "", "cannot set both port name & port number")
                }
                (true, true) => target.required(errors, "port name or number is required"),
                (false, true) => name.check_format(errors, names::port_name),
                (true, false) => number.check_port(errors),
            }
        }
    }
}

fn validate_typed_reference(reference: &FieldValue<'_>, errors: &mut Errors) {
    if reference.get("apiGroup").is_set() {
        reference
            .get("apiGroup")
            .check_format(errors, names::dns1123_subdomain);
    }
    for field in ["kind", "name"] {
        reference
            .get(field)
            .check_required_format(errors, |s| names::path_segment(s, false));
    }
}

/// Maximum length of an IngressClass's `spec.controller`.
const MAX_CONTROLLER_BYTES: usize = 250;

fn validate_ingress_class(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    let controller = spec.get("controller");
    controller.check_required_format(errors, names::domain_prefixed_path);
    if controller.text().len() > MAX_CONTROLLER_BYTES {
        errors.too_long(&controller.path, MAX_CONTROLLER_BYTES);
    }
    let parameters = spec.get("parameters");
    if !parameters.is_set() {
        return;
    }
    validate_typed_reference(&parameters, errors);
    let scope = parameters.get("scope");
    let namespace = parameters.get("namespace");
    match scope.text() {
        "Namespace" if !namespace.is_set() => {
            namespace.required(errors, "`parameters.scope` is set to 'Namespace'")
        }
        "Namespace" => namespace.check_format(errors, names::dns1123_label),
        "Cluster" if namespace.is_set() => {
            namespace.forbidden(errors, "`parameters.scope` is set to 'Cluster'")
        }
        _ => scope.check_one_of(errors, &["Cluster", "Namespace"]),
    }
}

fn validate_network_policy(p: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(p, "spec");
    validate_label_selector(
        &spec.value["podSelector"],
        &spec.path.child("podSelector"),
        errors,
    );
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports")
                .items()
                .for_each(|p| validate_network_policy_port(&p, errors));
            rule.get(peers)
                .items()
                .for_each(|p| validate_network_policy_peer(&p, errors));
        }
    }
    let types = spec.get("policyTypes");
    if types.list().len() > 2 {
        return types.invalid(errors, "may not specify more than two policyTypes");
    }
    types
        .items()
        .for_each(|t| t.check_one_of_if_set(errors, &["Ingress", "Egress"]));
}

fn validate_network_policy_port(entry: &FieldValue<'_>, errors: &mut Errors) {
    let protocol = entry.get("protocol");
    let port = entry.get("port");
    let end_port = entry.get("endPort");
    if protocol.is_set() && !PROTOCOLS.contains(&protocol.text()) {
        protocol.unsupported(errors, &["TCP", "UDP", "SCTP"]);
    }
    if !port.is_set() {
        if end_port.is_set() {
            end_port.invalid(errors, "may not be specified when `port` is not specified");
        }
        return;
    }
    crate::validation::pod::handlers::validate_port_number_or_name(&port, errors);
    if !end_port.is_set() {
        return;
    }
    match port.int() {
        None => end_port.invalid(errors, "may not be specified when `port` is non-numeric"),
        Some(n) => {
            if end_port.int().unwrap_or(0) < n {
                end_port.invalid(errors, "must be greater than or equal to `port`");
            }
            end_port.check_port(errors);
        }
    }
}

fn validate_network_policy_peer(entry: &FieldValue<'_>, errors: &mut Errors) {
    let pod_selector = entry.get("podSelector");
    let namespace_selector = entry.get("namespaceSelector");
    let block = entry.get("ipBlock");
    for selector in [&pod_selector, &namespace_selector] {
        validate_label_selector(selector.value, &selector.path, errors);
    }
    let has_selector = pod_selector.is_set() || namespace_selector.is_set();
    if !block.is_set() {
        if !has_selector {
            entry.required(errors, "must specify a peer");
        }
        return;
    }
    validate_ip_block(&block, errors);
    if has_selector {
        entry.forbidden(errors, "may not specify both ipBlock and another peer");
    }
}

fn validate_ip_block(block: &FieldValue<'_>, errors: &mut Errors) {
    let cidr = block.get("cidr");
    if !cidr.check_required(errors) {
        return;
    }
    net::validate_cidr(&cidr, errors);
    let Ok(outer) = cidr::parse(cidr.text()) else {
        return;
    };
    for except in block.get("except").items() {
        net::validate_cidr(&except, errors);
        if cidr::parse(except.text()).is_ok_and(|inner| !cidr::strictly_contains(outer, inner)) {
            except.invalid(errors, "must be a strict subset of `cidr`");
        }
    }
}
