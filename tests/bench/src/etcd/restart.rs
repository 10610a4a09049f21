//! The `restart` workload: writes many keys, then measures memory use and the time from a restart
//! to the first linearizable read.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::runner::{self, Options};
use super::scenario::Scenario;
use crate::process::procfs::ProcessUsage;
use crate::process::store_cluster::Target;

pub(crate) struct Report {
    store: String,
    keys: u32,
    value_bytes: usize,
    fill_time: Duration,
    before: ProcessUsage,
    restart_time: Duration,
    after: ProcessUsage,
}

/// Fills a store and restarts it.
///
/// # Errors
/// The store is unreachable, rejects writes, or was not started by the benchmark.
pub(crate) async fn run(
    target: &mut Target,
    options: &Options,
    scenario: Scenario,
) -> Result<Report> {
    let start = Instant::now();
    runner::prepare(target, options, scenario).await?;
    let fill_time = start.elapsed();
    let before = ProcessUsage::read(&target.pids());
    let restart_time = target.restart().await?;
    let after = ProcessUsage::read(&target.pids());
    Ok(Report {
        store: target.name.clone(),
        keys: scenario.clients,
        value_bytes: scenario.value_bytes,
        fill_time,
        before,
        restart_time,
        after,
    })
}

impl Report {
    pub(crate) fn to_json(&self) -> Value {
        json!({
            "store": self.store,
            "keys": self.keys,
            "value_bytes": self.value_bytes,
            "fill_seconds": self.fill_time.as_secs_f64(),
            "written_bytes": self.before.written_bytes,
            "resident_bytes_before": self.before.resident_bytes,
            "restart_seconds": self.restart_time.as_secs_f64(),
            "resident_bytes_after": self.after.resident_bytes,
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mb = |bytes: u64| bytes / 1_000_000;
        write!(
            f,
            "restart, {} keys of {} B on {}: filled in {:.1} s, {} MB resident, {} MB written; \
             from restart to first read {:.3} s, {} MB resident",
            self.keys,
            self.value_bytes,
            self.store,
            self.fill_time.as_secs_f64(),
            mb(self.before.resident_bytes),
            mb(self.before.written_bytes),
            self.restart_time.as_secs_f64(),
            mb(self.after.resident_bytes),
        )
    }
}
