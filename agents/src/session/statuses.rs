//! Writes the pod statuses that a node reports, each at its own revision. A status that is already
//! stored is not written. A pod that has finished terminating on its node is then deleted, with its
//! UID as a precondition.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use kontiki_proto::node::{PodStatus, PodStatusBatch};
use serde_json::Value;

use super::status_patch::ReportedStatus;
use crate::fair_limit::FairLimit;
use crate::informer::Caches;

/// Maximum number of concurrent status updates or deletions for one node.
const MAX_WRITES_PER_NODE: usize = 32;

/// Maximum number of concurrent writes by all sessions of a server. They share a connection and a
/// pool of in-flight requests with the controllers.
const MAX_WRITES_PER_SERVER: usize = 256;

/// Bounds the concurrent writes of all sessions. A webhook that holds up those of one namespace
/// leaves a share to the others.
pub(super) struct WriteLimit(FairLimit<String>);

impl WriteLimit {
    pub(super) fn new() -> Self {
        Self(FairLimit::new(MAX_WRITES_PER_SERVER))
    }

    async fn run<T>(&self, namespace: &str, write: impl Future<Output = T>) -> T {
        self.0.run(namespace.to_owned(), write).await
    }
}

#[derive(serde::Deserialize)]
struct StatusOnly {
    #[serde(default)]
    status: Value,
}

struct StatusWrite {
    uid: String,
    key: ObjectKey,
    patch: Value,
}

/// Writes a batch of statuses, and returns the UIDs of the pods whose status the agent must resend.
/// After an error the agent resends the whole batch, and the statuses that are already stored are
/// skipped.
pub(super) async fn write_batch(
    caches: &Caches,
    client: &Client,
    limit: &WriteLimit,
    node: &str,
    batch: &PodStatusBatch,
) -> Result<Vec<String>, ApiError> {
    let statuses = &batch.statuses;
    caches.metrics.pod_statuses.inc_by(statuses.len() as u64);
    let statuses: Vec<&PodStatus> = statuses
        .iter()
        .filter(|status| has_pod_identity(node, status))
        .collect();
    let writes: Vec<StatusWrite> = statuses
        .iter()
        .filter_map(|s| prepare_write(caches, node, s))
        .collect();
    let mut failures = Failures::default();
    for chunk in writes.chunks(MAX_WRITES_PER_NODE) {
        let results = join_all(chunk.iter().map(|w| {
            limit.run(
                &w.key.namespace,
                client.patch(Kind::Pod, &w.key, "status", PatchType::Strategic, &w.patch),
            )
        }))
        .await;
        for (write, outcome) in chunk.iter().zip(results) {
            failures.record(&write.uid, outcome)?;
        }
    }
    // As in the kubelet, a pod is not deleted while its terminal phase waits to be written.
    let mut finished = statuses.clone();
    finished.retain(|status| status.finished_deleting && !failures.contains(&status.uid));
    for chunk in finished.chunks(MAX_WRITES_PER_NODE) {
        let removed = join_all(
            chunk
                .iter()
                .map(|status| limit.run(&status.namespace, delete_pod(client, status))),
        )
        .await;
        for (status, outcome) in chunk.iter().zip(removed) {
            failures.record(&status.uid, outcome)?;
        }
    }
    let Failures { mut failed, denied } = failures;
    if let Some(error) = denied.values().next() {
        let pods = denied.len();
        tracing::warn!(node, pods, %error, "the API server denied a pod status or deletion");
    }
    for status in statuses {
        if denied.contains_key(&status.uid) && pod_exists(caches, client, status).await? {
            failed.insert(status.uid.clone());
        }
    }
    Ok(failed.into_iter().collect())
}

/// The pods whose write has failed, by UID. They do not fail the batch, because admission may
/// accept the statuses of the other pods.
#[derive(Default)]
struct Failures {
    /// An admission webhook is unavailable.
    failed: BTreeSet<String>,
    /// Admission or validation has denied the write.
    denied: BTreeMap<String, ApiError>,
}

impl Failures {
    /// Records the outcome of a write. Returns the error if it concerns more than this pod.
    fn record<T>(&mut self, uid: &str, outcome: Result<T, ApiError>) -> Result<(), ApiError> {
        let Err(error) = outcome else { return Ok(()) };
        match error.code {
            Code::NotFound | Code::Conflict | Code::FailedPrecondition => {
                tracing::debug!(uid, %error, "dropping the status of a deleted or replaced pod");
            }
            // The patch names the pod's UID, which is immutable: the pod has been replaced.
            Code::Invalid if error.invalid_fields.iter().any(|f| f == "metadata.uid") => {}
            // NodeRestriction runs before the UID is compared. A pod never leaves its node, so the
            // name now belongs to a replacement. As in Kubernetes, this error has only a message.
            Code::Forbidden if error.message.contains("spec.nodeName set to itself") => {}
            Code::Invalid | Code::Forbidden | Code::TooLarge | Code::BadRequest => {
                self.denied.insert(uid.to_owned(), error);
            }
            Code::Internal => {
                tracing::debug!(uid, %error, "pod status write failed temporarily");
                self.failed.insert(uid.to_owned());
            }
            _ => return Err(error),
        }
        Ok(())
    }

    fn contains(&self, uid: &str) -> bool {
        self.failed.contains(uid) || self.denied.contains_key(uid)
    }
}

