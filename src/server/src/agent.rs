//! `kontiki agent`: runs one node, in the roles of the kubelet, kube-proxy and cluster DNS.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;
use kontiki_cluster::client::network;
use kontiki_cluster::config::agent::AgentArgs;
use kontiki_cluster::config::node_address::{cert_manager, choose_node_ip, network_config};
use kontiki_cluster::config::tls::load_client_config;
use kontiki_cluster::host::files::write_public;
use kontiki_cluster::host::paths::{PKI_DIR, REGISTERED_MARKER};
use kontiki_cluster::upgrade::NodeUpgrades;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_machinery::cidr::IpFamily;
use kontiki_node::runtime::PodRuntime;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_node::runtime::hollow::{HollowOptions, HollowRuntime, JOURNAL_FILE};
use kontiki_node::{NodeAgent, NodeConfig, NodePolicy};
use kontiki_proto::env::{SystemEnv, terminated, watch_termination};
use kontiki_proto::revocation::RevokedKeys;
use tokio::sync::Notify;

/// Interval between requests for the network settings. It grows up to the second value.
const NETWORK_RETRY_DELAYS: (Duration, Duration) =
    (Duration::from_millis(25), Duration::from_secs(2));
/// How long an agent that has pods to look after waits for the network settings.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(3);

fn open_hollow_runtime(data_dir: &Path, env: Arc<dyn Env>) -> Result<HollowRuntime> {
    tracing::warn!("pods are SIMULATED and no containers will be started");
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("cannot create {}", data_dir.display()))?;
    let journal = data_dir.join(JOURNAL_FILE);
    let options = HollowOptions::default();
    HollowRuntime::open(env, options, &journal)
        .with_context(|| format!("cannot open {}", journal.display()))
}

/// Requests the network settings until a server responds.
async fn wait_for_network(api: &ApiConfig) -> ClusterNetwork {
    let (mut delay, max_delay) = NETWORK_RETRY_DELAYS;
    loop {
        match network::fetch(api).await {
            Ok(network) => return network,
            Err(error) if delay == max_delay => {
                tracing::warn!("cannot get the cluster's network settings; retrying: {error:#}")
            }
            // The servers may be starting too.
            Err(error) => tracing::debug!("cannot get the cluster's network settings: {error:#}"),
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 3 / 2).min(max_delay);
    }
}

/// Returns the network settings with which the agent starts: the saved ones, or else the servers'.
async fn initial_network(args: &AgentArgs, api: &ApiConfig) -> Result<ClusterNetwork> {
    if let Some(saved) = network::load_saved(&args.data_dir)? {
        return Ok(saved);
    }
    // Static pods must start without a server. So must the pods of a node that has saved no
    // settings: its disk was full, or it ran 0.1.0 or 0.2.0, which had only the defaults.
    let has_pods = args.policy.has_static_pods(&args.data_dir)
        || args.data_dir.join(JOURNAL_FILE).exists()
        || args
            .data_dir
            .join("pods")
            .read_dir()
            .is_ok_and(|mut pods| pods.next().is_some());
    tokio::select! {
        fetched = wait_for_network(api) => Ok(fetched),
        () = tokio::time::sleep(NETWORK_TIMEOUT), if has_pods => Ok(ClusterNetwork::default()),
    }
}

/// Saves the servers' network settings. Fails if they are not the ones that the agent runs with.
async fn confirm_network(api: &ApiConfig, data_dir: &Path, in_use: &ClusterNetwork) -> Result<()> {
    let current = wait_for_network(api).await;
    let saved = network::save(data_dir, &current);
    if current != *in_use {
        saved?;
        bail!("the cluster has other network settings than the agent started with; start it again");
    }
    // The agent must keep running on a full disk, so that it can free space.
    saved.unwrap_or_else(|error| tracing::warn!("cannot save the network settings: {error:#}"));
    Ok(())
}

/// Tells `kontiki agent install` that this process, and not an earlier one, runs the node.
async fn mark_registered(registered: &Notify, data_dir: &Path) -> Infallible {
    registered.notified().await;
    let run_id = format!("{:016x}\n", SystemEnv::new().random_u64());
    if let Err(error) = write_public(&data_dir.join(PKI_DIR).join(REGISTERED_MARKER), &run_id) {
        tracing::warn!("cannot record that the node is registered: {error:#}");
    }
    std::future::pending().await
}

/// Runs the agent until the process is terminated. Pods keep running afterwards.
pub fn run(args: AgentArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_agent(args))
}

