//! Controller workers. Each takes a key from the work queue, waits until the informers have
//! observed that key's previous writes, reconciles it, and executes the resulting plan.
//!
//! A worker does not wait for a slow plan, such as one that a webhook holds up. It takes the next
//! key, and finishes that plan alongside.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_base::env::MonoTime;
use kontiki_base::{BoxFuture, Code, Term, limits};
use kontiki_client::AbortOnDrop;
use kontiki_client::events::Recorder;
use kontiki_control::controllers::{Input, PlanFailure, ReconcileRequest};
use kontiki_control::plan::{Plan, Verb};
use kontiki_proto::supervisor::restart_on_panic;
use kontiki_proto::trace::names;
use parking_lot::Mutex;
use tracing::Instrument as _;

use super::executor::{PlanExecutor, PlanResult, StopReason};
use crate::containment::Work;
use crate::controller::term_guard::TermGuard;
use crate::fair_limit::FairLimit;
use crate::informer::{Caches, ExpectedWrite};
use crate::metrics::{ControllerLabel, ReconcileLabels};

/// How long a worker waits to observe a key's previous writes before it requeues the key and takes
/// another.
const OBSERVE_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a worker waits for a key before it takes another one as well.
const SLOW_PLAN: Duration = Duration::from_millis(50);

/// A reconcile that takes this long visits many objects, as that of a DaemonSet visits all nodes.
const SLOW_RECONCILE: Duration = Duration::from_millis(2);
/// After a slow reconcile, its key pauses this many times as long. It then handles all changes of
/// the pause at once, and uses at most a tenth of a core however often its objects change.
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The state that is kept for a key between two reconciles.
#[derive(Default)]
struct ReconcileState {
    /// The earliest time of the next reconcile.
    not_before: MonoTime,
    written: Vec<ExpectedWrite>,
    failure: Option<PlanFailure>,
}

/// The controller workers of one leadership term.
pub struct Runner {
    caches: Arc<Caches>,
    term: Term,
    recorder: Recorder,
    /// The names of the controllers that run, unless all do.
    only: Option<Vec<&'static str>>,
    reconcile_states: Mutex<BTreeMap<ReconcileRequest, ReconcileState>>,
    /// Limits the keys that are being processed, by controller and namespace.
    limit: FairLimit<(&'static str, String)>,
    _term_guard: TermGuard,
}

/// A key that a worker has taken. Dropping it gives the key back to the queue.
struct TakenKey<'a> {
    caches: &'a Caches,
    key: ReconcileRequest,
    is_processed: bool,
}

impl Drop for TakenKey<'_> {
    fn drop(&mut self) {
        if !self.is_processed {
            self.caches.queue.add(self.key.clone());
        }
        self.caches.queue.done(&self.key);
    }
}

/// How far a key has come when its worker is free for the next one.
enum Progress<'a> {
    Finished(Outcome),
    Slow(BoxFuture<'a, Outcome>),
}

impl std::fmt::Debug for Runner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner")
            .field("term", &self.term)
            .finish_non_exhaustive()
    }
}

/// The result of one reconcile, used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    NoOp,
    Done,
    Retry,
    Fenced,
    Quarantined,
}

impl Outcome {
    const fn as_str(self) -> &'static str {
        match self {
            Self::NoOp => "quiet",
            Self::Done => "done",
            Self::Retry => "retry",
            Self::Fenced => "fenced",
            Self::Quarantined => "quarantined",
        }
    }
}

impl Runner {
    /// Creates a runner whose writes are fenced by `term`.
    pub(crate) fn new(
        caches: Arc<Caches>,
        term: Term,
        recorder: Recorder,
        only: Option<Vec<&'static str>>,
        term_guard: TermGuard,
    ) -> Arc<Self> {
        Arc::new(Self {
            caches,
            term,
            recorder,
            only,
            reconcile_states: Mutex::new(BTreeMap::new()),
            limit: FairLimit::new(limits::MAX_CONCURRENT_RECONCILES),
            _term_guard: term_guard,
        })
    }

    /// Starts `count` workers. They stop when the returned handles are dropped.
    pub fn start(self: &Arc<Self>, count: usize) -> Vec<AbortOnDrop> {
        (0..count)
            .map(|_| {
                let runner = self.clone();
                let env = self.caches.env.clone();
                AbortOnDrop::spawn(&self.caches.env, "controller-worker", async move {
                    restart_on_panic(env, "controller-worker", || runner.work_until_fenced()).await
                })
            })
            .collect()
    }

