//! The step that pulls a container's image, and pulls and mounts its image volumes.

use super::error::{StepError, step_error};
use super::work::PodWork;
use crate::context::NodeContext;
use crate::images::pull::ImagePuller;
use crate::pod::container_config::build_sandbox_config;
use crate::pod_spec::ephemeral::find_any_container;
use crate::pod_spec::spec;
use crate::runtime::PullTarget;
use crate::volumes::image;

impl NodeContext {
    pub(super) async fn pull_images(&self, work: &PodWork, name: &str) -> Result<(), StepError> {
        let Some(c) = find_any_container(&work.pod, name) else {
            return Ok(());
        };
        let is_abandoned = || work.pull_interest.strong_count() == 0;
        let target = self.pull_target(work).await;
        let target = target.map_err(|e| step_error("CreateContainerConfigError", e))?;
        let puller = self.image_puller(&target, &is_abandoned);
        let mounted = spec(&work.pod)
            .volumes
            .iter()
            .flatten()
            .filter(|v| c.volume_mounts.iter().flatten().any(|m| m.name == v.name));
        let image_volumes: Vec<_> = mounted
            .filter_map(|volume| Some((volume, volume.image.as_ref()?)))
            .collect();
        for (volume, source) in image_volumes {
            if self.runtime.is_simulated()
                || image::is_mounted(&self.root_dir, &work.pod, volume)
                    .await
                    .map_err(|e| step_error("ImageVolumeMountFailed", e))?
            {
                continue;
            }
            let reference = source.reference.as_deref().unwrap_or_default();
            puller
                .ensure_image(&work.pod, name, reference, source.pull_policy.as_deref())
                .await?;
            if let Err(e) = image::mount(
                self.runtime.as_ref(),
                &self.root_dir,
                &work.pod,
                volume,
                reference,
            )
            .await
            {
                let message = format!(
                    "cannot mount image {reference:?} as volume {:?}: {e}",
                    volume.name
                );
                self.events.record_pod_event(
                    &work.pod,
                    Some(name),
                    "Warning",
                    "FailedMount",
                    &message,
                );
                return Err(step_error("ImageVolumeMountFailed", message));
            }
        }
        puller
            .ensure_image(
                &work.pod,
                name,
                c.image.as_deref().unwrap_or_default(),
                c.image_pull_policy.as_deref(),
            )
            .await
            .map_err(StepError::from)
    }

    /// An invalid sandbox configuration is left out. The start of the container reports it.
    async fn pull_target(&self, work: &PodWork) -> anyhow::Result<Box<PullTarget>> {
        let settings = self.pod_settings(work).await?;
        let sandbox = work.observed.latest_sandbox().and_then(|sandbox| {
            let attempt = sandbox.attempt;
            build_sandbox_config(&work.pod, attempt, &self.log_dir, &self.node, &settings).ok()
        });
        Ok(Box::new(PullTarget {
            runtime_handler: settings.runtime_handler,
            sandbox,
        }))
    }

    fn image_puller<'a>(
        &'a self,
        target: &'a PullTarget,
        is_abandoned: &'a (dyn Fn() -> bool + Sync),
    ) -> ImagePuller<'a> {
        ImagePuller {
            runtime: self.runtime.as_ref(),
            env: self.env.as_ref(),
            objects: &self.objects,
            events: &self.events,
            pull_records: &self.pull_records,
            limiter: &self.pull_limiter,
            node_credentials: &self.node_credentials,
            target,
            is_abandoned,
        }
    }
}
