//! Checks a machine's addresses, routes, ports and firewall against the cluster's network.

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use futures::future::join_all;
use kontiki_control::cluster_network::{Backend, ClusterNetwork};
use kontiki_control::proxy::reserved::PROXY_HEALTH_PORT;
use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use kontiki_node::DNS_PORT;
use kontiki_node::host::netlink::Netlink;
use kontiki_node::network::{ROUTE_PROTOCOL, VXLAN_PORT, find_blocking_firewalls};
use tokio::net::TcpStream;

use super::report::{Check, Finding};
use kontiki_cluster::config::network::join_list;
use kontiki_cluster::host::address;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Name prefixes of the devices to which CNI plugins and Service proxies give cluster addresses.
const CLUSTER_DEVICES: [&str; 11] = [
    "kontiki-", "veth", "cni", "flannel", "cali", "tunl", "vxlan", "cilium", "kube-", "weave",
    "antrea",
];

pub(crate) const ADVERTISE_HINT: &str = "a server with several addresses may advertise one that other \
    machines cannot reach: choose it with `kontiki server install --advertise-address IP`";

fn overlapping_range(network: &ClusterNetwork, other: IpNet) -> Option<String> {
    let find = |flag: &str, cidrs: &[IpNet]| {
        let range = cidrs.iter().find(|range| cidr::overlaps(**range, other))?;
        Some(format!("--{flag} {range}"))
    };
    find("cluster-cidr", &network.cluster_cidrs)
        .or_else(|| find("service-cluster-ip-range", &network.service_cidrs))
}

fn overlap_remedy(is_new_cluster: bool) -> &'static str {
    if is_new_cluster {
        "choose a range that your network does not use"
    } else {
        "the cluster's ranges cannot be changed: move this machine or that network to other addresses"
    }
}

/// Returns a problem for each subnet of the host that overlaps a range of the cluster.
fn subnet_overlaps(
    network: &ClusterNetwork,
    interfaces: &[(String, IpNet)],
    own_ip: Option<IpAddr>,
    remedy: &str,
) -> Vec<Finding> {
    let is_site_subnet = |(name, subnet): &&(String, IpNet)| {
        let is_cluster_device = name == "lo" || CLUSTER_DEVICES.iter().any(|p| name.starts_with(p));
        !is_cluster_device || Some(subnet.addr()) == own_ip
    };
    let overlap = |(name, subnet): &(String, IpNet)| {
        let range = overlapping_range(network, *subnet)?;
        Some(Check::Ranges.problem(format!("{range} overlaps {subnet} on {name}"), remedy))
    };
    interfaces
        .iter()
        .filter(is_site_subnet)
        .filter_map(overlap)
        .collect()
}

async fn route_overlaps(network: &ClusterNetwork, remedy: &str) -> std::io::Result<Vec<Finding>> {
    let routes = Netlink::connect()?.routes().await?.into_iter();
    // Routes to single addresses lead to pods, and VPNs split the default route into halves.
    let foreign = routes.filter(|route| {
        let destination = route.destination;
        route.protocol != ROUTE_PROTOCOL
            && (2..destination.max_prefix_len()).contains(&destination.prefix_len())
    });
    let overlap = |destination: IpNet| {
        let range = overlapping_range(network, destination)?;
        let message =
            format!("{range} overlaps the route to {destination}, and will hide hosts behind it");
        Some(Check::Ranges.warning(message, remedy))
    };
    Ok(foreign
        .filter_map(|route| overlap(route.destination))
        .collect())
}

/// Checks that the cluster's ranges are not in use around this machine.
pub(super) async fn check_ranges(
    network: &ClusterNetwork,
    backend: Backend,
    own_ip: Option<IpAddr>,
    is_new_cluster: bool,
) -> Vec<Finding> {
    let remedy = overlap_remedy(is_new_cluster);
    let interfaces: Vec<_> = address::interfaces().collect();
    let mut findings = subnet_overlaps(network, &interfaces, own_ip, remedy);
    // Another CNI plugin has its own routes into the pod range.
    if findings.is_empty() && backend != Backend::None {
        findings = route_overlaps(network, remedy)
            .await
            .unwrap_or_else(|error| {
                vec![Check::Ranges.warning(
                    format!("cannot read the routes: {error}"),
                    "check them with `ip route`",
                )]
            });
    }
    findings.extend(check_room_for_nodes(network).filter(|_| is_new_cluster));
    Check::Ranges.unless(
        findings,
        format!(
            "{} are not used by this machine's networks",
            join_list(network.all_cidrs())
        ),
    )
}

