//! Pods that no node will ever finish: their node is gone, or they were deleted before they had one; and the oldest of too many
//! that have run to their end (Kubernetes `pkg/controller/podgc`).

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::pods::{remove, status_patch, with_condition};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Guard, Plan};
use crate::taint::out_of_service;
use crate::world::{Pair, Seen, World};

/// At most so many pods go by one plan.
const BURST: usize = 200;

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "pod-garbage-collector-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Pod(Pair { new: Some(pod), .. }) => {
            if nobody_ends(world, pod) {
                wake.object(&pod.metadata);
            }
            if meta::terminal(pod) && world.pods.count() > world.settings.terminated_pods_kept {
                wake.whole();
            }
        }
        Seen::Node(pair) => {
            let Some(node) = pair.any() else { return };
            let came_or_went = pair.old.is_none() || pair.new.is_none();
            if came_or_went || pair.new.as_ref().is_some_and(|n| out_of_service(n)) {
                world.pods_on(meta::name(&node.metadata)).for_each(|pod| wake.object(&pod.metadata));
            }
        }
        Seen::Tick { missing } => {
            missing.iter().flat_map(|node| world.pods_on(node)).for_each(|pod| wake.object(&pod.metadata));
        }
        _ => {}
    }
}

/// Whether no node will ever end the pod.
fn nobody_ends(world: &World, pod: &Pod) -> bool {
    let name = meta::node_of(pod);
    match world.node(name) {
        None => !name.is_empty() || meta::deleting(&pod.metadata),
        Some(node) => out_of_service(node) && meta::deleting(&pod.metadata),
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    wake.whole();
    let lost = world.pods.nodes().filter(|node| world.node(node).is_none()).flat_map(|node| world.pods_on(node));
    world.pods.such(|pod| pod.deleting).chain(lost).for_each(|pod| wake.object(&pod.metadata));
}

/// One look at one pod; under the empty key, at all pods that have run to their end.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    if input.key.name.is_empty() {
        surplus(input, &mut plan);
        return plan;
    }
    let Some(pod) = input.world.pods.get(input.key) else { return plan };
    let node_name = meta::node_of(pod);
    if node_name.is_empty() {
        if meta::deleting(&pod.metadata) {
            // No node will give it a terminal phase, and a Job waits for one before it removes its finalizer.
            if !meta::terminal(pod) {
                plan.push(status_patch(pod, json!({ "phase": "Failed", "observedGeneration": pod.metadata.generation })));
            }
            plan.push(remove(pod, Vec::new()));
        }
        return plan;
    }
    match input.world.node(node_name) {
        None => lost(pod, node_name, input, &mut plan),
        Some(node) => {
            if out_of_service(node) && !meta::node_ready(node) && meta::deleting(&pod.metadata) {
                fail(pod, "PodGC: node is out of service", input, &mut plan);
                plan.push(remove(pod, Vec::new()));
            }
        }
    }
    plan
}

fn lost(pod: &Pod, node_name: &str, input: &Input<'_>, plan: &mut Plan) {
    let Some(since) = input.world.missing_since(node_name) else {
        // The clock starts at the next tick.
        return plan.recheck_in(Duration::from_secs(1));
    };
    let quarantine = i64::try_from(input.world.settings.gone_node_quarantine.as_millis()).unwrap_or(i64::MAX);
    let left = since.0.saturating_add(quarantine) - input.now.0;
    if left > 0 {
        return plan.recheck_in(Duration::from_millis(u64::try_from(left).unwrap_or(0)));
    }
    fail(pod, "PodGC: node no longer exists", input, plan);
    let guard = Guard::Absent { kind: Kind::Node, key: ObjectKey::new("", node_name), uid: Uid::default() };
    if let Some(Action::Patch { guards, .. }) = plan.actions.last_mut() {
        guards.push(guard.clone());
    }
    plan.push(remove(pod, vec![guard]));
}

/// A pod that did not end by itself says so before it goes.
fn fail(pod: &Pod, message: &str, input: &Input<'_>, plan: &mut Plan) {
    if meta::terminal(pod) {
        return;
    }
    let conditions = with_condition(pod, "DisruptionTarget", "DeletionByPodGC", message, input.now);
    plan.push(status_patch(pod, json!({ "phase": "Failed", "observedGeneration": pod.metadata.generation, "conditions": conditions })));
}

fn surplus(input: &Input<'_>, plan: &mut Plan) {
    plan.independent = true;
    let kept = input.world.settings.terminated_pods_kept;
    if input.world.pods.count() <= kept {
        plan.independent = false;
        return;
    }
    let mut done: Vec<_> = input.world.pods.such(|pod| pod.terminal && !pod.deleting).collect();
    let surplus = done.len().saturating_sub(kept);
    done.sort_by_key(|p| (p.metadata.creation_timestamp.as_ref().map(meta::millis), meta::key(&p.metadata)));
    done.truncate(surplus.min(BURST));
    plan.actions.extend(done.into_iter().map(|p| remove(p, Vec::new())));
    if surplus > BURST {
        plan.recheck_in(Duration::from_secs(1));
    }
}
