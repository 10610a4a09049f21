//! Checks etcd's watch guarantees by comparing each watch with the log of all changes.
//!
//! Let E be the changes that match the watch's range and filters, from its start revision onwards.
//! A watch without a start revision starts one after the revision at which it was created. The
//! rules for the delivered events are:
//!
//! - `filter`: every event is in the range and passes the filters.
//! - `ordered`: revisions never decrease.
//! - `unique`: no pair of revision and key is delivered twice.
//! - `atomic`: all events of a revision arrive in one response. The fragments of a response count
//!   as one response.
//! - `reliable`: the events are a prefix of E, including values, versions and leases, that ends
//!   with a complete revision.
//! - `resumable`: the first event is the first change of E.
//! - `bookmarkable`: a progress notification at r means that all of E up to r was delivered, that
//!   none of it arrives later, and that r existed by then. The revisions of progress notifications
//!   never decrease.
//! - `prev`: an event's `prev_kv` is the state at the event's revision minus one. It is omitted
//!   only if that state was compacted.
//! - `compacted`: a watch is cancelled as compacted only if the next revision that it needs was
//!   compacted.
//! - `delivered`: at the end of the run, an open watch has received all of E that is at least 5 s
//!   old.

use std::collections::{BTreeMap, BTreeSet};

use super::change_log::{ChangeLog, in_range, watch_matches};
use super::revision_times::RevisionTimes;
use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::{
    History, Nanos, ObservedEvent, OpRequest, OpResponse, WatchFrame, WatchParams, WatchRecord,
};

/// At the end of a run, an open watch must have every change that is at least this old. This
/// applies only if the last fault healed at least this long before the end.
const MAX_DELIVERY_DELAY: Nanos = 5_000_000_000;

/// Runs the check `watch`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let log = ChangeLog::new(&history.changes);
    let times = RevisionTimes::new(history);
    let compactions: Vec<(Nanos, i64)> = history
        .ops
        .iter()
        .filter_map(|op| {
            if let OpRequest::Compact { revision } = op.request {
                Some((op.call, revision))
            } else {
                None
            }
        })
        .collect();
    let mut watches: BTreeMap<u64, Vec<&WatchRecord>> = BTreeMap::new();
    history
        .watches
        .iter()
        .for_each(|frame| watches.entry(frame.watch).or_default().push(frame));
    for (id, frames) in watches {
        let Some(WatchFrame::Requested(params)) = frames.first().map(|f| &f.frame) else {
            continue;
        };
        let mut checker = WatchChecker {
            id,
            params,
            log: &log,
            times: &times,
            compactions: &compactions,
            next_revision: (params.start > 0).then_some(params.start),
            last_event_revision: None,
            last_response_revision: None,
            progress_revision: 0,
            received: BTreeSet::new(),
            event_count: 0,
            tally: &mut tally,
        };
        let mut is_open = true;
        for frame in &frames[1..] {
            is_open &= checker.check_frame(frame);
        }
        if is_open && let Some(end) = history.ended_at {
            checker.check_end(end, history.last_heal_time());
        }
    }
    count_compactions(history, &mut tally);
    tally.finish("watch", &["events", "watches"])
}

/// Counts the acknowledged compactions, which show how often a watch could have been rejected as
/// compacted.
fn count_compactions(history: &History, tally: &mut Tally) {
    let acknowledged = history
        .ops
        .iter()
        .filter(|op| matches!(op.response, OpResponse::Compacted { .. }))
        .count();
    tally.add("compactions", acknowledged);
}

