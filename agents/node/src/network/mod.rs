//! Pod networking on the node: the CNI configuration, routes to the pods of other nodes, and
//! masquerading and firewall rules.
//!
//! Pods are attached with the CNI `ptp` plugin. Other nodes are reached by plain routes or through
//! VXLAN, depending on the backend.
//!
//! - `controller`: keeps all of this in place
//! - `peers`: the other nodes
//! - `setup`, `cni_config`: the CNI configuration for the runtime
//! - `routes`, `vxlan`: routes and the tunnel to other nodes
//! - `pod_routes`: routes to the node's own pods
//! - `firewall`, `foreign_firewall`: masquerading, and forwarding through the host's firewall
//! - `probe`, `probe_netns`: checks that pods reach other nodes and DNS
//! - `problems`: what the node reports as its condition

mod cni_config;
mod controller;
mod firewall;
mod foreign_firewall;
mod peers;
mod pod_routes;
mod probe;
mod probe_netns;
mod problems;
mod routes;
mod setup;
mod vxlan;

use std::sync::Arc;

pub use cni_config::{CONFLIST_FILE, CniFiles, REQUIRED_PLUGINS};
pub(crate) use controller::OwnCidrs;
use controller::{Controller, PodLister, RETRY_DELAY};
pub use foreign_firewall::{BlockingFirewall, find_blocking_firewalls};
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_model::Kind;
pub use problems::NetworkProblems;
pub(crate) use problems::Source;
pub use routes::ROUTE_PROTOCOL;
pub(crate) use routes::may_need_repair;
use serde_json::Value;
use tokio::sync::watch;
pub use vxlan::{MIN_IPV6_MTU, PORT as VXLAN_PORT};

use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;

/// Configures the pod network and keeps it up to date.
pub(super) async fn run(
    config: NodeConfig,
    client: Client,
    feed: Arc<FeedCache>,
    mut session_cidr: watch::Receiver<String>,
    problems: Arc<NetworkProblems>,
    pods: PodLister,
    own_cidrs: OwnCidrs,
) {
    if !config.runtime.is_simulated() {
        let controller = Controller::new(&config, &client, &problems, &own_cidrs);
        return Box::pin(controller.run(&feed, pods)).await;
    }
    // Simulated pods have no network. Their runtime only needs a CIDR for their addresses.
    let Some(cidr) = wait_for_pod_cidr(&config, &client, &mut session_cidr).await else {
        return;
    };
    while let Err(error) = config.runtime.set_pod_cidr(&cidr).await {
        tracing::warn!(node = %config.name, %error, "cannot set the pod CIDR; retrying");
        config.env.sleep(RETRY_DELAY).await;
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
