//! What happens between the choice of a node and the binding of a pod whose claims have waited for it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::devices;
use super::preempt::nominate;
use super::snapshot::Snapshot;
use super::volumes::{Needs, Source};
use crate::controllers::storage::binder::reserve;
use crate::controllers::storage::words::{SELECTED_NODE, change};
use crate::kind::Kind;
use crate::meta;
use crate::plan::Plan;

/// What must be written so that the pod gets its volumes and devices on `node`; `None`: it has them all, and can be bound. The pod is looked at again
/// when its claims have them; until then the node is promised to it.
pub fn settle(pod: &Arc<Pod>, node: &str, snapshot: &mut Snapshot) -> Option<Plan> {
    let (needs, found) = (Needs::of(pod, snapshot), snapshot.node(node).and_then(|info| info.node.clone())?);
    let actions = devices::Needs::of(pod, &snapshot.devices).reserve(pod, &found, &mut snapshot.devices);
    if needs.open.is_empty() && actions.is_empty() {
        return None;
    }
    let mut plan = Plan { actions, ..Plan::default() };
    // The filters have just said that there are some.
    let sources = needs.sources(&found, &snapshot.storage).unwrap_or_default();
    for (claim, source) in needs.open.iter().zip(sources) {
        match source {
            Source::Present(volume) => plan.actions.extend(reserve(volume, claim)),
            Source::Made if meta::annotation(&claim.metadata, SELECTED_NODE).is_none() => {
                let patch = json!({ "metadata": { "annotations": { SELECTED_NODE: node } } });
                plan.push(change(Kind::PersistentVolumeClaim, &claim.metadata, patch, Vec::new()));
            }
            Source::Made => {}
        }
    }
    let promised = pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref());
    if promised != Some(node) {
        plan.push(nominate(pod, Some(node), snapshot));
    }
    Some(plan)
}
