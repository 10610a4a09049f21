//! Pods that wait to be counted by a Job that is gone or over: nobody counts them, and they may go.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use super::view::{TRACKING, is_finished, is_foreign, is_tracked};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::finalizers;
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Guard, Plan};
use crate::world::{Pair, Seen, World};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "job-orphan-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Pod(Pair { new: Some(pod), .. }) if is_tracked(pod) && counted_by(world, pod).is_err() => wake.object(&pod.metadata),
        Seen::Job(pair) if pair.new.as_ref().is_none_or(|job| is_finished(job)) => {
            let Some(job) = pair.any() else { return };
            let uid = meta::uid(&job.metadata);
            world.pods.owned_by(&uid).filter(|pod| is_tracked(pod)).for_each(|pod| wake.object(&pod.metadata));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.marked).filter(|pod| is_tracked(pod)).for_each(|pod| wake.object(&pod.metadata));
}

/// Whether somebody counts the pod. The error: nobody does, provided that this holds.
fn counted_by(world: &World, pod: &Pod) -> Result<(), Option<Guard>> {
    let Some(owner) = meta::controller_of(&pod.metadata) else { return Err(None) };
    if Kind::of(&owner.api_version, &owner.kind) != Some(Kind::Job) {
        return Ok(());
    }
    let key = ObjectKey::new(meta::namespace(&pod.metadata), owner.name.clone());
    match world.jobs.get(&key).filter(|job| job.metadata.uid.as_ref() == Some(&owner.uid)) {
        Some(job) if is_finished(job) && !is_foreign(job) => Err(None),
        Some(_) => Ok(()),
        None => Err(Some(Guard::Absent { kind: Kind::Job, key, uid: Uid(owner.uid.clone()) })),
    }
}

/// One look at one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(pod) = input.world.pods.get(input.key).filter(|pod| is_tracked(pod)) else { return plan };
    if let Err(guard) = counted_by(input.world, pod) {
        plan.push(finalizers::remove(Kind::Pod, &pod.metadata, TRACKING, guard.into_iter().collect()));
    }
    plan
}
