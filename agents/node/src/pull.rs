//! Fetches the images of a container: its own, and those that it mounts.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_proto::cri::{AuthConfig, Image};

use super::lifecycle::ephemeral::any_container;
use super::lifecycle::spec;
use super::pull_records::{Outcome, SecretProof};
use super::registry_auth::{credentials, servers_of};
use super::runtime::RuntimeError;
use super::volumes::image;
use super::work::{Job, StepError, Workshop, failed};

/// Credentials for a registry, and the secret that they come from.
type Credentials = (AuthConfig, SecretProof);

impl Workshop {
    pub(super) async fn pull(&self, job: &Job, name: &str) -> Result<(), StepError> {
        let Some(c) = any_container(&job.pod, name) else { return Ok(()) };
        let mounted = spec(&job.pod).volumes.iter().flatten().filter(|v| c.volume_mounts.iter().flatten().any(|m| m.name == v.name));
        let wanted: Vec<_> = mounted.filter_map(|volume| Some((volume, volume.image.as_ref()?))).collect();
        for (volume, source) in wanted {
            if self.runtime.simulated()
                || image::is_mounted(&self.data_dir, &job.pod, volume).await.map_err(|e| failed("ImageVolumeMountFailed", e))?
            {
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
        let refuse = |event: &str, reason: &'static str, message: String| {
            self.events.about(&job.pod, Some(name), "Warning", event, &message);
            self.events.about(&job.pod, Some(name), "Warning", "Failed", &format!("Error: {reason}"));
            failed(reason, message)
        };
        let cannot_inspect =
            |why: String| refuse("InspectFailed", "ImageInspectError", format!("Failed to inspect image {image:?}: {why}"));
        if !is_image_reference(image) {
            let message = format!("Failed to apply default image tag {image:?}: couldn't parse image name");
            return Err(refuse("InspectFailed", "InvalidImageName", message));
        }
        let present = self.runtime.image_status(image).await.map_err(|e| cannot_inspect(e.to_string()))?;
        let policy = policy.unwrap_or(default_policy(image));
        let usable = match present.as_ref().filter(|_| policy != "Always") {
            Some(present) => self.may_use(job, image, present).await.map_err(cannot_inspect)?,
            None => false,
        };
        match (policy, usable) {
            ("Never", false) => {
                let message = format!("Container image {image:?} is not present with pull policy of Never");
                return Err(refuse("ErrImageNeverPull", "ErrImageNeverPull", message));
            }
            ("Never" | "IfNotPresent", true) => {
                let message = format!("Container image {image:?} already present on machine and can be accessed by the pod");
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

    /// Whether the pod may use an image that is on the node. Its secrets are fetched only if the image is restricted.
    async fn may_use(&self, job: &Job, name: &str, image: &Image) -> Result<bool, String> {
        if self.pull_records.allows(name, image, &[]).await? {
            return Ok(true);
        }
        let proofs: Vec<SecretProof> = self.pull_secrets(job, name).await.into_iter().map(|(_, proof)| proof).collect();
        self.pull_records.allows(name, image, &proofs).await
    }

    /// Pulls an image, and records with which credentials.
    async fn fetch(&self, job: &Job, image: &str) -> Result<(), String> {
        let all = self.pull_secrets(job, image).await;
        let has_secrets = !all.is_empty();
        if has_secrets {
            self.pull_records.begin(self.runtime.as_ref(), image).await?;
        }
        let pulled = self.try_credentials(image, all).await;
        let outcome = pulled.as_ref().unwrap_or(&Outcome::Failed);
        let recorded = self.pull_records.finish(self.runtime.as_ref(), image, has_secrets, outcome).await;
        pulled.map_err(|e| e.to_string()).and(recorded)
    }

    /// Tries all credentials that fit, one after the other; without any, nobody's.
    async fn try_credentials(&self, image: &str, all: Vec<Credentials>) -> Result<Outcome, RuntimeError> {
        let mut failure = None;
        for (auth, proof) in all {
            match self.runtime.pull_image(image, Some(auth)).await {
                Ok(_) => return Ok(Outcome::WithSecret(proof)),
                // Another secret does not bring the runtime back.
                Err(e @ RuntimeError::Unreachable(_)) => return Err(e),
                // The best credentials' failure says most.
                Err(e) => failure = failure.or(Some(e)),
            }
        }
        match failure {
            Some(error) => Err(error),
            None => self.runtime.pull_image(image, None).await.map(|_| Outcome::Anonymous),
        }
    }

    /// The credentials for an image's registry from the pod's pull secrets.
    async fn pull_secrets(&self, job: &Job, image: &str) -> Vec<Credentials> {
        let namespace = job.pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut all = Vec::new();
        // Charts leave empty names behind.
        for reference in spec(&job.pod).image_pull_secrets.iter().flatten().filter(|r| !r.name.is_empty()) {
            match self.objects.get(Kind::Secret, &ObjectKey::new(namespace, &reference.name)).await {
                Ok(Some(secret)) => all.push(secret),
                // The image may be everybody's, so the pod is not held up; but if it is not, this is why.
                _ => {
                    let message =
                        format!("Unable to retrieve image pull secret {}; attempting to pull the image may not succeed.", reference.name);
                    self.events.about(&job.pod, None, "Warning", "FailedToRetrieveImagePullSecret", &message);
                }
            }
        }
        let servers: Vec<_> = all.iter().map(|secret| servers_of(secret)).collect();
        let with_proof = |auth: AuthConfig| {
            let source = servers.chunks(1).position(|of_one| credentials(of_one, image).contains(&auth))?;
            let proof = SecretProof::new(&all[source], &auth);
            Some((auth, proof))
        };
        credentials(&servers, image).into_iter().filter_map(with_proof).collect()
    }
}

/// `Always` for images without a tag or tagged `latest`, as the API fills it in.
fn default_policy(image: &str) -> &'static str {
    let last = image.rsplit('/').next().unwrap_or(image);
    let tag = last.split('@').next().and_then(|name| name.split_once(':')).map(|(_, tag)| tag);
    if !last.contains('@') && matches!(tag, None | Some("latest")) { "Always" } else { "IfNotPresent" }
}

/// Whether the text has the form `[registry/]repository[:tag][@digest]`. The runtime judges the registry and the digest.
fn is_image_reference(image: &str) -> bool {
    let is_registry = |part: &str| part.contains(['.', ':']) || part.contains(char::is_uppercase);
    let is_word = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let name = image.split_once('@').map_or(image, |(name, _digest)| name);
    let path = name.split_once('/').filter(|(first, _)| is_registry(first)).map_or(name, |(_, path)| path);
    let (repository, tag) = path.split_once(':').unwrap_or((path, "latest"));
    !image.contains(char::is_whitespace) && is_word(tag) && repository.split('/').all(is_word) && !repository.contains(char::is_uppercase)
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

    #[test]
    fn malformed_image_references_are_recognized() {
        for good in ["nginx", "library/nginx:V1.2_3-a", "Host:5000/a/b@sha256:00", "[::1]:5000/a:1", "localhost/a", "sha256:00"] {
            assert!(is_image_reference(good), "{good}");
        }
        for bad in ["", "Nginx", "a:::x", "a:", "a b", "a//b", "https://example.com/a", "example.com/${IMAGE}"] {
            assert!(!is_image_reference(bad), "{bad}");
        }
    }
}
