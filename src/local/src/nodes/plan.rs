//! Names, addresses and directories of a testbed, as a pure function of the data directory, the
//! number of nodes and the host's routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_machinery::cidr::{self, IpFamily, IpNet, Ipv4Net};
use sha2::{Digest, Sha256};

use super::exec::TestbedError;
use crate::host::routes::HostRoute;

/// Limited by the /24 subnet, in which .1 (bridge), .254 (host) and ten spare addresses are
/// reserved.
const MAX_NODES: usize = 200;
/// The first and last host number for LoadBalancer Services. They follow those of the nodes.
const LOAD_BALANCER_HOSTS: [u8; 2] = [211, 250];
/// `sun_path` holds 108 bytes, including the terminating NUL.
const MAX_SOCKET_PATH: usize = 107;

/// The names, addresses and directories of a testbed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Name prefix of everything that is visible outside the data directory.
    pub(crate) prefix: String,
    /// The data directory of the cluster.
    pub(crate) data_dir: PathBuf,
    /// The network namespace that contains the bridge.
    pub(crate) bridge_netns: String,
    /// The device in the root namespace that leads to the bridge.
    pub(crate) uplink: String,
    /// The host's address on the bridge, which is the nodes' default gateway.
    pub(crate) host_address: Ipv4Addr,
    pub(crate) bridge_address: Ipv4Addr,
    /// The planned nodes, in the order of their index.
    pub(crate) nodes: Vec<NodePlan>,
    pub(crate) network: ClusterNetwork,
    third_octet: u8,
}

/// The names, addresses and directories of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodePlan {
    /// One-based.
    pub(crate) index: usize,
    /// Node name and host name, such as `node-1`.
    pub(crate) name: String,
    /// Name of the network namespace, as shown by `ip netns`.
    pub(crate) netns: String,
    /// The primary address on the bridge.
    pub(crate) ip: IpAddr,
    /// All addresses on the bridge: one for each IP family of the cluster.
    pub(crate) ips: Vec<IpAddr>,
    /// The node's directory, which is the agent's data directory. The node also sees it as
    /// `/var/lib/kubelet`.
    pub(crate) dir: PathBuf,
    /// containerd's socket, which is also reachable from the host.
    pub(crate) cri_socket: PathBuf,
    /// Path of the node's cgroup in every hierarchy, without a leading slash.
    pub(crate) cgroup: String,
    /// Parent cgroup of all pods, in the form that the runtime expects.
    pub(crate) cgroup_parent: String,
}

/// The range from which each testbed takes a /24 subnet.
pub(super) const SUBNET_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 240, 0, 0), 16);

/// The range from which each testbed with IPv6 takes a /64 subnet.
const IPV6_POOL: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x240, 0, 0, 0, 0, 0);

/// Returns whether a range has addresses that testbeds give to their nodes.
pub(crate) fn overlaps_node_network(range: IpNet) -> bool {
    let pools = [SUBNET_POOL.into(), IpNet::new_assert(IPV6_POOL.into(), 56)];
    pools.into_iter().any(|pool| cidr::overlaps(pool, range))
}

/// Returns the third octet of a testbed's subnet: that of its existing uplink, otherwise the first
/// free one starting at `first`.
///
/// `routes` are the host's routes into [`SUBNET_POOL`].
fn choose_third_octet(first: u8, uplink: &str, routes: &[HostRoute]) -> Option<u8> {
    // A shorter prefix belongs to a larger network and does not conflict, because the more specific
    // route wins.
    let taken: Vec<(u8, bool)> = routes
        .iter()
        .filter(|route| route.destination.prefix_len() >= 24)
        .map(|route| {
            let is_own = route.devices.iter().any(|device| device == uplink);
            (route.destination.addr().octets()[2], is_own)
        })
        .collect();
    let own = taken.iter().find(|(_, own)| *own).map(|(octet, _)| *octet);
    own.or_else(|| {
        (0..=u8::MAX)
            .map(|n| first.wrapping_add(n))
            .find(|octet| taken.iter().all(|(other, _)| other != octet))
    })
}

