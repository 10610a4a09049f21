//! What the pod network needs to know about each node, read from its Node object.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Not;

use k8s_openapi::api::core::v1::Node;
use kontiki_client::api::Object;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::cluster_network::{Backend, pod_cidrs};
use kontiki_model::meta;
use serde::{Deserialize, Serialize};

use crate::api::reflector::ReflectorEvent;

/// The Node annotation in which an agent publishes its [`Advertised`] settings. Only nodes that
/// have it answer probes.
pub(super) const ANNOTATION: &str = kontiki_model::feed::POD_NETWORK_ANNOTATION;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Advertised {
    pub(super) backend: String,
    /// The MTU of the node's pods.
    pub(super) mtu: u32,
    #[serde(rename = "behindNAT", default, skip_serializing_if = "Not::not")]
    pub(super) is_behind_nat: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) pod_cidrs: Vec<IpNet>,
    pub(super) ips: Vec<IpAddr>,
    pub(super) advertised: Option<Advertised>,
    /// Whether the node is ready and not suspected.
    pub(super) is_ready: bool,
}

/// Nodes by name.
pub(super) type Peers = BTreeMap<String, Peer>;

impl Peer {
    fn from_node(node: &Node) -> Self {
        let annotation = meta::annotation(&node.metadata, ANNOTATION);
        Self {
            pod_cidrs: pod_cidrs(node),
            ips: meta::node_ips(node),
            advertised: annotation.and_then(|json| serde_json::from_str(json).ok()),
            is_ready: meta::is_node_ready(node) && !kontiki_model::suspicion::is_suspected(node),
        }
    }

    pub(super) fn ip(&self, family: IpFamily) -> Option<IpAddr> {
        self.ips
            .iter()
            .copied()
            .find(|ip| IpFamily::of(*ip) == family)
    }

    pub(super) fn is_behind_nat(&self) -> bool {
        let advertised = self.advertised.as_ref();
        advertised.is_some_and(|settings| settings.is_behind_nat)
    }

    /// Returns whether the node wants all its pod traffic to be tunneled.
    pub(super) fn requires_vxlan(&self) -> bool {
        let advertised = self.advertised.as_ref();
        advertised.is_some_and(|settings| settings.backend == Backend::Vxlan.name())
    }
}

fn parse(object: &Object) -> Option<(String, Peer)> {
    let node = object.parse::<Node>();
    let node = node
        .inspect_err(|error| tracing::warn!(%error, "cannot parse a Node"))
        .ok()?;
    Some((
        meta::name(&node.metadata).to_owned(),
        Peer::from_node(&node),
    ))
}

/// Applies a reflector event. Returns whether anything changed.
pub(super) fn apply_event(peers: &mut Peers, event: ReflectorEvent) -> bool {
    match event {
        ReflectorEvent::Replace(objects) => {
            *peers = objects.iter().filter_map(parse).collect();
            true
        }
        ReflectorEvent::Upsert(object) => parse(&object)
            .is_some_and(|(name, peer)| peers.insert(name, peer.clone()) != Some(peer)),
        ReflectorEvent::Delete(key) => peers.remove(&key.name).is_some(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn peer_has_the_cidrs_addresses_and_backend_of_its_node() {
        let node = json!({
            "metadata": { "annotations": { ANNOTATION: r#"{"backend":"vxlan","mtu":1450}"# } },
            "spec": { "podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24", "fd00:1::/64"] },
            "status": {
                "addresses": [
                    { "type": "ExternalIP", "address": "192.0.2.1" },
                    { "type": "InternalIP", "address": "10.0.0.1" },
                ],
            },
        });
        let peer = Peer::from_node(&serde_json::from_value(node).unwrap());
        assert_eq!(peer.pod_cidrs.len(), 2);
        assert_eq!(
            IpFamily::ALL.map(|f| peer.ip(f)),
            [Some([10, 0, 0, 1].into()), None]
        );
        assert!(peer.requires_vxlan() && !peer.is_ready);
    }
}
