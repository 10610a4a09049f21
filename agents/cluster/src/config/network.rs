//! The network flags of a cluster and of a node. The doc comments in this file are the `--help`
//! text.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use kontiki_control::cluster_network::{Backend, ClusterNetwork, is_domain};
use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use kontiki_node::network::MIN_IPV6_MTU;
use kontiki_node::{NetworkConfig, NodePortSelector};

use super::heading;

/// The pod and Service ranges of a cluster that is created without flags on a machine that has only
/// IPv6.
const IPV6_DEFAULT_RANGES: [IpNet; 2] = [
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, 0x244, 0, 0, 0, 0, 0)),
        48,
    ),
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, 0x96, 0, 0, 0, 0, 0)),
        112,
    ),
];

/// The settings with which a cluster is created. They cannot be changed later.
#[derive(Clone, Debug, Default, Args)]
pub struct NetworkArgs {
    /// CIDR of pod addresses. For dual stack, one CIDR of each IP family, the primary family first
    /// [default: 10.244.0.0/16]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_cidr)]
    #[arg(help_heading = heading::NETWORK)]
    pub cluster_cidr: Vec<IpNet>,

    /// CIDR of Service addresses, with the same IP families as --cluster-cidr [default:
    /// 10.96.0.0/16]
    #[arg(long, visible_alias = "service-cidr", value_name = "LIST", value_delimiter = ',', value_parser = parse_cidr)]
    #[arg(help_heading = heading::NETWORK)]
    pub service_cluster_ip_range: Vec<IpNet>,

    /// Prefix length of each node's IPv4 pod CIDR [default: 24]
    #[arg(long, value_name = "BITS", help_heading = heading::NETWORK)]
    pub node_cidr_mask_size_ipv4: Option<u8>,

    /// Prefix length of each node's IPv6 pod CIDR [default: 64]
    #[arg(long, value_name = "BITS", help_heading = heading::NETWORK)]
    pub node_cidr_mask_size_ipv6: Option<u8>,

    /// Suffix of all cluster DNS names [default: cluster.local]
    #[arg(long, value_name = "DOMAIN", help_heading = heading::NETWORK)]
    pub cluster_domain: Option<String>,

    /// Address of cluster DNS [default: the tenth address of the first Service CIDR]
    #[arg(long, value_name = "IP", help_heading = heading::NETWORK)]
    pub cluster_dns: Option<IpAddr>,

    /// How pods reach other nodes, unless a node has its own setting: host-gw (plain routes),
    /// vxlan, auto (VXLAN only across routers), or none (another CNI plugin) [default: auto]
    #[arg(long, visible_alias = "cni", value_name = "BACKEND", help_heading = heading::NETWORK)]
    pub pod_network_backend: Option<Backend>,
}

pub(super) fn parse_cidr(text: &str) -> Result<IpNet> {
    let network = cidr::parse(text.trim())
        .map_err(|error| anyhow!("{error}; expected a CIDR such as 10.42.0.0/16"))?;
    ensure!(
        network == network.trunc(),
        "it has host bits set; did you mean {}?",
        network.trunc()
    );
    Ok(network)
}

/// Returns the values as a comma-separated list.
pub fn join_list<T: Display>(values: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(values.into_iter().map(|value| value.to_string())).join(",")
}

