//! Controllers and scheduler as their users see them: a small cluster in memory that carries plans out.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod autoscaled_nodes;
mod autoscaled_pods;
mod balancer;
mod cluster;
mod common;
mod cronjobs;
mod daemons;
mod dead_nodes;
mod devices;
mod drivers;
mod jobs;
mod network;
mod policy;
mod preemption;
mod proxy;
mod quotas;
mod remedies;
mod rollouts;
mod scheduling;
mod scheduling_queue;
mod statefulsets;
mod storage;
mod volumes;
mod workload;
