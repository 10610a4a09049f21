//! The labels under which coverage counters are printed.
//!
//! A counter's key is part of the released JSON output, so it cannot be reworded. A new counter
//! needs no label: give it a key that reads well after a number.

/// The key and the label of each counter whose key does not explain itself.
#[rustfmt::skip]
pub const LABELS: &[(&str, &str)] = &[
    ("ReplicaSets told to grow", "ReplicaSet scale-ups"),
    ("acknowledged before a loss", "writes acknowledged before a crash"),
    ("answers of a member that had answered", "successive responses from one member"),
    ("bindings to nodes that say what they offer", "bindings to nodes with allocatable resources"),
    ("calm ends", "fault-free period at the end"),
    ("changes of a spec", "spec changes"),
    ("changes of leader between writes", "leader changes between writes"),
    ("changes of nodes", "Node changes"),
    ("containers with an identity", "StatefulSet containers"),
    ("controllers at the end", "workload statuses at the end"),
    ("curves", "usage series"),
    ("curves with too few samples or too many restarts",
     "usage series with too few samples or too many restarts"),
    ("cuts", "disconnects"),
    ("cuts inside a transaction", "disconnects inside a transaction"),
    ("ends of containers behind an endpoint", "exits of containers behind an endpoint"),
    ("ends of leases", "revisions from expired or revoked leases"),
    ("events with what was before", "events with prev_kv"),
    ("evictions under a budget", "evictions under a PodDisruptionBudget"),
    ("faults to name", "faults that the status must report"),
    ("guarded namespaces", "Namespace versions that enforce Pod Security"),
    ("histories that were gone", "410 Gone responses"),
    ("leases that ended", "leases expired or revoked"),
    ("losses of power or process", "crashes and power losses"),
    ("ms at most without service", "ms of longest outage"),
    ("name servers at the end", "DNS servers at the end"),
    ("pods with claims", "pods with ResourceClaims"),
    ("promises", "workload counts checked"),
    ("real-time pairs", "operations checked for real-time order"),
    ("second half in which every curve could be judged",
     "second half with enough samples of every usage series"),
    ("unknown outcomes that happened", "unacknowledged writes that were applied"),
    ("updates that leave the spec alone", "updates without a spec change"),
    ("writes of controllers", "controller writes"),
];

pub fn label(key: &str) -> &str {
    let entry = LABELS.iter().find(|(labeled, _)| *labeled == key);
    entry.map_or(key, |(_, label)| *label)
}

/// Explains why a check is vacuous, given the keys of its required counters that are zero.
pub fn describe_missing(keys: &[&str]) -> String {
    let labels: Vec<&str> = keys.iter().copied().map(label).collect();
    format!("saw no {}", labels.join(", no "))
}
