//! Enforces a CSI driver's limit on attached volumes per node, and keeps pods off nodes that lack a
//! driver that asks for this (kube-scheduler's NodeVolumeLimits plugin).

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kontiki_base::object::ObjectKey;

use super::snapshot::Snapshot;
use super::storage::StorageCache;
use super::volumes::FailureReason;
use crate::controllers::storage::pod_pvcs;
use crate::meta;
use crate::pv_helpers::{csi_source, volume_name};

/// Identifies a volume of a driver. Several PVs can name the same one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum VolumeId<'a> {
    Handle(&'a str),
    /// The volume of this PVC is not provisioned yet.
    Pvc(ObjectKey),
}

fn volume_id<'a>(pv: &'a PersistentVolume, driver: &str) -> Option<VolumeId<'a>> {
    let source = csi_source(pv).filter(|source| source.driver == driver)?;
    Some(VolumeId::Handle(&source.volume_handle))
}

/// Returns the pod's volumes that belong to a driver or will be provisioned by it.
fn volumes_of_driver<'a>(
    pod: &'a Pod,
    driver: &'a str,
    storage: &'a StorageCache,
) -> impl Iterator<Item = VolumeId<'a>> + 'a {
    pod_pvcs::keys(pod).filter_map(move |key| {
        let pvc = storage.pvcs.get(&key)?;
        if let Some(pv) = storage.pvs.get(&ObjectKey::new("", volume_name(pvc))) {
            return volume_id(pv, driver);
        }
        (storage.storage_class(pvc)?.provisioner == driver).then_some(VolumeId::Pvc(key))
    })
}

/// Returns a driver of the pod's volumes that has `preventPodSchedulingIfMissing`, and has not
/// registered on the node.
fn missing_driver<'a>(pod: &Pod, node: &str, storage: &'a StorageCache) -> Option<&'a str> {
    let is_registered = |driver: &str| {
        let csi_node = storage.csi_nodes.get(&ObjectKey::new("", node));
        csi_node.is_some_and(|csi_node| csi_node.spec.drivers.iter().any(|d| d.name == driver))
    };
    storage
        .drivers
        .all()
        .filter(|driver| driver.spec.prevent_pod_scheduling_if_missing == Some(true))
        .map(|driver| meta::name(&driver.metadata))
        .find(|driver| {
            !is_registered(driver) && volumes_of_driver(pod, driver, storage).next().is_some()
        })
}

/// Returns why the node cannot attach the pod's volumes in addition to its current ones, or `None`
/// if it can.
pub(super) fn check(pod: &Pod, node: &Node, snapshot: &Snapshot) -> Option<FailureReason> {
    pod_pvcs::of_pod(pod).next()?;
    let storage = &snapshot.storage;
    let name = meta::name(&node.metadata);
    if let Some(driver) = missing_driver(pod, name, storage) {
        let detail = format!("{driver} CSI driver is not installed on the node");
        return Some(("node(s) lack a required CSI driver", detail));
    }
    storage
        .csi_nodes
        .get(&ObjectKey::new("", name))?
        .spec
        .drivers
        .iter()
        .find_map(|node_driver| {
            let driver = &node_driver.name;
            let limit = usize::try_from(node_driver.allocatable.as_ref()?.count?).ok()?;
            let others = snapshot
                .pods_on(snapshot.node(name)?)
                .filter(|assigned| assigned.pod.summary.has_pvcs);
            // The volume of a deleted pod counts until it is detached.
            let attached_pvs = storage.attached_pvs(name);
            let attached: BTreeSet<VolumeId<'_>> = others
                .flat_map(|assigned| volumes_of_driver(&assigned.pod, driver, storage))
                .chain(attached_pvs.filter_map(|pv| volume_id(pv, driver)))
                .collect();
            let additional = volumes_of_driver(pod, driver, storage)
                .filter(|volume| !attached.contains(volume))
                .collect::<BTreeSet<_>>()
                .len();
            let detail = || {
                format!(
                    "volumes of driver {driver}: {additional} more requested, {} of {limit} in use",
                    attached.len()
                )
            };
            (additional > 0 && attached.len() + additional > limit)
                .then(|| ("node(s) exceed max volume count", detail()))
        })
}
