//! The scheduling queue, modelled on kube-scheduler's.
//!
//! It has one entry for each pending pod, in one of four states:
//!
//! - Active: until the scheduler pops the pod. The highest priority goes first, then the pod that
//!   has waited longest since its last attempt.
//! - In flight: until the scheduler reports the result of the attempt.
//! - Unschedulable: until a [`ClusterEvent`] that can help the pod, an update of the pod, or
//!   [`FLUSH_INTERVAL`].
//! - Back-off: until 1, 2, 4, 8 and then 10 seconds after the pod's last attempt.
//!
//! The caller must deliver an event that arrives during an attempt after it has reported the
//! result, or the event is lost for that pod.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;
use kontiki_base::invariant::Invariant;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, check};

use super::filter::Filter;
use super::hints::ClusterEvent;
use super::snapshot::Snapshot;
use super::unschedulable::UnschedulablePods;
use crate::controllers::device;
use crate::dra::extended_resources::request_mappings;
use crate::meta;
use crate::packed::PackedPod;

/// An unschedulable pod is tried again after this time, even if no event concerned it.
pub const FLUSH_INTERVAL: Duration = Duration::from_secs(300);
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

#[derive(Debug)]
enum State {
    Active,
    InFlight,
    Backoff,
    Unschedulable {
        filters: BTreeSet<Filter>,
        flush_at: MonoTime,
    },
}

#[derive(Debug)]
struct Entry {
    /// Stays packed, because a long queue of decoded pods would take five times the memory.
    pod: PackedPod,
    uid: Uid,
    state: State,
    /// Orders pods of equal priority. It is renewed after every failed attempt.
    sequence: u64,
    failures: u32,
    first_seen: MonoTime,
    backoff_until: MonoTime,
}

impl Entry {
    fn rank(&self) -> (Reverse<i32>, u64) {
        (Reverse(self.pod.summary.priority), self.sequence)
    }

    /// When the pod becomes active without an event.
    fn deadline(&self) -> Option<MonoTime> {
        match self.state {
            State::Active | State::InFlight => None,
            State::Backoff => Some(self.backoff_until),
            State::Unschedulable { flush_at, .. } => Some(flush_at),
        }
    }
}

/// The pods that wait for a node.
#[derive(Debug, Default)]
pub struct SchedulingQueue {
    entries: BTreeMap<ObjectKey, Entry>,
    active: BTreeMap<(Reverse<i32>, u64), ObjectKey>,
    deadlines: BTreeSet<(MonoTime, ObjectKey)>,
    unschedulable: UnschedulablePods,
    last_sequence: u64,
}

impl SchedulingQueue {
    /// Adds a pending pod, or records its new state. An update that can change the result of
    /// scheduling activates the pod at once.
    pub fn upsert(&mut self, pod: impl Into<PackedPod>, now: MonoTime) {
        let pod: PackedPod = pod.into();
        let uid = meta::uid(&pod.metadata);
        let key = meta::key(&pod.metadata);
        let entry = match self.take(&key).filter(|entry| entry.uid == uid) {
            Some(entry) if affects_scheduling(&entry.pod, &pod) => Entry {
                pod,
                state: State::Active,
                ..entry
            },
            Some(entry) => Entry { pod, ..entry },
            None => Entry {
                pod,
                uid,
                state: State::Active,
                sequence: self.next_sequence(),
                failures: 0,
                first_seen: now,
                backoff_until: now,
            },
        };
        self.put(key, entry);
    }

    /// Removes a pod that is no longer pending.
    pub fn remove(&mut self, key: &ObjectKey) {
        self.take(key);
    }

    /// When the pod was added.
    pub fn first_seen(&self, key: &ObjectKey) -> Option<MonoTime> {
        self.entries.get(key).map(|entry| entry.first_seen)
    }

    /// Returns the number of the pod's current attempt, which is 1 until an attempt has failed.
    pub fn attempt(&self, key: &ObjectKey) -> u32 {
        self.entries
            .get(key)
            .map_or(1, |entry| entry.failures.saturating_add(1))
    }

