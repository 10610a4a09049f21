//! Claims get volumes (Kubernetes `pkg/controller/volume/persistentvolume`, the side of the claims).
//!
//! First the volume says whose it is, then the claim says what it has. Whoever dies in between leaves a state from which the next look goes on: a
//! volume that names a claim is nobody else's.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::matching::{self, Among};
use super::provision;
use super::words::{
    self, BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, change, claim_key, class_of, class_of_volume, is_for, reference, tell,
    volume_name,
};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{EventType, Guard, Plan};
use crate::world::{Pair, Seen, World};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "persistentvolume-binder-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    let waiting = |of: &dyn Fn(&PersistentVolumeClaim) -> bool, wake: &mut Wake<'_>| {
        let claims = world.claims.all().filter(|claim| !words::is_bound(claim) && of(claim));
        claims.for_each(|claim| wake.object(&claim.metadata));
    };
    match seen {
        Seen::PersistentVolumeClaim(Pair { new: Some(claim), .. }) => wake.object(&claim.metadata),
        Seen::PersistentVolume(pair) => {
            pair.both().filter_map(|volume| reference(volume)).for_each(|reference| wake.key(claim_key(reference)));
            // One that is free may be what somebody waits for.
            if let Some(free) = pair.new.as_ref().filter(|new| reference(new).is_none()) {
                let name = meta::name(&free.metadata);
                waiting(&|claim| volume_name(claim) == name || class_of(claim) == class_of_volume(free), wake);
            }
        }
        Seen::StorageClass(pair) => {
            let name = pair.any().map(|class| meta::name(&class.metadata)).unwrap_or_default();
            waiting(&|claim| class_of(claim) == name || class_of(claim).is_empty(), wake);
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.claims.all().for_each(|claim| wake.object(&claim.metadata));
}

/// One look at one claim.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(claim) = input.world.claims.get(input.key) else { return plan };
    if meta::annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        keep(input, claim, &mut plan);
    } else if meta::deleting(&claim.metadata) {
        // Nothing begins for a claim that goes.
    } else if volume_name(claim).is_empty() {
        seek(input, claim, &mut plan);
    } else {
        take(input, claim, &mut plan);
    }
    plan
}

/// A claim that had a volume still has it, or has lost it.
fn keep(input: &Input<'_>, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let name = ObjectKey::new("", volume_name(claim));
    let volume = input.world.volumes.get(&name);
    let (reason, message, guards) = match volume {
        Some(volume) if reference(volume).is_none() || is_for(volume, claim) => return bind(volume, claim, input.now, plan),
        Some(_) => ("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly", Vec::new()),
        None if name.name.is_empty() => {
            ("ClaimLost", "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!", Vec::new())
        }
        None => {
            let gone = Guard::Absent { kind: Kind::PersistentVolume, key: name, uid: Default::default() };
            ("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!", vec![gone])
        }
    };
    if claim.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Lost") {
        plan.push(words::status(Kind::PersistentVolumeClaim, &claim.metadata, json!({ "phase": "Lost" }), guards));
        plan.push(tell(Kind::PersistentVolumeClaim, &claim.metadata, EventType::Warning, reason, message));
    }
}

