//! Stops pods for a critical pod that does not fit, and holds that pod back until they are gone.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;

use super::SyncLoop;
use super::entry::PodEntry;
use crate::eviction::rank::is_critical;
use crate::pod::lifecycle::admission::check_fit;
use crate::pod::lifecycle::decide::should_terminate;
use crate::pod::lifecycle::grace_period_seconds;
use crate::pod::lifecycle::pod_state::{PREEMPTING, PodFailure};
use crate::pod::lifecycle::preemption::select_victims;

const RECHECK_INTERVAL_MS: i64 = 250;
/// A critical pod waits for a terminating pod until this long after the end of its grace period.
const STOP_TIMEOUT_MS: i64 = 10_000;

fn is_overdue(entry: &PodEntry, now: i64) -> bool {
    let grace_ms = grace_period_seconds(&entry.pod).saturating_mul(1_000);
    let since_ms = entry.state.terminating_since_ms.unwrap_or(now);
    now - since_ms - STOP_TIMEOUT_MS > grace_ms
}

impl SyncLoop {
    /// Returns the pods that must stop in addition to those that are already terminating, or `None`
    /// if the pod is not critical or cannot fit.
    pub(super) fn victims_for(&self, uid: &str) -> Option<Vec<Arc<Pod>>> {
        let entry = self.pods.get(uid).filter(|e| is_critical(&e.pod))?;
        let stays = |e: &PodEntry| !should_terminate(&e.pod, &e.observed, &e.state);
        select_victims(&entry.pod, &self.allocation_of_others(uid, stays))
    }

    /// Call this only once the pod has passed all other admission checks.
    pub(super) fn preempt_for(&mut self, uid: &str, now: i64) {
        for victim in self.victims_for(uid).unwrap_or_default() {
            self.preempt(&victim);
        }
        let allocation = self.allocation_of_others(uid, |e| !is_overdue(e, now));
        let is_any_stopping = self.pods.values().any(|e| {
            e.occupies_resources()
                && should_terminate(&e.pod, &e.observed, &e.state)
                && !is_overdue(e, now)
        });
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        if is_any_stopping && check_fit(&entry.pod, &allocation).is_some() {
            entry.wake_at(Some(now + RECHECK_INTERVAL_MS));
        } else {
            entry.state.awaits_preemption = false;
        }
    }

    fn preempt(&mut self, victim: &Pod) {
        let Some(entry) = self.pods.get_mut(&meta::uid(&victim.metadata).0) else {
            return;
        };
        let message = "The node needs this pod's resources for a critical pod";
        tracing::warn!(pod = %entry.key(), "preempting pod for a critical pod");
        self.ctx
            .events
            .record_pod_event(victim, None, "Warning", PREEMPTING, message);
        entry.state.failure = Some(PodFailure {
            reason: PREEMPTING.into(),
            message: message.into(),
        });
        entry.state.is_disrupted = true;
        entry.dirty = true;
    }
}
