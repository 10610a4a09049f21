//! Pulls an image for a pod according to the pull policy (the kubelet's image manager).

use std::num::NonZeroU16;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_model::Kind;
use kontiki_proto::cri::{AuthConfig, Image};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::credential_provider::AccountCredentials;
use super::node_credentials::NodeCredentials;
use super::pull_records::{PullOutcome, PullRecords, SecretFingerprint};
use super::reference;
use super::registry_auth::{matching_credentials, parse_docker_config};
use crate::api::events::NodeEventRecorder;
use crate::api::object_cache::ObjectCache;
use crate::pod_spec::spec;
use crate::runtime::{PodRuntime, PullTarget, RuntimeError};

/// Interval at which a pull checks that its pod still needs it, so that a stalled pull does not
/// hold up others. It is long, because the pod's replacement often needs the same image.
const ABANDON_CHECK_INTERVAL: Duration = Duration::from_secs(1_800);
const ABANDONED: &str = "the pod no longer needs this pull";

/// Registry credentials and the Secret that they come from.
type Credentials = (AuthConfig, SecretFingerprint);

/// The reason why a pod cannot use an image.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ImageError {
    /// The reason of the container's waiting state, such as `ErrImagePull`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// The image, if a pull of it was attempted.
    pub(crate) failed_pull: Option<String>,
}

/// Limits the number of concurrent pulls. Waiting pulls start in the order of their arrival.
pub(crate) struct PullLimiter(Option<Semaphore>);

impl PullLimiter {
    pub(crate) fn new(limit: Option<NonZeroU16>) -> Self {
        Self(limit.map(|limit| Semaphore::new(limit.get().into())))
    }

    async fn acquire(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.0.as_ref()?.acquire().await.ok()
    }
}

/// Pulls images, and records its progress as events of the pod.
pub(crate) struct ImagePuller<'a> {
    pub(crate) runtime: &'a dyn PodRuntime,
    pub(crate) env: &'a dyn Env,
    pub(crate) objects: &'a ObjectCache,
    pub(crate) events: &'a NodeEventRecorder,
    pub(crate) pull_records: &'a PullRecords,
    pub(crate) limiter: &'a PullLimiter,
    pub(crate) node_credentials: &'a NodeCredentials,
    pub(crate) target: &'a PullTarget,
    /// Returns whether the pod is terminating or has changed its images.
    pub(crate) is_abandoned: &'a (dyn Fn() -> bool + Sync),
}

