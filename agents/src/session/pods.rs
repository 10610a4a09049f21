//! Builds the pod sets that are sent to an agent: first all pods of its node, then incremental
//! updates.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use kontiki_client::api::{Client, Object, Scope};
use kontiki_client::error::ApiError;
use kontiki_control::feed::topic::record_hash;
use kontiki_control::{Kind, meta};
use kontiki_proto::node::{Hello, PodSet};

use crate::informer::Caches;

#[derive(serde::Deserialize)]
struct PodIdentity {
    metadata: UidOnly,
}

#[derive(serde::Deserialize)]
struct UidOnly {
    #[serde(default)]
    uid: String,
}

/// The pods that a session's agent has.
pub(super) struct SentPods {
    /// The revision at which the session listed the node's pods.
    listed_at: Revision,
    /// The revision of each pod, by the hash of its UID.
    revisions: BTreeMap<u64, Revision>,
}

fn uid_hash(uid: &str) -> u64 {
    record_hash(uid, &[])
}

/// Lists the pods of a node from the API server.
pub(super) async fn list_node_pods(
    client: &Client,
    node: &str,
) -> Result<(Revision, Vec<Object>), ApiError> {
    let scope = Scope {
        field_selector: format!("spec.nodeName={node}"),
        ..Scope::default()
    };
    client.list(Kind::Pod, &scope).await
}

impl SentPods {
    /// Returns the first pod set of a session. It is empty if the agent already has the same pods.
    ///
    /// The pods are listed from the API server instead of the cache. The agent may have just come
    /// from a server with a newer cache, and must not be told to stop pods that this cache has not
    /// observed yet.
    pub(super) async fn list(client: &Client, hello: &Hello) -> Result<(Self, PodSet), ApiError> {
        let (listed_at, mut pods) = list_node_pods(client, &hello.node_name).await?;
        let mut revisions = BTreeMap::new();
        for pod in &pods {
            let PodIdentity { metadata } = pod.parse()?;
            revisions.insert(uid_hash(&metadata.uid), pod.revision);
        }
        let sent = Self {
            listed_at,
            revisions,
        };
        let checksum = sent.checksum();
        let full = checksum != hello.pods_checksum;
        if !full {
            pods.clear();
        }
        let set = PodSet {
            revision: listed_at.get(),
            full,
            pods: pods.into_iter().map(|pod| pod.raw).collect(),
            removed: Vec::new(),
            checksum,
            ..PodSet::default()
        };
        Ok((sent, set))
    }

    /// Never returns zero, which an agent sends until it has received a pod set.
    fn checksum(&self) -> u64 {
        let pods = self.revisions.iter();
        let pods =
            pods.flat_map(|(uid, revision)| [uid.to_be_bytes(), revision.get().to_be_bytes()]);
        record_hash("", &pods.flatten().collect::<Vec<u8>>()).max(1)
    }

    /// Returns the pods in `dirty` that are still on the node and those that were removed from it,
    /// or `None` if there is nothing to send. Pods that are not newer than the list are skipped.
    pub(super) fn incremental_set(
        &mut self,
        caches: &Caches,
        node: &str,
        dirty: BTreeSet<(ObjectKey, Uid)>,
    ) -> Option<PodSet> {
        let revision = caches.synced_revision(Kind::Pod).max(self.listed_at);
        let mut pods = Vec::new();
        let mut removed = Vec::new();
        for (key, uid) in dirty {
            match caches.state().pods.packed(&key) {
                Some(pod) if meta::uid(&pod.metadata) == uid && meta::node_name(pod) == node => {
                    if pod.summary.revision > self.listed_at {
                        self.revisions
                            .insert(uid_hash(&uid.0), pod.summary.revision);
                        pods.push(pod.json());
                    }
                }
                _ => {
                    self.revisions.remove(&uid_hash(&uid.0));
                    removed.push(format!("{}/{}/{uid}", key.namespace, key.name));
                }
            }
        }
        (!pods.is_empty() || !removed.is_empty()).then(|| PodSet {
            revision: revision.get(),
            full: false,
            pods,
            removed,
            checksum: self.checksum(),
            ..PodSet::default()
        })
    }
}
