//! Allocates node resources in the sync loop: admits new pods and grants in-place resizes, like the
//! kubelet's allocation manager.

use std::cmp::Reverse;
use std::sync::Arc;

use super::entry::PodEntry;
use super::{SyncLoop, shutdown};
use crate::eviction::rank::check_pressure_admission;
use crate::pod::lifecycle::admission;
use crate::pod::lifecycle::admission::NodeAllocation;
use crate::pod::lifecycle::conditions::RESIZE_PENDING;
use crate::pod::lifecycle::decide::should_terminate;
use crate::pod::lifecycle::pod_state::{EVICTED, PodFailure};
use crate::pod::lifecycle::resize::PodAllocation;
use crate::pod_spec::resources::QosClass;
use crate::pod_spec::spec;
use crate::time::from_time;

const DEFERRED_RESIZE_RETRY_INTERVAL_MS: i64 = 5_000;

/// Returns the sort key by which resizes get free resources: priority first, then Guaranteed pods,
/// then the longest wait.
fn resize_rank(entry: &PodEntry) -> (Reverse<i32>, bool, i64) {
    let pending = entry
        .pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
        .find(|c| c.type_ == RESIZE_PENDING);
    let since_ms = pending
        .and_then(|c| c.last_transition_time.as_ref())
        .map_or(i64::MAX, from_time);
    (
        Reverse(spec(&entry.pod).priority.unwrap_or(0)),
        QosClass::of(&entry.pod) != QosClass::Guaranteed,
        since_ms,
    )
}

impl SyncLoop {
    /// Returns the node's allocatable resources and the pods except `uid` that use them and that
    /// `counts` accepts.
    pub(super) fn allocation_of_others(
        &self,
        uid: &str,
        counts: impl Fn(&PodEntry) -> bool,
    ) -> NodeAllocation {
        let other_pods = self
            .pods
            .iter()
            .filter(|(other, entry)| *other != uid && entry.occupies_resources() && counts(entry))
            .map(|(_, e)| Arc::clone(&e.pod));
        NodeAllocation {
            allocatable: self.ctx.allocatable.clone(),
            other_pods: other_pods.collect(),
        }
    }

    /// Admits or rejects a new pod, or allocates the desired resources to a running pod if they
    /// fit.
    pub(super) fn admit_or_resize(&mut self, uid: &str, now: i64) {
        let Some(entry) = self
            .pods
            .get(uid)
            .filter(|e| e.in_source && !should_terminate(&e.pod, &e.observed, &e.state))
        else {
            return;
        };
        if entry.state.needs_admission {
            self.admit(uid);
        } else if entry.state.awaits_preemption {
            self.preempt_for(uid, now);
        } else if entry.desired != PodAllocation::of(&entry.pod) {
            for earlier in self.deferred_before(entry) {
                self.try_resize(&earlier, now);
            }
            self.try_resize(uid, now);
        }
    }

    /// Returns the pods whose deferred resizes rank before that of `entry`, in order.
    fn deferred_before(&self, entry: &PodEntry) -> Vec<String> {
        let is_deferred = |e: &PodEntry| {
            matches!(e.state.resize.pending, Some(("Deferred", _)))
                && !should_terminate(&e.pod, &e.observed, &e.state)
        };
        let mut earlier: Vec<_> = self
            .pods
            .iter()
            .filter(|(_, e)| is_deferred(e) && resize_rank(e) < resize_rank(entry))
            .collect();
        earlier.sort_by_key(|(_, e)| resize_rank(e));
        earlier.into_iter().map(|(uid, _)| uid.clone()).collect()
    }

    fn admit(&mut self, uid: &str) {
        let may_preempt = self.victims_for(uid).is_some();
        let allocation = self.allocation_of_others(uid, |_| true);
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        let mut misfit = admission::check_fit(&entry.pod, &allocation);
        if may_preempt && misfit.is_some() {
            misfit = admission::check_host_ports(&entry.pod, &allocation);
            entry.state.awaits_preemption = misfit.is_none();
        }
        let is_shutting_down = *self.ctx.is_shutting_down.borrow();
        let rejection = is_shutting_down
            .then(shutdown::admission_failure)
            .or_else(|| admission::check_os(&entry.pod))
            .or_else(|| admission::check_sysctls(&entry.pod, &self.ctx.policy.unsafe_sysctls))
            .or_else(|| {
                let message = check_pressure_admission(&entry.pod, &self.ctx.pressure.borrow())?;
                Some(PodFailure {
                    reason: EVICTED.into(),
                    message,
                })
            })
            .or(misfit);
        if let Some(PodFailure { reason, message }) = rejection {
            self.ctx
                .events
                .record_pod_event(&entry.pod, None, "Warning", &reason, &message);
            entry.state.failure = Some(PodFailure { reason, message });
        } else if !self
            .ctx
            .needs_admission_step(&entry.pod, entry.bypassed_scheduler)
        {
            entry.state.needs_admission = false;
            entry.dirty |= entry.state.awaits_preemption;
        }
    }

    fn try_resize(&mut self, uid: &str, now: i64) {
        let allocation = self.allocation_of_others(uid, |_| true);
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        let mut resized = (*entry.pod).clone();
        entry.desired.apply_to(&mut resized);
        let previous = entry.state.resize.pending.take();
        let pending = admission::check_resize_fit(&resized, &allocation);
        match &pending {
            None => {
                self.ctx.events.record_pod_event(
                    &resized,
                    None,
                    "Normal",
                    "ResizeStarted",
                    "Pod resize started",
                );
                entry.pod = Arc::new(resized);
                entry.dirty = true;
            }
            Some((reason, message)) => {
                if previous != pending {
                    self.ctx.events.record_pod_event(
                        &resized,
                        None,
                        "Warning",
                        &format!("Resize{reason}"),
                        message,
                    );
                }
                // An infeasible resize is not retried until the pod's desired resources change.
                entry.wake_at(
                    (*reason == "Deferred").then_some(now + DEFERRED_RESIZE_RETRY_INTERVAL_MS),
                );
            }
        }
        entry.state.resize.pending = pending;
    }
}
