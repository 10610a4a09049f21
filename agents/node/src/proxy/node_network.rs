//! Derives the node-specific inputs of the Service rules, such as the zone and pod CIDR, from the
//! Node object.

use std::collections::BTreeSet;

use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use kontiki_model::cluster_network::{Backend, cidr_of_family};
use kontiki_model::proxy::NodeNetwork;
use serde_json::Value;
use tokio::sync::watch;

use super::healthz::ProxyHealth;
use crate::api::reflector::ReflectorEvent;
use crate::config::NodeConfig;

/// Applies an event for this node's Node object. Publishes the [`NodeNetwork`] of each IP family
/// when they first become known and whenever they change.
pub(super) fn apply_node_event(
    config: &NodeConfig,
    event: ReflectorEvent,
    sender: &watch::Sender<Vec<NodeNetwork>>,
    health: &ProxyHealth,
) {
    let objects = match event {
        ReflectorEvent::Replace(objects) => objects,
        ReflectorEvent::Upsert(object) => vec![object],
        // The node will register again and its pods keep running, so keep the rules.
        ReflectorEvent::Delete(_) => return health.observe_node(None),
    };
    for object in objects {
        match object.parse::<Value>() {
            Ok(node) => {
                health.observe_node(Some(&node));
                let families = config.network.cluster.families().into_iter();
                let networks: Vec<_> = families
                    .filter_map(|family| from_node(config, family, &node))
                    .collect();
                if !networks.is_empty() && *sender.borrow() != networks {
                    sender.send_replace(networks);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot configure the Service proxy from the Node object")
            }
        }
    }
}

fn pod_cidrs(node: &Value) -> Vec<IpNet> {
    let listed = node["spec"]["podCIDRs"].as_array().into_iter().flatten();
    let texts = listed.chain([&node["spec"]["podCIDR"]]);
    texts
        .filter_map(|text| cidr::parse(text.as_str()?).ok())
        .collect()
}

/// Builds the [`NodeNetwork`] from a Node object and the agent's settings. Returns `None` while the
/// node has no pod CIDR in this family.
fn from_node(config: &NodeConfig, family: IpFamily, node: &Value) -> Option<NodeNetwork> {
    let cluster = &config.network.cluster;
    // Another CNI plugin need not keep to the node's pod CIDR.
    let pod_cidr = match config.network.effective_backend() {
        Backend::None => cidr_of_family(&cluster.cluster_cidrs, family),
        _ => cidr_of_family(&pod_cidrs(node), family),
    };
    Some(NodeNetwork {
        node: config.name.clone(),
        zone: node["metadata"]["labels"]["topology.kubernetes.io/zone"]
            .as_str()
            .map(str::to_owned),
        addresses: config.node_ip_of(family).into_iter().collect(),
        pod_cidr: pod_cidr?.into(),
        service_cidr: cidr_of_family(&cluster.service_cidrs, family)?.into(),
        // Filled in from the scans of the host.
        node_port_addresses: Vec::new(),
        reserved: BTreeSet::new(),
    })
}