impl ImagePuller<'_> {
    /// Ensures that `image` is present and usable for the container `name`, and pulls it if
    /// necessary.
    pub(crate) async fn ensure_image(
        &self,
        pod: &Pod,
        name: &str,
        image: &str,
        policy: Option<&str>,
    ) -> Result<(), ImageError> {
        let fail = |event: &str, reason: &'static str, message: String| {
            self.events
                .record_pod_event(pod, Some(name), "Warning", event, &message);
            self.events.record_pod_event(
                pod,
                Some(name),
                "Warning",
                "Failed",
                &format!("Error: {reason}"),
            );
            ImageError {
                reason,
                message,
                failed_pull: None,
            }
        };
        let cannot_inspect = |error: anyhow::Error| {
            fail(
                "InspectFailed",
                "ImageInspectError",
                format!("Failed to inspect image {image:?}: {error:#}"),
            )
        };
        if !reference::is_valid(image) {
            let message =
                format!("Failed to apply default image tag {image:?}: couldn't parse image name");
            return Err(fail("InspectFailed", "InvalidImageName", message));
        }
        let present = self
            .runtime
            .image_status_for(image, &self.target.runtime_handler)
            .await
            .map_err(|e| cannot_inspect(e.into()))?;
        let policy = policy.unwrap_or(reference::default_pull_policy(image));
        let usable = match present.as_ref().filter(|_| policy != "Always") {
            Some(present) => self
                .may_use_cached_image(pod, image, present)
                .await
                .map_err(cannot_inspect)?,
            None => false,
        };
        match (policy, usable) {
            ("Never", false) => {
                let message =
                    format!("Container image {image:?} is not present with pull policy of Never");
                return Err(fail("ErrImageNeverPull", "ErrImageNeverPull", message));
            }
            ("Never" | "IfNotPresent", true) => {
                let message = format!(
                    "Container image {image:?} already present on machine and can be accessed by \
                     the pod"
                );
                self.events
                    .record_pod_event(pod, Some(name), "Normal", "Pulled", &message);
                return Ok(());
            }
            _ => {}
        }
        self.events.record_pod_event(
            pod,
            Some(name),
            "Normal",
            "Pulling",
            &format!("Pulling image {image:?}"),
        );
        let started_at = self.env.now_mono();
        match self.pull_and_record(pod, image).await {
            Ok(()) => {
                let elapsed = self.env.now_mono().since(started_at);
                self.events.record_pod_event(
                    pod,
                    Some(name),
                    "Normal",
                    "Pulled",
                    &format!("Successfully pulled image {image:?} in {elapsed:.1?}"),
                );
                Ok(())
            }
            Err(e) => {
                let message = format!("failed to pull image {image:?}: {e:#}");
                self.events
                    .record_pod_event(pod, Some(name), "Warning", "Failed", &message);
                Err(ImageError {
                    reason: "ErrImagePull",
                    message,
                    failed_pull: Some(image.to_owned()),
                })
            }
        }
    }

    /// Returns whether the pod may use an image that is already on the node. Fetches the pod's pull
    /// secrets only if the image is restricted.
    async fn may_use_cached_image(
        &self,
        pod: &Pod,
        name: &str,
        image: &Image,
    ) -> anyhow::Result<bool> {
        if self.pull_records.allows(name, image, &[]).await? {
            return Ok(true);
        }
        let proofs: Vec<SecretFingerprint> = self
            .pull_credentials(pod, name)
            .await
            .into_iter()
            .map(|(_, proof)| proof)
            .collect();
        if self.pull_records.allows(name, image, &proofs).await? {
            return Ok(true);
        }
        let provided = self.account_credentials(pod, name).await.into_iter();
        let proofs = Vec::from_iter(provided.filter_map(|(_, proof)| proof));
        self.pull_records.allows(name, image, &proofs).await
    }

    /// Asks the providers that take the token of the pod's service account.
    async fn account_credentials(&self, pod: &Pod, image: &str) -> Vec<AccountCredentials> {
        let lookup = self
            .node_credentials
            .lookup_for_pod(image, pod, self.objects);
        let (credentials, errors) = Box::pin(lookup).await;
        self.report_credential_errors(pod, image, errors);
        credentials
    }

    /// The image may be public, so these errors do not stop the pull.
    fn report_credential_errors(&self, pod: &Pod, image: &str, errors: Vec<anyhow::Error>) {
        for error in errors {
            let message = format!("Unable to get credentials for image {image:?}: {error:#}");
            let reason = "FailedToRetrieveImageCredentials";
            self.events
                .record_pod_event(pod, None, "Warning", reason, &message);
        }
    }

    /// Pulls an image and records which credentials were used.
    async fn pull_and_record(&self, pod: &Pod, image: &str) -> anyhow::Result<()> {
        let credentials = self.pull_credentials(pod, image).await;
        let mut has_secrets = !credentials.is_empty();
        let with_secret = |(auth, proof)| (auth, PullOutcome::WithSecret(proof));
        let mut candidates = Vec::from_iter(credentials.into_iter().map(with_secret));
        for (auth, proof) in self.account_credentials(pod, image).await {
            has_secrets |= proof.is_some();
            candidates.push((
                auth,
                proof.map_or(PullOutcome::Anonymous, PullOutcome::WithSecret),
            ));
        }
        let (node_credentials, errors) = self.node_credentials.lookup(image, self.env).await;
        self.report_credential_errors(pod, image, errors);
        // Every pod has the node's credentials, so the image is as accessible as a public one.
        candidates.extend(
            node_credentials
                .into_iter()
                .map(|auth| (auth, PullOutcome::Anonymous)),
        );
        // Only now, so that a credential provider that hangs does not hold up other pulls.
        let _permit = self.limiter.acquire().await;
        anyhow::ensure!(!(self.is_abandoned)(), ABANDONED);
        if has_secrets {
            self.pull_records.begin(self.runtime, image).await?;
        }
        let pulled = tokio::select! {
            biased;
            pulled = self.try_credentials(image, candidates) => pulled,
            error = self.wait_until_abandoned() => Err(error),
        };
        let outcome = pulled.as_ref().unwrap_or(&PullOutcome::Failed);
        let recorded = self
            .pull_records
            .finish(self.runtime, image, has_secrets, outcome)
            .await;
        pulled?;
        recorded
    }

    async fn wait_until_abandoned(&self) -> RuntimeError {
        loop {
            self.env.sleep(ABANDON_CHECK_INTERVAL).await;
            if (self.is_abandoned)() {
                return RuntimeError::Timeout(ABANDONED.into());
            }
        }
    }

    /// Tries each credential in order. Pulls anonymously if there are none.
    async fn try_credentials(
        &self,
        image: &str,
        candidates: Vec<(AuthConfig, PullOutcome)>,
    ) -> Result<PullOutcome, RuntimeError> {
        let mut first_error = None;
        for (auth, outcome) in candidates {
            match self
                .runtime
                .pull_image(image, Some(auth), Some(self.target))
                .await
            {
                Ok(_) => return Ok(outcome),
                // Other credentials cannot help while the runtime is down.
                Err(e @ RuntimeError::Unreachable(_)) => return Err(e),
                // Keep the first error: it belongs to the best-matching credentials.
                Err(e) => first_error = first_error.or(Some(e)),
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => self
                .runtime
                .pull_image(image, None, Some(self.target))
                .await
                .map(|_| PullOutcome::Anonymous),
        }
    }

    /// Returns the credentials in the pod's `imagePullSecrets` that match `image`.
    async fn pull_credentials(&self, pod: &Pod, image: &str) -> Vec<Credentials> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut secrets = Vec::new();
        // Helm charts often leave entries with empty names.
        for reference in spec(pod)
            .image_pull_secrets
            .iter()
            .flatten()
            .filter(|r| !r.name.is_empty())
        {
            match self
                .objects
                .get(Kind::Secret, &ObjectKey::new(namespace, &reference.name))
                .await
            {
                Ok(Some(secret)) => secrets.push(secret),
                // The image may be public, so the pull goes ahead. If it fails, this event explains
                // why.
                _ => {
                    let message = format!(
                        "Unable to retrieve image pull secret {}; attempting to pull the image \
                         may not succeed.",
                        reference.name
                    );
                    self.events.record_pod_event(
                        pod,
                        None,
                        "Warning",
                        "FailedToRetrieveImagePullSecret",
                        &message,
                    );
                }
            }
        }
        let auths: Vec<_> = secrets
            .iter()
            .map(|secret| parse_docker_config(secret))
            .collect();
        let with_proof = |auth: AuthConfig| {
            let source = auths.chunks(1).position(|secret_auths| {
                matching_credentials(secret_auths, image).contains(&auth)
            })?;
            let proof = SecretFingerprint::new(&secrets[source], &auth);
            Some((auth, proof))
        };
        matching_credentials(&auths, image)
            .into_iter()
            .filter_map(with_proof)
            .collect()
    }
}
