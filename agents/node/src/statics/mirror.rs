//! Mirror pods: the API shows every static pod, and no other that claims to be one. To delete a mirror changes nothing on the node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_control::{Kind, meta};
use serde_json::json;
use tokio::sync::watch;

use crate::work::Workshop;

/// Annotation of a mirror pod: the uid of its static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";
/// What the API refused is tried again after this long.
const AGAIN: Duration = Duration::from_secs(5);

/// A mirror pod that the API has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mirror {
    key: ObjectKey,
    of: String,
    deleting: bool,
}

impl Mirror {
    /// `None` for an ordinary pod.
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let of = meta::annotation(&pod.metadata, MIRROR)?.to_owned();
        Some(Self { key: meta::key(&pod.metadata), of, deleting: meta::deleting(&pod.metadata) })
    }

    /// Whether it stands for this static pod.
    pub(crate) fn shows(&self, pod: &Pod) -> bool {
        !self.deleting && pod.metadata.uid.as_ref() == Some(&self.of) && self.key == meta::key(&pod.metadata)
    }
}

/// Both sides.
#[derive(Clone, Debug, Default)]
pub(crate) struct Statics {
    /// What the files say.
    pub(crate) pods: Vec<Pod>,
    /// What the API has, by uid; `None` until a server has said so.
    pub(crate) mirrors: Option<BTreeMap<String, Mirror>>,
}

impl Statics {
    /// The uid of a static pod's mirror.
    pub(crate) fn mirror_of(&self, pod: &Pod) -> Option<String> {
        self.mirrors.iter().flatten().find(|(_, mirror)| mirror.shows(pod)).map(|(uid, _)| uid.clone())
    }
}

/// Keeps the API in step, for ever.
pub(crate) async fn run(shop: Arc<Workshop>, mut statics: watch::Receiver<Statics>) {
    while statics.changed().await.is_ok() {
        let (now, client) = (statics.borrow_and_update().clone(), shop.objects.client());
        let Some(mirrors) = &now.mirrors else { continue };
        let mut failures = Vec::new();
        for (uid, stale) in mirrors.iter().filter(|(_, mirror)| !now.pods.iter().any(|pod| mirror.shows(pod))) {
            let options = DeleteOptions { uid: Some(Uid(uid.clone())), grace: Some(0), ..DeleteOptions::default() };
            failures.extend(client.delete(Kind::Pod, &stale.key, &options).await.err().filter(|e| e.code != Code::NotFound));
        }
        for pod in now.pods.iter().filter(|pod| now.mirror_of(pod).is_none()) {
            failures.extend(create(client, pod).await.err());
        }
        // The first of these is what was made a moment ago, and has not come back yet.
        for error in failures.iter().filter(|e| !matches!(e.code, Code::AlreadyExists | Code::Conflict)) {
            tracing::warn!(%error, "the API does not show a static pod as it is");
            shop.events.warn_node(&shop.node.node_name, "FailedMirrorPod", &error.to_string());
        }
        if !failures.is_empty() {
            tokio::select! {
                _ = statics.changed() => {}
                () = shop.env.sleep(AGAIN) => {}
            }
            statics.mark_changed();
        }
    }
}

async fn create(client: &Client, pod: &Pod) -> Result<(), ApiError> {
    let node: Node = client.get(Kind::Node, &ObjectKey::new("", meta::node_of(pod))).await?.parse()?;
    let (about, owner) = (&pod.metadata, &node.metadata);
    let mut metadata = json!({
        "name": about.name, "namespace": about.namespace, "labels": about.labels, "annotations": about.annotations,
        "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": owner.name, "uid": owner.uid, "controller": true}],
    });
    metadata["annotations"][MIRROR] = json!(about.uid);
    client.create(Kind::Pod, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod.spec})).await.map(drop)
}