    /// Returns the number of waiting pods in each of kube-scheduler's queues.
    pub fn lengths(&self) -> [(&'static str, usize); 3] {
        [
            ("active", self.active.len()),
            ("backoff", self.deadlines.len() - self.unschedulable.len()),
            ("unschedulable", self.unschedulable.len()),
        ]
    }

    /// Returns the key and UID of the next pod to schedule. The caller must then remove the pod or
    /// report a failure.
    pub fn pop(&mut self, now: MonoTime) -> Option<(ObjectKey, Uid)> {
        while let Some((_, key)) = self
            .deadlines
            .first()
            .filter(|(deadline, _)| *deadline <= now)
            .cloned()
        {
            self.update(&key, |entry| entry.state = State::Active);
        }
        let key = self.active.first_key_value()?.1.clone();
        self.update(&key, |entry| entry.state = State::InFlight);
        let uid = self.entries.get(&key)?.uid.clone();
        Some((key, uid))
    }

    /// The next time at which a back-off ends or a pod is flushed.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Reports that `filters` rejected all nodes. The pod backs off, and also waits for an event
    /// that can help it.
    pub fn unschedulable(&mut self, key: &ObjectKey, filters: BTreeSet<Filter>, now: MonoTime) {
        self.retry_with_backoff(key, now);
        self.wait_for_event(key, filters, now);
    }

    /// Reports that the attempt failed with an error. The pod is tried again when its back-off
    /// ends.
    pub fn retry_with_backoff(&mut self, key: &ObjectKey, now: MonoTime) {
        let sequence = self.next_sequence();
        self.update(key, |entry| {
            entry.backoff_until = now.plus(BACKOFF.delay(entry.failures));
            entry.failures = entry.failures.saturating_add(1);
            entry.sequence = sequence;
            entry.state = State::Backoff;
        });
    }

    /// Schedules a retry of the pod at `time`, replacing its back-off.
    pub fn retry_at(&mut self, key: &ObjectKey, time: MonoTime) {
        self.update(key, |entry| {
            entry.backoff_until = time;
            entry.state = State::Backoff;
        });
    }

    /// Makes the pod wait for an event that concerns one of `filters`, without extending its
    /// back-off.
    pub fn wait_for_event(&mut self, key: &ObjectKey, filters: BTreeSet<Filter>, now: MonoTime) {
        self.update(key, |entry| {
            entry.state = State::Unschedulable {
                filters,
                flush_at: now.plus(FLUSH_INTERVAL),
            };
        });
    }

    /// Requeues the unschedulable pods that `event` can help. The snapshot must already contain the
    /// event.
    pub fn handle(&mut self, event: &ClusterEvent, snapshot: &Snapshot) {
        for key in self.unschedulable.helped_by(event, snapshot) {
            self.update(&key, |entry| entry.state = State::Backoff);
        }
    }

    fn next_sequence(&mut self) -> u64 {
        self.last_sequence += 1;
        self.last_sequence
    }

    fn update(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Entry)) {
        if let Some(mut entry) = self.take(key) {
            change(&mut entry);
            self.put(key.clone(), entry);
        }
    }

    /// Removes an entry together with its rows in the indexes.
    fn take(&mut self, key: &ObjectKey) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        let was_active = self.active.remove(&entry.rank()).is_some();
        self.unschedulable.remove(key);
        let had_timer = entry
            .deadline()
            .is_some_and(|deadline| self.deadlines.remove(&(deadline, key.clone())));
        check!(
            Invariant::QueueIndexed,
            was_active == matches!(entry.state, State::Active)
                && had_timer == entry.deadline().is_some(),
            "pod {key} was not indexed as {:?}",
            entry.state
        );
        Some(entry)
    }

    fn put(&mut self, key: ObjectKey, mut entry: Entry) {
        if matches!(entry.state, State::Active) {
            self.active.insert(entry.rank(), key.clone());
        }
        if let Some(deadline) = entry.deadline() {
            self.deadlines.insert((deadline, key.clone()));
        }
        if let State::Unschedulable { filters, .. } = &entry.state {
            self.unschedulable.insert(&key, &entry.pod, filters);
        }
        // A copy has never been accessed, so it is packed at once.
        entry.pod = entry.pod.clone();
        entry.pod.pack_if_idle();
        self.entries.insert(key, entry);
        check!(
            Invariant::QueueIndexed,
            self.active.len() + self.deadlines.len() <= self.entries.len()
                && self.unschedulable.len() <= self.deadlines.len(),
            "a pod is queued twice, or is unschedulable without a timer"
        );
    }
}

/// Returns whether an update can change the result of scheduling. Status updates, including the
/// scheduler's own, cannot, except for the records of generated ResourceClaims.
fn affects_scheduling(old: &Pod, new: &Pod) -> bool {
    old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || crate::suspicion::spare_for(old) != crate::suspicion::spare_for(new)
        || !device::resource_claim::claim_keys(old).eq(device::resource_claim::claim_keys(new))
        || request_mappings(old) != request_mappings(new)
}
