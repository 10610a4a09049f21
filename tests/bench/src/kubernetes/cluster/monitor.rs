//! Samples the control plane's resource usage and the number of pods, and shows progress.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use indicatif::ProgressBar;
use kontiki_client::kube::KubeClient;
use serde::Serialize;
use tokio::time::Instant;

use super::tracker::Tracker;
use crate::kubernetes::metrics::server_usage;
use crate::process::procfs::ProcessUsage;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Without a terminal, progress is printed after this many samples.
const SAMPLES_PER_LINE: usize = 10;

/// Where the control plane's resource usage is read from.
pub(super) enum UsageSource {
    /// The processes that the benchmark started.
    Processes(BTreeSet<u32>),
    /// The `/metrics` of one API server.
    Metrics(Box<KubeClient>),
}

/// The state at one moment. CPU times and bytes are totals so far.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Sample {
    pub(super) seconds: f64,
    pub(super) nodes: u64,
    pub(super) bound_pods: u64,
    pub(super) running_pods: u64,
    pub(super) cpu_seconds: f64,
    pub(super) resident_bytes: u64,
    pub(super) benchmark_cpu_seconds: f64,
    pub(super) node_received_bytes: u64,
    pub(super) node_disconnects: u64,
}

pub(super) struct Monitor {
    source: RefCell<Arc<UsageSource>>,
    tracker: Arc<Tracker>,
    started_at: Instant,
    samples: RefCell<Vec<Sample>>,
}

impl Monitor {
    pub(super) fn new(source: UsageSource, tracker: Arc<Tracker>) -> Self {
        Self {
            source: Arc::new(source).into(),
            tracker,
            started_at: Instant::now(),
            samples: RefCell::default(),
        }
    }

    /// Replaces the source after processes were restarted.
    pub(super) fn set_source(&self, source: UsageSource) {
        self.source.replace(Arc::new(source));
    }

    pub(super) fn samples(&self) -> Vec<Sample> {
        self.samples.borrow().clone()
    }

    /// Takes a sample, records it and returns it.
    pub(super) async fn sample(&self) -> Result<Sample> {
        let source = self.source.borrow().clone();
        let usage = match &*source {
            UsageSource::Processes(pids) => ProcessUsage::read(pids),
            UsageSource::Metrics(kube) => server_usage(kube).await?,
        };
        let own_usage = ProcessUsage::read(&[std::process::id()].into());
        let sample = Sample {
            seconds: self.started_at.elapsed().as_secs_f64(),
            nodes: self.tracker.nodes.get(),
            bound_pods: self.tracker.bound.get(),
            running_pods: self.tracker.running.get(),
            cpu_seconds: usage.cpu_us as f64 / 1e6,
            resident_bytes: usage.resident_bytes,
            benchmark_cpu_seconds: own_usage.cpu_us as f64 / 1e6,
            node_received_bytes: self.tracker.received_bytes.get(),
            node_disconnects: self.tracker.disconnects.get(),
        };
        self.samples.borrow_mut().push(sample);
        Ok(sample)
    }

    /// Samples and shows the progress of a phase, until a sample fails.
    pub(super) async fn watch(&self, phase: &str) -> anyhow::Error {
        let spinner = std::io::stderr()
            .is_terminal()
            .then(ProgressBar::new_spinner);
        let mut count = 0;
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let sample = match self.sample().await {
                Ok(sample) => sample,
                Err(error) => return error,
            };
            let line = format!(
                "{:.0} s, {phase}: {} nodes, {} pods bound, {} running, {:.0} CPU seconds, {} MB",
                sample.seconds,
                sample.nodes,
                sample.bound_pods,
                sample.running_pods,
                sample.cpu_seconds,
                sample.resident_bytes / 1_000_000,
            );
            count += 1;
            match &spinner {
                Some(spinner) => spinner.set_message(line),
                None if count % SAMPLES_PER_LINE == 0 => eprintln!("{line}"),
                None => {}
            }
        }
    }
}
