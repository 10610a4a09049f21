//! Carries out one step of a pod. Owns no state: what it needs comes with the step, what came of it goes back to the loop.
//!
//! Images are fetched in `pull.rs`, containers are started in `launch.rs`, pods are resized in `resize.rs`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::schedule::resources::Resources;
use tokio::sync::{OnceCell, watch};

use super::cgroup::{self, CgroupDriver};
use super::container_config;
use super::env::Situation;
use super::events::Events;
use super::lifecycle::ephemeral::any_container;
use super::lifecycle::memory::Op;
use super::lifecycle::resources::PodLimits;
use super::lifecycle::seen::PodSeen;
use super::lifecycle::step::Step;
use super::lifecycle::{admission, resources, spec};
use super::names::Counts;
use super::objects::Objects;
use super::placement::{NodeSide, Placement};
use super::pressure::policy::Condition;
use super::probes::{self, Target};
use super::runtime::{PodRuntime, RuntimeError};
use super::{NodePolicy, devices, dns, security, volumes};

/// Everything that steps need of the node.
pub struct Workshop {
    /// What runs pods.
    pub runtime: Arc<dyn PodRuntime>,
    /// Clock, tasks, randomness.
    pub env: Arc<dyn Env>,
    /// Objects that pods refer to.
    pub objects: Objects,
    /// Kubernetes events.
    pub events: Events,
    /// The agent's directory.
    pub data_dir: PathBuf,
    /// Where the runtime writes logs.
    pub log_dir: PathBuf,
    /// What of the node goes into configurations.
    pub node: NodeSide,
    /// The node's address.
    pub node_ip: String,
    /// What the node can give away.
    pub allocatable: Resources,
    /// What all pods may use together.
    pub for_pods: PodLimits,
    /// What its owner says.
    pub policy: NodePolicy,
    /// What it is short of.
    pub(super) pressure: watch::Sender<BTreeSet<Condition>>,
    /// Packet rules that the kernel does not take.
    pub(super) refusals: crate::services::Refusals,
    /// What its device plugins offer.
    pub(super) devices: Arc<devices::Inventory>,
    /// Which pods may use the images that it has pulled.
    pub(super) pull_records: crate::pull_records::PullRecords,
    /// Who makes control groups, once the runtime has said so.
    pub cgroup_driver: OnceCell<CgroupDriver>,
    /// What its name server was asked, if it has one.
    pub(super) names: Option<Arc<Counts>>,
}

/// Why a step failed: reason and message as a waiting container shows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepError {
    /// `ErrImagePull`, `CreateContainerConfigError`…
    pub reason: String,
    /// In the words of whoever refused.
    pub message: String,
    /// Whether it is no use to try again: the pod is given up.
    pub is_final: bool,
    /// The image that could not be pulled: the container's own, or one that it mounts.
    pub image: String,
}

pub(super) fn failed(reason: &str, error: impl std::fmt::Display) -> StepError {
    StepError { reason: reason.to_owned(), message: error.to_string(), is_final: false, image: String::new() }
}

fn rejected(reason: &str, why: &str) -> StepError {
    StepError { is_final: true, ..failed(reason, format!("Pod was rejected: {why}")) }
}

fn seconds(grace: i64) -> Duration {
    Duration::from_secs(u64::try_from(grace).unwrap_or(0))
}

/// What a step is done for.
#[derive(Clone)]
pub struct Job {
    /// The pod.
    pub pod: Arc<Pod>,
    /// How it looked when the step was decided.
    pub seen: Arc<PodSeen>,
    /// The first of its user ids, if it has some of its own.
    pub users: Option<u32>,
    /// Nobody has bound it: it named its node itself.
    pub came_by_itself: bool,
}

impl Job {
    pub(super) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }
}

