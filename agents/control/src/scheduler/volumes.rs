//! Filters nodes by a pod's volumes (kube-scheduler's VolumeRestrictions, VolumeBinding and
//! VolumeZone plugins).

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kontiki_base::local_storage;
use kontiki_base::object::ObjectKey;

use super::capacity::SufficientCapacity;
use super::snapshot::Snapshot;
use super::storage::StorageCache;
use crate::controllers::storage::matching::{self, MatchScope};
use crate::controllers::storage::pod_pvcs;
use crate::controllers::storage::provision::local_storage_dir;
use crate::pv_helpers::{
    SELECTED_NODE, claim_ref, class_of_pvc, is_bound, is_reserved_for, pv_capacity_bytes,
    pvc_request_bytes, volume_name,
};
use crate::{meta, pv_helpers};

/// The provisioner of classes whose PVs are created manually.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The PV labels that describe its topology and must match the node's.
const TOPOLOGY_LABELS: &[&str] = &[
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];

/// A filter failure: kube-scheduler's reason and a detailed explanation.
pub(super) type FailureReason = (&'static str, String);

/// The precomputed volume requirements of a pod.
#[derive(Debug, Default)]
pub struct PodVolumes {
    /// A reason that rules out every node, regardless of the nodes' state.
    pub prefilter_error: Option<String>,
    /// The PVs of the pod's bound PVCs.
    bound_pvs: Vec<Arc<PersistentVolume>>,
    /// The `WaitForFirstConsumer` PVCs that are not bound yet, smallest request first.
    pub(super) unbound_pvcs: Vec<Arc<PersistentVolumeClaim>>,
    /// The sufficient storage capacities for each of `unbound_pvcs`.
    capacities: Vec<SufficientCapacity>,
    /// The PVs that those PVCs could bind to: unclaimed ones, and those reserved for them.
    candidate_pvs: Vec<Arc<PersistentVolume>>,
    /// A `ReadWriteOncePod` PVC of this pod, and the other pod that already uses it.
    rwop_conflict: Option<(String, ObjectKey)>,
}

/// How an unbound PVC gets its PV.
#[derive(Debug)]
pub(super) enum PvSource<'a> {
    /// The PVC binds to an existing PV.
    Existing(&'a Arc<PersistentVolume>),
    /// A new PV is provisioned for the node.
    Provisioned,
}

/// Why a PVC keeps its pod off every node. The messages are kube-scheduler's.
#[derive(Debug, thiserror::Error)]
enum PvcError {
    #[error("waiting for ephemeral volume controller to create the persistentvolumeclaim {0:?}")]
    NotCreatedYet(String),
    #[error("persistentvolumeclaim {0:?} not found")]
    NotFound(String),
    #[error("PVC {pvc} was not created for pod {pod} (pod is not owner)")]
    NotOwned { pvc: ObjectKey, pod: ObjectKey },
    #[error("persistentvolumeclaim {pvc:?} bound to non-existent persistentvolume {pv:?}")]
    VolumeNotFound { pvc: String, pv: String },
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    Deleting(String),
    #[error("pod has unbound immediate PersistentVolumeClaims")]
    UnboundImmediate,
}

/// Why an unbound PVC cannot get a PV on a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum BindError {
    #[error("the volume of PVC {pvc} is being provisioned on node {node}")]
    ProvisioningElsewhere { pvc: String, node: String },
    #[error("volume {pv}, which is reserved for PVC {pvc}, is on another node")]
    ReservedElsewhere { pvc: String, pv: String },
    #[error("PVC {pvc}: {reason}")]
    NotProvisionable {
        pvc: String,
        reason: NotProvisionable,
    },
}

/// Why a volume cannot be dynamically provisioned on a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotProvisionable {
    #[error("its StorageClass does not exist")]
    ClassNotFound,
    #[error("no PV of its StorageClass is available on this node")]
    NoProvisioner,
    #[error("the allowedTopologies of its StorageClass exclude this node")]
    TopologyNotAllowed,
    #[error("the node's agent does not provide local storage")]
    NoLocalStorage,
}

