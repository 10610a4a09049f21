//! The controllers for dynamic resource allocation (DRA). They create and release ResourceClaims,
//! and evict pods from tainted devices; the scheduler allocates the devices.

pub mod claim_template;
pub mod release;
pub mod resource_claim;
pub mod taint_eviction;
pub mod taint_rule_status;

use super::controller::Controller;

pub const CONTROLLERS: &[&Controller] = &[
    &claim_template::CONTROLLER,
    &release::CONTROLLER,
    &taint_eviction::CONTROLLER,
    &taint_rule_status::CONTROLLER,
];
