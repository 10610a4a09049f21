//! The logic of kube-controller-manager, kube-scheduler and the autoscalers, written as pure
//! functions.
//!
//! A reconcile has the form `(key, state, now) -> plan`. This crate has no async code, clock,
//! randomness or I/O. The controller runtime (`kontiki-agents`) fills the [`ClusterState`] from
//! watches, calls the [`controllers`], and executes the plans that they return.
//!
//! - [`controllers`]: one file per controller, grouped by subject, and the list of all controllers.
//! - [`scheduler`]: the scheduler's snapshot, filters, scores and diagnosis.
//! - [`autoscale`]: pod and node autoscaling.
//!
//! Their inputs and outputs are the types of [`kontiki_model`], which this crate re-exports.

pub mod autoscale;
pub mod controllers;
pub mod scheduler;

pub use kontiki_model::*;
