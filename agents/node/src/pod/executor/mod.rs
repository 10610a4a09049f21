//! Executes one lifecycle step of a pod. The executor keeps no pod state: its inputs come with the
//! step, and the result goes back to the sync loop.
//!
//! This module dispatches the steps, and executes those for admission, volumes, sandboxes, stopping
//! and clean-up.
//!
//! - `work`, `error`: the input of a step, and its failure
//! - `image_pull`: pulls a container's images and mounts its image volumes
//! - `container_start`: creates and starts a container
//! - `prune`: removes dead containers and sandboxes
//! - `resize`: resizes a pod in place

mod container_start;
mod error;
mod image_pull;
mod prune;
mod resize;
mod work;

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
pub use error::StepError;
use error::admission_error;
pub(super) use error::step_error;
use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::object::ObjectKey;
use kontiki_model::Kind;
pub use work::PodWork;

use super::container_config::settings::PodSettings;
use super::container_config::{self, resolv_conf, security};
use super::lifecycle::admission;
use super::lifecycle::pod_state::Op;
use super::lifecycle::step::Step;
use crate::context::NodeContext;
use crate::host::paths::pod_dir;
use crate::metrics::{METRICS, timed};
use crate::pod_spec::downward_api::DownwardApiContext;
use crate::pod_spec::ephemeral::find_any_container;
use crate::pod_spec::{resources, spec};
use crate::probes::{self, ProbeTarget};
use crate::runtime::RuntimeError;
use crate::{cgroups, devices, logs, volumes};

fn seconds(grace: i64) -> Duration {
    Duration::from_secs(u64::try_from(grace).unwrap_or(0))
}

/// Returns the key under which a step is tracked while it is in flight.
pub fn op_for_step(step: &Step) -> Option<Op> {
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
        Step::UnprepareClaims | Step::ReleaseResources | Step::CleanUp => Some(Op::CleanUp),
        Step::FailPod(_) => None,
    }
}

impl NodeContext {
    pub async fn execute_step(&self, work: &PodWork, step: Step) -> Result<(), StepError> {
        match step {
            Step::Admit => self.admit(work).await,
            Step::PrepareVolumes => self.prepare_volumes(work).await,
            Step::CreateSandbox {
                attempt,
                dead_sandboxes,
            } => self.create_sandbox(work, attempt, dead_sandboxes).await,
            Step::PullImage { name } => self.pull_images(work, &name).await,
            Step::StartContainer {
                name,
                attempt,
                sandbox_id: sandbox,
            } => self.start_container(work, &name, attempt, &sandbox).await,
            Step::Resize(plan) => self.resize(work, &plan).await,
            Step::PreStop { id, name, grace } => {
                self.run_pre_stop_hook(work, &id, &name, seconds(grace))
                    .await;
                Ok(())
            }
            Step::StopContainer {
                id,
                name,
                grace,
                message: reason,
                run_hook,
                ..
            } => {
                self.stop_container(work, &id, &name, seconds(grace), &reason, run_hook)
                    .await
            }
            Step::StopSandbox { id } => self
                .runtime
                .stop_sandbox(&id)
                .await
                .map_err(|e| step_error("FailedKillPod", e)),
            Step::Prune {
                containers,
                sandboxes,
            } => self.prune(work, containers, sandboxes).await,
            Step::UnprepareClaims => self.unprepare_claims(work).await,
            Step::ReleaseResources => self.release_resources(work).await,
            Step::CleanUp => self.clean_up(work).await,
            Step::FailPod(_) => Ok(()),
        }
    }

    pub(crate) fn downward_api_context(&self, work: &PodWork) -> DownwardApiContext {
        let sandbox_ips = work.observed.latest_sandbox().map_or(&[][..], |s| &s.ips);
        let pod_ips = crate::pod_spec::addresses::pod_ips(&work.pod, sandbox_ips, &self.host_ips);
        // For a container without a limit, the downward API reports the pod-level limit, or else
        // the node's allocatable amount.
        let available =
            |name: &str| match resources::limit_of(spec(&work.pod).resources.as_ref(), name) {
                0 => self.allocatable.get(name),
                limit => limit,
            };
        let allocatable = (
            available("cpu"),
            available("memory"),
            available("ephemeral-storage"),
        );
        DownwardApiContext {
            host_ips: self.host_ips.clone(),
            pod_ips,
            allocatable,
        }
    }

