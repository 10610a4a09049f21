//! The nodes on which provisioners could not create a volume.
//!
//! A provisioner refuses a node by removing the PVC's `selected-node` annotation. kube-scheduler
//! relies on its random choice among equal nodes to try another one. This scheduler is
//! deterministic, so it has to remember the refusals.

use std::collections::{BTreeMap, VecDeque};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kontiki_base::object::ObjectKey;

use crate::cluster_state::OldNew;
use crate::controllers::storage::pod_pvcs;
use crate::meta;
use crate::pv_helpers::{SELECTED_NODE, volume_name};

const MAX_REFUSALS_PER_PVC: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct Refusals {
    /// `(node, sequence number)` for each unbound PVC, newest first.
    by_pvc: BTreeMap<ObjectKey, VecDeque<(String, u64)>>,
    last_sequence: u64,
}

impl Refusals {
    pub(super) fn observe(&mut self, pair: &OldNew<PersistentVolumeClaim>) {
        let Some(old) = &pair.old else { return };
        let key = meta::key(&old.metadata);
        let new = pair
            .new
            .as_ref()
            .filter(|new| new.metadata.uid == old.metadata.uid);
        let Some(new) = new.filter(|new| volume_name(new).is_empty()) else {
            self.by_pvc.remove(&key);
            return;
        };
        if let Some(node) = meta::annotation(&old.metadata, SELECTED_NODE)
            && meta::annotation(&new.metadata, SELECTED_NODE).is_none()
        {
            self.last_sequence += 1;
            let refusals = self.by_pvc.entry(key).or_default();
            refusals.retain(|(other, _)| other != node);
            refusals.push_front((node.to_owned(), self.last_sequence));
            refusals.truncate(MAX_REFUSALS_PER_PVC);
        }
    }

    /// Returns the nodes that were refused for the pod's PVCs, each with the sequence number of its
    /// last refusal.
    pub(super) fn of_pod(&self, pod: &Pod) -> BTreeMap<&str, u64> {
        let mut nodes = BTreeMap::new();
        let refusals = pod_pvcs::keys(pod).filter_map(|pvc| self.by_pvc.get(&pvc));
        for (node, sequence) in refusals.flatten() {
            let last = nodes.entry(node.as_str()).or_default();
            *last = u64::max(*last, *sequence);
        }
        nodes
    }
}
