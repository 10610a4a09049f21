//! The rules of dynamic resource allocation (DRA) that the caches, the controllers, the scheduler
//! and the node agent share.
//!
//! - [`claims`]: the references between pods and ResourceClaims.
//! - [`taints`]: device taints, tolerations and DeviceTaintRules.
//! - [`extended_resources`]: extended resources that a DeviceClass provides.

pub mod claims;
pub mod extended_resources;
pub mod taints;
