//! The sync loop's record of one pod.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kontiki_base::object::ObjectKey;
use kontiki_model::meta;

use super::image_backoff::ImageChecks;
use super::observe::Fingerprint;
use crate::devices::PodDevices;
use crate::eviction::rank::NODE_PRESSURE_PREFIX;
use crate::pod::fencing::PodLease;
use crate::pod::lifecycle::admission::has_bypassed_scheduler;
use crate::pod::lifecycle::conditions::is_owned_by_kubelet;
use crate::pod::lifecycle::is_deleted;
use crate::pod::lifecycle::pod_state::{EVICTED, Op, PodFailure, PodState, Purge, ResizeState};
use crate::pod::lifecycle::resize::PodAllocation;
use crate::pod::lifecycle::status::{is_same_status, with_control_plane_fields};
use crate::pod_spec::resources::pod_resources;
use crate::pod_spec::{find_container, is_static_pod_uid};
use crate::proxy::Wait;
use crate::runtime::observed::ObservedPod;
use crate::time::from_time;
use crate::volumes;

#[derive(Clone, Copy)]
pub(super) struct PolicyWait {
    pub(super) cause: Wait,
    pub(super) report_at_ms: i64,
}

pub(super) struct PodEntry {
    /// The pod object. Its status is the last reported one merged with the additions of other
    /// components, and its resources are the allocated ones.
    pub(super) pod: Arc<Pod>,
    /// The resources that the pod's spec in the API requests.
    pub(super) desired: PodAllocation,
    /// Whether the pod set `nodeName` itself instead of being bound by a scheduler.
    pub(super) bypassed_scheduler: bool,
    /// The pod's state in the runtime at the last query.
    pub(super) observed: Arc<ObservedPod>,
    /// A summary of `observed`, to compare with relist results.
    pub(super) fingerprint: Fingerprint,
    /// The pod's devices at the last query.
    pub(super) devices: PodDevices,
    pub(super) state: PodState,
    /// The fencing lease, if the pod must never run twice.
    pub(super) lease: PodLease,
    /// Set while the pod cannot start because of its NetworkPolicy rules.
    pub(super) policy_wait: Option<PolicyWait>,
    /// The sequence number of the latest runtime query. Results of older queries are discarded.
    pub(super) observe_seq: u64,
    /// Whether the latest runtime query has returned.
    pub(super) is_observed: bool,
    /// Whether the pod needs a sync.
    pub(super) dirty: bool,
    /// When to sync the pod even if it is not dirty.
    pub(super) wake_ms: Option<i64>,
    /// The status that was last handed to the session.
    pub(super) sent_status: Option<PodStatus>,
    /// Since when the status in the API has differed from `sent_status`.
    pub(super) status_diverged_since_ms: Option<i64>,
    /// When `finished_deleting` was last reported; 0 if never.
    pub(super) finished_reported_ms: i64,
    /// Whether the pod still exists in its source: the API, or a manifest file for a static pod.
    pub(super) in_source: bool,
    /// Whether the API shows a terminal phase.
    pub(super) terminal_in_api: bool,
    /// When the pod's volumes are next refreshed.
    pub(super) refresh_due_ms: i64,
    /// Whether a volume refresh is in flight.
    pub(super) is_refreshing: bool,
    /// When the node first saw a new pod. `None` once the pod has been running.
    pub(super) pending_since_ms: Option<i64>,
    /// Replaced to tell the image pulls in flight that the pod no longer needs them.
    pub(super) pull_interest: Arc<()>,
    /// The pulls that were in flight when an image changed. Their results are discarded.
    pub(super) outdated_pulls: BTreeSet<Op>,
    pub(super) image_checks: ImageChecks,
}

