//! The next step of a claim, a volume or an attachment of a driver without sidecars.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::call::{Call, FINALIZER, Verb, Work};
use super::{create, route};
use crate::controllers::finalizers::{self, holds};
use crate::controllers::storage::attach::is_in_use;
use crate::controllers::storage::matching::reaches;
use crate::controllers::storage::words::{
    self, PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER, asked, change, csi, size, tell, volume_name,
};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};
use crate::world::{ObjectId, World};

/// Annotation of an attachment: the driver's id of the node, which may be gone when the volume is detached.
const NODE_ID: &str = "csi.alpha.kubernetes.io/node-id";

const CLAIM: Kind = Kind::PersistentVolumeClaim;
const VOLUME: Kind = Kind::PersistentVolume;
const ORDER: Kind = Kind::VolumeAttachment;

/// The objects that have a next step, each with its driver. Those that are `busy` are not looked at.
pub fn due(world: &World, busy: impl Fn(&ObjectId) -> bool) -> Vec<(ObjectId, String)> {
    if world.drivers.is_empty() {
        return Vec::new();
    }
    let all = [ORDER, VOLUME, CLAIM].into_iter().flat_map(|kind| world.keys(kind).into_iter().map(move |key| ObjectId { kind, key }));
    let all = all.filter(|id| !busy(id) && next(world, id).is_some());
    all.filter_map(|id| subject(world, &id).map(|(_, driver)| (id, driver.to_owned()))).collect()
}

/// An object, and its driver.
fn subject<'a>(world: &'a World, id: &ObjectId) -> Option<(&'a ObjectMeta, &'a str)> {
    match id.kind {
        ORDER => world.attachments.get(&id.key).map(|order| (&order.metadata, order.spec.attacher.as_str())),
        VOLUME => world.volumes.get(&id.key).and_then(|volume| Some((&volume.metadata, csi(volume)?.driver.as_str()))),
        _ => {
            let claim = world.claims.get(&id.key)?;
            let bound = volume_of(world, claim).filter(|_| !holds(&claim.metadata, FINALIZER)).and_then(|volume| csi(volume));
            Some((&claim.metadata, bound.map(|csi| csi.driver.as_str()).or(meta::annotation(&claim.metadata, STORAGE_PROVISIONER[0]))?))
        }
    }
}

fn volume_of<'a>(world: &'a World, claim: &PersistentVolumeClaim) -> Option<&'a Arc<PersistentVolume>> {
    world.volumes.get(&ObjectKey::new("", volume_name(claim))).filter(|volume| words::is_bound(claim) && words::is_for(volume, claim))
}

/// The next step of an object; `None`: it is as it should be, or waits for somebody else.
pub fn next(world: &World, id: &ObjectId) -> Option<Work> {
    let (about, driver) = subject(world, id)?;
    if route::controller_nodes(world, driver).is_none() {
        // Its own sidecars take over. Without a CSIDriver nobody does, and what it has is not forgotten.
        return world.drivers.get(&ObjectKey::new("", driver)).and_then(|_| let_go(id.kind, about));
    }
    match id.kind {
        ORDER => of_order(world, world.attachments.get(&id.key)?),
        VOLUME => of_volume(world, world.volumes.get(&id.key)?),
        _ => of_claim(world, world.claims.get(&id.key)?, driver),
    }
}

fn write(action: Action) -> Option<Work> {
    Some(Work::Write(Plan { actions: vec![action], ..Plan::nothing() }))
}

fn let_go(kind: Kind, about: &ObjectMeta) -> Option<Work> {
    holds(about, FINALIZER).then(|| finalizers::remove(kind, about, FINALIZER, Vec::new())).and_then(write)
}

/// A call about a volume that is there.
fn call(world: &World, kind: Kind, about: &ObjectMeta, volume: &Arc<PersistentVolume>, verb: Verb) -> Option<Work> {
    let source = csi(volume)?;
    let secret = match verb {
        Verb::Attach(_) | Verb::Detach(_) => source.controller_publish_secret_ref.clone(),
        Verb::Expand(_) => source.controller_expand_secret_ref.clone(),
        Verb::Create { .. } | Verb::Delete => create::secret_of(volume),
    };
    let nodes = route::nodes(world, &source.driver, meta::name(&volume.metadata), |node| reaches(node, volume));
    Some(Work::Call(Box::new(Call { kind, about: about.clone(), nodes, volume: Arc::clone(volume), secret, verb })))
}