    /// Returns whether admitting the pod requires a query to the API, the runtime or the host. See
    /// [`Step::Admit`].
    pub fn needs_admission_step(&self, pod: &Pod, bypassed_scheduler: bool) -> bool {
        bypassed_scheduler
            || security::requires_apparmor(pod)
            || security::requires_strict_groups(pod)
    }

    async fn admit(&self, work: &PodWork) -> Result<(), StepError> {
        let outcome = self.check_admission(work).await;
        if let Err(e) = &outcome
            && e.is_permanent
        {
            self.events
                .record_pod_event(&work.pod, None, "Warning", &e.reason, &e.message);
        }
        outcome
    }

    async fn check_admission(&self, work: &PodWork) -> Result<(), StepError> {
        let retryable = |e: &dyn std::fmt::Display| step_error("ContainerCreating", e);
        if security::requires_apparmor(&work.pod)
            && !self.runtime.is_simulated()
            && !security::is_apparmor_enabled()
        {
            return Err(admission_error(
                "AppArmor",
                "Cannot enforce AppArmor: AppArmor is not enabled on the host",
            ));
        }
        if security::requires_strict_groups(&work.pod)
            && !self
                .runtime
                .features()
                .await
                .map_err(|e| retryable(&e))?
                .strict_groups
        {
            let detail = "SupplementalGroupsPolicy=Strict is not supported in this node";
            return Err(admission_error(
                "SupplementalGroupsPolicyNotSupported",
                detail,
            ));
        }
        if !work.bypassed_scheduler {
            return Ok(());
        }
        let key = ObjectKey::new("", self.node.node_name.clone());
        let node = self
            .objects
            .get(Kind::Node, &key)
            .await
            .map_err(|e| retryable(&e))?;
        let node = node.and_then(|node| kontiki_model::decode::from_value::<Node>(&node).ok());
        if node.is_none_or(|node| admission::check_affinity_and_taints(&work.pod, &node).is_none())
        {
            return Ok(());
        }
        // A rejection is final, so it must not rest on a cached Node.
        let node = self
            .objects
            .client()
            .get(Kind::Node, &key)
            .await
            .map_err(|e| retryable(&e))?;
        let node: Node = kontiki_model::decode::from_slice(&node.raw).map_err(|e| retryable(&e))?;
        match admission::check_affinity_and_taints(&work.pod, &node) {
            Some(verdict) => Err(StepError {
                is_permanent: true,
                ..step_error(&verdict.reason, verdict.message)
            }),
            None => Ok(()),
        }
    }

    async fn prepare_volumes(&self, work: &PodWork) -> Result<(), StepError> {
        if !self.runtime.needs_volumes() {
            return Ok(());
        }
        let result = volumes::prepare(
            &work.pod,
            &self.root_dir,
            &self.downward_api_context(work),
            &self.objects,
            &self.certificates,
        )
        .await;
        self.report_certificate_warnings(work);
        result.map_err(|e| {
            self.events
                .record_pod_event(&work.pod, None, "Warning", "FailedMount", &e.to_string());
            if e.is_attach_limit_exceeded() && work.observed.sandboxes.is_empty() {
                return admission_error("VolumeAttachmentLimitExceeded", &e.to_string());
            }
            step_error("ContainerCreating", e)
        })?;
        // After an agent restart, the containers of a running pod must not wait for its drivers.
        if work.observed.ready_sandbox().is_some() {
            return Ok(());
        }
        Box::pin(devices::dra::prepare(
            &work.pod,
            &self.root_dir,
            self.objects.client(),
        ))
        .await
        .map_err(|error| {
            self.events.record_pod_event(
                &work.pod,
                None,
                "Warning",
                "FailedPrepareDynamicResources",
                &format!("{error:#}"),
            );
            step_error("ContainerCreating", error)
        })
    }

    /// Refreshes the files of ConfigMap and Secret volumes. On failure, records an event and leaves
    /// the files unchanged.
    pub async fn refresh_volumes(&self, work: &PodWork) {
        if !self.runtime.needs_volumes() {
            return;
        }
        if let Err(e) = volumes::refresh(
            &work.pod,
            &self.root_dir,
            &self.downward_api_context(work),
            &self.objects,
            &self.certificates,
        )
        .await
        {
            self.events
                .record_pod_event(&work.pod, None, "Warning", "FailedMount", &e.to_string());
        }
        self.report_certificate_warnings(work);
    }

