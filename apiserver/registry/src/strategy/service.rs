//! The strategy and validation for Services.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::{Value, json};

use super::{DEFAULT_STRATEGY, SelectableField, StatusMetadataPolicy, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{
    copy_at, int_at, is_semantically_empty, list_at, list_mut, semantic_eq, set_at, str_at,
};
use crate::validation::field_value::FieldValue;
use crate::validation::names::{self, NameRule};
use crate::validation::pod::containers::PROTOCOLS;
use crate::validation::{net, status};

pub const STRATEGY: Strategy = Strategy {
    name_rule: NameRule::Label,
    status_metadata: StatusMetadataPolicy::Writable,
    defaults: defaults::network::default_service,
    prepare_create,
    prepare_update,
    validate: validate_service,
    validate_update: validate_service_update,
    validate_status: status::cluster::validate_service_status,
    return_deleted_object: true,
    allow_create_on_update: true,
    selectable_fields: SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SELECTABLE_FIELDS: &[SelectableField] = &[
    ("spec.clusterIP", |s| {
        str_at(s, &["spec", "clusterIP"]).into()
    }),
    ("spec.type", |s| str_at(s, &["spec", "type"]).into()),
];

fn prepare_create(service: &mut Value) {
    normalize_cluster_ips(service, None);
    set_at(service, &["status"], json!({"loadBalancer": {}}));
}

/// Keeps `clusterIP` and `clusterIPs[0]` equal: a change to either field is applied to the other.
fn normalize_cluster_ips(service: &mut Value, old: Option<&Value>) {
    let ip = str_at(service, &["spec", "clusterIP"]).to_string();
    let is_list_unchanged = old.is_some_and(|stored| {
        semantic_eq(
            &stored["spec"]["clusterIPs"],
            &service["spec"]["clusterIPs"],
        )
    });
    let is_ip_unchanged = old.is_some_and(|stored| str_at(stored, &["spec", "clusterIP"]) == ip);
    if ip.is_empty() && (old.is_none() || is_ip_unchanged) {
        if let Some(first) = list_at(service, &["spec", "clusterIPs"]).first().cloned() {
            set_at(service, &["spec", "clusterIP"], first);
        }
    } else if !is_ip_unchanged
        && (is_list_unchanged || is_semantically_empty(&service["spec"]["clusterIPs"]))
    {
        let list = if ip.is_empty() {
            Value::Null
        } else {
            json!([ip])
        };
        set_at(service, &["spec", "clusterIPs"], list);
    }
}

fn needs_cluster_ip(service: &Value) -> bool {
    matches!(
        str_at(service, &["spec", "type"]),
        "ClusterIP" | "NodePort" | "LoadBalancer"
    )
}

fn needs_node_ports(service: &Value) -> bool {
    let service_type = str_at(service, &["spec", "type"]);
    service_type == "NodePort"
        || (service_type == "LoadBalancer"
            && service["spec"]["allocateLoadBalancerNodePorts"] != json!(false))
}

/// Preserves the allocated cluster IPs and node ports that a PUT omits. On a change of type, drops
/// the fields that the new type does not use.
fn prepare_update(service: &mut Value, old: &Value) {
    if needs_cluster_ip(service) && needs_cluster_ip(old) {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            if is_semantically_empty(&service["spec"][field]) || service["spec"][field] == "" {
                copy_at(service, old, &["spec", field]);
            }
        }
    }
    normalize_cluster_ips(service, Some(old));
    let old_ports: BTreeMap<&str, i64> = list_at(old, &["spec", "ports"])
        .iter()
        .map(|old_port| (str_at(old_port, &["name"]), node_port(old_port)))
        .collect();
    let keeps_node_ports = needs_node_ports(service) && needs_node_ports(old);
    let requested: BTreeSet<i64> = list_at(service, &["spec", "ports"])
        .iter()
        .map(node_port)
        .collect();
    for port in list_mut(service, &["spec", "ports"]) {
        // Ports are matched by name, so that external clients keep reaching a port on the same node
        // port when its other fields change.
        let old_node_port = old_ports.get(str_at(port, &["name"])).copied().unwrap_or(0);
        if keeps_node_ports
            && node_port(port) == 0
            && old_node_port != 0
            && !requested.contains(&old_node_port)
        {
            set_at(port, &["nodePort"], json!(old_node_port));
        }
    }
    if needs_health_check_port(service)
        && int_at(service, &["spec", "healthCheckNodePort"]).unwrap_or(0) == 0
    {
        copy_at(service, old, &["spec", "healthCheckNodePort"]);
    }
    drop_type_dependent_fields(service, old);
}

fn needs_health_check_port(service: &Value) -> bool {
    service["spec"]["type"] == "LoadBalancer" && service["spec"]["externalTrafficPolicy"] == "Local"
}

fn drop_unchanged_node_ports(service: &mut Value, old: &Value) {
    let allocated = BTreeSet::from_iter(list_at(old, &["spec", "ports"]).iter().map(node_port));
    for port in list_mut(service, &["spec", "ports"]) {
        if allocated.contains(&node_port(port)) {
            set_at(port, &["nodePort"], Value::Null);
        }
    }
}

/// Returns the node port, or 0 if none is allocated yet.
fn node_port(port: &Value) -> i64 {
    port["nodePort"].as_i64().unwrap_or(0)
}

/// Clears the fields that no longer apply to the Service's type, unless this write changes them.
fn drop_type_dependent_fields(service: &mut Value, old: &Value) {
    let service_type = str_at(service, &["spec", "type"]).to_string();
    let has_node_ports = matches!(service_type.as_str(), "NodePort" | "LoadBalancer");
    let is_external = has_node_ports
        || (service_type == "ClusterIP" && !is_semantically_empty(&service["spec"]["externalIPs"]));
    let had_node_ports = matches!(str_at(old, &["spec", "type"]), "NodePort" | "LoadBalancer");
    if had_node_ports && !has_node_ports {
        drop_unchanged_node_ports(service, old);
    }
    if service_type != "LoadBalancer" {
        set_at(service, &["status", "loadBalancer"], json!({}));
    }
    for (field, applies) in [
        ("externalTrafficPolicy", is_external),
        ("healthCheckNodePort", needs_health_check_port(service)),
        (
            "allocateLoadBalancerNodePorts",
            service_type == "LoadBalancer",
        ),
        ("loadBalancerClass", service_type == "LoadBalancer"),
        ("internalTrafficPolicy", service_type != "ExternalName"),
        ("ipFamilies", service_type != "ExternalName"),
        ("ipFamilyPolicy", service_type != "ExternalName"),
    ] {
        if !applies && semantic_eq(&service["spec"][field], &old["spec"][field]) {
            set_at(service, &["spec", field], Value::Null);
        }
    }
    if service_type == "ExternalName"
        && semantic_eq(&service["spec"]["clusterIP"], &old["spec"]["clusterIP"])
    {
        for field in ["clusterIP", "clusterIPs"] {
            set_at(service, &["spec", field], Value::Null);
        }
    }
}

const SERVICE_TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const LOAD_BALANCER_ONLY_MSG: &str = "may only be used when `type` is 'LoadBalancer'";

fn is_headless(spec: &FieldValue<'_>) -> bool {
    spec.get("clusterIP").text() == "None"
}

fn validate_service(service: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(service, "spec");
    let service_type = spec.get("type").text();
    let ports = spec.get("ports");
    if ports.list().is_empty() && !is_headless(&spec) && service_type != "ExternalName" {
        ports.required(errors, "");
    }
    match service_type {
        "ExternalName" => validate_external_name(&spec, errors),
        "LoadBalancer" | "NodePort" if is_headless(&spec) => {
            let path = spec.path.child("clusterIPs").index(0);
            errors.invalid(
                &path,
                "None",
                format!("may not be set to 'None' for {service_type} services"),
            );
        }
        _ => {}
    }
    validate_ports(&ports, service_type, errors);
    crate::validation::meta::validate_labels(
        spec.get("selector").value,
        &spec.path.child("selector"),
        errors,
    );
    validate_session_affinity(&spec, errors);
    if service_type != "ExternalName" {
        validate_cluster_ips(&spec, errors);
    }
    for ip in spec.get("externalIPs").items() {
        if ip.text().parse::<std::net::IpAddr>().is_err() {
            net::validate_ip(&ip, errors)
        } else {
            net::validate_non_special_ip(&ip, errors)
        }
    }
    spec.get("type").check_one_of(errors, SERVICE_TYPES);
    validate_load_balancer_fields(service, &spec, errors);
    validate_traffic_policies(&spec, service_type, errors);
    validate_topology_annotations(&service["metadata"]["annotations"], errors);
}

fn validate_topology_annotations(annotations: &Value, errors: &mut Errors) {
    const MODE: &str = "service.kubernetes.io/topology-mode";
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    if let (Some(mode), Some(hints)) = (annotations.get(MODE), annotations.get(HINTS))
        && mode != hints
    {
        let detail = format!("must match annotations[{HINTS}] when both are specified");
        errors.invalid(
            &Path::new("metadata.annotations").key(MODE),
            mode.clone(),
            detail,
        );
    }
}

fn validate_external_name(spec: &FieldValue<'_>, errors: &mut Errors) {
    for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"]
        .map(|f| spec.get(f))
        .iter()
        .filter(|f| !is_semantically_empty(f.value))
    {
        field.forbidden(errors, "may not be set for ExternalName services");
    }
    let name = spec.get("externalName");
    let text = name.text().strip_suffix('.').unwrap_or(name.text());
    if text.is_empty() {
        return name.required(errors, "");
    }
    names::dns1123_subdomain(text)
        .into_iter()
        .for_each(|detail| errors.invalid(&name.path, text, detail));
}

fn validate_ports(ports: &FieldValue<'_>, service_type: &str, errors: &mut Errors) {
    let mut seen_names = BTreeSet::new();
    let mut seen_ports = BTreeSet::new();
    let mut seen_node_ports = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        let number = port.get("port");
        let protocol = port.get("protocol");
        let target = port.get("targetPort");
        if ports.list().len() > 1 {
            name.check_required_format(errors, names::dns1123_label)
        } else {
            name.check_format_if_set(errors, names::dns1123_label)
        }
        if !name.text().is_empty() && !seen_names.insert(name.text()) {
            name.duplicate(errors);
        }
        number.check_port(errors);
        protocol.check_one_of(errors, PROTOCOLS);
        crate::validation::pod::handlers::validate_port_number_or_name(&target, errors);
        super::endpoints::validate_app_protocol(&port.get("appProtocol"), errors);
        let node_port_field = port.get("nodePort");
        let node_port_number = node_port_field.int().unwrap_or(0);
        if service_type == "ClusterIP" && node_port_number != 0 {
            node_port_field.forbidden(errors, "may not be used when `type` is 'ClusterIP'");
        }
        if node_port_number != 0 && !seen_node_ports.insert((node_port_number, protocol.text())) {
            node_port_field.duplicate(errors);
        }
        if !seen_ports.insert((number.int(), protocol.text())) {
            errors.duplicate(
                &port.path,
                json!({"protocol": protocol.value, "port": number.value}),
            );
        }
    }
}