/// The name under which a step is in flight.
pub fn op_of(step: &Step) -> Option<Op> {
    match step {
        Step::Admit => Some(Op::Admit),
        Step::PrepareVolumes => Some(Op::Volumes),
        Step::CreateSandbox { .. } => Some(Op::Sandbox),
        Step::PullImage { name } => Some(Op::Pull(name.clone())),
        Step::StartContainer { name, .. } => Some(Op::Start(name.clone())),
        Step::Resize(_) => Some(Op::Resize),
        Step::PreStop { id, .. } => Some(Op::PreStop(id.clone())),
        Step::StopContainer { id, .. } => Some(Op::Stop(id.clone())),
        Step::StopSandbox { id } => Some(Op::StopSandbox(id.clone())),
        Step::Prune { .. } => Some(Op::Prune),
        Step::UnprepareClaims | Step::Release | Step::CleanUp => Some(Op::CleanUp),
        Step::GiveUp(_) => None,
    }
}

impl Workshop {
    /// Carries out a step.
    pub async fn carry_out(&self, job: &Job, step: Step) -> Result<(), StepError> {
        match step {
            Step::Admit => self.admit(job).await,
            Step::PrepareVolumes => self.prepare_volumes(job).await,
            Step::CreateSandbox { attempt, dead } => self.create_sandbox(job, attempt, dead).await,
            Step::PullImage { name } => self.pull(job, &name).await,
            Step::StartContainer { name, attempt, sandbox } => self.start(job, &name, attempt, &sandbox).await,
            Step::Resize(plan) => self.resize(job, &plan).await,
            Step::PreStop { id, name, grace } => {
                self.pre_stop(job, &id, &name, seconds(grace)).await;
                Ok(())
            }
            Step::StopContainer { id, name, grace, why, run_hook, .. } => self.stop(job, &id, &name, seconds(grace), &why, run_hook).await,
            Step::StopSandbox { id } => self.runtime.stop_sandbox(&id).await.map_err(|e| failed("FailedKillPod", e)),
            Step::Prune { containers, sandboxes } => self.prune(containers, sandboxes).await,
            Step::UnprepareClaims => self.unprepare_claims(job).await,
            Step::Release => self.release(job).await,
            Step::CleanUp => self.clean_up(job).await,
            Step::GiveUp(_) => Ok(()),
        }
    }

    pub(super) fn situation(&self, job: &Job) -> Situation {
        let on_host = spec(&job.pod).host_network == Some(true);
        let pod_ips = if on_host { vec![self.node_ip.clone()] } else { job.seen.sandbox().map(|s| s.ips.clone()).unwrap_or_default() };
        // To a container without a limit, the downward API shows the pod-level limit, or else what the node has.
        let available = |name: &str| match resources::limit_of(spec(&job.pod).resources.as_ref(), name) {
            0 => self.allocatable.get(name),
            limit => limit,
        };
        let allocatable = (available("cpu"), available("memory"));
        Situation { host_ip: self.node_ip.clone(), pod_ips, allocatable }
    }

    /// Whether somebody else has to be asked before the node takes the pod: see [`Step::Admit`].
    pub fn must_ask(&self, pod: &Pod, came_by_itself: bool) -> bool {
        came_by_itself || security::wants_apparmor(pod) || security::wants_strict_groups(pod)
    }

    async fn admit(&self, job: &Job) -> Result<(), StepError> {
        let outcome = self.ask(job).await;
        if let Err(e) = &outcome
            && e.is_final
        {
            self.events.about(&job.pod, None, "Warning", &e.reason, &e.message);
        }
        outcome
    }