    fn report_certificate_warnings(&self, work: &PodWork) {
        for (reason, message) in self.certificates.take_warnings(work.uid()) {
            self.events
                .record_pod_event(&work.pod, None, "Warning", &reason, &message);
        }
    }

    /// Returns the handler of the pod's RuntimeClass, or an empty string for the default handler.
    async fn runtime_handler(&self, pod: &Pod) -> anyhow::Result<String> {
        let Some(class) = spec(pod)
            .runtime_class_name
            .as_deref()
            .filter(|class| !class.is_empty())
        else {
            return Ok(String::new());
        };
        let runtime_class = self
            .objects
            .get(Kind::RuntimeClass, &ObjectKey::new("", class))
            .await?;
        let handler = runtime_class
            .and_then(|runtime_class| runtime_class["handler"].as_str().map(str::to_owned));
        handler.with_context(|| format!("RuntimeClass {class:?} not found"))
    }

    /// Resolves the pod's cgroup, runtime handler and user namespace range.
    pub(crate) async fn pod_settings(&self, work: &PodWork) -> anyhow::Result<PodSettings> {
        let driver = self.cgroup_driver().await?;
        let cgroup = cgroups::pod_cgroup(&self.node.cgroup_parent, driver, &work.pod);
        Ok(PodSettings {
            cgroup,
            runtime_handler: self.runtime_handler(&work.pod).await?,
            userns_base: work.userns_base,
            target_container_id: None,
        })
    }

    async fn create_sandbox(
        &self,
        work: &PodWork,
        attempt: u32,
        dead_sandboxes: Vec<String>,
    ) -> Result<(), StepError> {
        for id in dead_sandboxes {
            self.runtime
                .stop_sandbox(&id)
                .await
                .map_err(|e| step_error("ContainerCreating", e))?;
        }
        let result = self.configure_and_run_sandbox(work, attempt).await;
        result.map_err(|error| {
            let message = format!("Failed to create pod sandbox: {error:#}");
            self.events.record_pod_event(
                &work.pod,
                None,
                "Warning",
                "FailedCreatePodSandBox",
                &message,
            );
            step_error("ContainerCreating", message)
        })
    }

    async fn configure_and_run_sandbox(&self, work: &PodWork, attempt: u32) -> anyhow::Result<()> {
        crate::proxy::check_host_ports(&work.pod, &self.host_ips, self.runtime.is_simulated())
            .await?;
        let settings = self.pod_settings(work).await?;
        if spec(&work.pod).host_users == Some(false) {
            let supported = self
                .runtime
                .features()
                .await?
                .user_namespaces
                .contains(&settings.runtime_handler);
            if !supported {
                let handler = &settings.runtime_handler;
                bail!(
                    "can't set spec.hostUsers: false, RuntimeClass handler {handler:?} does not \
                     support user namespaces"
                );
            }
            if let (None, Err(error)) = (settings.userns_base, &self.userns_pool) {
                bail!("cannot allocate a user namespace: {error:#}; fix it and restart the agent");
            }
            settings.userns_base.context(
                "cannot allocate a user namespace: all ID ranges on this node are in use",
            )?;
        }
        if !self.runtime.is_simulated() {
            self.node.resolv_conf.reload().await?;
        }
        Box::pin(devices::allocate_pod(
            &self.devices,
            &self.root_dir,
            &work.pod,
        ))
        .await?;
        let config = container_config::build_sandbox_config(
            &work.pod,
            attempt,
            &self.log_dir,
            &self.node,
            &settings,
        )?;
        if attempt == 0 {
            for message in security::ignored_field_messages(
                &work.pod,
                self.runtime.is_simulated() || security::is_selinux_enabled(),
            ) {
                self.events
                    .record_pod_event(&work.pod, None, "Normal", "NoEffect", &message);
            }
            for message in resolv_conf::limit_warnings(
                &work.pod,
                (&self.node.cluster_dns, &self.node.cluster_domain),
                &self.node.resolv_conf.latest(),
            ) {
                self.events.record_pod_event(
                    &work.pod,
                    None,
                    "Warning",
                    "DNSConfigForming",
                    &message,
                );
            }
        }
        match self
            .runtime
            .run_sandbox(config, settings.runtime_handler)
            .await
        {
            // If the sandbox already exists, the agent was killed while creating it. The next sync
            // finds it.
            Ok(_) | Err(RuntimeError::AlreadyExists(_)) => {
                Ok(self.apply_cgroup_limits(&work.pod).await?)
            }
            Err(e) => {
                let text = e.to_string();
                // runc reports this when it uses systemd and gets a cgroupfs path.
                let hint = if text.contains("slice:prefix:name") {
                    ": the runtime uses the systemd cgroup driver; start the agent with \
                     --cgroup-driver systemd"
                } else {
                    ""
                };
                Err(anyhow!("{text}{hint}"))
            }
        }
    }

