//! What the cluster waits for when a pod's node is silent or gone, in sentences for people.

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::WallMs;

use super::taint_eviction::{Leave, leave};
use crate::controllers::stranded::{Contact, Unique, replaceable};
use crate::failover::{self, ANNOTATION, CONDITION, Lease};
use crate::meta;
use crate::taint::OUT_OF_SERVICE;
use crate::world::World;

/// What has happened, what will, and what an administrator can do. Empty: the pod has no node, or its node reports.
pub fn outlook(pod: &Pod, world: &World, now: WallMs) -> Vec<String> {
    let name = meta::node_of(pod);
    if name.is_empty() {
        return Vec::new();
    }
    let Some(node) = world.node(name) else {
        let seconds = world.settings.gone_node_quarantine.as_secs();
        return vec![format!("Node {name} does not exist. The pod is removed {seconds} s after the servers have noticed that.")];
    };
    let contact = Contact::with(node);
    if contact == Contact::Heard {
        return Vec::new();
    }
    let ready = node.status.iter().flat_map(|s| s.conditions.iter().flatten()).find(|c| c.type_ == "Ready");
    let since = ready.and_then(|c| c.last_transition_time.as_ref()).map_or(now.0, meta::millis);
    let mut lines = vec![format!("Node {name} has been unreachable for {} s.", (now.0 - since).max(0) / 1_000)];
    if contact == Contact::Silent {
        let silent = world.nodes.all().filter(|node| !meta::node_ready(node)).count();
        lines.push(format!(
            "It is not given up yet: {silent} of {} nodes are not ready. Nodes are given up a few at a time, and none while most seem lost.",
            world.nodes.len()
        ));
    } else if let Some(lease) = Lease::of(pod) {
        lines.push(fenced(pod, lease, now));
    } else if let Err(why) = replaceable(pod, world) {
        lines.extend(unique(pod, &why, eviction(pod, node, world, now)));
    } else {
        lines.push("Its owner does not wait for it, and starts another replica. If the node comes back, one of the two goes.".into());
        lines.push(eviction(pod, node, world, now));
    }
    lines
}

fn fenced(pod: &Pod, lease: Lease, now: WallMs) -> String {
    let revoked = meta::pod_condition(pod, CONDITION).filter(|_| !lease.held).and_then(|c| c.last_transition_time.as_ref());
    let waited = revoked.map_or(0, |at| u64::try_from((now.0 - meta::millis(at)) / 1_000).unwrap_or(0));
    format!(
        "The node stops the pod {} s after it last reached a server. The servers wait for that, and remove the pod in about {} s.",
        lease.term.as_secs(),
        lease.wait().as_secs().saturating_sub(waited)
    )
}

fn unique(pod: &Pod, why: &Unique, eviction: String) -> [String; 4] {
    let advice = match failover::asked(pod) {
        Ok(None) => format!("To have such pods fail over by themselves, give their template the annotation {ANNOTATION}: \"30\"."),
        Ok(Some(_)) => "The node has not agreed to stop it: it was lost before it could, or its agent is too old.".into(),
        Err(bad) => format!("The {bad}."),
    };
    let taint = format!("kubectl taint node {} {OUT_OF_SERVICE}=nodeshutdown:NoExecute", meta::node_of(pod));
    [
        format!("The pod may still run there, and no other is started beside it: {why}."),
        eviction,
        format!("If you know that the machine is off, end the wait: {taint}"),
        advice,
    ]
}

fn eviction(pod: &Pod, node: &Node, world: &World, now: WallMs) -> String {
    match leave(pod, node, world, now) {
        _ if meta::deleting(&pod.metadata) => "It is deleted, and stays until the node confirms its end.".into(),
        Leave::Never => "Its toleration has no end: it stays until the node is back.".into(),
        Leave::At(at) => {
            format!(
                "Its toleration ends in {} s. It is deleted then, and stays until the node confirms its end.",
                (at.0 - now.0).max(0) / 1_000
            )
        }
    }
}
