//! Which nodes can have the volumes of a pod (kube-scheduler's plugins VolumeRestrictions, VolumeBinding and VolumeZone).

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kontiki_base::disk;
use kontiki_base::object::ObjectKey;

use super::capacity::Room;
use super::snapshot::Snapshot;
use super::storage::Storage;
use crate::controllers::storage::claims;
use crate::controllers::storage::matching::{self, Among};
use crate::controllers::storage::provision::directory_of;
use crate::controllers::storage::words::{SELECTED_NODE, asked, is_bound, is_for, reference, volume_name};
use crate::meta;

/// The provisioner of classes whose volumes people make by hand.
const NOBODY: &str = "kubernetes.io/no-provisioner";
/// Labels of volumes that say where they are, and that nodes have as well.
const ZONES: &[&str] = &[
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];

/// A refusal: kube-scheduler's words, and what is behind them.
pub(super) type Why = (&'static str, String);

/// What a pod needs of volumes.
#[derive(Debug, Default)]
pub struct Needs {
    /// Why no node will do, whatever it has.
    pub nowhere: Option<String>,
    /// The volumes that its claims have.
    bound: Vec<Arc<PersistentVolume>>,
    /// The claims that wait for the pod to get a node; those that ask for least first.
    pub(super) open: Vec<Arc<PersistentVolumeClaim>>,
    /// Where there is room for each of them.
    room: Vec<Room>,
    /// The volumes that they may get: the free ones, and those that are meant for them.
    free: Vec<Arc<PersistentVolume>>,
    /// A pod that has a claim to itself which this one wants, too.
    rival: Option<(String, ObjectKey)>,
}

/// Where the volume of a claim comes from.
#[derive(Debug)]
pub(super) enum Source<'a> {
    /// It is there.
    Present(&'a Arc<PersistentVolume>),
    /// It will be made on the node.
    Made,
}

impl Needs {
    /// Looks at the claims of a pod.
    pub fn of(pod: &Pod, snapshot: &Snapshot) -> Self {
        let mut needs = Self::default();
        for (name, own) in claims::of_pod(pod) {
            if let Err(why) = needs.add(pod, &name, own, snapshot) {
                needs.nowhere = Some(why);
                return needs;
            }
        }
        needs.open.sort_by_key(|claim| asked(claim));
        needs.room = needs.open.iter().map(|claim| Room::of(claim, &snapshot.storage)).collect();
        if !needs.open.is_empty() {
            let open = |volume: &PersistentVolume| reference(volume).is_none() || needs.open.iter().any(|claim| is_for(volume, claim));
            needs.free = snapshot.storage.volumes.all().filter(|volume| open(volume)).cloned().collect();
        }
        needs
    }

    fn add(&mut self, pod: &Pod, name: &str, own: bool, snapshot: &Snapshot) -> Result<(), String> {
        let storage = &snapshot.storage;
        let key = ObjectKey::new(meta::namespace(&pod.metadata), name);
        let claim = match storage.claims.get(&key) {
            Some(claim) => claim,
            None if own => return Err(format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}")),
            None => return Err(format!("persistentvolumeclaim {name:?} not found")),
        };
        if own && meta::controller_uid(&claim.metadata) != Some(meta::uid(&pod.metadata)) {
            return Err(format!("PVC {key} was not created for pod {} (pod is not owner)", meta::key(&pod.metadata)));
        }
        if claim.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Lost") {
            return Err(format!("persistentvolumeclaim {name:?} bound to non-existent persistentvolume {:?}", volume_name(claim)));
        }
        if meta::deleting(&claim.metadata) {
            return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        let mut modes = claim.spec.iter().flat_map(|s| s.access_modes.iter().flatten());
        if self.rival.is_none() && modes.any(|mode| mode == "ReadWriteOncePod") {
            let uses = |other: &Pod| other.metadata.uid != pod.metadata.uid && claims::keys(other).any(|theirs| theirs == key);
            let rival = snapshot.all_placed().find(|placed| placed.pod.brief.claims && uses(&placed.pod));
            self.rival = rival.map(|placed| (name.to_owned(), meta::key(&placed.pod.metadata)));
        }
        if is_bound(claim) {
            let volume = storage.volumes.get(&ObjectKey::new("", volume_name(claim)));
            let missing = || format!("persistentvolumeclaim {name:?} bound to non-existent persistentvolume {:?}", volume_name(claim));
            self.bound.push(volume.ok_or_else(missing)?.clone());
        } else if storage.waits(claim) && volume_name(claim).is_empty() {
            self.open.push(claim.clone());
        } else {
            return Err("pod has unbound immediate PersistentVolumeClaims".into());
        }
        Ok(())
    }

    /// Why the pod cannot have its volumes on a node.
    pub(super) fn refuses(&self, node: &Node, storage: &Storage) -> Option<Why> {
        if let Some((claim, rival)) = &self.rival {
            let reason = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
            return Some((reason, format!("claim {claim} is in use by pod {rival}, and only one pod may have it")));
        }
        for volume in &self.bound {
            let name = meta::name(&volume.metadata);
            if !matching::reaches(node, volume) {
                return Some(("node(s) didn't match PersistentVolume's node affinity", format!("volume {name} is on another node")));
            }
            if !same_zone(volume, node) {
                return Some(("node(s) had no available volume zone", format!("volume {name} is in another zone")));
            }
        }
        let sources = match self.sources(node, storage) {
            Ok(sources) => sources,
            Err(why) => return Some(("node(s) didn't find available persistent volumes to bind", why)),
        };
        // A volume that is being made has taken its room already.
        let to_order = |claim: &PersistentVolumeClaim| meta::annotation(&claim.metadata, SELECTED_NODE).is_none();
        let mut all = self.open.iter().zip(&self.room).zip(sources);
        let ((claim, _), _) = all.find(|((claim, room), source)| matches!(source, Source::Made) && to_order(claim) && !room.is_on(node))?;
        Some((
            "node(s) did not have enough free storage",
            format!("claim {}: its driver has no room for it here", meta::name(&claim.metadata)),
        ))
    }

    /// Where the volumes of the claims that wait come from, if the pod goes to this node.
    pub(super) fn sources(&self, node: &Node, storage: &Storage) -> Result<Vec<Source<'_>>, String> {
        let mut taken = Vec::new();
        let mut sources = Vec::new();
        for claim in &self.open {
            let name = meta::name(&claim.metadata);
            let selected = meta::annotation(&claim.metadata, SELECTED_NODE);
            if let Some(other) = selected.filter(|selected| *selected != meta::name(&node.metadata)) {
                return Err(format!("the volume of claim {name} is being made on node {other}"));
            }
            let found = matching::find(claim, self.free.iter(), Among::On(node), &taken).filter(|_| selected.is_none());
            if let Some(meant) = self.free.iter().find(|volume| found.is_none() && selected.is_none() && is_for(volume, claim)) {
                return Err(format!("volume {}, which is meant for claim {name}, is on another node", meta::name(&meant.metadata)));
            }
            sources.push(match found {
                Some(volume) => {
                    taken.push(meta::name(&volume.metadata));
                    Source::Present(volume)
                }
                None => may_be_made(claim, node, storage).map(|()| Source::Made).map_err(|why| format!("claim {name}: {why}"))?,
            });
        }
        Ok(sources)
    }
}

/// Whether somebody makes a volume for the claim on a node.
fn may_be_made(claim: &PersistentVolumeClaim, node: &Node, storage: &Storage) -> Result<(), &'static str> {
    let Some(class) = storage.class(claim) else { return Err("its class is gone") };
    if class.provisioner == NOBODY {
        return Err("no volume of its class is free here");
    }
    if !matching::allows(class, node) {
        return Err("its class allows no volumes here");
    }
    if class.provisioner == disk::PROVISIONER && directory_of(node).is_none() {
        return Err("the node's agent keeps no volumes");
    }
    Ok(())
}

/// Whether a node is where the labels of a volume say that it is. Several zones stand in one label, with `__` between them.
fn same_zone(volume: &PersistentVolume, node: &Node) -> bool {
    ZONES.iter().all(|key| match meta::label(&volume.metadata, key) {
        Some(zones) => meta::label(&node.metadata, key).is_some_and(|zone| zones.split("__").any(|z| z == zone)),
        None => true,
    })
}
