//! Remembers when the deleted pods of each Job finished, so that they still count towards its
//! backoff. Otherwise a few evictions would use up `backoffLimit` within seconds. As in Kubernetes,
//! a restart forgets them.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use super::delta::{Delta, OldNew};
use crate::meta;
use crate::store::Store;

/// The finalizer of a pod that its Job has not counted yet.
pub const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// The backoff reaches its maximum after this many failures.
pub const MAX_FAILURES: usize = 7;

/// When pods finished, in milliseconds since the epoch.
#[derive(Clone, Debug, Default)]
pub struct FinishTimes {
    pub last_success: Option<i64>,
    /// The latest failures, newest first.
    pub failures: Vec<i64>,
}

impl FinishTimes {
    /// Adds a pod that has succeeded or that counts as failed.
    pub fn add(&mut self, pod: &Pod) {
        let time = pod_finish_time(pod);
        if meta::phase(pod) == "Succeeded" {
            self.last_success = self.last_success.max(Some(time));
        } else {
            let position = self.failures.partition_point(|other| *other > time);
            self.failures.insert(position, time);
            self.failures.truncate(MAX_FAILURES);
        }
    }
}

/// The finish times of deleted pods, by the UID of their Job.
#[derive(Clone, Debug, Default)]
pub struct DeletedJobPods(BTreeMap<Uid, FinishTimes>);

impl DeletedJobPods {
    pub fn of(&self, job: &Job) -> FinishTimes {
        let times = self.0.get(&meta::uid(&job.metadata));
        times.cloned().unwrap_or_default()
    }

    pub(super) fn observe(&mut self, delta: &Delta, jobs: &Store<Job>) {
        match delta {
            Delta::Job(OldNew {
                old: Some(job),
                new: None,
            }) => {
                self.0.remove(&meta::uid(&job.metadata));
            }
            Delta::Pod(OldNew {
                old: Some(old),
                new,
            }) if shows_result(old) && !new.as_deref().is_some_and(shows_result) => {
                if let Some(job) = owning_job(old, jobs) {
                    self.0.entry(job).or_default().add(old);
                }
            }
            _ => {}
        }
    }
}

fn owning_job(pod: &Pod, jobs: &Store<Job>) -> Option<Uid> {
    let owner = meta::controller_of(&pod.metadata)?;
    let job = jobs.get(&ObjectKey::new(meta::namespace(&pod.metadata), &owner.name))?;
    Some(meta::uid(&job.metadata)).filter(|uid| uid.0 == owner.uid)
}

/// A deleted pod without the finalizer shows no result, because the controller may have deleted it
/// to suspend the Job.
fn shows_result(pod: &Pod) -> bool {
    if meta::is_deleting(&pod.metadata) {
        is_tracked(pod)
    } else {
        matches!(meta::phase(pod), "Succeeded" | "Failed")
    }
}

/// Returns whether the pod still has the tracking finalizer.
pub fn is_tracked(pod: &Pod) -> bool {
    let mut finalizers = pod.metadata.finalizers.iter().flatten();
    finalizers.any(|name| name == TRACKING_FINALIZER)
}

/// Returns when a pod finished, in milliseconds since the epoch. The sources, in order of
/// preference, are its container statuses, its `Ready` condition, its deletion time and its
/// creation time.
pub fn pod_finish_time(pod: &Pod) -> i64 {
    let containers_finished = || {
        let status = pod.status.as_ref()?;
        let init_containers = pod
            .spec
            .iter()
            .flat_map(|s| s.init_containers.iter().flatten());
        let sidecars: Vec<&str> = init_containers
            .filter(|c| c.restart_policy.as_deref() == Some("Always"))
            .map(|c| c.name.as_str())
            .collect();
        let sidecar_statuses = status
            .init_container_statuses
            .iter()
            .flatten()
            .filter(|c| sidecars.contains(&c.name.as_str()));
        let finish_time = |c: &ContainerStatus| {
            c.state
                .as_ref()?
                .terminated
                .as_ref()?
                .finished_at
                .as_ref()
                .map(meta::millis)
        };
        let finish_times: Option<Vec<i64>> = status
            .container_statuses
            .iter()
            .flatten()
            .chain(sidecar_statuses)
            .map(finish_time)
            .collect();
        finish_times?.into_iter().max()
    };
    let became_unready = || {
        meta::pod_condition(pod, "Ready")
            .filter(|c| c.status == "False")?
            .last_transition_time
            .as_ref()
            .map(meta::millis)
    };
    let deletion_requested = || {
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        pod.metadata.deletion_timestamp.as_ref().map(|time| {
            meta::millis(time)
                .saturating_sub(grace.saturating_mul(1000))
                .max(0)
        })
    };
    let created = || pod.metadata.creation_timestamp.as_ref().map(meta::millis);
    containers_finished()
        .or_else(became_unready)
        .or_else(deletion_requested)
        .or_else(created)
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_finish_time_handles_maximum_grace_period() {
        let metadata = json!({
            "deletionTimestamp": "9999-12-31T23:59:59Z",
            "deletionGracePeriodSeconds": i64::MAX,
        });
        assert_eq!(
            pod_finish_time(&crate::decode::from_value(&json!({ "metadata": metadata })).unwrap()),
            0
        );
    }
}