/// Returns the settings as flag names and values.
pub fn to_flags(network: &ClusterNetwork) -> [(&'static str, String); 7] {
    [
        ("cluster-cidr", join_list(&network.cluster_cidrs)),
        (
            "service-cluster-ip-range",
            join_list(&network.service_cidrs),
        ),
        (
            "node-cidr-mask-size-ipv4",
            network.node_mask_ipv4.to_string(),
        ),
        (
            "node-cidr-mask-size-ipv6",
            network.node_mask_ipv6.to_string(),
        ),
        ("cluster-domain", network.domain.clone()),
        ("cluster-dns", network.dns_ip.to_string()),
        ("pod-network-backend", network.backend.to_string()),
    ]
}

impl NetworkArgs {
    /// Returns the pod and Service ranges that a new cluster gets on a server with this address, if
    /// they are neither given nor the usual defaults.
    pub fn implied_ranges(&self, ip: IpAddr) -> Option<[IpNet; 2]> {
        let has_ranges = !self.cluster_cidr.is_empty() || !self.service_cluster_ip_range.is_empty();
        (ip.is_ipv6() && !has_ranges).then_some(IPV6_DEFAULT_RANGES)
    }

    /// Returns `base` with the values of the flags that were given.
    fn overlay(&self, base: ClusterNetwork) -> ClusterNetwork {
        let given_or = |given: &[IpNet], base| {
            if given.is_empty() {
                base
            } else {
                given.to_vec()
            }
        };
        ClusterNetwork {
            cluster_cidrs: given_or(&self.cluster_cidr, base.cluster_cidrs),
            service_cidrs: given_or(&self.service_cluster_ip_range, base.service_cidrs),
            node_mask_ipv4: self.node_cidr_mask_size_ipv4.unwrap_or(base.node_mask_ipv4),
            node_mask_ipv6: self.node_cidr_mask_size_ipv6.unwrap_or(base.node_mask_ipv6),
            domain: self.cluster_domain.clone().unwrap_or(base.domain),
            dns_ip: self.cluster_dns.unwrap_or(base.dns_ip),
            backend: self.pod_network_backend.unwrap_or(base.backend),
        }
    }

    /// Returns the settings of a cluster that is created with these flags.
    pub fn for_new_cluster(&self) -> Result<ClusterNetwork> {
        let mut network = self.overlay(ClusterNetwork::default());
        network.dns_ip = self.cluster_dns.unwrap_or_else(|| network.default_dns_ip());
        network.validate()?;
        Ok(network)
    }

    /// Returns the settings of an `existing` cluster, or else of a new one. Fails if a flag
    /// contradicts the existing cluster.
    pub fn resolve(&self, existing: Option<ClusterNetwork>) -> Result<ClusterNetwork> {
        let Some(existing) = existing else {
            return self.for_new_cluster();
        };
        let given = to_flags(&self.overlay(existing.clone()));
        for ((flag, given), (_, stored)) in given.into_iter().zip(to_flags(&existing)) {
            ensure!(
                given == stored,
                "--{flag} is {given}, but the cluster was created with {stored}, which cannot be \
                 changed: remove the setting"
            );
        }
        Ok(existing)
    }
}

/// The network flags of `kontiki agent`.
#[derive(Debug, Args)]
pub struct NodeNetworkArgs {
    /// How pods reach other nodes: host-gw (plain routes), vxlan, auto (VXLAN only across routers),
    /// or none, which leaves CNI files and routes to another CNI plugin [default: the cluster's]
    #[arg(long, visible_alias = "cni", value_name = "BACKEND", help_heading = heading::NETWORK)]
    pub pod_network_backend: Option<Backend>,

    /// MTU of new pods [default: that of the node's interface, less the VXLAN headers unless the
    /// backend is host-gw]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(576..=65_535))]
    #[arg(help_heading = heading::NETWORK)]
    pod_mtu: Option<u32>,

    /// Forward the DNS queries for a domain to its own server, such as corp.example=10.0.0.53 or
    /// consul=127.0.0.1:8600. Repeat a domain to give it several servers
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_stub_domain)]
    #[arg(help_heading = heading::NETWORK)]
    dns_stub_domains: Vec<(String, SocketAddr)>,

    /// Resolver configuration that pods inherit and to which cluster DNS forwards [default:
    /// /etc/resolv.conf, or systemd-resolved's upstream servers]
    #[arg(long, value_name = "FILE", help_heading = heading::NETWORK)]
    resolv_conf: Option<PathBuf>,

    /// Address on which the Service proxy serves kube-proxy's metrics, without authentication
    /// [default: 127.0.0.1:10249]
    #[arg(long, value_name = "ADDR", help_heading = heading::NETWORK)]
    pub proxy_metrics_bind_address: Option<SocketAddr>,

    /// CIDRs that select which of this machine's addresses serve node ports, such as 0.0.0.0/0 for
    /// all of IPv4. `primary` stands for the node's own addresses [default: primary]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_node_port_selector)]
    #[arg(help_heading = heading::NETWORK, conflicts_with = "other_proxy")]
    nodeport_addresses: Vec<NodePortSelector>,
}

