//! Creates and deletes a Job's pods (upstream's `manageJob`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use serde_json::json;

use super::backoff;
use super::context::{
    COMPLETION_INDEX_KEY, JobContext, TRACKING_FINALIZER, is_tracked, pod_finish_time,
};
use super::finish::JobProgress;
use super::policy::{self, FailureAction};
use crate::controllers::input::Input;
use crate::controllers::pods::job_deletion_rank;
use crate::controllers::template::{self, PodNameGenerator};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan};

/// Maximum number of pods that one plan creates or deletes.
const MAX_POD_CHANGES: usize = 500;
/// Pod annotation with the number of earlier failures of its index that count toward
/// `backoffLimitPerIndex`.
const FAILURE_COUNT_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";
/// Pod annotation with the number of earlier failures of its index that the pod failure policy
/// ignored.
const IGNORED_COUNT_ANNOTATION: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// The environment variable that holds the pod's completion index.
const INDEX_ENV_VAR: &str = "JOB_COMPLETION_INDEX";

/// Returns an event about the Job.
pub(super) fn event(
    ctx: &JobContext<'_>,
    event_type: EventType,
    reason: &'static str,
    message: String,
) -> Action {
    let meta = &ctx.job.metadata;
    Action::event(Kind::Job, meta, event_type, reason, message)
}

/// Returns the patch that removes the tracking finalizer. It needs no resource version, because it
/// stays correct after any concurrent change to the pod.
pub(super) fn remove_tracking_finalizer(pod: &Pod) -> Action {
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Strategic,
        patch: json!({
            "metadata": {
                "uid": pod.metadata.uid,
                "$deleteFromPrimitiveList/finalizers": [TRACKING_FINALIZER],
            },
        }),
        subresource: "",
        preconditions: Vec::new(),
    }
}

/// Deletes pods without counting them as failed, by removing their tracking finalizer first.
fn delete_uncounted(ctx: &JobContext<'_>, pods: &[&Arc<Pod>], input: &Input<'_>, plan: &mut Plan) {
    plan.actions.extend(
        pods.iter()
            .filter(|pod| is_tracked(pod))
            .map(|pod| remove_tracking_finalizer(pod)),
    );
    delete_once_untracked(ctx, pods, input, plan);
}

/// Deletes pods whose finalizers the plan removes. After a refusal, the pods that still have one
/// are left to the next plan, so that this plan can continue past a failure.
pub(super) fn delete_once_untracked(
    ctx: &JobContext<'_>,
    pods: &[&Arc<Pod>],
    input: &Input<'_>,
    plan: &mut Plan,
) {
    let mut pods = pods.to_vec();
    if input.was_refused() {
        pods.retain(|pod| !is_tracked(pod));
    }
    delete(ctx, &pods, plan);
}

pub(super) fn delete(ctx: &JobContext<'_>, pods: &[&Arc<Pod>], plan: &mut Plan) {
    for pod in pods {
        let message = format!("Deleted pod: {}", meta::name(&pod.metadata));
        plan.push(Action::delete(Kind::Pod, &pod.metadata));
        plan.push(event(ctx, EventType::Normal, "SuccessfulDelete", message));
    }
}

/// Creates or deletes pods until the desired number is active.
pub(super) fn manage(
    ctx: &JobContext<'_>,
    progress: &JobProgress,
    input: &Input<'_>,
    plan: &mut Plan,
) {
    let active = ctx.active_pods();
    if ctx.is_suspended() {
        delete_uncounted(
            ctx,
            &active[..active.len().min(MAX_POD_CHANGES)],
            input,
            plan,
        );
        return;
    }
    let parallelism = ctx.spec.parallelism.unwrap_or(1).max(0);
    let active_count = i32::try_from(active.len()).unwrap_or(i32::MAX);
    let desired = match ctx.spec.completions {
        Some(completions) => (completions - progress.succeeded).clamp(0, parallelism),
        // Without `spec.completions`, the first success means that the work is done. The remaining
        // pods are left to exit on their own.
        None if progress.succeeded > 0 => active_count,
        None => parallelism,
    };
    let surplus = surplus_pods(
        ctx,
        &active,
        usize::try_from(active_count - desired).unwrap_or(0),
    );
    if !surplus.is_empty() {
        delete_uncounted(
            ctx,
            &surplus[..surplus.len().min(MAX_POD_CHANGES)],
            input,
            plan,
        );
        return;
    }
    let terminating = if ctx.replaces_only_failed_pods() {
        ctx.terminating_pods().len()
    } else {
        0
    };
    let missing = usize::try_from(desired - active_count)
        .unwrap_or(0)
        .saturating_sub(terminating)
        .min(MAX_POD_CHANGES);
    if missing > 0
        && input
            .state
            .is_namespace_active(meta::namespace(&ctx.job.metadata))
    {
        let count = template::burst_size(&ctx.spec.template, missing);
        create_pods(ctx, progress, count, input, plan);
    }
}

