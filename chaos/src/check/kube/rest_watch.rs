//! K25, resumed watches: a REST client receives every change after its list, however often it
//! disconnects and resumes from the resourceVersion of the last event.
//!
//! K11 compares only states, so it misses a lost event that a later event supersedes.
//!
//! An event at revision r implies that all changes before r were delivered. A bookmark at r also
//! covers the changes at r. K11 verifies that events are real and in order.

use std::collections::{BTreeMap, BTreeSet};

use super::super::{Outcome, Tally, Violation, format_time};
use crate::history::{ApiFrame, ApiWatchRecord, History};

/// The changes that a session has not received yet, as revision and key.
type PendingChanges<'a> = BTreeSet<(i64, &'a str)>;

/// Runs the check `K25`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let mut sessions: BTreeMap<u64, PendingChanges<'_>> = BTreeMap::new();
    let mut last_event: BTreeMap<u64, i64> = BTreeMap::new();
    // The sessions that disconnected and have neither listed again nor received an event since.
    let mut resuming: BTreeSet<u64> = BTreeSet::new();
    for record in history.api_watches.iter().filter(|record| record.rest) {
        let pending = sessions.entry(record.session).or_default();
        match &record.frame {
            ApiFrame::List {
                prefix, revision, ..
            } => {
                resuming.remove(&record.session);
                let later = history
                    .changes
                    .iter()
                    .filter(|change| change.revision > *revision && change.key.starts_with(prefix));
                *pending = later
                    .map(|change| (change.revision, change.key.as_str()))
                    .collect();
            }
            ApiFrame::Put { key, revision } | ApiFrame::Delete { key, revision } => {
                tally.count(if pending.remove(&(*revision, key.as_str())) {
                    "events"
                } else {
                    "repeated events"
                });
                tally.add(
                    "resumed watches",
                    usize::from(resuming.remove(&record.session)),
                );
                last_event.insert(record.session, *revision);
                report_lost(pending, revision - 1, record, &mut tally);
            }
            ApiFrame::Bookmark { revision } => report_lost(pending, *revision, record, &mut tally),
            ApiFrame::ClientDisconnected => {
                tally.count("disconnects");
                resuming.insert(record.session);
                let is_mid_transaction = pending
                    .first()
                    .is_some_and(|(next, _)| last_event.get(&record.session) == Some(next));
                tally.add(
                    "disconnects inside a transaction",
                    usize::from(is_mid_transaction),
                );
            }
            ApiFrame::Gone | ApiFrame::Closed => {}
        }
    }
    tally.finish("K25", &["events", "resumed watches"])
}

/// Reports each change up to revision `up_to` that is still pending, and removes it so that it is
/// reported only once.
fn report_lost(
    pending: &mut PendingChanges<'_>,
    up_to: i64,
    record: &ApiWatchRecord,
    tally: &mut Tally,
) {
    while let Some(&(revision, key)) = pending.first().filter(|(revision, _)| *revision <= up_to) {
        pending.pop_first();
        let detail = format!(
            "REST session {} never received the change of {key} at revision {revision}, but had \
             moved past that revision at {}",
            record.session,
            format_time(record.at)
        );
        tally.fail(
            Violation::new("K25", detail)
                .revision(revision)
                .at(record.at),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::passed;
    use super::*;
    use crate::history::Change;

    fn put(revision: i64, key: &str) -> ApiFrame {
        ApiFrame::Put {
            key: key.into(),
            revision,
        }
    }

    /// Revision 2 changes `a` and `b`, and revision 3 changes `b` again. The client disconnects
    /// after the event for `a`.
    fn resumed_with(frames: &[ApiFrame]) -> Option<bool> {
        let changes = vec![
            Change::put(2, "/a", ""),
            Change::put(2, "/b", ""),
            Change::put(3, "/b", ""),
        ];
        let before = [
            ApiFrame::List {
                prefix: "/".into(),
                revision: 1,
                items: Vec::new(),
            },
            put(2, "/a"),
            ApiFrame::ClientDisconnected,
        ];
        let records = before.iter().chain(frames).map(|frame| ApiWatchRecord {
            session: 1,
            rest: true,
            member: 0,
            at: 0,
            frame: frame.clone(),
        });
        passed(check(&History {
            changes,
            api_watches: records.collect(),
            ..History::default()
        }))
    }

    #[test]
    fn resumed_watch_must_deliver_the_rest_of_a_transaction() {
        assert_eq!(resumed_with(&[put(2, "/b"), put(3, "/b")]), Some(true));
        assert_eq!(
            resumed_with(&[put(2, "/a"), put(2, "/b"), put(3, "/b")]),
            Some(true),
            "a repeat loses nothing"
        );
        assert_eq!(
            resumed_with(&[put(3, "/b")]),
            Some(false),
            "the state is right, but an event is lost"
        );
        assert_eq!(
            resumed_with(&[ApiFrame::Bookmark { revision: 2 }]),
            Some(false)
        );
    }

    #[test]
    fn watch_that_never_resumes_is_vacuous() {
        assert_eq!(resumed_with(&[]), None);
        let relisted = ApiFrame::List {
            prefix: "/".into(),
            revision: 2,
            items: Vec::new(),
        };
        assert_eq!(
            resumed_with(&[ApiFrame::Gone, relisted, put(3, "/b")]),
            None
        );
    }
}
