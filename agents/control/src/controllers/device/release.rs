//! Pods that are done leave the users of their claims. A claim gives its devices back with its last user, and one that was made for a pod goes.

use std::time::Duration;

use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, mutant};

use super::words::{self, FINALIZER};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::finalizers;
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Guard, Plan};
use crate::world::{Pair, Seen, World};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "resource-claim-release-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(_: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::ResourceClaim(Pair { new: Some(claim), .. }) => wake.object(&claim.metadata),
        Seen::Pod(pair) if pair.new.as_deref().is_none_or(words::is_done) => {
            pair.both().flat_map(|pod| words::keys(pod)).for_each(|key| wake.key(key))
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.device_claims.all().for_each(|claim| wake.object(&claim.metadata));
}

/// One look at one claim.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let (mut plan, world) = (Plan::nothing(), input.world);
    let Some(claim) = world.device_claims.get(input.key) else { return plan };
    let pod =
        |name: &str, uid: &str| world.pods.get(&ObjectKey::new(&input.key.namespace, name)).filter(|pod| meta::uid(&pod.metadata).0 == uid);
    let (mut staying, mut guards) = (Vec::new(), Vec::new());
    for user in words::users(claim) {
        match pod(&user.name, &user.uid) {
            // Others than pods leave by themselves.
            _ if user.resource != "pods" || user.api_group.as_ref().is_some_and(|group| !group.is_empty()) => staying.push(user),
            Some(pod) if mutant!("M88", words::is_done(pod), !meta::active(pod)) => {}
            Some(_) => staying.push(user),
            // Another scheduler may have seen it before this server has.
            None => guards.push(Guard::Absent {
                kind: Kind::Pod,
                key: ObjectKey::new(&input.key.namespace, &user.name),
                uid: Uid(user.uid.clone()),
            }),
        }
    }
    let (about, protected) = (&claim.metadata, finalizers::holds(&claim.metadata, FINALIZER));
    let unwanted = staying.is_empty() && protected && meta::deleting(about) && words::allocation(claim).is_some();
    let made_for = meta::controller_of(about).filter(|_| meta::annotation(about, words::POD_CLAIM_NAME).is_some());
    if staying.len() < words::users(claim).len() || unwanted {
        plan.push(words::keep_users(claim, &staying, guards));
    } else if protected && words::allocation(claim).is_none() && meta::deleting(about) {
        // No sooner: other schedulers add it first, and the devices in a second write.
        plan.push(finalizers::remove(Kind::ResourceClaim, about, FINALIZER, Vec::new()));
    } else if !meta::deleting(about)
        && staying.is_empty()
        && made_for.and_then(|owner| pod(&owner.name, &owner.uid)).is_some_and(|pod| meta::terminal(pod))
    {
        let (key, uid) = (input.key.clone(), meta::uid(about));
        plan.push(Action::Delete { kind: Kind::ResourceClaim, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
    }
    plan
}
