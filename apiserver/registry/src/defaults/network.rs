//! Defaulting for Services, Endpoints, EndpointSlices, NetworkPolicies, Ingresses and
//! IngressClasses.

use kontiki_tree::{Value, json};

use crate::json::{ensure_map, list_at, list_mut, set_at, set_default, set_default_str, str_at};

pub fn default_service(obj: &mut Value) {
    let spec = ensure_map(obj, &["spec"]);
    set_default_str(spec, "type", "ClusterIP");
    set_default_str(spec, "sessionAffinity", "None");
    let service_type = str_at(obj, &["spec", "type"]).to_string();
    if obj["spec"]["sessionAffinity"] == "ClientIP" {
        set_default(
            ensure_map(obj, &["spec", "sessionAffinityConfig", "clientIP"]),
            "timeoutSeconds",
            10800,
        );
    } else {
        set_at(obj, &["spec", "sessionAffinityConfig"], Value::Null);
    }
    for service_port in list_mut(obj, &["spec", "ports"]) {
        let port = service_port["port"].as_i64().unwrap_or(0);
        let Some(fields) = service_port.as_object_mut() else {
            continue;
        };
        set_default_str(fields, "protocol", "TCP");
        if fields
            .get("targetPort")
            .is_none_or(|target| target.is_null() || target == 0 || target == "")
        {
            fields.insert("targetPort".into(), json!(port));
        }
    }
    let has_external_ips = !list_at(obj, &["spec", "externalIPs"]).is_empty();
    let spec = ensure_map(obj, &["spec"]);
    if service_type == "NodePort"
        || service_type == "LoadBalancer"
        || (service_type == "ClusterIP" && has_external_ips)
    {
        set_default_str(spec, "externalTrafficPolicy", "Cluster");
    }
    if service_type != "ExternalName" {
        set_default_str(spec, "internalTrafficPolicy", "Cluster");
    }
    if service_type == "LoadBalancer" {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
        for ingress in list_mut(obj, &["status", "loadBalancer", "ingress"]) {
            if !str_at(ingress, &["ip"]).is_empty() {
                set_default(ensure_map(ingress, &[]), "ipMode", "VIP");
            }
        }
    }
    set_default(ensure_map(obj, &["status"]), "loadBalancer", json!({}));
}

pub fn default_endpoints(obj: &mut Value) {
    for subset in list_mut(obj, &["subsets"]) {
        for port in list_mut(subset, &["ports"]) {
            set_default_str(ensure_map(port, &[]), "protocol", "TCP");
        }
    }
}

pub fn default_endpoint_slice(obj: &mut Value) {
    for port in list_mut(obj, &["ports"]) {
        let port = ensure_map(port, &[]);
        set_default(port, "name", "");
        set_default_str(port, "protocol", "TCP");
    }
}

pub fn default_network_policy(obj: &mut Value) {
    for (list, _) in [("ingress", "from"), ("egress", "to")] {
        for rule in list_mut(obj, &["spec", list]) {
            for port in list_mut(rule, &["ports"]) {
                set_default(ensure_map(port, &[]), "protocol", "TCP");
            }
        }
    }
    if list_at(obj, &["spec", "policyTypes"]).is_empty() {
        let has_egress = !list_at(obj, &["spec", "egress"]).is_empty();
        set_at(
            obj,
            &["spec", "policyTypes"],
            if has_egress {
                json!(["Ingress", "Egress"])
            } else {
                json!(["Ingress"])
            },
        );
    }
}

pub fn default_ingress(obj: &mut Value) {
    set_default(ensure_map(obj, &["status"]), "loadBalancer", json!({}));
}

pub fn default_ingress_class(obj: &mut Value) {
    if let Some(Value::Object(parameters)) = crate::json::at_mut(obj, &["spec", "parameters"]) {
        set_default(parameters, "scope", "Cluster");
    }
}

/// Defaults the port of the Service reference in a webhook's `clientConfig`.
pub fn default_webhook_client_config(client_config: &mut Value) {
    if let Some(Value::Object(service_ref)) = crate::json::at_mut(client_config, &["service"]) {
        set_default(service_ref, "port", 443);
    }
}
