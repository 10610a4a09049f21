//! The node's network: the runtime's configuration for pods, routes to the pods of other nodes, and packet rules.
//!
//! | file | what it does |
//! |---|---|
//! | `conflist.rs` | how the runtime connects pods: CNI's `ptp` plugin |
//! | `routes.rs` | other nodes are reached by plain routes over a common network |
//! | `tunnel.rs` | and by VXLAN where a router lies between |
//! | `rules.rs` | the address of what leaves, and a way through firewalls |

mod conflist;
mod routes;
mod rules;
mod tunnel;

use std::time::Duration;

use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision};
use kontiki_client::api::{Client, Scope, WatchEvent};
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use serde_json::Value;
use tokio::sync::watch;

use super::{NodeConfig, blocking};
use routes::Ways;

/// Pause after something failed.
const RETRY: Duration = Duration::from_secs(2);
/// Routes and rules are looked after this often: firewalls that are started anew flush them.
const LOOK: Duration = Duration::from_secs(60);

/// Keeps the node's network as it should be, for ever.
pub(super) async fn run(config: NodeConfig, client: Client, mut range: watch::Receiver<String>) {
    let Some(mut cidr) = pod_range(&config, &client, &mut range).await else { return };
    loop {
        while let Err(error) = configure(&config, &cidr).await {
            tracing::warn!(node = %config.name, %error, "the pod network cannot be configured");
            config.env.sleep(RETRY).await;
        }
        // Without a network of its own the node shares the machine's, where its pods are reached without routes.
        if config.runtime.simulated() || config.node_ip.is_loopback() {
            return;
        }
        cidr = loop {
            match follow_nodes(&config, &client, &cidr).await {
                Ok(other) => break other,
                Err(error) => tracing::debug!(node = %config.name, %error, "the watch of nodes ended"),
            }
            config.env.sleep(RETRY).await;
        };
        tracing::info!(node = %config.name, %cidr, "the node's pods get another range of addresses");
    }
}

/// The range of the node's pods: from the session, or from the Node object if it was assigned after the session began.
async fn pod_range(config: &NodeConfig, client: &Client, range: &mut watch::Receiver<String>) -> Option<String> {
    loop {
        tokio::select! {
            told = range.wait_for(|cidr| !cidr.is_empty()) => return told.ok().map(|cidr| cidr.clone()),
            () = config.env.sleep(RETRY) => {}
        }
        let Ok(node) = client.get(Kind::Node, &ObjectKey::new("", config.name.as_str())).await else { continue };
        let Ok(node) = node.parse::<Value>() else { continue };
        if let Some(cidr) = node["spec"]["podCIDR"].as_str().filter(|c| !c.is_empty()) {
            return Some(cidr.to_owned());
        }
    }
}

async fn configure(config: &NodeConfig, cidr: &str) -> Result<(), String> {
    if let Some(dir) = config.runtime.network_config_dir().await.map_err(|e| e.to_string())? {
        let data_dir = config.data_dir.clone();
        let cidr = cidr.to_owned();
        blocking::with_path(&dir, move |dir| conflist::write(dir, &data_dir, &cidr))
            .await
            .map_err(|e| format!("{}: {e}", dir.display()))?;
    }
    config.runtime.set_pod_cidr(cidr).await.map_err(|e| e.to_string())?;
    if !config.runtime.simulated() && !config.node_ip.is_loopback() {
        rules::set(cidr, &config.cluster_cidr).await?;
        if rules::firewalld().await {
            let cluster = &config.cluster_cidr;
            tracing::warn!(
                "firewalld runs here and drops what pods of other nodes send: firewall-cmd --zone=trusted --add-source={cluster}"
            );
        }
    }
    Ok(())
}

/// The range of a node's pods, if the node is the one of this `name` and the range is not `cidr`: a node that was deleted and registers
/// again may be given another one.
fn other_range(node: &Value, name: &str, cidr: &str) -> Option<String> {
    let said = node["spec"]["podCIDR"].as_str().filter(|said| !said.is_empty() && *said != cidr)?;
    (node["metadata"]["name"].as_str() == Some(name)).then(|| said.to_owned())
}

/// Keeps routes as the Node objects say, until the watch ends, or until this node's own range is no longer `cidr`: gives the new one.
async fn follow_nodes(config: &NodeConfig, client: &Client, cidr: &str) -> Result<String, ApiError> {
    let (revision, nodes) = client.list(Kind::Node, &Scope::default()).await?;
    let mut ways = Ways::new();
    let name_of = |node: &Value| node["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let note = |ways: &mut Ways, node: &Value| {
        let name = name_of(node);
        match routes::way(node).filter(|_| name != config.name) {
            Some(way) => ways.insert(name, way.clone()) != Some(way),
            None => ways.remove(&name).is_some(),
        }
    };
    for node in &nodes {
        let node: Value = node.parse()?;
        if let Some(other) = other_range(&node, &config.name, cidr) {
            return Ok(other);
        }
        note(&mut ways, &node);
    }
    let own = tunnel::End::of(cidr, &config.node_ip.to_string());
    // What was refused (the link was down) is tried again soon.
    let pause = |settled| config.env.sleep(if settled { LOOK } else { RETRY });
    let mut look = pause(routes::set(own, &ways).await);
    let mut watch = client.watch(Kind::Node, &Scope::default(), Revision::new(revision.get())).await?;
    loop {
        let event = tokio::select! {
            event = watch.next() => event?,
            () = &mut look => {
                look = pause(routes::set(own, &ways).await);
                if let Err(error) = rules::set(cidr, &config.cluster_cidr).await {
                    tracing::warn!(node = %config.name, %error, "the packet rules of the pod network cannot be set");
                }
                continue;
            }
        };
        let changed = match event {
            None => return Err(ApiError::new("watch nodes", Code::Unavailable, "the stream ended")),
            Some(WatchEvent::Upsert(object)) => {
                let node: Value = object.parse()?;
                if let Some(other) = other_range(&node, &config.name, cidr) {
                    return Ok(other);
                }
                note(&mut ways, &node)
            }
            Some(WatchEvent::Removed(object)) => ways.remove(&name_of(&object.parse()?)).is_some(),
            Some(WatchEvent::Bookmark(_)) => false,
        };
        if changed {
            look = pause(routes::set(own, &ways).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_nodes_own_range_can_change_its_network() {
        let node = |name: &str, cidr: Value| json!({"metadata": {"name": name}, "spec": {"podCIDR": cidr}});
        let table = [
            (node("n1", json!("10.244.2.0/24")), Some("10.244.2.0/24")),
            (node("n1", json!("10.244.1.0/24")), None),
            (node("n1", Value::Null), None),
            (node("n2", json!("10.244.2.0/24")), None),
        ];
        for (node, expected) in table {
            assert_eq!(other_range(&node, "n1", "10.244.1.0/24").as_deref(), expected, "{node}");
        }
    }
}
