//! In-place pod resize: updates the pod's cgroup, and the resources of its running containers
//! through the runtime.

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Pod;

use super::error::{StepError, step_error};
use super::work::PodWork;
use crate::cgroups;
use crate::context::NodeContext;
use crate::pod::container_config::{linux_resources, sandbox_overhead, sandbox_resources};
use crate::pod::lifecycle::resize::ResizePlan;
use crate::pod_spec::find_container;
use crate::pod_spec::resources::{PodLimits, effective_limit};
use crate::runtime::{label, wire};

impl NodeContext {
    pub(crate) async fn resize(&self, work: &PodWork, plan: &ResizePlan) -> Result<(), StepError> {
        self.apply_resize(&work.pod, plan).await.map_err(|error| {
            self.events.record_pod_event(
                &work.pod,
                None,
                "Warning",
                "ResizeError",
                &format!("Pod resize error: {error:#}"),
            );
            step_error("ResizeError", error)
        })?;
        if let Err(error) = self.report_totals(&work.pod).await {
            let pod = work.pod.metadata.name.as_deref();
            tracing::warn!(pod, %error, "cannot report the totals of a resized pod to the runtime");
        }
        Ok(())
    }

    /// The runtime passes the totals on to its NRI plugins. The resize does not depend on that.
    async fn report_totals(&self, pod: &Pod) -> anyhow::Result<()> {
        let uid = pod.metadata.uid.as_deref();
        let mut sandboxes = self.runtime.list_sandboxes(uid).await?;
        sandboxes.retain(|sandbox| sandbox.state() == wire::PodSandboxState::SandboxReady);
        for sandbox in sandboxes {
            let update = wire::UpdatePodSandboxResourcesRequest {
                pod_sandbox_id: sandbox.id,
                overhead: sandbox_overhead(pod),
                resources: Some(sandbox_resources(pod)),
            };
            self.runtime.update_sandbox_resources(update).await?;
        }
        Ok(())
    }

    async fn apply_resize(&self, pod: &Pod, plan: &ResizePlan) -> anyhow::Result<()> {
        if plan.lowers_memory || plan.containers.iter().any(|c| c.lowers_memory) {
            let stats = self
                .runtime
                .list_stats()
                .await
                .context("cannot read the memory usage of the pod")?;
            check_memory_usage(pod, plan, &stats).context("cannot decrease memory limits")?;
        }
        if self.runtime.is_simulated() {
            return self.update_containers(pod, plan).await;
        }
        let root = &self.node.cgroup_parent;
        let driver = self.cgroup_driver().await?;
        if !plan.containers.is_empty() {
            cgroups::lift_pod_limits(root, driver, pod).await?;
        }
        let updated = self.update_containers(pod, plan).await;
        // Restore the limits even after a failed update: the pod must not be left unlimited.
        let limited = cgroups::set_pod_limits(root, driver, pod).await;
        updated?;
        Ok(limited?)
    }

    async fn update_containers(&self, pod: &Pod, plan: &ResizePlan) -> anyhow::Result<()> {
        for resize in &plan.containers {
            let Some(c) = find_container(pod, &resize.name) else {
                continue;
            };
            let mut resources = linux_resources(pod, c, &self.node);
            if resources.cpu_quota == 0 {
                // 0 would leave the old limit in place.
                resources.cpu_quota = -1;
            }
            self.runtime
                .update_resources(&resize.id, resources)
                .await
                .with_context(|| format!("cannot resize container {}", c.name))?;
        }
        Ok(())
    }
}

/// Rejects memory limits below the current usage, because the kernel would OOM-kill a container
/// immediately.
fn check_memory_usage(
    pod: &Pod,
    plan: &ResizePlan,
    stats: &[wire::ContainerStats],
) -> anyhow::Result<()> {
    let usage = |s: &wire::ContainerStats| {
        i64::try_from(s.memory.as_ref()?.working_set_bytes.as_ref()?.value).ok()
    };
    let check = |subject: &str, limit: i64, used: i64| {
        if limit > 0 && used >= limit {
            bail!(
                "attempting to set {subject} memory limit ({limit}) below current usage ({used})"
            );
        }
        Ok(())
    };
    if plan.lowers_memory {
        let pod_stats = stats.iter().filter(|s| {
            s.attributes
                .as_ref()
                .is_some_and(|a| a.labels.get(label::POD_UID) == pod.metadata.uid.as_ref())
        });
        check(
            "pod",
            PodLimits::of(pod).memory_bytes,
            pod_stats.filter_map(usage).sum(),
        )?;
    }
    for c in plan.containers.iter().filter(|c| c.lowers_memory) {
        let used = stats
            .iter()
            .find(|s| s.attributes.as_ref().is_some_and(|a| a.id == c.id))
            .and_then(usage);
        let used = used.with_context(|| {
            format!(
                "the runtime reports no memory usage for container {:?}",
                c.name
            )
        })?;
        check(
            &format!("container {:?}", c.name),
            effective_limit(Some(&c.target.container), Some(&c.target.pod), "memory"),
            used,
        )?;
    }
    Ok(())
}
