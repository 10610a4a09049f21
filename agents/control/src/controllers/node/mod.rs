//! Node controllers: node lifecycle, pod CIDR allocation, and the eviction, failover and garbage
//! collection of pods on lost or tainted nodes.

pub mod explain;
pub mod extended_resources;
pub mod failover;
pub mod ipam;
pub mod lifecycle;
pub mod pod_gc;
pub mod suspicion;
pub mod taint_eviction;

use super::controller::Controller;

pub const CONTROLLERS: &[&Controller] = &[
    &extended_resources::CONTROLLER,
    &failover::CONTROLLER,
    &ipam::CONTROLLER,
    &lifecycle::CONTROLLER,
    &pod_gc::CONTROLLER,
    &suspicion::CONTROLLER,
    &taint_eviction::CONTROLLER,
];
