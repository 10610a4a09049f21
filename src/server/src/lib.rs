//! Composes the components into the processes of a cluster.
//!
//! - `server`, `agent`, `witness`: assemble a process from its flags, and run it.
//! - `standalone`: an API server by itself, in place of envtest's kube-apiserver.
//! - `tasks`: a server's background tasks and graceful shutdown.
//! - `store_runtime`: runs a store member on its own threads.
//! - `local_client`: the in-process channel from a server's controllers to its API server.
//! - `fitness`: makes a sick server leave leadership and clients to the others.
//! - `floating`: the API's floating address.
//! - `diagnosis`: explains why a server cannot serve.
//! - `status`: the status report and the web console.
//! - `memory`: the memory budget of a server.
//! - `telemetry`: logging and trace export.

pub mod agent;
mod diagnosis;
pub mod fitness;
pub mod floating;
mod local_client;
pub mod memory;
pub mod server;
pub mod standalone;
pub mod status;
pub mod store_runtime;
mod tasks;
pub mod telemetry;
mod witness;
