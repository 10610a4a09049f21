//! What the scheduler knows of volumes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use kontiki_base::object::ObjectKey;

use crate::controllers::storage::words::{SELECTED_NODE, class_of, is_bound, waits_for_consumer};
use crate::meta;
use crate::store::Store;
use crate::world::Seen;

/// Claims, volumes and classes, as the informers last saw them.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    /// Claims.
    pub claims: Store<PersistentVolumeClaim>,
    /// Volumes.
    pub volumes: Store<PersistentVolume>,
    /// Classes.
    pub classes: Store<StorageClass>,
    /// The drivers of each node.
    pub csi_nodes: Store<CSINode>,
    /// What drivers want.
    pub drivers: Store<CSIDriver>,
    /// How much room they have left.
    pub capacities: Store<CSIStorageCapacity>,
}

impl Storage {
    /// Takes in a change. Whether a pod that waits may fit now.
    pub fn see(&mut self, seen: &Seen) -> bool {
        match seen {
            Seen::PersistentVolumeClaim(pair) => {
                pair.repeat_in(&mut self.claims);
                // What else is written to a claim changes no pod's chances.
                pair.changed(|claim| {
                    let node = meta::annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned);
                    let owner = meta::controller_uid(&claim.metadata);
                    let phase = claim.status.as_ref().and_then(|status| status.phase.clone());
                    (is_bound(claim), claim.spec.clone(), phase, owner, meta::deleting(&claim.metadata), node)
                })
            }
            Seen::PersistentVolume(pair) => {
                pair.repeat_in(&mut self.volumes);
                // A bound PV counts too: its PVC may have been seen first.
                pair.changed(|volume| (volume.spec.clone(), volume.metadata.labels.clone()))
            }
            Seen::StorageClass(pair) => {
                pair.repeat_in(&mut self.classes);
                true
            }
            Seen::CSINode(pair) => {
                pair.repeat_in(&mut self.csi_nodes);
                true
            }
            Seen::CSIDriver(pair) => {
                pair.repeat_in(&mut self.drivers);
                true
            }
            Seen::CSIStorageCapacity(pair) => {
                pair.repeat_in(&mut self.capacities);
                true
            }
            _ => false,
        }
    }

    /// The class of a claim.
    pub fn class(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<StorageClass>> {
        self.classes.get(&ObjectKey::new("", class_of(claim)))
    }

    /// Whether a claim gets its volume only when a pod wants it.
    pub fn waits(&self, claim: &PersistentVolumeClaim) -> bool {
        self.class(claim).is_some_and(|class| waits_for_consumer(class))
    }
}
