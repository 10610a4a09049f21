//! Job tracking with finalizers: counts every finished pod exactly once, even across crashes.
//!
//! The pod's UID is first added to `status.uncountedTerminatedPods`. Then its finalizer is removed.
//! Only after that removal is observed is the UID replaced by an increment of the counter.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::context::{JobContext, is_tracked};
use super::finish::{JobOutcome, JobProgress, SUCCESS_CRITERIA_MET};
use super::indexes::IndexSet;
use super::pods::{is_index_failed, last_failed_pods};
use super::policy::{self, FailureAction};
use crate::meta;

/// Maximum number of pods that one reconcile records as uncounted, to bound the size of the status.
const MAX_UNCOUNTED_PODS: usize = 500;

/// Calculates the Job's progress, including pods that the status counters do not include yet.
pub(super) fn calculate_progress(ctx: &JobContext<'_>) -> JobProgress {
    let uncounted = ctx
        .status
        .uncounted_terminated_pods
        .clone()
        .unwrap_or_default();
    let uncounted_succeeded = uncounted.succeeded.unwrap_or_default();
    let uncounted_failed = uncounted.failed.unwrap_or_default();
    let count = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    // A deleted pod that was recorded as failed may still exit with 0. It is counted once, as
    // failed.
    let recorded_as_failed = |pod: &Pod| {
        !ctx.is_indexed()
            && pod
                .metadata
                .uid
                .as_ref()
                .is_some_and(|uid| uncounted_failed.contains(uid))
    };
    let succeeded = ctx.newly_finished_pods(
        |pod| meta::phase(pod) == "Succeeded" && !recorded_as_failed(pod),
        &uncounted_succeeded,
    );
    let failed = ctx.newly_finished_pods(|pod| ctx.is_pod_failed(pod), &uncounted_failed);
    let is_counted = |pod: &&&Arc<Pod>| {
        policy::match_failure_policy(ctx.spec.pod_failure_policy.as_ref(), pod)
            != FailureAction::Ignore
    };
    let mut progress = JobProgress {
        succeeded: ctx.status.succeeded.unwrap_or(0)
            + count(succeeded.len() + uncounted_succeeded.len()),
        failed: ctx.status.failed.unwrap_or(0)
            + count(failed.iter().filter(is_counted).count() + uncounted_failed.len()),
        ..JobProgress::default()
    };
    // An index keeps its first result, because the API server rejects an index that is both failed
    // and completed.
    let mut failed_indexes = IndexSet::parse(
        ctx.status.failed_indexes.as_deref().unwrap_or_default(),
        ctx.completions(),
    );
    if ctx.is_indexed() {
        progress.completed_indexes = IndexSet::parse(
            ctx.status.completed_indexes.as_deref().unwrap_or_default(),
            ctx.completions(),
        );
        let indexes = succeeded.iter().filter_map(|pod| ctx.completion_index(pod));
        indexes
            .filter(|index| !failed_indexes.contains(*index))
            .for_each(|index| progress.completed_indexes.insert(index));
        progress.succeeded = progress.completed_indexes.len();
    }
    if ctx.has_backoff_limit_per_index() {
        let failed_pods = ctx
            .pods
            .iter()
            .filter(|pod| is_tracked(pod) && ctx.is_pod_failed(pod) && is_index_failed(ctx, pod));
        let indexes = failed_pods.filter_map(|pod| ctx.completion_index(pod));
        indexes
            .filter(|index| !progress.completed_indexes.contains(*index))
            .for_each(|index| failed_indexes.insert(index));
        progress.failed_indexes = Some(failed_indexes);
    }
    progress
}

