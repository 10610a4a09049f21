//! The workload controllers, which create and manage pods.

pub mod cronjob;
pub mod daemonset;
pub mod deployment;
pub mod job;
mod replicas;
pub mod replicaset;
pub mod replicationcontroller;
mod spares;
pub mod statefulset;
pub mod ttl_after_finished;

use super::controller::Controller;

pub const CONTROLLERS: &[&Controller] = &[
    &cronjob::CONTROLLER,
    &daemonset::CONTROLLER,
    &deployment::CONTROLLER,
    &job::CONTROLLER,
    &job::orphans::CONTROLLER,
    &replicaset::CONTROLLER,
    &replicationcontroller::CONTROLLER,
    &statefulset::CONTROLLER,
    &ttl_after_finished::CONTROLLER,
];
