//! The sync loop's side of eviction: lists the node's pods for the eviction manager and evicts the
//! pods that it selects.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::oneshot;

use super::SyncLoop;
use super::entry::PodEntry;
use crate::pod::lifecycle::outcome::{Outcome, pod_outcome};
use crate::pod::lifecycle::pod_state::{EVICTED, PodFailure, Purge};
use crate::pod_spec::is_static_pod_uid;

/// The eviction manager stops waiting for an evicted pod this long after its grace period.
const POD_CLEANUP_TIMEOUT_MS: i64 = 30_000;
/// A pod still counts as being evicted for this long after its cleanup, because its resources take
/// a moment to become free.
const RECLAIM_DELAY_MS: i64 = 2_000;

/// The node's pods, grouped for the eviction manager.
#[derive(Debug, Default)]
pub struct PodSnapshot {
    /// Pods that are running or will run.
    pub(super) active: Vec<Arc<Pod>>,
    /// UIDs of finished pods that still have dead containers and logs.
    pub(super) finished: Vec<String>,
    /// UIDs of pods that are being evicted or purged.
    pub(super) evicting: Vec<String>,
}

/// A request from the eviction manager to the sync loop.
#[derive(Debug)]
pub enum EvictionRequest {
    ListPods(oneshot::Sender<PodSnapshot>),
    Evict {
        uid: String,
        message: String,
        /// Upper limit of the grace period, in seconds.
        grace: i64,
        /// Whether the cause is node pressure rather than one of the pod's limits.
        disrupted: bool,
    },
    /// Kill the pods with these UIDs without waiting for the rest of their grace period.
    SkipGracePeriod(Vec<String>),
    /// Remove the dead containers and logs of the finished pods with these UIDs.
    Purge(Vec<String>),
}

/// A deleted pod can be evicted while it still runs. Otherwise it could exhaust the node during a
/// long grace period, and other pods would be evicted in its place.
fn is_evictable(entry: &PodEntry) -> bool {
    pod_outcome(&entry.pod, &entry.observed, &entry.state) == Outcome::Active
}

impl SyncLoop {
    pub(super) fn handle_eviction_request(&mut self, request: EvictionRequest) {
        let now = self.now();
        match request {
            EvictionRequest::ListPods(reply) => drop(reply.send(self.pod_snapshot(now))),
            EvictionRequest::Evict {
                uid,
                message,
                grace,
                disrupted,
            } => {
                let Some(entry) = self.pods.get_mut(&uid).filter(|e| is_evictable(e)) else {
                    return;
                };
                tracing::warn!(pod = %entry.key(), reason = message, "evicting pod");
                self.ctx
                    .events
                    .record_pod_event(&entry.pod, None, "Warning", EVICTED, &message);
                entry.state.failure = Some(PodFailure {
                    reason: EVICTED.into(),
                    message,
                });
                entry.state.purge = Some(Purge {
                    since_ms: now,
                    grace,
                    disrupted,
                });
                entry.dirty = true;
            }
            EvictionRequest::SkipGracePeriod(uids) | EvictionRequest::Purge(uids) => {
                for (_, entry) in self.pods.iter_mut().filter(|(uid, _)| uids.contains(uid)) {
                    entry
                        .state
                        .purge
                        .get_or_insert(Purge {
                            since_ms: now,
                            ..Purge::default()
                        })
                        .grace = 0;
                    entry.dirty = true;
                }
            }
        }
    }

    fn pod_snapshot(&self, now: i64) -> PodSnapshot {
        let mut snapshot = PodSnapshot::default();
        for (uid, entry) in &self.pods {
            if let Some(purge) = &entry.state.purge {
                let timeout_at = purge
                    .grace
                    .saturating_mul(1_000)
                    .saturating_add(purge.since_ms + POD_CLEANUP_TIMEOUT_MS);
                if now
                    < if entry.state.cleaned_up {
                        entry.state.cleaned_up_ms + RECLAIM_DELAY_MS
                    } else {
                        timeout_at
                    }
                {
                    snapshot.evicting.push(uid.clone());
                }
            } else if is_evictable(entry) {
                snapshot.active.push(Arc::clone(&entry.pod));
            // Until the API shows a terminal phase, dead containers are the only record that a pod
            // has run. Without them, a restarted agent would run the pod again.
            } else if entry.terminal_in_api
                && !is_static_pod_uid(uid)
                && entry.observed.containers.iter().any(|c| !c.is_removed())
            {
                snapshot.finished.push(uid.clone());
            }
        }
        snapshot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_pod_is_evictable_until_it_has_stopped() {
        let mut entry = PodEntry::new(Pod::default(), true, 0, 0);
        entry.mark_deleted(0);
        assert!(!is_evictable(&entry));
        let start = crate::pod::lifecycle::pod_state::Op::Start("c".into());
        entry.state.in_flight.insert(start);
        assert!(is_evictable(&entry));
    }
}
