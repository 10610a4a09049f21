//! Service controllers: Endpoints, EndpointSlices, and the built-in load balancer.

pub mod backends;
mod dns_service;
pub mod endpoints;
pub mod endpointslice;
pub mod mirroring;
pub mod service_lb;
mod slices;
pub mod trigger_time;

use super::controller::Controller;

pub const CONTROLLERS: &[&Controller] = &[
    &service_lb::CONTROLLER,
    &endpoints::CONTROLLER,
    &endpointslice::CONTROLLER,
    &mirroring::CONTROLLER,
];