/// The longest `ClientIP` session affinity timeout: one day.
const MAX_SESSION_AFFINITY_SECONDS: i64 = 86400;

fn validate_session_affinity(spec: &FieldValue<'_>, errors: &mut Errors) {
    let affinity_type = spec.get("sessionAffinity");
    let config = spec.get("sessionAffinityConfig");
    affinity_type.check_one_of(errors, &["ClientIP", "None"]);
    if affinity_type.text() == "None" && config.is_set() {
        config.forbidden(errors, "must not be set when session affinity is None");
    }
    let timeout = config.get("clientIP").get("timeoutSeconds");
    if affinity_type.text() == "ClientIP"
        && timeout
            .int()
            .is_some_and(|s| !(1..=MAX_SESSION_AFFINITY_SECONDS).contains(&s))
    {
        timeout.invalid(
            errors,
            format!("must be greater than 0 and less than {MAX_SESSION_AFFINITY_SECONDS}"),
        );
    }
}

fn validate_cluster_ips(spec: &FieldValue<'_>, errors: &mut Errors) {
    let cluster_ip = spec.get("clusterIP").text();
    let cluster_ips = spec.get("clusterIPs");
    let ips: Vec<&str> = cluster_ips.items().map(|ip| ip.text()).collect();
    match ips.first() {
        None if !cluster_ip.is_empty() => cluster_ips.required(errors, ""),
        Some(_) if cluster_ip.is_empty() => {
            cluster_ips.invalid(errors, "must be empty when `clusterIP` is not specified")
        }
        Some(ip) if *ip != cluster_ip => {
            cluster_ips.invalid(errors, "first value must match `clusterIP`")
        }
        _ => {}
    }
    let families = spec.get("ipFamilies");
    let mut seen = BTreeSet::new();
    for family in families.items() {
        family.check_one_of_if_set(errors, &["IPv4", "IPv6"]);
        if !seen.insert(family.text()) {
            family.duplicate(errors);
        }
    }
    spec.get("ipFamilyPolicy").check_one_of_if_set(
        errors,
        &["PreferDualStack", "RequireDualStack", "SingleStack"],
    );
    let errors_before = errors.0.len();
    if ips.first() == Some(&"None") && ips.len() > 1 {
        cluster_ips.invalid(errors, "'None' must be the first and only value");
    }
    cluster_ips
        .items()
        .enumerate()
        .filter(|(i, ip)| *i > 0 || ip.text() != "None")
        .for_each(|(_, ip)| net::validate_ip(&ip, errors));
    if ips.len() > 2 {
        cluster_ips.invalid(errors, "may only hold up to 2 values");
    }
    if errors.0.len() > errors_before || is_headless(spec) {
        return;
    }
    if ips.len() > 1 && net::is_dual_stack(ips.iter().map(|ip| ip.parse().ok())) == Some(false) {
        cluster_ips.invalid(errors, "may specify no more than one IP for each IP family");
    }
    for ((i, ip), family) in cluster_ips.items().enumerate().zip(families.items()) {
        let is_ipv4 = !ip.text().contains(':');
        if (family.text() == "IPv4") != is_ipv4 {
            ip.invalid(
                errors,
                format!(
                    "expected an {} value as indicated by `ipFamilies[{i}]`",
                    family.text()
                ),
            );
        }
    }
}