/// Checks the address that a server advertises.
pub(super) fn check_advertised(network: &ClusterNetwork, ip: IpAddr, was_guessed: bool) -> Finding {
    let family = network.primary_family();
    if !ip.is_loopback() && IpFamily::of(ip) != family {
        return Check::Address.problem(
            format!("pods could not reach this server at {ip}, because the cluster's primary IP family is {family}"),
            format!("specify an {family} address with --advertise-address"),
        );
    }
    let addresses = address::routable_addresses();
    let device = addresses
        .iter()
        .find(|(_, own)| *own == ip)
        .map(|(name, _)| name);
    let others = addresses.iter().filter(|(name, other)| {
        Some(name) != device
            && IpFamily::of(*other) == family
            && !CLUSTER_DEVICES.iter().any(|p| name.starts_with(p))
    });
    let others = join_list(others.map(|(_, other)| other));
    if was_guessed && !others.is_empty() {
        return Check::Address.warning(
            format!("this server advertises {ip}, the address of its default route, but also has {others}"),
            "if other machines cannot reach it there, choose another one with --advertise-address",
        );
    }
    Check::Address.ok(format!("this server advertises {ip}"))
}

pub(crate) async fn unreachable_servers(servers: &[String]) -> Vec<String> {
    let attempts = servers.iter().map(|server| async move {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await;
        (!matches!(connected, Ok(Ok(_)))).then_some(server)
    });
    let unreachable = join_all(attempts).await;
    unreachable.into_iter().flatten().cloned().collect()
}

/// Checks that this machine can connect to the addresses that the servers advertise.
pub(super) async fn check_servers(servers: &[String]) -> Finding {
    let unreachable = unreachable_servers(servers).await;
    let message = format!(
        "cannot connect to {}, which the cluster advertises",
        join_list(&unreachable)
    );
    match unreachable.len() {
        0 => Check::Address.ok(format!("the servers answer at {}", servers.join(","))),
        count if count < servers.len() => Check::Address.warning(message, "see `kontiki status`"),
        _ => Check::Address.problem(message, ADVERTISE_HINT),
    }
}

/// Checks that a service that is not running yet can bind its addresses, given with their flags.
pub(crate) fn check_ports(ports: &[(&str, SocketAddr)]) -> Vec<Finding> {
    let conflict = |(flag, addr): &(&str, SocketAddr)| {
        let error = TcpListener::bind(addr).err()?;
        Some(Check::Ports.problem(
            format!("cannot listen on {addr}: {error}"),
            format!("stop the process that uses this address, or choose another --{flag}"),
        ))
    };
    let numbers = join_list(ports.iter().map(|(_, addr)| addr.port()));
    Check::Ports.unless(
        ports.iter().filter_map(conflict).collect(),
        format!("{numbers}: free"),
    )
}

/// The parts of a node that need ports of their own.
pub(crate) struct NodePorts {
    pub(crate) serves_dns: bool,
    /// The address of the Service proxy's metrics, or `None` if another proxy runs.
    pub(crate) proxy_metrics: Option<SocketAddr>,
    pub(crate) backend: Backend,
}

