//! One run of the scenario in a new cluster, with or without faults.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_agents::experiment::leases::update_on_servers;
use kontiki_client::{ApiConfig, Client};
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::is_write;
use kontiki_experiment::lease::{Call, ClientLease, LeaseTerm, MAX_TTL};
use kontiki_local::local_cluster::ephemeral::EphemeralCluster;
use kontiki_proto::env::SystemEnv;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::args::OperatorArgs;
use super::fault::{FaultKey, FaultKind, is_work};
use super::mirror::Mirror;
use super::process::{CommandEnv, Operator};
use super::reference::{self, Reference, Symptom, SymptomKind};
use super::report::{Exit, last_lines};
use super::scenario::Scenario;
use super::snapshot::{self, Snapshot};
use super::step::StepRunner;
use super::work;
use crate::check::kube::str_at;
use crate::manifests;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the expected state must last in a step without faults.
const SHORT_SETTLE: Duration = Duration::from_secs(1);
/// A step takes this many times longer to settle while a call is expected.
const SLOW_OPERATOR_FACTOR: u32 = 3;
/// The pause before an operator that has exited is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The time within which `--hot-loop` calls make a hot loop.
const HOT_LOOP_WINDOW: Duration = Duration::from_secs(2);
/// Further calls of a step are not kept.
const MAX_CALLS_PER_STEP: usize = 10_000;
const RECORDING_LEASE: &str = "calls";
const IMAGE_HINT: &str = "list the image's archive in the scenario's `images`, and do not use \
    `imagePullPolicy: Always` or the tag `latest`";
const NOT_STARTED: &str =
    "the operator did not call the API, or become the leader, within --start-timeout";

/// What all runs of a test share.
pub(super) struct Test<'a> {
    pub(super) args: &'a OperatorArgs,
    pub(super) scenario: &'a Scenario,
    /// Becomes true when the runs in progress must end.
    pub(super) is_cancelled: watch::Sender<bool>,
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
    /// Runs the scenario. Without a `reference`, a step is complete when nothing changes any more.
    /// Returns `None` if the run was cancelled.
    pub(super) async fn run(
        &self,
        reference: Option<&Reference>,
        faults: &[FaultKey],
    ) -> Result<Option<Outcome>> {
        self.run_in_new_cluster(reference, faults, None).await
    }

    /// Runs the scenario without faults up to `step`. That step lasts for its whole timeout, as it
    /// does in a run that fails, so that a change which only takes time shows here too.
    pub(super) async fn run_control(
        &self,
        reference: &Reference,
        step: usize,
    ) -> Result<Option<Outcome>> {
        self.run_in_new_cluster(Some(reference), &[], Some(step))
            .await
    }

    async fn run_in_new_cluster(
        &self,
        reference: Option<&Reference>,
        faults: &[FaultKey],
        control_step: Option<usize>,
    ) -> Result<Option<Outcome>> {
        let mut is_cancelled = self.is_cancelled.subscribe();
        if *is_cancelled.borrow() {
            return Ok(None);
        }
        let images = Some(self.scenario.images.as_slice()).filter(|images| !images.is_empty());
        let cluster = EphemeralCluster::start(images)
            .await
            .context("cannot start a test cluster")?;
        let run = async {
            Trial::new(self, &cluster, reference)
                .await?
                .run(faults, control_step)
                .await
        };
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
    lease: ClientLease,
}

