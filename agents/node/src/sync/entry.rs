//! What the loop keeps of one pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kontiki_base::object::ObjectKey;
use kontiki_control::meta;

use super::observe::Print;
use crate::fence::Fence;
use crate::lifecycle::admission::came_by_itself;
use crate::lifecycle::conditions::is_ours;
use crate::lifecycle::memory::{EVICTED, Op, PodMemory, Purge, ResizeMemory, Verdict};
use crate::lifecycle::resize::Allotment;
use crate::lifecycle::resources::pod_resources;
use crate::lifecycle::seen::PodSeen;
use crate::lifecycle::status::{same, with_fields_of_others};
use crate::lifecycle::{container, is_deleted};
use crate::pressure::rank::NODE_PRESSURE;
use crate::statics::manifest::is_static;
use crate::time::from_time;
use crate::volumes;

/// One pod.
pub(super) struct Entry {
    /// The object; its status is what was last reported, with what others have added to it, and its resources are those that the node
    /// has given it.
    pub(super) pod: Arc<Pod>,
    /// The resources that its owner wants.
    pub(super) wanted: Allotment,
    /// Nobody has bound it: it named its node itself.
    pub(super) came_by_itself: bool,
    /// What the runtime showed when it was last asked.
    pub(super) seen: Arc<PodSeen>,
    /// The same, short.
    pub(super) print: Print,
    /// What is remembered beside that.
    pub(super) memory: PodMemory,
    /// Its lease, if it must never run twice.
    pub(super) fence: Fence,
    /// Counts looks at the runtime; an answer to an older question than the latest is void.
    pub(super) look: u64,
    /// Whether the latest look has been answered.
    pub(super) looked: bool,
    /// Whether to decide anew.
    pub(super) dirty: bool,
    /// When to decide anew in any case.
    pub(super) wake_ms: Option<i64>,
    /// The status that was last handed to the session.
    pub(super) sent: Option<PodStatus>,
    /// Since when the API shows another status than that.
    pub(super) differs_since_ms: Option<i64>,
    /// When it was last said that the pod is done with; 0 is never.
    pub(super) finished_said_ms: i64,
    /// Whether the API, or for a static pod a file, still has the pod.
    pub(super) in_api: bool,
    /// Whether the API knows that it has ended.
    pub(super) ended_in_api: bool,
    /// When the files of its volumes are to be brought up to date.
    pub(super) files_due_ms: i64,
    /// Whether that is being done.
    pub(super) is_refreshing: bool,
}

impl Entry {
    /// `wall_offset_ms` is the wall clock minus the monotonic clock.
    pub(super) fn new(mut pod: Pod, in_api: bool, now_ms: i64, wall_offset_ms: i64) -> Self {
        let wanted = Allotment::of(&pod);
        let given = Allotment::reported(&pod);
        if given != wanted {
            given.put(&mut pod);
        }
        // An earlier agent has taken it, and nobody takes that back.
        let to_admit = in_api && pod.status.as_ref().is_none_or(|s| s.start_time.is_none());
        // An earlier agent has begun to evict it, or to stop it after its deadline.
        let reported = |s: &PodStatus| Some(Verdict { reason: s.reason.clone()?, message: s.message.clone().unwrap_or_default() });
        let verdict = pod.status.as_ref().and_then(reported).filter(Verdict::is_published_early);
        let eviction = verdict.as_ref().filter(|v| v.reason == EVICTED);
        let purge = eviction.map(|v| Purge { since_ms: now_ms, grace: 0, disrupted: v.message.starts_with(NODE_PRESSURE) });
        let start_time = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
        let first_seen_ms = start_time.map_or(now_ms, |time| (from_time(time) - wall_offset_ms).min(now_ms));
        let pod_actuated = Some(pod.status.as_ref().and_then(|s| s.resources.clone()).unwrap_or_else(|| pod_resources(&pod)));
        Self {
            wanted,
            ended_in_api: meta::terminal(&pod),
            came_by_itself: came_by_itself(&pod),
            pod: Arc::new(pod),
            seen: Arc::default(),
            print: Print::new(),
            fence: Fence::default(),
            memory: PodMemory { first_seen_ms, to_admit, verdict, purge, pod_actuated, holds: true, ..PodMemory::default() },
            look: 0,
            looked: false,
            dirty: true,
            wake_ms: None,
            sent: None,
            differs_since_ms: None,
            finished_said_ms: 0,
            in_api,
            files_due_ms: now_ms + super::FILES_EVERY_MS,
            is_refreshing: false,
        }
    }

