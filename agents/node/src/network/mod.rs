//! Pod networking on the node: the CNI configuration, routes to the pods of other nodes, and
//! masquerading and firewall rules.
//!
//! Pods are attached with the CNI `ptp` plugin. Nodes on a shared network are reached by plain
//! routes, and nodes behind a router through VXLAN.
//!
//! - `cni_config`: the CNI configuration for the runtime
//! - `routes`, `vxlan`: routes and the tunnel to other nodes
//! - `firewall`: masquerading, and forwarding through the host's firewall

mod cni_config;
mod firewall;
mod routes;
mod vxlan;

use std::time::Duration;

use anyhow::Context as _;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision};
use kontiki_client::api::{Client, Scope, WatchEvent};
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use routes::PeerRoutes;
use serde_json::Value;
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::host::blocking;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often routes and rules are applied again, because restarting a firewall flushes them.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Configures the pod network and keeps it up to date.
pub(super) async fn run(
    config: NodeConfig,
    client: Client,
    mut session_cidr: watch::Receiver<String>,
) {
    let Some(mut cidr) = wait_for_pod_cidr(&config, &client, &mut session_cidr).await else {
        return;
    };
    loop {
        while let Err(error) = configure(&config, &cidr).await {
            tracing::warn!(
                node = %config.name,
                error = %format_args!("{error:#}"),
                "cannot configure the pod network; retrying"
            );
            config.env.sleep(RETRY_DELAY).await;
        }
        // A simulated or loopback node shares the host's network, where its pods are reachable
        // without routes.
        if config.runtime.is_simulated() || config.node_ip.is_loopback() {
            return;
        }
        cidr = loop {
            match watch_nodes(&config, &client, &cidr).await {
                Ok(new_cidr) => break new_cidr,
                Err(error) => {
                    tracing::debug!(
                        node = %config.name,
                        %error,
                        "Node watch for pod routes ended; retrying"
                    )
                }
            }
            config.env.sleep(RETRY_DELAY).await;
        };
        tracing::info!(
            node = %config.name,
            %cidr,
            "the node's pod CIDR changed; reconfiguring the pod network"
        );
    }
}

/// Waits for the node's pod CIDR. It comes from the session, or from the Node object if it was
/// assigned after the session began.
async fn wait_for_pod_cidr(
    config: &NodeConfig,
    client: &Client,
    session_cidr: &mut watch::Receiver<String>,
) -> Option<String> {
    loop {
        tokio::select! {
            received = session_cidr.wait_for(|cidr| !cidr.is_empty()) => return received.ok().map(|cidr| cidr.clone()),
            () = config.env.sleep(RETRY_DELAY) => {}
        }
        let Ok(node) = client
            .get(Kind::Node, &ObjectKey::new("", config.name.as_str()))
            .await
        else {
            continue;
        };
        let Ok(node) = node.parse::<Value>() else {
            continue;
        };
        if let Some(cidr) = node["spec"]["podCIDR"].as_str().filter(|c| !c.is_empty()) {
            return Some(cidr.to_owned());
        }
    }
}

async fn configure(config: &NodeConfig, cidr: &str) -> anyhow::Result<()> {
    if let Some(dir) = config.runtime.network_config_dir().await? {
        let data_dir = config.data_dir.clone();
        let cidr = cidr.to_owned();
        blocking::with_path(&dir, move |dir| cni_config::write(dir, &data_dir, &cidr))
            .await
            .with_context(|| dir.display().to_string())?;
    }
    config.runtime.set_pod_cidr(cidr).await?;
    if !config.runtime.is_simulated() && !config.node_ip.is_loopback() {
        firewall::apply(cidr, &config.cluster_cidr).await?;
        if firewall::is_firewalld_active().await {
            let cluster_cidr = &config.cluster_cidr;
            tracing::warn!(
                "firewalld is running and drops traffic from pods on other nodes; to allow it, \
                 run: firewall-cmd --zone=trusted --add-source={cluster_cidr}"
            );
        }
    }
    Ok(())
}

