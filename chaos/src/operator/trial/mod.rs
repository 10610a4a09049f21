//! One run of the scenario in a new cluster, with or without faults.
//!
//! - `steps`: performs a step, and decides when it is complete.
//! - `injection`: begins and ends faults.
//! - `supervision`: keeps the operator running, and records its calls.
//! - `without_operator`: the run that tests the steps' `until`.

mod injection;
mod steps;
mod supervision;
mod without_operator;

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_client::{ApiConfig, Client};
use kontiki_experiment::lease::{Call, ClientLease};
use kontiki_local::local_cluster::ephemeral::EphemeralCluster;
use kontiki_proto::env::SystemEnv;
use tokio::sync::watch;
use tokio::time::Instant;

pub(super) use self::without_operator::UntilCheck;
use super::args::OperatorArgs;
use super::fault::FaultKey;
use super::mirror::Mirror;
use super::process::{CommandEnv, Operator};
use super::reference::{Reference, Symptom};
use super::report::Exit;
use super::scenario::Scenario;
use super::snapshot::Snapshot;
use super::step::StepRunner;
use super::timeline::{Event, Timeline};
use crate::manifests;

/// A step takes this many times longer to settle while a call is expected.
const SLOW_OPERATOR_FACTOR: u32 = 3;
const IMAGE_HINT: &str = "list the image's archive in the scenario's `images`, and do not use \
    `imagePullPolicy: Always` or the tag `latest`";

/// The purpose of a run.
#[derive(Clone, Copy)]
pub(super) enum Mode<'a> {
    /// Records what happens without faults. A step is complete when nothing changes any more.
    Record,
    /// Shows whether each `until` succeeds although the operator does not run.
    WithoutOperator(UntilCheck),
    Faults(&'a Reference, &'a [FaultKey]),
    /// Runs without faults up to this step. That step lasts for its whole timeout, as it does in a
    /// run that fails, so that a change which only takes time shows here too.
    Control(&'a Reference, usize),
}

impl<'a> Mode<'a> {
    fn reference(self) -> Option<&'a Reference> {
        match self {
            Self::Record | Self::WithoutOperator(_) => None,
            Self::Faults(reference, _) | Self::Control(reference, _) => Some(reference),
        }
    }

    fn faults(self) -> &'a [FaultKey] {
        match self {
            Self::Faults(_, faults) => faults,
            _ => &[],
        }
    }
}

/// What all runs of a test share.
pub(super) struct Test<'a> {
    pub(super) args: &'a OperatorArgs,
    pub(super) scenario: &'a Scenario,
    /// Becomes true when the runs in progress must end.
    pub(super) is_cancelled: watch::Sender<bool>,
    /// How many runs have been started.
    pub(super) runs: Cell<usize>,
}

/// The result of a run. It ends at the first step that fails.
#[derive(Default)]
pub(super) struct Outcome {
    /// The operator's calls in each step.
    pub(super) calls: Vec<Vec<Call>>,
    /// The objects after each step.
    pub(super) snapshots: Vec<Snapshot>,
    /// The kinds of all objects that have existed.
    pub(super) kinds: BTreeSet<String>,
    /// What the `change` steps have changed.
    pub(super) changes: Vec<String>,
    /// The steps that need nothing from the operator before the next one undoes them.
    pub(super) missable_steps: Vec<usize>,
    /// The longest time that a step's action and `until` took together.
    pub(super) longest_step: Duration,
    /// In a run without the operator, the steps whose `until` did not succeed.
    pub(super) proving_steps: Vec<usize>,
    pub(super) timeline: Timeline,
    /// The faults that took effect.
    pub(super) hits: Vec<FaultKey>,
    /// What is wrong after the last step in `calls`.
    pub(super) symptoms: Vec<Symptom>,
    /// The end of the operator's output, if there are symptoms.
    pub(super) log: String,
    /// The first time that the operator ended by itself.
    pub(super) exit: Option<Exit>,
}

impl Outcome {
    pub(super) fn last_step(&self) -> usize {
        self.calls.len() - 1
    }

    /// Drops the symptoms that `other` does not have after the same step. Returns `None` if that
    /// leaves none.
    pub(super) fn shared_with(mut self, other: &Self) -> Option<Self> {
        self.symptoms
            .retain(|symptom| symptom.is_among(&other.symptoms));
        let is_shared = self.last_step() == other.last_step() && !self.symptoms.is_empty();
        is_shared.then_some(self)
    }
}

impl Test<'_> {
    /// Runs the scenario. Returns `None` if the run was cancelled.
    pub(super) async fn run(&self, mode: Mode<'_>) -> Result<Option<Outcome>> {
        let mut is_cancelled = self.is_cancelled.subscribe();
        if *is_cancelled.borrow() {
            return Ok(None);
        }
        self.runs.update(|runs| runs + 1);
        let images = Some(self.scenario.images.as_slice()).filter(|images| !images.is_empty());
        let cluster = EphemeralCluster::start(images)
            .await
            .context("cannot start a test cluster")?;
        let run = async { Trial::new(self, &cluster, mode).await?.run().await };
        let outcome = tokio::select! {
            outcome = Box::pin(run) => outcome.map(Some),
            _ = is_cancelled.wait_for(|is_cancelled| *is_cancelled) => Ok(None),
        };
        let stopped = cluster.stop().await;
        outcome.and_then(|outcome| stopped.map(|()| outcome))
    }

    /// The length of the faults that take time. Their effect must show within the settle time.
    fn lag(&self) -> Duration {
        self.args.settle.0 * 2 / 5
    }
}

