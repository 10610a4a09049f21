//! StatefulSets: pods with names, an order and storage of their own (Kubernetes `pkg/controller/statefulset`).
//!
//! | file | what it holds |
//! |---|---|
//! | `mod.rs` | when to look, and the order of things |
//! | `view.rs` | a StatefulSet, its pods by ordinal, and its two templates |
//! | `identity.rs` | what makes a pod the one of its ordinal |
//! | `claims.rs` | the storage of an ordinal, and who takes it away |
//! | `order.rs` | which pod comes or goes next |
//! | `status.rs` | what is said of it all |

mod claims;
mod identity;
mod order;
mod status;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Code;

use crate::controllers::claim::{self, Claim, Claimant};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::controllers::revisions;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{EventType, Plan};
use crate::selector;
use crate::world::{Pair, Seen, World};
use view::{Templates, View};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "statefulset-controller", reconcile, wakes, all, pace: Duration::from_millis(20) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::StatefulSet(pair) => pair.new.iter().for_each(|set| wake.object(&set.metadata)),
        Seen::Pod(pair) => {
            let selects =
                |set: &StatefulSet, labels: Option<&Labels>| set.spec.as_ref().is_some_and(|s| selector::matches(&s.selector, labels));
            claim::wake_owners(Kind::StatefulSet, pair, &world.stateful_sets, selects, wake);
        }
        Seen::ControllerRevision(pair) => revisions::wake_owners(Kind::StatefulSet, pair, wake),
        // A pod waits for a claim of an earlier one to go, and a claim that was lost is made again.
        Seen::PersistentVolumeClaim(pair) if pair.changed(|c| (meta::deleting(&c.metadata), c.metadata.owner_references.clone())) => {
            let Some(claim) = pair.any() else { return };
            let sets = world.stateful_sets.in_namespace(meta::namespace(&claim.metadata));
            sets.filter(|set| claims::is_of(set, meta::name(&claim.metadata))).for_each(|set| wake.object(&set.metadata));
        }
        Seen::Namespace(Pair { old: None, new: Some(ns) }) => {
            world.stateful_sets.in_namespace(meta::name(&ns.metadata)).for_each(|set| wake.object(&set.metadata));
        }
        Seen::ResourceQuota(pair) => {
            let sets = usage::opens(pair).into_iter().flat_map(|namespace| world.stateful_sets.in_namespace(namespace));
            let short = |set: &&Arc<StatefulSet>| {
                set.status.as_ref().map_or(0, |s| s.replicas) < set.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
            };
            sets.filter(short).for_each(|set| wake.object(&set.metadata));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.stateful_sets.all().for_each(|set| wake.object(&set.metadata));
}

/// One look at one StatefulSet.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(set) = input.world.stateful_sets.get(input.key) else { return plan };
    let Some(spec) = set.spec.as_ref().filter(|spec| !selector::is_everything(&spec.selector)) else { return plan };
    let claimant = Claimant { kind: Kind::StatefulSet, owner: &set.metadata, selector: &spec.selector, finalizer: None };
    let pods = pods(set, spec, input.world, &mut plan);
    let collisions = set.status.as_ref().and_then(|s| s.collision_count);
    let history = revisions::history(&claimant, &spec.template, collisions, input.world, &mut plan);
    let view = View { set, spec, pods, templates: Templates::of(set, &history), world: input.world, now: input.now };
    status::write(&view, history.collisions, &mut plan);
    complain(&view, input, &mut plan);
    if meta::deleting(&set.metadata) {
        // The garbage collector decides about its pods.
        return plan;
    }
    if let Some(templates) = &view.templates {
        order::act(&view, templates, &mut plan);
        let in_use = |name: &str| name == templates.current.name || view.pods.values().any(|pod| view::revision_of(pod) == name);
        revisions::clean_up(&history.old, spec.revision_history_limit, |r| in_use(meta::name(&r.metadata)), &mut plan);
    }
    plan
}

/// The pods of a StatefulSet by ordinal. Only those with a name as it gives them are its own. One that has run to its end is taken in,
/// too: it stands in the way of the next one of its name.
fn pods<'a>(set: &StatefulSet, spec: &StatefulSetSpec, world: &'a World, plan: &mut Plan) -> BTreeMap<i64, &'a Arc<Pod>> {
    let owner = &set.metadata;
    let mut mine = BTreeMap::new();
    for pod in claim::candidates(owner, &spec.selector, world) {
        let ordinal = identity::ordinal(meta::name(owner), meta::name(&pod.metadata));
        let selected = ordinal.is_some() && selector::matches(&spec.selector, pod.metadata.labels.as_ref());
        match claim::claim(owner, &pod.metadata, selected) {
            Claim::Mine => mine.extend(ordinal.map(|ordinal| (ordinal, pod))),
            Claim::Adopt => {
                plan.push(claim::adopt(Kind::StatefulSet, owner, Kind::Pod, &pod.metadata, None));
                mine.extend(ordinal.map(|ordinal| (ordinal, pod)));
            }
            Claim::Release => plan.push(claim::release(owner, Kind::Pod, &pod.metadata)),
            Claim::Foreign => {}
        }
    }
    mine
}

/// Says why the last plan failed. That a revision's name was taken is dealt with; that a pod's is, somebody must know.
fn complain(view: &View<'_>, input: &Input<'_>, plan: &mut Plan) {
    let set = meta::name(&view.set.metadata);
    let is_news = |name: &str, code| code != Code::AlreadyExists || identity::ordinal(set, name).is_some();
    if let Some(failure) = input.failure.filter(|f| is_news(&f.object.name, f.code)) {
        let message = format!("create {} in StatefulSet {set} failed error: {}", failure.object.name, failure.message);
        plan.push(view.event(EventType::Warning, "FailedCreate", message));
    }
}
