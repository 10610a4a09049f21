//! Measures workload recovery after a node failure.
//!
//! The recovery time runs from the failure until a ReplicaSet or StatefulSet that had a ready pod
//! on the node has all desired replicas ready on other nodes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use kontiki_experiment::fault::FaultKind;
use serde::Serialize;

use super::impact::Percentiles;
use crate::check::kube::object_history::ObjectHistory;
use crate::check::kube::{PODS_PREFIX, controller_of, int_at, is_serving, str_at, uid};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::History;

/// Faults that make a whole node unavailable.
const NODE_FAILURE_FAULTS: &[FaultKind] = &[
    FaultKind::NodeFreeze,
    FaultKind::PowerLoss,
    FaultKind::Partition,
];

/// The recovery of one ReplicaSet or StatefulSet from one node failure.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Recovery {
    /// `ReplicaSet` or `StatefulSet`.
    pub kind: &'static str,
    /// Recovery time in milliseconds. `None` if the node came back first.
    pub ms: Option<f64>,
}

/// Measures all recoveries of a run. Sets that were not fully available before the failure, or
/// whose spec changed during it, are omitted.
pub fn measure_recoveries(history: &History) -> Vec<Recovery> {
    let times = RevisionTimes::new(history);
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    let mut recoveries = Vec::new();
    for (kind, prefix) in [
        ("ReplicaSet", "/registry/replicasets/"),
        ("StatefulSet", "/registry/statefulsets/"),
    ] {
        let sets = ObjectHistory::new(history, prefix);
        for failure in history.faults.iter().filter(|fault| {
            fault.took_effect()
                && !fault.nodes.is_empty()
                && NODE_FAILURE_FAULTS.contains(&fault.kind)
        }) {
            let from = times.revision_at(failure.at);
            let until = times.revision_at(history.heal_time(failure));
            for set in sets.at(from) {
                let is_available = |revision, excluded_nodes: &[String]| {
                    let ready = pods.at(revision).filter(|pod| {
                        controller_of(pod) == Some((kind, uid(set))) && is_serving(pod)
                    });
                    let count = ready
                        .filter(|pod| {
                            excluded_nodes
                                .iter()
                                .all(|node| node != str_at(pod, "/spec/nodeName"))
                        })
                        .count();
                    count as i64 >= int_at(set, "/spec/replicas").unwrap_or(1)
                };
                let recovered_at = pods
                    .change_revisions(from..=until)
                    .into_iter()
                    .find(|revision| is_available(*revision, &failure.nodes));
                let mut later_sets = sets.at(recovered_at.unwrap_or(until));
                let unchanged = later_sets.any(|later| {
                    uid(later) == uid(set)
                        && later["metadata"]["generation"] == set["metadata"]["generation"]
                });
                if unchanged && is_available(from, &[]) && recovered_at != Some(from) {
                    let ms = recovered_at
                        .and_then(|revision| times.existed_by(revision))
                        .map(|at| at.saturating_sub(failure.at) as f64 / 1e6);
                    recoveries.push(Recovery { kind, ms });
                }
            }
        }
    }
    recoveries
}

/// Formats the recovery table as Markdown. Returns an empty string if no set was affected.
pub fn markdown_table(recoveries: &[Recovery]) -> String {
    let mut times_by_kind: BTreeMap<&str, Vec<Option<f64>>> = BTreeMap::new();
    recoveries.iter().for_each(|recovery| {
        times_by_kind
            .entry(recovery.kind)
            .or_default()
            .push(recovery.ms)
    });
    let mut text = String::new();
    if !times_by_kind.is_empty() {
        text.push_str(
            "\n| node failure | n | time to full availability, ms (p50 / p99 / max) | \
            node came back first |\n|---|---|---|---|\n",
        );
    }
    for (kind, times) in times_by_kind {
        let percentiles = Percentiles::from_values(times.iter().flatten().copied());
        let _ = writeln!(
            text,
            "| {kind} | {} | {} | {} |",
            times.len(),
            percentiles.to_table_cell(),
            times.len() - percentiles.n
        );
    }
    text
}
