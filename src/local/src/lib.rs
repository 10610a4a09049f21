//! Whole clusters on one Linux host, for development and tests.
//!
//! - `launch`: starts and supervises servers, agents and store members.
//! - `nodes`: real nodes, each with its own network namespace and containerd.
//! - `host`: host tools, network namespaces and routes. `kontiki chaos real` uses them too.
//! - `image`: the built-in demo and pause images.
//! - `local_cluster`: the cluster of `kontiki up`, whose servers and agents are child processes.

pub mod host;
pub mod image;
pub mod launch;
pub mod local_cluster;
pub mod nodes;
