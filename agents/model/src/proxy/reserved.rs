//! Reserved ports that the cluster itself needs.
//!
//! A Service or `hostPort` that took one would cut servers and agents off from each other, and
//! without a quorum the object could not be deleted again.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use kontiki_machinery::cidr::IpFamily;

use super::service_addr::{NodeNetwork, Protocol, ServiceAddr};

/// The port on which external load balancers probe a node's Service proxy.
pub const PROXY_HEALTH_PORT: u16 = 10_256;
/// Where the Service proxy serves its metrics by default, as kube-proxy does.
pub const DEFAULT_PROXY_METRICS_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 10_249);

/// Who needs a reserved port that is not one of [`CLUSTER_PORTS`].
const OTHER_COMPONENT: &str = "a Kontiki server or agent";

/// A default port of a cluster component.
#[derive(Clone, Copy, Debug)]
pub struct ClusterPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port number.
    pub port: u16,
    /// The component that needs it, for messages.
    pub component: &'static str,
    /// Whether it is reserved on every address. A node connects to these ports on machines whose
    /// addresses its proxy does not know.
    pub every_address: bool,
}

/// All default ports. They are reserved on every node, since any node can become a server.
pub const CLUSTER_PORTS: [ClusterPort; 6] = [
    ClusterPort {
        protocol: Protocol::Tcp,
        port: 2_379,
        component: "the store's client API",
        every_address: false,
    },
    ClusterPort {
        protocol: Protocol::Tcp,
        port: 2_380,
        component: "Raft traffic between servers",
        every_address: true,
    },
    ClusterPort {
        protocol: Protocol::Tcp,
        port: 6_443,
        component: "the Kubernetes API",
        every_address: false,
    },
    ClusterPort {
        protocol: Protocol::Udp,
        port: 8_472,
        component: "the VXLAN tunnel between nodes",
        every_address: true,
    },
    ClusterPort {
        protocol: Protocol::Tcp,
        port: 10_250,
        component: "the node agent",
        every_address: true,
    },
    ClusterPort {
        protocol: Protocol::Tcp,
        port: PROXY_HEALTH_PORT,
        component: "the Service proxy's health check",
        every_address: false,
    },
];

/// The default port with this protocol and number, if there is one.
pub fn cluster_port(protocol: Protocol, port: u16) -> Option<ClusterPort> {
    CLUSTER_PORTS
        .into_iter()
        .find(|known| known.protocol == protocol && known.port == port)
}

/// The component that needs this address and port, or `None` if a Service may use it.
pub fn needed_by(addr: &ServiceAddr, node_network: &NodeNetwork) -> Option<&'static str> {
    let socket = SocketAddr::new(addr.address, addr.port);
    let is_listed = node_network.reserved.contains(&socket);
    let on_this_address = match cluster_port(addr.protocol, addr.port) {
        Some(known) => {
            (is_listed || node_network.addresses.contains(&addr.address)).then_some(known.component)
        }
        None => is_listed.then_some(OTHER_COMPONENT),
    };
    on_this_address.or_else(|| needed_everywhere_by(addr, node_network))
}

/// The component that needs this port on every address.
pub(super) fn needed_everywhere_by(
    addr: &ServiceAddr,
    node_network: &NodeNetwork,
) -> Option<&'static str> {
    let wildcard = SocketAddr::new(IpFamily::of(addr.address).unspecified(), addr.port);
    let is_listed = node_network.reserved.contains(&wildcard);
    match cluster_port(addr.protocol, addr.port) {
        Some(known) => (is_listed || known.every_address).then_some(known.component),
        None => is_listed.then_some(OTHER_COMPONENT),
    }
}
