//! K13, rollout surge: when a ReplicaSet of a Deployment is scaled up, the desired replicas of all
//! the Deployment's ReplicaSets total at most `replicas + maxSurge`.
//!
//! The controller may act on a stale Deployment, so the limit is the highest of any generation
//! since `status.observedGeneration`.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::{controller_of, int_at, namespaced_name, object_changes, str_at, uid};
use crate::history::History;

/// Returns a Deployment's `replicas + maxSurge`. The default surge is 25%, rounded up.
fn max_replicas(deployment: &Value) -> i64 {
    let replicas = int_at(deployment, "/spec/replicas").unwrap_or(1);
    if str_at(deployment, "/spec/strategy/type") == "Recreate" {
        return replicas;
    }
    let surge = match deployment.pointer("/spec/strategy/rollingUpdate/maxSurge") {
        Some(Value::Number(n)) => n.as_i64().unwrap_or(0),
        Some(Value::String(text)) => scaled_int_or_percent(text, replicas),
        _ => scaled_int_or_percent("25%", replicas),
    };
    replicas + surge
}

fn scaled_int_or_percent(text: &str, total: i64) -> i64 {
    let number: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
    if text.ends_with('%') {
        (total * number + 99) / 100
    } else {
        number
    }
}

/// Runs the check `K13`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    // For each Deployment UID: the generation and replica limit of each version, and the observed
    // generation.
    let mut deployments: BTreeMap<String, (Vec<(i64, i64)>, i64)> = BTreeMap::new();
    let mut replica_sets: BTreeMap<&str, Arc<Value>> = BTreeMap::new();
    let changes = object_changes(history, "/registry/");
    for change in &changes {
        if change.key.starts_with("/registry/deployments/") {
            if let Some(deployment) = change.after.as_deref() {
                let (limits, observed_generation) =
                    deployments.entry(uid(deployment).to_owned()).or_default();
                limits.push((
                    int_at(deployment, "/metadata/generation").unwrap_or(0),
                    max_replicas(deployment),
                ));
                *observed_generation =
                    int_at(deployment, "/status/observedGeneration").unwrap_or(0);
            }
        } else if change.key.starts_with("/registry/replicasets/") {
            let desired_replicas =
                |replica_set: &Value| int_at(replica_set, "/spec/replicas").unwrap_or(1);
            let Some(replica_set) = &change.after else {
                replica_sets.remove(change.key);
                continue;
            };
            let is_scale_up = change.before.as_deref().map_or(0, desired_replicas)
                < desired_replicas(replica_set);
            replica_sets.insert(change.key, Arc::clone(replica_set));
            let Some((limits, observed_generation)) = controller_of(replica_set)
                .and_then(|(_, owner_uid)| deployments.get(owner_uid))
                .filter(|_| is_scale_up)
            else {
                continue;
            };
            tally.count("ReplicaSet scale-ups");
            let limit = limits
                .iter()
                .filter(|(generation, _)| generation >= observed_generation)
                .map(|(_, allowed)| *allowed)
                .max()
                .unwrap_or(0);
            let sum: i64 = replica_sets
                .values()
                .filter(|other| controller_of(other) == controller_of(replica_set))
                .map(|replica_set| desired_replicas(replica_set))
                .sum();
            if sum > limit {
                let detail = format!(
                    "ReplicaSet {} was scaled up at revision {}: its Deployment now has {sum} \
                     desired pods in total, but at most {limit} are allowed",
                    namespaced_name(replica_set),
                    change.revision
                );
                tally.fail(Violation::new("K13", detail).revision(change.revision));
            }
        }
    }
    tally.finish("K13", &["ReplicaSet scale-ups"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::put;
    use super::*;

    #[test]
    fn rollout_must_stay_within_max_surge() {
        let deployment = |generation: i64, replicas: i64, observed: i64| {
            let metadata =
                json!({"name": "d", "namespace": "d", "uid": "d", "generation": generation});
            json!({
                "metadata": metadata,
                "spec": { "replicas": replicas },
                "status": { "observedGeneration": observed },
            })
        };
        let replica_set = |name: &str, replicas: i64| {
            let owners = json!([{"kind": "Deployment", "uid": "d", "controller": true}]);
            json!({
                "metadata": {
                    "name": name,
                    "namespace": "d",
                    "uid": name,
                    "ownerReferences": owners,
                },
                "spec": { "replicas": replicas },
            })
        };
        let verdict = |objects: Vec<(&str, Value)>| {
            let changes = objects
                .iter()
                .zip(2..)
                .map(|((resource, object), revision)| put(revision, resource, object))
                .collect();
            check(&History {
                changes,
                ..History::default()
            })
            .verdict
        };
        let d = "deployments";
        let s = "replicasets";
        assert_eq!(
            verdict(vec![
                (d, deployment(1, 4, 1)),
                (s, replica_set("a", 4)),
                (s, replica_set("b", 1))
            ]),
            Verdict::Pass
        );
        assert!(matches!(
            verdict(vec![
                (d, deployment(1, 4, 1)),
                (s, replica_set("a", 4)),
                (s, replica_set("b", 2))
            ]),
            Verdict::Fail(_)
        ));
        assert_eq!(
            verdict(vec![
                (d, deployment(1, 4, 1)),
                (d, deployment(2, 1, 1)),
                (s, replica_set("a", 4))
            ]),
            Verdict::Pass,
            "the controller has not observed the new generation yet"
        );
        assert!(matches!(
            verdict(vec![
                (d, deployment(1, 4, 1)),
                (d, deployment(2, 1, 2)),
                (s, replica_set("a", 4))
            ]),
            Verdict::Fail(_)
        ));
    }
}