/// A claim without a wish gets what fits, or what can be made for it.
fn seek(input: &Input<'_>, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let world = input.world;
    let say = |event_type, reason, message: &str| tell(Kind::PersistentVolumeClaim, &claim.metadata, event_type, reason, message);
    let named = claim.spec.as_ref().is_some_and(|s| s.storage_class_name.is_some()) || !class_of(claim).is_empty();
    if let Some(default) = words::default_class(world).filter(|_| !named) {
        // It was made before there was a default.
        let patch = json!({ "spec": { "storageClassName": default } });
        return plan.push(change(Kind::PersistentVolumeClaim, &claim.metadata, patch, Vec::new()));
    }
    let class = world.storage_classes.get(&ObjectKey::new("", class_of(claim)));
    let waits = class.is_some_and(|class| words::waits_for_consumer(class));
    let among = if waits { Among::Meant } else { Among::All };
    if let Some(volume) = matching::find(claim, world.volumes.all(), among, &[]) {
        return bind(volume, claim, input.now, plan);
    }
    match class {
        Some(_) if waits && meta::annotation(&claim.metadata, SELECTED_NODE).is_none() => {
            plan.push(say(EventType::Normal, "WaitForFirstConsumer", "waiting for first consumer to be created before binding"));
        }
        Some(class) => provision::provide(world, claim, class, plan),
        None if class_of(claim).is_empty() => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            plan.push(say(EventType::Normal, "FailedBinding", message));
        }
        None => {
            let message = format!("storageclass.storage.k8s.io {:?} not found", class_of(claim));
            plan.push(say(EventType::Warning, "ProvisioningFailed", &message));
        }
    }
}

/// A claim that names its volume gets it, if it is to be had.
fn take(input: &Input<'_>, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let name = volume_name(claim);
    let volume = input.world.volumes.get(&ObjectKey::new("", name));
    let (reason, message) = match volume {
        None => ("FailedBinding", format!("persistentvolume {name:?} not found")),
        Some(volume) if is_for(volume, claim) => return bind(volume, claim, input.now, plan),
        Some(volume) if reference(volume).is_some() => ("FailedBinding", format!("volume {name:?} already bound to a different claim.")),
        Some(volume) => match matching::mismatch(volume, claim) {
            None => return bind(volume, claim, input.now, plan),
            Some(why) => ("VolumeMismatch", format!("Cannot bind to requested volume {name:?}: {why}")),
        },
    };
    plan.push(tell(Kind::PersistentVolumeClaim, &claim.metadata, EventType::Warning, reason, message));
}

/// What is still missing until both sides say that they belong together, in this order.
fn bind(volume: &PersistentVolume, claim: &PersistentVolumeClaim, now: WallMs, plan: &mut Plan) {
    let (ours, theirs) = (&claim.metadata, &volume.metadata);
    plan.actions.extend(reserve(volume, claim));
    plan.actions.extend(words::phase(volume, "Bound", None, now, Vec::new()));
    if !words::is_bound(claim) {
        let mut annotations = json!({ BIND_COMPLETED: "yes" });
        if volume_name(claim).is_empty() {
            annotations[BOUND_BY_CONTROLLER] = json!("yes");
        }
        let patch = json!({ "metadata": { "annotations": annotations }, "spec": { "volumeName": theirs.name } });
        plan.push(change(Kind::PersistentVolumeClaim, ours, patch, Vec::new()));
    }
    if claim.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Bound") {
        let has = volume.spec.as_ref();
        let status = json!({
            "phase": "Bound",
            "accessModes": has.and_then(|s| s.access_modes.as_ref()),
            "capacity": has.and_then(|s| s.capacity.as_ref()),
            "currentVolumeAttributesClassName": has.and_then(|s| s.volume_attributes_class_name.as_ref()),
        });
        plan.push(words::status(Kind::PersistentVolumeClaim, ours, status, Vec::new()));
    }
}

/// The volume says whose it is, unless it does already.
pub fn reserve(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<crate::plan::Action> {
    let named = reference(volume);
    if named.is_some_and(|r| r.uid.is_some() && r.uid == claim.metadata.uid) {
        return None;
    }
    let of = &claim.metadata;
    let mut patch = json!({ "spec": { "claimRef": {
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": of.namespace, "name": of.name, "uid": of.uid, "resourceVersion": of.resource_version,
    } } });
    if named.is_none() {
        patch["metadata"]["annotations"] = json!({ BOUND_BY_CONTROLLER: "yes" });
    }
    Some(change(Kind::PersistentVolume, &volume.metadata, patch, Vec::new()))
}
