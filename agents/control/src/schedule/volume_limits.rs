//! A driver attaches only so many volumes to a node (kube-scheduler's plugin NodeVolumeLimits).

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::object::ObjectKey;

use super::snapshot::Snapshot;
use super::storage::Storage;
use super::volumes::Why;
use crate::controllers::storage::claims;
use crate::controllers::storage::words::{csi, volume_name};
use crate::meta;

/// The claims of a pod whose volumes are a driver's, or will be.
fn of_driver<'a>(pod: &'a Pod, driver: &'a str, storage: &'a Storage) -> impl Iterator<Item = ObjectKey> + 'a {
    claims::keys(pod).filter(move |key| {
        storage.claims.get(key).is_some_and(|claim| match storage.volumes.get(&ObjectKey::new("", volume_name(claim))) {
            Some(volume) => csi(volume).is_some_and(|source| source.driver == driver),
            None => storage.class(claim).is_some_and(|class| class.provisioner == driver),
        })
    })
}

/// Why a node cannot have the pod's volumes beside those that it has.
pub(super) fn refuses(pod: &Pod, node: &Node, snapshot: &Snapshot) -> Option<Why> {
    claims::of_pod(pod).next()?;
    let (storage, name) = (&snapshot.storage, meta::name(&node.metadata));
    storage.csi_nodes.get(&ObjectKey::new("", name))?.spec.drivers.iter().find_map(|row| {
        let (driver, limit) = (&row.name, usize::try_from(row.allocatable.as_ref()?.count?).ok()?);
        let others = snapshot.node(name)?.pods.iter().filter_map(|key| snapshot.placed(key)).filter(|placed| placed.pod.brief.claims);
        let taken: BTreeSet<ObjectKey> = others.flat_map(|placed| of_driver(&placed.pod, driver, storage)).collect();
        let more = of_driver(pod, driver, storage).filter(|claim| !taken.contains(claim)).collect::<BTreeSet<_>>().len();
        let numbers = || format!("volumes of driver {driver}: {more} more wanted, {} of {limit} taken", taken.len());
        (more > 0 && taken.len() + more > limit).then(|| ("node(s) exceed max volume count", numbers()))
    })
}
