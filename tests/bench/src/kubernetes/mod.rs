//! Benchmarks that go through the Kubernetes API.
//!
//! - `command`: `kontiki bench kube`, which runs the same load alternately on each server and
//!   prints the results.
//! - `protocols`: its comparison of gRPC with REST.
//! - `target`: a server under test, and its resource usage.
//! - `metrics`: reads a server's metrics.
//! - `encoding`: requests and responses in JSON or protobuf.
//! - `pod_clients`: the typed client of each protocol.
//! - `load`: its workloads.
//! - `raw_watch`: the client of the `watch` workload.
//! - `heartbeat`: simulated node heartbeats.
//! - `servers`: the API servers that it starts.
//! - `cluster`: `kontiki bench cluster`.
//! - `instructions`: `kontiki bench instructions`.
//! - `services`: `kontiki bench services`.

pub(crate) mod cluster;
mod command;
mod encoding;
mod heartbeat;
pub(crate) mod instructions;
mod load;
mod metrics;
mod pod_clients;
mod protocols;
mod raw_watch;
mod servers;
pub(crate) mod services;
mod target;

pub(crate) use command::{KubeBenchArgs, run};
