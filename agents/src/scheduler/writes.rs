//! The scheduler's writes. Each runs in a task of its own, so that one that waits for a webhook
//! holds up only its pod.
//!
//! A pod whose binding response was lost stays assumed until the API server confirms the outcome.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::RemoteHandle;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid, limits};
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::plan::Plan;
use kontiki_control::scheduler::{SCHEDULER_NAME, Unschedulable};
use kontiki_control::{Kind, meta};
use tracing::{Instrument as _, Span};

use crate::controller::executor::{PlanExecutor, StopReason};
use crate::fair_limit::FairLimit;
use crate::informer::Caches;

const BINDING_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A pod that has been assigned a node in the snapshot, but is not bound yet.
pub(super) struct AssumedPod {
    pub(super) key: ObjectKey,
    pub(super) uid: Uid,
    pub(super) node: String,
    pub(super) attempt: u32,
    pub(super) first_seen: MonoTime,
    pub(super) attempt_started: MonoTime,
}

pub(super) enum BindingOutcome {
    /// The pod is bound to the selected node.
    Bound,
    /// The pod is deleted, terminating, or bound to another node.
    Obsolete,
    /// The pod is still unbound.
    Rejected(ApiError),
}

/// Why a plan is executed for a pod.
pub(super) enum Purpose {
    /// It writes the selected node to the pod's claims.
    ReserveClaims,
    /// It deallocates the claims of a pod that does not fit.
    ReleaseClaims,
    /// It deletes pods of lower priority. The diagnosis is reported afterwards.
    Preempt(Unschedulable),
    /// It writes the pod's `PodScheduled` condition.
    ReportError,
}

/// A write that has finished.
pub(super) enum Finished {
    Binding(AssumedPod, BindingOutcome),
    Plan(Arc<Pod>, Purpose, Option<StopReason>),
}

/// A write in progress. Dropping it cancels the write.
pub(super) type Write = RemoteHandle<Finished>;

pub(super) struct Writer {
    caches: Arc<Caches>,
    client: Client,
    pub(super) recorder: Recorder,
    /// Limits the writes in progress, by namespace.
    limit: FairLimit<String>,
}

impl Writer {
    pub(super) fn new(caches: Arc<Caches>, client: Client, recorder: Recorder) -> Arc<Self> {
        Arc::new(Self {
            caches,
            client,
            recorder,
            limit: FairLimit::new(limits::MAX_CONCURRENT_BINDINGS),
        })
    }

    pub(super) fn executor(&self) -> PlanExecutor<'_> {
        PlanExecutor {
            client: self.client.clone(),
            recorder: &self.recorder,
            source: SCHEDULER_NAME,
            metrics: &self.caches.metrics,
        }
    }

    fn spawn(&self, write: impl Future<Output = Finished> + Send + 'static) -> Write {
        let (task, handle) = write.remote_handle();
        self.caches.env.spawn("scheduler-write", Box::pin(task));
        handle
    }

    pub(super) fn start_plan(
        self: &Arc<Self>,
        pod: Arc<Pod>,
        purpose: Purpose,
        plan: Plan,
    ) -> Write {
        let writer = self.clone();
        self.spawn(async move {
            let namespace = meta::namespace(&pod.metadata).to_owned();
            let execute = async { Box::pin(writer.executor().execute(&plan)).await };
            let stopped = writer.limit.run(namespace, execute).await.stopped;
            Finished::Plan(pod, purpose, stopped)
        })
    }

    /// Each binding has a revision of its own, so that a watch can resume after any of them. The
    /// store puts concurrent writes into one Raft entry.
    pub(super) fn start_binding(self: &Arc<Self>, assumed: AssumedPod, span: Span) -> Write {
        let writer = self.clone();
        self.spawn(async move {
            // Boxed, because thousands of pods may wait for their turn.
            let bind = async { Box::pin(writer.bind(&assumed).instrument(span)).await };
            let outcome = writer.limit.run(assumed.key.namespace.clone(), bind).await;
            Finished::Binding(assumed, outcome)
        })
    }

    /// Binds a pod, and repeats the binding while its outcome is unknown.
    async fn bind(&self, assumed: &AssumedPod) -> BindingOutcome {
        let AssumedPod { key, uid, node, .. } = assumed;
        loop {
            let binding = self.client.bind_write(key, uid, node);
            let Err(error) = self.client.transact(vec![binding]).await else {
                return BindingOutcome::Bound;
            };
            match self.read_outcome(assumed).await {
                Ok(Some(outcome)) => return outcome,
                Ok(None) if error.is_ambiguous() => {}
                Ok(None) => return BindingOutcome::Rejected(error),
                Err(error) => tracing::warn!(
                    pod = %key,
                    %error,
                    "cannot determine whether the binding succeeded; retrying"
                ),
            }
            self.caches.env.sleep(BINDING_RETRY_DELAY).await;
        }
    }

    /// Reads the pod from the API server. Returns `None` if it is still pending.
    async fn read_outcome(&self, assumed: &AssumedPod) -> Result<Option<BindingOutcome>, ApiError> {
        let pod: Pod = match self.client.get(Kind::Pod, &assumed.key).await {
            Ok(object) => object.parse()?,
            Err(error) if error.code == Code::NotFound => {
                return Ok(Some(BindingOutcome::Obsolete));
            }
            Err(error) => return Err(error),
        };
        let is_same_pod = meta::uid(&pod.metadata) == assumed.uid;
        Ok(match meta::node_name(&pod) {
            "" if is_same_pod && !meta::is_deleting(&pod.metadata) => None,
            node if is_same_pod && node == assumed.node => Some(BindingOutcome::Bound),
            _ => Some(BindingOutcome::Obsolete),
        })
    }
}