    pub(super) fn key(&self) -> ObjectKey {
        let meta = &self.pod.metadata;
        ObjectKey::new(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
    }

    /// The earliest of what is set.
    pub(super) fn wake(&mut self, at_ms: Option<i64>) {
        self.wake_ms = [self.wake_ms, at_ms].into_iter().flatten().min();
    }

    /// When to decide anew. `None`: not before the runtime has answered, or something else comes in.
    pub(super) fn due_ms(&self, now_ms: i64) -> Option<i64> {
        if self.dirty { Some(now_ms) } else { self.wake_ms }.filter(|_| self.looked)
    }

    /// Whether the pod takes room on the node. One that has found room keeps it while others are asked about it.
    pub(super) fn counts(&self) -> bool {
        let over = matches!(self.pod.status.as_ref().and_then(|s| s.phase.as_deref()), Some("Succeeded" | "Failed"));
        let taken = !self.memory.to_admit || self.memory.busy(&Op::Admit);
        self.in_api && taken && !over
    }

    /// Whether the pod has mounted files to keep fresh. A terminating pod needs a valid token until its containers have stopped.
    pub(super) fn needs_fresh_files(&self) -> bool {
        let is_in_use = !is_deleted(&self.pod) || self.seen.alive().next().is_some();
        self.memory.volumes_ready && is_in_use && volumes::has_files(&self.pod)
    }

    /// Takes a newer object from the API.
    pub(super) fn update(&mut self, mut pod: Pod, now_ms: i64) {
        let wanted = Allotment::of(&pod);
        let given = Allotment::of(&self.pod);
        if given != wanted {
            given.put(&mut pod);
        }
        if self.wanted != wanted {
            self.wanted = wanted;
            self.memory.resize = ResizeMemory::default();
        }
        self.ended_in_api = meta::terminal(&pod);
        if pod.metadata.labels != self.pod.metadata.labels || pod.metadata.annotations != self.pod.metadata.annotations {
            // Downward API volumes show them.
            self.files_due_ms = now_ms;
        }
        // The failures of one image neither delay another one, nor does its pull count for it.
        let image = |pod: &Pod, name: &str| container(pod, name).and_then(|c| c.image.clone());
        self.memory.blocked.retain(|name, _| image(&pod, name) == image(&self.pod, name));
        self.memory.image_ready.retain(|name| image(&pod, name) == image(&self.pod, name));
        if let Some(sent) = &self.sent {
            let theirs = pod.status.take().unwrap_or_default();
            if same(&theirs, sent) {
                self.differs_since_ms = None;
            } else {
                self.differs_since_ms.get_or_insert(now_ms);
            }
            let mut merged = merge(&theirs, sent);
            // No pod leaves a terminal phase, whoever set it. The phase of a mirror pod says nothing about its static pod.
            if self.ended_in_api && !is_static(&meta::uid(&pod.metadata).0) {
                merged = PodStatus { phase: theirs.phase, reason: theirs.reason, message: theirs.message, ..merged };
            }
            pod.status = Some(merged);
        }
        self.pod = Arc::new(pod);
        self.in_api = true;
        self.dirty = true;
    }

    /// The API has the pod no more: it is to end here too.
    pub(super) fn lost(&mut self, now_ms: i64) {
        self.in_api = false;
        self.dirty = true;
        if self.pod.metadata.deletion_timestamp.is_none() {
            let mut pod = (*self.pod).clone();
            pod.metadata.deletion_timestamp = Some(crate::time::to_time(now_ms));
            self.pod = Arc::new(pod);
        }
    }
}

/// Our status with what others wrote into theirs.
fn merge(theirs: &PodStatus, ours: &PodStatus) -> PodStatus {
    let own = ours.conditions.iter().flatten().filter(|c| is_ours(&c.type_));
    let others = theirs.conditions.iter().flatten().filter(|c| !is_ours(&c.type_));
    with_fields_of_others(PodStatus { conditions: Some(own.chain(others).cloned().collect()), ..ours.clone() }, theirs)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restarted_agent_restores_an_exceeded_deadline_and_keeps_the_grace_period() {
        let status = json!({"phase": "Running", "reason": "DeadlineExceeded", "message": "too long"});
        let entry = Entry::new(serde_json::from_value(json!({"status": status})).unwrap(), true, 0, 0);
        assert_eq!(entry.memory.verdict, Some(Verdict { reason: "DeadlineExceeded".into(), message: "too long".into() }));
        assert_eq!(entry.memory.purge, None);
    }
}
