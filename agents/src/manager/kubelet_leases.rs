//! Heartbeats of the nodes that upstream's kubelet runs. A kubelet holds no session, and renews a
//! Lease in `kube-node-lease` instead.
//!
//! As upstream, a heartbeat is an observed change of the Lease or of the `Ready` condition's
//! `lastHeartbeatTime`, so the kubelet's clock does not matter.
//! A cluster without kubelets reads no Leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kontiki_client::api::{Object, Scope};
use kontiki_control::{Kind, meta};
use serde_json::Value;

use crate::informer::Caches;
use crate::session::Liveness;

/// Half of the interval at which kubelets renew their Leases.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Records the renewals of node Leases until the future is dropped.
pub(super) async fn run(caches: Arc<Caches>, liveness: Arc<Liveness>) {
    let scope = Scope {
        namespace: "kube-node-lease".into(),
        ..Scope::default()
    };
    let mut last_seen: Option<HeartbeatTimes> = None;
    loop {
        caches.env.sleep(POLL_INTERVAL).await;
        if !caches
            .state()
            .nodes
            .all()
            .any(|node| meta::runs_kubelet(node))
        {
            last_seen = None;
            continue;
        }
        match caches.client.list(Kind::Lease, &scope).await {
            Ok((_, leases)) => {
                let current = HeartbeatTimes {
                    leases: leases.iter().filter_map(renew_time).collect(),
                    statuses: caches
                        .state()
                        .nodes
                        .all()
                        .filter_map(|node| status_time(node))
                        .collect(),
                };
                // The first list is only the baseline: any of its Leases may be stale.
                if let Some(previous) = &last_seen {
                    record_heartbeats(&caches, &liveness, |name, _| {
                        current.has_changed_since(previous, name)
                    });
                }
                last_seen = Some(current);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the nodes' Leases; retrying");
                // A failure of the control plane must not mark nodes unreachable.
                record_heartbeats(&caches, &liveness, |_, is_unreachable| !is_unreachable);
            }
        }
    }
}

/// The times that kubelets have last written, by node name.
struct HeartbeatTimes {
    leases: BTreeMap<String, String>,
    /// Some virtual kubelets have no Lease.
    statuses: BTreeMap<String, Time>,
}

impl HeartbeatTimes {
    fn has_changed_since(&self, previous: &Self, node: &str) -> bool {
        let lease = self.leases.get(node);
        let status = self.statuses.get(node);
        (lease.is_some() && lease != previous.leases.get(node))
            || (status.is_some() && status != previous.statuses.get(node))
    }
}

/// Ignores the status `Unknown`, which the node lifecycle controller writes.
fn status_time(node: &Node) -> Option<(String, Time)> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let ready = conditions.find(|c| c.type_ == "Ready" && c.status != "Unknown")?;
    Some((
        node.metadata.name.clone()?,
        ready.last_heartbeat_time.clone()?,
    ))
}

fn renew_time(lease: &Object) -> Option<(String, String)> {
    let lease: Value = lease.parse().ok()?;
    Some((
        lease["metadata"]["name"].as_str()?.to_owned(),
        lease["spec"]["renewTime"].as_str()?.to_owned(),
    ))
}

/// Starts the grace period of kubelets that have just registered and have no Lease yet.
pub(super) fn record_new_nodes(caches: &Caches, liveness: &Liveness) {
    record_heartbeats(caches, liveness, |name, is_unreachable| {
        !is_unreachable && liveness.age(name).is_none()
    });
}

/// Records a heartbeat for each kubelet for which `is_alive` returns true. Its arguments are the
/// node's name, and whether the node is marked unreachable.
fn record_heartbeats(caches: &Caches, liveness: &Liveness, is_alive: impl Fn(&str, bool) -> bool) {
    let state = caches.state();
    for node in state.nodes.all().filter(|node| meta::runs_kubelet(node)) {
        let name = meta::name(&node.metadata);
        if is_alive(
            name,
            meta::node_condition_status(node, "Ready") == "Unknown",
        ) && !liveness.record(name, 0, Duration::ZERO, None)
        {
            tracing::warn!(node = name, "cannot record a heartbeat: too many nodes");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reported(status: &str, second: u8) -> HeartbeatTimes {
        let time = format!("2026-01-01T00:00:0{second}Z");
        let ready = json!({"type": "Ready", "status": status, "lastHeartbeatTime": time});
        let node = json!({"metadata": {"name": "a"}, "status": {"conditions": [ready]}});
        HeartbeatTimes {
            leases: BTreeMap::new(),
            statuses: BTreeMap::from_iter(status_time(&serde_json::from_value(node).unwrap())),
        }
    }

    #[test]
    fn status_update_of_a_kubelet_without_a_lease_is_a_heartbeat() {
        let before = reported("True", 0);
        assert!(reported("True", 1).has_changed_since(&before, "a"));
        assert!(!reported("True", 0).has_changed_since(&before, "a"));
        assert!(!reported("Unknown", 1).has_changed_since(&before, "a"));
    }
}
