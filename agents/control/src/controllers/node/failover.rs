//! The servers' side of [fenced failover](crate::failover): revoke the lease of a pod on a lost node, wait until the node must have stopped
//! it, and remove it. Its volumes are then detached and its owner replaces it, as after any deletion.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::mutant;
use serde_json::json;

use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::pods::{remove, status_patch, with_condition};
use crate::controllers::stranded::Contact;
use crate::failover::{self, FAILED_OVER, Lease};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Regarding};
use crate::world::{Seen, World};

/// The controller. Its pace bounds the writes when a node that counts as lost keeps taking its lease back.
pub const CONTROLLER: Controller = Controller { name: "failover-controller", reconcile, wakes, all, pace: Duration::from_millis(200) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Pod(pair) => {
            let concerns = |pod: &Pod| Lease::of(pod).is_some() || (failover::asked(pod).is_err() && pair.changed(failover::asked));
            pair.new.iter().filter(|pod| concerns(pod)).for_each(|pod| wake.object(&pod.metadata));
        }
        Seen::Node(pair) if pair.changed(Contact::with) => {
            let pods = pair.new.iter().flat_map(|node| world.pods_on(meta::name(&node.metadata)));
            pods.filter(|pod| Lease::of(pod).is_some()).for_each(|pod| wake.object(&pod.metadata));
        }
        Seen::Tick { .. } => world.revocations.pods().for_each(|pod| wake.key(pod.clone())),
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.marked).filter(|pod| Lease::of(pod).is_some()).for_each(|pod| wake.object(&pod.metadata));
}

/// One look at one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(pod) = input.world.pods.get(input.key) else { return plan };
    let Some(lease) = Lease::of(pod) else {
        plan.actions.extend(failover::asked(pod).err().map(|bad| warning(pod, "InvalidFailover", bad.to_string())));
        return plan;
    };
    if failover::failed_over(pod) {
        if pod.metadata.deletion_grace_period_seconds != Some(0) {
            plan.push(remove(pod, Vec::new()));
        }
        return plan;
    }
    // A pod that has run to its end is a record, and stays until somebody deletes it.
    if Contact::of(pod, input.world) != Contact::Lost || (meta::terminal(pod) && !meta::deleting(&pod.metadata)) {
        return plan;
    }
    let node = meta::node_of(pod);
    if lease.held {
        plan.push(status_patch(pod, json!({ "conditions": Lease { held: false, ..lease }.conditions(pod, input.now) })));
        let message = format!("Node {node} is lost: unless it is back, the pod is removed in {} s", lease.wait().as_secs());
        plan.push(warning(pod, "LeaseRevoked", message));
    } else if mutant!("M40", input.world.revocations.age(input.key) >= lease.wait(), true) {
        let message = format!("Node {node} is lost, and the pod's lease of {} s has run out", lease.term.as_secs());
        let conditions = with_condition(pod, "DisruptionTarget", FAILED_OVER, &message, input.now);
        let phase = if meta::terminal(pod) { meta::phase(pod) } else { "Failed" };
        plan.push(status_patch(pod, json!({ "phase": phase, "conditions": conditions })));
        plan.push(warning(pod, FAILED_OVER, message));
    }
    plan
}

fn warning(pod: &Pod, reason: &'static str, message: String) -> Action {
    let regarding = Regarding { kind: Kind::Pod, key: meta::key(&pod.metadata), uid: meta::uid(&pod.metadata) };
    Action::Event { regarding, event_type: EventType::Warning, reason, message }
}