/// Checks the frames of one watch in order.
struct WatchChecker<'a, 'l> {
    id: u64,
    params: &'a WatchParams,
    log: &'l ChangeLog<'a>,
    times: &'l RevisionTimes,
    compactions: &'l [(Nanos, i64)],
    /// All matching changes before this revision have been delivered. `None` until the start
    /// revision is known.
    next_revision: Option<i64>,
    /// The highest revision of an event so far.
    last_event_revision: Option<i64>,
    /// The last revision in the previous response, or `None` if more fragments of that response
    /// follow.
    last_response_revision: Option<i64>,
    progress_revision: i64,
    received: BTreeSet<(i64, &'a str)>,
    event_count: usize,
    tally: &'l mut Tally,
}

impl<'a> WatchChecker<'a, '_> {
    /// Checks one frame. Returns `false` if the frame ends the watch.
    fn check_frame(&mut self, record: &'a WatchRecord) -> bool {
        match &record.frame {
            WatchFrame::Requested(_) => {}
            WatchFrame::Created { revision } => {
                self.tally.count("watches");
                self.next_revision.get_or_insert(revision + 1);
            }
            WatchFrame::Events {
                revision,
                events,
                fragment,
            } => {
                for event in events {
                    self.check_event(event, record);
                }
                if let Some(last) = events.last() {
                    if last.kv.mod_revision > *revision {
                        let detail = format!(
                            "the response header has revision {revision}, but an event has \
                             revision {}",
                            last.kv.mod_revision
                        );
                        self.fail("bookmarkable", detail, record, last.kv.mod_revision);
                    }
                    self.last_response_revision = (!fragment).then_some(last.kv.mod_revision);
                }
            }
            WatchFrame::Progress { revision } => self.check_progress(*revision, record),
            WatchFrame::Cancelled { compact, .. } => {
                let needed = self.needed_revision();
                if *compact != 0 {
                    self.tally.count("watches refused as compacted");
                    let was_requested = self
                        .compactions
                        .iter()
                        .any(|(call, revision)| *call < record.at && revision >= compact);
                    if needed >= *compact || !was_requested {
                        let detail = format!(
                            "cancelled with compact revision {compact} while it needs revision \
                             {needed}; compaction was requested: {was_requested}"
                        );
                        self.fail("compacted", detail, record, *compact);
                    }
                }
                return false;
            }
            WatchFrame::Closed => return false,
        }
        true
    }

    fn fail(&mut self, rule: &'static str, detail: String, record: &WatchRecord, revision: i64) {
        let location = format!(
            "watch {} of client {} at member {}, {}",
            self.id,
            record.client,
            record.member,
            format_time(record.at)
        );
        let request = format!("watch request: {:?}", self.params);
        self.tally.fail(
            Violation::new(rule, format!("{location}: {detail}"))
                .revision(revision)
                .at(record.at)
                .state(request),
        );
    }

    /// Returns the revision that the watch needs next.
    fn needed_revision(&self) -> i64 {
        self.next_revision
            .unwrap_or(0)
            .max(self.last_event_revision.map_or(0, |last| last + 1))
    }

    /// Returns the first matching change in `from..=to` that was not delivered.
    fn first_missing(&self, from: i64, to: i64) -> Option<(i64, &'a str)> {
        let revisions = self
            .log
            .revisions_from(from)
            .take_while(|(revision, _)| *revision <= to);
        let changes =
            revisions.flat_map(|(revision, changes)| changes.iter().map(move |c| (revision, *c)));
        let mut matching = changes
            .filter(|(_, c)| watch_matches(self.params, c))
            .map(|(revision, c)| (revision, c.key.as_str()));
        matching.find(|(revision, key)| !self.received.contains(&(*revision, *key)))
    }

    fn check_event(&mut self, event: &'a ObservedEvent, record: &'a WatchRecord) {
        self.tally.count("events");
        let revision = event.kv.mod_revision;
        let key = event.kv.key.as_str();
        let is_filtered = if event.delete {
            self.params.no_delete
        } else {
            self.params.no_put
        };
        if is_filtered || !in_range(key, &self.params.key, &self.params.end) {
            self.fail(
                "filter",
                format!("{event:?} does not match the watch's range or filters"),
                record,
                revision,
            );
        }
        let start = self.next_revision.unwrap_or(0);
        if revision < start {
            self.fail(
                "resumable",
                format!(
                    "the watch starts at revision {start}, but delivered \
                {key:?} at revision {revision}"
                ),
                record,
                revision,
            );
        }
        if self.last_event_revision.is_some_and(|last| revision < last) {
            self.fail(
                "ordered",
                format!(
                    "an event at revision {revision} follows one at {:?}",
                    self.last_event_revision
                ),
                record,
                revision,
            );
        }
        if !self.received.insert((revision, key)) {
            self.fail(
                "unique",
                format!("{key:?} at revision {revision} was delivered twice"),
                record,
                revision,
            );
        }
        if self.last_response_revision == Some(revision) {
            self.fail(
                "atomic",
                format!("revision {revision} is split across two responses"),
                record,
                revision,
            );
        }
        if self.progress_revision >= revision {
            self.fail(
                "bookmarkable",
                format!(
                    "{key:?} at revision {revision} arrived after a progress notification at {}",
                    self.progress_revision
                ),
                record,
                revision,
            );
        }
        self.check_content(event, record);
        // All earlier revisions must have been delivered by now, because a later delivery would be
        // out of order.
        if self.last_event_revision.is_none_or(|last| revision > last) {
            let from = self
                .last_event_revision
                .map_or(start, |last| last.max(start));
            if let Some((at, missed)) = self.first_missing(from, revision - 1) {
                let rule = if self.event_count == 0 {
                    "resumable"
                } else {
                    "reliable"
                };
                self.fail(
                    rule,
                    format!(
                        "{missed:?} at revision {at} is missing before {key:?} at \
                    revision {revision}"
                    ),
                    record,
                    at,
                );
                // Report each gap only once.
                self.next_revision = Some(revision);
            }
            self.last_event_revision = Some(revision);
        }
        self.event_count += 1;
    }