impl PodEntry {
    /// Creates an entry and restores state from the pod's status. `wall_offset_ms` is the wall
    /// clock minus the monotonic clock.
    pub(super) fn new(mut pod: Pod, in_source: bool, now_ms: i64, wall_offset_ms: i64) -> Self {
        let desired = PodAllocation::of(&pod);
        let allocated = PodAllocation::from_status(&pod);
        if allocated != desired {
            allocated.apply_to(&mut pod);
        }
        // A start time means that an earlier agent admitted the pod. Admission is never revoked.
        let needs_admission =
            in_source && pod.status.as_ref().is_none_or(|s| s.start_time.is_none());
        // An earlier agent may have begun to evict the pod, or to stop it after its deadline.
        let reported_failure = |s: &PodStatus| {
            Some(PodFailure {
                reason: s.reason.clone()?,
                message: s.message.clone().unwrap_or_default(),
            })
        };
        let failure = pod
            .status
            .as_ref()
            .and_then(reported_failure)
            .filter(PodFailure::is_reported_early);
        let eviction = failure.as_ref().filter(|v| v.reason == EVICTED);
        let purge = eviction.map(|v| Purge {
            since_ms: now_ms,
            grace: 0,
            disrupted: v.message.starts_with(NODE_PRESSURE_PREFIX),
        });
        let start_time = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
        let start_time_ms = start_time.map_or(now_ms, |time| {
            (from_time(time) - wall_offset_ms).min(now_ms)
        });
        let pod_actuated = Some(
            pod.status
                .as_ref()
                .and_then(|s| s.resources.clone())
                .unwrap_or_else(|| pod_resources(&pod)),
        );
        Self {
            desired,
            terminal_in_api: meta::is_terminal(&pod),
            bypassed_scheduler: has_bypassed_scheduler(&pod),
            pod: Arc::new(pod),
            observed: Arc::default(),
            fingerprint: Fingerprint::new(),
            devices: PodDevices::default(),
            lease: PodLease::default(),
            policy_wait: None,
            state: PodState {
                start_time_ms,
                needs_admission,
                failure,
                purge,
                pod_actuated,
                holds_resources: true,
                ..PodState::default()
            },
            observe_seq: 0,
            is_observed: false,
            dirty: true,
            wake_ms: None,
            sent_status: None,
            status_diverged_since_ms: None,
            finished_reported_ms: 0,
            in_source,
            refresh_due_ms: now_ms + super::VOLUME_REFRESH_INTERVAL_MS,
            is_refreshing: false,
            pending_since_ms: needs_admission.then_some(now_ms),
            pull_interest: Arc::new(()),
            outdated_pulls: BTreeSet::new(),
            image_checks: ImageChecks::default(),
        }
    }

    pub(super) fn key(&self) -> ObjectKey {
        let meta = &self.pod.metadata;
        ObjectKey::new(
            meta.namespace.clone().unwrap_or_default(),
            meta.name.clone().unwrap_or_default(),
        )
    }

    /// Returns the pod's creation time, or 0 if it has none.
    pub(super) fn created_ms(&self) -> i64 {
        let created = self.pod.metadata.creation_timestamp.as_ref();
        created.map_or(0, from_time)
    }

    /// Schedules a sync at `at_ms`, unless an earlier one is scheduled.
    pub(super) fn wake_at(&mut self, at_ms: Option<i64>) {
        self.wake_ms = [self.wake_ms, at_ms].into_iter().flatten().min();
    }

    /// Returns when the next sync is due, or `None` while the pod waits for the runtime's response
    /// or for another input.
    pub(super) fn due_ms(&self, now_ms: i64) -> Option<i64> {
        if self.dirty {
            Some(now_ms)
        } else {
            self.wake_ms
        }
        .filter(|_| self.is_observed)
    }

    /// Returns whether the pod counts against the node's allocatable resources. A pod that fits
    /// keeps its share while its admission step is in flight.
    pub(super) fn occupies_resources(&self) -> bool {
        let is_terminal = matches!(
            self.pod.status.as_ref().and_then(|s| s.phase.as_deref()),
            Some("Succeeded" | "Failed")
        );
        let is_admitted = !self.state.needs_admission || self.state.is_in_flight(&Op::Admit);
        self.in_source && is_admitted && !is_terminal
    }

    /// Returns whether the pod has volumes to refresh. A terminating pod needs a valid token until
    /// its containers have stopped.
    pub(super) fn needs_volume_refresh(&self) -> bool {
        // An agent that starts during the termination does not set up the volumes again.
        let is_in_use = if is_deleted(&self.pod) {
            self.observed.alive().next().is_some()
        } else {
            self.state.volumes_ready
        };
        is_in_use && volumes::has_refreshable_volumes(&self.pod)
    }

