//! The Service condition that names each allocated address and the node that holds it.
//!
//! It is in the status, so that a Service's owner can read it but not write it. Agents parse its
//! message, which makes the wording part of the protocol between releases.

use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// The condition's type.
pub const CONDITION: &str = "kontiki.dev/AddressAnnounced";

const SEPARATOR: &str = "; ";
const ON_NODE: &str = " is on node ";
const ON_NO_NODE: &str = " is on no node";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub address: IpAddr,
    /// `None` while no node can hold the address.
    pub node: Option<String>,
}

impl Assignment {
    fn parse(text: &str) -> Option<Self> {
        let (address, node) = match text.split_once(ON_NODE) {
            Some((address, node)) => (address, Some(node.to_owned())),
            None => (text.strip_suffix(ON_NO_NODE)?, None),
        };
        let address = address.parse().ok()?;
        Some(Self { address, node })
    }
}

impl fmt::Display for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            Some(node) => write!(f, "{}{ON_NODE}{node}", self.address),
            None => write!(f, "{}{ON_NO_NODE}", self.address),
        }
    }
}

/// Returns the condition's message.
pub fn message(assignments: &[Assignment]) -> String {
    Vec::from_iter(assignments.iter().map(ToString::to_string)).join(SEPARATOR)
}

pub fn condition(service: &Service) -> Option<&Condition> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|found| found.type_ == CONDITION)
}

/// Returns the assignments in a Service's condition, if their addresses are still in
/// `status.loadBalancer`.
pub fn of_service(service: &Service) -> impl Iterator<Item = Assignment> {
    let is_published = |assignment: &Assignment| {
        let balancer = service.status.iter().flat_map(|s| &s.load_balancer);
        let ingress = balancer.flat_map(|b| b.ingress.iter().flatten());
        let mut ips = ingress.filter_map(|entry| entry.ip.as_ref());
        ips.any(|ip| ip.parse() == Ok(assignment.address))
    };
    let parts = condition(service).map(|found| found.message.split(SEPARATOR));
    let assignments = parts.into_iter().flatten().filter_map(Assignment::parse);
    assignments.filter(is_published)
}
