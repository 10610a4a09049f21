//! Checks whether a CSI driver's published capacity suffices for a new volume (part of
//! kube-scheduler's VolumeBinding plugin).

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use kontiki_base::local_storage::CONTROLLER_NODES_ANNOTATION;
use kontiki_base::object::ObjectKey;

use super::storage::StorageCache;
use crate::pv_helpers::{class_of_pvc, pvc_request_bytes};
use crate::{meta, quantity, selector};

/// The CSIStorageCapacity objects that are large enough for one PVC, or `None` if its driver
/// publishes no capacity.
#[derive(Debug)]
pub(super) struct SufficientCapacity(Option<Vec<Arc<CSIStorageCapacity>>>);

impl SufficientCapacity {
    /// Collects the sufficient capacities, once for all nodes.
    pub(super) fn for_pvc(pvc: &PersistentVolumeClaim, storage: &StorageCache) -> Self {
        let driver = storage
            .storage_class(pvc)
            .and_then(|class| storage.drivers.get(&ObjectKey::new("", &class.provisioner)));
        // Kontiki's built-in CSI sidecars do not publish capacity.
        let publishes = driver.is_some_and(|d| {
            d.spec.storage_capacity == Some(true)
                && meta::annotation(&d.metadata, CONTROLLER_NODES_ANNOTATION).is_none()
        });
        let is_sufficient = |capacity: &&Arc<CSIStorageCapacity>| {
            let largest = capacity
                .maximum_volume_size
                .as_ref()
                .or(capacity.capacity.as_ref());
            capacity.storage_class_name == class_of_pvc(pvc)
                && largest.and_then(|q| quantity::parse_units(&q.0)) >= Some(pvc_request_bytes(pvc))
        };
        Self(publishes.then(|| {
            storage
                .capacities
                .all()
                .filter(is_sufficient)
                .cloned()
                .collect()
        }))
    }

    /// Returns the capacities that the node can access. One without a topology is accessible from
    /// no node.
    fn accessible_from(&self, node: &Node) -> impl Iterator<Item = &Arc<CSIStorageCapacity>> {
        self.0.iter().flatten().filter(|capacity| {
            capacity
                .node_topology
                .as_ref()
                .is_some_and(|topology| selector::matches(topology, node.metadata.labels.as_ref()))
        })
    }

    pub(super) fn is_accessible_from(&self, node: &Node) -> bool {
        self.0.is_none() || self.accessible_from(node).next().is_some()
    }

    /// Returns the free bytes of the largest capacity that the node can access, if they are known.
    pub(super) fn free_bytes(&self, node: &Node) -> Option<i64> {
        self.accessible_from(node)
            .filter_map(|capacity| quantity::parse_units(&capacity.capacity.as_ref()?.0))
            .max()
    }
}