fn is_udp_port_taken(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

/// Checks the ports that a new node needs besides that of `--listen`.
pub(crate) fn check_node_ports(node: &NodePorts) -> Vec<Finding> {
    let any = |port| SocketAddr::from(([0, 0, 0, 0], port));
    let mut findings = Vec::new();
    // A program on a single address does not conflict with DNS, which has its own.
    if node.serves_dns && is_udp_port_taken(([127, 0, 0, 53], DNS_PORT).into()) {
        findings.push(Check::Ports.problem(
            format!(
                "another program has port {DNS_PORT} on all addresses, so pods would have no DNS"
            ),
            "make it listen on specific addresses, or on another port",
        ));
    }
    if let Some(metrics) = node.proxy_metrics {
        let addresses = [any(PROXY_HEALTH_PORT), metrics].into_iter();
        let taken = addresses.filter(|address| TcpListener::bind(address).is_err());
        findings.extend(taken.map(|address| {
            Check::Ports.warning(
                format!("port {} is in use, probably by kube-proxy", address.port()),
                "stop that program, or specify --other-proxy",
            )
        }));
    }
    // Linux lets several VXLAN devices share the port, so this is not certain to fail.
    if !matches!(node.backend, Backend::HostGw | Backend::None)
        && is_udp_port_taken(any(VXLAN_PORT))
    {
        findings.push(Check::Ports.warning(
            format!("port {VXLAN_PORT}/UDP is in use, so the VXLAN tunnel may not start"),
            "remove the other tunnel or program, or specify --cni host-gw or --cni none",
        ));
    }
    findings
}

/// Warns about a new cluster whose pod range has room for hardly any nodes.
fn check_room_for_nodes(network: &ClusterNetwork) -> Option<Finding> {
    network.cluster_cidrs.iter().find_map(|range| {
        let mask = network.node_mask(IpFamily::of_cidr(*range));
        let node_bits = mask.saturating_sub(range.prefix_len());
        (node_bits < 3).then(|| {
            Check::Ranges.warning(
                format!("--cluster-cidr {range} limits the number of nodes to {} with a /{mask} each, and cannot be changed later", 1 << node_bits),
                "choose a larger range, or a smaller part for each node with --node-cidr-mask-size-ipv4 or -ipv6",
            )
        })
    })
}

pub(super) async fn check_firewall(network: &ClusterNetwork) -> Vec<Finding> {
    let findings = match find_blocking_firewalls(&network.cluster_cidrs).await {
        // Rules that name interfaces or sets may let pods through, so this is not certain.
        Ok(firewalls) => firewalls
            .into_iter()
            .map(|firewall| {
                let message = format!(
                    "{}, so the traffic of pods is probably dropped",
                    firewall.description
                );
                let remedy = format!(
                    "run, and add to the firewall's configuration:\n{}",
                    firewall.commands.join("\n")
                );
                Check::Firewall.warning(message, remedy)
            })
            .collect(),
        Err(error) => vec![Check::Firewall.warning(
            format!("cannot read the firewall: {error:#}"),
            "run this command as root",
        )],
    };
    Check::Firewall.unless(findings, "no firewall drops the traffic of pods by default")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_subnets_of_the_site_count_as_overlaps() {
        let interfaces = [
            ("lo", "10.96.0.10/32"),
            ("cni0", "10.244.0.1/24"),
            ("eth0", "192.168.1.5/24"),
            ("eth1", "10.244.1.11/24"),
            ("wg0", "10.100.0.2/12"),
        ];
        let interfaces =
            interfaces.map(|(name, subnet)| (name.to_owned(), subnet.parse().unwrap()));
        let findings = subnet_overlaps(&ClusterNetwork::default(), &interfaces, None, "");
        assert_eq!(
            findings
                .iter()
                .map(|finding| finding.message.as_str())
                .collect::<Vec<_>>(),
            [
                "--cluster-cidr 10.244.0.0/16 overlaps 10.244.1.11/24 on eth1",
                "--service-cluster-ip-range 10.96.0.0/16 overlaps 10.100.0.2/12 on wg0",
            ]
        );
    }

    #[test]
    fn a_range_with_room_for_one_node_gets_a_warning() {
        let mut network = ClusterNetwork::default();
        assert_eq!(check_room_for_nodes(&network), None);
        network.cluster_cidrs.push("fd00:42::/64".parse().unwrap());
        assert!(
            check_room_for_nodes(&network)
                .unwrap()
                .message
                .contains("limits the number of nodes to 1 ")
        );
    }
}