    /// Sets the cgroup limits of a new pod and of the parent of all pods. If the kernel rejects a
    /// value, the pod runs with only its containers' limits.
    async fn apply_cgroup_limits(&self, pod: &Pod) -> Result<(), RuntimeError> {
        if !self.runtime.is_simulated() {
            let root = &self.node.cgroup_parent;
            let driver = self.cgroup_driver().await?;
            let env = self.env.as_ref();
            let (pod_result, elapsed) =
                timed(env, cgroups::set_pod_limits(root, driver, pod)).await;
            METRICS.record_cgroup_change("create", elapsed);
            let (root_result, elapsed) = timed(
                env,
                cgroups::set_root_limits(root, driver, self.root_cgroup_limits),
            )
            .await;
            METRICS.record_cgroup_change("update", elapsed);
            if let Some(limit) = self.policy.pod_max_pids
                && let Err(error) = cgroups::set_pod_pid_limit(root, driver, pod, limit).await
            {
                let message = format!("Cannot apply --pod-max-pids: {error}");
                self.events
                    .record_pod_event(pod, None, "Warning", "FailedPidLimit", &message);
            }
            if let Err(error) = pod_result.and(root_result) {
                tracing::info!(
                    %error,
                    pod = ?pod.metadata.name,
                    "cannot limit the cgroup of a pod"
                );
            }
        }
        Ok(())
    }

    pub(crate) fn probe_target(&self, work: &PodWork, id: &str, sandbox: &str) -> ProbeTarget {
        let ip = self
            .downward_api_context(work)
            .pod_ips
            .first()
            .cloned()
            .unwrap_or_default();
        ProbeTarget {
            container_id: id.to_owned(),
            sandbox_id: sandbox.to_owned(),
            ip,
        }
    }

