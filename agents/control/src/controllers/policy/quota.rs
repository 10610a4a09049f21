//! ResourceQuotas: the limits are taken over from the spec, and what the namespace uses is counted (Kubernetes
//! `pkg/controller/resourcequota`). The API server adds what is created, in the transaction that creates it; what goes is found here.
//!
//! A count is made only when everything is known that was charged until the quota was read, and it is written only if nothing was charged
//! since: so it never misses an object.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::env::WallMs;

use super::usage;
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan};
use crate::schedule::resources::Resources;
use crate::store::Store;
use crate::world::{Seen, World};

/// How soon a quota is looked at again whose objects are not all known yet.
const SOON: Duration = Duration::from_millis(10);
/// How often it is counted although nothing has happened.
const PATIENCE: Duration = Duration::from_secs(300);

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "resourcequota-controller", reconcile, wakes, all, pace: Duration::from_millis(20) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    let mut count = |namespace: &str| world.quotas.in_namespace(namespace).for_each(|quota| wake.object(&quota.metadata));
    match seen {
        // What the API server charges to it is right.
        Seen::ResourceQuota(pair) if pair.changed(|q| (q.spec.clone(), q.status.as_ref().and_then(|s| s.hard.clone()))) => {
            pair.new.iter().for_each(|quota| count(meta::namespace(&quota.metadata)));
        }
        // A pod that is gone or has ended uses nothing. One that gets a deadline leaves the scope NotTerminating.
        Seen::Pod(pair) if pair.changed(|pod| (meta::terminal(pod), meta::deleting(&pod.metadata), has_deadline(pod))) => {
            pair.old.iter().for_each(|pod| count(meta::namespace(&pod.metadata)));
        }
        Seen::Service(pair) if pair.new.is_none() => pair.old.iter().for_each(|old| count(meta::namespace(&old.metadata))),
        // The status of a PVC decides on its scopes and its size too, and admission does not see status updates.
        Seen::PersistentVolumeClaim(pair) if pair.changed(|pvc| (usage::of_claim(pvc), usage::attributes_classes(pvc).join(","))) => {
            pair.old.iter().for_each(|old| count(meta::namespace(&old.metadata)));
        }
        Seen::ResourceClaim(pair) if pair.new.is_none() => pair.old.iter().for_each(|old| count(meta::namespace(&old.metadata))),
        Seen::Object { id, new: None, .. } => count(&id.key.namespace),
        _ => {}
    }
}

fn has_deadline(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.active_deadline_seconds.is_some())
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.quotas.all().for_each(|quota| wake.object(&quota.metadata));
}

/// One look at one quota.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(quota) = input.world.quotas.get(input.key).filter(|quota| !meta::deleting(&quota.metadata)) else { return plan };
    if !knows_all(input.world, quota) {
        plan.recheck_in(SOON);
        return plan;
    }
    plan.recheck_in(PATIENCE);
    let hard = quota.spec.as_ref().and_then(|s| s.hard.clone()).unwrap_or_default();
    let used = count(quota, input.world, input.now, &mut plan);
    let old = quota.status.clone().unwrap_or_default();
    let (old_hard, old_used) = (old.hard.unwrap_or_default(), old.used.unwrap_or_default());
    let is_right = |name: &String| old_used.get(name).and_then(|old| usage::read(name, old)) == Some(used.get(name));
    if old_hard == hard && old_used.len() == hard.len() && hard.keys().all(is_right) {
        return plan;
    }
    let used: BTreeMap<String, Quantity> = hard.keys().map(|name| (name.clone(), usage::show(name, used.get(name)))).collect();
    let mut object = meta::to_json(quota.as_ref());
    object["status"] = meta::to_json(&ResourceQuotaStatus { hard: Some(hard), used: Some(used) });
    let expect = meta::revision(&quota.metadata);
    plan.push(Action::Update { kind: Kind::ResourceQuota, object, expect, subresource: "status" });
    plan
}

/// Whether everything is known that was charged when the quota was last written: of each object that is there, its state of then or a later
/// one.
fn knows_all(world: &World, quota: &ResourceQuota) -> bool {
    fn holds<T: Metadata<Ty = ObjectMeta>>(world: &World, kind: Kind, store: &Store<T>, namespace: &str) -> bool {
        let mut there = world.graph.in_namespace(kind, namespace);
        there.all(|(key, row)| store.get(key).is_some_and(|known| meta::revision(known.metadata()) >= row.revision))
    }
    let namespace = meta::namespace(&quota.metadata);
    let mut pods = world.graph.in_namespace(Kind::Pod, namespace);
    world.graph.revision() >= meta::revision(&quota.metadata)
        && pods.all(|(key, row)| world.pods.packed(key).is_some_and(|known| known.brief.revision >= row.revision))
        && holds(world, Kind::Service, &world.services, namespace)
        && holds(world, Kind::PersistentVolumeClaim, &world.claims, namespace)
        && holds(world, Kind::ResourceClaim, &world.device_claims, namespace)
}

/// What a namespace uses of what a quota counts.
fn count(quota: &ResourceQuota, world: &World, now: WallMs, plan: &mut Plan) -> Resources {
    let namespace = meta::namespace(&quota.metadata);
    let mut used = Resources::default();
    let pods = world.pods.such_in(namespace, |_| true).into_iter().filter(|pod| usage::counts_pod(quota, pod));
    pods.for_each(|pod: &Arc<Pod>| {
        let left = usage::left(pod, now);
        if let Some(left) = left.filter(|left| !left.is_zero()) {
            plan.recheck_in(left);
        }
        used.add(&usage::of_pod(pod, kontiki_base::mutant!("M78", left != Some(Duration::ZERO), !meta::node_of(pod).is_empty())));
    });
    let claims = world.claims.in_namespace(namespace).filter(|claim| usage::counts_claim(quota, claim));
    claims.for_each(|claim| used.add(&usage::of_claim(claim)));
    if !usage::has_scopes(quota) {
        world.services.in_namespace(namespace).for_each(|service| used.add(&usage::of_service(service)));
        world.device_claims.in_namespace(namespace).for_each(|claim| used.add(&usage::of_devices(claim)));
        let others = world.graph.content_of(namespace);
        let others = others.filter(|(kind, _)| ![Kind::Pod, Kind::PersistentVolumeClaim, Kind::Service].contains(kind));
        others.for_each(|(kind, number)| used.add(&usage::of_objects(kind, number)));
    }
    used
}