/// Returns the pod CIDR of `node` if the node is called `name` and its CIDR differs from `cidr`. A
/// node that is deleted and registers again may be assigned a different CIDR.
fn changed_pod_cidr(node: &Value, name: &str, cidr: &str) -> Option<String> {
    let assigned = node["spec"]["podCIDR"]
        .as_str()
        .filter(|assigned| !assigned.is_empty() && *assigned != cidr)?;
    (node["metadata"]["name"].as_str() == Some(name)).then(|| assigned.to_owned())
}

/// Keeps the routes in sync with the Node objects. Returns this node's new pod CIDR once it differs
/// from `cidr`, or an error when the watch ends.
async fn watch_nodes(config: &NodeConfig, client: &Client, cidr: &str) -> Result<String, ApiError> {
    let (revision, nodes) = client.list(Kind::Node, &Scope::default()).await?;
    let mut peers = PeerRoutes::new();
    let name_of = |node: &Value| {
        node["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let update_peer = |peers: &mut PeerRoutes, node: &Value| {
        let name = name_of(node);
        match routes::node_route(node).filter(|_| name != config.name) {
            Some(route) => peers.insert(name, route) != Some(route),
            None => peers.remove(&name).is_some(),
        }
    };
    for node in &nodes {
        let node: Value = node.parse()?;
        if let Some(new_cidr) = changed_pod_cidr(&node, &config.name, cidr) {
            return Ok(new_cidr);
        }
        update_peer(&mut peers, &node);
    }
    let local_vtep = kontiki_machinery::cidr::parse(cidr)
        .ok()
        .and_then(|pod_cidr| vxlan::Vtep::new(pod_cidr, config.node_ip));
    // A failed sync, for example because the link was down, is retried sooner.
    let resync_timer = |succeeded| {
        config.env.sleep(if succeeded {
            RESYNC_INTERVAL
        } else {
            RETRY_DELAY
        })
    };
    let mut resync = resync_timer(routes::sync(local_vtep, &peers).await);
    let mut watch = client
        .watch(Kind::Node, &Scope::default(), Revision::new(revision.get()))
        .await?;
    loop {
        let event = tokio::select! {
            event = watch.next() => event?,
            () = &mut resync => {
                resync = resync_timer(routes::sync(local_vtep, &peers).await);
                if let Err(error) = firewall::apply(cidr, &config.cluster_cidr).await {
                    tracing::warn!(
                        node = %config.name,
                        %error,
                        "cannot apply the masquerade and firewall rules of the pod network"
                    );
                }
                continue;
            }
        };
        let changed = match event {
            None => {
                return Err(ApiError::new(
                    "watch nodes",
                    Code::Unavailable,
                    "the stream ended",
                ));
            }
            Some(WatchEvent::Upsert(object)) => {
                let node: Value = object.parse()?;
                if let Some(new_cidr) = changed_pod_cidr(&node, &config.name, cidr) {
                    return Ok(new_cidr);
                }
                update_peer(&mut peers, &node)
            }
            Some(WatchEvent::Removed(object)) => peers.remove(&name_of(&object.parse()?)).is_some(),
            Some(WatchEvent::Bookmark(_)) => false,
        };
        if changed {
            resync = resync_timer(routes::sync(local_vtep, &peers).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_cidr_change_is_detected_only_for_the_own_node() {
        let node = |name: &str, cidr: Value| {
            json!({
                "metadata": { "name": name },
                "spec": { "podCIDR": cidr },
            })
        };
        let table = [
            (node("n1", json!("10.244.2.0/24")), Some("10.244.2.0/24")),
            (node("n1", json!("10.244.1.0/24")), None),
            (node("n1", Value::Null), None),
            (node("n2", json!("10.244.2.0/24")), None),
        ];
        for (node, expected) in table {
            assert_eq!(
                changed_pod_cidr(&node, "n1", "10.244.1.0/24").as_deref(),
                expected,
                "{node}"
            );
        }
    }
}
