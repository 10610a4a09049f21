//! Kubernetes in the simulation.
//!
//! Every store member also runs the real API server, controllers and scheduler, wired as in
//! `kontiki server`. Nodes run the real agent with hollow pods. Clients create, scale, update and
//! delete Deployments, and list and watch like informers.
//!
//! - [`server`]: the control plane in a member's process.
//! - [`platform`], [`interface`]: the connections of its fitness monitor, and its floating address.
//! - [`api_client`]: the transport from API clients to API servers over the simulated network.
//! - [`node`]: machines with an agent and hollow pods, and the record of what actually ran on them.
//! - [`load`], [`load_state`]: the API clients, and the state that they share.
//! - [`rest_watcher`]: clients that watch over REST and disconnect after arbitrary events.
//! - [`rogue`]: a compromised node that attempts forbidden changes.
//! - [`mounts`]: the files that containers would read from their volumes.
//! - [`signer`]: issues the certificates that pods request.
//! - [`lag`]: watches whose events arrive late.
//! - [`load_spike`], [`cloud`]: rising and falling load, and a faulty cloud provider.
//! - [`workloads`], [`tenant`]: StatefulSets, Jobs, PDBs, quotas and other workloads, and the
//!   clients that change them.
//! - [`dataplane`]: each node's Service routes and DNS records.
//! - [`recording_kv`]: records the leader term under which controllers write.

pub mod api_client;
pub mod cloud;
pub mod dataplane;
pub mod interface;
pub mod lag;
pub mod load;
pub mod load_spike;
#[cfg(test)]
mod load_spike_tests;
pub mod load_state;
pub mod mounts;
pub mod node;
pub mod platform;
pub mod recording_kv;
pub mod rest_watcher;
pub mod rogue;
#[cfg(test)]
mod scenario_tests;
pub mod server;
pub mod signer;
pub mod tenant;
pub mod workloads;