    /// Runs a container's `preStop` hook, if it has one, for at most `grace`. A failure is recorded
    /// as an event.
    async fn run_pre_stop_hook(&self, work: &PodWork, id: &str, name: &str, grace: Duration) {
        let Some(c) = find_any_container(&work.pod, name) else {
            return;
        };
        let Some(handler) = c.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref()) else {
            return;
        };
        // A hook cannot run in a container that the runtime has lost. A container that this step
        // has just started is not observed yet.
        let observed = work.observed.containers.iter().find(|c| c.id == id);
        if grace.is_zero() || observed.is_some_and(|c| !c.is_running()) {
            return;
        }
        let sandbox = work
            .observed
            .latest_sandbox()
            .map(|s| s.id.clone())
            .unwrap_or_default();
        let target = self.probe_target(work, id, &sandbox);
        let outcome = tokio::select! {
            outcome = probes::run_hook(
                self.runtime.as_ref(),
                &self.env,
                &c,
                handler,
                &target,
                grace,
            ) => outcome,
            () = self.env.sleep(grace) => {
                Err(anyhow!("the hook did not finish within the grace period"))
            }
        };
        if let Err(error) = outcome {
            self.report_failed_hook(work, name, "PreStopHook", &error);
        }
    }

    /// The hook's output goes to the log and not into the event, because it may contain secrets.
    pub(crate) fn report_failed_hook(
        &self,
        work: &PodWork,
        container: &str,
        hook: &str,
        error: &anyhow::Error,
    ) {
        tracing::info!(
            pod = %kontiki_model::meta::key(&work.pod.metadata),
            container,
            hook,
            output = format!("{error:#}"),
            "a lifecycle hook failed"
        );
        self.events.record_pod_event(
            &work.pod,
            Some(container),
            "Warning",
            &format!("Failed{hook}"),
            &format!("{hook} failed"),
        );
    }

    async fn stop_container(
        &self,
        work: &PodWork,
        id: &str,
        name: &str,
        grace: Duration,
        reason: &str,
        run_hook: bool,
    ) -> Result<(), StepError> {
        let message = if reason == "Stopping container" {
            format!("Stopping container {name}")
        } else {
            reason.to_owned()
        };
        self.events
            .record_pod_event(&work.pod, Some(name), "Normal", "Killing", &message);
        let started = self.env.now_mono();
        if run_hook {
            self.run_pre_stop_hook(work, id, name, grace).await;
        }
        // The hook counts against the grace period, but up to two seconds are always left for the
        // stop signal.
        let min_grace = grace.min(Duration::from_secs(2));
        let remaining = grace
            .saturating_sub(self.env.now_mono().since(started))
            .max(min_grace);
        self.runtime
            .stop_container(id, remaining)
            .await
            .map_err(|e| step_error("FailedKillPod", e))
    }

    async fn unprepare_claims(&self, work: &PodWork) -> Result<(), StepError> {
        if self.runtime.is_simulated() {
            return Ok(());
        }
        Box::pin(devices::dra::unprepare(&self.root_dir, work.uid()))
            .await
            .map_err(|error| {
                self.events.record_pod_event(
                    &work.pod,
                    None,
                    "Warning",
                    "FailedUnprepareDynamicResources",
                    &format!("{error:#}"),
                );
                step_error("FailedCleanUp", error)
            })
    }

    async fn release_resources(&self, work: &PodWork) -> Result<(), StepError> {
        if self.runtime.is_simulated() {
            return Ok(());
        }
        self.certificates.remove_pod(work.uid());
        // A pod that was deleted from the API has no spec here, so only its directory shows whether
        // it has ResourceClaims.
        self.unprepare_claims(work).await?;
        let released = async {
            devices::release(&pod_dir(&self.root_dir, work.uid())).await?;
            volumes::image::unmount(self.runtime.as_ref(), &self.root_dir, work.uid()).await?;
            volumes::release(&self.root_dir, work.uid()).await
        };
        released.await.map_err(|e| {
            self.events.record_pod_event(
                &work.pod,
                None,
                "Warning",
                "FailedUnmount",
                &e.to_string(),
            );
            step_error("FailedCleanUp", e)
        })
    }

    async fn clean_up(&self, work: &PodWork) -> Result<(), StepError> {
        let cleanup_error = |e: &dyn std::fmt::Display| step_error("FailedCleanUp", e);
        for sandbox in &work.observed.sandboxes {
            self.runtime
                .stop_sandbox(&sandbox.id)
                .await
                .map_err(|e| cleanup_error(&e))?;
            self.runtime
                .remove_sandbox(&sandbox.id)
                .await
                .map_err(|e| cleanup_error(&e))?;
        }
        for container in work.observed.containers.iter().filter(|c| !c.is_removed()) {
            self.runtime
                .remove_container(&container.id)
                .await
                .map_err(|e| cleanup_error(&e))?;
        }
        if self.runtime.is_simulated() {
            return Ok(());
        }
        self.release_resources(work).await?;
        volumes::remove(&self.root_dir, work.uid())
            .await
            .map_err(|e| cleanup_error(&e))?;
        // The second directory has the logs of containers that 0.1.0 started.
        for log_dir in [self.log_dir.clone(), self.data_dir.join("logs")] {
            match tokio::fs::remove_dir_all(logs::log_directory(&log_dir, &work.pod)).await {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(cleanup_error(&e));
                }
                _ => {}
            }
        }
        let driver = self.cgroup_driver().await.map_err(|e| cleanup_error(&e))?;
        let removal =
            cgroups::remove_pod_cgroup(&self.node.cgroup_parent, driver, work.uid(), &self.env);
        let ((), elapsed) = timed(self.env.as_ref(), removal).await;
        METRICS.record_cgroup_change("destroy", elapsed);
        Ok(())
    }
}
