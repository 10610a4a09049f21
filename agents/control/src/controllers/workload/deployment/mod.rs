//! Deployments: one ReplicaSet per pod template, and the way from one to the next (Kubernetes `pkg/controller/deployment`).
//!
//! | file | what it holds |
//! |---|---|
//! | `mod.rs` | the order of things: claim, pause, scale, roll out, clean up, status |
//! | `view.rs` | a Deployment and what it owns, taken apart |
//! | `bounds.rs` | how many pods there may be, and how many must be available |
//! | `revision.rs` | the ReplicaSet of the current template: finding it, naming it, numbering it |
//! | `rolling.rs` | the arithmetic: surge, unavailability, proportional scaling |
//! | `status.rs` | counts and conditions |

pub mod bounds;
pub mod revision;
pub mod rolling;
pub mod status;
pub mod view;

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kontiki_base::Code;

use super::replicaset::wanted;
use crate::controllers::claim::{self, Claim};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};
use crate::selector;
use crate::world::{Seen, World};
use bounds::Bounds;
use kontiki_base::object::ObjectKey;
use view::{DESIRED, View};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "deployment-controller", reconcile, wakes, all, pace: Duration::from_millis(20) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Deployment(pair) => pair.new.iter().for_each(|deployment| wake.object(&deployment.metadata)),
        Seen::ReplicaSet(pair) => pair.both().for_each(|rs| wake_owner(world, rs, wake)),
        // Under Recreate the last old pod keeps the new ones away.
        Seen::Pod(pair) if pair.new.as_ref().is_none_or(|pod| meta::terminal(pod)) => {
            let Some(pod) = pair.any() else { return };
            let Some(owner) = meta::controller_of(&pod.metadata).filter(|o| o.kind == Kind::ReplicaSet.word()) else { return };
            let rs = world.replica_sets.get(&ObjectKey::new(meta::namespace(&pod.metadata), owner.name.clone()));
            rs.into_iter().filter(|rs| meta::controller_of(&rs.metadata).is_some()).for_each(|rs| wake_owner(world, rs, wake));
        }
        Seen::ResourceQuota(pair) => {
            let deployments = usage::opens(pair).into_iter().flat_map(|namespace| world.deployments.in_namespace(namespace));
            deployments.filter(|deployment| status::has_create_error(deployment)).for_each(|deployment| wake.object(&deployment.metadata));
        }
        _ => {}
    }
}

/// The Deployment of a ReplicaSet; if it has none, those that may take it in.
fn wake_owner(world: &World, rs: &ReplicaSet, wake: &mut Wake<'_>) {
    let namespace = meta::namespace(&rs.metadata);
    if let Some(owner) = meta::controller_of(&rs.metadata) {
        if owner.kind == Kind::Deployment.word() {
            wake.key(ObjectKey::new(namespace, owner.name.clone()));
        }
        return;
    }
    for deployment in world.deployments.in_namespace(namespace) {
        if deployment.spec.as_ref().is_some_and(|s| selector::matches(&s.selector, rs.metadata.labels.as_ref())) {
            wake.object(&deployment.metadata);
        }
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.deployments.all().for_each(|deployment| wake.object(&deployment.metadata));
}

/// One look at one Deployment.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(deployment) = input.world.deployments.get(input.key) else { return plan };
    let Some(spec) = &deployment.spec else { return plan };
    let view = view(deployment, input, &mut plan);
    if selector::is_everything(&spec.selector) {
        let message = "This deployment is selecting all pods. A non-empty selector is required.".to_owned();
        plan.push(view.event(EventType::Warning, "SelectingAll", message));
        return plan;
    }
    if !plan.is_quiet() {
        // A ReplicaSet is being adopted or released. Deciding without it would create a second one for its template.
        return plan;
    }
    let mut note = status::Note { collision: collides(&view, input), ..status::Note::default() };
    if !meta::deleting(&deployment.metadata) {
        if spec.paused == Some(true) {
            adopt_sizes(&view, &mut plan);
        } else if is_scaling(&view) {
            if !revision::renumber(&view, &mut note, &mut plan) {
                adopt_sizes(&view, &mut plan);
            }
        } else {
            roll_out(&view, input, &mut note, &mut plan);
        }
        if spec.paused == Some(true) || status::is_complete(&view) {
            clean_up(&view, &mut plan);
        }
    }
    status::write(&view, input.now, &note, &mut plan);
    plan
}

fn view<'a>(deployment: &'a Deployment, input: &Input<'a>, plan: &mut Plan) -> View<'a> {
    let mut sets = Vec::new();
    if let Some(spec) = &deployment.spec {
        for rs in input.world.replica_sets.in_namespace(meta::namespace(&deployment.metadata)) {
            let selected = selector::matches(&spec.selector, rs.metadata.labels.as_ref());
            match claim::claim(&deployment.metadata, &rs.metadata, selected) {
                Claim::Mine => sets.push(rs),
                Claim::Adopt if !selector::is_everything(&spec.selector) => {
                    // Counted from the next look on: it is not ours before the owner reference is written.
                    plan.push(claim::adopt(Kind::Deployment, &deployment.metadata, Kind::ReplicaSet, &rs.metadata, None));
                }
                Claim::Release => plan.push(claim::release(&deployment.metadata, Kind::ReplicaSet, &rs.metadata)),
                Claim::Adopt | Claim::Foreign => {}
            }
        }
    }
    sets.sort_by_key(|rs| (rs.metadata.creation_timestamp.as_ref().map(meta::millis), meta::name(&rs.metadata).to_owned()));
    let new = revision::find_new(deployment, &sets);
    View { deployment, sets, new, bounds: Bounds::of(deployment) }
}

