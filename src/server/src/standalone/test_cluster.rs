//! The rest of a cluster in the API server's process: all controllers, the scheduler, and node agents
//! whose pods are simulated. None of them opens a port or writes a file.

use std::future::pending;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::TryStreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_agents::session::{self, HEARTBEAT_INTERVAL, Liveness, SessionConfig};
use kontiki_agents::{Caches, Controllers, ControllersConfig};
use kontiki_apiserver::{ApiConfig, CheckFailure, ExtraCheck};
use kontiki_base::Term;
use kontiki_base::env::Env;
use kontiki_control::Kind;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_control::cluster_state::Settings;
use kontiki_control::meta::is_node_ready;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_node::runtime::hollow::{HollowOptions, HollowRuntime};
use kontiki_node::{NetworkConfig, NodeAgent, NodeConfig};
use serde_json::json;
use tokio::sync::watch;

use super::remote_store::TERM;
use crate::local_client::{self, LocalServer};
use crate::server::{CONTROLLER_WORKERS, authorize_session};

/// kube-controller-manager's default. A busy CI machine can stall for longer than Kontiki's.
const NODE_GRACE_PERIOD: Duration = Duration::from_secs(50);

/// Returns the default network for these Service CIDRs.
pub(super) fn network(service_cidrs: Vec<IpNet>) -> ClusterNetwork {
    let pod_cidr = |services: &IpNet| match IpFamily::of_cidr(*services) {
        IpFamily::V4 => IpNet::new_assert(Ipv4Addr::new(10, 244, 0, 0).into(), 16),
        IpFamily::V6 => {
            IpNet::new_assert(Ipv6Addr::new(0xfd00, 0x10, 0x244, 0, 0, 0, 0, 0).into(), 56)
        }
    };
    let mut network = ClusterNetwork {
        cluster_cidrs: service_cidrs.iter().map(pod_cidr).collect(),
        service_cidrs,
        ..ClusterNetwork::default()
    };
    network.dns_ip = network.default_dns_ip();
    network
}

pub(super) struct TestCluster {
    controllers: ControllersConfig,
    nodes: Vec<NodeConfig>,
    /// The controllers stop when this is dropped.
    _leadership: watch::Sender<Option<Term>>,
}

impl TestCluster {
    /// Adds the node sessions and a health check to `api`, with which `server` must then start.
    pub(super) fn new(
        api: &mut ApiConfig,
        server: &LocalServer,
        network: &ClusterNetwork,
        nodes: u8,
    ) -> Result<Self> {
        network
            .validate()
            .context("cannot simulate nodes with this --service-cluster-ip-range")?;
        let settings = Settings {
            // envtest does not write the certificate's CA to disk.
            root_ca_pem: String::from_utf8_lossy(&api.tls.cert_pem).into_owned(),
            node_suspicion_period: NODE_GRACE_PERIOD,
            node_grace_period: NODE_GRACE_PERIOD,
            node_startup_grace_period: NODE_GRACE_PERIOD,
            network: network.clone(),
            ..Settings::default()
        };
        let client = local_client::as_server(server.clone());
        let caches = Caches::new(&client, api.env.clone(), Arc::default(), settings)?;
        caches
            .snapshot()
            .devices
            .set_selector_compiler(kontiki_apiserver::device_selector);
        let (sender, leadership) = watch::channel(Some(TERM));
        let cluster = Self {
            controllers: ControllersConfig {
                caches,
                leadership,
                liveness: Arc::new(Liveness::new(api.env.clone())),
                autoscaling: Arc::default(),
                workers: CONTROLLER_WORKERS,
                max_experiment_pods: None,
            },
            nodes: (1..=nodes)
                .map(|number| node_config(number, server, network, &api.env))
                .collect(),
            _leadership: sender,
        };
        api.extra_routes = Some(cluster.session_routes(&api.server_name)?);
        api.extra_checks.push(cluster.startup_check());
        Ok(cluster)
    }