struct Trial<'a> {
    test: &'a Test<'a>,
    reference: Option<&'a Reference>,
    client: Client,
    steps: StepRunner,
    operator: Operator<'a>,
    mirror: Mirror,
    active_faults: Vec<ActiveFault>,
    /// When to start the operator, if it is not running.
    start_at: Option<Instant>,
    /// Whether the operator has called the API since it was last started.
    is_operator_up: bool,
    /// When the current step, or the operator's start within it, has taken too long.
    deadline: Instant,
    /// Whether `deadline` is that of a start.
    is_starting: bool,
    /// How often the operator has ended by itself in the current step.
    exits_in_step: usize,
    /// Whether the operator wrote a Lease when it first started.
    elects_leader: bool,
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
    async fn new(
        test: &'a Test<'a>,
        cluster: &EphemeralCluster,
        reference: Option<&'a Reference>,
    ) -> Result<Self> {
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
        manifests::apply(&client, &scenario.setup).await?;
        manifests::wait_until_ready(&client, &scenario.setup, args.timeout.0, IMAGE_HINT).await?;
        let run_dir = cluster.dir().join("run-dir");
        std::fs::create_dir(&run_dir)?;
        let operator =
            Operator::prepare(cluster, &client, scenario, &args.command, &run_dir).await?;
        let steps = StepRunner {
            client: client.clone(),
            dir: scenario.dir.clone(),
            env: CommandEnv {
                kubeconfig: cluster.kubeconfig.clone(),
                run_dir,
            },
            log: cluster.dir().join("step.log"),
        };
        Ok(Self {
            test,
            reference,
            client,
            steps,
            operator,
            mirror: Mirror::new(cluster.store)?,
            active_faults: Vec::new(),
            start_at: Some(Instant::now()),
            is_operator_up: false,
            deadline: Instant::now() + args.start_timeout(),
            is_starting: true,
            exits_in_step: 0,
            elects_leader: false,
            recent_calls: VecDeque::new(),
            snapshot: Snapshot::new(),
            previous_snapshot: Snapshot::new(),
            last_change: Instant::now(),
            last_activity: Instant::now(),
            outcome: Outcome::default(),
        })
    }

    async fn run(mut self, faults: &[FaultKey], control_step: Option<usize>) -> Result<Outcome> {
        for step in 0..=control_step.unwrap_or(self.test.scenario.steps.len()) {
            let is_control = control_step == Some(step);
            self.exits_in_step = 0;
            self.outcome.calls.push(Vec::new());
            self.collect_calls().await?;
            let own_faults: Vec<_> = faults.iter().filter(|fault| fault.step == step).collect();
            for fault in &own_faults {
                self.begin_fault(fault).await?;
            }
            let mut settle = self.test.args.settle.0;
            if self.reference.is_some() && own_faults.is_empty() && !is_control {
                settle = settle.min(SHORT_SETTLE);
            }
            self.outcome.symptoms = self.run_step(step, settle, is_control).await?;
            if let Some(code) = self.operator.container_exit_code().await? {
                self.record_exit(format!("exit status: {code}"), "");
            }
            self.outcome.snapshots.push(self.snapshot.clone());
            if !self.outcome.symptoms.is_empty() {
                self.outcome.log = self.operator.log().await;
                break;
            }
            for fault in std::mem::take(&mut self.active_faults) {
                update_on_servers(&self.client, &lease_id(&fault.key), None).await?;
            }
        }
        Ok(self.outcome)
    }

    fn lease(&self, lease: ClientLease) -> ClientLease {
        ClientLease {
            user: self.operator.user_name(),
            term: LeaseTerm {
                ttl: HumanDuration(MAX_TTL),
                sent_ms: None,
            },
            ..lease
        }
    }

    async fn begin_fault(&mut self, key: &FaultKey) -> Result<()> {
        let Some(lease) = key.lease(self.test.lag()) else {
            self.operator.stop().await?;
            self.outcome.hits.push(key.clone());
            return self.restart_operator_after(self.test.lag()).await;
        };
        let lease = self.lease(lease);
        update_on_servers(&self.client, &lease_id(key), Some(&lease)).await?;
        self.active_faults.push(ActiveFault {
            key: key.clone(),
            lease,
        });
        Ok(())
    }

    fn begin_step_timeout(&mut self) {
        self.is_starting = false;
        self.deadline = Instant::now() + self.test.args.timeout.0 + self.test.args.settle.0;
    }

    /// Performs a step, and waits until its result has lasted for `settle`. Returns what is wrong
    /// if that does not happen in time.
    async fn run_step(
        &mut self,
        step: usize,
        settle: Duration,
        is_control: bool,
    ) -> Result<Vec<Symptom>> {
        if !self.is_starting {
            self.begin_step_timeout();
        }
        let scenario = self.test.scenario;
        let own = step.checked_sub(1).map(|index| &scenario.steps[index]);
        let runner = self.steps.clone();
        let timeout_message = watch::Sender::new("it did not finish in time".to_owned());
        let mut action = Box::pin(runner.perform(own, &timeout_message));
        let mut result: Option<Result<()>> = None;
        loop {
            tokio::select! {
                done = &mut action, if result.is_none() => {
                    result = Some(done);
                    self.last_activity = Instant::now();
                }
                () = sleep(POLL_INTERVAL) => {}
            }
            self.supervise().await?;
            let is_late = Instant::now() >= self.deadline;
            if is_late && self.is_starting && self.reference.is_none() {
                let details = self.diagnose_operator().await;
                bail!(
                    "{NOT_STARTED}. Raise that limit, or check that the operator uses the file \
                     that KUBECONFIG names\n{details}"
                );
            }
            let failure = match &result {
                Some(Err(error)) => Some(format!("{error:#}")),
                None if is_late => Some(timeout_message.borrow().to_string()),
                Some(Ok(())) if is_late || (!is_control && self.is_settled(step, settle)) => None,
                _ => continue,
            };
            let has_failed = failure.is_some();
            let mut symptoms: Vec<Symptom> = Vec::new();
            // A command that fails leaves the operator no time to converge.
            if is_late || !has_failed {
                symptoms.extend(self.convergence_symptom(step, settle));
            }
            if let Some(reference) = self.reference {
                symptoms.extend(reference.compare(step, &self.snapshot));
            }
            symptoms.extend(failure.map(|message| Symptom::new(SymptomKind::StepFailed, message)));
            if symptoms.is_empty() || is_late || has_failed {
                return Ok(symptoms);
            }
        }
    }

    fn is_settled(&self, step: usize, settle: Duration) -> bool {
        let quiet = if self.expects_a_call(step) {
            settle * SLOW_OPERATOR_FACTOR
        } else {
            settle
        };
        self.is_operator_up && self.last_activity.elapsed() >= quiet
    }

    /// Returns whether the operator may just be slow. In a run without faults, it has not reacted
    /// to the step at all. Otherwise it has not made the call at which a fault is aimed, or not
    /// retried since.
    fn expects_a_call(&self, step: usize) -> bool {
        let last_call = self.outcome.calls[step].iter().rfind(|call| is_work(call));
        if self.reference.is_none() {
            return step > 0 && last_call.is_none();
        }
        let mut faults = self.active_faults.iter();
        faults.any(|fault| !self.outcome.hits.contains(&fault.key))
            || last_call.is_some_and(|call| call.fault.is_some())
    }

    fn convergence_symptom(&self, step: usize, settle: Duration) -> Option<Symptom> {
        let oldest = self
            .recent_calls
            .front()
            .filter(|_| self.recent_calls.len() == usize::from(self.test.args.hot_loop));
        if oldest.is_some_and(|oldest| oldest.elapsed() < HOT_LOOP_WINDOW) {
            let last = self.outcome.calls[step].iter().rfind(|call| is_work(call));
            let last = last.map(|call| format!(", such as {} {}", call.verb, call.resource));
            let message = format!(
                "the operator never stops making calls{}",
                last.unwrap_or_default()
            );
            return Some(Symptom::new(SymptomKind::HotLoop, message));
        }
        let is_restarting = self.exits_in_step > 1 && self.last_activity.elapsed() < settle;
        let message = if self.is_starting {
            NOT_STARTED.to_owned()
        } else if !self.is_operator_up || is_restarting {
            format!("the operator exited {} times", self.exits_in_step)
        } else if self.last_change.elapsed() < settle {
            let changes = reference::compare(&self.previous_snapshot, &self.snapshot);
            let change = changes
                .first()
                .map(|change| format!("; the last change: {}", change.message));
            format!("objects keep changing{}", change.unwrap_or_default())
        } else {
            return None;
        };
        Some(Symptom::new(SymptomKind::NoConvergence, message))
    }

    /// Renews the leases, carries out kills, keeps the operator running, and notes what has
    /// changed.
    async fn supervise(&mut self) -> Result<()> {
        for fault in std::mem::take(&mut self.active_faults) {
            let id = lease_id(&fault.key);
            let status = update_on_servers(&self.client, &id, Some(&fault.lease)).await?;
            if status.hits > 0 && !self.outcome.hits.contains(&fault.key) {
                self.outcome.hits.push(fault.key.clone());
                self.last_activity = Instant::now();
            }
            if status.hits > 0 && fault.key.kind == FaultKind::ClientKill {
                self.operator.kill().await?;
                update_on_servers(&self.client, &id, None).await?;
                self.restart_operator_after(Duration::ZERO).await?;
            } else {
                self.active_faults.push(fault);
            }
        }
        if let Some(status) = self.operator.take_exit()? {
            if self.reference.is_none() {
                self.collect_calls().await?;
                bail!(
                    "the operator ended without any fault ({status}):\n{}",
                    self.diagnose_operator().await
                );
            }
            let log = self.operator.log().await;
            self.record_exit(status.to_string(), &log);
            self.exits_in_step += 1;
            self.restart_operator_after(RESTART_DELAY).await?;
        }
        if self.start_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.operator.start().await?;
        }
        self.collect_calls().await?;
        if self.mirror.refresh().await? {
            let objects = self.mirror.objects();
            let kinds = objects
                .iter()
                .map(|object| str_at(object, "/kind").to_owned());
            self.outcome.kinds.extend(kinds);
            let snapshot = snapshot::take(&objects, &self.test.scenario.ignore);
            if snapshot != self.snapshot {
                self.previous_snapshot = std::mem::replace(&mut self.snapshot, snapshot);
                self.last_change = Instant::now();
                self.last_activity = Instant::now();
            }
        }
        Ok(())
    }

    fn record_exit(&mut self, status: String, log: &str) {
        if self.outcome.exit.is_none() {
            self.outcome.exit = Some(Exit {
                step: self.outcome.last_step(),
                status,
                log: last_lines(log),
            });
        }
    }

    async fn diagnose_operator(&self) -> String {
        let log = self.operator.log().await;
        let mut text = last_lines(&log);
        for refusal in work::refusals(&self.outcome.calls) {
            text.push_str(&format!("the API server refused {refusal}\n"));
        }
        if log.to_lowercase().contains("already in use") {
            text.push_str(
                "several copies of the operator run at once: turn off its ports, or use --jobs 1",
            );
        }
        text.trim_end().to_owned()
    }

    async fn restart_operator_after(&mut self, delay: Duration) -> Result<()> {
        // The calls so far are those of the process that has ended.
        self.collect_calls().await?;
        self.is_operator_up = false;
        self.start_at = Some(Instant::now() + delay);
        // A crash loop must not extend the step forever.
        if self.exits_in_step <= 1 {
            self.is_starting = true;
            self.deadline = Instant::now() + delay + self.test.args.start_timeout();
        } else if self.is_starting {
            self.begin_step_timeout();
        }
        Ok(())
    }

    async fn collect_calls(&mut self) -> Result<()> {
        let lease = self.lease(ClientLease::default());
        let status = update_on_servers(&self.client, RECORDING_LEASE, Some(&lease)).await?;
        let now = Instant::now();
        for call in status.calls {
            if is_work(&call) {
                self.recent_calls.push_back(now);
                if self.recent_calls.len() > usize::from(self.test.args.hot_loop) {
                    self.recent_calls.pop_front();
                }
            }
            let is_lease_write = call.resource.ends_with("coordination.k8s.io")
                && is_write(&call.verb)
                && call.code < 300;
            self.elects_leader |= is_lease_write && self.outcome.calls.len() == 1;
            // An operator that waits to become the leader is not up yet.
            let is_sign_of_life = if self.elects_leader {
                is_lease_write
            } else {
                is_work(&call) || call.verb == "watch"
            };
            if is_sign_of_life && !self.is_operator_up && self.start_at.is_none() {
                self.is_operator_up = true;
                self.last_activity = now;
                if self.is_starting {
                    self.begin_step_timeout();
                }
            }
            let calls = self.outcome.calls.last_mut();
            if let Some(calls) = calls.filter(|calls| calls.len() < MAX_CALLS_PER_STEP) {
                calls.push(call);
            }
        }
        Ok(())
    }
}

fn lease_id(key: &FaultKey) -> String {
    key.to_string().replace(['@', ':', '/'], "-")
}
