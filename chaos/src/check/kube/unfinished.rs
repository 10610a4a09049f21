//! Finds objects on which a controller has stopped working before it was done.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::{Tally, Violation};
use super::{SECOND, namespaced_name, object_changes};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos};

/// How long an unfinished object may stay unchanged in a healthy cluster.
const MAX_IDLE: Nanos = 10 * SECOND;

/// Fails for each object that has been `is_pending` for too long when the run ends.
pub(super) fn check_end(
    history: &History,
    tally: &mut Tally,
    check: &'static str,
    prefix: &str,
    problem: &str,
    is_pending: fn(&Value) -> bool,
) {
    let times = RevisionTimes::new(history);
    let mut seen = BTreeSet::new();
    for change in object_changes(history, prefix).iter().rev() {
        let is_last = seen.insert(change.key);
        let Some(object) = change
            .after
            .as_deref()
            .filter(|object| is_last && is_pending(object))
        else {
            continue;
        };
        let since = times
            .existed_by(change.revision)
            .map(|at| at.max(history.last_heal_time()));
        if since
            .zip(history.ended_at)
            .is_some_and(|(since, end)| end.saturating_sub(since) > MAX_IDLE)
        {
            let detail = format!("{} {problem}", namespaced_name(object));
            tally.fail(Violation::new(check, detail).revision(change.revision));
        }
    }
}