const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Validates the fields that apply only to LoadBalancer Services.
fn validate_load_balancer_fields(service: &Value, spec: &FieldValue<'_>, errors: &mut Errors) {
    let is_load_balancer = spec.get("type").text() == "LoadBalancer";
    let ranges = FieldValue::new(
        spec.get("loadBalancerSourceRanges").value,
        spec.path.child("LoadBalancerSourceRanges"),
    );
    let annotation = &service["metadata"]["annotations"][SOURCE_RANGES_ANNOTATION];
    if !ranges.list().is_empty() {
        if !is_load_balancer {
            ranges.forbidden(errors, LOAD_BALANCER_ONLY_MSG);
        }
        ranges
            .items()
            .for_each(|range| net::validate_cidr_text(&range, range.text().trim(), errors));
    } else if annotation.is_string() {
        let annotated_ranges = FieldValue::new(
            annotation,
            Path::new("metadata.annotations").key(SOURCE_RANGES_ANNOTATION),
        );
        if !is_load_balancer {
            annotated_ranges.forbidden(errors, LOAD_BALANCER_ONLY_MSG);
        }
        annotated_ranges
            .text()
            .split(',')
            .map(str::trim)
            .filter(|range| !range.is_empty())
            .for_each(|range| net::validate_cidr_text(&annotated_ranges, range, errors));
    }
    if is_load_balancer {
        if spec.get("loadBalancerClass").is_set() {
            spec.get("loadBalancerClass")
                .check_format(errors, names::qualified_name);
        }
        return;
    }
    for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"]
        .map(|f| spec.get(f))
        .iter()
        .filter(|f| f.is_set())
    {
        field.forbidden(errors, LOAD_BALANCER_ONLY_MSG);
    }
}

