//! K10, generation: an update changes `spec` if and only if it increments `metadata.generation` by
//! one. `status.observedGeneration` never exceeds the generation, and never decreases for the same
//! UID.
//!
//! The start of a deletion may also increment the generation. The check covers kinds that track
//! generations, except pods, whose binding changes the spec without a new generation.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::{int_at, is_deleting, object_changes};
use crate::history::History;

/// The store key prefixes of the resources whose generation is checked.
const GENERATION_PREFIXES: &[&str] = &[
    "/registry/deployments/",
    "/registry/replicasets/",
    "/registry/statefulsets/",
    "/registry/daemonsets/",
    "/registry/jobs/",
];

/// Runs the check `K10`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    for change in GENERATION_PREFIXES
        .iter()
        .flat_map(|prefix| object_changes(history, prefix))
    {
        let Some(after) = change.after.as_deref() else {
            continue;
        };
        let generation = |v| int_at(v, "/metadata/generation").unwrap_or(0);
        let observed = |v| int_at(v, "/status/observedGeneration").unwrap_or(0);
        let mut fail = |problem: String| {
            tally.fail(
                Violation::new(
                    "K10",
                    format!("{} at revision {}: {problem}", change.key, change.revision),
                )
                .revision(change.revision),
            );
        };
        if observed(after) > generation(after) {
            fail(format!(
                "observedGeneration {} exceeds generation {}",
                observed(after),
                generation(after)
            ));
        }
        let Some((before, after)) = change.as_update() else {
            continue;
        };
        let increase = generation(after) - generation(before);
        let differs = |pointer: &str| before.pointer(pointer) != after.pointer(pointer);
        // A Deployment's annotations count as part of its spec
        // (kubernetes/pkg/registry/apps/deployment/strategy.go, PrepareForUpdate), except for those
        // that its controller writes together with the status.
        let is_deployment = change.key.starts_with("/registry/deployments/");
        let user_annotations_changed =
            is_deployment && user_annotations(before) != user_annotations(after);
        let annotations_changed = is_deployment && differs("/metadata/annotations");
        let spec_changed = differs("/spec") || user_annotations_changed;
        let starts_deletion = !is_deleting(before) && is_deleting(after);
        let is_valid = if spec_changed {
            increase == 1
        } else {
            increase == 0 || (starts_deletion || annotations_changed) && increase == 1
        };
        if !is_valid {
            fail(format!(
                "the spec {}, but the generation increased by {increase}",
                if spec_changed {
                    "changed"
                } else {
                    "did not change"
                }
            ));
        }
        if observed(after) < observed(before) {
            fail(format!(
                "observedGeneration decreased to {} from {}",
                observed(after),
                observed(before)
            ));
        }
        tally.count(if spec_changed {
            "spec changes"
        } else {
            "updates without a spec change"
        });
    }
    tally.finish("K10", &["updates without a spec change"])
}

/// Returns the annotations other than the Deployment controller's revision annotation.
fn user_annotations(object: &Value) -> Vec<(&String, &Value)> {
    let entries = object
        .pointer("/metadata/annotations")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    entries
        .filter(|(name, _)| *name != "deployment.kubernetes.io/revision")
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::put;
    use super::*;

    fn object(generation: i64, replicas: i64, observed: i64) -> Value {
        let metadata = json!({"name": "s", "namespace": "d", "uid": "s", "generation": generation});
        json!({
            "metadata": metadata,
            "spec": { "replicas": replicas },
            "status": { "observedGeneration": observed },
        })
    }

    #[test]
    fn only_deployment_annotations_increment_generation() {
        for (resource, passes) in [("deployments", true), ("replicasets", false)] {
            let mut annotated = object(2, 1, 1);
            annotated["metadata"]["annotations"] = json!({"a": "b"});
            let changes = vec![
                put(2, resource, &object(1, 1, 1)),
                put(3, resource, &annotated),
            ];
            let failed = matches!(
                check(&History {
                    changes,
                    ..History::default()
                })
                .verdict,
                Verdict::Fail(_)
            );
            assert_eq!(failed, !passes, "{resource}");
        }
    }

    #[test]
    fn generation_counts_spec_changes() {
        let verdict = |second: &Value| {
            let changes = vec![
                put(2, "deployments", &object(1, 1, 1)),
                put(3, "deployments", second),
            ];
            check(&History {
                changes,
                ..History::default()
            })
            .verdict
        };
        assert_eq!(verdict(&object(1, 1, 1)), Verdict::Pass);
        assert!(!matches!(verdict(&object(2, 5, 1)), Verdict::Fail(_)));
        for (bad, case) in [
            (object(1, 5, 1), "only the spec changed"),
            (object(2, 1, 1), "only the generation increased"),
            (object(3, 5, 1), "the generation increased by two"),
            (object(1, 1, 2), "observedGeneration exceeds the generation"),
            (object(1, 1, 0), "observedGeneration decreased"),
        ] {
            assert!(matches!(verdict(&bad), Verdict::Fail(_)), "{case}");
        }
    }
}