    async fn ask(&self, job: &Job) -> Result<(), StepError> {
        let unknown = |e: &dyn std::fmt::Display| failed("ContainerCreating", e);
        if security::wants_apparmor(&job.pod) && !self.runtime.simulated() && !security::has_apparmor() {
            return Err(rejected("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host"));
        }
        if security::wants_strict_groups(&job.pod) && !self.runtime.features().await.map_err(|e| unknown(&e))?.strict_groups {
            let why = "SupplementalGroupsPolicy=Strict is not supported in this node";
            return Err(rejected("SupplementalGroupsPolicyNotSupported", why));
        }
        if !job.came_by_itself {
            return Ok(());
        }
        let key = ObjectKey::new("", self.node.node_name.clone());
        let node = self.objects.get(Kind::Node, &key).await.map_err(|e| unknown(&e))?;
        let node = node.and_then(|node| kontiki_control::decode::from_value::<Node>(&node).ok());
        match node.and_then(|node| admission::misplaced(&job.pod, &node)) {
            Some(verdict) => Err(StepError { is_final: true, ..failed(&verdict.reason, verdict.message) }),
            None => Ok(()),
        }
    }

    async fn prepare_volumes(&self, job: &Job) -> Result<(), StepError> {
        if !self.runtime.needs_volumes() {
            return Ok(());
        }
        let made = volumes::prepare(&job.pod, &self.data_dir, &self.situation(job), &self.objects).await;
        made.map_err(|e| {
            self.events.about(&job.pod, None, "Warning", "FailedMount", &e.to_string());
            failed("ContainerCreating", e)
        })?;
        Box::pin(devices::claims::prepare(&job.pod, &self.data_dir, self.objects.client())).await.map_err(|why| {
            self.events.about(&job.pod, None, "Warning", "FailedPrepareDynamicResources", &why);
            failed("ContainerCreating", why)
        })
    }

    /// Brings the files of config maps and secrets up to date. A failure is an event; the files stay as they are.
    pub async fn refresh_files(&self, job: &Job) {
        if !self.runtime.needs_volumes() {
            return;
        }
        if let Err(e) = volumes::refresh(&job.pod, &self.data_dir, &self.situation(job), &self.objects).await {
            self.events.about(&job.pod, None, "Warning", "FailedMount", &e.to_string());
        }
    }

    /// Who makes control groups. The runtime is asked once it is needed, and then never again: pods must not move between trees.
    pub(super) async fn cgroup_driver(&self) -> Result<CgroupDriver, RuntimeError> {
        let ask = || async {
            match self.policy.cgroup_driver {
                Some(driver) => Ok(driver),
                None => Ok(self.runtime.features().await?.cgroup_driver.unwrap_or(CgroupDriver::Cgroupfs)),
            }
        };
        self.cgroup_driver.get_or_try_init(ask).await.copied()
    }

    /// The runtime's handler for a pod, which its class names.
    async fn handler(&self, pod: &Pod) -> Result<String, String> {
        let Some(class) = spec(pod).runtime_class_name.as_deref().filter(|class| !class.is_empty()) else { return Ok(String::new()) };
        let found = self.objects.get(Kind::RuntimeClass, &ObjectKey::new("", class)).await.map_err(|e| e.to_string())?;
        let handler = found.and_then(|found| found["handler"].as_str().map(str::to_owned));
        handler.ok_or_else(|| format!("RuntimeClass {class:?} not found"))
    }

    /// What has been settled for a pod.
    pub(super) async fn placement(&self, job: &Job) -> Result<Placement, String> {
        let driver = self.cgroup_driver().await.map_err(|e| e.to_string())?;
        let cgroup = cgroup::pod_group(&self.node.cgroup_parent, driver, &job.pod);
        Ok(Placement { cgroup, handler: self.handler(&job.pod).await?, users: job.users, target: None })
    }

    async fn create_sandbox(&self, job: &Job, attempt: u32, dead: Vec<String>) -> Result<(), StepError> {
        for id in dead {
            self.runtime.stop_sandbox(&id).await.map_err(|e| failed("ContainerCreating", e))?;
        }
        let made = self.new_sandbox(job, attempt).await;
        made.map_err(|why| {
            let message = format!("Failed to create pod sandbox: {why}");
            self.events.about(&job.pod, None, "Warning", "FailedCreatePodSandBox", &message);
            failed("ContainerCreating", message)
        })
    }

