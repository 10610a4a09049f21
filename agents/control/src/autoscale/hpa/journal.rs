//! A journal of an HPA's recent decisions, which can be replayed with other bounds or another
//! `behavior`.

use std::collections::VecDeque;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerSpec as Spec;
use kontiki_base::limits;
use serde::{Deserialize, Serialize};

use super::behavior::History;
use super::decide::Decision;

/// A run of consecutive reconciles with the same outcome.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// The time of the first reconcile, in milliseconds since the epoch.
    pub from_ms: i64,
    /// The time of the last reconcile.
    pub until_ms: i64,
    /// The decision of the last reconcile.
    pub decision: Decision,
}

/// The recent decisions of one HPA, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Journal(pub VecDeque<Entry>);

impl Journal {
    /// Appends a decision, or extends the last entry if the outcome is the same.
    pub fn record(&mut self, decision: Decision, now_ms: i64) {
        let summary = |d: &Decision| {
            (
                d.current,
                d.wanted,
                d.desired,
                d.holds.clone(),
                d.first_failure().map(|fault| fault.reason.clone()),
            )
        };
        let previous = self
            .0
            .pop_back_if(|last| summary(&last.decision) == summary(&decision));
        if self.0.len() >= limits::MAX_SCALE_DECISIONS {
            self.0.pop_front();
        }
        self.0.push_back(Entry {
            from_ms: previous.map_or(now_ms, |last| last.from_ms),
            until_ms: now_ms,
            decision,
        });
    }

    /// Returns the time and new replica count of each change. The first element is the initial
    /// count.
    pub fn replica_timeline(&self) -> Vec<(i64, i32)> {
        let first = self
            .0
            .front()
            .map(|entry| (entry.from_ms, entry.decision.current));
        let mut timeline: Vec<_> = first
            .into_iter()
            .chain(
                self.0
                    .iter()
                    .map(|entry| (entry.from_ms, entry.decision.desired)),
            )
            .collect();
        timeline.dedup_by_key(|(_, replicas)| *replicas);
        timeline
    }

    /// Returns the replica timeline that `spec` would have produced from the recorded
    /// recommendations, simulated second by second.
    pub fn replay(&self, spec: &Spec) -> Vec<(i64, i32)> {
        let Some(first) = self.0.front() else {
            return Vec::new();
        };
        let mut history = History::default();
        let mut current = first.decision.current;
        let mut timeline = vec![(first.from_ms, current)];
        for (index, entry) in self.0.iter().enumerate() {
            let end = self
                .0
                .get(index + 1)
                .map_or(entry.until_ms + 1, |next| next.from_ms);
            for now in (entry.from_ms..end).step_by(1_000) {
                let (desired, _) =
                    history.normalize_replicas(spec, current, entry.decision.wanted, now);
                if desired != current {
                    history.record_scale_event(current, desired, now);
                    timeline.push((now, desired));
                    current = desired;
                }
            }
        }
        timeline
    }
}
