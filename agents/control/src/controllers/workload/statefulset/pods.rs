//! Decides which StatefulSet pods to create or delete next.
//!
//! Missing pods are created first, then surplus pods are deleted, then outdated pods are replaced.
//! With `OrderedReady`, every step waits until the pods before it are available. With `Parallel`,
//! only rolling updates wait.

use std::cell::LazyCell;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::context::{SetRevisions, StatefulSetContext, is_deleting_or_terminal, revision_of};
use super::{identity, pvcs};
use crate::controllers::template;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::{intstr, meta};

/// Maximum number of pods that one plan creates or scales down.
const MAX_BATCH_SIZE: usize = 500;

/// Plans the next pod creations and deletions.
pub(super) fn sync(ctx: &StatefulSetContext<'_>, revisions: &SetRevisions, plan: &mut Plan) {
    // Owner references are updated before any step that can wait. Otherwise a pod that is deleted
    // in the meantime could take along PVCs that are needed again.
    ctx.pods
        .iter()
        .for_each(|(ordinal, pod)| pvcs::sync_owner_refs(ctx, *ordinal, pod, plan));
    if sync_replicas(ctx, revisions, plan) && scale_down(ctx, plan) && !ctx.updates_on_delete() {
        rolling_update(ctx, revisions, plan);
    }
}

/// Ensures that every desired ordinal has a pod, lowest first. Returns false if later steps must
/// wait.
fn sync_replicas(ctx: &StatefulSetContext<'_>, revisions: &SetRevisions, plan: &mut Plan) -> bool {
    let burst_size = LazyCell::new(|| {
        template::burst_size(
            &(&ctx.set.spec, &revisions.current.template),
            MAX_BATCH_SIZE,
        )
    });
    let mut missing = 0;
    for ordinal in ctx.ordinals() {
        let Some(pod) = ctx.pods.get(&ordinal) else {
            missing += 1;
            create_pod(ctx, revisions, ordinal, plan);
            if ctx.is_ordered() || missing == *burst_size {
                return false;
            }
            continue;
        };
        if meta::is_terminal(pod) {
            // Recreate the pod regardless of its exit code: a pod that was evicted, or whose node
            // was shut down, may be Succeeded.
            if !meta::is_deleting(&pod.metadata) {
                delete_pod(ctx, pod, plan);
            }
        } else if !meta::is_deleting(&pod.metadata) {
            if meta::phase(pod) != "Running" {
                pvcs::create_missing(ctx, ordinal, Some(pod), plan);
            }
            identity::restore_labels(pod, ordinal, plan);
        }
        if ctx.is_ordered() && !ctx.is_available(pod) {
            return false;
        }
    }
    true
}

fn create_pod(
    ctx: &StatefulSetContext<'_>,
    revisions: &SetRevisions,
    ordinal: i64,
    plan: &mut Plan,
) {
    if !ctx
        .state
        .is_namespace_active(meta::namespace(&ctx.set.metadata))
        || !pvcs::create_missing(ctx, ordinal, None, plan)
    {
        return;
    }
    let revision = if ordinal < ctx.first_updated_ordinal() {
        &revisions.current
    } else {
        &revisions.update
    };
    let pod = identity::build_pod(ctx, revision, ordinal);
    let message = format!(
        "Create Pod {} in StatefulSet {} successful",
        meta::name(&pod.metadata),
        meta::name(&ctx.set.metadata)
    );
    plan.push(Action::Create {
        kind: Kind::Pod,
        object: meta::to_json(&pod),
        preconditions: Vec::new(),
    });
    plan.push(ctx.event(EventType::Normal, "SuccessfulCreate", message));
}

fn delete_pod(ctx: &StatefulSetContext<'_>, pod: &Pod, plan: &mut Plan) {
    let key = meta::key(&pod.metadata);
    let uid = meta::uid(&pod.metadata);
    let message = format!(
        "Delete Pod {} in StatefulSet {} successful",
        key.name,
        meta::name(&ctx.set.metadata)
    );
    plan.push(Action::Delete {
        kind: Kind::Pod,
        key,
        uid,
        expected_revision: None,
        grace_period_seconds: None,
        propagation: None,
        preconditions: Vec::new(),
    });
    plan.push(ctx.event(EventType::Normal, "SuccessfulDelete", message));
}

/// Deletes the pods outside the desired ordinal range, highest first. Returns false if later steps
/// must wait.
fn scale_down(ctx: &StatefulSetContext<'_>, plan: &mut Plan) -> bool {
    let desired = ctx.ordinals();
    let condemned: Vec<(i64, &Arc<Pod>)> = ctx
        .pods
        .iter()
        .rev()
        .filter(|(o, _)| !desired.contains(o))
        .map(|(o, pod)| (*o, *pod))
        .collect();
    // The lowest unavailable pod may itself be deleted, but it blocks the deletion of unavailable
    // pods above it.
    let first_unavailable = condemned
        .iter()
        .rev()
        .find(|(_, pod)| !ctx.is_available(pod))
        .map(|(ordinal, _)| *ordinal);
    for (ordinal, pod) in condemned.into_iter().take(MAX_BATCH_SIZE) {
        let is_deleting = meta::is_deleting(&pod.metadata);
        // A pod in a terminal phase will never become available, so waiting for it would never end.
        let may_recover = !ctx.is_available(pod) && !meta::is_terminal(pod);
        if ctx.is_ordered() && (is_deleting || (may_recover && first_unavailable != Some(ordinal)))
        {
            return false;
        }
        if !is_deleting {
            delete_pod(ctx, pod, plan);
        }
        if ctx.is_ordered() {
            return false;
        }
    }
    true
}

/// Replaces outdated pods, highest ordinal first, while at most `maxUnavailable` pods are
/// unavailable. Replacing a pod that is already unavailable does not reduce availability, but at
/// most `maxUnavailable` pods are replaced at once.
fn rolling_update(ctx: &StatefulSetContext<'_>, revisions: &SetRevisions, plan: &mut Plan) {
    let count = |n: i32| usize::try_from(n).unwrap_or(0);
    let max_unavailable = ctx
        .rolling_update()
        .and_then(|r| r.max_unavailable.as_ref())
        .map_or(1, |max_unavailable| {
            intstr::scaled_value(max_unavailable, ctx.replicas(), false)
        });
    let max_unavailable = count(max_unavailable.max(1));
    let replicas = || ctx.pods.range(ctx.ordinals()).rev();
    let is_outdated =
        |pod: &Pod| !is_deleting_or_terminal(pod) && revision_of(pod) != revisions.update.name;
    let unavailable = count(ctx.replicas())
        .saturating_sub(replicas().filter(|(_, pod)| ctx.is_available(pod)).count());
    let outdated_unavailable = replicas()
        .filter(|(_, pod)| is_outdated(pod) && !ctx.is_available(pod))
        .count();
    let mut replace_budget = max_unavailable.saturating_sub(unavailable - outdated_unavailable);
    let mut disruption_budget = max_unavailable.saturating_sub(unavailable);
    // Mutant M86: the first pod of a StatefulSet is never updated.
    for (_, pod) in replicas().filter(|(ordinal, pod)| {
        kontiki_base::mutant!(
            "M86",
            **ordinal >= ctx.first_updated_ordinal(),
            **ordinal > ctx.first_updated_ordinal()
        ) && is_outdated(pod)
    }) {
        let is_available = ctx.is_available(pod);
        if replace_budget == 0 || (is_available && disruption_budget == 0) {
            continue;
        }
        replace_budget -= 1;
        disruption_budget -= usize::from(is_available);
        delete_pod(ctx, pod, plan);
    }
}
