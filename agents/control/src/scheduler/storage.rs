//! The scheduler's cache of storage objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use kontiki_base::object::ObjectKey;

use super::refusals::Refusals;
use crate::cluster_state::{ClusterState, Delta};
use crate::meta;
use crate::pv_helpers::{SELECTED_NODE, claim_ref, class_of_pvc, is_bound, is_delay_binding_mode};
use crate::store::Store;

/// The storage objects that the volume filters read, as last observed by the informers.
#[derive(Clone, Debug, Default)]
pub struct StorageCache {
    pub pvcs: Store<PersistentVolumeClaim>,
    pub pvs: Store<PersistentVolume>,
    pub classes: Store<StorageClass>,
    /// The CSI drivers of each node.
    pub csi_nodes: Store<CSINode>,
    pub drivers: Store<CSIDriver>,
    pub capacities: Store<CSIStorageCapacity>,
    /// The name of the PV of each VolumeAttachment, by [`attachment_key`].
    attachments: BTreeMap<(String, String), String>,
    pub(super) refusals: Refusals,
}

/// Returns the names of the node and of the attachment.
fn attachment_key(attachment: &VolumeAttachment) -> (String, String) {
    (
        attachment.spec.node_name.clone(),
        meta::name(&attachment.metadata).to_owned(),
    )
}

fn attachment_entry(attachment: &Arc<VolumeAttachment>) -> Option<((String, String), String)> {
    let pv = attachment.spec.source.persistent_volume_name.clone()?;
    Some((attachment_key(attachment), pv))
}

impl StorageCache {
    pub fn from_state(state: &ClusterState) -> Self {
        let attachments = state.volume_attachments.all();
        Self {
            pvcs: state.pvcs.clone(),
            pvs: state.pvs.clone(),
            classes: state.storage_classes.clone(),
            csi_nodes: state.csi_nodes.clone(),
            drivers: state.csi_drivers.clone(),
            capacities: state.storage_capacities.clone(),
            attachments: attachments.filter_map(attachment_entry).collect(),
            refusals: Refusals::default(),
        }
    }

    /// Applies a change, and returns whether it can make a pending pod schedulable.
    pub fn apply(&mut self, delta: &Delta) -> bool {
        match delta {
            Delta::PersistentVolumeClaim(pair) => {
                pair.apply_to(&mut self.pvcs);
                self.refusals.observe(pair);
                // Other changes to a PVC do not affect scheduling.
                pair.changed(|pvc| {
                    let node = meta::annotation(&pvc.metadata, SELECTED_NODE).map(str::to_owned);
                    let owner = meta::controller_uid(&pvc.metadata);
                    let phase = pvc.status.as_ref().and_then(|status| status.phase.clone());
                    (
                        is_bound(pvc),
                        pvc.spec.clone(),
                        phase,
                        owner,
                        meta::is_deleting(&pvc.metadata),
                        node,
                    )
                })
            }
            Delta::PersistentVolume(pair) => {
                pair.apply_to(&mut self.pvs);
                // A claimed PV concerns only its PVC, for which `ClusterEvent` has an event.
                pair.latest().is_some_and(|pv| claim_ref(pv).is_none())
                    && pair.changed(|pv| (pv.spec.clone(), pv.metadata.labels.clone()))
            }
            Delta::StorageClass(pair) => {
                pair.apply_to(&mut self.classes);
                true
            }
            Delta::CSINode(pair) => {
                pair.apply_to(&mut self.csi_nodes);
                true
            }
            Delta::CSIDriver(pair) => {
                pair.apply_to(&mut self.drivers);
                true
            }
            Delta::CSIStorageCapacity(pair) => {
                pair.apply_to(&mut self.capacities);
                true
            }
            Delta::VolumeAttachment(pair) => {
                if let Some(old) = &pair.old {
                    self.attachments.remove(&attachment_key(old));
                }
                self.attachments
                    .extend(pair.new.as_ref().and_then(attachment_entry));
                pair.new.is_none()
            }
            _ => false,
        }
    }

    /// Returns the PVs that have a VolumeAttachment for the node.
    pub(super) fn attached_pvs(&self, node: &str) -> impl Iterator<Item = &Arc<PersistentVolume>> {
        self.attachments
            .range((node.to_owned(), String::new())..)
            .take_while(move |((other, _), _)| other == node)
            .filter_map(|(_, pv)| self.pvs.get(&ObjectKey::new("", pv)))
    }

    pub fn storage_class(&self, pvc: &PersistentVolumeClaim) -> Option<&Arc<StorageClass>> {
        self.classes.get(&ObjectKey::new("", class_of_pvc(pvc)))
    }

    /// Returns whether the PVC's class delays binding until a pod uses the PVC.
    pub fn is_wait_for_first_consumer(&self, pvc: &PersistentVolumeClaim) -> bool {
        self.storage_class(pvc)
            .is_some_and(|class| is_delay_binding_mode(class))
    }
}