    /// Checks that the event is a change in the log and that its `prev_kv` is correct.
    fn check_content(&mut self, event: &'a ObservedEvent, record: &'a WatchRecord) {
        let revision = event.kv.mod_revision;
        let key = event.kv.key.as_str();
        let change = self
            .log
            .changes_at(revision)
            .iter()
            .find(|c| c.key == key)
            .copied();
        let is_real = match change {
            Some(change) if event.delete => change.value.is_none(),
            Some(_) => {
                self.log
                    .get(key, revision)
                    .and_then(|v| v.to_observed(key))
                    .as_ref()
                    == Some(&event.kv)
            }
            None => false,
        };
        if !is_real {
            self.fail(
                "reliable",
                format!("{event:?} never happened; the store has {change:?}"),
                record,
                revision,
            );
        }
        let before = self
            .log
            .get(key, revision - 1)
            .and_then(|v| v.to_observed(key));
        match &event.prev {
            Some(prev) => {
                self.tally.count("events with prev_kv");
                if before.as_ref() != Some(prev) {
                    self.fail(
                        "prev",
                        format!(
                            "{key:?} at revision {revision}: prev_kv is \
                        {prev:?}, expected {before:?}"
                        ),
                        record,
                        revision,
                    );
                }
            }
            None if self.params.prev && before.is_some() => {
                let is_compacted = self
                    .compactions
                    .iter()
                    .any(|(call, at)| *call < record.at && *at >= revision);
                if !is_compacted {
                    self.fail(
                        "prev",
                        format!(
                            "{key:?} at revision {revision}: prev_kv is \
                        missing, expected {before:?}"
                        ),
                        record,
                        revision,
                    );
                }
            }
            None => {}
        }
    }

    fn check_progress(&mut self, revision: i64, record: &'a WatchRecord) {
        self.tally.count("progress notifications");
        if revision < self.progress_revision
            || self.last_event_revision.is_some_and(|last| revision < last)
        {
            let detail = format!(
                "progress notification at {revision} follows one at {} and an event at {:?}",
                self.progress_revision, self.last_event_revision
            );
            self.fail("bookmarkable", detail, record, revision);
        }
        if let Some((at, key)) = self.first_missing(self.next_revision.unwrap_or(0), revision) {
            self.fail(
                "bookmarkable",
                format!(
                    "progress notification at {revision} arrived before {key:?} at revision {at}"
                ),
                record,
                at,
            );
        }
        if let Some(invoked_at) = self.times.write_invoked_after(revision, record.at) {
            self.fail(
                "bookmarkable",
                format!(
                    "progress notification at {revision}, but that \
                revision includes a write not invoked until {}",
                    format_time(invoked_at)
                ),
                record,
                revision,
            );
        }
        self.progress_revision = self.progress_revision.max(revision);
        // Do not search the revisions that this notification covers again.
        self.next_revision = self
            .next_revision
            .map(|next| next.max(revision + 1))
            .or(Some(revision + 1));
    }

    /// Checks the rule `delivered` for a watch that is still open at the end of the run.
    fn check_end(&mut self, end: Nanos, healed_at: Nanos) {
        let until = self
            .times
            .revision_at(end.saturating_sub(MAX_DELIVERY_DELAY));
        if end < healed_at.saturating_add(MAX_DELIVERY_DELAY) || until == 0 {
            return;
        }
        let Some(next) = self.next_revision else {
            return;
        };
        self.tally.count("watches open at the end");
        if let Some((at, key)) = self.first_missing(next, until) {
            let detail = format!(
                "watch {} never received {key:?} at revision {at}, although the run continued for \
                 5 s after that change",
                self.id
            );
            self.tally.fail(
                Violation::new("delivered", detail)
                    .revision(at)
                    .state(format!("watch request: {:?}", self.params)),
            );
        }
    }
}

#[cfg(test)]
mod tests;
