//! Creates a mirror pod in the API for every static pod, and deletes mirror pods that have no
//! static pod.
//!
//! Deleting a mirror pod does not affect the static pod on the node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_model::{Kind, meta};
use serde_json::json;
use tokio::sync::watch;

use crate::context::NodeContext;

/// The annotation that holds the UID of a mirror pod's static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Delay before failed API requests are retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A mirror pod that exists in the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MirrorPod {
    key: ObjectKey,
    static_pod_uid: String,
    deleting: bool,
}

impl MirrorPod {
    /// Returns `None` if `pod` is not a mirror pod.
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let static_pod_uid = meta::annotation(&pod.metadata, MIRROR_ANNOTATION)?.to_owned();
        Some(Self {
            key: meta::key(&pod.metadata),
            static_pod_uid,
            deleting: meta::is_deleting(&pod.metadata),
        })
    }

    /// Returns whether this mirrors the given static pod and is not being deleted.
    pub(crate) fn is_mirror_of(&self, pod: &Pod) -> bool {
        !self.deleting
            && pod.metadata.uid.as_ref() == Some(&self.static_pod_uid)
            && self.key == meta::key(&pod.metadata)
    }
}

/// The node's static pods and their mirror pods.
#[derive(Clone, Debug, Default)]
pub(crate) struct StaticPodState {
    /// The pods that the manifest files define.
    pub(crate) pods: Vec<Pod>,
    /// The mirror pods in the API, by UID. `None` until a server has sent the node's pods.
    pub(crate) mirrors: Option<BTreeMap<String, MirrorPod>>,
}

impl StaticPodState {
    /// Returns the UID of a static pod's mirror pod.
    pub(crate) fn mirror_uid(&self, pod: &Pod) -> Option<String> {
        self.mirrors
            .iter()
            .flatten()
            .find(|(_, mirror)| mirror.is_mirror_of(pod))
            .map(|(uid, _)| uid.clone())
    }
}

/// Reconciles the mirror pods whenever the state changes.
pub(crate) async fn run(ctx: Arc<NodeContext>, mut static_pods: watch::Receiver<StaticPodState>) {
    while static_pods.changed().await.is_ok() {
        let snapshot = static_pods.borrow_and_update().clone();
        let client = ctx.objects.client();
        let Some(mirrors) = &snapshot.mirrors else {
            continue;
        };
        let mut failures = Vec::new();
        for (uid, stale) in mirrors
            .iter()
            .filter(|(_, mirror)| !snapshot.pods.iter().any(|pod| mirror.is_mirror_of(pod)))
        {
            let options = DeleteOptions {
                uid: Some(Uid(uid.clone())),
                grace_period_seconds: Some(0),
                ..DeleteOptions::default()
            };
            failures.extend(
                client
                    .delete(Kind::Pod, &stale.key, &options)
                    .await
                    .err()
                    .filter(|e| e.code != Code::NotFound),
            );
        }
        for pod in snapshot
            .pods
            .iter()
            .filter(|pod| snapshot.mirror_uid(pod).is_none())
        {
            failures.extend(create_mirror_pod(client, pod).await.err());
        }
        // `AlreadyExists` means that the mirror pod was just created and has not been observed yet.
        for error in failures
            .iter()
            .filter(|e| !matches!(e.code, Code::AlreadyExists | Code::Conflict))
        {
            tracing::warn!(%error, "cannot create or delete a mirror pod; retrying");
            ctx.events
                .warn_node(&ctx.node.node_name, "FailedMirrorPod", &error.to_string());
        }
        if !failures.is_empty() {
            tokio::select! {
                _ = static_pods.changed() => {}
                () = ctx.env.sleep(RETRY_DELAY) => {}
            }
            static_pods.mark_changed();
        }
    }
}

async fn create_mirror_pod(client: &Client, pod: &Pod) -> Result<(), ApiError> {
    let node: Node = client
        .get(Kind::Node, &ObjectKey::new("", meta::node_name(pod)))
        .await?
        .parse()?;
    let pod_meta = &pod.metadata;
    let owner = &node.metadata;
    let mut metadata = json!({
        "name": pod_meta.name,
        "namespace": pod_meta.namespace,
        "labels": pod_meta.labels,
        "annotations": pod_meta.annotations,
        "ownerReferences": [{
            "apiVersion": "v1",
            "kind": "Node",
            "name": owner.name,
            "uid": owner.uid,
            "controller": true,
        }],
    });
    metadata["annotations"][MIRROR_ANNOTATION] = json!(pod_meta.uid);
    client
        .create(
            Kind::Pod,
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod.spec}),
        )
        .await
        .map(drop)
}