    fn reconcile_states(
        &self,
    ) -> parking_lot::MutexGuard<'_, BTreeMap<ReconcileRequest, ReconcileState>> {
        self.reconcile_states.lock()
    }

    /// Drops per-key state that no longer affects a reconcile. Keys of deleted objects are never
    /// reconciled again, so their state would otherwise grow without bound.
    pub(crate) fn prune(&self) {
        let now = self.caches.env.now_mono();
        let is_needed = |previous: &ReconcileState| {
            previous.failure.is_some()
                || previous.not_before > now
                || !previous.written.iter().all(|w| self.caches.has_observed(w))
        };
        self.reconcile_states()
            .retain(|_, previous| is_needed(previous));
    }

    /// Returns when a write is fenced. The leadership watch is then about to report the lost term,
    /// and nothing must be written until it has.
    async fn work_until_fenced(&self) {
        let mut slow_keys = FuturesUnordered::new();
        loop {
            let mut next_key = std::pin::pin!(self.start_next_key());
            let progress = loop {
                tokio::select! {
                    biased;
                    progress = &mut next_key => break progress,
                    Some(outcome) = slow_keys.next() => if outcome == Outcome::Fenced {
                        return;
                    },
                }
            };
            match progress {
                Progress::Finished(Outcome::Fenced) => return,
                Progress::Finished(_) => {}
                Progress::Slow(processing) => slow_keys.push(processing),
            }
        }
    }

    /// Takes a key, and processes it for at most [`SLOW_PLAN`].
    async fn start_next_key(&self) -> Progress<'_> {
        let key = self.caches.queue.next().await;
        let permit = self
            .limit
            .request((key.controller.name, key.key.namespace.clone()));
        let taken = TakenKey {
            caches: &self.caches,
            key,
            is_processed: false,
        };
        let permit = match permit {
            Ok(permit) => permit,
            Err(permit) => {
                return Progress::Slow(Box::pin(async move {
                    let _permit = permit.await;
                    // A reconcile that finds nothing to do never awaits, and thousands may wait.
                    tokio::task::yield_now().await;
                    Box::pin(self.process_taken_key(taken)).await
                }));
            }
        };
        let mut processing = Box::pin(async move {
            let _permit = permit;
            self.process_taken_key(taken).await
        });
        tokio::select! {
            biased;
            outcome = &mut processing => Progress::Finished(outcome),
            () = async { self.caches.env.sleep(SLOW_PLAN).await } => Progress::Slow(processing),
        }
    }

    async fn process_taken_key(&self, mut taken: TakenKey<'_>) -> Outcome {
        let controller = taken.key.controller.name;
        let outcome = self.process_key(&taken.key).await;
        taken.is_processed = true;
        drop(taken);
        self.caches.pack_where_needed();
        let metrics = &self.caches.metrics;
        metrics
            .reconciles
            .get_or_create(&ReconcileLabels {
                controller,
                outcome: outcome.as_str(),
            })
            .inc();
        let depth = i64::try_from(self.caches.queue.len()).unwrap_or(i64::MAX);
        metrics
            .queue_depth
            .get_or_create(&ControllerLabel { controller: "all" })
            .set(depth);
        outcome
    }

    async fn process_key(&self, key: &ReconcileRequest) -> Outcome {
        if let Some(only) = &self.only
            && !only.contains(&key.controller.name)
        {
            return Outcome::NoOp;
        }
        if !self.wait_for_own_writes(key).await {
            self.caches
                .queue
                .add_after(key.clone(), Duration::from_millis(50));
            return Outcome::Retry;
        }
        let remaining = self
            .reconcile_states()
            .get(key)
            .map_or(Duration::ZERO, |previous| {
                previous.not_before.since(self.caches.env.now_mono())
            });
        if !remaining.is_zero() {
            self.caches.queue.add_after(key.clone(), remaining);
            return Outcome::NoOp;
        }
        let work = Arc::new(self.describe(key));
        let containment = &self.caches.containment;
        let outcome = containment.run(&work, self.reconcile(key, &work)).await;
        outcome.unwrap_or_else(|quarantined| {
            self.caches
                .queue
                .add_after(key.clone(), quarantined.retry_after);
            Outcome::Quarantined
        })
    }

    fn describe(&self, request: &ReconcileRequest) -> Work {
        let controller = request.controller.name;
        let key = request.key.clone();
        match request.subject() {
            Some(id) => Work::on_cached(controller, key, id, &self.caches.state()),
            None => Work::without_object(controller, key),
        }
    }

    async fn reconcile(&self, key: &ReconcileRequest, work: &Arc<Work>) -> Outcome {
        let failure = self
            .reconcile_states()
            .get(key)
            .and_then(|previous| previous.failure.clone());
        let (plan, duration) = {
            let state = self.caches.state();
            let started = self.caches.env.now_mono();
            let input = Input {
                key: &key.key,
                state: &state,
                now: self.caches.env.now_wall(),
                failure: failure.as_ref(),
            };
            let containment = &self.caches.containment;
            let plan = containment.track(work, || (key.controller.reconcile)(&input));
            (plan, self.caches.env.now_mono().since(started))
        };
        let pause = (duration * PAUSE_FACTOR).min(MAX_PAUSE);
        let pause_end = self.caches.env.now_mono().plus(pause);
        let outcome = self.execute(key, &plan).await;
        if duration >= SLOW_RECONCILE {
            let mut states = self.reconcile_states();
            let state = states.entry(key.clone()).or_default();
            state.not_before = state.not_before.max(pause_end);
        }
        outcome
    }

    async fn execute(&self, key: &ReconcileRequest, plan: &Plan) -> Outcome {
        if !plan.scale_reads.is_empty() {
            Box::pin(self.caches.read_scales(&plan.scale_reads)).await;
            self.caches.queue.add(key.clone());
            return Outcome::NoOp;
        }
        let controller = key.controller;
        if let Some(recheck) = plan.requeue_delay {
            self.caches.queue.add_after(key.clone(), recheck);
        }
        if plan.is_noop() {
            self.reconcile_states().remove(key);
            self.caches.queue.forget(key);
            return Outcome::NoOp;
        }
        tracing::debug!(
            controller = controller.name,
            key = %key.key,
            actions = plan.actions.len(),
            "executing plan"
        );
        let client = self
            .caches
            .client
            .fenced_by(self.term)
            .with_field_manager(controller.name);
        let executor = PlanExecutor {
            client,
            recorder: &self.recorder,
            source: controller.name,
            metrics: &self.caches.metrics,
        };
        let span = tracing::debug_span!(
            parent: None,
            names::RECONCILE,
            controller = controller.name,
            key = %key.key,
            outcome = tracing::field::Empty
        );
        let result = executor.execute(plan).instrument(span.clone()).await;
        let outcome = self.handle_result(key, result, plan.skips_interval);
        span.record("outcome", outcome.as_str());
        outcome
    }

    /// Stores the writes and the failure of a plan, and decides when to requeue the key.
    fn handle_result(
        &self,
        key: &ReconcileRequest,
        result: PlanResult,
        skips_interval: bool,
    ) -> Outcome {
        let (outcome, failure) = match result.stopped {
            None => (Outcome::Done, None),
            Some(StopReason::Requeue) => {
                self.caches
                    .queue
                    .add_after(key.clone(), Duration::from_millis(100));
                (Outcome::Done, None)
            }
            Some(StopReason::Failed { error, .. }) if error.code == Code::Fenced => {
                (Outcome::Fenced, None)
            }
            // The owner is about to be deleted too. Upstream does not report this either.
            Some(StopReason::Failed { error, .. }) if error.is_namespace_terminating() => {
                self.caches.queue.add_rate_limited(key.clone());
                (Outcome::Retry, None)
            }
            Some(StopReason::Failed {
                error,
                object,
                verb,
            }) => {
                let backoff = self.caches.queue.add_rate_limited(key.clone());
                let controller = key.controller.name;
                if matches!(error.code, Code::Conflict | Code::FailedPrecondition) {
                    tracing::debug!(
                        controller,
                        key = %key.key,
                        %error,
                        "plan was based on stale state; retrying"
                    );
                } else {
                    tracing::warn!(
                        controller,
                        key = %key.key,
                        %error,
                        pause_ms = backoff.as_millis(),
                        "plan failed; retrying"
                    );
                }
                (
                    Outcome::Retry,
                    is_reportable(error.code, verb).then_some(PlanFailure {
                        code: error.code,
                        message: error.message,
                        object,
                        verb,
                    }),
                )
            }
        };
        if outcome == Outcome::Done {
            self.caches.queue.forget(key);
        }
        if result.written.is_empty() && failure.is_none() {
            self.reconcile_states().remove(key);
        } else {
            let mut not_before = self.caches.env.now_mono();
            if !skips_interval || self.reconcile_states().contains_key(key) {
                not_before = not_before.plus(key.controller.min_interval);
            }
            self.reconcile_states().insert(
                key.clone(),
                ReconcileState {
                    not_before,
                    written: result.written,
                    failure,
                },
            );
        }
        outcome
    }

    /// Waits until the informers have observed the key's previous writes. Returns false on timeout.
    async fn wait_for_own_writes(&self, key: &ReconcileRequest) -> bool {
        let written = self
            .reconcile_states()
            .get(key)
            .map(|previous| previous.written.clone())
            .unwrap_or_default();
        let all_observed = |caches: &Caches| written.iter().all(|w| caches.has_observed(w));
        if written.is_empty() || all_observed(&self.caches) {
            return true;
        }
        // The informers have stopped until the workers make room.
        if self.caches.queue.is_full() {
            return false;
        }
        tokio::select! {
            () = self.caches.wait_until(all_observed) => true,
            () = self.caches.env.sleep(OBSERVE_WRITES_TIMEOUT) => false,
        }
    }
}

