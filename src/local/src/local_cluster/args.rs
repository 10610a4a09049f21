//! The flags of `kontiki up` and `kontiki down`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use kontiki_cluster::config::network::NetworkArgs;
use kontiki_cluster::host::paths::default_data_dir;
use kontiki_cluster::sandbox::SandboxArgs;
use kontiki_machinery::duration_flags::parse_interval;

use super::agent_args::ContainerArgs;
use super::node_pool::NodePoolArgs;
use super::publish::PublishedPort;

/// The container runtime of the nodes of `kontiki up`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Runtime {
    /// Use containerd if this machine supports it, otherwise simulate pods
    Auto,
    /// Give each node its own network namespace and containerd. Requires root
    Cri,
    /// Simulate pods. No containers are started
    Hollow,
}

/// Arguments of `kontiki up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// Number of servers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub servers: u8,

    /// Number of nodes. A sandbox has those of its backup instead
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=50))]
    pub nodes: u8,

    #[command(flatten)]
    pub(crate) pool: NodePoolArgs,

    /// Container runtime of the nodes
    #[arg(long, value_enum, default_value_t = Runtime::Auto)]
    pub(crate) runtime: Runtime,

    /// Directory for the cluster's data, certificates, logs and kubeconfig
    #[arg(long, value_name = "DIR", default_value = default_data_dir(), env = "KONTIKI_DATA_DIR")]
    pub data_dir: PathBuf,

    /// Forward a local TCP port to a port of the nodes, such as 8080:80 or 0.0.0.0:8443:443. The
    /// default address is 127.0.0.1. Can be repeated
    #[arg(long, short, value_name = "[IP:]PORT:NODE_PORT")]
    pub(crate) publish: Vec<PublishedPort>,

    /// File with the mirrors, CAs and credentials of image registries, as for `kontiki agent`
    #[arg(long, value_name = "FILE")]
    pub(crate) registries: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) containers: ContainerArgs,

    #[command(flatten)]
    pub(crate) network: NetworkArgs,

    /// Give each LoadBalancer Service its own address in the nodes' subnet, which this machine can
    /// reach, instead of the nodes' addresses
    #[arg(long)]
    pub(crate) load_balancer_addresses: bool,

    /// Run the cluster in the background, and return when it is ready
    #[arg(long)]
    pub(crate) detach: bool,

    /// Maximum time to wait for the cluster to become ready
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_interval)]
    pub(crate) timeout: Duration,

    /// Stop the cluster when the process with this PID exits. For test harnesses, which may be
    /// killed
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) while_process: Option<i32>,

    /// Use random ports instead of the well-known ones. For clusters that other commands start
    #[arg(long, hide = true)]
    pub(crate) any_ports: bool,

    #[command(flatten)]
    pub(crate) sandbox: SandboxArgs,
}

/// Arguments of `kontiki down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Data directory of the cluster, as given to `kontiki up`
    #[arg(long, value_name = "DIR", default_value = default_data_dir(), env = "KONTIKI_DATA_DIR")]
    pub data_dir: PathBuf,

    /// Also delete the data directory
    #[arg(long)]
    pub(crate) purge: bool,
}
