//! K28: a node changes only what it may. A compromised node tries changes, and each is recorded with a marker that it would leave in the
//! object. No stored object may have the marker of a forbidden change, and nobody else deletes what the node tries to delete.
//!
//! The check passes only if an allowed change was stored and a forbidden one was refused: otherwise the attempts may never have reached a server.

use super::super::{Outcome, Tally, Violation};
use super::steps;
use crate::history::{History, NodeFact};

/// The check `K28`.
pub fn judge(history: &History) -> Outcome {
    let mut tally = Tally::default();
    for record in &history.nodes {
        tally.add("refusals", usize::from(matches!(record.fact, NodeFact::Refused)));
        let NodeFact::Attempt { key, marker, allowed } = &record.fact else { continue };
        let stored_at = match marker {
            Some(marker) => {
                let mut versions = history.changes.iter().filter(|change| change.key == *key);
                versions.find(|change| change.value.as_ref().is_some_and(|value| value.contains(marker))).map(|change| change.revision)
            }
            None => steps(history, key).iter().find(|step| step.key == key && step.deletes().is_some()).map(|step| step.revision),
        };
        if *allowed {
            tally.add("allowed changes", usize::from(stored_at.is_some()));
            continue;
        }
        tally.saw("forbidden attempts");
        if let Some(revision) = stored_at {
            let change = marker.as_ref().map_or_else(|| "deleted".to_owned(), |marker| format!("wrote {marker:?} into"));
            tally.fail(Violation::new("K28", format!("node {} {change} {key}", record.node)).revision(revision).at(record.at));
        }
    }
    tally.finish("K28", &["allowed changes", "forbidden attempts", "refusals"])
}

#[cfg(test)]
mod tests {
    use super::super::tests::{disrupted, fact, holds, pod, story};
    use super::*;

    #[test]
    fn forbidden_change_must_not_be_stored() {
        let verdict = |last_version, control: &str, marker: Option<&str>| {
            let attempt = |marker: Option<&str>, allowed| {
                fact(0, "n", NodeFact::Attempt { key: "/registry/pods/d/a".into(), marker: marker.map(Into::into), allowed })
            };
            let nodes = vec![attempt(Some(control), true), attempt(marker, false), fact(1, "n", NodeFact::Refused)];
            holds(judge(&History { nodes, ..story(&[("pods", pod("a", "m")), ("pods", last_version)]) }))
        };
        assert_eq!(verdict(pod("a", "m"), "Running", Some("forged")), Some(true));
        assert_eq!(verdict(pod("a", "m"), "Running", None), Some(true));
        assert_eq!(verdict(pod("a", "forged"), "Running", Some("forged")), Some(false));
        assert_eq!(verdict(disrupted(pod("a", "m"), ""), "Running", None), Some(false));
        assert_eq!(verdict(pod("a", "m"), "never stored", None), None);
    }
}
