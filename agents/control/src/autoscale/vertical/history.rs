//! What the containers of a workload have used, by their names. It is small enough to be kept with the object, for the next leader.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use super::histogram::{DAY_MS, Histogram};
use crate::meta;
use crate::schedule::resources::Resources;

/// The first buckets.
const CPU_MILLI: f64 = 10.0;
const MEMORY_BYTES: f64 = 1e7;
/// A container that was killed for its memory would have needed a fifth more, and at least so many bytes more.
const OOM: (f64, f64) = (1.2, 104_857_600.0);
/// A name that no pod has had for so long is forgotten.
const KEPT_MS: i64 = 8 * DAY_MS;
/// A longer time without samples does not count as observed.
const GAP_MS: i64 = 60_000;
/// Further names of containers are not followed.
const NAMES: usize = 32;

/// What one container uses now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Used {
    /// Thousandths of a core.
    pub cpu_milli: u64,
    /// Its working set.
    pub memory_bytes: u64,
}

/// Of all containers of one name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    cpu: Histogram,
    /// The peaks of past days: memory cannot be throttled, so only they count.
    memory: Histogram,
    /// That of this day, and when the day began.
    peak: (f64, i64),
    last_ms: i64,
    observed_ms: i64,
}

impl Record {
    fn note_peak(&mut self, bytes: f64, now_ms: i64) {
        if now_ms.abs_diff(self.peak.1) >= DAY_MS.unsigned_abs() {
            self.memory = self.peaks();
            self.peak = (0.0, now_ms);
        }
        self.peak.0 = self.peak.0.max(bytes);
    }

    fn peaks(&self) -> Histogram {
        let mut all = self.memory.clone();
        if self.peak.0 > 0.0 {
            all.add(self.peak.0 / MEMORY_BYTES, self.peak.1);
        }
        all
    }

    /// Millicores and bytes that suffice for this share of the time, and of the days.
    pub(super) fn quantiles(&self, share: f64) -> [f64; 2] {
        [self.cpu.quantile(share) * CPU_MILLI, self.peaks().quantile(share) * MEMORY_BYTES]
    }

    /// For how long it was observed, in days; never zero.
    pub(super) fn days(&self) -> f64 {
        self.observed_ms.max(GAP_MS) as f64 / DAY_MS as f64
    }
}

/// Of a workload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct History(pub(super) BTreeMap<String, Record>);

impl History {
    /// Takes in a pod as it is now. `used`: what its container of a name uses, if that is known.
    pub fn see(&mut self, pod: &Pod, used: impl Fn(&str) -> Option<Used>, now_ms: i64) {
        self.0.retain(|_, record| now_ms.saturating_sub(record.last_ms) < KEPT_MS);
        for c in pod.spec.iter().flat_map(|spec| &spec.containers) {
            let (used, killed) = (used(&c.name), killed_at(pod, &c.name).filter(|at| now_ms.abs_diff(*at) < GAP_MS.unsigned_abs()));
            if (used.is_none() && killed.is_none()) || (self.0.len() >= NAMES && !self.0.contains_key(&c.name)) {
                continue;
            }
            let record = self.0.entry(c.name.clone()).or_default();
            let since = now_ms.saturating_sub(std::mem::replace(&mut record.last_ms, now_ms));
            record.observed_ms = record.observed_ms.saturating_add(if (0..=GAP_MS).contains(&since) { since } else { 0 });
            if let Some(used) = used {
                record.cpu.add(used.cpu_milli as f64 / CPU_MILLI, now_ms);
                record.note_peak(used.memory_bytes as f64, now_ms);
            }
            // It has reached its limit, whatever the last sample said.
            let limit = Resources::of(c.resources.as_ref().and_then(|r| r.limits.as_ref())).get("memory") as f64;
            if killed.is_some() && limit > 0.0 {
                record.note_peak((limit * OOM.0).max(limit + OOM.1), now_ms);
            }
        }
    }
}

/// When a container was last killed for its memory.
fn killed_at(pod: &Pod, name: &str) -> Option<i64> {
    let status = pod.status.as_ref()?.container_statuses.as_ref()?.iter().find(|status| status.name == name)?;
    let mut ends = [&status.state, &status.last_state].into_iter().filter_map(|state| state.as_ref()?.terminated.as_ref());
    ends.find(|end| end.reason.as_deref() == Some("OOMKilled"))?.finished_at.as_ref().map(meta::millis)
}
