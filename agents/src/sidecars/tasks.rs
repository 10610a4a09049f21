//! Runs one task for each PVC, PV and VolumeAttachment that has pending work, so that a hanging CSI
//! driver blocks neither a controller nor another driver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::backoff::Backoff;
use kontiki_base::{Term, limits};
use kontiki_client::AbortOnDrop;
use kontiki_client::events::Recorder;
use kontiki_control::cluster_state::{ClusterState, ObjectId};
use kontiki_control::controllers::storage::sidecars::call::CsiStep;
use kontiki_control::controllers::storage::sidecars::{
    next_step, pending_objects, plan_after_call,
};
use kontiki_control::meta;
use tokio::sync::{Semaphore, oneshot};

use super::driver_client;
use crate::containment::Work;
use crate::controller::executor::PlanExecutor;
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;

/// The event source and field manager.
const CONTROLLER_NAME: &str = "csi-controller";
/// The delay after a step that made no progress.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

struct TermContext {
    caches: Arc<Caches>,
    term: Term,
    recorder: Recorder,
    _term_guard: TermGuard,
}

/// The CSI tasks of one leadership term. Dropping this aborts them.
pub(crate) struct Sidecars {
    ctx: Arc<TermContext>,
    /// Each task has a channel that closes when the task has finished.
    tasks: BTreeMap<ObjectId, (AbortOnDrop, oneshot::Sender<()>)>,
    /// Limits concurrent calls, by driver name.
    driver_permits: BTreeMap<String, Arc<Semaphore>>,
}

impl Sidecars {
    pub(crate) fn new(
        caches: Arc<Caches>,
        term: Term,
        recorder: Recorder,
        term_guard: TermGuard,
    ) -> Self {
        Self {
            ctx: Arc::new(TermContext {
                caches,
                term,
                recorder,
                _term_guard: term_guard,
            }),
            tasks: BTreeMap::new(),
            driver_permits: BTreeMap::new(),
        }
    }

    /// Starts a task for each object that has pending work and no task yet.
    pub(crate) fn spawn_due_tasks(&mut self) {
        self.tasks.retain(|_, (_, running)| !running.is_closed());
        self.driver_permits
            .retain(|_, permits| Arc::strong_count(permits) > 1);
        let state = self.ctx.caches.state();
        let is_skipped =
            |id: &ObjectId| self.tasks.contains_key(id) || !self.ctx.has_step(&state, id);
        let due_objects = pending_objects(&state, is_skipped);
        drop(state);
        for (id, driver) in due_objects {
            let permits = Arc::clone(
                self.driver_permits
                    .entry(driver)
                    .or_insert_with(|| Arc::new(Semaphore::new(limits::MAX_CSI_DRIVER_CALLS))),
            );
            let ctx = Arc::clone(&self.ctx);
            let task_id = id.clone();
            let (running, done_guard) = oneshot::channel();
            let task = async move {
                Box::pin(ctx.sync_object(&task_id, &permits)).await;
                drop(done_guard);
            };
            self.tasks.insert(
                id,
                (
                    AbortOnDrop::spawn(&self.ctx.caches.env, "csi", task),
                    running,
                ),
            );
        }
    }
}

impl TermContext {
    /// Returns whether an object has a next step and is not quarantined. This runs in the term's own
    /// task, where a panic would restart all controllers.
    fn has_step(&self, state: &ClusterState, id: &ObjectId) -> bool {
        let containment = &self.caches.containment;
        let work = Arc::new(Work::on_cached(
            CONTROLLER_NAME,
            id.to_key(),
            id.clone(),
            state,
        ));
        let has_step = async { containment.track(&work, || next_step(state, id).is_some()) };
        containment.run(&work, has_step).now_or_never() == Some(Ok(true))
    }

    async fn sync_object(&self, id: &ObjectId, permits: &Semaphore) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let permit = permits.acquire().await;
            let containment = &self.caches.containment;
            let work = Work::on_cached(
                CONTROLLER_NAME,
                id.to_key(),
                id.clone(),
                &self.caches.state(),
            );
            let work = Arc::new(work);
            let failures = backoff.failures() as usize;
            let sync = async {
                let step = {
                    let state = self.caches.state();
                    containment.track(&work, || next_step(&state, id))?
                };
                Some(Box::pin(self.execute_step(step, failures)).await)
            };
            let outcome = containment.run(&work, sync).await;
            drop(permit);
            let progressed = match outcome {
                Ok(Some(progressed)) => progressed,
                Ok(None) => return,
                Err(quarantined) => {
                    self.caches.env.sleep(quarantined.retry_after).await;
                    continue;
                }
            };
            if !progressed {
                self.caches.env.sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Executes one step, and returns whether it made progress.
    async fn execute_step(&self, work: CsiStep, failures: usize) -> bool {
        let caches = &self.caches;
        let (plan, call_succeeded) = match work {
            CsiStep::Write(plan) => (plan, true),
            CsiStep::Call(call) => {
                // Driver calls cannot be fenced by term. Check that the object is unchanged, so
                // that a deposed or lagging leader at least does not act on stale state.
                let key = meta::key(&call.object_meta);
                if !caches
                    .client
                    .get(call.kind, &key)
                    .await
                    .is_ok_and(|current| current.revision == meta::revision(&call.object_meta))
                {
                    return false;
                }
                let outcome = driver_client::call_driver(caches, &call, failures).await;
                if let Err(error) = &outcome {
                    tracing::info!(kind = %call.kind, %key, %error, "CSI driver call failed");
                }
                (
                    plan_after_call(&call, &outcome, caches.env.now_wall()),
                    outcome.is_ok(),
                )
            }
        };
        let client = caches
            .client
            .fenced_by(self.term)
            .with_field_manager(CONTROLLER_NAME);
        let result = PlanExecutor {
            client,
            recorder: &self.recorder,
            source: CONTROLLER_NAME,
            metrics: &caches.metrics,
        }
        .execute(&plan)
        .await;
        if let Some(stopped) = &result.stopped {
            tracing::info!(?stopped, "cannot write the result of a CSI step; retrying");
        }
        caches
            .wait_until(|caches| {
                result
                    .written
                    .iter()
                    .all(|written| caches.has_observed(written))
            })
            .await;
        call_succeeded && result.stopped.is_none() && !result.written.is_empty()
    }
}
