//! Cluster-level Raft tests: elections, failover, restarts, snapshots, membership changes and
//! seeded fault injection.

mod chaos;
mod copies;
mod disk_space;
mod distance;
mod election_history;
mod health;
mod reachability;
mod real_io;
mod scenarios;
pub(super) mod sim_cluster;
