//! The results of `kontiki bench cluster`: as a table, as JSON and as a chart.

use serde::Serialize;

use super::api::ApiLatency;
use super::monitor::Sample;
use super::probes::{ProbeLatency, Recovery};
use crate::chart;
use crate::stats::Histogram;

/// The measurements of one phase. CPU time and memory are totals over the control plane.
#[derive(Debug, Default, Serialize)]
pub(super) struct PhaseReport {
    name: &'static str,
    start_second: f64,
    pub(super) seconds: f64,
    pub(super) seconds_until_bound: Option<f64>,
    /// Unknown if processes were killed.
    cpu_seconds: Option<f64>,
    cpu_ms_per_pod: Option<f64>,
    benchmark_cpu_seconds: f64,
    pub(super) peak_megabytes: f64,
    pub(super) kilobytes_per_pod: Option<f64>,
    kilobytes_to_each_node: f64,
    node_disconnects: u64,
    write_p99_ms: Option<f64>,
    read_p99_ms: Option<f64>,
    list_p99_ms: Option<f64>,
    pod_startup_p50_ms: Option<f64>,
    pod_startup_p99_ms: Option<f64>,
    network_programming_p50_ms: Option<f64>,
    network_programming_p99_ms: Option<f64>,
    seconds_until_new_pod_runs: Option<f64>,
    nodes_marked_unreachable: Option<usize>,
}

fn millis(histogram: &Histogram, fraction: f64) -> Option<f64> {
    (!histogram.is_empty()).then(|| histogram.quantile(fraction) as f64 / 1e6)
}

impl PhaseReport {
    /// Summarizes the samples from the start to the end of a phase.
    pub(super) fn new(name: &'static str, samples: &[Sample], latency: &ApiLatency) -> Self {
        let [first, .., last] = samples else {
            return Self {
                name,
                ..Self::default()
            };
        };
        let peak_bytes = samples.iter().map(|sample| sample.resident_bytes).max();
        let received_bytes = last.node_received_bytes - first.node_received_bytes;
        Self {
            name,
            start_second: first.seconds,
            seconds: last.seconds - first.seconds,
            cpu_seconds: Some(last.cpu_seconds - first.cpu_seconds),
            benchmark_cpu_seconds: last.benchmark_cpu_seconds - first.benchmark_cpu_seconds,
            peak_megabytes: peak_bytes.unwrap_or(0) as f64 / 1e6,
            kilobytes_to_each_node: received_bytes as f64 / 1e3 / last.nodes.max(1) as f64,
            node_disconnects: last.node_disconnects - first.node_disconnects,
            write_p99_ms: millis(&latency.writes, 0.99),
            read_p99_ms: millis(&latency.reads, 0.99),
            list_p99_ms: millis(&latency.lists, 0.99),
            ..Self::default()
        }
    }

    pub(super) fn per_pod(self, pods: u64) -> Self {
        Self {
            cpu_ms_per_pod: self.cpu_seconds.map(|seconds| seconds * 1e3 / pods as f64),
            ..self
        }
    }

    pub(super) fn with_probe_latency(self, latency: &ProbeLatency) -> Self {
        Self {
            pod_startup_p50_ms: millis(&latency.pod_startup, 0.5),
            pod_startup_p99_ms: millis(&latency.pod_startup, 0.99),
            network_programming_p50_ms: millis(&latency.network_programming, 0.5),
            network_programming_p99_ms: millis(&latency.network_programming, 0.99),
            ..self
        }
    }

    pub(super) fn with_recovery(self, recovery: &Recovery) -> Self {
        Self {
            cpu_seconds: None,
            seconds_until_new_pod_runs: Some(recovery.until_running.as_secs_f64()),
            nodes_marked_unreachable: Some(recovery.nodes_marked_unreachable),
            ..self
        }
    }

    fn rows(&self) -> Vec<(&'static str, Option<f64>)> {
        let disconnects = (self.node_disconnects > 0).then_some(self.node_disconnects as f64);
        vec![
            ("seconds", Some(self.seconds)),
            ("seconds until all pods are bound", self.seconds_until_bound),
            (
                "seconds until a new pod runs",
                self.seconds_until_new_pod_runs,
            ),
            (
                "nodes marked unreachable",
                self.nodes_marked_unreachable.map(|count| count as f64),
            ),
            ("CPU seconds", self.cpu_seconds),
            ("CPU per pod, ms", self.cpu_ms_per_pod),
            ("peak memory, MB", Some(self.peak_megabytes)),
            ("memory per pod, kB", self.kilobytes_per_pod),
            ("sent to each node, kB", Some(self.kilobytes_to_each_node)),
            ("failed node connections", disconnects),
            ("API write p99, ms", self.write_p99_ms),
            ("API read p99, ms", self.read_p99_ms),
            ("API list p99, ms", self.list_p99_ms),
            ("pod startup p50, ms", self.pod_startup_p50_ms),
            ("pod startup p99, ms", self.pod_startup_p99_ms),
            (
                "network programming p50, ms",
                self.network_programming_p50_ms,
            ),
            (
                "network programming p99, ms",
                self.network_programming_p99_ms,
            ),
            (
                "CPU seconds of the benchmark",
                Some(self.benchmark_cpu_seconds),
            ),
        ]
    }
}

