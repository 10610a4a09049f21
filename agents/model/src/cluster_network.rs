//! The network settings that are chosen when a cluster is created, and that every machine uses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use k8s_openapi::api::core::v1::Node;
use kontiki_machinery::cidr::{self, IpFamily, IpNet};

pub const DEFAULT_CLUSTER_DOMAIN: &str = "cluster.local";
/// The offset of the default cluster DNS address in the Service CIDR, as with kubeadm and k3s.
const DNS_OFFSET: u128 = 10;
/// A node's pod CIDR holds its pods and three more addresses: of the tunnel, the gateway and the
/// probe. A Service CIDR holds the address at [`DNS_OFFSET`].
const MIN_HOST_BITS: u8 = 4;
/// A shorter prefix would cover special addresses, such as the loopback network.
const MIN_PREFIX_LEN: u8 = 8;

/// How pods reach the pods of other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// Plain routes to nodes in the same subnet, and VXLAN to the others.
    #[default]
    Auto,
    /// Only plain routes.
    HostGw,
    /// Only VXLAN.
    Vxlan,
    /// Another CNI plugin provides the pod network.
    None,
}

impl Backend {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::HostGw => "host-gw",
            Self::Vxlan => "vxlan",
            Self::None => "none",
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl std::str::FromStr for Backend {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<Self, InvalidNetwork> {
        [Self::Auto, Self::HostGw, Self::Vxlan, Self::None]
            .into_iter()
            .find(|backend| backend.name() == text)
            .ok_or_else(|| InvalidNetwork::Backend(text.to_owned()))
    }
}

/// Why network settings are rejected. The messages name the flags of `kontiki server`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNetwork {
    #[error("unknown backend {0:?}: expected auto, host-gw, vxlan or none")]
    Backend(String),
    #[error("--{0} must be one CIDR, or one IPv4 and one IPv6 CIDR")]
    FamilyCount(&'static str),
    #[error(
        "--cluster-cidr and --service-cluster-ip-range must have the same IP families in the same \
         order: specify both"
    )]
    FamilyMismatch,
    #[error("the prefix length of {1} in --{0} must be between {MIN_PREFIX_LEN} and {2}")]
    PrefixLength(&'static str, IpNet, u8),
    #[error("{1} in --{0} is a loopback, link-local or multicast range")]
    Special(&'static str, IpNet),
    #[error("--cluster-cidr {0} overlaps --service-cluster-ip-range {1}")]
    Overlap(IpNet, IpNet),
    #[error("--{flag} is {size}, but must be between {} and {max} for --cluster-cidr {cidr}", cidr.prefix_len())]
    NodeMask {
        flag: &'static str,
        size: u8,
        max: u8,
        cidr: IpNet,
    },
    #[error(
        "--cluster-dns {0} must be in --service-cluster-ip-range {1}, and be neither its last \
         address nor one of its first two"
    )]
    Dns(IpAddr, IpNet),
    #[error("--cluster-domain {0:?} is not a lowercase DNS name such as cluster.local")]
    Domain(String),
}

/// A cluster's network settings. The default is what clusters had before these could be set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// The CIDRs of pod addresses: one per IP family, the primary family first.
    pub cluster_cidrs: Vec<IpNet>,
    /// The CIDRs of the default ServiceCIDR, with the same families in the same order.
    pub service_cidrs: Vec<IpNet>,
    pub node_mask_ipv4: u8,
    pub node_mask_ipv6: u8,
    /// The suffix of every cluster DNS name.
    pub domain: String,
    /// The cluster IP of the `kube-dns` Service.
    pub dns_ip: IpAddr,
    /// The backend of nodes that do not choose their own.
    pub backend: Backend,
}

impl Default for ClusterNetwork {
    fn default() -> Self {
        let network = |second| IpNet::new_assert(Ipv4Addr::new(10, second, 0, 0).into(), 16);
        Self {
            cluster_cidrs: vec![network(244)],
            service_cidrs: vec![network(96)],
            node_mask_ipv4: 24,
            node_mask_ipv6: 64,
            domain: DEFAULT_CLUSTER_DOMAIN.to_owned(),
            dns_ip: Ipv4Addr::new(10, 96, 0, 10).into(),
            backend: Backend::Auto,
        }
    }
}

/// Returns the CIDR of this family.
pub fn cidr_of_family(cidrs: &[IpNet], family: IpFamily) -> Option<IpNet> {
    cidrs
        .iter()
        .copied()
        .find(|net| IpFamily::of_cidr(*net) == family)
}

fn families_of(cidrs: &[IpNet]) -> Vec<IpFamily> {
    cidrs.iter().copied().map(IpFamily::of_cidr).collect()
}

impl ClusterNetwork {
    /// Returns the cluster's IP families, the primary one first.
    pub fn families(&self) -> Vec<IpFamily> {
        families_of(&self.cluster_cidrs)
    }

    pub fn primary_family(&self) -> IpFamily {
        IpFamily::of(self.kubernetes_ip())
    }

