//! Writes the pod statuses that a node reports, each at its own revision. A status that is already
//! stored is not written. A pod that has finished terminating on its node is then deleted, with its
//! UID as a precondition.

use std::collections::BTreeSet;

use futures::future::join_all;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use kontiki_proto::node::PodStatus;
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

/// Writes a batch of statuses, and returns the UIDs of the pods whose write failed temporarily.
/// After an error the agent resends the whole batch, and the statuses that are already stored are
/// skipped.
pub(super) async fn write_batch(
    caches: &Caches,
    client: &Client,
    limit: &WriteLimit,
    node: &str,
    statuses: &[PodStatus],
) -> Result<Vec<String>, ApiError> {
    caches.metrics.pod_statuses.inc_by(statuses.len() as u64);
    let statuses: Vec<&PodStatus> = statuses
        .iter()
        .filter(|status| has_pod_identity(node, status))
        .collect();
    let writes: Vec<StatusWrite> = statuses
        .iter()
        .filter_map(|s| prepare_write(caches, node, s))
        .collect();
    let mut refused = BTreeSet::new();
    for batch in writes.chunks(MAX_WRITES_PER_NODE) {
        let results = join_all(batch.iter().map(|w| {
            limit.run(
                &w.key.namespace,
                client.patch(Kind::Pod, &w.key, "status", PatchType::Strategic, &w.patch),
            )
        }))
        .await;
        for (write, outcome) in batch.iter().zip(results) {
            record_refusal(
                &mut refused,
                node,
                &write.uid,
                ignore_permanent_errors(outcome),
            )?;
        }
    }
    // As in the kubelet, a pod is not deleted while its terminal phase waits to be written.
    let finished: Vec<&PodStatus> = statuses
        .into_iter()
        .filter(|s| s.finished_deleting && !refused.contains(&s.uid))
        .collect();
    for batch in finished.chunks(MAX_WRITES_PER_NODE) {
        let removed = join_all(
            batch
                .iter()
                .map(|status| limit.run(&status.namespace, delete_pod(client, status))),
        )
        .await;
        for (status, outcome) in batch.iter().zip(removed) {
            record_refusal(&mut refused, node, &status.uid, outcome)?;
        }
    }
    Ok(refused.into_iter().collect())
}

/// Adds a pod to `refused` if an unavailable admission webhook has rejected its write. That does not
/// fail the batch, because a later status may be that of the webhook's own pod.
fn record_refusal(
    refused: &mut BTreeSet<String>,
    node: &str,
    uid: &str,
    outcome: Result<(), ApiError>,
) -> Result<(), ApiError> {
    match outcome {
        Err(error) if error.code == Code::Internal => {
            tracing::debug!(node, uid, %error, "pod status write failed temporarily");
            refused.insert(uid.to_owned());
            Ok(())
        }
        other => other,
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
            serde_json::from_slice::<StatusOnly>(pod.json())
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

/// Ignores the errors that a retry cannot fix. For example, a pod that was deleted or replaced
/// needs no status.
fn ignore_permanent_errors<T>(result: Result<T, ApiError>) -> Result<(), ApiError> {
    match result {
        Ok(_) => Ok(()),
        Err(e)
            if matches!(
                e.code,
                Code::NotFound | Code::Conflict | Code::FailedPrecondition
            ) =>
        {
            tracing::debug!(error = %e, "dropping the status of a deleted or replaced pod");
            Ok(())
        }
        // The patch names the pod's UID, which is immutable: the pod has been replaced.
        Err(e) if e.code == Code::Invalid && e.to_string().contains("metadata.uid") => Ok(()),
        // If this closed the session, the agent would reconnect with the same status and be
        // disconnected again.
        Err(e)
            if matches!(
                e.code,
                Code::Invalid | Code::Forbidden | Code::TooLarge | Code::BadRequest
            ) =>
        {
            tracing::warn!(
                error = %e,
                "dropping a pod status or deletion that the API server refused"
            );
            Ok(())
        }
        Err(e) => Err(e),
    }
}

/// Deletes a terminated pod. NodeRestriction refuses a pod that is bound to another node.
async fn delete_pod(client: &Client, status: &PodStatus) -> Result<(), ApiError> {
    let key = ObjectKey::new(status.namespace.clone(), status.name.clone());
    let options = DeleteOptions {
        uid: Some(Uid(status.uid.clone())),
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    ignore_permanent_errors(client.delete(Kind::Pod, &key, &options).await)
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
    fn only_transient_errors_end_the_session() {
        let outcome_for =
            |code| ignore_permanent_errors::<()>(Err(ApiError::new("patch", code, "no")));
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
                "a retry would fail in the same way"
            );
        }
        for code in [Code::NoLeader, Code::Timeout, Code::NoSpace] {
            assert_eq!(outcome_for(code).map_err(|e| e.code), Err(code));
        }
    }
}
