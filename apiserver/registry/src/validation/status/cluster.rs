//! Status validation for Services, Ingresses, Namespaces, Nodes, ResourceQuotas and PVCs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kontiki_tree::Value;

use crate::field::{Errors, Path};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources;
use crate::validation::{names, net};

const RESIZE_STATUSES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub fn validate_service_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let ingresses = FieldValue::from_field(new, "status")
        .get("loadBalancer")
        .get("ingress");
    if new["spec"]["type"] != "LoadBalancer" && !ingresses.list().is_empty() {
        return ingresses.forbidden(
            errors,
            "may only be used when `spec.type` is 'LoadBalancer'",
        );
    }
    for ingress in ingresses.items() {
        validate_load_balancer_address(&ingress, errors);
        let mode = ingress.get("ipMode");
        if mode.is_set() && ingress.get("ip").text().is_empty() {
            mode.forbidden(errors, "may not be specified when `ip` is not set");
        } else {
            mode.check_one_of_if_set(errors, &["Proxy", "VIP"]);
        }
    }
}

pub fn validate_ingress_status(new: &Value, _old: &Value, errors: &mut Errors) {
    FieldValue::from_field(new, "status")
        .get("loadBalancer")
        .get("ingress")
        .items()
        .for_each(|ingress| validate_load_balancer_address(&ingress, errors));
}

fn validate_load_balancer_address(ingress: &FieldValue<'_>, errors: &mut Errors) {
    let ip = ingress.get("ip");
    if !ip.text().is_empty() {
        net::validate_ip(&ip, errors);
    }
    let hostname = ingress.get("hostname");
    hostname.check_format_if_set(errors, names::dns1123_subdomain);
    if hostname.text().parse::<IpAddr>().is_ok() {
        hostname.invalid(errors, "must be a DNS name, not an IP address");
    }
}

pub fn validate_namespace_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let phase = &new["status"]["phase"];
    if new["metadata"]["deletionTimestamp"].is_null() && phase != "Active" {
        errors.invalid(
            &Path::new("status.Phase"),
            phase.clone(),
            "may only be 'Active' if `deletionTimestamp` is empty",
        );
    }
}

/// Validates a Node's addresses and declared features. Its capacity is validated with the rest of
/// the object.
pub fn validate_node_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    let mut seen = BTreeSet::new();
    for address in status.get("addresses").items() {
        if !seen.insert((address.get("type").text(), address.get("address").text())) {
            address.duplicate(errors);
        }
    }
    let mut previous = "";
    for feature in status.get("declaredFeatures").items() {
        let name = feature.text();
        if !is_feature_name(name) {
            feature.invalid(
                errors,
                "must be an UpperCamelCase name of at most 253 characters, \
                optionally followed by segments after '/'",
            );
        } else if name == previous {
            feature.duplicate(errors);
        } else if name < previous {
            feature.invalid(errors, "list must be sorted alphabetically");
        }
        previous = name;
    }
}

fn is_feature_name(name: &str) -> bool {
    let is_segment = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && text.chars().all(|c| c.is_ascii_alphanumeric())
    };
    name.len() <= 253
        && name.starts_with(|c: char| c.is_ascii_uppercase())
        && name.split('/').all(is_segment)
}

pub fn validate_resource_quota_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    for (name, amount) in status
        .get("hard")
        .entries()
        .chain(status.get("used").entries())
    {
        resources::validate_quota_resource_name(name, &amount.path, errors);
        resources::validate_resource_quantity(name, &amount, errors);
    }
}

pub fn validate_pvc_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    let amounts = status
        .get("capacity")
        .entries()
        .chain(status.get("allocatedResources").entries());
    amounts.for_each(|(_, amount)| amount.check_non_negative_quantity(errors));
    status
        .get("allocatedResourceStatuses")
        .entries()
        .for_each(|(_, state)| state.check_one_of_if_set(errors, RESIZE_STATUSES));
    for map in ["allocatedResources", "allocatedResourceStatuses"].map(|field| status.get(field)) {
        for (name, _) in map.entries() {
            for detail in names::qualified_name(name) {
                errors.invalid(&map.path, name, detail);
            }
            if resources::is_native(name) && name != "storage" {
                errors.unsupported(&map.path, name, &["storage"]);
            }
        }
    }
}

/// Validates a list of `metav1.Condition`.
pub(crate) fn validate_conditions(conditions: &FieldValue<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        let condition_type = condition.get("type");
        condition_type.check_format(errors, names::qualified_name);
        if !seen.insert(condition_type.text()) {
            condition_type.duplicate(errors);
        }
        condition
            .get("status")
            .check_one_of(errors, &["False", "True", "Unknown"]);
        condition
            .get("observedGeneration")
            .check_non_negative(errors);
        condition.get("lastTransitionTime").check_required(errors);
        let reason = condition.get("reason");
        if reason.check_required(errors) && !is_condition_reason(reason.text()) {
            reason.invalid(errors, "must be an identifier, such as 'MyReason'");
        }
    }
}

/// Commas and colons can join several reasons.
fn is_condition_reason(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && !text.ends_with([',', ':'])
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_,:".contains(c))
}
