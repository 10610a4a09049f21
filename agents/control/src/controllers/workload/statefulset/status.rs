//! Calculates and writes a StatefulSet's status: pod counts by readiness and by revision.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSetStatus;

use super::context::{StatefulSetContext, revision_of};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan};

/// Writes the status if it has changed, and requeues the StatefulSet for when the next pod reaches
/// `minReadySeconds`.
pub(super) fn write_if_changed(
    ctx: &StatefulSetContext<'_>,
    collision_count: Option<i32>,
    plan: &mut Plan,
) {
    let old = ctx.set.status.as_ref();
    let status = calculate(ctx, old, collision_count, plan);
    if Some(&status) != old {
        let mut object = meta::to_json(ctx.set);
        object["status"] = meta::to_json(&status);
        let expected_revision = meta::revision(&ctx.set.metadata);
        plan.push(Action::Update {
            kind: Kind::StatefulSet,
            object,
            expected_revision,
            subresource: "status",
        });
    }
}

fn calculate(
    ctx: &StatefulSetContext<'_>,
    old: Option<&StatefulSetStatus>,
    collision_count: Option<i32>,
    plan: &mut Plan,
) -> StatefulSetStatus {
    let (mut current, update) = match &ctx.revisions {
        Some(revisions) => (
            Some(revisions.current.name.clone()),
            Some(revisions.update.name.clone()),
        ),
        None => (
            old.and_then(|s| s.current_revision.clone()),
            old.and_then(|s| s.update_revision.clone()),
        ),
    };
    let min_ready = ctx.spec.min_ready_seconds.unwrap_or(0);
    let mut ready = 0;
    let mut available = 0;
    let mut current_replicas = 0;
    let mut updated_replicas = 0;
    for pod in ctx.pods.values() {
        if meta::phase(pod) == "Running" && meta::is_pod_ready(pod) {
            ready += 1;
            match meta::check_available(pod, min_ready, ctx.now) {
                Ok(()) => available += 1,
                Err(Some(remaining_ms)) => plan.requeue_after(Duration::from_millis(
                    u64::try_from(remaining_ms).unwrap_or(0),
                )),
                Err(None) => {}
            }
        }
        if !meta::is_deleting(&pod.metadata) {
            current_replicas += i32::from(current.as_deref() == Some(revision_of(pod)));
            updated_replicas += i32::from(update.as_deref() == Some(revision_of(pod)));
        }
    }
    let replicas = i32::try_from(ctx.pods.len()).unwrap_or(i32::MAX);
    let desired = ctx.replicas();
    if ctx.revisions.is_some() && [replicas, ready, updated_replicas] == [desired; 3] {
        // The update is complete.
        (current, current_replicas) = (update.clone(), updated_replicas);
    }
    let non_zero = |n: i32| (n != 0).then_some(n);
    StatefulSetStatus {
        replicas,
        ready_replicas: non_zero(ready),
        available_replicas: Some(available),
        current_replicas: non_zero(current_replicas),
        updated_replicas: non_zero(updated_replicas),
        current_revision: current,
        update_revision: update,
        collision_count: Some(collision_count.unwrap_or(0)),
        // Clients assume that the revisions belong to the observed generation, so it advances only
        // once its revision exists.
        observed_generation: if ctx.revisions.is_some() {
            ctx.set.metadata.generation
        } else {
            old.and_then(|s| s.observed_generation)
        },
        conditions: old.and_then(|s| s.conditions.clone()),
    }
}
