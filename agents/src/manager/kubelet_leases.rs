//! Heartbeats of the nodes that upstream's kubelet runs. A kubelet holds no session, and renews a
//! Lease in `kube-node-lease` instead.
//!
//! As upstream, a heartbeat is an observed change of the Lease, so the kubelet's clock does not
//! matter. A cluster without kubelets reads no Leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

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
    let mut last_seen: Option<RenewTimes> = None;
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
                let current: RenewTimes = leases.iter().filter_map(renew_time).collect();
                // The first list is only the baseline: any of its Leases may be stale.
                if let Some(previous) = &last_seen {
                    record_heartbeats(&caches, &liveness, |name, _| {
                        current.contains_key(name) && current.get(name) != previous.get(name)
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

/// `spec.renewTime` by node name.
type RenewTimes = BTreeMap<String, String>;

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