impl PodVolumes {
    /// Resolves the PVCs of a pod.
    pub fn new(pod: &Pod, snapshot: &Snapshot) -> Self {
        let mut volumes = Self::default();
        for (name, is_ephemeral) in pod_pvcs::of_pod(pod) {
            if let Err(error) = volumes.add_pvc(pod, &name, is_ephemeral, snapshot) {
                volumes.prefilter_error = Some(error.to_string());
                return volumes;
            }
        }
        volumes
            .unbound_pvcs
            .sort_by_key(|pvc| pvc_request_bytes(pvc));
        volumes.capacities = volumes
            .unbound_pvcs
            .iter()
            .map(|pvc| SufficientCapacity::for_pvc(pvc, &snapshot.storage))
            .collect();
        let pvcs = || volumes.unbound_pvcs.iter();
        if pvcs().any(|pvc| meta::annotation(&pvc.metadata, SELECTED_NODE).is_none()) {
            let is_candidate = |pv: &PersistentVolume| {
                if claim_ref(pv).is_some() {
                    return pvcs().any(|pvc| is_reserved_for(pv, pvc));
                }
                let chosen_for = snapshot.assumed_pvc(meta::name(&pv.metadata));
                chosen_for.is_none_or(|key| pvcs().any(|pvc| meta::key(&pvc.metadata) == *key))
            };
            volumes.candidate_pvs = snapshot
                .storage
                .pvs
                .all()
                .filter(|pv| is_candidate(pv))
                .cloned()
                .collect();
        }
        volumes
    }

