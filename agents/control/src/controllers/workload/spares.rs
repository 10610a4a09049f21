//! Groups a ReplicaSet's pods into replicas: a pod, and the spares that run in its place while its
//! node is [suspected](crate::suspicion).
//!
//! A replica counts once in the status and in scaling. Its first pod is never deleted because of a
//! suspicion: if the node returns, the spares are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;
use kontiki_base::mutant;
use serde_json::json;

use crate::cluster_state::ClusterState;
use crate::controllers::pod_replacement::{Reachability, check_replaceable};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType, Plan};
use crate::suspicion::{self, SPARE_ANNOTATION, replica_name, spare_for};

/// How long a ready spare serves in the place of a pod that is not ready after its node has
/// returned. This is how long Kubernetes tolerates a node that is not ready.
const RECOVERY_TIMEOUT_MS: u64 = 300_000;
/// Limits the spares of one pod, when their nodes fail one after the other.
const MAX_SPARES: usize = 3;

/// A pod followed by its spares, oldest first.
pub(super) struct Replica<'a>(Vec<&'a Arc<Pod>>);

/// Groups active pods. A spare whose pod is gone becomes a replica of its own, and `plan` gets the
/// patch that removes its annotation.
pub(super) fn group<'a>(pods: &[&'a Arc<Pod>], plan: &mut Plan) -> Vec<Replica<'a>> {
    let (mut spares, originals): (Vec<&'a Arc<Pod>>, Vec<&'a Arc<Pod>>) =
        pods.iter().partition(|pod| spare_for(pod).is_some());
    let mut replicas: BTreeMap<&str, Replica<'a>> = BTreeMap::new();
    for pod in originals {
        replicas.insert(replica_name(pod), Replica(vec![pod]));
    }
    spares.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(meta::millis));
    let mut promoted = Vec::new();
    for spare in spares {
        match replicas.get_mut(replica_name(spare)) {
            Some(replica) => replica.0.push(spare),
            None => {
                plan.push(promote(spare));
                promoted.push(Replica(vec![spare]));
            }
        }
    }
    replicas.into_values().chain(promoted).collect()
}

fn promote(spare: &Pod) -> Action {
    let annotations = json!({ SPARE_ANNOTATION: null });
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&spare.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": { "uid": spare.metadata.uid, "annotations": annotations } }),
        subresource: "",
        preconditions: Vec::new(),
    }
}

impl<'a> Replica<'a> {
    pub(super) fn pods(&self) -> &[&'a Arc<Pod>] {
        &self.0
    }

    /// Returns the pod that stands for the replica in the status and when scaling down.
    pub(super) fn representative(&self) -> &'a Arc<Pod> {
        let ready = self.0.iter().copied().find(|pod| meta::is_pod_ready(pod));
        ready.unwrap_or(self.0[0])
    }

    /// Returns the name for the annotation of a new spare, if the replica needs one.
    pub(super) fn needs_spare(&self, state: &ClusterState) -> Option<&'a str> {
        let is_failing_over = |pod: &&Arc<Pod>| {
            Reachability::of_pod(pod, state) == Reachability::FailingOver
                && check_replaceable(pod, state).is_ok()
        };
        let original = self.0[0];
        (self.0.len() <= MAX_SPARES && self.0.iter().all(is_failing_over))
            .then(|| meta::name(&original.metadata))
    }

    /// Returns the pods that the replica no longer needs.
    pub(super) fn surplus(
        &self,
        state: &ClusterState,
        now: WallMs,
        plan: &mut Plan,
    ) -> &[&'a Arc<Pod>] {
        if self.0.len() == 1 {
            return &[];
        }
        let is_reachable =
            |pod: &&Arc<Pod>| Reachability::of_pod(pod, state) == Reachability::Reachable;
        let is_serving = |pod: &&Arc<Pod>| is_reachable(pod) && meta::is_pod_ready(pod);
        let serving = self.0.iter().position(is_serving);
        let Some(kept) = serving.or_else(|| self.0.iter().position(is_reachable)) else {
            return &[];
        };
        // Mutant M75: a pod on a suspected node is deleted when it gets a spare.
        if mutant!("M75", false, kept > 0) {
            return &self.0[..1];
        }
        if kept == 0 || kept + 1 < self.0.len() || !is_reachable(&self.0[0]) {
            return &self.0[kept + 1..];
        }
        let node = state.node(meta::node_name(self.0[0]));
        let returned_at = node.and_then(|node| suspicion::changed_at_ms(node));
        let waited_ms = returned_at.map_or(u64::MAX, |at| now.0.abs_diff(at));
        match RECOVERY_TIMEOUT_MS.checked_sub(waited_ms) {
            Some(remaining_ms @ 1..) => {
                plan.requeue_after(Duration::from_millis(remaining_ms));
                &[]
            }
            _ => &self.0[1..],
        }
    }
}
