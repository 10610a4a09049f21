//! Fenced failover: the lease protocol between a node and the servers for a pod that must never run
//! twice.
//!
//! The lease is a pod condition, so the store orders all changes to it:
//!
//! 1. The node sets the condition before it starts the pod. Each linearizable read that finds it
//!    True allows the pod to run for the lease duration, counted from before the read. After that a
//!    watchdog kills the pod.
//! 2. The servers set the condition to False when they suspect the node. Every read that found
//!    it True began before that write.
//! 3. After they have observed their own write, the servers wait for the lease duration plus a
//!    margin. Then they terminate the pod, unless it has changed: a node that comes back in time
//!    sets the condition again.
//!
//! A finalizer keeps the pod until it has terminated, so that no deletion shortens the wait.
//!
//! Safety depends neither on a wall clock nor on accurate heartbeats.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCondition};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use crate::meta;

/// The pod annotation that requests fenced failover. Its value is the lease duration in seconds.
pub const ANNOTATION: &str = "kontiki.dev/failover-seconds";
/// Type of the pod condition that represents the lease. Its message is the lease duration, such as
/// `30s`.
pub const CONDITION: &str = "kontiki.dev/FailoverLease";
/// The finalizer of a pod that has a lease and has not terminated.
pub const FINALIZER: &str = "kontiki.dev/failover-lease";
/// Reason of the `DisruptionTarget` condition on a pod whose lease has expired and can no longer be
/// renewed.
pub const FAILED_OVER: &str = "FailedOver";

/// Valid lease durations. With a shorter lease, a leader election plus the node's search for
/// another server could stop the pod.
const ALLOWED_SECONDS: RangeInclusive<u64> = 10..=3_600;
pub const MAX_LEASE_DURATION: Duration = Duration::from_secs(*ALLOWED_SECONDS.end());

/// The failover annotation is not a valid lease duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("annotation {ANNOTATION} is {value:?}, so the pod does not fail over: set it to a number \
         from {} to {}", ALLOWED_SECONDS.start(), ALLOWED_SECONDS.end())]
pub struct InvalidAnnotation {
    value: String,
}

fn parse_seconds(text: &str) -> Option<Duration> {
    text.parse()
        .ok()
        .filter(|seconds| ALLOWED_SECONDS.contains(seconds))
        .map(Duration::from_secs)
}

/// Returns the lease duration that the pod's annotation requests, or `None` if the pod has no such
/// annotation.
pub fn requested_duration(pod: &Pod) -> Result<Option<Duration>, InvalidAnnotation> {
    meta::annotation(&pod.metadata, ANNOTATION)
        .map(|text| parse_seconds(text).ok_or_else(|| InvalidAnnotation { value: text.into() }))
        .transpose()
}

/// Returns the duration of the pod's lease or, if it has no lease yet, the requested duration.
///
/// Once a node has taken the lease, its duration is fixed for the life of the pod: a partitioned
/// node would not see a change of the annotation.
pub fn effective_duration(pod: &Pod) -> Option<Duration> {
    FailoverLease::from_pod(pod)
        .map(|lease| lease.duration)
        .or_else(|| requested_duration(pod).ok()?)
}

/// Returns whether the servers have terminated the pod by failover. Its node must never run it
/// again.
pub fn has_failed_over(pod: &Pod) -> bool {
    meta::pod_condition(pod, "DisruptionTarget")
        .is_some_and(|c| c.reason.as_deref() == Some(FAILED_OVER))
}

/// A node's commitment to stop a pod when it loses contact with the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverLease {
    /// How long the pod may run while the node reaches no server.
    pub duration: Duration,
    /// False if the servers have revoked the lease.
    pub held: bool,
}

impl FailoverLease {
    /// Reads the lease from the pod's conditions. Returns `None` if no node has taken one.
    pub fn from_pod(pod: &Pod) -> Option<Self> {
        let condition = meta::pod_condition(pod, CONDITION)?;
        Some(Self {
            duration: parse_seconds(condition.message.as_deref()?.strip_suffix('s')?)?,
            held: condition.status == "True",
        })
    }

    /// Returns how long the servers wait after revoking the lease: its duration, time to kill the
    /// pod, and 5 % for clock drift.
    pub fn fencing_delay(self) -> Duration {
        self.duration + Duration::from_secs(3) + self.duration / 20
    }

    /// Returns the pod's conditions as JSON, with the lease condition set to this lease.
    pub fn pod_conditions(self, pod: &Pod, now: WallMs) -> Value {
        let (status, reason) = if self.held {
            ("True", "Held")
        } else {
            ("False", "Revoked")
        };
        let message = format!("{}s", self.duration.as_secs());
        let lease_condition = json!({
            "type": CONDITION,
            "status": status,
            "reason": reason,
            "message": message,
            "lastTransitionTime": meta::rfc3339(now),
        });
        let other_conditions = pod
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten())
            .filter(|c| c.type_ != CONDITION);
        other_conditions
            .map(meta::to_json)
            .chain([lease_condition])
            .collect()
    }
}

/// Tracks how long ago this server observed the revocation of each lease, on its monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct Revocations {
    /// The time of the first tick after the revocation was observed; `None` until that tick.
    revoked_at_ms: BTreeMap<ObjectKey, Option<u64>>,
    now_ms: u64,
}

impl Revocations {
    /// Records a pod change that sets, changes or clears a revocation.
    pub(crate) fn observe(&mut self, old: Option<&Pod>, new: Option<&Pod>) {
        fn revoked_condition(pod: Option<&Pod>) -> Option<&PodCondition> {
            meta::pod_condition(pod?, CONDITION).filter(|c| c.status != "True")
        }
        let Some(pod) = new
            .or(old)
            .filter(|_| revoked_condition(old) != revoked_condition(new))
        else {
            return;
        };
        match revoked_condition(new) {
            Some(_) => self.revoked_at_ms.insert(meta::key(&pod.metadata), None),
            None => self.revoked_at_ms.remove(&meta::key(&pod.metadata)),
        };
    }

    /// Advances the clock. The clock restarts at zero with every leadership term, which can only
    /// lengthen a wait.
    pub(crate) fn tick(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.revoked_at_ms
            .values_mut()
            .for_each(|since| *since = Some(since.unwrap_or(now_ms).min(now_ms)));
    }

    /// Returns the pods whose leases are revoked.
    pub fn pods(&self) -> impl Iterator<Item = &ObjectKey> {
        self.revoked_at_ms.keys()
    }

    /// Returns a lower bound on how long the pod's lease has been revoked.
    pub fn age(&self, pod: &ObjectKey) -> Duration {
        Duration::from_millis(
            self.revoked_at_ms
                .get(pod)
                .copied()
                .flatten()
                .map_or(0, |since| self.now_ms - since),
        )
    }
}
