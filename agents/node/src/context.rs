//! The state that the sync loop, its steps and the kubelet API share. The components below them,
//! such as volumes and logs, take only the parts that they need.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_model::resources::Resources;
use tokio::sync::{OnceCell, watch};

use crate::api::events::NodeEventRecorder;
use crate::api::object_cache::ObjectCache;
use crate::cgroups::CgroupDriver;
use crate::config::NodePolicy;
use crate::devices::DeviceInventory;
use crate::dns::DnsMetrics;
use crate::eviction::policy::PressureCondition;
use crate::faults::FaultLeases;
use crate::host::paths::RootDir;
use crate::host::resolv_conf::ResolvConfFile;
use crate::images::node_credentials::NodeCredentials;
use crate::images::pull::PullLimiter;
use crate::images::pull_records::PullRecords;
use crate::load_balancer::HeldAddresses;
use crate::network::NetworkProblems;
use crate::pod_spec::resources::PodLimits;
use crate::proxy::{PolicyEnforcer, RuleSyncErrors};
use crate::runtime::{PodRuntime, RuntimeError};

/// The state of the node's session with a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionState {
    #[default]
    Connecting,
    Established,
    /// Another machine runs this node. The state lasts until a server accepts a session.
    Refused,
}

/// The state of a tunnel to a server. A better state is less than a worse one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelState {
    Open,
    #[default]
    Connecting,
    /// Holds a description of the failure.
    Failed(String),
}

/// The node's configuration and shared services, which steps and background tasks use.
pub struct NodeContext {
    pub runtime: Arc<dyn PodRuntime>,
    pub env: Arc<dyn Env>,
    /// Cache of the API objects that pods reference.
    pub objects: ObjectCache,
    pub certificates: crate::volumes::PodCertificates,
    pub events: NodeEventRecorder,
    /// Directory for the agent's own files.
    pub data_dir: PathBuf,
    /// Directory for pods and plugin sockets.
    pub root_dir: RootDir,
    /// Directory in which the runtime writes container logs.
    pub log_dir: PathBuf,
    /// Node settings for sandbox and container configurations.
    pub node: NodeSettings,
    pub node_ip: String,
    /// The node's addresses: `node_ip` and, on a dual-stack node, one of the other IP family.
    pub host_ips: Vec<String>,
    /// The node's allocatable resources.
    pub allocatable: Resources,
    /// Limits for the parent cgroup of all pods.
    pub root_cgroup_limits: PodLimits,
    pub policy: NodePolicy,
    /// The host IDs for user namespaces. An error affects only the pods that need a new range.
    pub(crate) userns_pool: anyhow::Result<Range<u32>>,
    /// The node's pressure conditions that are true.
    pub(crate) pressure: watch::Sender<BTreeSet<PressureCondition>>,
    /// Whether the local volumes that an undo has restored have left the trash.
    pub(crate) volumes_synced: watch::Sender<bool>,
    /// Errors from applying nftables rules.
    pub(crate) rule_errors: RuleSyncErrors,
    pub(crate) policy_enforcer: Arc<PolicyEnforcer>,
    pub(crate) network_problems: Arc<NetworkProblems>,
    pub(crate) held_addresses: watch::Sender<HeldAddresses>,
    /// Devices that the node's device plugins advertise.
    pub(crate) devices: Arc<DeviceInventory>,
    /// Records which pods may use the images on the node.
    pub(crate) pull_records: PullRecords,
    pub(crate) pull_limiter: PullLimiter,
    pub(crate) node_credentials: NodeCredentials,
    /// Whether the host is shutting down. The node then admits no pods.
    pub(crate) is_shutting_down: watch::Sender<bool>,
    pub(crate) session_state: watch::Sender<SessionState>,
    /// On a node behind NAT, the best state of any of its tunnels.
    pub(crate) tunnel_state: watch::Sender<TunnelState>,
    /// The cgroup driver, resolved on first use.
    pub cgroup_driver: OnceCell<CgroupDriver>,
    /// Query counters of the node's DNS server, if it runs one.
    pub(crate) dns_metrics: Option<Arc<DnsMetrics>>,
    pub(crate) faults: Arc<FaultLeases>,
}

impl NodeContext {
    /// Returns the cgroup driver. The runtime is queried only once, on first use, because pods must
    /// not move between cgroup trees.
    pub(crate) async fn cgroup_driver(&self) -> Result<CgroupDriver, RuntimeError> {
        let resolve = || async {
            match self.policy.cgroup_driver {
                Some(driver) => Ok(driver),
                None => Ok(self
                    .runtime
                    .features()
                    .await?
                    .cgroup_driver
                    .unwrap_or(CgroupDriver::Cgroupfs)),
            }
        };
        self.cgroup_driver.get_or_try_init(resolve).await.copied()
    }
}

/// Settings of the node that apply to all sandbox and container configurations.
#[derive(Clone, Debug, Default)]
pub struct NodeSettings {
    /// Parent cgroup of all pods, such as `/kubepods`.
    pub cgroup_parent: String,
    /// Cluster DNS address. If empty, pods use the node's resolver.
    pub cluster_dns: String,
    pub cluster_domain: String,
    pub resolv_conf: ResolvConfFile,
    pub node_name: String,
    /// The node's memory capacity, used to compute `oom_score_adj`.
    pub memory_bytes: i64,
    /// Directory of the node's `Localhost` seccomp profiles.
    pub seccomp_dir: PathBuf,
    /// Whether a container without a seccomp profile gets `RuntimeDefault`.
    pub seccomp_default: bool,
    /// Host-specific paths that are masked in containers, in addition to the default ones.
    pub masked_paths: Vec<String>,
    /// Huge page sizes that the host supports, in bytes.
    pub huge_page_sizes: Vec<i64>,
    /// cgroup v2 files and values that are set for every container.
    pub unified: Vec<(String, String)>,
}
