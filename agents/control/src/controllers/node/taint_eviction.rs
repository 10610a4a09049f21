//! Eviction from tainted nodes: a pod that does not tolerate a NoExecute taint of its node goes now, one that tolerates it for a
//! while goes when that while is over (Kubernetes `pkg/controller/tainteviction`).

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::WallMs;
use kontiki_base::mutant;
use serde_json::json;

use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::pods::{status_patch, with_condition};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Regarding};
use crate::taint::tolerates;
use crate::world::{Pair, Seen, World};

/// When a pod must leave its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leave {
    /// It may stay.
    Never,
    /// At this time.
    At(WallMs),
}

/// When a pod must leave a node because of its NoExecute taints. A toleration for a while counts from when both were there, the taint and
/// the pod.
pub fn leave(pod: &Pod, node: &Node, world: &World, now: WallMs) -> Leave {
    let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or_default();
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let mut at: Option<i64> = None;
    for taint in taints.iter().filter(|t| t.effect == "NoExecute") {
        let Some(toleration) = tolerations.iter().find(|t| tolerates(t, taint)) else { return Leave::At(now) };
        if let Some(seconds) = toleration.toleration_seconds {
            // A taint that nobody has noted yet has just come.
            let since = world.tainted_since(meta::name(&node.metadata), taint).unwrap_or(now).0.max(arrived(pod));
            let end = since.saturating_add(seconds.max(0).saturating_mul(1000));
            at = Some(at.map_or(end, |a| a.min(end)));
        }
    }
    at.map_or(Leave::Never, |at| Leave::At(WallMs(at)))
}

/// When the pod came to its node.
fn arrived(pod: &Pod) -> i64 {
    let bound = meta::pod_condition(pod, "PodScheduled").filter(|c| c.status == "True").and_then(|c| c.last_transition_time.as_ref());
    bound.or(pod.metadata.creation_timestamp.as_ref()).map_or(0, meta::millis)
}

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "taint-eviction-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Node(pair) if pair.changed(|node| node.spec.clone()) => {
            let Some(node) = pair.any() else { return };
            wake_pods(world, node, wake);
        }
        Seen::Pod(Pair { new: Some(pod), .. }) if world.node(meta::node_of(pod)).is_some_and(|n| evicts(n)) => wake.object(&pod.metadata),
        _ => {}
    }
}

fn evicts(node: &Node) -> bool {
    node.spec.iter().flat_map(|s| s.taints.iter().flatten()).any(|t| t.effect == "NoExecute")
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.nodes.all().for_each(|node| wake_pods(world, node, wake));
}

fn wake_pods(world: &World, node: &Node, wake: &mut Wake<'_>) {
    if evicts(node) {
        world.pods.keys_on(meta::name(&node.metadata)).for_each(|key| wake.key(key.clone()));
    }
}

/// One look at one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(pod) = input.world.pods.get(input.key).filter(|p| !meta::deleting(&p.metadata) && !meta::terminal(p)) else { return plan };
    let Some(node) = input.world.node(meta::node_of(pod)) else { return plan };
    let Leave::At(at) = leave(pod, node, input.world, input.now) else { return plan };
    let left = at.0 - input.now.0;
    if mutant!("M73", left > 0, false) {
        plan.recheck_in(Duration::from_millis(u64::try_from(left).unwrap_or(0)));
        return plan;
    }
    let message = "Taint manager: deleting due to NoExecute taint";
    let conditions = with_condition(pod, "DisruptionTarget", "DeletionByTaintManager", message, input.now);
    plan.push(status_patch(pod, json!({ "conditions": conditions })));
    let (key, uid) = (meta::key(&pod.metadata), meta::uid(&pod.metadata));
    let regarding = Regarding { kind: Kind::Pod, key: key.clone(), uid: uid.clone() };
    let message = format!("Marking for deletion Pod {key}");
    plan.push(Action::Event { regarding, event_type: EventType::Normal, reason: "TaintManagerEviction", message });
    plan.push(Action::Delete { kind: Kind::Pod, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
    plan
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::world::Change;
    use serde_json::Value;

    fn node(taints: &Value) -> Value {
        json!({ "metadata": { "name": "n" }, "spec": { "taints": taints } })
    }

    /// The taints were seen after 70 seconds, now it is 100; the pod came after `bound`.
    fn at(taints: &Value, tolerations: &Value, bound: i64) -> Leave {
        let mut world = World::default();
        world.apply(Kind::Node, Change::Upsert(node(taints).to_string().as_bytes())).unwrap();
        world.tick(WallMs(70_000), BTreeMap::new());
        world.tick(WallMs(90_000), BTreeMap::new());
        let scheduled = json!([{ "type": "PodScheduled", "status": "True", "lastTransitionTime": meta::rfc3339(WallMs(bound * 1000)) }]);
        let pod =
            json!({ "metadata": {}, "spec": { "containers": [], "tolerations": tolerations }, "status": { "conditions": scheduled } });
        leave(&serde_json::from_value(pod).unwrap(), world.node("n").unwrap(), &world, WallMs(100_000))
    }

    #[test]
    fn the_table_of_leaving() {
        let dated = json!([{ "key": "k", "effect": "NoExecute", "timeAdded": "1970-01-01T00:01:00Z" }]);
        let undated = json!([{ "key": "k", "effect": "NoExecute" }]);
        let both = json!([{ "key": "k", "effect": "NoExecute" }, { "key": "l", "effect": "NoExecute" }]);
        let for_a_while = |seconds: i64| json!([{ "key": "k", "operator": "Exists", "tolerationSeconds": seconds }]);
        let at_once = Leave::At(WallMs(100_000));
        let never = Leave::Never;
        let table = [
            (&json!([]), json!([]), 0, never),
            (&json!([{ "key": "k", "effect": "NoSchedule" }]), json!([]), 0, never),
            (&dated, json!([]), 0, at_once),
            (&dated, json!([{ "key": "k", "operator": "Exists" }]), 0, never),
            (&dated, json!([{ "operator": "Exists" }]), 0, never),
            (&dated, json!([{ "key": "k", "value": "other" }]), 0, at_once),
            (&dated, json!([{ "key": "k", "operator": "Exists", "effect": "NoSchedule" }]), 0, at_once),
            (&dated, for_a_while(300), 0, Leave::At(WallMs(360_000))),
            (&dated, for_a_while(-5), 0, Leave::At(WallMs(60_000))),
            // Without a time of its own a taint counts from when it was first seen, and not anew at every look.
            (&undated, for_a_while(300), 0, Leave::At(WallMs(370_000))),
            // A pod that came later has its full time.
            (&dated, for_a_while(300), 80, Leave::At(WallMs(380_000))),
            (&undated, for_a_while(300), 80, Leave::At(WallMs(380_000))),
            // The earliest end counts.
            (
                &both,
                json!([{ "key": "k", "operator": "Exists", "tolerationSeconds": 30 }, { "operator": "Exists", "tolerationSeconds": 10 }]),
                0,
                Leave::At(WallMs(80_000)),
            ),
        ];
        for (i, (taints, tolerations, bound, want)) in table.into_iter().enumerate() {
            assert_eq!(at(taints, &tolerations, bound), want, "row {i}");
        }
    }
}