    async fn new_sandbox(&self, job: &Job, attempt: u32) -> Result<(), String> {
        crate::services::check_host_ports(&job.pod, &self.node_ip, self.runtime.simulated()).await?;
        let at = self.placement(job).await?;
        if spec(&job.pod).host_users == Some(false) {
            let able = self.runtime.features().await.map_err(|e| e.to_string())?.user_namespaces.contains(&at.handler);
            if !able {
                let handler = &at.handler;
                return Err(format!("can't set spec.hostUsers: false, RuntimeClass handler {handler:?} does not support user namespaces"));
            }
            at.users.ok_or("no range of user ids is left on this node")?;
        }
        let config = container_config::sandbox(&job.pod, attempt, &self.log_dir, &self.node, &at).map_err(|e| e.to_string())?;
        if attempt == 0 {
            for note in security::without_effect(&job.pod, self.runtime.simulated() || security::has_selinux()) {
                self.events.about(&job.pod, None, "Normal", "NoEffect", &note);
            }
            for note in dns::without_room(&job.pod, &self.node.cluster_dns, &self.node.resolver) {
                self.events.about(&job.pod, None, "Warning", "DNSConfigForming", &note);
            }
        }
        match self.runtime.run_sandbox(config, at.handler).await {
            // A sandbox of this attempt is there already: the agent died while it was being made, and the next look finds it.
            Ok(_) | Err(RuntimeError::AlreadyExists(_)) => self.limit(&job.pod).await.map_err(|e| e.to_string()),
            Err(e) => {
                let text = e.to_string();
                // runc's words when it is told the other form of a group's name.
                let hint = if text.contains("slice:prefix:name") {
                    ": the runtime leaves control groups to systemd; start the agent with --cgroup-driver systemd"
                } else {
                    ""
                };
                Err(format!("{text}{hint}"))
            }
        }
    }

    /// Limits a new pod as a whole. If the kernel refuses a value, the pod runs with the limits of its containers.
    async fn limit(&self, pod: &Pod) -> Result<(), RuntimeError> {
        if !self.runtime.simulated() {
            let root = &self.node.cgroup_parent;
            let driver = self.cgroup_driver().await?;
            if let Err(error) = cgroup::limit(root, driver, pod).await.and(cgroup::confine(root, driver, self.for_pods).await) {
                tracing::info!(%error, pod = ?pod.metadata.name, "cannot limit the cgroup of a pod");
            }
        }
        Ok(())
    }

    pub(super) fn target(&self, job: &Job, id: &str, sandbox: &str) -> Target {
        let ip = self.situation(job).pod_ips.first().cloned().unwrap_or_default();
        Target { container_id: id.to_owned(), sandbox: sandbox.to_owned(), ip }
    }