fn validate_traffic_policies(spec: &FieldValue<'_>, service_type: &str, errors: &mut Errors) {
    let external_policy = spec.get("externalTrafficPolicy");
    let internal_policy = spec.get("internalTrafficPolicy");
    let is_external = matches!(service_type, "NodePort" | "LoadBalancer")
        || (service_type == "ClusterIP" && !is_semantically_empty(spec.get("externalIPs").value));
    if is_external {
        external_policy.check_one_of(errors, &["Cluster", "Local"]);
    } else if !external_policy.text().is_empty() {
        external_policy.invalid(errors, "may only be set for externally-accessible services");
    }
    let health_check_port = spec.get("healthCheckNodePort");
    if (service_type != "LoadBalancer" || external_policy.text() != "Local")
        && health_check_port.int().unwrap_or(0) != 0
    {
        health_check_port.invalid(
            errors,
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'",
        );
    }
    internal_policy.check_one_of_if_set(errors, &["Cluster", "Local"]);
    spec.get("trafficDistribution")
        .check_one_of_if_set(errors, &["PreferClose", "PreferSameNode", "PreferSameZone"]);
}

/// Checks that an update only adds or removes the secondary cluster IP or IP family.
fn validate_kept_entries(new: &FieldValue<'_>, old: &FieldValue<'_>, errors: &mut Errors) {
    let kept = old.list().iter().take(new.list().len().max(1));
    for (i, entry) in kept.enumerate() {
        if new.list().get(i) != Some(entry) {
            errors.invalid(
                &new.path.index(i),
                new.value.clone(),
                "may not change once set",
            );
        }
    }
}

