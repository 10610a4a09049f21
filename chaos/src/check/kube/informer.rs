//! K11, informer consistency: after a list and at each bookmark, a session's list plus the
//! following watch events equals the store's objects at that resource version.
//!
//! Resource versions never decrease, either between events or between lists. Every event is a real
//! change in the store.

use std::collections::BTreeMap;

use super::super::{Outcome, Tally, Violation, format_time};
use crate::check::store::change_log::ChangeLog;
use crate::history::{ApiFrame, ApiWatchRecord, History};

/// The objects that a session has received, with their resource versions.
#[derive(Default)]
struct InformerCache {
    prefix: String,
    objects: BTreeMap<String, i64>,
    revision: i64,
}

/// Runs the check `K11`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let log = ChangeLog::new(history.changes.iter().filter(|c| c.is_registry()));
    let mut sessions: BTreeMap<u64, InformerCache> = BTreeMap::new();
    for record in &history.api_watches {
        sessions
            .entry(record.session)
            .or_default()
            .apply(record, &log, &mut tally);
    }
    tally.finish("K11", &["lists", "events"])
}

impl InformerCache {
    fn apply(&mut self, record: &ApiWatchRecord, log: &ChangeLog<'_>, tally: &mut Tally) {
        match &record.frame {
            ApiFrame::List {
                prefix,
                revision,
                items,
            } => {
                tally.count("lists");
                self.advance(*revision, record, tally);
                self.prefix.clone_from(prefix);
                self.objects = items.iter().cloned().collect();
                self.compare_with_store(record, log, tally);
            }
            ApiFrame::Put { key, revision } => {
                tally.count("events");
                self.advance(*revision, record, tally);
                if log
                    .get(key, *revision)
                    .is_none_or(|v| v.revision != *revision)
                {
                    fail(
                        format!("{key} was not written at revision {revision}"),
                        *revision,
                        record,
                        tally,
                    );
                }
                self.objects.insert(key.clone(), *revision);
            }
            ApiFrame::Delete { key, revision } => {
                tally.count("events");
                self.advance(*revision, record, tally);
                if !log
                    .changes_at(*revision)
                    .iter()
                    .any(|c| c.key == *key && c.value.is_none())
                {
                    fail(
                        format!("{key} was not deleted at revision {revision}"),
                        *revision,
                        record,
                        tally,
                    );
                }
                self.objects.remove(key);
            }
            ApiFrame::Bookmark { revision } => {
                tally.count("bookmarks");
                self.advance(*revision, record, tally);
                self.compare_with_store(record, log, tally);
            }
            ApiFrame::Gone => tally.count("410 Gone responses"),
            ApiFrame::Closed | ApiFrame::ClientDisconnected => {}
        }
    }

    fn advance(&mut self, revision: i64, record: &ApiWatchRecord, tally: &mut Tally) {
        // Several objects of one transaction share a revision.
        if revision < self.revision {
            fail(
                format!(
                    "the resource version decreased from {} to {revision}",
                    self.revision
                ),
                revision,
                record,
                tally,
            );
        }
        self.revision = self.revision.max(revision);
    }

    fn compare_with_store(&self, record: &ApiWatchRecord, log: &ChangeLog<'_>, tally: &mut Tally) {
        let end = format!("{}0", self.prefix.trim_end_matches('/'));
        let store: BTreeMap<&str, i64> = log
            .range(&self.prefix, &end, self.revision)
            .into_iter()
            .map(|(key, v)| (key, v.revision))
            .collect();
        for (key, stored) in &store {
            match self.objects.get(*key) {
                Some(cached) if cached == stored => {}
                cached => fail(
                    format!(
                        "at revision {}, the client has {key} at version {cached:?}, but the \
                         store has version {stored}",
                        self.revision
                    ),
                    self.revision,
                    record,
                    tally,
                ),
            }
        }
        for key in self
            .objects
            .keys()
            .filter(|key| !store.contains_key(key.as_str()))
        {
            fail(
                format!(
                    "at revision {}, the client still has {key}, which is not in the store",
                    self.revision
                ),
                self.revision,
                record,
                tally,
            );
        }
    }
}

fn fail(problem: String, revision: i64, record: &ApiWatchRecord, tally: &mut Tally) {
    let detail = format!(
        "session {} at member {}, {}: {problem}",
        record.session,
        record.member,
        format_time(record.at)
    );
    tally.fail(
        Violation::new("K11", detail)
            .revision(revision)
            .at(record.at),
    );
}

#[cfg(test)]
mod tests {
    use super::super::super::Verdict;
    use super::*;
    use crate::history::Change;

    fn verdict(frames: Vec<ApiFrame>) -> Verdict {
        let key = |name: &str| format!("/registry/pods/d/{name}");
        let changes = vec![
            Change::put(2, key("a"), "{}"),
            Change::put(3, key("b"), "{}"),
            Change::put(4, key("a"), "{}"),
            Change::delete(5, key("b")),
            Change::put(6, "/registry/nodes/x", "{}"),
        ];
        let api_watches = frames
            .into_iter()
            .map(|frame| ApiWatchRecord {
                session: 1,
                rest: false,
                member: 0,
                at: 0,
                frame,
            })
            .collect();
        check(&History {
            changes,
            api_watches,
            ..History::default()
        })
        .verdict
    }

    fn list(revision: i64, items: &[(&str, i64)]) -> ApiFrame {
        let items = items
            .iter()
            .map(|(name, at)| (format!("/registry/pods/d/{name}"), *at))
            .collect();
        ApiFrame::List {
            prefix: "/registry/pods/".into(),
            revision,
            items,
        }
    }

    fn put(revision: i64, name: &str) -> ApiFrame {
        ApiFrame::Put {
            key: format!("/registry/pods/d/{name}"),
            revision,
        }
    }

    fn delete(revision: i64, name: &str) -> ApiFrame {
        ApiFrame::Delete {
            key: format!("/registry/pods/d/{name}"),
            revision,
        }
    }

    fn bookmark(revision: i64) -> ApiFrame {
        ApiFrame::Bookmark { revision }
    }

    #[test]
    fn informer_cache_must_match_store() {
        let initial_list = || list(3, &[("a", 2), ("b", 3)]);
        assert_eq!(
            verdict(vec![
                initial_list(),
                put(4, "a"),
                bookmark(4),
                delete(5, "b"),
                bookmark(6)
            ]),
            Verdict::Pass
        );
        assert_eq!(
            verdict(vec![
                initial_list(),
                put(4, "a"),
                ApiFrame::Gone,
                list(5, &[("a", 4)])
            ]),
            Verdict::Pass
        );
        for (case, frames) in [
            (
                "the list is incomplete",
                vec![list(3, &[("a", 2)]), put(4, "a")],
            ),
            (
                "the list is stale",
                vec![list(4, &[("a", 2), ("b", 3)]), put(4, "a")],
            ),
            (
                "an event is missing",
                vec![initial_list(), put(4, "a"), bookmark(5)],
            ),
            ("an event is invented", vec![initial_list(), put(5, "a")]),
            (
                "a deletion is invented",
                vec![initial_list(), delete(4, "b")],
            ),
            (
                "an event has an older revision",
                vec![initial_list(), put(4, "a"), put(3, "b")],
            ),
            (
                "an older list",
                vec![initial_list(), put(4, "a"), list(3, &[("a", 2), ("b", 3)])],
            ),
        ] {
            assert!(matches!(verdict(frames), Verdict::Fail(_)), "{case}");
        }
    }
}