/// Moves pods whose finalizer has been removed into the counters, and records newly finished pods
/// as uncounted. Returns the pods whose finalizer can be removed now.
pub(super) fn update_counters<'a>(
    ctx: &JobContext<'a>,
    progress: &JobProgress,
    outcome: Option<&JobOutcome>,
    status: &mut JobStatus,
) -> Vec<&'a Arc<Pod>> {
    let tracked_uids: BTreeSet<&str> = ctx
        .pods
        .iter()
        .filter(|pod| is_tracked(pod))
        .filter_map(|pod| pod.metadata.uid.as_deref())
        .collect();
    let old = status.uncounted_terminated_pods.take().unwrap_or_default();
    let flush_uncounted = |list: Option<Vec<String>>, counter: &mut Option<i32>| {
        // Mutant M84: finished pods never reach their Job's counters.
        let (still_tracked, untracked): (Vec<_>, Vec<_>) =
            list.into_iter().flatten().partition(|uid| {
                kontiki_base::mutant!("M84", tracked_uids.contains(uid.as_str()), true)
            });
        let sum = counter.unwrap_or(0) + i32::try_from(untracked.len()).unwrap_or(0);
        *counter = (sum > 0).then_some(sum);
        still_tracked
    };
    let mut succeeded = flush_uncounted(old.succeeded, &mut status.succeeded);
    let mut failed = flush_uncounted(old.failed, &mut status.failed);
    let mut pods_to_untrack = Vec::new();
    let is_job_failing = outcome.is_some_and(|outcome| outcome.type_ != SUCCESS_CRITERIA_MET);
    let unreplaced = pods_awaiting_replacement(ctx, progress);
    for pod in ctx
        .pods
        .iter()
        .copied()
        .filter(|pod| is_tracked(pod) && can_remove_finalizer(ctx, &unreplaced, outcome, pod))
    {
        if pods_to_untrack.len() >= MAX_UNCOUNTED_PODS {
            break;
        }
        pods_to_untrack.push(pod);
        let uid = meta::uid(&pod.metadata).0;
        if meta::phase(pod) == "Succeeded" && !failed.contains(&uid) {
            // An indexed Job counts successes through its completed indexes instead.
            if !ctx.is_indexed() && !succeeded.contains(&uid) {
                succeeded.push(uid);
            }
        } else if (ctx.is_pod_failed(pod) || is_job_failing)
            && !failed.contains(&uid)
            && (!ctx.is_indexed() || ctx.completion_index(pod).is_some())
        {
            let ignored = ctx.is_pod_failed(pod)
                && policy::match_failure_policy(ctx.spec.pod_failure_policy.as_ref(), pod)
                    == FailureAction::Ignore;
            if !ignored {
                failed.push(uid);
            }
        }
    }
    if ctx.is_indexed() {
        status.succeeded = Some(progress.completed_indexes.len()).filter(|n| *n > 0);
        status.completed_indexes =
            Some(progress.completed_indexes.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = progress.failed_indexes.as_ref().map(ToString::to_string);
    }
    let non_empty = |list: Vec<String>| (!list.is_empty()).then_some(list);
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods {
        succeeded: non_empty(succeeded),
        failed: non_empty(failed),
    });
    pods_to_untrack
}

/// Returns whether the Job no longer needs to track the pod.
fn can_remove_finalizer(
    ctx: &JobContext<'_>,
    unreplaced: &BTreeSet<&str>,
    outcome: Option<&JobOutcome>,
    pod: &Arc<Pod>,
) -> bool {
    if meta::is_deleting(&ctx.job.metadata) || outcome.is_some() || meta::phase(pod) == "Succeeded"
    {
        return true;
    }
    ctx.is_pod_failed(pod) && !unreplaced.contains(meta::name(&pod.metadata))
}

/// Returns the names of the failed pods that must keep their finalizer. With
/// `backoffLimitPerIndex`, the latest failed pod of an index is kept until its replacement has
/// taken over the failure count.
fn pods_awaiting_replacement<'a>(
    ctx: &JobContext<'a>,
    progress: &JobProgress,
) -> BTreeSet<&'a str> {
    let Some(failed_indexes) = &progress.failed_indexes else {
        return BTreeSet::new();
    };
    let mut pods = last_failed_pods(ctx);
    let active = ctx.active_pods();
    for index in active.iter().filter_map(|pod| ctx.completion_index(pod)) {
        pods.remove(&index);
    }
    pods.retain(|&index, _| {
        !progress.completed_indexes.contains(index) && !failed_indexes.contains(index)
    });
    pods.into_values()
        .map(|pod| meta::name(&pod.metadata))
        .collect()
}