/// A fault of the current step that the API server injects.
struct ActiveFault {
    key: FaultKey,
    leases: Vec<ClientLease>,
}

struct Trial<'a> {
    test: &'a Test<'a>,
    mode: Mode<'a>,
    began: Instant,
    client: Client,
    steps: StepRunner,
    operator: Operator<'a>,
    mirror: Mirror,
    active_faults: Vec<ActiveFault>,
    /// When to start the operator, if it is not running.
    start_at: Option<Instant>,
    /// Whether the operator has called the API, or become the leader, since it was last started.
    has_called: bool,
    /// The resources that the operator has watched since then.
    watched: BTreeSet<String>,
    /// Whether the operator has also opened the ports of its webhooks and APIServices.
    is_operator_up: bool,
    /// When the current step, or the operator's start within it, has taken too long.
    deadline: Instant,
    /// Whether `deadline` is that of a start.
    is_starting: bool,
    /// How often the operator has ended by itself in the current step.
    exits_in_step: usize,
    /// Whether the operator wrote a Lease when it first started.
    elects_leader: bool,
    /// The namespace and name of the first Lease that it read or wrote.
    leader_lease: Option<(String, String)>,
    /// When the step began, or else when the operator came up within it.
    working_since: Instant,
    /// The times of the most recent calls, as many as make a hot loop.
    recent_calls: VecDeque<Instant>,
    snapshot: Snapshot,
    /// The snapshot before the most recent change.
    previous_snapshot: Snapshot,
    last_change: Instant,
    /// When an object last changed, the operator came up, or a fault first hit.
    last_activity: Instant,
    outcome: Outcome,
}

impl<'a> Trial<'a> {
    async fn new(test: &'a Test<'a>, cluster: &EphemeralCluster, mode: Mode<'a>) -> Result<Self> {
        let Test { args, scenario, .. } = test;
        let (cert_pem, key_pem) = cluster.admin_pem.clone();
        let config = ApiConfig {
            endpoints: vec![format!("https://{}", cluster.api)],
            ca_pem: cluster.ca_pem.clone(),
            cert_pem,
            key_pem,
            transport: None,
        };
        let client = Client::new(&config, Arc::new(SystemEnv::new()))?;
        let run_dir = cluster.dir().join("run-dir");
        std::fs::create_dir(&run_dir)?;
        let operator =
            Operator::prepare(cluster, &client, scenario, &args.command, &run_dir).await?;
        manifests::wait_until_ready(&client, &scenario.setup, args.timeout.0, IMAGE_HINT).await?;
        let steps = StepRunner {
            client: client.clone(),
            dir: scenario.dir.clone(),
            env: CommandEnv {
                kubeconfig: cluster.kubeconfig.clone(),
                run_dir,
            },
            log: cluster.dir().join("step.log"),
            expected_changes: mode
                .reference()
                .map(|r| r.changes.clone())
                .unwrap_or_default(),
        };
        Ok(Self {
            test,
            mode,
            began: Instant::now(),
            client,
            steps,
            operator,
            mirror: Mirror::new(cluster)?,
            active_faults: Vec::new(),
            start_at: Some(Instant::now()),
            has_called: false,
            watched: BTreeSet::new(),
            is_operator_up: false,
            deadline: Instant::now() + args.start_timeout(),
            is_starting: true,
            exits_in_step: 0,
            elects_leader: false,
            leader_lease: None,
            working_since: Instant::now(),
            recent_calls: VecDeque::new(),
            snapshot: Snapshot::new(),
            previous_snapshot: Snapshot::new(),
            last_change: Instant::now(),
            last_activity: Instant::now(),
            outcome: Outcome::default(),
        })
    }

    async fn run(mut self) -> Result<Outcome> {
        let last_step = match self.mode {
            Mode::WithoutOperator(check) => {
                return Box::pin(self.run_without_operator(check)).await;
            }
            Mode::Control(_, step) => step,
            Mode::Record | Mode::Faults(..) => self.test.scenario.steps.len(),
        };
        for step in 0..=last_step {
            self.exits_in_step = 0;
            self.outcome.calls.push(Vec::new());
            self.note(Event::Step(self.test.scenario.describe_step(step)));
            self.collect_calls().await?;
            self.outcome.symptoms = Box::pin(self.run_step(step)).await?;
            if let Some(code) = self.operator.container_exit_code().await? {
                self.record_exit(format!("exit status: {code}"), "");
            }
            self.outcome.snapshots.push(self.snapshot.clone());
            if !self.outcome.symptoms.is_empty() {
                self.outcome.log = self.operator.log().await;
                break;
            }
        }
        self.note(Event::End);
        Ok(self.outcome)
    }

    fn note(&mut self, event: Event) {
        self.outcome.timeline.record(self.began.elapsed(), event);
    }

    fn begin_step_timeout(&mut self) {
        self.is_starting = false;
        self.working_since = Instant::now();
        self.deadline = Instant::now() + self.test.args.timeout.0 + self.test.args.settle.0;
    }
}
