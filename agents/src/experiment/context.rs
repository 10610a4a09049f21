//! What the injections and probes of one run share: its settings, clock and state.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime};
use kontiki_client::Client;
use kontiki_experiment::probe::Failure;
use kontiki_experiment::spec::Spec;
use kontiki_experiment::status::{Run, Sample};
use kontiki_experiment::validate::Scope;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// What a run needs from the program that it is part of.
pub trait RunHost: Send + Sync {
    /// Receives the state after a change. A fault is injected only when the state that names its
    /// pods has been saved.
    fn save(&self, run: Run) -> BoxFuture<'_, ()>;

    /// Receives the result of every check of a probe.
    fn observe(&self, _probe: &str, _sample: &Sample) {}

    /// Runs the command of a probe.
    fn run_command<'a>(&'a self, _command: &'a [String]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(std::future::ready(Err(Failure::new(
            "local commands cannot be run here",
        ))))
    }
}

pub struct RunConfig {
    /// A client with the rights of `system:masters` that knows every server. It reaches the nodes,
    /// and cleans up after faults.
    pub client: Client,
    /// A client that impersonates the experiment's author. A plan has none.
    pub author: Option<Client>,
    pub env: Arc<dyn Env>,
    /// It must be valid for `scope`.
    pub spec: Spec,
    pub scope: Scope,
    /// The prefix of the run's lease IDs.
    pub id: String,
    /// Maximum number of pods under faults at the same time.
    pub max_pods: usize,
    pub host: Arc<dyn RunHost>,
}

impl RunConfig {
    /// Returns the client that reads and writes objects for faults and probes.
    pub(super) fn api(&self) -> &Client {
        self.author.as_ref().unwrap_or(&self.client)
    }
}

pub(super) struct RunContext {
    pub(super) config: RunConfig,
    state: Mutex<Run>,
    /// A moment, and the time since the start of the run at that moment.
    anchor: Mutex<(MonoTime, Duration)>,
    /// Held while the state is saved, so that an older state cannot overwrite a newer one.
    saving: tokio::sync::Mutex<()>,
    pub(super) is_stopped: watch::Sender<bool>,
    /// Why the author may not continue the run.
    pub(super) denial: OnceLock<String>,
}

impl RunContext {
    pub(super) fn new(config: RunConfig, run: Run) -> Self {
        let since_start = u64::try_from(config.env.now_wall().0 - run.start_epoch_ms).unwrap_or(0);
        Self {
            anchor: Mutex::new((config.env.now_mono(), Duration::from_millis(since_start))),
            config,
            state: Mutex::new(run),
            saving: tokio::sync::Mutex::default(),
            is_stopped: watch::Sender::default(),
            denial: OnceLock::new(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, Run> {
        self.state.lock()
    }

    pub(super) async fn save(&self) {
        let _saving = self.saving.lock().await;
        let run = self.state().clone();
        self.config.host.save(run).await;
    }

    /// Makes this moment the start of the run.
    pub(super) fn start_clock(&self) {
        let env = &self.config.env;
        *self.anchor.lock() = (env.now_mono(), Duration::ZERO);
        self.state().start_epoch_ms = env.now_wall().0;
    }

    /// Returns the time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        let (moment, offset) = *self.anchor.lock();
        offset + self.config.env.now_mono().since(moment)
    }

    /// Sleeps until a time of the run. Returns `false` if the run is stopped first.
    pub(super) async fn sleep_until(&self, time: Duration) -> bool {
        let mut is_stopped = self.is_stopped.subscribe();
        tokio::select! {
            biased;
            _ = is_stopped.wait_for(|is_stopped| *is_stopped) => false,
            () = self.config.env.sleep(time.saturating_sub(self.now())) => true,
        }
    }
}