    fn add_pvc(
        &mut self,
        pod: &Pod,
        name: &str,
        is_ephemeral: bool,
        snapshot: &Snapshot,
    ) -> Result<(), PvcError> {
        let storage = &snapshot.storage;
        let key = ObjectKey::new(meta::namespace(&pod.metadata), name);
        let pvc = match storage.pvcs.get(&key) {
            Some(pvc) => pvc,
            None if is_ephemeral => return Err(PvcError::NotCreatedYet(name.to_owned())),
            None => return Err(PvcError::NotFound(name.to_owned())),
        };
        if is_ephemeral && meta::controller_uid(&pvc.metadata) != Some(meta::uid(&pod.metadata)) {
            return Err(PvcError::NotOwned {
                pvc: key,
                pod: meta::key(&pod.metadata),
            });
        }
        let volume_not_found = || PvcError::VolumeNotFound {
            pvc: name.to_owned(),
            pv: volume_name(pvc).to_owned(),
        };
        if pvc.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Lost") {
            return Err(volume_not_found());
        }
        if meta::is_deleting(&pvc.metadata) {
            return Err(PvcError::Deleting(name.to_owned()));
        }
        let mut modes = pvc
            .spec
            .iter()
            .flat_map(|s| s.access_modes.iter().flatten());
        if self.rwop_conflict.is_none() && modes.any(|mode| mode == "ReadWriteOncePod") {
            let uses = |other: &Pod| {
                other.metadata.uid != pod.metadata.uid
                    && pod_pvcs::keys(other).any(|other_key| other_key == key)
            };
            let other_pod = snapshot
                .pods_in(&key.namespace)
                .find(|assigned| assigned.pod.summary.has_pvcs && uses(&assigned.pod));
            self.rwop_conflict = other_pod.map(|assigned| (name.to_owned(), assigned.key()));
        }
        if is_bound(pvc) {
            let pv = storage.pvs.get(&ObjectKey::new("", volume_name(pvc)));
            self.bound_pvs
                .push(pv.ok_or_else(volume_not_found)?.clone());
        } else if storage.is_wait_for_first_consumer(pvc) && volume_name(pvc).is_empty() {
            if !self
                .unbound_pvcs
                .iter()
                .any(|other| Arc::ptr_eq(other, pvc))
            {
                self.unbound_pvcs.push(pvc.clone());
            }
        } else {
            return Err(PvcError::UnboundImmediate);
        }
        Ok(())
    }

    /// Returns why the pod cannot use its volumes on a node, or `None` if it can.
    pub(super) fn failure(&self, node: &Node, storage: &StorageCache) -> Option<FailureReason> {
        if let Some((pvc, other_pod)) = &self.rwop_conflict {
            let reason = "node(s) unavailable due to PersistentVolumeClaim with \
                ReadWriteOncePod access mode already in-use by another pod";
            return Some((
                reason,
                format!("ReadWriteOncePod PVC {pvc} is in use by pod {other_pod}"),
            ));
        }
        self.node_failure(node, storage)
    }

    /// Like [`Self::failure`], without the conflicts that preemption can resolve.
    pub(super) fn node_failure(
        &self,
        node: &Node,
        storage: &StorageCache,
    ) -> Option<FailureReason> {
        for pv in &self.bound_pvs {
            let name = meta::name(&pv.metadata);
            if !pv_helpers::is_accessible_from(node, pv) {
                return Some((
                    "node(s) didn't match PersistentVolume's node affinity",
                    format!("volume {name} is on another node"),
                ));
            }
            if !matches_zone_labels(pv, node) {
                return Some((
                    "node(s) had no available volume zone",
                    format!("volume {name} is in another zone"),
                ));
            }
        }
        let sources = match self.find_pv_sources(node, storage) {
            Ok(sources) => sources,
            Err(error) => {
                return Some((
                    "node(s) didn't find available persistent volumes to bind",
                    error.to_string(),
                ));
            }
        };
        // A volume that is already being provisioned has used its capacity already.
        let needs_provisioning =
            |pvc: &PersistentVolumeClaim| meta::annotation(&pvc.metadata, SELECTED_NODE).is_none();
        let mut entries = self.unbound_pvcs.iter().zip(&self.capacities).zip(sources);
        let ((pvc, _), _) = entries.find(|((pvc, capacity), source)| {
            matches!(source, PvSource::Provisioned)
                && needs_provisioning(pvc)
                && !capacity.is_accessible_from(node)
        })?;
        Some((
            "node(s) did not have enough free storage",
            format!(
                "PVC {}: the CSI driver has insufficient capacity on this node",
                meta::name(&pvc.metadata)
            ),
        ))
    }

    /// Returns the available and the requested bytes of each StorageClass on a node: those of the
    /// existing PVs that the pod would get or, if there are none, those that drivers publish.
    pub(super) fn utilization_by_class(
        &self,
        node: &Node,
        storage: &StorageCache,
    ) -> BTreeMap<&str, (i64, i64)> {
        let sources = self.find_pv_sources(node, storage).unwrap_or_default();
        let binds_pvs = sources.iter().any(|s| matches!(s, PvSource::Existing(_)));
        let mut classes: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
        for ((pvc, capacity), source) in self.unbound_pvcs.iter().zip(&self.capacities).zip(sources)
        {
            let bytes = match source {
                PvSource::Existing(pv) => Some(pv_capacity_bytes(pv)),
                PvSource::Provisioned => capacity.free_bytes(node).filter(|_| !binds_pvs),
            };
            let Some(bytes) = bytes else { continue };
            let (available, requested) = classes.entry(class_of_pvc(pvc)).or_default();
            // The new volumes of a class all come out of the same capacity.
            *available = bytes.saturating_add(if binds_pvs { *available } else { 0 });
            *requested = requested.saturating_add(pvc_request_bytes(pvc));
        }
        classes
    }

    /// Returns the PV source of each unbound PVC if the pod is placed on this node.
    pub(super) fn find_pv_sources(
        &self,
        node: &Node,
        storage: &StorageCache,
    ) -> Result<Vec<PvSource<'_>>, BindError> {
        let mut matched_pvs = Vec::new();
        let mut sources = Vec::new();
        for pvc in &self.unbound_pvcs {
            let name = meta::name(&pvc.metadata);
            let selected = meta::annotation(&pvc.metadata, SELECTED_NODE);
            if let Some(other) = selected.filter(|selected| *selected != meta::name(&node.metadata))
            {
                return Err(BindError::ProvisioningElsewhere {
                    pvc: name.to_owned(),
                    node: other.to_owned(),
                });
            }
            let find = |scope| {
                matching::find_matching_volume(pvc, self.candidate_pvs.iter(), scope, &matched_pvs)
                    .filter(|_| selected.is_none())
            };
            let found = find(MatchScope::OnNode(node));
            if found.is_none()
                && let Some(reserved) = find(MatchScope::PreBound)
            {
                return Err(BindError::ReservedElsewhere {
                    pvc: name.to_owned(),
                    pv: meta::name(&reserved.metadata).to_owned(),
                });
            }
            sources.push(match found {
                Some(pv) => {
                    matched_pvs.push(meta::name(&pv.metadata));
                    PvSource::Existing(pv)
                }
                None => check_provisionable(pvc, node, storage)
                    .map(|()| PvSource::Provisioned)
                    .map_err(|reason| BindError::NotProvisionable {
                        pvc: name.to_owned(),
                        reason,
                    })?,
            });
        }
        Ok(sources)
    }
}

