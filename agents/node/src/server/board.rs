//! The node's pods as the port shows them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::terminations::{Counts, Terminations};
use crate::lifecycle::seen::PodSeen;

/// Pods by uid, each with what the runtime shows of it.
type Shown = BTreeMap<String, (Arc<Pod>, Arc<PodSeen>)>;

/// The node's pods; the loop writes, the port reads.
#[derive(Default)]
pub struct Board {
    pods: Mutex<Shown>,
    terminations: Terminations,
}

impl Board {
    fn lock(&self) -> MutexGuard<'_, Shown> {
        // A map of plain values: a panic elsewhere cannot have left it half-changed.
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Shows a pod, its status as it was last reported.
    pub(crate) fn put(&self, uid: &str, pod: &Arc<Pod>, seen: &Arc<PodSeen>) {
        self.terminations.observe(uid, pod);
        self.lock().insert(uid.to_owned(), (Arc::clone(pod), Arc::clone(seen)));
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.terminations.forget(uid);
        self.lock().remove(uid);
    }

    /// How many containers have terminated since the agent started.
    pub(super) fn terminations(&self) -> Counts {
        self.terminations.counts()
    }

    /// A pod by name; of two with the same name the one that is not being deleted.
    pub(super) fn find(&self, namespace: &str, name: &str) -> Option<(Arc<Pod>, Arc<PodSeen>)> {
        let pods = self.lock();
        let named = |pod: &Pod| pod.metadata.namespace.as_deref() == Some(namespace) && pod.metadata.name.as_deref() == Some(name);
        pods.values().filter(|(pod, _)| named(pod)).min_by_key(|(pod, _)| pod.metadata.deletion_timestamp.is_some()).cloned()
    }

    /// A pod by uid.
    pub(super) fn of(&self, uid: &str) -> Option<(Arc<Pod>, Arc<PodSeen>)> {
        self.lock().get(uid).cloned()
    }

    pub(super) fn len(&self) -> usize {
        self.lock().len()
    }

    /// The pods that have a running container, with only those containers and as little else as the kubelet's `/runningpods` gives.
    pub(super) fn running(&self) -> Vec<Value> {
        let describe = |(pod, seen): &(Arc<Pod>, Arc<PodSeen>)| {
            let containers: Vec<Value> = seen.running().map(|c| json!({"name": c.name, "image": c.image})).collect();
            let metadata = json!({"name": pod.metadata.name, "namespace": pod.metadata.namespace, "uid": pod.metadata.uid});
            (!containers.is_empty()).then(|| json!({"metadata": metadata, "spec": {"containers": containers}}))
        };
        self.lock().values().filter_map(describe).collect()
    }

    /// All pods, as JSON.
    pub(super) fn all(&self) -> Vec<Arc<Pod>> {
        self.lock().values().map(|(pod, _)| Arc::clone(pod)).collect()
    }
}