    /// Returns the pod and Service CIDRs.
    pub fn all_cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.cluster_cidrs
            .iter()
            .chain(&self.service_cidrs)
            .copied()
    }

    /// Returns the prefix length of each node's pod CIDR.
    pub fn node_mask(&self, family: IpFamily) -> u8 {
        match family {
            IpFamily::V4 => self.node_mask_ipv4,
            IpFamily::V6 => self.node_mask_ipv6,
        }
    }

    /// Returns the cluster IP of the `kubernetes` Service.
    pub fn kubernetes_ip(&self) -> IpAddr {
        self.service_ip(1)
    }

    /// Returns the cluster DNS address that is used unless another one is chosen.
    pub fn default_dns_ip(&self) -> IpAddr {
        self.service_ip(DNS_OFFSET)
    }

    /// The address is unspecified only for settings that [`Self::validate`] rejects.
    fn service_ip(&self, offset: u128) -> IpAddr {
        let primary = self.service_cidrs.first();
        primary
            .and_then(|net| cidr::nth(*net, offset))
            .unwrap_or(IpFamily::V4.unspecified())
    }

    /// Checks that a cluster can run with these settings.
    ///
    /// # Errors
    /// Returns the first problem.
    pub fn validate(&self) -> Result<(), InvalidNetwork> {
        validate_cidrs("cluster-cidr", &self.cluster_cidrs)?;
        validate_cidrs("service-cluster-ip-range", &self.service_cidrs)?;
        if self.families() != families_of(&self.service_cidrs) {
            return Err(InvalidNetwork::FamilyMismatch);
        }
        for (&pods, &services) in self.cluster_cidrs.iter().zip(&self.service_cidrs) {
            if cidr::overlaps(pods, services) {
                return Err(InvalidNetwork::Overlap(pods, services));
            }
            self.validate_node_mask(pods)?;
        }
        let primary = self.service_cidrs[0];
        let is_service_ip = primary.contains(&self.dns_ip)
            && self.dns_ip > self.kubernetes_ip()
            && self.dns_ip < primary.broadcast();
        if !is_service_ip {
            return Err(InvalidNetwork::Dns(self.dns_ip, primary));
        }
        if !is_domain(&self.domain) {
            return Err(InvalidNetwork::Domain(self.domain.clone()));
        }
        Ok(())
    }

    fn validate_node_mask(&self, cidr: IpNet) -> Result<(), InvalidNetwork> {
        let family = IpFamily::of_cidr(cidr);
        let size = self.node_mask(family);
        let max = cidr.max_prefix_len() - MIN_HOST_BITS;
        if (cidr.prefix_len()..=max).contains(&size) {
            return Ok(());
        }
        let flag = match family {
            IpFamily::V4 => "node-cidr-mask-size-ipv4",
            IpFamily::V6 => "node-cidr-mask-size-ipv6",
        };
        Err(InvalidNetwork::NodeMask {
            flag,
            size,
            max,
            cidr,
        })
    }
}

fn validate_cidrs(flag: &'static str, cidrs: &[IpNet]) -> Result<(), InvalidNetwork> {
    match families_of(cidrs)[..] {
        [_] => {}
        [primary, secondary] if primary != secondary => {}
        _ => return Err(InvalidNetwork::FamilyCount(flag)),
    }
    for &network in cidrs {
        let max = network.max_prefix_len() - MIN_HOST_BITS;
        if !(MIN_PREFIX_LEN..=max).contains(&network.prefix_len()) {
            return Err(InvalidNetwork::PrefixLength(flag, network, max));
        }
        if crate::proxy::cidr::is_special(network.network()) {
            return Err(InvalidNetwork::Special(flag, network));
        }
    }
    Ok(())
}

/// Returns whether `text` is a DNS subdomain as defined in RFC 1123.
pub fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
        (1..=63).contains(&label.len())
            && label.bytes().all(is_allowed)
            && label.trim_matches('-') == label
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

/// Returns a node's pod CIDRs, the primary family first.
pub fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else {
        return Vec::new();
    };
    let listed = spec.pod_cidrs.as_deref().filter(|list| !list.is_empty());
    let texts = listed.unwrap_or(spec.pod_cidr.as_slice()).iter();
    texts
        .filter_map(|text| Some(cidr::parse(text).ok()?.trunc()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(pods: &str, services: &str) -> ClusterNetwork {
        let parse = |list: &str| list.split(',').map(|c| cidr::parse(c).unwrap()).collect();
        let mut network = ClusterNetwork {
            cluster_cidrs: parse(pods),
            service_cidrs: parse(services),
            ..ClusterNetwork::default()
        };
        network.dns_ip = network.default_dns_ip();
        network
    }

    #[test]
    fn single_and_dual_stack_settings_are_valid() {
        assert_eq!(
            network("10.244.0.0/16", "10.96.0.0/16"),
            ClusterNetwork::default()
        );
        for (pods, services, dns) in [
            ("10.42.0.0/16", "10.43.0.0/28", "10.43.0.10"),
            ("fd00:42::/56", "fd00:43::/112", "fd00:43::a"),
            (
                "fd00:42::/56,10.42.0.0/16",
                "fd00:43::/112,10.43.0.0/16",
                "fd00:43::a",
            ),
        ] {
            let network = network(pods, services);
            assert_eq!(network.validate(), Ok(()));
            assert_eq!(network.dns_ip.to_string(), dns);
        }
    }

    #[test]
    fn errors_name_the_flag() {
        let with = |change: fn(&mut ClusterNetwork)| {
            let mut network = ClusterNetwork::default();
            change(&mut network);
            network
        };
        for (network, expected) in [
            (
                network("10.1.0.0/16,10.2.0.0/16", "10.96.0.0/16"),
                "--cluster-cidr must be one",
            ),
            (network("fd00::/56", "10.96.0.0/16"), "the same IP families"),
            (network("10.0.0.0/8", "10.96.0.0/16"), "overlaps"),
            (network("10.1.0.0/16", "10.96.0.0/29"), "between 8 and 28"),
            (network("127.0.0.0/16", "10.96.0.0/16"), "loopback"),
            (
                network("10.1.0.0/25", "10.96.0.0/16"),
                "ipv4 is 24, but must be between 25 and 28",
            ),
            (
                with(|n| n.dns_ip = n.kubernetes_ip()),
                "--cluster-dns 10.96.0.1",
            ),
            (
                with(|n| n.domain = "Cluster..local".into()),
                "--cluster-domain",
            ),
        ] {
            let message = network.validate().unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
