//! The node's pods as the sync loop last saw them, shared with the kubelet API server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::probe_metrics::ProbeMetrics;
use super::terminations::{TerminationCounts, Terminations};
use crate::runtime::observed::ObservedPod;

/// Pods by UID, each with its state in the runtime.
type PodsByUid = BTreeMap<String, (Arc<Pod>, Arc<ObservedPod>)>;

/// The node's pods. The sync loop writes them, and request handlers read them.
#[derive(Default)]
pub struct PodRegistry {
    pods: Mutex<PodsByUid>,
    terminations: Terminations,
    pub(super) probes: ProbeMetrics,
}

impl PodRegistry {
    fn lock(&self) -> MutexGuard<'_, PodsByUid> {
        self.pods.lock()
    }

    /// Adds or replaces a pod. `pod` carries the status that was last reported.
    pub(crate) fn upsert(&self, uid: &str, pod: &Arc<Pod>, observed: &Arc<ObservedPod>) {
        self.terminations.observe(uid, pod);
        self.lock()
            .insert(uid.to_owned(), (Arc::clone(pod), Arc::clone(observed)));
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.terminations.remove_pod(uid);
        self.lock().remove(uid);
        self.probes.remove_pod(uid);
    }

    /// Counts a probe, unless its pod has been removed.
    pub(crate) fn record_probe(
        &self,
        uid: &str,
        container: &str,
        probe_type: &str,
        result: &str,
        elapsed: Duration,
    ) {
        if let Some((pod, _)) = self.lock().get(uid) {
            self.probes
                .record(pod, container, probe_type, result, elapsed);
        }
    }

    /// Returns how many containers have terminated since the agent started.
    pub(super) fn terminations(&self) -> TerminationCounts {
        self.terminations.counts()
    }

    /// Returns a pod by name. If two pods have the same name, prefers the one that is not being
    /// deleted.
    pub(super) fn get_by_name(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<(Arc<Pod>, Arc<ObservedPod>)> {
        let pods = self.lock();
        let has_name = |pod: &Pod| {
            pod.metadata.namespace.as_deref() == Some(namespace)
                && pod.metadata.name.as_deref() == Some(name)
        };
        pods.values()
            .filter(|(pod, _)| has_name(pod))
            .min_by_key(|(pod, _)| pod.metadata.deletion_timestamp.is_some())
            .cloned()
    }

    pub(super) fn get_by_uid(&self, uid: &str) -> Option<(Arc<Pod>, Arc<ObservedPod>)> {
        self.lock().get(uid).cloned()
    }

    /// Returns the number of pods that have a running sandbox.
    pub(super) fn running_count(&self) -> usize {
        let pods = self.lock();
        let observed = pods.values().map(|(_, observed)| observed);
        observed
            .filter(|pod| pod.sandboxes.iter().any(|sandbox| sandbox.ready))
            .count()
    }

    /// Returns the pods that have a running container, reduced to those containers and to the
    /// fields of the kubelet's `/runningpods`.
    pub(super) fn running_pods(&self) -> Vec<Value> {
        let describe = |(pod, observed): &(Arc<Pod>, Arc<ObservedPod>)| {
            let containers: Vec<Value> = observed
                .running()
                .map(|c| json!({"name": c.name, "image": c.image}))
                .collect();
            let metadata = json!({
                "name": pod.metadata.name,
                "namespace": pod.metadata.namespace,
                "uid": pod.metadata.uid,
            });
            (!containers.is_empty())
                .then(|| json!({"metadata": metadata, "spec": {"containers": containers}}))
        };
        self.lock().values().filter_map(describe).collect()
    }

    pub(crate) fn list(&self) -> Vec<Arc<Pod>> {
        self.lock()
            .values()
            .map(|(pod, _)| Arc::clone(pod))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_without_a_sandbox_is_not_counted_as_running() {
        let registry = PodRegistry::default();
        registry.upsert("uid", &Arc::default(), &Arc::default());
        assert_eq!((registry.list().len(), registry.running_count()), (1, 0));
    }
}
