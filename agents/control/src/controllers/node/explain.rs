//! Explains to the user what happens to a pod whose node is silent or deleted. `kontiki why` prints
//! these sentences.

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::WallMs;
use serde_json::json;

use super::failover::blocker;
use super::lifecycle::is_evicting;
use super::taint_eviction::{EvictionTime, eviction_time};
use crate::cluster_state::ClusterState;
use crate::controllers::pod_replacement::{NotReplaceable, Reachability, check_replaceable};
use crate::failover::{self, ANNOTATION, CONDITION, FailoverLease};
use crate::meta;
use crate::suspicion::{self, Suspicion};
use crate::taint::OUT_OF_SERVICE;

/// Returns sentences that say what has happened, what will happen, and what an administrator can
/// do. Returns none if the pod is unscheduled or its node is reachable.
pub fn explain_unreachable_node(pod: &Pod, state: &ClusterState, now: WallMs) -> Vec<String> {
    let name = meta::node_name(pod);
    if name.is_empty() {
        return Vec::new();
    }
    let lease = FailoverLease::from_pod(pod);
    let Some(node) = state.node(name) else {
        let seconds = state.settings.missing_node_quarantine.as_secs();
        let outlook = match lease {
            Some(lease) => explain_failover(pod, lease, state, now),
            None => vec![format!(
                "The pod will be deleted {seconds} s after the control plane detects the missing \
                 node."
            )],
        };
        return [vec![format!("Node {name} does not exist.")], outlook].concat();
    };
    let reachability = Reachability::of_node(node);
    if reachability == Reachability::Reachable {
        return Vec::new();
    }
    if Suspicion::of(node) == Suspicion::Returning {
        return vec![format!("Node {name} was silent, and has just returned.")];
    }
    let mut lines = vec![explain_silence(node, now)];
    if reachability == Reachability::Silent {
        let is_silent = |node: &Node| Reachability::of_node(node) != Reachability::Reachable;
        lines.push(format!(
            "Failover from the node has not started: {} of {} nodes are silent. Failover and \
             eviction are rate-limited, and paused while most nodes appear to be down.",
            state.nodes.all().filter(|node| is_silent(node)).count(),
            state.nodes.len()
        ));
    } else if let Some(lease) = lease {
        lines.extend(explain_failover(pod, lease, state, now));
    } else if let Err(reason) = check_replaceable(pod, state) {
        lines.extend(explain_not_replaceable(
            pod,
            &reason,
            explain_eviction(pod, node, state, now),
        ));
    } else {
        lines.push(explain_spare(pod, state));
        lines.push(explain_eviction(pod, node, state, now));
    }
    lines
}

fn explain_spare(pod: &Pod, state: &ClusterState) -> String {
    let owner = meta::controller_uid(&pod.metadata).unwrap_or_default();
    let others = state.pods.owned_by(&owner);
    let spares = others.filter(|other| {
        suspicion::spare_for(other) == Some(suspicion::replica_name(pod))
            && other.metadata.name != pod.metadata.name
            && meta::is_active(other)
    });
    let present = match spares.max_by_key(|spare| meta::is_pod_ready(spare)) {
        Some(spare) if meta::is_pod_ready(spare) => {
            format!("Its spare {} is ready.", meta::name(&spare.metadata))
        }
        Some(spare) => format!(
            "Its spare {} is not ready yet.",
            meta::name(&spare.metadata)
        ),
        None => "The pod's controller starts a spare without waiting.".into(),
    };
    format!("{present} If the node comes back, the spare is deleted.")
}

fn explain_silence(node: &Node, now: WallMs) -> String {
    let name = meta::name(&node.metadata);
    let mut conditions = node.status.iter().flat_map(|s| &s.conditions).flatten();
    let unknown = conditions.find(|c| c.type_ == "Ready" && c.status == "Unknown");
    let since = unknown
        .or(suspicion::condition(node))
        .and_then(|c| c.last_transition_time.as_ref())
        .map_or(now.0, meta::millis);
    let seconds = (now.0 - since).max(0) / 1_000;
    match unknown {
        Some(_) => format!("Node {name} has been unreachable for {seconds} s."),
        None => format!(
            "Node {name} has been suspected for {seconds} s: it sends no heartbeats, but is not \
             marked unreachable yet."
        ),
    }
}

fn explain_failover(
    pod: &Pod,
    lease: FailoverLease,
    state: &ClusterState,
    now: WallMs,
) -> Vec<String> {
    let stop = format!(
        "The node stops the pod {} s after it last reached a server.",
        lease.duration.as_secs()
    );
    if let Some(cause) = blocker(pod, state) {
        return vec![
            format!(
                "{stop} But the node could still write to the pod's volumes, so the pod waits."
            ),
            format!("It cannot be fenced because {cause}"),
            advise_to_stop_waiting(pod, state.node(meta::node_name(pod)).is_some()),
        ];
    }
    let revoked = meta::pod_condition(pod, CONDITION)
        .filter(|_| !lease.held)
        .and_then(|c| c.last_transition_time.as_ref());
    let waited = revoked.map_or(0, |at| {
        u64::try_from((now.0 - meta::millis(at)) / 1_000).unwrap_or(0)
    });
    vec![format!(
        "{stop} The control plane waits for that, and will delete the pod in about {} s.",
        lease.fencing_delay().as_secs().saturating_sub(waited)
    )]
}

fn advise_to_stop_waiting(pod: &Pod, node_exists: bool) -> String {
    let node = meta::node_name(pod);
    let command = if node_exists {
        format!("kubectl taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute")
    } else {
        // Only the taint also ends the wait for the detach.
        let taint = json!({ "key": OUT_OF_SERVICE, "effect": "NoExecute" });
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": { "name": node },
            "spec": { "taints": [taint] },
        });
        format!("echo '{manifest}' | kubectl create -f -")
    };
    format!("If you are sure that the machine is powered off, run this to stop waiting: {command}")
}

fn explain_not_replaceable(pod: &Pod, reason: &NotReplaceable, eviction: String) -> [String; 4] {
    let advice = match failover::requested_duration(pod) {
        Ok(None) => format!(
            "To make such pods fail over automatically, add the annotation \
            {ANNOTATION}: \"30\" to their pod template."
        ),
        Ok(Some(_)) => {
            "The node has not taken the pod's failover lease: it became silent before it \
            could."
                .into()
        }
        Err(error) => format!("The {error}."),
    };
    [
        format!(
            "The pod may still be running on the node, and no replacement is started because \
             {reason}."
        ),
        eviction,
        advise_to_stop_waiting(pod, true),
        advice,
    ]
}

fn explain_eviction(pod: &Pod, node: &Node, state: &ClusterState, now: WallMs) -> String {
    match eviction_time(pod, node, state, now) {
        _ if meta::is_deleting(&pod.metadata) => "The pod is being deleted, and stays Terminating \
            until the node confirms that it has stopped."
            .into(),
        EvictionTime::Never if !is_evicting(node) => "The pod's toleration starts when the node \
            is marked unreachable and tainted."
            .into(),
        EvictionTime::Never => "The pod's toleration has no time limit, so the pod stays until \
            the node comes back."
            .into(),
        EvictionTime::At(at) => {
            format!(
                "The pod's toleration expires in {} s. The pod is then deleted, and stays \
                 Terminating until the node confirms that it has stopped.",
                (at.0 - now.0).max(0) / 1_000
            )
        }
    }
}
