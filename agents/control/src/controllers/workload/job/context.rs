//! The inputs of one Job reconcile, and predicates on Jobs and their pods.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;

pub(super) use crate::cluster_state::job_pods::{TRACKING_FINALIZER, is_tracked, pod_finish_time};
use crate::failover::FailoverLease;
use crate::meta;

/// The value of `spec.managedBy` that selects this controller.
const JOB_CONTROLLER_NAME: &str = "kubernetes.io/job-controller";
/// The key of the label and annotation that hold a pod's completion index.
pub(super) const COMPLETION_INDEX_KEY: &str = "batch.kubernetes.io/job-completion-index";

/// A Job and its pods.
pub(super) struct JobContext<'a> {
    pub(super) job: &'a Job,
    pub(super) spec: &'a JobSpec,
    pub(super) status: JobStatus,
    pub(super) pods: Vec<&'a Arc<Pod>>,
}

impl<'a> JobContext<'a> {
    pub(super) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    /// Returns `spec.completions`, or 0 if it is not set.
    pub(super) fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or(0)
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    pub(super) fn has_backoff_limit_per_index(&self) -> bool {
        self.is_indexed() && self.spec.backoff_limit_per_index.is_some()
    }

    /// Returns whether a pod is replaced only after it has terminated, rather than as soon as it is
    /// deleted.
    pub(super) fn replaces_only_failed_pods(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
            || self
                .pods
                .iter()
                .any(|pod| FailoverLease::from_pod(pod).is_some())
    }

    /// Returns the pods that have neither terminated nor been deleted.
    pub(super) fn active_pods(&self) -> Vec<&'a Arc<Pod>> {
        self.pods
            .iter()
            .copied()
            .filter(|pod| meta::is_active(pod))
            .collect()
    }

    /// Returns the pods that are being deleted but have not terminated yet.
    pub(super) fn terminating_pods(&self) -> Vec<&'a Arc<Pod>> {
        self.pods
            .iter()
            .copied()
            .filter(|pod| meta::is_deleting(&pod.metadata) && !meta::is_terminal(pod))
            .collect()
    }

    /// Returns the pod's completion index, if it is valid for this Job.
    pub(super) fn completion_index(&self, pod: &Pod) -> Option<i32> {
        let index = meta::annotation(&pod.metadata, COMPLETION_INDEX_KEY)?
            .parse()
            .ok()?;
        (0..self.completions()).contains(&index).then_some(index)
    }

    /// Returns whether the pod has failed. Unless only failed pods are replaced, a pod that was
    /// deleted before it succeeded also counts, because it may never reach the Failed phase.
    pub(super) fn is_pod_failed(&self, pod: &Pod) -> bool {
        meta::phase(pod) == "Failed"
            || (!self.replaces_only_failed_pods()
                && meta::is_deleting(&pod.metadata)
                && meta::phase(pod) != "Succeeded")
    }

    /// Returns whether the pod's failure matters to the Job. A pod that the controller deleted
    /// because the Job was suspended or scaled down also ends as Failed. Such a pod is recognized
    /// by being deleted without the tracking finalizer.
    pub(super) fn is_relevant_failure(&self, pod: &Pod) -> bool {
        self.is_pod_failed(pod) && (is_tracked(pod) || !meta::is_deleting(&pod.metadata))
    }

    /// Returns the tracked pods that satisfy `is_match` and are neither in the status counters nor
    /// in `uncounted_uids`.
    pub(super) fn newly_finished_pods(
        &self,
        is_match: impl Fn(&Pod) -> bool,
        uncounted_uids: &[String],
    ) -> Vec<&'a Arc<Pod>> {
        let is_recorded = |pod: &Pod| {
            pod.metadata
                .uid
                .as_ref()
                .is_some_and(|uid| uncounted_uids.contains(uid))
        };
        let is_countable = |pod: &Pod| {
            is_tracked(pod)
                && !is_recorded(pod)
                && (!self.is_indexed() || self.completion_index(pod).is_some())
        };
        self.pods
            .iter()
            .copied()
            .filter(|pod| is_countable(pod) && is_match(pod))
            .collect()
    }

    /// Returns the condition of this type, if its status is `True`.
    pub(super) fn condition(&self, type_: &str) -> Option<&JobCondition> {
        self.status
            .conditions
            .iter()
            .flatten()
            .find(|c| c.type_ == type_ && c.status == "True")
    }
}

/// Returns whether `spec.managedBy` assigns the Job to another controller.
pub(super) fn is_managed_externally(job: &Job) -> bool {
    job.spec
        .as_ref()
        .and_then(|s| s.managed_by.as_deref())
        .is_some_and(|name| name != JOB_CONTROLLER_NAME)
}

/// Returns when the Job finished, in milliseconds since the epoch, or `None` if it has not
/// finished.
pub(crate) fn finished_at(job: &Job) -> Option<i64> {
    let conditions = job
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    let condition = conditions
        .into_iter()
        .find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")?;
    Some(
        condition
            .last_transition_time
            .as_ref()
            .map_or(0, meta::millis),
    )
}

/// Returns whether the Job has a `Complete` or `Failed` condition.
pub(crate) fn is_finished(job: &Job) -> bool {
    finished_at(job).is_some()
}
