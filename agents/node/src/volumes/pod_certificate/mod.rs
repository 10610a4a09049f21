//! The `podCertificate` source of projected volumes, like the kubelet's pod certificate manager.
//!
//! The agent generates a key, and asks a signer for a certificate with a PodCertificateRequest. It
//! repeats that with a new key at the time that the signer has set. Each set-up or refresh of a
//! pod's volumes takes the next step. Keys are kept in memory and in the volume's tmpfs only, so a
//! restarted agent requests new certificates.
//!
//! - `key`: generates keys.
//! - `request`: creates and reads a PodCertificateRequest.

mod key;
mod request;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use kontiki_base::mutant;
use parking_lot::{Mutex, MutexGuard};

use self::request::{Answer, Credential, Deadlines, PendingRequest};
use crate::api::object_cache::ObjectCache;

/// The delays before each read of a new request. Most signers answer within them, so the pod starts
/// without a `FailedMount` event.
const FIRST_POLL_DELAYS_MS: [u64; 5] = [50, 100, 200, 400, 800];
/// A refresh starts up to this long after `beginRefreshAt`, so that pods that started together do
/// not all ask at once.
const MAX_REFRESH_JITTER_MS: u64 = 5 * 60_000;
/// A refresh that has not succeeded after this time is reported in an event.
const OVERDUE_AFTER_MS: i64 = 10 * 60_000;

/// A warning event for the pod: its reason and its message.
type Warning = (String, String);

/// A source within a pod: the volume's name, and the index among its sources.
pub(super) type SourceId = (String, usize);

/// The certificates of all pods on the node.
#[derive(Default)]
pub struct PodCertificates {
    by_pod_uid: Mutex<BTreeMap<String, PodState>>,
}

#[derive(Default)]
struct PodState {
    sources: BTreeMap<SourceId, Arc<tokio::sync::Mutex<SourceState>>>,
    warnings: Vec<Warning>,
}

impl PodCertificates {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, PodState>> {
        self.by_pod_uid.lock()
    }

    /// Returns the newest credential of a source, after requesting one if that is due. `mounted` is
    /// the PEM in the source's files, which may be from before the agent started.
    ///
    /// # Errors
    /// Fails if no certificate has been issued for the source since the agent started.
    pub(super) async fn get_or_renew(
        &self,
        pod: &Pod,
        id: SourceId,
        source: &PodCertificateProjection,
        mounted: &[u8],
        objects: &ObjectCache,
    ) -> anyhow::Result<Credential> {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let state = Arc::clone(
            self.lock()
                .entry(uid.clone())
                .or_default()
                .sources
                .entry(id)
                .or_default(),
        );
        let mut state = state.lock().await;
        if state.deadlines.is_none() && !mounted.is_empty() {
            state.deadlines = Some(Deadlines::of_mounted(mounted, objects.now().0));
        }
        let result = state.advance(pod, source, objects).await;
        if let Some(warning) = state.new_warning(objects.now().0)
            && let Some(pod_state) = self.lock().get_mut(&uid)
        {
            pod_state.warnings.push(warning);
        }
        if let (Err(error), Some(_)) = (&result, state.deadlines) {
            tracing::info!(
                pod = pod.metadata.name,
                error = %format_args!("{error:#}"),
                "cannot refresh the pod's certificate yet; keeping the current one"
            );
        }
        match &state.credential {
            Some(credential) => Ok(credential.clone()),
            None => Err(result
                .err()
                .unwrap_or_else(|| anyhow!("no certificate is issued yet"))),
        }
    }

    /// Returns the warnings about a pod's certificates since the last call.
    pub fn take_warnings(&self, pod_uid: &str) -> Vec<Warning> {
        let mut pods = self.lock();
        pods.get_mut(pod_uid)
            .map(|pod| std::mem::take(&mut pod.warnings))
            .unwrap_or_default()
    }

    /// Drops the keys of a pod that has terminated.
    pub fn remove_pod(&self, pod_uid: &str) {
        self.lock().remove(pod_uid);
    }
}

#[derive(Default)]
struct SourceState {
    credential: Option<Credential>,
    /// Those of the certificate in the volume, even if an earlier agent process wrote it.
    deadlines: Option<Deadlines>,
    pending: Option<PendingRequest>,
    /// The signer's refusal. It is final: no further request is made.
    refusal: Option<Warning>,
    /// The reason of the latest warning about the current certificate.
    reported: Option<String>,
}

impl SourceState {
    /// Creates a request if one is due, and reads the answer to the pending request.
    async fn advance(
        &mut self,
        pod: &Pod,
        source: &PodCertificateProjection,
        objects: &ObjectCache,
    ) -> anyhow::Result<()> {
        if let Some((_, message)) = &self.refusal {
            bail!("{message}");
        }
        let now = objects.now().0;
        // Mutant M98: a pod's certificate is never renewed.
        let is_current = mutant!(
            "M98",
            self.deadlines.is_some_and(|d| now < d.refresh_at_ms),
            true
        );
        let (pending, delays) = match &mut self.pending {
            Some(pending) => (pending, &[0][..]),
            None if self.credential.is_some() && is_current => return Ok(()),
            slot @ None => {
                let created = PendingRequest::create(pod, source, objects).await?;
                (slot.insert(created), &FIRST_POLL_DELAYS_MS[..])
            }
        };
        let name = pending.name.clone();
        let mut answer = Answer::Pending;
        for &delay in delays {
            objects.env().sleep(Duration::from_millis(delay)).await;
            answer = pending.poll(objects).await?;
            if !matches!(answer, Answer::Pending) {
                self.pending = None;
                break;
            }
        }
        match answer {
            Answer::Issued(credential, mut deadlines) => {
                let jitter = objects.env().random_u64() % MAX_REFRESH_JITTER_MS;
                deadlines.refresh_at_ms += jitter.cast_signed();
                self.credential = Some(credential);
                self.deadlines = Some(deadlines);
                self.reported = None;
                Ok(())
            }
            Answer::Refused { condition, message } => {
                self.refusal = Some((condition, message.clone()));
                bail!(message)
            }
            Answer::Deleted => bail!("PodCertificateRequest {name} was deleted; a new one follows"),
            Answer::Pending => bail!(
                "PodCertificateRequest {name} is not issued yet; check that the signer {} is running",
                source.signer_name
            ),
        }
    }

    /// Returns the most serious problem of the source, unless it has been returned before.
    fn new_warning(&mut self, now: i64) -> Option<Warning> {
        let warning = |reason: &str, message: &str| (reason.to_owned(), message.to_owned());
        let (reason, message) = match (self.deadlines, &self.refusal) {
            (Some(current), _) if now > current.expires_at_ms => {
                warning("CertificateExpired", "PodCertificate expired")
            }
            (_, Some(refusal)) => refusal.clone(),
            (Some(current), _) if now > current.refresh_at_ms + OVERDUE_AFTER_MS => warning(
                "CertificateOverdueForRefresh",
                "PodCertificate refresh overdue",
            ),
            _ => return None,
        };
        let is_new = self.reported.replace(reason.clone()).as_ref() != Some(&reason);
        is_new.then_some((reason, message))
    }
}
