//! The pods of a simulated node, and what it still has to report about them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use kontiki_proto::node::PodStatus;
use serde::Deserialize;
use tokio::time::Instant;

use super::objects::SimulatedNode;

/// The fields of a pod that a simulated node needs, from JSON or from protobuf.
#[derive(Deserialize, prost::Message)]
pub(super) struct Pod {
    #[prost(message, required, tag = "1")]
    pub(super) metadata: Metadata,
}

#[derive(Deserialize, prost::Message)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    pub(super) uid: String,
    /// Set together with the deletion timestamp.
    #[prost(int64, optional, tag = "10")]
    deletion_grace_period_seconds: Option<i64>,
    #[prost(btree_map = "string, string", tag = "11")]
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

impl Metadata {
    fn is_deleting(&self) -> bool {
        self.deletion_grace_period_seconds.is_some()
    }

    /// Returns the name of the pod's Deployment.
    fn app(&self) -> &str {
        self.labels.get("name").map_or("", String::as_str)
    }
}

struct LocalPod {
    metadata: Metadata,
    /// The last byte of the pod's address.
    host: u8,
    is_running: bool,
}

pub(super) struct NodePods<'a> {
    node: &'a SimulatedNode,
    /// By UID.
    pods: BTreeMap<String, LocalPod>,
    /// The UIDs of the pods whose state has not been reported.
    unreported: BTreeSet<String>,
}

impl<'a> NodePods<'a> {
    pub(super) fn new(node: &'a SimulatedNode) -> Self {
        Self {
            node,
            pods: BTreeMap::new(),
            unreported: BTreeSet::new(),
        }
    }

    /// Returns the namespace and UID of each pod.
    pub(super) fn identities(&self) -> impl ExactSizeIterator<Item = (&String, &String)> {
        self.pods
            .iter()
            .map(|(uid, pod)| (&pod.metadata.namespace, uid))
    }

    /// Adds or updates a pod. Pods that do not belong to the benchmark are ignored.
    pub(super) fn upsert(&mut self, Pod { metadata }: Pod) -> Result<()> {
        if !metadata.namespace.starts_with(&self.node.run) {
            return Ok(());
        }
        let uid = metadata.uid.clone();
        if let Some(pod) = self.pods.get_mut(&uid) {
            if !pod.metadata.is_deleting() && metadata.is_deleting() {
                self.unreported.insert(uid);
            }
            pod.metadata = metadata;
            return Ok(());
        }
        let used: BTreeSet<u8> = self.pods.values().map(|pod| pod.host).collect();
        let host = (2..u8::MAX).find(|host| !used.contains(host));
        let host = host.with_context(|| format!("{} has no free pod address", self.node.name))?;
        self.node.tracker.bound.add(1);
        self.unreported.insert(uid.clone());
        self.pods.insert(
            uid,
            LocalPod {
                metadata,
                host,
                is_running: false,
            },
        );
        Ok(())
    }

    pub(super) fn remove(&mut self, uid: &str) {
        self.unreported.remove(uid);
        if let Some(pod) = self.pods.remove(uid) {
            self.node.tracker.bound.decrement();
            if pod.is_running {
                self.node.tracker.running.decrement();
            }
        }
    }

    /// Replaces all pods.
    pub(super) fn replace(&mut self, pods: Vec<Pod>) -> Result<()> {
        let mut deleted: BTreeSet<String> = self.pods.keys().cloned().collect();
        for pod in &pods {
            deleted.remove(&pod.metadata.uid);
        }
        deleted.iter().for_each(|uid| self.remove(uid));
        pods.into_iter().try_for_each(|pod| self.upsert(pod))
    }

    /// Returns the reports that are due. Each must be passed to [`Self::acknowledge`] or
    /// [`Self::retry`].
    pub(super) fn take_reports(&mut self) -> Vec<PodStatus> {
        let uids = std::mem::take(&mut self.unreported);
        let pods = uids.iter().filter_map(|uid| self.pods.get(uid));
        pods.map(|pod| self.report(pod)).collect()
    }

    fn report(&self, LocalPod { metadata, host, .. }: &LocalPod) -> PodStatus {
        let address = self.node.pod_address(*host);
        self.node.tracker.update_probe(metadata.app(), |probe| {
            probe.reported.get_or_insert((address, Instant::now()));
        });
        let finished_deleting = metadata.is_deleting();
        let status = if finished_deleting {
            SimulatedNode::terminated_status(&metadata.uid)
        } else {
            self.node.running_status(&metadata.uid, address)
        };
        PodStatus {
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
            uid: metadata.uid.clone(),
            status_json: status.to_string().into(),
            finished_deleting,
        }
    }

    /// Records that the server has stored a report.
    pub(super) fn acknowledge(&mut self, report: &PodStatus) {
        let Some(pod) = self.pods.get_mut(&report.uid) else {
            return;
        };
        if !report.finished_deleting && !std::mem::replace(&mut pod.is_running, true) {
            self.node.tracker.running.add(1);
            self.node.tracker.update_probe(pod.metadata.app(), |probe| {
                probe.running_at.get_or_insert_with(Instant::now);
            });
        }
    }

    pub(super) fn retry(&mut self, report: PodStatus) {
        self.unreported.insert(report.uid);
    }
}
