//! What is told about a pod: its status, and events that follow from what is remembered.

use std::sync::Arc;

use kontiki_base::mutant;
use kontiki_proto::node as pb;

use super::Node;
use super::entry::Entry;
use crate::events::Events;
use crate::lifecycle::conditions::RESIZE_IN_PROGRESS;
use crate::lifecycle::decide::{backs_off, is_ending};
use crate::lifecycle::status::{NodeFacts, owned, same, status, with_fields_of_others};
use crate::lifecycle::{containers, full_name, init_containers, is_deleted, reported_condition};
use crate::statics::manifest::is_static;

/// For so long `ErrImagePull` is shown before it becomes `ImagePullBackOff`.
const PULL_ERROR_SHOWN_MS: i64 = 2_000;
/// The API may lag behind what was reported; after this the status is reported again.
const DIFFERS_MS: i64 = 3_000;
/// "Done with" is said again this often until the API has removed the pod.
const FINISHED_EVERY_MS: i64 = 5_000;

impl Node {
    /// Hands the pod's status to the session, if it says something new.
    pub(super) fn report(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid).filter(|e| e.in_api) else { return };
        let facts = NodeFacts { ip: &self.shop.node_ip, runtime: &self.runtime_name, wall_offset_ms: self.clock.wall_offset_ms() };
        let fresh = status(&entry.pod, &entry.seen, &entry.memory, &facts, now);
        let finished = is_deleted(&entry.pod) && mutant!("M69", entry.memory.cleaned, true);
        let overwritten = entry.differs_since_ms.is_some_and(|since| now - since >= DIFFERS_MS);
        if overwritten {
            entry.differs_since_ms = None;
        }
        if let Some(since) = entry.differs_since_ms {
            entry.wake(Some(since + DIFFERS_MS));
        }
        let news = match (&entry.sent, &entry.pod.status) {
            (Some(sent), _) => !same(sent, &fresh),
            (None, Some(theirs)) => !same(theirs, &fresh),
            (None, None) => true,
        };
        let say_finished = finished && now - entry.finished_said_ms >= FINISHED_EVERY_MS;
        if finished {
            entry.wake(Some(now + FINISHED_EVERY_MS));
        }
        if !news && !say_finished && !overwritten {
            return;
        }
        if finished {
            entry.finished_said_ms = now;
        }
        let key = entry.key();
        // A status is made of strings and numbers: it cannot fail to be written.
        let json = serde_json::to_vec(&owned(&fresh)).unwrap_or_default();
        let mut pod = (*entry.pod).clone();
        let before = pod.status.take().unwrap_or_default();
        pod.status = Some(with_fields_of_others(fresh.clone(), &before));
        let has_resized = reported_condition(&entry.pod, RESIZE_IN_PROGRESS) && !reported_condition(&pod, RESIZE_IN_PROGRESS);
        if has_resized && !is_ending(&pod, &entry.seen, &entry.memory) {
            self.shop.events.about(&pod, None, "Normal", "ResizeCompleted", "Pod resize completed");
        }
        entry.pod = Arc::new(pod);
        entry.sent = Some(fresh);
        let shown_as = if is_static(uid) { self.statics.borrow().mirror_of(&entry.pod) } else { Some(uid.to_owned()) };
        let Some(uid) = shown_as else { return };
        self.outbox.put(pb::PodStatus {
            namespace: key.namespace,
            name: key.name,
            uid,
            status_json: json.into(),
            finished_deleting: finished,
        });
    }
}

/// A failed pull is first shown as such, then as waiting for the next attempt; and a container that keeps ending waits for its next start.
/// Both are told once for each wait, and counted.
pub(super) fn show_back_off(entry: &mut Entry, events: &Events, now: i64) {
    let mut wake = None;
    for (name, blocked) in entry.memory.blocked.iter_mut().filter(|(_, b)| b.reason == "ErrImagePull") {
        let shown_until = blocked.backoff.charged_ms + PULL_ERROR_SHOWN_MS;
        if now < shown_until {
            wake = Some(wake.map_or(shown_until, |at: i64| at.min(shown_until)));
            continue;
        }
        let image = &blocked.image;
        blocked.reason = "ImagePullBackOff".to_owned();
        blocked.message = format!("Back-off pulling image {image:?}: {}", blocked.message);
        events.about(&entry.pod, Some(name), "Normal", "BackOff", &format!("Back-off pulling image {image:?}"));
    }
    entry.wake(wake);
    if is_ending(&entry.pod, &entry.seen, &entry.memory) {
        return;
    }
    for c in init_containers(&entry.pod).iter().chain(containers(&entry.pod)) {
        let Some(seen) = entry.seen.current(&c.name).filter(|s| backs_off(&entry.pod, c, s, &entry.memory, now)) else { continue };
        if entry.memory.told_to_wait.insert(seen.id.clone()) {
            let message = format!("Back-off restarting failed container {} in pod {}", c.name, full_name(&entry.pod));
            events.about(&entry.pod, Some(&c.name), "Warning", "BackOff", &message);
        }
    }
}