    fn session_routes(&self, server_name: &str) -> Result<axum::Router> {
        let sessions = session::service(SessionConfig {
            caches: self.controllers.caches.clone(),
            leadership: self.controllers.leadership.clone(),
            is_fit: watch::channel(true).1,
            liveness: self.controllers.liveness.clone(),
            autoscaling: self.controllers.autoscaling.clone(),
            heartbeat_interval: HEARTBEAT_INTERVAL,
            peers: Default::default(),
            server: server_name.into(),
            authorize: Arc::new(authorize_session),
        })?;
        Ok(tonic::service::Routes::new(sessions)
            .into_axum_router()
            .reset_fallback())
    }

    /// Holds the suite back until the nodes are ready. After that, a test may delete them.
    fn startup_check(&self) -> ExtraCheck {
        let caches = self.controllers.caches.clone();
        let names = Vec::from_iter(self.nodes.iter().map(|node| node.name.clone()));
        let has_passed = AtomicBool::new(false);
        let check = move || {
            if !has_passed.load(Ordering::Relaxed) {
                let state = caches.state();
                for name in &names {
                    if !state.node(name).is_some_and(|node| is_node_ready(node)) {
                        return Err(CheckFailure(format!("{name} is not ready")));
                    }
                }
                has_passed.store(true, Ordering::Relaxed);
            }
            Ok(())
        };
        ("poststarthook/simulated-nodes", Arc::new(check))
    }

    /// Runs until the future is dropped.
    pub(super) async fn run(self) -> Result<()> {
        let caches = self.controllers.caches.clone();
        tokio::select! {
            () = Box::pin(caches.run(pending())) => bail!("the informers stopped unexpectedly"),
            result = Box::pin(Controllers::run(self.controllers.clone(), pending())) => {
                result.context("cannot start the controllers")?;
                bail!("the controllers stopped unexpectedly")
            }
            Err(error) = self.run_nodes() => Err(error),
        }
    }

    async fn run_nodes(&self) -> Result<()> {
        self.controllers.caches.wait_until(Caches::has_synced).await;
        let agents = self
            .nodes
            .iter()
            .map(|node| run_node(&self.controllers.caches, node));
        let stopped = FuturesUnordered::from_iter(agents).try_collect::<()>();
        stopped.await.context("cannot start a simulated node")
    }
}

async fn run_node(caches: &Caches, node: &NodeConfig) -> Result<()> {
    if let Err(error) = Box::pin(assign_pod_cidr(caches, node)).await {
        tracing::warn!(node = %node.name, %error, "cannot create the Node; its agent will retry");
    }
    Box::pin(NodeAgent::run(node.clone(), pending())).await?;
    Ok(())
}

/// Lets the agent register as ready. It would otherwise poll for its pod CIDR, and report that it
/// is ready only with a later heartbeat.
async fn assign_pod_cidr(caches: &Caches, node: &NodeConfig) -> Result<()> {
    let is_new = caches.state().node(&node.name).is_none();
    if is_new {
        let object = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node.name}});
        caches.client.create(Kind::Node, &object).await?;
    }
    caches
        .wait_until(|caches| pod_cidr(caches, &node.name).is_some())
        .await;
    let cidr = pod_cidr(caches, &node.name).context("it was deleted")?;
    node.runtime.set_pod_cidr(&cidr).await?;
    Ok(())
}

fn pod_cidr(caches: &Caches, node: &str) -> Option<String> {
    caches.state().node(node)?.spec.as_ref()?.pod_cidr.clone()
}

fn node_config(
    number: u8,
    server: &LocalServer,
    network: &ClusterNetwork,
    env: &Arc<dyn Env>,
) -> NodeConfig {
    let options = HollowOptions {
        pull_delay: Duration::ZERO,
        sandbox_delay: Duration::ZERO,
        ..HollowOptions::default()
    };
    NodeConfig {
        name: format!("node-{number}"),
        api: local_client::as_server(server.clone()),
        runtime: Arc::new(HollowRuntime::new(env.clone(), options)),
        listen: None,
        // This range is reserved for documentation, so no host has the address.
        node_ip: Ipv4Addr::new(192, 0, 2, number).into(),
        data_dir: "/nonexistent".into(),
        log_dir: "/nonexistent".into(),
        cgroup_parent: String::new(),
        network: NetworkConfig {
            cluster: network.clone(),
            ..NetworkConfig::default()
        },
        cluster_dns: Some(network.dns_ip),
        labels: Default::default(),
        capacity: None,
        policy: Default::default(),
        env: env.clone(),
    }
}
