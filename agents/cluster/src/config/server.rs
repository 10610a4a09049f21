//! The flags of `kontiki server`. The doc comments in this file are the `--help` text.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kontiki_machinery::duration_flags::{parse_millis, parse_secs};
use kontiki_registry::admission::node_port::NodePortRange;

use super::floating::FloatingArgs;
use super::heading;
use super::history::HistoryArgs;
use super::machine::MachineArgs;
use super::memory::parse_budget;
use super::network::NetworkArgs;
use super::node_groups::NodeGroupArgs;
use super::node_monitor::NodeMonitorArgs;
use super::security::SecurityArgs;
use super::tls::TlsArgs;
use crate::backup::target::BackupSettings;

/// Whether a member that has no data creates a cluster or joins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InitialClusterState {
    /// Create a new cluster with the members in --initial-cluster
    New,
    /// Join a running cluster to which this member has already been added
    Existing,
}

/// Flags for the store member inside a server. `kontiki store` takes etcd's flags instead.
#[derive(Debug, Args)]
pub struct MemberArgs {
    /// Name of this member. It must be unique in the cluster and listed in --initial-cluster
    #[arg(long)]
    pub name: String,

    /// Directory for this server's data
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Address to listen on for etcd clients
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:2379")]
    #[arg(help_heading = heading::STORE)]
    pub listen_client: SocketAddr,

    /// Address to listen on for Raft peers [default: this member's address in --initial-cluster,
    /// otherwise 127.0.0.1:2380]
    #[arg(long, value_name = "ADDR", help_heading = heading::STORE)]
    pub(crate) listen_peer: Option<SocketAddr>,

    /// URL to advertise to etcd clients [default: the address in --listen-client]
    #[arg(long, value_name = "URL", help_heading = heading::STORE)]
    pub advertise_client_url: Option<String>,

    /// Initial members of the cluster, as comma-separated NAME=PEER_URL pairs [default: only this
    /// member]
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = heading::STORE)]
    pub initial_cluster: Vec<String>,

    /// Token that identifies the cluster. Members with a different token are rejected
    #[arg(long, value_name = "TOKEN", default_value = "kontiki", help_heading = heading::STORE)]
    pub initial_cluster_token: String,

    /// Whether a member with an empty data directory creates a cluster, or joins one after
    /// `kontiki member add`
    #[arg(long, value_enum, default_value_t = InitialClusterState::New)]
    #[arg(help_heading = heading::STORE)]
    pub initial_cluster_state: InitialClusterState,

    /// Interval between the leader's heartbeats. A bare number is in milliseconds
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = parse_millis)]
    #[arg(help_heading = heading::STORE)]
    pub(crate) heartbeat_interval: u64,

    /// Always on: etcd clients need TLS, and a certificate from --ca in the group system:masters
    #[arg(long, help_heading = heading::STORE)]
    pub client_tls: bool,

    /// Minimum time without a leader before a member starts an election. A bare number is in
    /// milliseconds
    #[arg(long, value_name = "DURATION", default_value = "700ms", value_parser = parse_millis)]
    #[arg(help_heading = heading::STORE)]
    pub election_timeout: u64,

    /// Type of etcd authentication tokens: simple, or
    /// jwt,sign-method=EdDSA,pub-key=FILE,priv-key=FILE,ttl=10m
    #[arg(long, value_name = "KIND", default_value = "simple", help_heading = heading::STORE)]
    pub(crate) auth_token: String,

    /// Time after its last use at which a simple etcd authentication token expires
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_secs::<u64>)]
    #[arg(help_heading = heading::STORE)]
    pub(crate) auth_token_ttl: u64,

    /// bcrypt cost for hashing the passwords of etcd users, from 4 to 31. Each step doubles the
    /// work
    #[arg(long, value_name = "COST", default_value_t = 10, help_heading = heading::STORE)]
    pub(crate) bcrypt_cost: u32,
}

/// Arguments of `kontiki server`.
#[derive(Debug, Args)]
pub struct ServerArgs {
    #[command(flatten)]
    pub member: MemberArgs,

    #[command(flatten)]
    pub tls: TlsArgs,

    #[command(flatten)]
    pub machine: MachineArgs,

    /// Address to listen on for the Kubernetes API, which serves REST and gRPC on one TLS port
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:6443", help_heading = heading::API)]
    pub listen_api: SocketAddr,

    /// Comma-separated API URLs of all servers, including this one (https://HOST:PORT)
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = heading::API)]
    pub api_servers: Vec<String>,

    #[command(flatten)]
    pub node_groups: NodeGroupArgs,

    /// Comma-separated endpoints of the `kubernetes` Service (IP:PORT): the addresses at which pods
    /// reach the API servers
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = heading::API)]
    pub api_endpoints: Vec<SocketAddr>,

    /// Memory budget of this server, such as 512Mi or 2Gi [default: the cgroup limit, or the
    /// machine's memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_budget)]
    pub memory: Option<u64>,

    /// File of static bearer tokens, with lines of token,user,uid,"group1,group2". Read only at
    /// startup
    #[arg(long, value_name = "FILE", help_heading = heading::AUTHN)]
    pub token_auth_file: Option<PathBuf>,

    #[command(flatten)]
    pub security: SecurityArgs,

    /// Issuers of service account tokens. The first is used for new tokens, and the others are
    /// still accepted
    #[arg(
        long = "service-account-issuer",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "https://kubernetes.default.svc.cluster.local"
    )]
    #[arg(help_heading = heading::AUTHN)]
    pub service_account_issuers: Vec<String>,

    /// Ports that Services may use as node ports. Give all servers the same range. A Service keeps
    /// its ports if the range changes
    #[arg(long, value_name = "FIRST-LAST", default_value_t, help_heading = heading::NETWORK)]
    pub service_node_port_range: NodePortRange,

    /// Serve and run chaos experiments. Give this flag to all servers, and to the agents whose pods
    /// may be hit
    #[arg(long, help_heading = heading::EXPERIMENTS)]
    pub enable_experiments: bool,

    /// Maximum number of pods that one experiment may hit at the same time
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=50))]
    #[arg(help_heading = heading::EXPERIMENTS)]
    pub max_experiment_pods: u16,

    #[command(flatten)]
    pub network: NetworkArgs,

    #[command(flatten)]
    pub floating: FloatingArgs,

    #[command(flatten)]
    pub node_monitor: NodeMonitorArgs,

    #[command(flatten)]
    pub history: HistoryArgs,

    /// Skip admission webhooks, and connect to no address that the objects name. For the servers of
    /// `kontiki up --from`
    #[arg(long, hide = true)]
    pub sandbox: bool,
}

impl ServerArgs {
    /// Returns the settings of the scheduled backups, or `None` if they are off.
    pub fn backups(&self) -> Option<BackupSettings> {
        self.machine
            .backup_settings(&self.member.data_dir, self.tls.installed)
    }
}
