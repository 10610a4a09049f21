//! Statuses of Services, Ingresses, Namespaces, Nodes, ResourceQuotas and PVCs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use crate::field::{Errors, Path};
use crate::validate::part::Part;
use crate::validate::pod::resources;
use crate::validate::{names, net};

const RESIZE_STATUSES: &[&str] =
    &["ControllerResizeInProgress", "ControllerResizeInfeasible", "NodeResizeInProgress", "NodeResizeInfeasible", "NodeResizePending"];

/// A Service.
pub fn service(new: &Value, _old: &Value, e: &mut Errors) {
    let ingresses = Part::of(new, "status").get("loadBalancer").get("ingress");
    if new["spec"]["type"] != "LoadBalancer" && !ingresses.list().is_empty() {
        return ingresses.forbidden(e, "may only be used when `spec.type` is 'LoadBalancer'");
    }
    for ingress in ingresses.items() {
        load_balancer_address(&ingress, e);
        let mode = ingress.get("ipMode");
        if mode.is_set() && ingress.get("ip").text().is_empty() {
            mode.forbidden(e, "may not be specified when `ip` is not set");
        } else {
            mode.one_of_if_set(e, &["Proxy", "VIP"]);
        }
    }
}

/// An Ingress.
pub fn ingress(new: &Value, _old: &Value, e: &mut Errors) {
    Part::of(new, "status").get("loadBalancer").get("ingress").items().for_each(|ingress| load_balancer_address(&ingress, e));
}

fn load_balancer_address(ingress: &Part<'_>, e: &mut Errors) {
    let ip = ingress.get("ip");
    if !ip.text().is_empty() {
        net::ip(&ip, e);
    }
    let hostname = ingress.get("hostname");
    hostname.form(e, names::dns1123_subdomain);
    if hostname.text().parse::<IpAddr>().is_ok() {
        hostname.invalid(e, "must be a DNS name, not an IP address");
    }
}

/// A Namespace.
pub fn namespace(new: &Value, _old: &Value, e: &mut Errors) {
    let phase = &new["status"]["phase"];
    if new["metadata"]["deletionTimestamp"].is_null() && phase != "Active" {
        e.invalid(&Path::new("status.Phase"), phase.clone(), "may only be 'Active' if `deletionTimestamp` is empty");
    }
}

/// A Node. Its capacity is checked with the rest of the object.
pub fn node(new: &Value, _old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    let mut seen = BTreeSet::new();
    for address in status.get("addresses").items() {
        if !seen.insert((address.get("type").text(), address.get("address").text())) {
            address.duplicate(e);
        }
    }
    let mut previous = "";
    for feature in status.get("declaredFeatures").items() {
        let name = feature.text();
        if !is_feature_name(name) {
            feature.invalid(e, "must be an UpperCamelCase name of at most 253 characters, optionally followed by segments after '/'");
        } else if name == previous {
            feature.duplicate(e);
        } else if name < previous {
            feature.invalid(e, "list must be sorted alphabetically");
        }
        previous = name;
    }
}

fn is_feature_name(name: &str) -> bool {
    let is_segment = |text: &str| text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.chars().all(|c| c.is_ascii_alphanumeric());
    name.len() <= 253 && name.starts_with(|c: char| c.is_ascii_uppercase()) && name.split('/').all(is_segment)
}

/// A ResourceQuota.
pub fn resource_quota(new: &Value, _old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    for (name, amount) in status.get("hard").entries().chain(status.get("used").entries()) {
        resources::quota_name(name, &amount.path, e);
        resources::amount(name, &amount, e);
    }
}

/// A PersistentVolumeClaim.
pub fn persistent_volume_claim(new: &Value, _old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    let amounts = status.get("capacity").entries().chain(status.get("allocatedResources").entries());
    amounts.for_each(|(_, amount)| amount.non_negative_quantity(e));
    status.get("allocatedResourceStatuses").entries().for_each(|(_, state)| state.one_of_if_set(e, RESIZE_STATUSES));
}

/// A list of `metav1.Condition`.
pub(super) fn standard_conditions(conditions: &Part<'_>, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        let kind = condition.get("type");
        kind.must(e, names::qualified_name);
        if !seen.insert(kind.text()) {
            kind.duplicate(e);
        }
        condition.get("status").one_of(e, &["False", "True", "Unknown"]);
        condition.get("observedGeneration").non_negative(e);
        condition.get("lastTransitionTime").need(e);
        condition.get("reason").need(e);
    }
}
