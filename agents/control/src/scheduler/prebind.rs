//! Binds PVCs and allocates devices after a node is chosen and before the pod is bound
//! (kube-scheduler's Reserve and PreBind phases).
//!
//! The pod is assumed on the node in the meantime, so that even a pod of higher priority can take
//! its place only by preemption. It stays in the queue, and is attempted whenever a claim changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::affinity_class::NamespaceLabels;
use super::devices;
use super::filter::{Filter, PreparedPod};
use super::preempt::nominate;
use super::snapshot::{Reservation, Snapshot};
use super::volumes::{PodVolumes, PvSource};
use crate::controllers::storage::binder::bind_volume_to_claim;
use crate::controllers::storage::pod_pvcs;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};
use crate::pv_helpers::{SELECTED_NODE, is_bound, patch_if_unchanged, volume_name};

/// The default of kube-scheduler's `bindTimeoutSeconds`.
const BIND_TIMEOUT: Duration = Duration::from_mins(10);

/// Why a pod must give up the node on which it has waited for its volumes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrebindError {
    #[error("provisioning failed on node {0}; see the events of the pod's PVCs")]
    Refused(String),
    #[error("timed out on node {0}; see the events of the pod's PVCs")]
    TimedOut(String),
}

/// Returns whether the pod has a reserved node and a PVC whose binding is only partly observed.
/// The filters would reject such a pod, so it must not be attempted yet.
pub fn is_binding_volumes(
    pod: &Pod,
    snapshot: &Snapshot,
    now: MonoTime,
) -> Result<bool, PrebindError> {
    let Some((info, reservation)) = snapshot.reservation(pod) else {
        return Ok(false);
    };
    let storage = &snapshot.storage;
    if storage.refusals.of_pod(pod).get(&*info.name).copied() > reservation.last_refusal {
        return Err(PrebindError::Refused(info.name.to_string()));
    }
    let has_pv = |name: &str| storage.pvs.get(&ObjectKey::new("", name)).is_some();
    let mut incomplete = pod_pvcs::keys(pod)
        .filter_map(|key| storage.pvcs.get(&key))
        .filter(|pvc| !is_bound(pvc) || !has_pv(volume_name(pvc)))
        .peekable();
    if incomplete.peek().is_some() && reservation.deadline.is_some_and(|deadline| now >= deadline) {
        return Err(PrebindError::TimedOut(info.name.to_string()));
    }
    Ok(incomplete.any(|pvc| !volume_name(pvc).is_empty()))
}

/// Starts the timeout of the pod's reservation, unless it is running. Returns the filters whose
/// events the pod waits for, or `None` if it has lost the reservation.
pub fn wait_for_claims(
    pod: &Arc<Pod>,
    snapshot: &mut Snapshot,
    now: MonoTime,
) -> Option<BTreeSet<Filter>> {
    let (info, reservation) = snapshot.reservation(pod)?;
    if reservation.deadline.is_none() {
        let node = info.name.clone();
        let reservation = Reservation {
            deadline: Some(now.plus(BIND_TIMEOUT)),
            ..reservation.clone()
        };
        snapshot.reserve(pod.clone(), &node, reservation);
    }
    let mut filters = BTreeSet::from([Filter::PreBind]);
    if devices::PodClaims::new(pod, &snapshot.devices).restricts_nodes(pod) {
        filters.insert(Filter::Devices);
    }
    Some(filters)
}

/// Returns the pod's reserved node if the pod still fits there. Otherwise drops the reservation.
///
/// Nominated pods do not count, because they have left room for this pod. Topology spread is not
/// checked again, because the volumes cannot move to a domain that has become emptier.
pub(super) fn confirm_reservation(
    pod: &Pod,
    snapshot: &mut Snapshot,
    namespaces: &NamespaceLabels,
) -> Option<String> {
    let (_, reservation) = snapshot.reservation(pod)?;
    let reservation = reservation.clone();
    let node = snapshot.unreserve(&meta::key(&pod.metadata))?;
    let prepared = PreparedPod::new(pod, snapshot, namespaces).without_topology_spread();
    if !prepared.fits(snapshot.node(&node)?, snapshot) {
        return None;
    }
    snapshot.reserve(Arc::new(pod.clone()), &node, reservation);
    Some(node)
}

/// Plans the writes that give the pod its volumes and devices on `node`, and reserves the node.
/// Returns `None` if the pod already has all of them and can be bound.
///
/// The pod is also nominated for the node, which informs autoscalers and the next leader.
pub fn plan_prebind(pod: &Arc<Pod>, node: &str, snapshot: &mut Snapshot) -> Option<Plan> {
    let pod_volumes = PodVolumes::new(pod, snapshot);
    let node_object = snapshot.node(node).and_then(|info| info.node.clone())?;
    let claims = devices::PodClaims::new(pod, &snapshot.devices);
    let mut actions = claims.reserve(pod, &node_object, &mut snapshot.devices);
    let awaits_devices = claims.awaits_binding_conditions(&snapshot.devices);
    if pod_volumes.unbound_pvcs.is_empty() && actions.is_empty() && !awaits_devices {
        return None;
    }
    if awaits_devices && !actions.is_empty() {
        let message = format!("waiting until the pod's devices are ready on node {node}");
        actions.push(Action::event(
            Kind::Pod,
            &pod.metadata,
            EventType::Normal,
            "BindingConditionsPending",
            message,
        ));
    }
    let mut plan = Plan {
        actions,
        ..Plan::default()
    };
    // The filters have just confirmed that every PVC has a source.
    let sources = pod_volumes
        .find_pv_sources(&node_object, &snapshot.storage)
        .unwrap_or_default();
    let mut reservation = Reservation {
        pvs: Vec::new(),
        last_refusal: snapshot.storage.refusals.of_pod(pod).get(node).copied(),
        deadline: snapshot.reservation(pod).and_then(|(_, old)| old.deadline),
    };
    for (pvc, source) in pod_volumes.unbound_pvcs.iter().zip(sources) {
        match source {
            PvSource::Existing(pv) => {
                let name = meta::name(&pv.metadata).to_owned();
                reservation.pvs.push((name, meta::key(&pvc.metadata)));
                plan.actions.extend(bind_volume_to_claim(pv, pvc));
            }
            PvSource::Provisioned if meta::annotation(&pvc.metadata, SELECTED_NODE).is_none() => {
                let patch = json!({ "metadata": { "annotations": { SELECTED_NODE: node } } });
                plan.push(patch_if_unchanged(
                    Kind::PersistentVolumeClaim,
                    &pvc.metadata,
                    patch,
                    Vec::new(),
                ));
            }
            PvSource::Provisioned => {}
        }
    }
    let nominated_node = pod
        .status
        .as_ref()
        .and_then(|s| s.nominated_node_name.as_deref());
    if nominated_node != Some(node) {
        plan.push(nominate(pod, Some(node), snapshot));
    }
    snapshot.reserve(pod.clone(), node, reservation);
    Some(plan)
}
