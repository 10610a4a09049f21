//! Fetches the images of a container: its own, and those that it mounts.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_proto::cri::AuthConfig;

use super::lifecycle::ephemeral::any_container;
use super::lifecycle::spec;
use super::registry_auth::{credentials, servers_of};
use super::runtime::RuntimeError;
use super::volumes::image;
use super::work::{Job, StepError, Workshop, failed};

impl Workshop {
    pub(super) async fn pull(&self, job: &Job, name: &str) -> Result<(), StepError> {
        let Some(c) = any_container(&job.pod, name) else { return Ok(()) };
        let mounted = spec(&job.pod).volumes.iter().flatten().filter(|v| c.volume_mounts.iter().flatten().any(|m| m.name == v.name));
        let wanted: Vec<_> = mounted.filter_map(|volume| Some((volume, volume.image.as_ref()?))).collect();
        for (volume, source) in wanted {
            if self.runtime.simulated() || image::is_mounted(&self.data_dir, &job.pod, volume) {
                continue;
            }
            let reference = source.reference.as_deref().unwrap_or_default();
            self.ensure(job, name, reference, source.pull_policy.as_deref()).await?;
            if let Err(e) = image::mount(self.runtime.as_ref(), &self.data_dir, &job.pod, volume, reference).await {
                let message = format!("image {reference:?} cannot be mounted as volume {:?}: {e}", volume.name);
                self.events.about(&job.pod, Some(name), "Warning", "FailedMount", &message);
                return Err(failed("ImageVolumeMountFailed", message));
            }
        }
        self.ensure(job, name, c.image.as_deref().unwrap_or_default(), c.image_pull_policy.as_deref()).await
    }

    /// Sees that an image is there for the container of this name.
    async fn ensure(&self, job: &Job, name: &str, image: &str, policy: Option<&str>) -> Result<(), StepError> {
        if image.is_empty() || image.contains(char::is_whitespace) || image.contains("//") {
            return Err(failed("InvalidImageName", format!("Failed to apply default image tag {image:?}: couldn't parse image name")));
        }
        let present = self.runtime.image_status(image).await.map_err(|e| failed("ImageInspectError", e))?.is_some();
        let policy = policy.unwrap_or(default_policy(image));
        match (policy, present) {
            ("Never", false) => {
                return Err(failed("ErrImageNeverPull", format!("Container image {image:?} is not present with pull policy of Never")));
            }
            ("Never" | "IfNotPresent", true) => {
                let message = format!("Container image {image:?} already present on machine");
                self.events.about(&job.pod, Some(name), "Normal", "Pulled", &message);
                return Ok(());
            }
            _ => {}
        }
        self.events.about(&job.pod, Some(name), "Normal", "Pulling", &format!("Pulling image {image:?}"));
        let from = self.env.now_mono();
        match self.fetch(job, image).await {
            Ok(()) => {
                let took = self.env.now_mono().since(from);
                self.events.about(&job.pod, Some(name), "Normal", "Pulled", &format!("Successfully pulled image {image:?} in {took:.1?}"));
                Ok(())
            }
            Err(e) => {
                let message = format!("failed to pull image {image:?}: {e}");
                self.events.about(&job.pod, Some(name), "Warning", "Failed", &message);
                Err(StepError { image: image.to_owned(), ..failed("ErrImagePull", message) })
            }
        }
    }

    /// Tries all credentials that fit, one after the other; without any, nobody's.
    async fn fetch(&self, job: &Job, image: &str) -> Result<(), RuntimeError> {
        let all = self.pull_secrets(job, image).await;
        let mut failure = None;
        for auth in all.iter().cloned().map(Some).chain(all.is_empty().then_some(None)) {
            match self.runtime.pull_image(image, auth).await {
                Ok(_) => return Ok(()),
                // Another secret does not bring the runtime back.
                Err(e @ RuntimeError::Unreachable(_)) => return Err(e),
                // The best credentials' failure says most.
                Err(e) => failure = failure.or(Some(e)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// The credentials for an image's registry from the pod's pull secrets.
    async fn pull_secrets(&self, job: &Job, image: &str) -> Vec<AuthConfig> {
        let namespace = job.pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut all = Vec::new();
        // Charts leave empty names behind.
        for reference in spec(&job.pod).image_pull_secrets.iter().flatten().filter(|r| !r.name.is_empty()) {
            match self.objects.get(Kind::Secret, &ObjectKey::new(namespace, &reference.name)).await {
                Ok(Some(secret)) => all.push(servers_of(&secret)),
                // The image may be everybody's, so the pod is not held up; but if it is not, this is why.
                _ => {
                    let message =
                        format!("Unable to retrieve image pull secret {}; attempting to pull the image may not succeed.", reference.name);
                    self.events.about(&job.pod, None, "Warning", "FailedToRetrieveImagePullSecret", &message);
                }
            }
        }
        credentials(&all, image)
    }
}

/// `Always` for images without a tag or tagged `latest`, as the API fills it in.
fn default_policy(image: &str) -> &'static str {
    let last = image.rsplit('/').next().unwrap_or(image);
    let tag = last.split('@').next().and_then(|name| name.split_once(':')).map(|(_, tag)| tag);
    if !last.contains('@') && matches!(tag, None | Some("latest")) { "Always" } else { "IfNotPresent" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policy_follows_the_tag() {
        let table = [
            ("x", "Always"),
            ("x:latest", "Always"),
            ("x:1", "IfNotPresent"),
            ("h:5000/x", "Always"),
            ("h:5000/x:1", "IfNotPresent"),
            ("x@sha256:0", "IfNotPresent"),
        ];
        for (image, policy) in table {
            assert_eq!(default_policy(image), policy, "{image}");
        }
    }
}