fn parse_node_port_selector(text: &str) -> Result<NodePortSelector> {
    if text.trim() == "primary" {
        return Ok(NodePortSelector::Primary);
    }
    // Like kube-proxy, this accepts host bits.
    let network = cidr::parse(text.trim())
        .map_err(|error| anyhow!("{error}; expected `primary` or a CIDR such as 192.168.1.0/24"))?;
    ensure!(
        !network.addr().is_loopback(),
        "node ports cannot be served on loopback addresses"
    );
    Ok(NodePortSelector::Cidr(network.trunc()))
}

fn parse_stub_domain(text: &str) -> Result<(String, SocketAddr)> {
    let (domain, server) = text
        .split_once('=')
        .context("expected DOMAIN=IP or DOMAIN=IP:PORT")?;
    let domain = domain.trim().trim_end_matches('.').to_ascii_lowercase();
    ensure!(is_domain(&domain), "{domain:?} is not a DNS name");
    let server = server.trim();
    let address = server
        .parse()
        .or_else(|_| server.parse().map(|ip| SocketAddr::new(ip, 53)));
    Ok((
        domain,
        address.map_err(|_| anyhow!("{server:?} is neither an IP address nor IP:PORT"))?,
    ))
}

impl NodeNetworkArgs {
    /// Combines the flags with the cluster's settings. Fails if they do not fit together.
    pub(crate) fn to_config(
        &self,
        cluster: ClusterNetwork,
        secondary_ip: Option<IpAddr>,
    ) -> Result<NetworkConfig> {
        ensure!(
            !cluster.families().contains(&IpFamily::V6)
                || self.pod_mtu.is_none_or(|mtu| mtu >= MIN_IPV6_MTU),
            "--pod-mtu must be at least {MIN_IPV6_MTU} in a cluster with IPv6"
        );
        let mut stub_domains: BTreeMap<String, Vec<SocketAddr>> = BTreeMap::new();
        for (domain, server) in &self.dns_stub_domains {
            ensure!(
                !format!(".{domain}").ends_with(&format!(".{}", cluster.domain)),
                "--dns-stub-domains cannot forward {domain}, which belongs to the cluster domain"
            );
            ensure!(
                server.ip() != cluster.dns_ip,
                "--dns-stub-domains cannot forward {domain} to cluster DNS itself"
            );
            stub_domains
                .entry(domain.clone())
                .or_default()
                .push(*server);
        }
        Ok(NetworkConfig {
            cluster,
            secondary_ip,
            backend: self.pod_network_backend,
            mtu: self.pod_mtu,
            stub_domains,
            resolv_conf: self.resolv_conf.clone(),
            proxy_metrics_address: self.proxy_metrics_bind_address,
            node_port_addresses: self.nodeport_addresses.clone(),
            is_behind_nat: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_create_a_cluster_and_must_agree_with_an_existing_one() {
        let args = NetworkArgs {
            service_cluster_ip_range: vec![parse_cidr("10.43.0.0/16").unwrap()],
            ..NetworkArgs::default()
        };
        let created = args.resolve(None).unwrap();
        assert_eq!(created.dns_ip.to_string(), "10.43.0.10");
        for args in [&args, &NetworkArgs::default()] {
            assert_eq!(args.resolve(Some(created.clone())).unwrap(), created);
        }
        let error = args.resolve(Some(ClusterNetwork::default())).unwrap_err();
        assert!(
            error.to_string().contains("was created with 10.96.0.0/16"),
            "{error}"
        );
    }

    #[test]
    fn values_are_parsed_or_rejected_with_a_reason() {
        let stub =
            |text| parse_stub_domain(text).map(|(domain, server)| format!("{domain} {server}"));
        assert_eq!(
            stub("Corp.Example.=fd00::53").unwrap(),
            "corp.example [fd00::53]:53"
        );
        assert_eq!(
            stub("consul=127.0.0.1:8600").unwrap(),
            "consul 127.0.0.1:8600"
        );
        assert!(
            stub("consul").is_err() && stub("a..b=10.0.0.1").is_err() && stub("a=dns").is_err()
        );
        let error = parse_cidr("10.42.1.0/16").unwrap_err();
        assert!(error.to_string().contains("10.42.0.0/16?"), "{error}");
    }
}
