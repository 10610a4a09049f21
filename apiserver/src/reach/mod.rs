//! The ways from this server to nodes, pods and Services. It may have no route to the addresses of pods: their nodes' agents have.
//!
//! | file | what it does |
//! |---|---|
//! | `pipe.rs` | a stream of bytes, and the places for them |
//! | `exchange.rs` | an HTTP request over such a stream |
//! | `unchecked.rs` | TLS with those whose certificates nobody can check |
//! | `agent.rs` | to the agent of a node |
//! | `pod.rs` | to a port of a pod |
//! | `service.rs` | to a Service: one of its endpoints that are ready |

mod agent;
mod exchange;
mod pipe;
mod pod;
mod service;
mod unchecked;

pub(crate) use agent::{Agent, refusal};
pub(crate) use exchange::Exchange;
pub(crate) use pipe::Pipe;
pub(crate) use pod::to_port;
pub(crate) use service::{Endpoint, ServicePort, TRIES, endpoints, to_service};
pub(crate) use unchecked::{Anybody, unchecked_tls};
