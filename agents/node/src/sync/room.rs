//! Room on the node: whether it takes a pod, and whether one that runs may grow.

use std::cmp::Reverse;
use std::sync::Arc;

use super::Node;
use super::entry::Entry;
use crate::lifecycle::admission::{self, Room};
use crate::lifecycle::conditions::RESIZE_PENDING;
use crate::lifecycle::decide::is_ending;
use crate::lifecycle::memory::Verdict;
use crate::lifecycle::resize::Allotment;
use crate::lifecycle::resources::Qos;
use crate::lifecycle::spec;
use crate::pressure::rank::unwelcome;
use crate::time::from_time;

/// A pod that waits for room to grow looks again this often.
const DEFERRED_EVERY_MS: i64 = 5_000;

/// The order in which resizes get free resources: by priority, then Guaranteed pods first, then by how long they have waited.
fn resize_rank(entry: &Entry) -> (Reverse<i32>, bool, i64) {
    let pending = entry.pod.status.iter().flat_map(|s| s.conditions.iter().flatten()).find(|c| c.type_ == RESIZE_PENDING);
    let since_ms = pending.and_then(|c| c.last_transition_time.as_ref()).map_or(i64::MAX, from_time);
    (Reverse(spec(&entry.pod).priority.unwrap_or(0)), Qos::of(&entry.pod) != Qos::Guaranteed, since_ms)
}

impl Node {
    /// What the other pods leave.
    fn room(&self, uid: &str) -> Room {
        let others = self.pods.iter().filter(|(other, entry)| *other != uid && entry.counts()).map(|(_, e)| Arc::clone(&e.pod));
        Room { allocatable: self.shop.allocatable.clone(), others: others.collect() }
    }

    /// Decides whether a new pod fits, and gives one that runs what its owner wants, once there is room.
    pub(super) fn make_room(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get(uid).filter(|e| e.in_api && !is_ending(&e.pod, &e.seen, &e.memory)) else { return };
        if entry.memory.to_admit {
            self.admit(uid);
        } else if entry.wanted != Allotment::of(&entry.pod) {
            for earlier in self.deferred_before(entry) {
                self.grow(&earlier, now);
            }
            self.grow(uid, now);
        }
    }

    /// The pods whose deferred resizes come before that of `entry`, in order.
    fn deferred_before(&self, entry: &Entry) -> Vec<String> {
        let is_deferred = |e: &Entry| matches!(e.memory.resize.pending, Some(("Deferred", _))) && !is_ending(&e.pod, &e.seen, &e.memory);
        let mut earlier: Vec<_> = self.pods.iter().filter(|(_, e)| is_deferred(e) && resize_rank(e) < resize_rank(entry)).collect();
        earlier.sort_by_key(|(_, e)| resize_rank(e));
        earlier.into_iter().map(|(uid, _)| uid.clone()).collect()
    }

    fn admit(&mut self, uid: &str) {
        let room = self.room(uid);
        let Some(entry) = self.pods.get_mut(uid) else { return };
        let refused = admission::not_for_linux(&entry.pod)
            .or_else(|| admission::forbidden_sysctl(&entry.pod, &self.shop.policy.unsafe_sysctls))
            .or_else(|| unwelcome(&entry.pod, &self.shop.pressure.borrow()))
            .or_else(|| admission::no_room(&entry.pod, &room));
        if let Some(Verdict { reason, message }) = refused {
            self.shop.events.about(&entry.pod, None, "Warning", &reason, &message);
            entry.memory.verdict = Some(Verdict { reason, message });
        } else if !self.shop.must_ask(&entry.pod, entry.came_by_itself) {
            entry.memory.to_admit = false;
        }
    }

    fn grow(&mut self, uid: &str, now: i64) {
        let room = self.room(uid);
        let Some(entry) = self.pods.get_mut(uid) else { return };
        let mut grown = (*entry.pod).clone();
        entry.wanted.put(&mut grown);
        let before = entry.memory.resize.pending.take();
        let pending = admission::no_room_to_grow(&grown, &room);
        match &pending {
            None => {
                self.shop.events.about(&grown, None, "Normal", "ResizeStarted", "The node gives the pod the resources that it asks for");
                entry.pod = Arc::new(grown);
                entry.dirty = true;
            }
            Some((reason, message)) => {
                if before != pending {
                    self.shop.events.about(&grown, None, "Warning", &format!("Resize{reason}"), message);
                }
                // What is out of reach stays so until the pod asks for something else.
                entry.wake((*reason == "Deferred").then_some(now + DEFERRED_EVERY_MS));
            }
        }
        entry.memory.resize.pending = pending;
    }
}