impl Plan {
    /// `routes` is as for [`choose_third_octet`]. If it is empty, the plan is valid for everything
    /// except creating the network.
    pub(super) fn new(
        data_dir: &Path,
        nodes: usize,
        routes: &[HostRoute],
    ) -> Result<Self, TestbedError> {
        if nodes > MAX_NODES {
            return Err(TestbedError::Plan(format!(
                "at most {MAX_NODES} nodes are supported, but {nodes} were requested"
            )));
        }
        let data_dir = std::path::absolute(data_dir)
            .map_err(|e| TestbedError::Plan(format!("{}: {e}", data_dir.display())))?;
        let hash = Sha256::digest(data_dir.as_os_str().as_encoded_bytes());
        let prefix = format!("kt{}", hex::encode(&hash[..3]));
        let uplink = format!("{prefix}-up");
        let third_octet = choose_third_octet(hash[3], &uplink, routes).ok_or_else(|| {
            TestbedError::Plan(format!(
                "every subnet in {SUBNET_POOL} is in use on this host: stop another cluster first"
            ))
        })?;
        let mut plan = Self {
            bridge_netns: format!("{prefix}-fab"),
            uplink,
            host_address: Ipv4Addr::new(10, 240, third_octet, 254),
            bridge_address: Ipv4Addr::new(10, 240, third_octet, 1),
            nodes: Vec::new(),
            prefix,
            data_dir,
            network: ClusterNetwork::default(),
            third_octet,
        };
        plan.nodes = (1..=nodes).map(|index| plan.node(index)).collect();
        let socket = plan
            .nodes
            .last()
            .map(|node| &node.cri_socket)
            .filter(|socket| socket.as_os_str().len() > MAX_SOCKET_PATH);
        if let Some(socket) = socket {
            let message = format!(
                "the socket path {} would be too long: choose a shorter data directory",
                socket.display()
            );
            return Err(TestbedError::Plan(message));
        }
        Ok(plan)
    }

    /// Gives the nodes addresses in the IP families of this network.
    pub(super) fn with_network(mut self, network: ClusterNetwork) -> Self {
        self.network = network;
        self.nodes = (1..=self.nodes.len())
            .map(|index| self.node(index))
            .collect();
        self
    }

    /// Returns the address with this host number on the bridge.
    fn address(&self, family: IpFamily, host: u8) -> IpAddr {
        let subnet = self.third_octet;
        match family {
            IpFamily::V4 => Ipv4Addr::new(10, 240, subnet, host).into(),
            IpFamily::V6 => Ipv6Addr::from_bits(
                IPV6_POOL.to_bits() | u128::from(subnet) << 64 | u128::from(host),
            )
            .into(),
        }
    }

    /// Returns the host's address on the bridge. It has one in IPv4 even if the nodes do not.
    pub(super) fn host_ip(&self, family: IpFamily) -> IpAddr {
        self.address(family, self.host_address.octets()[3])
    }

    /// Returns the bridge's own address. It has one in IPv4 even if the nodes do not.
    pub(super) fn bridge_ip(&self, family: IpFamily) -> IpAddr {
        self.address(family, self.bridge_address.octets()[3])
    }

    pub(super) fn load_balancer_ranges(&self) -> String {
        let range = |family| {
            let [first, last] = LOAD_BALANCER_HOSTS.map(|host| self.address(family, host));
            format!("{first}-{last}")
        };
        Vec::from_iter(self.network.families().into_iter().map(range)).join(",")
    }

