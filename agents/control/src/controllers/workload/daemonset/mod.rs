//! DaemonSets: one pod on every node that it may run on (Kubernetes `pkg/controller/daemon`).
//!
//! | file | what it holds |
//! |---|---|
//! | `mod.rs` | the order of things |
//! | `view.rs` | which nodes are to have a pod, and which pods there are |
//! | `nodes.rs` | what each node lacks or has too much |
//! | `backoff.rs` | how soon a pod that has ended is replaced |
//! | `update.rs` | rolling updates |
//! | `status.rs` | the status |

mod backoff;
mod nodes;
mod status;
mod update;
mod view;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::Code;

use crate::controllers::claim::{self, Claimant};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::controllers::revisions::{self, POD_LABEL, hash_of};
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{EventType, Plan};
use crate::selector;
use crate::world::{Pair, Seen, World};
use view::{View, event};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "daemonset-controller", reconcile, wakes, all, pace: Duration::from_millis(20) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::DaemonSet(Pair { new: Some(set), .. }) => wake.object(&set.metadata),
        Seen::ControllerRevision(pair) => revisions::wake_owners(Kind::DaemonSet, pair, wake),
        Seen::Pod(pair) => {
            let selects =
                |set: &DaemonSet, labels: Option<&Labels>| set.spec.as_ref().is_some_and(|s| selector::matches(&s.selector, labels));
            claim::wake_owners(Kind::DaemonSet, pair, &world.daemon_sets, selects, wake);
        }
        Seen::Node(pair) if pair.changed(|node: &Node| (node.metadata.labels.clone(), node.spec.clone())) => all(world, wake),
        // What stands in it may have been seen first: nothing was made for it then.
        Seen::Namespace(Pair { old: None, new: Some(ns) }) => {
            world.daemon_sets.in_namespace(meta::name(&ns.metadata)).for_each(|set| wake.object(&set.metadata));
        }
        Seen::ResourceQuota(pair) => {
            let sets = usage::opens(pair).into_iter().flat_map(|namespace| world.daemon_sets.in_namespace(namespace));
            let short = |set: &&Arc<DaemonSet>| set.status.as_ref().is_none_or(|s| s.current_number_scheduled < s.desired_number_scheduled);
            sets.filter(short).for_each(|set| wake.object(&set.metadata));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.daemon_sets.all().for_each(|set| wake.object(&set.metadata));
}

/// One look at one DaemonSet.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    // While it is being deleted, the garbage collector decides about its pods and revisions, and in which order they go: nothing can be
    // said of them.
    let Some(set) = input.world.daemon_sets.get(input.key).filter(|set| !meta::deleting(&set.metadata)) else { return plan };
    let Some(spec) = &set.spec else { return plan };
    if selector::is_everything(&spec.selector) {
        let message = "This daemon set is selecting all pods. A non-empty selector is required.".to_owned();
        plan.push(event(set, EventType::Warning, "SelectingAll", message));
        return plan;
    }
    if let Some(failure) = input.failure.filter(|f| f.code != Code::AlreadyExists) {
        plan.push(event(set, EventType::Warning, "FailedCreate", format!("Error creating: {}", failure.message)));
    }
    let claimant = Claimant { kind: Kind::DaemonSet, owner: &set.metadata, selector: &spec.selector, finalizer: None };
    let collisions = set.status.as_ref().and_then(|s| s.collision_count);
    let history = revisions::history(&claimant, &spec.template, collisions, input.world, &mut plan);
    let Some(current) = history.current else {
        if history.collisions != collisions {
            let status = set.status.clone().unwrap_or_default();
            status::write(set, DaemonSetStatus { collision_count: history.collisions, ..status }, &mut plan);
        }
        return plan;
    };
    let pods = claim::pods(&claimant, input.world, &mut plan);
    let prototype = Pod { spec: Some(view::prototype(spec)), ..Pod::default() };
    let view = View {
        set,
        spec,
        hashes: std::iter::once(current).chain(history.same.iter().copied()).filter_map(|r| hash_of(r)).collect(),
        nodes: input.world.nodes.all().map(|node| (meta::name(&node.metadata), view::place(&prototype, node))).collect(),
        pods: view::by_node(&pods),
        now: input.now,
    };
    status::write(set, status::of(&view, &mut plan), &mut plan);
    nodes::manage(&view, &prototype, input, &mut plan);
    let in_use = |revision: &ControllerRevision| pods.iter().any(|pod| meta::label(&pod.metadata, POD_LABEL) == hash_of(revision));
    revisions::clean_up(&history.old, spec.revision_history_limit, in_use, &mut plan);
    revisions::clean_up(&history.same, Some(0), in_use, &mut plan);
    plan
}
