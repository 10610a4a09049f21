//! Cluster status: the report behind `kontiki status`, and the web console.
//!
//! - `report`: the JSON status report on members and nodes.
//! - `diagnose`: derives problems and remedies from the report.
//! - `stored_state`: the problems of stored objects and node records.
//! - `handler`: the server side, which gathers the report with or without a leader.
//! - `problem_counts`: the report's problems as a metric.
//! - `component_metrics`: the metrics pages of the scheduler and the controllers.
//! - `page` and `console/`: the console.
//! - `alerts.yaml` and `dashboard.json`: Prometheus alerting rules and a Grafana dashboard.

mod component_metrics;
mod diagnose;
mod handler;
pub mod page;
mod problem_counts;
pub mod report;
mod stored_state;

pub(crate) use component_metrics::write_process_metrics;
pub(crate) use handler::{StatusReporter, routes};
pub(crate) use problem_counts::ProblemCounts;
