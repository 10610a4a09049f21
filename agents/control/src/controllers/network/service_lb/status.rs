//! Writes a Service's addresses to its status.
//!
//! A condition lists the addresses that this controller wrote. It tells them from those of another
//! load balancer, also after their nodes are deleted or their range is removed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kontiki_base::env::WallMs;
use serde_json::{Value, json};

use super::inputs::current_ingress;
use crate::kind::Kind;
use crate::load_balancer::assignment::{self, Assignment};
use crate::meta;
use crate::plan::Action;

/// The `ipMode` of a node's address. Only that node serves it.
const PROXY_MODE: &str = "Proxy";
/// The `ipMode` of an allocated address. Every node serves it to its own pods.
const VIP_MODE: &str = "VIP";
/// Type of the condition that lists the addresses of nodes.
const NODES_CONDITION: &str = "kontiki.dev/NodeLoadBalancer";

/// The addresses that a Service should have.
pub(super) enum Addresses {
    OfNodes(Vec<IpAddr>),
    Allocated(Vec<Assignment>),
}

impl Addresses {
    /// Returns each address with its `ipMode`.
    fn ingress(&self) -> Vec<(String, &'static str)> {
        match self {
            Self::OfNodes(ips) => ips.iter().map(|ip| (ip.to_string(), PROXY_MODE)).collect(),
            Self::Allocated(assignments) => {
                let ips = assignments.iter().map(|assignment| assignment.address);
                ips.map(|ip| (ip.to_string(), VIP_MODE)).collect()
            }
        }
    }

    fn condition(&self, now: WallMs) -> Option<Condition> {
        let (type_, status, reason, message) = match self {
            Self::OfNodes(ips) if !ips.is_empty() => {
                let list = Vec::from_iter(ips.iter().map(ToString::to_string)).join(" ");
                let message = format!("Served by the nodes at {list}");
                (NODES_CONDITION, "True", "NodesAssigned", message)
            }
            Self::Allocated(assignments) if !assignments.is_empty() => {
                let message = assignment::message(assignments);
                if assignments.iter().all(|a| a.node.is_some()) {
                    (assignment::CONDITION, "True", "NodeAssigned", message)
                } else {
                    (assignment::CONDITION, "False", "NoEligibleNode", message)
                }
            }
            _ => return None,
        };
        Some(Condition {
            type_: type_.into(),
            status: status.into(),
            reason: reason.into(),
            message,
            last_transition_time: meta::time(now),
            observed_generation: None,
        })
    }
}

fn conditions(service: &Service) -> impl Iterator<Item = &Condition> {
    let status = service.status.iter();
    status.flat_map(|status| status.conditions.iter().flatten())
}

fn is_own_condition(condition: &Condition) -> bool {
    [NODES_CONDITION, assignment::CONDITION].contains(&condition.type_.as_str())
}

fn own_condition(service: &Service) -> Option<&Condition> {
    conditions(service).find(|condition| is_own_condition(condition))
}

/// Returns whether the Service has addresses in the form that this controller writes with `mode`.
fn has_plain_ingress(service: &Service, mode: &str) -> bool {
    let spec = service.spec.as_ref();
    let has_class = spec.is_some_and(|spec| spec.load_balancer_class.is_some());
    let is_plain = |entry: &LoadBalancerIngress| {
        entry.ip_mode.as_deref() == Some(mode) && entry.hostname.is_none()
    };
    let ingress = current_ingress(service);
    !has_class && !ingress.is_empty() && ingress.iter().all(is_plain)
}

/// Returns whether the status may have something that this controller wrote.
pub(super) fn may_be_own(service: &Service) -> bool {
    has_plain_ingress(service, PROXY_MODE) || own_condition(service).is_some()
}

/// Returns whether another load balancer wrote the Service's addresses. Others also use
/// `ipMode: Proxy`, so an address must be in the condition or belong to a node. 0.2.0 wrote no
/// condition, and only this controller knows the nodes with which to add it.
pub(super) fn is_foreign(service: &Service, node_ips: &BTreeSet<&str>) -> bool {
    let ingress = current_ingress(service);
    let is_recorded = |ip: &str| {
        let condition = conditions(service).find(|found| found.type_ == NODES_CONDITION);
        condition.is_some_and(|condition| condition.message.split(' ').any(|word| word == ip))
    };
    let mut ips = ingress.iter().filter_map(|entry| entry.ip.as_deref());
    let has_node_addresses = has_plain_ingress(service, PROXY_MODE)
        && ips.any(|ip| node_ips.contains(ip) || is_recorded(ip));
    let is_allocated =
        has_plain_ingress(service, VIP_MODE) && assignment::of_service(service).next().is_some();
    !ingress.is_empty() && !has_node_addresses && !is_allocated
}

/// Removes the condition from a Service whose addresses belong to another load balancer.
pub(super) fn disown(service: &Service) -> Option<Action> {
    own_condition(service).map(|_| write(service, meta::to_json(service), None))
}

/// Writes the addresses and their condition, unless the Service has them.
pub(super) fn update(service: &Service, addresses: &Addresses, now: WallMs) -> Option<Action> {
    let old = own_condition(service);
    let mut condition = addresses.condition(now);
    if let Some((new, old)) = condition.as_mut().zip(old)
        && new.type_ == old.type_
        && new.status == old.status
    {
        new.last_transition_time = old.last_transition_time.clone();
    }
    let ingress = addresses.ingress();
    let current_ips = current_ingress(service).iter().flat_map(|entry| &entry.ip);
    if current_ips.eq(ingress.iter().map(|(ip, _)| ip)) && condition.as_ref() == old {
        return None;
    }
    let entry = |(ip, mode): &(String, &str)| json!({ "ip": ip, "ipMode": mode });
    let mut object = meta::to_json(service);
    object["status"]["loadBalancer"] = if ingress.is_empty() {
        json!({})
    } else {
        json!({ "ingress": Vec::from_iter(ingress.iter().map(entry)) })
    };
    Some(write(service, object, condition))
}

/// Writes the status of `object`, with `own` in place of this controller's conditions.
fn write(service: &Service, mut object: Value, own: Option<Condition>) -> Action {
    let others = conditions(service).filter(|condition| !is_own_condition(condition));
    let conditions = Vec::from_iter(others.cloned().chain(own));
    if let Some(status) = object["status"].as_object_mut() {
        status.remove("conditions");
        if !conditions.is_empty() {
            status.insert("conditions".into(), json!(conditions));
        }
    }
    Action::Update {
        kind: Kind::Service,
        object,
        expected_revision: meta::revision(&service.metadata),
        subresource: "status",
    }
}
