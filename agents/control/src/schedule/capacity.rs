//! Where a driver has room for a new volume, if it publishes that (the capacity check of kube-scheduler's plugin VolumeBinding).

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use kontiki_base::disk::CONTROLLER_NODES;
use kontiki_base::object::ObjectKey;

use super::storage::Storage;
use crate::controllers::storage::words::{asked, class_of};
use crate::{meta, quantity, selector};

/// The places that are large enough for one claim.
#[derive(Debug)]
pub(super) struct Room(Option<Vec<Arc<CSIStorageCapacity>>>);

impl Room {
    /// Looks at what is published, once for all nodes.
    pub(super) fn of(claim: &PersistentVolumeClaim, storage: &Storage) -> Self {
        let driver = storage.class(claim).and_then(|class| storage.drivers.get(&ObjectKey::new("", &class.provisioner)));
        // The sidecars that are built in publish nothing.
        let publishes =
            driver.is_some_and(|d| d.spec.storage_capacity == Some(true) && meta::annotation(&d.metadata, CONTROLLER_NODES).is_none());
        let suffices = |place: &&Arc<CSIStorageCapacity>| {
            let largest = place.maximum_volume_size.as_ref().or(place.capacity.as_ref());
            place.storage_class_name == class_of(claim) && largest.and_then(|q| quantity::units(&q.0)) >= Some(asked(claim))
        };
        Self(publishes.then(|| storage.capacities.all().filter(suffices).cloned().collect()))
    }

    /// Whether a node reaches one of them. A place without a topology is reached by none.
    pub(super) fn is_on(&self, node: &Node) -> bool {
        let reaches = |place: &Arc<CSIStorageCapacity>| {
            place.node_topology.as_ref().is_some_and(|topology| selector::matches(topology, node.metadata.labels.as_ref()))
        };
        self.0.as_ref().is_none_or(|places| places.iter().any(reaches))
    }
}