    /// Returns the plan of the node with this one-based index, whether or not it is in `nodes`.
    pub(super) fn node(&self, index: usize) -> NodePlan {
        let last_octet = u8::try_from(10 + index).unwrap_or(u8::MAX - 2);
        let name = format!("node-{index}");
        let dir = self.data_dir.join(&name);
        let cgroup = format!("{}-n{index}", self.prefix);
        NodePlan {
            index,
            netns: cgroup.clone(),
            ip: self.address(self.network.primary_family(), last_octet),
            ips: self
                .network
                .families()
                .into_iter()
                .map(|family| self.address(family, last_octet))
                .collect(),
            cri_socket: dir.join("containerd/cri.sock"),
            cgroup_parent: format!("/{cgroup}/kubepods"),
            name,
            dir,
            cgroup,
        }
    }
}

impl NodePlan {
    /// Returns the directory for containerd's images, state and configuration.
    pub(super) fn runtime_dir(&self) -> PathBuf {
        self.dir.join("containerd")
    }

    /// Returns the file that is mounted on the node's `/etc/resolv.conf`.
    pub(super) fn resolv_conf(&self) -> PathBuf {
        self.runtime_dir().join("resolv.conf")
    }

    /// Returns the directory in which the agent keeps pod volumes.
    pub(super) fn pods_dir(&self) -> PathBuf {
        self.dir.join("pods")
    }

    /// Returns the directory that is mounted on the node's `/var/log`.
    pub(super) fn logs_dir(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns the directory for container logs.
    pub(crate) fn pod_logs_dir(&self) -> PathBuf {
        self.logs_dir().join("pods")
    }

    /// Returns the directory that holds the node's changes to `/opt/cni/bin`.
    pub(super) fn cni_bin_dir(&self) -> PathBuf {
        self.runtime_dir().join("cni-bin")
    }

    /// Returns the directory that is mounted on the node's `/etc/cni/net.d`.
    pub(super) fn cni_conf_dir(&self) -> PathBuf {
        self.runtime_dir().join("cni.d")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_deterministic_and_unique_per_directory() {
        let a = Plan::new(Path::new("/var/lib/a"), 3, &[]).unwrap();
        assert_eq!(a, Plan::new(Path::new("/var/lib/a"), 3, &[]).unwrap());
        let b = Plan::new(Path::new("/var/lib/b"), 3, &[]).unwrap();
        assert_ne!(a.prefix, b.prefix);
        assert!(
            a.nodes
                .iter()
                .all(|n| n.netns.starts_with(&a.prefix) && n.cgroup.starts_with(&a.prefix))
        );
        assert!(a.uplink.len() <= 15, "the kernel's limit for device names");
        assert!(a.nodes[2].ip.to_string().ends_with(".13"));
    }

    #[test]
    fn subnets_in_use_are_skipped() {
        let routes = &[
            HostRoute::new("10.240.0.0/16", "eth0"),
            HostRoute::new("10.240.255.0/24", "kt1-up"),
            HostRoute::new("10.240.0.7/32", "tun0"),
        ];
        assert_eq!(choose_third_octet(254, "kt2-up", routes), Some(254));
        assert_eq!(
            choose_third_octet(255, "kt2-up", routes),
            Some(1),
            "255 is used by another cluster, and 0 by an unrelated route"
        );
        assert_eq!(
            choose_third_octet(3, "kt1-up", routes),
            Some(255),
            "a testbed keeps its existing subnet"
        );
        let all_taken: Vec<HostRoute> = (0..=255)
            .map(|n| HostRoute::new(&format!("10.240.{n}.0/24"), "x"))
            .collect();
        assert_eq!(choose_third_octet(3, "kt1-up", &all_taken), None);
    }

    #[test]
    fn plan_rejects_too_many_nodes_and_long_socket_paths() {
        assert!(Plan::new(Path::new("/a"), MAX_NODES + 1, &[]).is_err());
        let deep = format!("/{}", "d".repeat(120));
        assert!(Plan::new(Path::new(&deep), 1, &[]).is_err());
        assert!(
            Plan::new(Path::new(&deep), 0, &[]).is_ok(),
            "without nodes there is no socket"
        );
    }
}