/// The results of one control plane.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) name: String,
    /// That of the API server, and of its etcd if the benchmark started it.
    pub(super) version: String,
    nodes: u32,
    pub(super) phases: Vec<PhaseReport>,
    /// Why the run ended before all phases were complete.
    pub(super) error: Option<String>,
    /// Why a node's connection failed most recently.
    pub(super) last_node_error: Option<String>,
    pub(super) samples: Vec<Sample>,
}

impl Report {
    pub(super) fn new(name: String, nodes: u32) -> Self {
        Self {
            name,
            nodes,
            ..Self::default()
        }
    }

    fn value(&self, phase: &str, row: usize) -> Option<f64> {
        self.phases
            .iter()
            .find(|report| report.name == phase)?
            .rows()[row]
            .1
    }

    /// Draws pods, CPU usage, memory and node traffic over time, as SVG.
    pub(super) fn chart(&self) -> String {
        let series = |value: fn(&Sample) -> f64| {
            self.samples
                .iter()
                .map(|sample| (sample.seconds, value(sample)))
                .collect()
        };
        let rate = |total: fn(&Sample) -> f64| {
            let pairs = self.samples.iter().zip(self.samples.iter().skip(1));
            // The samples at the boundary of two phases are too close together for a rate.
            pairs
                .filter(|(from, to)| to.seconds - from.seconds > 0.5)
                .map(|(from, to)| {
                    (
                        from.seconds,
                        (total(to) - total(from)).max(0.0) / (to.seconds - from.seconds),
                    )
                })
                .collect()
        };
        let panels = [
            vec![
                ("running pods", series(|sample| sample.running_pods as f64)),
                ("bound pods", series(|sample| sample.bound_pods as f64)),
            ],
            vec![
                ("control plane, cores", rate(|sample| sample.cpu_seconds)),
                (
                    "benchmark, cores",
                    rate(|sample| sample.benchmark_cpu_seconds),
                ),
            ],
            vec![(
                "memory, MB",
                series(|sample| sample.resident_bytes as f64 / 1e6),
            )],
            vec![(
                "sent to all nodes, MB/s",
                rate(|sample| sample.node_received_bytes as f64 / 1e6),
            )],
        ];
        let marks: Vec<_> = self
            .phases
            .iter()
            .map(|phase| (phase.start_second, phase.name))
            .collect();
        let seconds = self.samples.last().map_or(0.0, |sample| sample.seconds);
        chart::draw(
            &format!("{} with {} nodes", self.name, self.nodes),
            &panels,
            &marks,
            seconds,
        )
    }
}

fn format_value(value: Option<f64>) -> String {
    match value {
        None => "-".into(),
        Some(value) if value >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
        Some(value) if value >= 10.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.2}"),
    }
}

/// Returns a Markdown table with a column for each report. Two reports also get their ratio.
pub(super) fn table(reports: &[Report]) -> String {
    let mut header = vec!["phase", "measure"];
    header.extend(reports.iter().map(|report| report.name.as_str()));
    header.extend((reports.len() == 2).then_some("ratio"));
    let mut lines = vec![
        format!("| {} |", header.join(" | ")),
        format!("|{}", "---|".repeat(header.len())),
    ];
    let versions: Vec<&str> = reports.iter().map(|report| &*report.version).collect();
    let no_ratio = if reports.len() == 2 { " - |" } else { "" };
    lines.push(format!(
        "| - | version | {} |{no_ratio}",
        versions.join(" | ")
    ));
    let longest = reports.iter().max_by_key(|report| report.phases.len());
    for phase in longest.iter().flat_map(|report| &report.phases) {
        for (row, (measure, _)) in phase.rows().into_iter().enumerate() {
            let values: Vec<_> = reports
                .iter()
                .map(|report| report.value(phase.name, row))
                .collect();
            if values.iter().all(Option::is_none) {
                continue;
            }
            let mut cells: Vec<String> = values.iter().copied().map(format_value).collect();
            if let [measured, baseline] = values[..] {
                let ratio = measured.zip(baseline.filter(|baseline| *baseline > 0.0));
                cells.push(ratio.map_or("-".into(), |(measured, baseline)| {
                    format!("{:.3}", measured / baseline)
                }));
            }
            lines.push(format!(
                "| {} | {measure} | {} |",
                phase.name,
                cells.join(" | ")
            ));
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_keeps_phases_that_only_one_control_plane_finished() {
        let phase = |name, seconds| PhaseReport {
            name,
            seconds,
            ..PhaseReport::default()
        };
        let reports = [
            Report {
                phases: vec![phase("create", 2.0), phase("roll", 3.0)],
                ..Report::new("a".into(), 1)
            },
            Report {
                phases: vec![phase("create", 8.0)],
                ..Report::new("b".into(), 1)
            },
        ];
        let table = table(&reports);
        assert!(
            table.contains("| create | seconds | 2 | 8 | 0.250 |"),
            "{table}"
        );
        assert!(table.contains("| roll | seconds | 3 | - | - |"), "{table}");
        assert!(!table.contains("pod startup"), "{table}");
    }
}