fn validate_service_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new_spec = FieldValue::from_field(new, "spec");
    let old_spec = FieldValue::from_field(old, "spec");
    let both_have_type = |service_type: &str| {
        [&new_spec, &old_spec]
            .iter()
            .all(|s| s.get("type").text() == service_type)
    };
    if needs_cluster_ip(new) && needs_cluster_ip(old) {
        validate_kept_entries(
            &new_spec.get("clusterIPs"),
            &old_spec.get("clusterIPs"),
            errors,
        );
        // A headless Service has no addresses, so its families can change freely.
        if !is_headless(&new_spec) && !is_headless(&old_spec) {
            validate_kept_entries(
                &new_spec.get("ipFamilies"),
                &old_spec.get("ipFamilies"),
                errors,
            );
        }
    }
    if both_have_type("LoadBalancer") {
        if !semantic_eq(
            new_spec.get("loadBalancerClass").value,
            old_spec.get("loadBalancerClass").value,
        ) {
            new_spec
                .get("loadBalancerClass")
                .invalid(errors, "may not change once set");
        }
        let health_check_port = new_spec.get("healthCheckNodePort");
        let old_port = old_spec.get("healthCheckNodePort").int().unwrap_or(0);
        if health_check_port
            .int()
            .is_some_and(|port| port != 0 && old_port != 0 && port != old_port)
        {
            health_check_port.forbidden(errors, "field is immutable");
        }
    }
}
