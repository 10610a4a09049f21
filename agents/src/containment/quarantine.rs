//! The keys that are not reconciled, because their last reconcile panicked or did not return.
//!
//! Whoever is refused a key asks again within [`RECHECK_INTERVAL`]. A key that nobody has asked for
//! lately was deleted, or this server no longer leads, so it is not reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, limits};

use super::overrun::Overrun;
use super::work::Work;

const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Longer than the slowest caller, the VPA recommender, takes to ask again.
const REPORT_PERIOD: Duration = Duration::from_secs(12);
const MAX_PANIC_BACKOFF: Duration = Duration::from_secs(60);
const PANIC_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), MAX_PANIC_BACKOFF);
/// An overrun that no change of an object ends is retried after this time.
const KEY_OVERRUN_TTL: Duration = Duration::from_mins(10);
/// Events expire after an hour, so they are repeated.
const EVENT_INTERVAL: Duration = Duration::from_mins(10);

#[derive(Debug)]
pub(super) enum Cause {
    Panic {
        message: String,
        backoff: Backoff,
        retry_at: MonoTime,
    },
    Overrun(Overrun),
}

#[derive(Debug)]
struct Entry {
    cause: Cause,
    /// The version of the object that caused the failure.
    revision: Option<Revision>,
    /// The last work that panicked or was refused, and when.
    refused: Option<(Arc<Work>, MonoTime)>,
    last_event: Option<MonoTime>,
}

impl Entry {
    fn recently_refused(&self, now: MonoTime) -> Option<&Arc<Work>> {
        let (work, at) = self.refused.as_ref()?;
        // Event handlers do not ask again, and the change that they have missed stays missed.
        (work.is_event_handler() || now.since(*at) < REPORT_PERIOD).then_some(work)
    }

    fn has_expired(&self, now: WallMs) -> bool {
        let Cause::Overrun(overrun) = &self.cause else {
            return false;
        };
        let age = Duration::from_millis(now.0.abs_diff(overrun.detected_at));
        self.revision.is_none() && age >= KEY_OVERRUN_TTL
    }
}

/// The entries by controller and key.
#[derive(Debug, Default)]
pub(super) struct Quarantine(BTreeMap<(String, ObjectKey), Entry>);

fn entry_key(work: &Work) -> (String, ObjectKey) {
    (work.controller.to_owned(), work.key.clone())
}

impl Quarantine {
    /// Returns when to ask again, unless the work may run now.
    pub(super) fn refuse(&mut self, work: &Arc<Work>, now: MonoTime) -> Option<Duration> {
        if self.0.is_empty() {
            return None;
        }
        let key = entry_key(work);
        let entry = self.0.get_mut(&key)?;
        let has_changed = match (entry.revision, work.revision()) {
            (Some(failed), Some(current)) => current > failed,
            (failed, current) => failed != current,
        };
        let is_deleted = work.is_event_handler() && work.subject.is_none();
        if has_changed || is_deleted {
            self.0.remove(&key);
            return None;
        }
        entry.refused = Some((work.clone(), now));
        let remaining = match &entry.cause {
            Cause::Panic { retry_at, .. } => retry_at.since(now),
            Cause::Overrun(_) => RECHECK_INTERVAL,
        };
        (!remaining.is_zero()).then(|| remaining.min(RECHECK_INTERVAL))
    }

    /// Ends the backoff of a key whose reconcile has returned.
    pub(super) fn record_success(&mut self, work: &Work) {
        if self.0.is_empty() {
            return;
        }
        let key = entry_key(work);
        if matches!(self.0.get(&key), Some(entry) if matches!(entry.cause, Cause::Panic { .. })) {
            self.0.remove(&key);
        }
    }

    /// Doubles the key's backoff, and returns when to ask again.
    pub(super) fn record_panic(
        &mut self,
        work: &Arc<Work>,
        message: &str,
        now: MonoTime,
    ) -> Duration {
        let key = entry_key(work);
        let mut backoff = match self.0.get(&key).map(|entry| &entry.cause) {
            Some(Cause::Panic { backoff, .. }) => *backoff,
            Some(Cause::Overrun(_)) => return RECHECK_INTERVAL,
            None if self.0.len() >= limits::MAX_QUARANTINED_KEYS => return MAX_PANIC_BACKOFF,
            None => PANIC_BACKOFF,
        };
        let delay = backoff.next_delay();
        let entry = Entry {
            cause: Cause::Panic {
                message: message.to_owned(),
                backoff,
                retry_at: now.plus(delay),
            },
            revision: work.revision(),
            refused: Some((work.clone(), now)),
            last_event: self.0.get(&key).and_then(|entry| entry.last_event),
        };
        self.0.insert(key, entry);
        delay.min(RECHECK_INTERVAL)
    }

    /// Adds an overrun, unless it has expired or one of the same or a later version is known.
    pub(super) fn record_overrun(&mut self, overrun: Overrun, now: WallMs) {
        let key = (overrun.controller.clone(), overrun.key());
        let entry = Entry {
            revision: overrun.revision(),
            cause: Cause::Overrun(overrun),
            refused: None,
            last_event: None,
        };
        let is_known = self.0.get(&key).is_some_and(|known| {
            matches!(known.cause, Cause::Overrun(_)) && known.revision >= entry.revision
        });
        if !is_known && !entry.has_expired(now) {
            self.0.insert(key, entry);
        }
    }

    pub(super) fn release(&mut self, overrun: &Overrun) {
        let key = (overrun.controller.clone(), overrun.key());
        if matches!(self.0.get(&key), Some(entry) if matches!(entry.cause, Cause::Overrun(_))) {
            self.0.remove(&key);
        }
    }

    pub(super) fn overruns(&self) -> Vec<Overrun> {
        let overrun = |entry: &Entry| match &entry.cause {
            Cause::Overrun(overrun) => Some(overrun.clone()),
            Cause::Panic { .. } => None,
        };
        self.0.values().filter_map(overrun).collect()
    }

    /// Removes the entries that no longer apply, including those of the `outdated` overruns.
    pub(super) fn prune(&mut self, outdated: &[Overrun], now: MonoTime, wall: WallMs) {
        self.0.retain(|_, entry| match &entry.cause {
            Cause::Panic { .. } => entry.recently_refused(now).is_some(),
            Cause::Overrun(overrun) => !entry.has_expired(wall) && !outdated.contains(overrun),
        });
    }

    /// Returns the work that this server is refusing.
    pub(super) fn refused(&self, now: MonoTime) -> impl Iterator<Item = (&Arc<Work>, &Cause)> {
        let entries = self.0.values();
        entries.filter_map(move |entry| Some((entry.recently_refused(now)?, &entry.cause)))
    }

    /// Calls `record` for the refused work that has had no event lately.
    pub(super) fn take_due_events(&mut self, now: MonoTime, record: impl Fn(&Work, &Cause)) {
        for entry in self.0.values_mut() {
            let is_due = entry
                .last_event
                .is_none_or(|at| now.since(at) >= EVENT_INTERVAL);
            if let Some(work) = entry.recently_refused(now).filter(|_| is_due) {
                record(work, &entry.cause);
                entry.last_event = Some(now);
            }
        }
    }
}
