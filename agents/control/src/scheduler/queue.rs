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
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;

use super::filter::Filter;
use super::hints::{ClusterEvent, Rejection};
use super::snapshot::Snapshot;
use crate::controllers::device;
use crate::dra::extended_resources::request_mappings;
use crate::meta;
use crate::pending::priority;

/// An unschedulable pod is tried again after this time, even if no event concerned it.
pub const FLUSH_INTERVAL: Duration = Duration::from_secs(300);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

#[derive(Debug)]
enum State {
    Active,
    InFlight,
    Backoff,
    Unschedulable {
        rejection: Rejection,
        flush_at: MonoTime,
    },
}

#[derive(Debug)]
struct Entry {
    pod: Arc<Pod>,
    state: State,
    /// Orders pods of equal priority. It is renewed after every failed attempt.
    sequence: u64,
    failures: u32,
    first_seen: MonoTime,
    backoff_until: MonoTime,
}

impl Entry {
    fn rank(&self) -> (Reverse<i32>, u64) {
        (Reverse(priority(&self.pod)), self.sequence)
    }

    /// When the pod becomes active without an event.
    fn deadline(&self) -> Option<MonoTime> {
        match self.state {
            State::Active | State::InFlight => None,
            State::Backoff => Some(self.backoff_until),
            State::Unschedulable { flush_at, .. } => Some(flush_at),
        }
    }

    fn rejected_by(&self) -> impl Iterator<Item = Filter> {
        let filters = if let State::Unschedulable { rejection, .. } = &self.state {
            Some(&rejection.filters)
        } else {
            None
        };
        filters.into_iter().flatten().copied()
    }
}

/// The pods that wait for a node.
#[derive(Debug, Default)]
pub struct SchedulingQueue {
    entries: BTreeMap<ObjectKey, Entry>,
    active: BTreeMap<(Reverse<i32>, u64), ObjectKey>,
    deadlines: BTreeSet<(MonoTime, ObjectKey)>,
    /// The unschedulable pods, under each filter that rejected them.
    rejected: BTreeMap<Filter, BTreeSet<ObjectKey>>,
    last_sequence: u64,
    unschedulable_count: usize,
}

impl SchedulingQueue {
    /// Adds a pending pod, or records its new state. An update that can change the result of
    /// scheduling activates the pod at once.
    pub fn upsert(&mut self, pod: Arc<Pod>, now: MonoTime) {
        let key = meta::key(&pod.metadata);
        let entry = match self
            .take(&key)
            .filter(|entry| entry.pod.metadata.uid == pod.metadata.uid)
        {
            Some(entry) if affects_scheduling(&entry.pod, &pod) => Entry {
                pod,
                state: State::Active,
                ..entry
            },
            Some(entry) => Entry { pod, ..entry },
            None => Entry {
                pod,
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
            ("backoff", self.deadlines.len() - self.unschedulable_count),
            ("unschedulable", self.unschedulable_count),
        ]
    }

    /// Returns the next pod to schedule. The caller must then remove the pod or report a failure.
    pub fn pop(&mut self, now: MonoTime) -> Option<Arc<Pod>> {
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
        self.entries.get(&key).map(|entry| entry.pod.clone())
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
            entry.backoff_until =
                now.plus(Duration::from_secs(1 << entry.failures.min(4)).min(MAX_BACKOFF));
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
                rejection: Rejection::new(&entry.pod, filters),
                flush_at: now.plus(FLUSH_INTERVAL),
            };
        });
    }

    /// Requeues the unschedulable pods that `event` can help. The snapshot must already contain the
    /// event.
    pub fn handle(&mut self, event: &ClusterEvent, snapshot: &Snapshot) {
        let helps = |key: &&ObjectKey| match self.entries.get(*key) {
            Some(Entry {
                pod,
                state: State::Unschedulable { rejection, .. },
                ..
            }) => rejection.may_be_resolved_by(event, pod, snapshot),
            _ => false,
        };
        let helped: BTreeSet<ObjectKey> = match event.filters() {
            Some(filters) => filters
                .iter()
                .filter_map(|filter| self.rejected.get(filter))
                .flatten()
                .filter(helps)
                .cloned()
                .collect(),
            None => self.entries.keys().filter(helps).cloned().collect(),
        };
        for key in helped {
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
        self.active.remove(&entry.rank());
        self.unschedulable_count -= usize::from(matches!(entry.state, State::Unschedulable { .. }));
        if let Some(deadline) = entry.deadline() {
            self.deadlines.remove(&(deadline, key.clone()));
        }
        for filter in entry.rejected_by() {
            self.rejected.entry(filter).or_default().remove(key);
        }
        Some(entry)
    }

    fn put(&mut self, key: ObjectKey, entry: Entry) {
        if matches!(entry.state, State::Active) {
            self.active.insert(entry.rank(), key.clone());
        }
        if let Some(deadline) = entry.deadline() {
            self.deadlines.insert((deadline, key.clone()));
        }
        for filter in entry.rejected_by() {
            self.rejected.entry(filter).or_default().insert(key.clone());
        }
        self.unschedulable_count += usize::from(matches!(entry.state, State::Unschedulable { .. }));
        self.entries.insert(key, entry);
    }
}

/// Returns whether an update can change the result of scheduling. Status updates, including the
/// scheduler's own, cannot, except for the records of generated ResourceClaims.
fn affects_scheduling(old: &Pod, new: &Pod) -> bool {
    old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || !device::resource_claim::claim_keys(old).eq(device::resource_claim::claim_keys(new))
        || request_mappings(old) != request_mappings(new)
}