    /// Runs a container's preStop hook, if it has one, for at most `grace`. A failure is an event.
    async fn pre_stop(&self, job: &Job, id: &str, name: &str, grace: Duration) {
        let Some(c) = any_container(&job.pod, name) else { return };
        let Some(handler) = c.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref()) else { return };
        // A container that the runtime has lost cannot be spoken to.
        if grace.is_zero() || !job.seen.running().any(|c| c.id == id) {
            return;
        }
        let sandbox = job.seen.sandbox().map(|s| s.id.clone()).unwrap_or_default();
        let target = self.target(job, id, &sandbox);
        let outcome = tokio::select! {
            outcome = probes::hook(self.runtime.as_ref(), &self.env, &c, handler, &target, grace) => outcome,
            () = self.env.sleep(grace) => Err("it did not end within the grace period".to_owned()),
        };
        if let Err(said) = outcome {
            self.report_failed_hook(job, name, "PreStopHook", &said);
        }
    }

    /// The hook's output goes to the log and not into the event, because it may contain secrets.
    pub(super) fn report_failed_hook(&self, job: &Job, container: &str, hook: &str, output: &str) {
        tracing::info!(pod = %kontiki_control::meta::key(&job.pod.metadata), container, hook, output, "a lifecycle hook failed");
        self.events.about(&job.pod, Some(container), "Warning", &format!("Failed{hook}"), &format!("{hook} failed"));
    }

    async fn stop(&self, job: &Job, id: &str, name: &str, whole: Duration, why: &str, run_hook: bool) -> Result<(), StepError> {
        let message = if why == "Stopping container" { format!("Stopping container {name}") } else { why.to_owned() };
        self.events.about(&job.pod, Some(name), "Normal", "Killing", &message);
        let started = self.env.now_mono();
        if run_hook {
            self.pre_stop(job, id, name, whole).await;
        }
        // The hook counts into the grace, but two seconds are always left for the stop signal.
        let least = whole.min(Duration::from_secs(2));
        let left = whole.saturating_sub(self.env.now_mono().since(started)).max(least);
        self.runtime.stop_container(id, left).await.map_err(|e| failed("FailedKillPod", e))
    }

    async fn prune(&self, containers: Vec<String>, sandboxes: Vec<String>) -> Result<(), StepError> {
        for id in containers {
            self.runtime.remove_container(&id).await.map_err(|e| failed("FailedPrune", e))?;
        }
        for id in sandboxes {
            self.runtime.stop_sandbox(&id).await.map_err(|e| failed("FailedPrune", e))?;
            self.runtime.remove_sandbox(&id).await.map_err(|e| failed("FailedPrune", e))?;
        }
        Ok(())
    }

    async fn unprepare_claims(&self, job: &Job) -> Result<(), StepError> {
        if self.runtime.simulated() {
            return Ok(());
        }
        Box::pin(devices::claims::release(&self.data_dir, job.uid())).await.map_err(|why| {
            self.events.about(&job.pod, None, "Warning", "FailedUnprepareDynamicResources", &why);
            failed("FailedCleanUp", why)
        })
    }

    async fn release(&self, job: &Job) -> Result<(), StepError> {
        if self.runtime.simulated() {
            return Ok(());
        }
        // A pod that the API no longer has comes without a spec, so only its directory shows that it has claims.
        self.unprepare_claims(job).await?;
        let released = async {
            devices::release(&volumes::pod_dir(&self.data_dir, job.uid())).await?;
            volumes::image::unmount(self.runtime.as_ref(), &self.data_dir, job.uid()).await?;
            volumes::release(&self.data_dir, job.uid()).await
        };
        released.await.map_err(|e| {
            self.events.about(&job.pod, None, "Warning", "FailedUnmount", &e.to_string());
            failed("FailedCleanUp", e)
        })
    }

    async fn clean_up(&self, job: &Job) -> Result<(), StepError> {
        let bad = |e: &dyn std::fmt::Display| failed("FailedCleanUp", e);
        for sandbox in &job.seen.sandboxes {
            self.runtime.stop_sandbox(&sandbox.id).await.map_err(|e| bad(&e))?;
            self.runtime.remove_sandbox(&sandbox.id).await.map_err(|e| bad(&e))?;
        }
        for container in job.seen.containers.iter().filter(|c| !c.is_removed()) {
            self.runtime.remove_container(&container.id).await.map_err(|e| bad(&e))?;
        }
        if self.runtime.simulated() {
            return Ok(());
        }
        self.release(job).await?;
        volumes::remove(&self.data_dir, job.uid()).await.map_err(|e| bad(&e))?;
        // The second is where an earlier version of the agent had them.
        for logs in [self.log_dir.clone(), self.data_dir.join("logs")] {
            match tokio::fs::remove_dir_all(container_config::log_directory(&logs, &job.pod)).await {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(bad(&e)),
                _ => {}
            }
        }
        let driver = self.cgroup_driver().await.map_err(|e| bad(&e))?;
        cgroup::remove(&self.node.cgroup_parent, driver, job.uid(), &self.env).await;
        Ok(())
    }
}
