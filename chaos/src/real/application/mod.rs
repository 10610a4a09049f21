//! The user's application in a run with real containers: deploys it, runs the plan's faults and
//! probes on it as an experiment, and records all of that in the history.
//!
//! - `recorder`: turns the experiment's progress into records.
//! - `diagnostics`: saves the pods' logs.
//! - `lanes`: records the states of pods and nodes.

mod diagnostics;
mod lanes;
mod recorder;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_agents::experiment::{RunConfig, Runner};
use kontiki_client::Client;
use kontiki_control::Kind;
use kontiki_control::plural::counted;
use kontiki_experiment::fault::Fault;
use kontiki_experiment::status::{Phase, Run};
use kontiki_experiment::validate::Scope;
use recorder::ExperimentRecorder;
use tokio::task::JoinSet;

use super::cluster::LocalCluster;
use super::progress;
use super::user_command::UserEnv;
use crate::load::kv::RunContext;
use crate::plan::Plan;
use crate::{HarnessConfig, manifests};

/// How long the nodes may take to become ready, and then the workloads.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Before the first fault, probes get this long to succeed, or their recovery time if it is longer.
const MIN_STEADY_STATE_TIMEOUT: Duration = Duration::from_secs(60);
const IMAGE_HINT: &str = "the cluster cannot reach a registry: list the image's archive in the \
    plan's `images`, and do not use `imagePullPolicy: Always` or the tag `latest`";

/// Checks, before anything is started, that a plan with real containers can run here.
pub(super) fn preflight(plan: &Plan, config: &HarnessConfig) -> Result<()> {
    kontiki_local::nodes::preflight().context("cannot run real containers on this machine")?;
    ensure!(
        config.earlier_binary.is_none(),
        "--earlier cannot be used with real containers"
    );
    let mut faults = plan.schedule.iter().map(|entry| &entry.fault);
    if let Some(fault) =
        faults.find(|f| matches!(f, Fault::RotateCa {} | Fault::ClocksAhead { .. }))
    {
        bail!(
            "the fault {} cannot be used with real containers",
            fault.name()
        );
    }
    manifests::read(&plan.application.manifests).map(drop)
}

pub(super) struct Application {
    runner: Runner,
    recorder: Arc<ExperimentRecorder>,
    steady_state_timeout: Duration,
    _lanes: JoinSet<()>,
}

impl Application {
    /// Applies the manifests, and returns when their workloads are ready.
    pub(super) async fn deploy(
        plan: &Plan,
        cluster: &LocalCluster,
        run: &Arc<RunContext>,
        user_env: Arc<UserEnv>,
    ) -> Result<Self> {
        let client = cluster.api_client()?;
        let mut lanes = JoinSet::new();
        lanes.spawn(lanes::record(client.clone(), Arc::clone(run)));
        let nodes_ready = tokio::time::timeout(READY_TIMEOUT, wait_for_nodes(&client, cluster));
        nodes_ready
            .await
            .context("the nodes did not become ready")??;
        let objects = manifests::read(&plan.application.manifests)?;
        progress::print_line(&format!(
            "applying {}, and waiting for the workloads",
            counted(objects.len(), "object")
        ));
        manifests::apply(&client, &objects).await?;
        manifests::wait_until_ready(&client, &objects, READY_TIMEOUT, IMAGE_HINT).await?;

        let spec = plan.experiment();
        let recorder = Arc::new(ExperimentRecorder::new(plan, Arc::clone(run), user_env));
        let state = Run::new(&spec, plan.seed);
        let recovery = spec
            .probes
            .iter()
            .map(|probe| probe.recovery.0)
            .max()
            .unwrap_or_default();
        let config = RunConfig {
            client,
            author: None,
            env: Arc::clone(&run.env),
            spec,
            scope: Scope::Plan,
            id: "plan".to_owned(),
            max_pods: usize::MAX,
            host: Arc::clone(&recorder) as _,
        };
        Ok(Self {
            runner: Runner::new(config, state),
            recorder,
            steady_state_timeout: recovery.max(MIN_STEADY_STATE_TIMEOUT),
            _lanes: lanes,
        })
    }

    /// Waits until all probes succeed. That starts the run's clock, so it must be the last part of
    /// the set-up.
    pub(super) async fn await_steady_state(&self) -> Result<()> {
        progress::print_line("waiting for the probes to succeed");
        self.runner
            .await_steady_state(self.steady_state_timeout)
            .await;
        let state = self.runner.state();
        ensure!(state.phase == Phase::Running, "{}", state.message);
        Ok(())
    }

    /// Injects the faults and checks the probes, until the schedule and `machine_faults` have
    /// ended.
    pub(super) async fn inject_faults(&self, machine_faults: impl Future<Output = ()>) {
        self.runner.inject_faults(machine_faults, false).await;
    }

    /// Ends the faults before their time.
    pub(super) fn stop_faults(&self) {
        self.runner.stop();
    }

    /// Completes when a fault has been refused, which makes the rest of the run pointless.
    pub(super) async fn refused(&self) {
        self.recorder.refusal.notified().await;
    }

    /// Waits for the probes to recover, and returns the result of the experiment.
    pub(super) async fn conclude(self) -> Run {
        if self.runner.state().refusal().is_none() {
            progress::print_line("waiting for the probes to recover");
            self.runner.resume();
        }
        self.runner.conclude().await;
        self.runner.state()
    }
}

async fn wait_for_nodes(client: &Client, cluster: &LocalCluster) -> Result<()> {
    for node in &cluster.nodes {
        let key = kontiki_base::object::ObjectKey::new("", node.name.as_str());
        loop {
            let object = client
                .get(Kind::Node, &key)
                .await
                .and_then(|object| object.parse());
            if object.is_ok_and(|object| kontiki_control::meta::is_node_ready(&object)) {
                break;
            }
            let exits = node.process.unexpected_exits();
            ensure!(
                exits.is_empty(),
                "the agent of {} has exited:\n{}",
                node.name,
                node.host.log_tail()
            );
            cluster.env.sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Saves the pods' states and logs below `out_dir`. A failure to do so does not change the verdict.
pub(super) async fn save_diagnostics(cluster: &LocalCluster, out_dir: &Path) {
    let saved = async { diagnostics::save(&cluster.api_client()?, &out_dir.join("pods")).await };
    if let Err(error) = saved.await {
        progress::print_line(&format!("cannot save the logs of the pods: {error:#}"));
    }
}

/// Removes what [`save_diagnostics`] has written in an earlier run.
pub(super) fn remove_diagnostics(out_dir: &Path) -> Result<()> {
    let dir = out_dir.join("pods");
    diagnostics::remove(&dir)
        .with_context(|| format!("cannot remove an earlier run's logs from {}", dir.display()))
}
