//! The handler chain that every REST and gRPC request passes.
//!
//! - `chain`: runs the filters in order.
//! - `audit`: builds the audit events of a request.
//! - `max_in_flight`: limits the number of requests in flight.
//! - `memory`: charges a request, its body and its connection to their user.
//! - `impersonation`: the `Impersonate-*` headers.
//! - `faults`: the API faults of chaos experiments.
//! - `body_summary`: what those faults need to know about the body of a write.
//! - `flow_control`: API Priority and Fairness.
//! - `grpc_gzip`: compression of gRPC messages.
//! - `handler`: the trait of whatever serves a request that has passed.

mod audit;
mod body_summary;
pub(crate) mod chain;
mod faults;
pub(crate) mod flow_control;
mod grpc_gzip;
pub(crate) mod handler;
mod impersonation;
pub(crate) mod max_in_flight;
pub(crate) mod memory;
