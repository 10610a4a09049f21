//! Counts every pod that has ended once, whatever fails in between: its uid is written into the status first, then its finalizer goes, and only
//! when that is seen does the uid become one more in a counter.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::finish::{SUCCESS, Tally, Target};
use super::indexes::Indexes;
use super::pods::{fails_index, last_failed};
use super::policy::{self, Verdict};
use super::view::{View, is_tracked};
use crate::meta;

/// At most so many pods are on their way into the counters at once: a status must not grow without bound.
const UNCOUNTED_MAX: usize = 500;

/// What has been achieved, what is not counted yet included.
pub(super) fn tally(view: &View<'_>) -> Tally {
    let uncounted = view.status.uncounted_terminated_pods.clone().unwrap_or_default();
    let (done, lost) = (uncounted.succeeded.unwrap_or_default(), uncounted.failed.unwrap_or_default());
    let count = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    // A deleted pod that was recorded as failed may still exit with 0. It counts once, as what was recorded.
    let recorded_as_failed = |pod: &Pod| !view.indexed() && pod.metadata.uid.as_ref().is_some_and(|uid| lost.contains(uid));
    let succeeded = view.news(|pod| meta::phase(pod) == "Succeeded" && !recorded_as_failed(pod), &done);
    let failed = view.news(|pod| view.failed(pod), &lost);
    let counts = |pod: &&&Arc<Pod>| policy::judge(view.spec.pod_failure_policy.as_ref(), pod) != Verdict::Ignored;
    let mut tally = Tally {
        succeeded: view.status.succeeded.unwrap_or(0) + count(succeeded.len() + done.len()),
        failed: view.status.failed.unwrap_or(0) + count(failed.iter().filter(counts).count() + lost.len()),
        ..Tally::default()
    };
    // An index keeps its first result: the API refuses one that has both failed and completed.
    let mut failed_indexes = Indexes::parse(view.status.failed_indexes.as_deref().unwrap_or_default(), view.completions());
    if view.indexed() {
        tally.completed = Indexes::parse(view.status.completed_indexes.as_deref().unwrap_or_default(), view.completions());
        let indexes = succeeded.iter().filter_map(|pod| view.index(pod));
        indexes.filter(|index| !failed_indexes.contains(*index)).for_each(|index| tally.completed.insert(index));
        tally.succeeded = tally.completed.len();
    }
    if view.limits_indexes() {
        let lost = view.pods.iter().filter(|pod| is_tracked(pod) && view.failed(pod) && fails_index(view, pod));
        let indexes = lost.filter_map(|pod| view.index(pod));
        indexes.filter(|index| !tally.completed.contains(*index)).for_each(|index| failed_indexes.insert(index));
        tally.failed_indexes = Some(failed_indexes);
    }
    tally
}

/// Moves the pods that have let go into the counters, and notes those that may let go now.
pub(super) fn count<'a>(view: &View<'a>, tally: &Tally, target: Option<&Target>, status: &mut JobStatus) -> Vec<&'a Arc<Pod>> {
    let held: BTreeSet<&str> = view.pods.iter().filter(|pod| is_tracked(pod)).filter_map(|pod| pod.metadata.uid.as_deref()).collect();
    let old = status.uncounted_terminated_pods.take().unwrap_or_default();
    let split = |list: Option<Vec<String>>, counter: &mut Option<i32>| {
        let (still, gone): (Vec<_>, Vec<_>) =
            list.into_iter().flatten().partition(|uid| kontiki_base::mutant!("M84", held.contains(uid.as_str()), true));
        let sum = counter.unwrap_or(0) + i32::try_from(gone.len()).unwrap_or(0);
        *counter = (sum > 0).then_some(sum);
        still
    };
    let mut succeeded = split(old.succeeded, &mut status.succeeded);
    let mut failed = split(old.failed, &mut status.failed);
    let mut released = Vec::new();
    let all_fail = target.is_some_and(|target| target.type_ != SUCCESS);
    for pod in view.pods.iter().copied().filter(|pod| is_tracked(pod) && may_let_go(view, tally, target, pod)) {
        if released.len() >= UNCOUNTED_MAX {
            break;
        }
        released.push(pod);
        let uid = meta::uid(&pod.metadata).0;
        if meta::phase(pod) == "Succeeded" && !failed.contains(&uid) {
            // An index counts once by itself.
            if !view.indexed() && !succeeded.contains(&uid) {
                succeeded.push(uid);
            }
        } else if (view.failed(pod) || all_fail) && !failed.contains(&uid) && (!view.indexed() || view.index(pod).is_some()) {
            let ignored = view.failed(pod) && policy::judge(view.spec.pod_failure_policy.as_ref(), pod) == Verdict::Ignored;
            if !ignored {
                failed.push(uid);
            }
        }
    }
    if view.indexed() {
        status.succeeded = Some(tally.completed.len()).filter(|n| *n > 0);
        status.completed_indexes = Some(tally.completed.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = tally.failed_indexes.as_ref().map(ToString::to_string);
    }
    let some = |list: Vec<String>| (!list.is_empty()).then_some(list);
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods { succeeded: some(succeeded), failed: some(failed) });
    released
}

/// Whether the pod is done with, as far as the Job is concerned.
fn may_let_go(view: &View<'_>, tally: &Tally, target: Option<&Target>, pod: &Arc<Pod>) -> bool {
    if meta::deleting(&view.job.metadata) || target.is_some() || meta::phase(pod) == "Succeeded" {
        return true;
    }
    view.failed(pod) && !has_successor_to_come(view, tally, pod)
}

/// Where each index counts its failures, the newest failed pod stays until its successor has taken over the count.
fn has_successor_to_come(view: &View<'_>, tally: &Tally, pod: &Arc<Pod>) -> bool {
    let Some(index) = view.index(pod).filter(|_| view.limits_indexes()) else { return false };
    let over = tally.completed.contains(index) || tally.failed_indexes.as_ref().is_some_and(|failed| failed.contains(index));
    let taken_over = || view.active().iter().any(|active| view.index(active) == Some(index));
    !over && !taken_over() && last_failed(view, index).is_some_and(|last| Arc::ptr_eq(last, pod))
}
