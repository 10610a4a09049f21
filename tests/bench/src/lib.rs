//! The benchmarks of `kontiki bench`, and the demonstrations of `kontiki demo`.
//!
//! - `command`: the list of benchmarks.
//! - `etcd`: benchmarks of the store, alone or against etcd.
//! - `kubernetes`: benchmarks of any Kubernetes API server.
//! - `failover`: the API's floating address, alone or against keepalived.
//! - `schedule`: scheduling decisions in a large cluster.
//! - `decide`: decisions of the RBAC authorizer and the node autoscaler.
//! - `demo`: the autoscaling demonstration.
//! - `process`: starts, limits and measures the processes under test.
//! - `stats`: latency histograms, and medians over repeated runs.
//! - `chart`: draws time series as SVG.
//! - `progress`: the progress bar.

mod chart;
pub mod command;
mod decide;
pub mod demo;
mod etcd;
mod failover;
mod kubernetes;
mod process;
mod progress;
mod schedule;
mod stats;
