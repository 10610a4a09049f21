//! What the rules depend on of the node.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use kontiki_control::proxy::Place;
use kontiki_control::proxy::range::BadRange;
use serde_json::Value;
use tokio::sync::watch;

use super::healthz::ProxyHealth;
use crate::NodeConfig;
use crate::follow::News;

/// Tells when the node's place is known, or has changed.
pub(super) fn take_in(config: &NodeConfig, address: Ipv4Addr, news: News, tell: &watch::Sender<Option<Place>>, health: &ProxyHealth) {
    let objects = match news {
        News::All(objects) => objects,
        News::Put(object) => vec![object],
        // It registers again, and its pods stay: the rules do, too.
        News::Gone(_) => return health.observe_node(None),
    };
    for object in objects {
        let node = object.parse::<Value>().inspect(|node| health.observe_node(Some(node)));
        match node.map_err(|e| e.to_string()).and_then(|node| of(config, address, &node).map_err(|e| e.to_string())) {
            Ok(Some(place)) => {
                tell.send_if_modified(|now| now.replace(place.clone()).as_ref() != Some(&place));
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(node = %config.name, %error, "Services cannot be served here"),
        }
    }
}

/// The place that a Node object and the agent's own settings describe; `None` as long as the node has no range of pods.
fn of(config: &NodeConfig, address: Ipv4Addr, node: &Value) -> Result<Option<Place>, BadRange> {
    let Some(pods) = node["spec"]["podCIDR"].as_str().filter(|range| !range.is_empty()) else { return Ok(None) };
    Ok(Some(Place {
        node: config.name.clone(),
        zone: node["metadata"]["labels"]["topology.kubernetes.io/zone"].as_str().map(str::to_owned),
        addresses: vec![address],
        pods: pods.parse()?,
        services: config.service_cidr.parse()?,
        // Filled in from the scan of the host.
        reserved: BTreeSet::new(),
    }))
}