/// A session lists its pods from the API server, so an agent can know a pod before the cache does.
async fn pod_exists(
    caches: &Caches,
    client: &Client,
    status: &PodStatus,
) -> Result<bool, ApiError> {
    let key = ObjectKey::new(status.namespace.clone(), status.name.clone());
    let cached_uid = caches
        .state()
        .pods
        .packed(&key)
        .map(|pod| meta::uid(&pod.metadata));
    if cached_uid.is_some_and(|uid| uid.0 == status.uid) {
        return Ok(true);
    }
    match client.get(Kind::Pod, &key).await {
        // A node may read only its own pods.
        Err(e) if matches!(e.code, Code::NotFound | Code::Forbidden) => Ok(false),
        pod => Ok(pod?.parse::<Value>()?["metadata"]["uid"] == status.uid),
    }
}

/// Returns whether a status identifies one pod. The API reads an empty UID as "no precondition",
/// which would match any pod of that name.
fn has_pod_identity(node: &str, status: &PodStatus) -> bool {
    let complete = [&status.namespace, &status.name, &status.uid]
        .iter()
        .all(|part| !part.is_empty());
    if !complete {
        tracing::warn!(
            node,
            namespace = status.namespace,
            name = status.name,
            "dropping a pod status that lacks a namespace, name or UID"
        );
    }
    complete
}

/// Builds the write for a status. Returns `None` if the status cannot be decoded, or is already
/// stored.
fn prepare_write(caches: &Caches, node: &str, status: &PodStatus) -> Option<StatusWrite> {
    let key = ObjectKey::new(status.namespace.clone(), status.name.clone());
    let reported = match ReportedStatus::parse(&status.status_json) {
        Ok(reported) => reported,
        Err(error) => {
            tracing::warn!(node, pod = %key, %error, "cannot decode pod status; dropping it");
            return None;
        }
    };
    if let Some(pod) = caches.state().pods.packed(&key) {
        let is_stored = || {
            serde_json::from_slice::<StatusOnly>(&pod.json())
                .is_ok_and(|pod| reported.is_stored_in(&pod.status))
        };
        // A cached pod with another UID can be the earlier one, so the API server decides.
        if meta::uid(&pod.metadata).0 == status.uid && is_stored() {
            return None;
        }
    }
    Some(StatusWrite {
        uid: status.uid.clone(),
        patch: reported.into_patch(&status.uid),
        key,
    })
}

/// Deletes a terminated pod. NodeRestriction refuses a pod that is bound to another node.
async fn delete_pod(client: &Client, status: &PodStatus) -> Result<(), ApiError> {
    let key = ObjectKey::new(status.namespace.clone(), status.name.clone());
    let options = DeleteOptions {
        uid: Some(Uid(status.uid.clone())),
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    client.delete(Kind::Pod, &key, &options).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_limit_holds_back_writes_beyond_it() {
        use futures::FutureExt as _;
        let limit = WriteLimit::new();
        let mut slow: Vec<_> = (0..MAX_WRITES_PER_SERVER)
            .map(|_| Box::pin(limit.run("a", std::future::pending::<()>())))
            .collect();
        slow.iter_mut()
            .for_each(|write| assert_eq!(write.now_or_never(), None));
        assert_eq!(limit.run("a", async {}).now_or_never(), None);
        assert_eq!(limit.run("b", async {}).now_or_never(), Some(()));
        slow.clear();
        assert_eq!(limit.run("a", async {}).now_or_never(), Some(()));
    }

    #[test]
    fn write_to_a_pod_that_was_replaced_on_another_node_is_no_failure() {
        let is_failure = |message: &str| {
            let mut failures = Failures::default();
            let error = ApiError::new("write", Code::Forbidden, message);
            failures.record::<()>("uid", Err(error)).unwrap();
            failures.contains("uid")
        };
        for action in ["delete", "update pod status for"] {
            let message = format!("can only {action} pods with spec.nodeName set to itself");
            assert!(!is_failure(&message));
        }
        assert!(is_failure("a webhook denied the request"));
    }

    #[test]
    fn only_an_invalid_uid_means_that_the_pod_was_replaced() {
        for (field, is_failure) in [("metadata.uid", false), ("status.podIP", true)] {
            let error = ApiError {
                invalid_fields: vec![field.into()],
                ..ApiError::new("patch", Code::Invalid, "a policy mentions metadata.uid")
            };
            let mut failures = Failures::default();
            failures.record::<()>("uid", Err(error)).unwrap();
            assert_eq!(failures.contains("uid"), is_failure, "{field}");
        }
    }

    #[test]
    fn only_transient_errors_end_the_session() {
        let outcome_for =
            |code| Failures::default().record::<()>("uid", Err(ApiError::new("patch", code, "no")));
        for code in [
            Code::NotFound,
            Code::Conflict,
            Code::Invalid,
            Code::Forbidden,
            Code::TooLarge,
            Code::BadRequest,
        ] {
            assert_eq!(
                outcome_for(code).map_err(|e| e.code),
                Ok(()),
                "the error concerns only this pod"
            );
        }
        for code in [Code::NoLeader, Code::Timeout, Code::NoSpace] {
            assert_eq!(outcome_for(code).map_err(|e| e.code), Err(code));
        }
    }
}