/// Checks that a volume can be dynamically provisioned for the PVC on a node.
fn check_provisionable(
    pvc: &PersistentVolumeClaim,
    node: &Node,
    storage: &StorageCache,
) -> Result<(), NotProvisionable> {
    let Some(class) = storage.storage_class(pvc) else {
        return Err(NotProvisionable::ClassNotFound);
    };
    if class.provisioner == NO_PROVISIONER {
        return Err(NotProvisionable::NoProvisioner);
    }
    if !matching::is_topology_allowed(class, node) {
        return Err(NotProvisionable::TopologyNotAllowed);
    }
    if class.provisioner == local_storage::PROVISIONER && local_storage_dir(node).is_none() {
        return Err(NotProvisionable::NoLocalStorage);
    }
    Ok(())
}

/// Returns whether the node matches the PV's zone and region labels. A label can list several
/// zones, separated by `__`, and is ignored if one of them is empty.
///
/// A node without any topology label matches every PV, because the nodes of a single-zone cluster
/// may have none.
fn matches_zone_labels(pv: &PersistentVolume, node: &Node) -> bool {
    let node_label = |key: &str| meta::label(&node.metadata, key);
    if TOPOLOGY_LABELS.iter().all(|key| node_label(key).is_none()) {
        return true;
    }
    TOPOLOGY_LABELS.iter().all(|key| {
        let Some(zones) = meta::label(&pv.metadata, key) else {
            return true;
        };
        let node_zone = node_label(key).or_else(|| node_label(ga_topology_label(key)));
        zones
            .split("__")
            .any(|zone| zone.is_empty() || Some(zone) == node_zone)
    })
}

/// Returns the label that replaced a beta topology label, or `key` itself for any other label.
fn ga_topology_label(key: &str) -> &str {
    match key {
        "failure-domain.beta.kubernetes.io/zone" => "topology.kubernetes.io/zone",
        "failure-domain.beta.kubernetes.io/region" => "topology.kubernetes.io/region",
        _ => key,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn zone_labels_match_as_in_volume_zone() {
        let zone = "topology.kubernetes.io/zone";
        let region = "topology.kubernetes.io/region";
        let beta_zone = "failure-domain.beta.kubernetes.io/zone";
        for (pv_labels, node_labels, expected) in [
            (json!({ zone: "a" }), json!({}), true),
            (json!({ zone: "a" }), json!({ region: "r" }), false),
            (json!({ zone: "a" }), json!({ zone: "b" }), false),
            (json!({ zone: "a__b" }), json!({ zone: "b" }), true),
            (json!({ zone: "" }), json!({ zone: "b" }), true),
            (json!({ beta_zone: "a" }), json!({ zone: "a" }), true),
            (json!({ beta_zone: "a" }), json!({ zone: "b" }), false),
            (json!({ zone: "a" }), json!({ beta_zone: "a" }), false),
        ] {
            let pv = from_value(json!({ "metadata": { "labels": pv_labels } })).unwrap();
            let node = from_value(json!({ "metadata": { "labels": node_labels } })).unwrap();
            assert_eq!(
                matches_zone_labels(&pv, &node),
                expected,
                "{pv_labels} on {node_labels}"
            );
        }
    }
}
