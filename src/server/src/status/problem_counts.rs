//! The metric `kontiki_problems`, so that one alert covers whatever `kontiki status` reports.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use super::handler::StatusReporter;

const REFRESH_INTERVAL: Duration = Duration::from_secs(4);

/// The number of problems by machine and cause. Clones share the counts.
#[derive(Clone, Default)]
pub(crate) struct ProblemCounts(watch::Sender<BTreeMap<(String, String), i64>>);

impl ProblemCounts {
    /// Keeps the counts up to date until the store stops.
    pub(crate) async fn run(self, reporter: StatusReporter) {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let Some(report) = reporter.report().await else {
                return;
            };
            let mut counts = BTreeMap::new();
            for problem in report.problems {
                *counts.entry((problem.machine, problem.cause)).or_default() += 1;
            }
            self.0.send_replace(counts);
        }
    }

    pub(crate) fn write_metrics(&self, out: &mut String) {
        let problems = Family::<[(&str, String); 2], Gauge>::default();
        let set = |machine: &str, cause: &str, count| {
            let labels = [("machine", label(machine)), ("cause", label(cause))];
            problems.get_or_create(&labels).set(count);
        };
        // Without a sample, a healthy server would look like one that lacks the metric.
        set("", "", 0);
        for ((machine, cause), count) in &*self.0.borrow() {
            set(machine, cause, *count);
        }
        let mut registry = Registry::default();
        registry.register(
            "kontiki_problems",
            "Problems that `kontiki status` reports on this server, by machine and cause",
            problems,
        );
        // Writing to a string does not fail.
        let _ = encode_registry(out, &registry);
    }
}

/// The encoder does not escape label values, and a member can have any name.
fn label(value: &str) -> String {
    value.replace(|c: char| c == '"' || c == '\\' || c.is_control(), "_")
}
