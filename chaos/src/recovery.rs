//! From a node's death to full availability: until each set that had a ready pod there has as many as it wants on other nodes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::Serialize;

use crate::check::kube::past::Past;
use crate::check::kube::{PODS, number, owner, serves, text, uid};
use crate::check::times::Times;
use crate::history::History;
use crate::measure::Spread;

/// Faults that take a whole node away.
const DEATHS: &[&str] = &["node-freeze", "node-loss", "node-cut"];

/// One set, after one death.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Recovery {
    /// `ReplicaSet` or `StatefulSet`.
    pub kind: &'static str,
    /// How long it took; `None`: the node was back first.
    pub ms: Option<f64>,
}

/// All of a run. Sets that were not complete before, or that somebody changed meanwhile, are left out.
pub fn of(history: &History) -> Vec<Recovery> {
    let (times, pods) = (Times::new(history), Past::of(history, PODS));
    let mut all = Vec::new();
    for (kind, prefix) in [("ReplicaSet", "/registry/replicasets/"), ("StatefulSet", "/registry/statefulsets/")] {
        let sets = Past::of(history, prefix);
        for death in history.faults.iter().filter(|fault| fault.installed() && DEATHS.contains(&fault.kind.as_str())) {
            let (from, until) = (times.at_least(death.at), times.at_least(history.healed(death)));
            for set in sets.at(from) {
                let complete = |revision, without: &[String]| {
                    let ready = pods.at(revision).filter(|pod| owner(pod) == Some((kind, uid(set))) && serves(pod));
                    let count = ready.filter(|pod| without.iter().all(|node| node != text(pod, "/spec/nodeName"))).count();
                    count as i64 >= number(set, "/spec/replicas").unwrap_or(1)
                };
                let whole = pods.moments(from..=until).into_iter().find(|revision| complete(*revision, &death.nodes));
                let mut then = sets.at(whole.unwrap_or(until));
                let unchanged =
                    then.any(|later| uid(later) == uid(set) && later["metadata"]["generation"] == set["metadata"]["generation"]);
                if unchanged && complete(from, &[]) && whole != Some(from) {
                    let ms = whole.and_then(|revision| times.there_by(revision)).map(|at| at.saturating_sub(death.at) as f64 / 1e6);
                    all.push(Recovery { kind, ms });
                }
            }
        }
    }
    all
}

/// The table, in Markdown; nothing if no set was hit.
pub fn markdown(all: &[Recovery]) -> String {
    let mut kinds: BTreeMap<&str, Vec<Option<f64>>> = BTreeMap::new();
    all.iter().for_each(|one| kinds.entry(one.kind).or_default().push(one.ms));
    let mut text = String::new();
    if !kinds.is_empty() {
        text.push_str("\n| node death | n | to full availability, ms (p50 / p99 / max) | node was back first |\n|---|---|---|---|\n");
    }
    for (kind, times) in kinds {
        let spread = Spread::of(times.iter().flatten().copied());
        let _ = writeln!(text, "| {kind} | {} | {} | {} |", times.len(), spread.cell(), times.len() - spread.n);
    }
    text
}
