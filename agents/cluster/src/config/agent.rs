//! The flags of `kontiki agent`. The doc comments in this file are the `--help` text.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args};
use kontiki_node::Capacity;
use kontiki_node::cgroups::CgroupDriver;
use kontiki_node::runtime::hollow::JOURNAL_FILE;

use super::heading;
use super::node_policy::NodePolicyArgs;
use super::tls::TlsArgs;

/// Arguments of `kontiki agent`.
#[derive(Debug, Args)]
pub struct AgentArgs {
    /// Name of this node
    #[arg(long)]
    pub name: String,

    /// Comma-separated API URLs of the servers (https://HOST:PORT)
    #[arg(long, value_name = "LIST", value_delimiter = ',', required = true)]
    pub servers: Vec<String>,

    #[command(flatten)]
    pub tls: TlsArgs,

    /// Directory for the agent's data, including pod volumes
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Directory for container logs. Symlinks for log collectors are created in the sibling
    /// directory `containers`
    #[arg(long, value_name = "DIR", default_value = "/var/log/pods", help_heading = heading::PODS)]
    pub pod_logs_dir: PathBuf,

    /// Address to listen on for the kubelet API, which servers use for logs and exec
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:10250")]
    #[arg(help_heading = heading::NETWORK)]
    pub listen: SocketAddr,

    /// IP address of this node. For dual stack, one address of each IP family [default: the local
    /// address of the route to the servers, and another one of the same interface]
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = heading::NETWORK)]
    pub node_ip: Vec<std::net::IpAddr>,

    /// Open tunnels to the servers for logs, exec, port forwarding and webhooks, so that this node
    /// needs no open port. Its pods reach only the pods of nodes on the same link
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1)]
    #[arg(
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    #[arg(help_heading = heading::NETWORK)]
    pub behind_nat: bool,

    /// Socket of a CRI v1 container runtime. `kontiki agent` needs this or --simulate-pods, and
    /// `kontiki agent install` looks for a runtime
    #[arg(long, value_name = "PATH", help_heading = heading::RUNTIME)]
    pub cri_socket: Option<PathBuf>,

    /// Simulate pods instead of using a container runtime. No containers are started
    #[arg(long, env = "KONTIKI_SIMULATE_PODS", conflicts_with = "cri_socket")]
    #[arg(help_heading = heading::RUNTIME)]
    pub(crate) simulate_pods: bool,

    /// Parent cgroup of all pods
    #[arg(long, value_name = "PATH", default_value = "/kubepods", help_heading = heading::RUNTIME)]
    pub cgroup_parent: String,

    /// cgroup driver: cgroupfs or systemd [default: the container runtime's driver]
    #[arg(long, value_name = "DRIVER", help_heading = heading::RUNTIME)]
    pub cgroup_driver: Option<CgroupDriver>,

    /// IP address of cluster DNS, which is given to pods and which the agent serves on its own
    /// node. With `none`, pods use the node's name servers [default: the cluster's]
    #[arg(long, value_name = "IP", help_heading = heading::NETWORK)]
    pub cluster_dns: Option<ClusterDns>,

    #[command(flatten)]
    pub network: super::network::NodeNetworkArgs,

    /// Do not serve DNS on the --cluster-dns address. Use this with another DNS server, such as one
    /// that runs in pods behind a Service
    #[arg(long, help_heading = heading::NETWORK)]
    pub other_dns: bool,

    /// Do not implement Services and network policies. Use this with another program that does,
    /// such as a network plugin
    #[arg(long, help_heading = heading::NETWORK)]
    pub other_proxy: bool,

    /// Unsafe sysctls that pods may set in addition to the safe ones, such as
    /// net.core.somaxconn,kernel.msg*
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = heading::PODS)]
    pub allowed_unsafe_sysctls: Vec<String>,

    /// Millicores and bytes of memory of a simulated node. For `kontiki up --from`
    #[arg(
        long,
        hide = true,
        value_name = "CPU,MEMORY",
        conflicts_with = "cri_socket"
    )]
    #[arg(value_parser = parse_capacity)]
    pub simulated_capacity: Option<Capacity>,

    #[command(flatten)]
    pub policy: NodePolicyArgs,
}

impl AgentArgs {
    /// Returns whether the agent has been told to simulate pods.
    ///
    /// `agent install --simulate-pods` records that by the journal of the simulated runtime, because
    /// 0.4.0 must be able to read the settings after a rollback. The journal also counts for the
    /// nodes on loopback that a running `kontiki up` of 0.4.0 restarts after an upgrade.
    pub fn simulates_pods(&self) -> bool {
        let is_local = self.node_ip.first().is_some_and(|ip| ip.is_loopback());
        let is_recorded = (self.tls.installed || is_local)
            && self.data_dir.join(JOURNAL_FILE).exists()
            // Only an agent with a container runtime creates this directory.
            && !self.data_dir.join("pods").exists();
        self.cri_socket.is_none() && (self.simulate_pods || is_recorded)
    }
}

fn parse_capacity(text: &str) -> anyhow::Result<Capacity> {
    let (cpu_milli, memory_bytes) = text.split_once(',').unwrap_or((text, ""));
    Ok(Capacity {
        cpu_milli: cpu_milli.parse()?,
        memory_bytes: memory_bytes.parse()?,
        // `--max-pods` takes precedence.
        pods: 0,
    })
}

/// The value of `--cluster-dns`. `None` stands for `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterDns(pub Option<std::net::IpAddr>);

/// A value of `--cluster-dns` that is neither `none` nor a unicast address that pods can reach.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not an IP address that pods can query: specify one such as 10.96.0.10, or `none`"
)]
pub struct InvalidClusterDns(String);

impl std::str::FromStr for ClusterDns {
    type Err = InvalidClusterDns;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "none" {
            return Ok(Self(None));
        }
        match text.parse::<std::net::IpAddr>() {
            Ok(ip) if !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast() => {
                Ok(Self(Some(ip)))
            }
            _ => Err(InvalidClusterDns(text.to_owned())),
        }
    }
}