/// Whether the name of the new ReplicaSet is taken by something else.
fn collides(view: &View<'_>, input: &Input<'_>) -> bool {
    let wanted_name = revision::new_name(view.deployment);
    let refused = input.failure.is_some_and(|f| f.code == Code::AlreadyExists && f.object.name == wanted_name);
    let key = ObjectKey::new(meta::namespace(&view.deployment.metadata), wanted_name);
    let exists = input.world.replica_sets.get(&key).is_some();
    view.new.is_none() && (refused || exists)
}

fn is_recreate(view: &View<'_>) -> bool {
    view.deployment.spec.as_ref().and_then(|s| s.strategy.as_ref()).is_some_and(|s| s.type_.as_deref() == Some("Recreate"))
}

/// Whether the number of replicas has changed since the ReplicaSets were last sized (not the template). Several of them are not resized
/// under Recreate: the old ones end first.
fn is_scaling(view: &View<'_>) -> bool {
    let active = || view.sets.iter().filter(|rs| wanted(rs) > 0);
    if is_recreate(view) && active().count() > 1 {
        return false;
    }
    active().any(|rs| {
        let desired = meta::annotation(&rs.metadata, DESIRED).and_then(|d| d.parse::<i32>().ok());
        desired.is_some_and(|d| d != view.bounds.replicas)
    })
}

/// Proportional scaling: nothing but sizes change.
fn adopt_sizes(view: &View<'_>, plan: &mut Plan) {
    for (rs, size) in rolling::proportional(view) {
        view.scale(rs, size, plan);
    }
}

fn roll_out(view: &View<'_>, input: &Input<'_>, note: &mut status::Note, plan: &mut Plan) {
    let recreate = is_recreate(view);
    if recreate {
        let mut scaled = false;
        for rs in view.old().filter(|rs| wanted(rs) > 0) {
            view.scale(rs, 0, plan);
            scaled = true;
        }
        if scaled || old_pods_running(view, input) {
            return;
        }
    }
    if note.collision {
        return;
    }
    let Some(new) = view.new else {
        let size = if recreate { view.bounds.replicas } else { rolling::first_size(view) };
        let name = revision::new_name(view.deployment);
        if let Some(failure) = input.failure.filter(|failure| failure.object.name == name) {
            let message = format!("Failed to create new replica set {name:?}: {}", failure.message);
            plan.push(view.event(EventType::Warning, status::CREATE_ERROR, message.clone()));
            note.create_error = Some(message);
        }
        revision::create(view, size, note, plan);
        return;
    };
    if revision::renumber(view, note, plan) {
        // The rest is decided on what that write makes.
        return;
    }
    if recreate {
        if wanted(new) != view.bounds.replicas {
            view.scale(new, view.bounds.replicas, plan);
        }
        return;
    }
    let up = rolling::new_size(view);
    if up != wanted(new) {
        view.scale(new, up, plan);
        return;
    }
    for (rs, size) in rolling::old_sizes(view) {
        view.scale(rs, size, plan);
    }
}

/// Recreate: a pod of an old template, even one that is terminating, keeps the new ones away. Until a ReplicaSet has observed that it was
/// scaled down, it may be creating pods that the cache does not show yet.
fn old_pods_running(view: &View<'_>, input: &Input<'_>) -> bool {
    view.old().any(|rs| {
        let observed = rs.status.as_ref().and_then(|s| s.observed_generation) >= rs.metadata.generation;
        !observed || input.world.pods.owned_by(&meta::uid(&rs.metadata)).any(|p| !meta::terminal(p))
    })
}

/// Deletes the oldest ReplicaSets beyond the history limit.
fn clean_up(view: &View<'_>, plan: &mut Plan) {
    let limit = view.deployment.spec.as_ref().and_then(|s| s.revision_history_limit).unwrap_or(10);
    let Ok(limit) = usize::try_from(limit) else { return };
    if limit == usize::try_from(i32::MAX).unwrap_or(usize::MAX) {
        return;
    }
    let mut old: Vec<_> = view.old().filter(|rs| !meta::deleting(&rs.metadata)).collect();
    if old.len() <= limit {
        return;
    }
    old.sort_by_key(|rs| (revision::number(&rs.metadata), rs.metadata.creation_timestamp.as_ref().map(meta::millis)));
    let surplus = old.len() - limit;
    for rs in &old[..surplus] {
        let status = rs.status.as_ref();
        let observed = status.and_then(|s| s.observed_generation) >= rs.metadata.generation;
        if status.map_or(0, |s| s.replicas) == 0 && wanted(rs) == 0 && observed {
            plan.push(Action::Delete {
                kind: Kind::ReplicaSet,
                key: meta::key(&rs.metadata),
                uid: meta::uid(&rs.metadata),
                expect: Some(meta::revision(&rs.metadata)),
                grace: None,
                propagation: None,
                guards: Vec::new(),
            });
        }
    }
}