fn of_claim(world: &World, claim: &PersistentVolumeClaim, driver: &str) -> Option<Work> {
    let about = &claim.metadata;
    let (begun, made) = (holds(about, FINALIZER), world.volumes.get(&ObjectKey::new("", create::name_for(claim))).is_some());
    if begun && made {
        return let_go(CLAIM, about);
    }
    if let Some(volume) = volume_of(world, claim).filter(|volume| !meta::deleting(about) && size(volume) < asked(claim)) {
        return call(world, CLAIM, about, volume, Verb::Expand(asked(claim)));
    }
    let class = world.storage_classes.get(&ObjectKey::new("", words::class_of(claim)));
    let selected = meta::annotation(about, SELECTED_NODE);
    let waits = class.is_some_and(|class| words::waits_for_consumer(class)) && selected.is_none();
    let wanted = !made && !waits && !meta::deleting(about) && volume_name(claim).is_empty();
    // What was begun is finished even for a claim that goes: only a volume that has an object is deleted again.
    if !begun && !wanted {
        return None;
    }
    match create::call(world, claim, driver) {
        Ok(call) if begun || call.nodes.is_empty() => Some(Work::Call(Box::new(call))),
        Ok(_) => write(finalizers::add(CLAIM, about, FINALIZER)),
        Err(_) if begun => let_go(CLAIM, about),
        Err(_) if selected.is_some_and(|node| world.node(node).is_none()) => {
            write(change(CLAIM, about, json!({ "metadata": { "annotations": { SELECTED_NODE: null } } }), Vec::new()))
        }
        Err(why) => write(tell(CLAIM, about, EventType::Warning, "ProvisioningFailed", why)),
    }
}

fn of_volume(world: &World, volume: &Arc<PersistentVolume>) -> Option<Work> {
    let (about, source) = (&volume.metadata, csi(volume)?);
    let claimed = words::reference(volume).is_some_and(|claim| claim.uid.is_some());
    // The phase lags behind a person who hands the volume to another claim.
    let taken = || {
        words::reference(volume).and_then(|r| world.claims.get(&words::claim_key(r))).is_some_and(|c| volume_of(world, c) == Some(volume))
    };
    let released = claimed && volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Released") && !taken();
    let ours = meta::annotation(about, PROVISIONED_BY) == Some(&source.driver);
    let with_data = ours && volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    let used = || {
        world.attachments.all().any(|order| order.spec.source.persistent_volume_name == about.name)
            || world.nodes.all().any(|node| meta::node_ready(node) && is_in_use(node, source))
    };
    match (meta::deleting(about), holds(about, FINALIZER)) {
        (false, false) => write(finalizers::add(VOLUME, about, FINALIZER)),
        (false, true) if released && with_data => {
            let (key, uid, expect) = (meta::key(about), meta::uid(about), Some(meta::revision(about)));
            write(Action::Delete { kind: VOLUME, key, uid, expect, grace: None, propagation: None, guards: Vec::new() })
        }
        (true, true) if (with_data && claimed && !released) || taken() || used() => None,
        (true, true) if released && with_data => call(world, VOLUME, about, volume, Verb::Delete),
        (true, true) => let_go(VOLUME, about),
        _ => None,
    }
}

fn of_order(world: &World, order: &VolumeAttachment) -> Option<Work> {
    let (about, spec) = (&order.metadata, &order.spec);
    let Some(volume) = world.volumes.get(&ObjectKey::new("", spec.source.persistent_volume_name.as_ref()?)) else {
        // Somebody has removed it by force, and with it all that the driver would have to be told.
        return let_go(ORDER, about).filter(|_| meta::deleting(about));
    };
    let noted = meta::annotation(about, NODE_ID).filter(|_| holds(about, FINALIZER)).map(str::to_owned);
    match (noted, meta::deleting(about)) {
        (Some(id), true) => call(world, ORDER, about, volume, Verb::Detach(id)),
        (Some(_), false) if order.status.as_ref().is_some_and(|status| status.attached) => None,
        (Some(id), false) => call(world, ORDER, about, volume, Verb::Attach(id)),
        (None, true) => let_go(ORDER, about),
        (None, false) => {
            let id = &route::registration(world, &spec.node_name, &spec.attacher)?.node_id;
            let all: Vec<&str> =
                about.finalizers.iter().flatten().map(String::as_str).filter(|f| *f != FINALIZER).chain([FINALIZER]).collect();
            write(change(ORDER, about, json!({ "metadata": { "finalizers": all, "annotations": { NODE_ID: id } } }), Vec::new()))
        }
    }
}
