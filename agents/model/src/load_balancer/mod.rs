//! The addresses that the built-in load balancer gives to Services from configured ranges.
//!
//! A controller allocates each address and chooses the node that holds it, and writes both to the
//! Service's status. That node adds the address to an interface, and announces it on the link.
//!
//! - `range`: the ranges.
//! - [`assignment`]: the status condition that names each address and its node.
//! - `holdings`: which addresses a node holds.

mod holdings;
mod range;

pub use holdings::{Holding, Holdings};
pub use range::{AddressRange, InvalidRange};

pub use crate::proxy::assignment;

/// The Node annotation that lists the subnets of the node's links, separated by commas. Only a node
/// that has it can hold addresses.
pub const SUBNETS_ANNOTATION: &str = "kontiki.dev/subnets";

/// The configuration of the built-in load balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancerSettings {
    pub is_disabled: bool,
    /// Without ranges, Services get the addresses of the nodes.
    pub ranges: Vec<AddressRange>,
}
