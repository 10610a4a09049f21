//! Writes the `PodScheduled` condition and the `FailedScheduling` event of unschedulable pods. This
//! runs beside the scheduling loop, so that a pod that fits never waits for the writes of pods that
//! do not.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_control::plan::{EventType, Plan, Regarding};
use kontiki_control::scheduler::{self, Unschedulable};
use kontiki_control::{Kind, meta};
use parking_lot::{Mutex, MutexGuard};

use crate::controller::executor::{PlanExecutor, StopReason};
use crate::informer::Caches;
use crate::workqueue::WorkQueue;

/// Number of status writes in flight. Concurrent writes share an fsync.
const MAX_CONCURRENT_WRITES: usize = 16;

/// The result of one scheduling attempt.
struct Report {
    pod: Arc<Pod>,
    diagnosis: Unschedulable,
}

/// Holds at most one unwritten report for each pending pod: the latest.
pub(super) struct Reporter {
    reports: Mutex<BTreeMap<ObjectKey, Report>>,
    queue: WorkQueue<ObjectKey>,
    caches: Arc<Caches>,
}

impl Reporter {
    pub(super) fn new(caches: Arc<Caches>) -> Self {
        Self {
            reports: Mutex::default(),
            queue: WorkQueue::new(caches.env.clone()),
            caches,
        }
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, Report>> {
        self.reports.lock()
    }

    /// Queues a report. It causes no write if the pod's condition already gives the same reasons.
    pub(super) fn report(&self, pod: Arc<Pod>, diagnosis: Unschedulable) {
        // Every pod with a claim template starts like this, and kube-scheduler does not attempt it.
        if scheduler::devices::awaits_generated_claim(&pod) {
            return;
        }
        let key = meta::key(&pod.metadata);
        self.reports()
            .insert(key.clone(), Report { pod, diagnosis });
        self.queue.add(key);
    }

    /// Drops the report of a pod for which a node was found after all.
    pub(super) fn withdraw(&self, key: &ObjectKey) {
        self.reports().remove(key);
    }

    /// Writes reports until the future is dropped.
    pub(super) async fn run(&self, executor: &PlanExecutor<'_>) {
        join_all((0..MAX_CONCURRENT_WRITES).map(|_| self.run_worker(executor))).await;
    }

    async fn run_worker(&self, executor: &PlanExecutor<'_>) {
        loop {
            let key = self.queue.next().await;
            let report = self.reports().remove(&key);
            match report {
                Some(report) if !self.write(&key, &report, executor).await => {
                    self.reports().entry(key.clone()).or_insert(report);
                    self.queue.add_rate_limited(key.clone());
                }
                _ => self.queue.forget(&key),
            }
            self.queue.done(&key);
        }
    }

    /// Returns false if the write must be retried.
    async fn write(&self, key: &ObjectKey, report: &Report, executor: &PlanExecutor<'_>) -> bool {
        // A pod whose spec has changed since the attempt gets another attempt, and another report.
        let attempted = &report.pod.metadata;
        let unchanged = |pod: &Arc<Pod>| {
            pod.metadata.uid == attempted.uid && pod.metadata.generation == attempted.generation
        };
        let current = self.caches.state().pods.get(key).cloned();
        let Some(pod) = current.filter(|pod| unchanged(pod) && scheduler::is_pending(pod)) else {
            return true;
        };
        if self.caches.snapshot().is_assumed(key) {
            return true;
        }
        let Some(patch) =
            scheduler::unscheduled_condition(&pod, &report.diagnosis, self.caches.env.now_wall())
        else {
            return true;
        };
        let stopped = executor
            .execute(&Plan {
                actions: vec![patch],
                ..Plan::default()
            })
            .await
            .stopped;
        if let Some(StopReason::Failed { error, .. }) = &stopped {
            if matches!(error.code, Code::Conflict | Code::Fenced) {
                return false;
            }
            tracing::warn!(pod = %key, %error, "cannot write the PodScheduled condition; retrying");
        }
        let regarding = Regarding {
            kind: Kind::Pod,
            key: key.clone(),
            uid: meta::uid(&pod.metadata),
        };
        executor.recorder.record(
            scheduler::SCHEDULER_NAME,
            regarding,
            EventType::Warning,
            "FailedScheduling",
            report.diagnosis.message(),
        );
        stopped.is_none()
    }
}