/// Returns the pods to delete: those with a duplicate or invalid index, and further pods until
/// `excess` is reached.
fn surplus_pods<'a>(
    ctx: &JobContext<'_>,
    active: &[&'a Arc<Pod>],
    excess: usize,
) -> Vec<&'a Arc<Pod>> {
    let mut ranked = active.to_vec();
    ranked.sort_by_cached_key(|pod| job_deletion_rank(pod));
    let mut surplus = Vec::new();
    if ctx.is_indexed() {
        let mut seen_indexes = BTreeSet::new();
        // Of several pods with one index, keep the one that is last in the deletion order.
        let (unique, duplicates): (Vec<_>, Vec<_>) = ranked.into_iter().rev().partition(|pod| {
            ctx.completion_index(pod)
                .is_some_and(|i| seen_indexes.insert(i))
        });
        ranked = unique.into_iter().rev().collect();
        surplus = duplicates;
    }
    let remaining = excess.saturating_sub(surplus.len());
    surplus.extend(ranked.into_iter().take(remaining));
    surplus
}

fn create_pods(
    ctx: &JobContext<'_>,
    progress: &JobProgress,
    count: usize,
    input: &Input<'_>,
    plan: &mut Plan,
) {
    let mut names = PodNameGenerator::new(&ctx.job.metadata, input.state);
    let job_name = meta::name(&ctx.job.metadata);
    if !ctx.is_indexed() {
        let backoff_ms = backoff::remaining_ms_for_job(ctx, input);
        if backoff_ms > 0 {
            return plan.requeue_after(Duration::from_millis(backoff_ms));
        }
        let base = format!("{job_name}-");
        (0..count).for_each(|_| create_pod(ctx, names.next(&base), None, None, plan));
        return;
    }
    let mut unavailable_indexes = progress.completed_indexes.clone();
    progress
        .failed_indexes
        .iter()
        .for_each(|failed| unavailable_indexes.extend(failed));
    let terminating = if ctx.replaces_only_failed_pods() {
        ctx.terminating_pods()
    } else {
        Vec::new()
    };
    ctx.active_pods()
        .into_iter()
        .chain(terminating)
        .filter_map(|pod| ctx.completion_index(pod))
        .for_each(|index| unavailable_indexes.insert(index));
    if !ctx.has_backoff_limit_per_index() {
        let backoff_ms = backoff::remaining_ms_for_job(ctx, input);
        if backoff_ms > 0 {
            return plan.requeue_after(Duration::from_millis(backoff_ms));
        }
    }
    let predecessors = last_failed_pods(ctx);
    for index in unavailable_indexes.first_missing(count, ctx.completions()) {
        let predecessor = predecessors.get(&index).copied();
        let backoff_ms = predecessor.map_or(0, |pod| {
            backoff::remaining_ms(previous_failures(pod) + 1, pod_finish_time(pod), input.now)
        });
        if backoff_ms > 0 {
            plan.requeue_after(Duration::from_millis(backoff_ms));
            continue;
        }
        create_pod(
            ctx,
            names.next(&indexed_name_prefix(job_name, index)),
            Some(index),
            predecessor,
            plan,
        );
    }
}

/// Returns the name prefix `JOB-INDEX-`. If it is too long, the Job name is truncated, never the
/// index.
fn indexed_name_prefix(job_name: &str, index: i32) -> String {
    let suffix = format!("-{index}-");
    let max_len = crate::name::MAX_BASE_LEN.saturating_sub(suffix.len());
    format!("{}{suffix}", job_name.get(..max_len).unwrap_or(job_name))
}

