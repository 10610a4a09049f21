//! The configuration of a node agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Taint;
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::cluster_network::{Backend, ClusterNetwork};

use crate::cgroups::CgroupDriver;
use crate::eviction::policy::{EvictionPolicy, ImageGcPolicy};
use crate::host::paths::RootDir;
use crate::images::credential_provider::CredentialProviderConfig;
use crate::images::docker_config;
use crate::images::registries::Registries;
use crate::logs::LogRotation;
use crate::runtime::PodRuntime;

/// Configuration of a node agent.
#[derive(Clone)]
pub struct NodeConfig {
    pub name: String,
    /// Server endpoints and the agent's credentials: a certificate for `system:node:NAME` in the
    /// group `system:nodes`.
    pub api: ApiConfig,
    /// The container runtime.
    pub runtime: Arc<dyn PodRuntime>,
    /// TLS address of the kubelet API, which serves logs among other things. Any client with a
    /// certificate from the cluster CA can connect; [`crate::server`] authorizes each request.
    /// `None` disables the listener.
    pub listen: Option<SocketAddr>,
    pub node_ip: IpAddr,
    /// Directory for the agent's own files and for the volumes that it provisions.
    pub data_dir: PathBuf,
    /// Directory in which the runtime writes container logs. Log collectors find symlinks to them
    /// in the sibling directory `containers`.
    pub log_dir: PathBuf,
    /// Parent cgroup of all pods, such as `/kubepods`.
    pub cgroup_parent: String,
    pub network: NetworkConfig,
    /// Cluster DNS address that pods are configured with; the agent itself serves it. With `None`,
    /// pods use the node's resolver.
    pub cluster_dns: Option<IpAddr>,
    /// Node labels in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Overrides the capacity detected on the host.
    pub capacity: Option<Capacity>,
    pub policy: NodePolicy,
    pub env: Arc<dyn Env>,
}

impl NodeConfig {
    pub(crate) fn root_dir(&self) -> RootDir {
        RootDir::new(self.policy.root_dir.as_deref(), &self.data_dir)
    }

    /// Returns the files that may hold the node's registry credentials.
    pub(crate) fn docker_configs(&self) -> Vec<PathBuf> {
        if self.runtime.is_simulated() {
            return Vec::new();
        }
        docker_config::search_paths(&self.root_dir())
    }

    /// A simulated or loopback node has no network of its own, with links and rules.
    pub(crate) fn has_own_network(&self) -> bool {
        !self.runtime.is_simulated() && !self.node_ip.is_loopback()
    }

    /// Returns the node's addresses: one per IP family, the primary one first.
    pub(crate) fn node_ips(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(self.node_ip).chain(self.network.secondary_ip)
    }

    pub(crate) fn node_ip_of(&self, family: IpFamily) -> Option<IpAddr> {
        self.node_ips().find(|ip| IpFamily::of(*ip) == family)
    }
}

/// The cluster's network settings, and those that the node's administrator chooses.
#[derive(Clone, Debug, Default)]
pub struct NetworkConfig {
    pub cluster: ClusterNetwork,
    /// On a dual-stack node, the address of the other IP family.
    pub secondary_ip: Option<IpAddr>,
    /// Overrides the cluster's backend. Without it, the agent also yields to another CNI plugin
    /// whose configuration it finds.
    pub backend: Option<Backend>,
    /// Overrides the MTU of pods, which is otherwise derived from the node's interface.
    pub mtu: Option<u32>,
    /// The DNS servers of particular domains, in the order in which they are tried.
    pub stub_domains: BTreeMap<String, Vec<SocketAddr>>,
    /// Replaces the host's `resolv.conf` for pods and for cluster DNS.
    pub resolv_conf: Option<PathBuf>,
    /// Where the Service proxy serves its metrics, instead of kube-proxy's port on loopback.
    pub proxy_metrics_address: Option<SocketAddr>,
    /// Selects the addresses that serve node ports. If empty, those are the node's own.
    pub node_port_addresses: Vec<NodePortSelector>,
    /// Whether machines outside the node's own network cannot connect to it.
    pub is_behind_nat: bool,
}