/// Returns whether the controller should tell the user that a write has failed.
const fn is_reportable(code: Code, verb: Verb) -> bool {
    match code {
        Code::Forbidden
        | Code::Invalid
        | Code::BadRequest
        | Code::AlreadyExists
        | Code::TooLarge
        | Code::NoSpace
        // An admission webhook cannot be reached.
        | Code::Internal => true,
        // The client has waited and retried for long. Upstream reports these too.
        Code::Timeout | Code::TooManyRequests | Code::Unavailable => {
            matches!(verb, Verb::Create | Verb::Delete)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::Revision;
    use kontiki_base::env::Env;
    use kontiki_client::ApiConfig;
    use kontiki_client::error::ApiError;
    use kontiki_control::Kind;
    use kontiki_control::controllers::Controller;
    use kontiki_proto::env::SystemEnv;

    use super::*;

    const SLOW: Controller = Controller {
        name: "slow",
        reconcile: |_| {
            std::thread::sleep(SLOW_RECONCILE);
            Plan::empty()
        },
        on_change: |_, _, _| {},
        enqueue_all: |_, _| {},
        min_interval: Duration::ZERO,
    };

    fn runner_and_key() -> (Arc<Runner>, ReconcileRequest) {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let api = ApiConfig {
            endpoints: vec!["http://127.0.0.1:1".into()],
            ..ApiConfig::default()
        };
        let caches = Caches::new(&api, env.clone(), Arc::default(), Default::default()).unwrap();
        let (recorder, _) = Recorder::new(caches.client.clone(), env, Default::default());
        let (term_guard, _) = tokio::sync::mpsc::channel(1);
        let runner = Runner::new(caches, Term::new(1), recorder, None, term_guard);
        let key = ReconcileRequest {
            controller: &SLOW,
            key: Default::default(),
        };
        (runner, key)
    }

    #[tokio::test]
    async fn create_in_a_terminating_namespace_is_not_reported() {
        let (runner, key) = runner_and_key();
        for (field, is_reported) in [("spec", true), ("metadata.namespace", false)] {
            let error = ApiError {
                invalid_fields: vec![field.into()],
                ..ApiError::new("create", Code::Forbidden, "")
            };
            let result = PlanResult {
                stopped: Some(StopReason::Failed {
                    error,
                    object: Default::default(),
                    verb: Verb::Create,
                }),
                ..PlanResult::default()
            };
            assert_eq!(runner.handle_result(&key, result, false), Outcome::Retry);
            assert_eq!(runner.reconcile_states().contains_key(&key), is_reported);
        }
    }

    #[tokio::test]
    async fn only_the_first_of_consecutive_plans_skips_the_interval() {
        const BATCHING: Controller = Controller {
            min_interval: Duration::from_secs(3600),
            ..SLOW
        };
        let (runner, mut key) = runner_and_key();
        key.controller = &BATCHING;
        for has_to_wait in [false, true] {
            let result = PlanResult {
                written: vec![ExpectedWrite::Upsert(Kind::Pod, Revision::new(1))],
                ..PlanResult::default()
            };
            runner.handle_result(&key, result, true);
            let not_before = runner.reconcile_states()[&key].not_before;
            assert_eq!(not_before > runner.caches.env.now_mono(), has_to_wait);
        }
    }

    #[tokio::test]
    async fn key_pauses_after_a_slow_reconcile_that_wrote_nothing() {
        let (runner, key) = runner_and_key();
        let started = runner.caches.env.now_mono();
        assert_eq!(runner.process_key(&key).await, Outcome::NoOp);
        let pause = runner.reconcile_states()[&key].not_before.since(started);
        assert!(pause >= SLOW_RECONCILE * PAUSE_FACTOR);
    }
}