fn create_pod(
    ctx: &JobContext<'_>,
    name: String,
    index: Option<i32>,
    predecessor: Option<&Arc<Pod>>,
    plan: &mut Plan,
) {
    let owner = &ctx.job.metadata;
    let mut pod = template::pod_from_template(&ctx.spec.template, Kind::Job, owner, &name);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|f| f == TRACKING_FINALIZER) {
        finalizers.push(TRACKING_FINALIZER.to_owned());
    }
    if let Some(index) = index {
        pod.metadata.generate_name = Some(indexed_name_prefix(meta::name(owner), index));
        pod.metadata
            .labels
            .get_or_insert_default()
            .insert(COMPLETION_INDEX_KEY.into(), index.to_string());
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.insert(COMPLETION_INDEX_KEY.into(), index.to_string());
        if ctx.has_backoff_limit_per_index() {
            let (counted, ignored) =
                predecessor.map_or((0, 0), |pod| failure_counts_including(ctx, pod));
            annotations.insert(FAILURE_COUNT_ANNOTATION.into(), counted.to_string());
            if ignored > 0 {
                annotations.insert(IGNORED_COUNT_ANNOTATION.into(), ignored.to_string());
            }
        }
        if let Some(spec) = &mut pod.spec {
            spec.hostname = Some(format!("{}-{index}", meta::name(owner)));
            spec.init_containers
                .iter_mut()
                .flatten()
                .chain(&mut spec.containers)
                .for_each(add_index_env_var);
        }
    }
    plan.push(Action::Create {
        kind: Kind::Pod,
        object: meta::to_json(&pod),
        preconditions: Vec::new(),
    });
    plan.push(event(
        ctx,
        EventType::Normal,
        "SuccessfulCreate",
        format!("Created pod: {name}"),
    ));
}

fn add_index_env_var(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables.iter().all(|v| v.name != INDEX_ENV_VAR) {
        let field_ref = ObjectFieldSelector {
            field_path: format!("metadata.labels['{COMPLETION_INDEX_KEY}']"),
            ..Default::default()
        };
        let value_from = Some(EnvVarSource {
            field_ref: Some(field_ref),
            ..Default::default()
        });
        variables.push(EnvVar {
            name: INDEX_ENV_VAR.into(),
            value: None,
            value_from,
        });
    }
}

fn count_annotation(pod: &Pod, annotation: &str) -> usize {
    meta::annotation(&pod.metadata, annotation)
        .and_then(|n| n.parse().ok())
        .unwrap_or(0)
}

/// Returns how many pods of the same index failed before this one, including ignored failures.
fn previous_failures(pod: &Pod) -> usize {
    count_annotation(pod, FAILURE_COUNT_ANNOTATION)
        + count_annotation(pod, IGNORED_COUNT_ANNOTATION)
}

/// Returns the counted and the ignored failures of the index, including this failed pod.
fn failure_counts_including(ctx: &JobContext<'_>, pod: &Pod) -> (usize, usize) {
    let ignored = policy::match_failure_policy(ctx.spec.pod_failure_policy.as_ref(), pod)
        == FailureAction::Ignore;
    (
        count_annotation(pod, FAILURE_COUNT_ANNOTATION) + usize::from(!ignored),
        count_annotation(pod, IGNORED_COUNT_ANNOTATION) + usize::from(ignored),
    )
}

/// Returns whether this failed pod fails its index permanently.
pub(super) fn is_index_failed(ctx: &JobContext<'_>, pod: &Pod) -> bool {
    let Some(limit) = ctx
        .spec
        .backoff_limit_per_index
        .and_then(|limit| usize::try_from(limit).ok())
    else {
        return false;
    };
    match policy::match_failure_policy(ctx.spec.pod_failure_policy.as_ref(), pod) {
        FailureAction::FailIndex => true,
        FailureAction::Ignore => false,
        FailureAction::Count | FailureAction::FailJob(_) => {
            count_annotation(pod, FAILURE_COUNT_ANNOTATION) >= limit
        }
    }
}

/// Returns the latest failed pod of each index, if the Job has `backoffLimitPerIndex`. The pod's
/// replacement continues from its failure counts.
pub(super) fn last_failed_pods<'a>(ctx: &JobContext<'a>) -> BTreeMap<i32, &'a Arc<Pod>> {
    let mut by_index = BTreeMap::new();
    if !ctx.has_backoff_limit_per_index() {
        return by_index;
    }
    let rank = |pod: &Pod| (previous_failures(pod), pod_finish_time(pod));
    for &pod in ctx.pods.iter().filter(|pod| ctx.is_relevant_failure(pod)) {
        if let Some(index) = ctx.completion_index(pod) {
            let last = by_index.entry(index).or_insert(pod);
            if rank(pod) >= rank(last) {
                *last = pod;
            }
        }
    }
    by_index
}