    /// Applies a newer version of the pod from the API.
    pub(super) fn update(&mut self, mut pod: Pod, now_ms: i64) {
        let desired = PodAllocation::of(&pod);
        let allocated = PodAllocation::of(&self.pod);
        if allocated != desired {
            allocated.apply_to(&mut pod);
        }
        if self.desired != desired {
            self.desired = desired;
            self.state.resize = ResizeState::default();
        }
        self.terminal_in_api = meta::is_terminal(&pod);
        if pod.metadata.labels != self.pod.metadata.labels
            || pod.metadata.annotations != self.pod.metadata.annotations
        {
            // Downward API volumes expose labels and annotations, so refresh them now.
            self.refresh_due_ms = now_ms;
        }
        // If a container's image changed, discard the backoff and the pull result of the old image.
        let image = |pod: &Pod, name: &str| find_container(pod, name).and_then(|c| c.image.clone());
        self.state
            .blocked
            .retain(|name, _| image(&pod, name) == image(&self.pod, name));
        self.state
            .image_ready
            .retain(|name| image(&pod, name) == image(&self.pod, name));
        let is_outdated =
            |op: &Op| matches!(op, Op::Pull(name) if image(&pod, name) != image(&self.pod, name));
        if self.state.in_flight.iter().any(is_outdated) {
            self.pull_interest = Arc::new(());
            self.outdated_pulls.clone_from(&self.state.in_flight);
            self.outdated_pulls.retain(|op| matches!(op, Op::Pull(_)));
        }
        if let Some(sent) = &self.sent_status {
            let api_status = pod.status.take().unwrap_or_default();
            if is_same_status(&api_status, sent) {
                self.status_diverged_since_ms = None;
            } else {
                let since = now_ms - known_divergence_ms(&api_status, now_ms);
                self.status_diverged_since_ms.get_or_insert(since);
            }
            let mut merged = merge_status(&api_status, sent);
            // A terminal phase is final, regardless of which component set it. The phase of a
            // mirror pod does not apply to its static pod.
            if self.terminal_in_api && !is_static_pod_uid(&meta::uid(&pod.metadata).0) {
                merged = PodStatus {
                    phase: api_status.phase,
                    reason: api_status.reason,
                    message: api_status.message,
                    ..merged
                };
            }
            pod.status = Some(merged);
        }
        self.pod = Arc::new(pod);
        self.in_source = true;
        self.dirty = true;
    }

    /// Records that the pod was removed from its source, so that it is terminated on the node too.
    pub(super) fn mark_deleted(&mut self, now_ms: i64) {
        self.in_source = false;
        self.dirty = true;
        if self.pod.metadata.deletion_timestamp.is_none() {
            let mut pod = (*self.pod).clone();
            pod.metadata.deletion_timestamp = Some(crate::time::to_time(now_ms));
            self.pod = Arc::new(pod);
        }
    }
}

/// Returns how much sooner than usual a status that differs from `api_status` may be sent again.
///
/// If the servers marked the pod not ready a while ago, the API is not lagging: the node has been
/// away. Its pods must be ready by the time that it gets traffic again, 2 s after its return. The
/// rest of the delay lets the leader learn of that return first.
fn known_divergence_ms(api_status: &PodStatus, now_ms: i64) -> i64 {
    // Longer than the servers keep marking the pods of a node that reports `Ready=False`.
    const MIN_AGE_MS: i64 = 4_000;
    let conditions = api_status.conditions.iter().flatten();
    let was_away = conditions
        .filter(|c| c.type_ == "Ready" && c.reason.as_deref() == Some("NodeNotReady"))
        .filter_map(|c| c.last_transition_time.as_ref())
        .any(|marked_at| now_ms - from_time(marked_at) >= MIN_AGE_MS);
    if was_away { 2_000 } else { 0 }
}

/// Returns `local_status` with the conditions and fields that other components own taken from
/// `api_status`.
fn merge_status(api_status: &PodStatus, local_status: &PodStatus) -> PodStatus {
    let owned = local_status
        .conditions
        .iter()
        .flatten()
        .filter(|c| is_owned_by_kubelet(&c.type_));
    let foreign = api_status
        .conditions
        .iter()
        .flatten()
        .filter(|c| !is_owned_by_kubelet(&c.type_));
    with_control_plane_fields(
        PodStatus {
            conditions: Some(owned.chain(foreign).cloned().collect()),
            ..local_status.clone()
        },
        api_status,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_is_corrected_sooner_after_the_node_has_been_away() {
        for (reason, now_ms, expected) in [
            ("NodeNotReady", 60_000, 58_000),
            ("NodeNotReady", 1_000, 1_000),
            ("ContainersNotReady", 60_000, 60_000),
        ] {
            let mut entry = PodEntry::new(Pod::default(), true, 0, 0);
            entry.sent_status = Some(PodStatus::default());
            let ready = json!({
                "type": "Ready",
                "status": "False",
                "reason": reason,
                "lastTransitionTime": "1970-01-01T00:00:00Z",
            });
            let pod = json!({"status": {"conditions": [ready]}});
            entry.update(serde_json::from_value(pod).unwrap(), now_ms);
            assert_eq!(entry.status_diverged_since_ms, Some(expected), "{reason}");
        }
    }

    #[test]
    fn restarted_agent_restores_an_exceeded_deadline_and_keeps_the_grace_period() {
        let status =
            json!({"phase": "Running", "reason": "DeadlineExceeded", "message": "too long"});
        let entry = PodEntry::new(
            serde_json::from_value(json!({"status": status})).unwrap(),
            true,
            0,
            0,
        );
        assert_eq!(
            entry.state.failure,
            Some(PodFailure {
                reason: "DeadlineExceeded".into(),
                message: "too long".into()
            })
        );
        assert_eq!(entry.state.purge, None);
    }
}
