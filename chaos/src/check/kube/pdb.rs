//! K7, PodDisruptionBudgets: after the eviction of a ready pod, every PDB that selects the pod and
//! has a numeric `minAvailable` still has that many ready pods.
//!
//! The pods are counted from the history, not from the PDB's status. A pod that was lost in another
//! way still counts if that happened so recently that a controller may not have known. An evicted
//! pod never counts.

use std::collections::BTreeSet;

use super::super::{Outcome, Tally, Violation};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, disruption_reason, int_at, is_serving, namespaced_name, object_changes,
    oldest_cached_revision, selects_pod, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::History;

/// Runs the check `K7`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let pdbs = ObjectHistory::new(history, "/registry/poddisruptionbudgets/");
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    let mut evicted = BTreeSet::new();
    for change in object_changes(history, PODS_PREFIX) {
        let is_eviction = change
            .after
            .as_deref()
            .is_some_and(|pod| disruption_reason(pod) == "EvictionByEvictionAPI");
        let Some(pod) = change
            .as_delete()
            .filter(|pod| is_eviction && is_serving(pod))
        else {
            continue;
        };
        evicted.insert(uid(pod).to_owned());
        for pdb in pdbs
            .at(change.revision)
            .filter(|pdb| selects_pod(pdb, "/spec/selector/matchLabels", pod))
        {
            let Some(min_available) = int_at(pdb, "/spec/minAvailable") else {
                continue;
            };
            tally.count("evictions under a PodDisruptionBudget");
            let recent_pods = pods
                .change_revisions(
                    oldest_cached_revision(history, &times, change.revision)..=change.revision,
                )
                .into_iter()
                .flat_map(|r| pods.at(r));
            let healthy = recent_pods
                .filter(|other| {
                    is_serving(other) && selects_pod(pdb, "/spec/selector/matchLabels", other)
                })
                .map(uid);
            let remaining = healthy
                .filter(|uid| !evicted.contains(*uid))
                .collect::<BTreeSet<_>>()
                .len();
            if (remaining as i64) < min_available {
                let detail = format!(
                    "evicting pod {} leaves {remaining} ready pods, but PDB {} requires \
                     {min_available}",
                    namespaced_name(pod),
                    namespaced_name(pdb)
                );
                tally.fail(Violation::new("K7", detail).revision(change.revision));
            }
        }
    }
    tally.finish("K7", &["evictions under a PodDisruptionBudget"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{disrupted, history_of, object, passed, ready_pod};
    use super::*;

    #[test]
    fn evictions_must_not_exceed_pdb() {
        let pdb = object(
            "b",
            json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}),
        );
        let evicted = |name| {
            (
                "pods",
                disrupted(ready_pod(name, "n"), "EvictionByEvictionAPI"),
            )
        };
        let writes = [
            ("poddisruptionbudgets", pdb),
            ("pods", ready_pod("a", "n")),
            ("pods", ready_pod("b", "n")),
            evicted("a"),
            evicted("b"),
        ];
        assert_eq!(
            [3, 4, 5].map(|n| passed(check(&history_of(&writes[..n])))),
            [None, Some(true), Some(false)]
        );
    }
}
