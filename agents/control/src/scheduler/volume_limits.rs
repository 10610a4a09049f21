//! Enforces a CSI driver's limit on attached volumes per node, and keeps pods off nodes that lack a
//! driver that asks for this (kube-scheduler's NodeVolumeLimits plugin).

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::object::ObjectKey;

use super::snapshot::Snapshot;
use super::storage::StorageCache;
use super::volumes::FailureReason;
use crate::controllers::storage::pod_pvcs;
use crate::controllers::storage::pv_helpers::{csi_source, volume_name};
use crate::meta;

/// Returns the pod's PVCs whose volumes belong to a driver or will be provisioned by it.
fn pvcs_of_driver<'a>(
    pod: &'a Pod,
    driver: &'a str,
    storage: &'a StorageCache,
) -> impl Iterator<Item = ObjectKey> + 'a {
    pod_pvcs::keys(pod).filter(move |key| {
        storage.pvcs.get(key).is_some_and(|pvc| {
            match storage.pvs.get(&ObjectKey::new("", volume_name(pvc))) {
                Some(pv) => csi_source(pv).is_some_and(|source| source.driver == driver),
                None => storage
                    .storage_class(pvc)
                    .is_some_and(|class| class.provisioner == driver),
            }
        })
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
            !is_registered(driver) && pvcs_of_driver(pod, driver, storage).next().is_some()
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
            let attached: BTreeSet<ObjectKey> = others
                .flat_map(|assigned| pvcs_of_driver(&assigned.pod, driver, storage))
                .collect();
            let additional = pvcs_of_driver(pod, driver, storage)
                .filter(|pvc| !attached.contains(pvc))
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