async fn run_agent(args: AgentArgs) -> Result<()> {
    // A runtime that the agent found by itself could hold the pods of another node, and the agent
    // would stop them as orphans.
    ensure!(
        args.cri_socket.is_some() || args.simulates_pods(),
        "no container runtime is configured: specify its socket with --cri-socket, such as \
         /run/containerd/containerd.sock, or use --simulate-pods for a node that only pretends to \
         run pods"
    );
    if !args.tls.installed {
        let api = load_client_config(&args.tls, args.servers.clone())?;
        let node_ip = choose_node_ip(&args, &args.servers)?;
        return serve(
            args,
            api,
            node_ip,
            RevokedKeys::default(),
            std::future::pending(),
        )
        .await;
    }
    let manager = cert_manager(&args)?;
    let node_ip = choose_node_ip(&args, &manager.candidate_servers())?;
    let (config_tx, config_rx) = tokio::sync::watch::channel(Arc::new(
        manager
            .api_config()
            .context("cannot load the node's credentials; run `kontiki agent install` again")?,
    ));
    let revoked_keys = RevokedKeys::default();
    revoked_keys.set(manager.revoked_keys());
    let (removed_tx, mut removed_rx) = tokio::sync::watch::channel(manager.is_removed());
    // The sender outlives this future.
    let removed = async move { drop(removed_rx.wait_for(|is_removed| *is_removed).await) };
    let api = ApiConfig::reloadable(config_rx, None);
    let upgrades = NodeUpgrades::new(&manager)?;
    let refresh = manager.run(&config_tx, &revoked_keys, &removed_tx, |cluster| {
        upgrades.observe(cluster)
    });
    tokio::select! {
        result = serve(args, api, node_ip, revoked_keys.clone(), removed) => result,
        refresh_result = Box::pin(refresh) => refresh_result,
        never = Box::pin(upgrades.run()) => match never {},
        never = Box::pin(manager.keep_notifying_lost_servers()) => match never {},
    }
}

async fn serve(
    args: AgentArgs,
    api: ApiConfig,
    node_ip: IpAddr,
    revoked_keys: RevokedKeys,
    removed: impl Future<Output = ()> + Send,
) -> Result<()> {
    let termination = watch_termination();
    let cluster = tokio::select! {
        cluster = initial_network(&args, &api) => cluster?,
        () = terminated() => return Ok(()),
    };
    let network = network_config(&args, cluster.clone(), node_ip)?;
    let cluster_dns = args.cluster_dns.map_or(Some(cluster.dns_ip), |dns| dns.0);
    let mut listen = args.listen;
    // The IPv6 wildcard accepts both families.
    if listen.ip().is_unspecified() && cluster.families().contains(&IpFamily::V6) {
        listen.set_ip(IpFamily::V6.unspecified());
    }
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let runtime: Arc<dyn PodRuntime> = match &args.cri_socket {
        Some(socket) => Arc::new(CriRuntime::new(socket)),
        None => Arc::new(open_hollow_runtime(&args.data_dir, env.clone())?),
    };
    let policy = args.policy.into_policy(&args.data_dir)?;
    if args.tls.installed && args.cri_socket.is_some() && !node_ip.is_loopback() {
        kontiki_node::host::tuning::tune_kernel(!args.other_proxy).await;
    }
    let config = NodeConfig {
        name: args.name,
        api,
        runtime,
        listen: Some(listen),
        node_ip,
        data_dir: args.data_dir,
        log_dir: args.pod_logs_dir,
        cgroup_parent: args.cgroup_parent,
        network,
        cluster_dns,
        labels: BTreeMap::new(),
        capacity: args.simulated_capacity,
        policy: NodePolicy {
            cgroup_driver: args.cgroup_driver,
            unsafe_sysctls: args.allowed_unsafe_sysctls,
            external_dns: args.other_dns,
            external_proxy: args.other_proxy,
            revoked_keys,
            ..policy
        },
        env,
    };
    let api = config.api.clone();
    let data_dir = config.data_dir.clone();
    let registered = Arc::clone(&config.policy.registered);
    tokio::select! {
        never = mark_registered(&registered, &data_dir), if args.tls.installed => match never {},
        result = NodeAgent::run_until_removed(config, removed, termination) => {
            result.context("cannot start the agent")
        }
        Err(error) = confirm_network(&api, &data_dir, &cluster) => Err(error),
    }
}