/// One value of `--nodeport-addresses`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodePortSelector {
    /// The node's own addresses.
    Primary,
    /// The host's addresses in this range.
    Cidr(IpNet),
}

impl NetworkConfig {
    /// Returns the backend that this node uses.
    pub fn effective_backend(&self) -> Backend {
        self.backend.unwrap_or(self.cluster.backend)
    }
}

impl std::fmt::Debug for NodeConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeConfig")
            .field("name", &self.name)
            .field("node_ip", &self.node_ip)
            .finish_non_exhaustive()
    }
}

/// Settings that the node's administrator chooses.
#[derive(Clone, Debug, Default)]
pub struct NodePolicy {
    /// The cgroup driver. `None` uses the driver that the runtime reports.
    pub cgroup_driver: Option<CgroupDriver>,
    /// Sysctls that pods may set in addition to the safe ones. A trailing `*` matches any suffix.
    pub unsafe_sysctls: Vec<String>,
    /// Whether another DNS server, instead of the agent, serves the cluster DNS address.
    pub external_dns: bool,
    /// Whether another program, instead of the agent, implements Services and NetworkPolicies.
    pub external_proxy: bool,
    pub eviction: EvictionPolicy,
    /// Image garbage collection policy. `None` disables it.
    pub image_gc: Option<ImageGcPolicy>,
    /// Resources that are reserved for the system and not allocatable to pods.
    pub system_reserved: kontiki_model::resources::Resources,
    /// How long the data of a deleted local volume stays in the trash.
    pub volume_trash_retention: Duration,
    /// Location of the static pod manifests.
    pub static_pod_path: Option<PathBuf>,
    /// Directory for pods and plugin sockets, with the kubelet's layout. With `None`, they are in
    /// the data directory.
    pub root_dir: Option<PathBuf>,
    pub registration: Registration,
    /// Maximum number of pods. `None` uses the default.
    pub max_pods: Option<u32>,
    /// Maximum number of processes and threads in each pod. `None` is unlimited.
    pub pod_max_pids: Option<u32>,
    /// Whether a container without a seccomp profile gets `RuntimeDefault`.
    pub seccomp_default: bool,
    pub log_rotation: LogRotation,
    /// Maximum number of concurrent image pulls. `None` is unlimited.
    pub max_parallel_image_pulls: Option<NonZeroU16>,
    pub registries: Registries,
    pub credential_providers: Vec<CredentialProviderConfig>,
    /// Whether the node injects the faults of chaos experiments.
    pub enable_experiments: bool,
    /// `None` disables graceful node shutdown.
    pub shutdown: Option<ShutdownPolicy>,
    /// The keys whose client certificates the kubelet API refuses.
    pub revoked_keys: kontiki_proto::revocation::RevokedKeys,
    /// Notified whenever a server has registered the node and accepted its session.
    pub registered: Arc<tokio::sync::Notify>,
}

/// How long the node delays a shutdown of its host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShutdownPolicy {
    /// The time for all pods.
    pub grace_period: Duration,
    /// The part at the end of `grace_period` that is reserved for critical pods.
    pub critical_pods_grace_period: Duration,
}

/// What the administrator adds to the Node object.
#[derive(Clone, Debug, Default)]
pub struct Registration {
    /// These take precedence over the well-known labels.
    pub labels: BTreeMap<String, String>,
    /// Applied only when the Node is created.
    pub taints: Vec<Taint>,
    pub provider_id: Option<String>,
    /// The node's addresses of the type `ExternalIP`.
    pub external_ips: Vec<IpAddr>,
    /// Whether a cloud controller manager initializes the Node, and owns its addresses.
    pub has_external_cloud_provider: bool,
}

/// Node capacity that overrides the values detected on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// CPU in millicores.
    pub cpu_milli: i64,
    pub memory_bytes: i64,
    /// Maximum number of pods.
    pub pods: u32,
}
