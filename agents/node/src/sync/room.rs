//! Room on the node: whether it takes a pod, and whether one that runs may grow.

use std::sync::Arc;

use super::Node;
use crate::lifecycle::admission::{self, Room};
use crate::lifecycle::decide::is_ending;
use crate::lifecycle::memory::Verdict;
use crate::lifecycle::resize::Allotment;
use crate::pressure::rank::unwelcome;

/// A pod that waits for room to grow looks again this often.
const DEFERRED_EVERY_MS: i64 = 5_000;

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
            self.grow(uid, now);
        }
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
