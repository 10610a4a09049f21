//! `kontiki agent`: runs one node, in the roles of the kubelet, kube-proxy and cluster DNS.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;
use kontiki_node::runtime::PodRuntime;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_node::runtime::hollow::{HollowOptions, HollowRuntime, JOURNAL_FILE};
use kontiki_node::{NodeAgent, NodeConfig, NodePolicy};
use kontiki_proto::env::{SystemEnv, terminated};
use kontiki_proto::revocation::RevokedKeys;

use crate::client::cert_manager::CertManager;
use crate::config::agent::AgentArgs;
use crate::config::tls::load_client_config;
use crate::host::address;
use crate::host::paths::PKI_DIR;
use crate::pki::token::Role;

/// The CIDR of all pod addresses.
pub const CLUSTER_CIDR: &str = "10.244.0.0/16";
/// The CIDR of Service addresses, which is the API server's default.
pub const SERVICE_CIDR: &str = "10.96.0.0/16";

fn open_hollow_runtime(data_dir: &Path, env: Arc<dyn Env>) -> Result<HollowRuntime> {
    tracing::warn!(
        "pods are SIMULATED and no containers will be started: specify a container runtime with \
         --cri-socket, or use `kontiki agent install`"
    );
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("cannot create {}", data_dir.display()))?;
    let journal = data_dir.join(JOURNAL_FILE);
    let options = HollowOptions::default();
    HollowRuntime::open(env, options, &journal)
        .with_context(|| format!("cannot open {}", journal.display()))
}

/// Returns `--node-ip`, or else the local address of the route to a server.
fn choose_node_ip(args: &AgentArgs, servers: &[String]) -> Result<IpAddr> {
    let route_source = || {
        servers
            .iter()
            .filter_map(|url| address::resolve(url))
            .find_map(address::source_ip_for)
    };
    args.node_ip.or_else(route_source).with_context(|| {
        format!(
            "cannot determine the node's IP address: no route to {}. Specify it with --node-ip",
            args.servers.join(",")
        )
    })
}

/// Returns the certificate manager of an installed agent.
pub(crate) fn cert_manager(args: &AgentArgs) -> Result<CertManager> {
    let manager = CertManager {
        dir: args.data_dir.join(PKI_DIR),
        role: Role::Agent,
        name: args.name.clone(),
        address: None,
        seed_servers: args.servers.clone(),
    };
    Ok(CertManager {
        address: Some(choose_node_ip(args, &manager.candidate_servers())?),
        ..manager
    })
}

/// Runs the agent until the process is terminated. Pods keep running afterwards.
pub async fn run(args: AgentArgs) -> Result<()> {
    if !args.tls.installed {
        let api = load_client_config(&args.tls, args.servers.clone())?;
        let node_ip = choose_node_ip(&args, &args.servers)?;
        return serve(args, api, node_ip, RevokedKeys::default()).await;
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
    tokio::select! {
        result = serve(args, ApiConfig::reloadable(config_rx, None), node_ip, revoked_keys.clone()) => result,
        refresh_result = manager.run(&config_tx, &revoked_keys) => refresh_result,
    }
}

async fn serve(
    args: AgentArgs,
    api: ApiConfig,
    node_ip: IpAddr,
    revoked_keys: RevokedKeys,
) -> Result<()> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let runtime: Arc<dyn PodRuntime> = match &args.cri_socket {
        Some(socket) => Arc::new(CriRuntime::new(socket)),
        None => Arc::new(open_hollow_runtime(&args.data_dir, env.clone())?),
    };
    let policy = args.policy.into_policy(&args.data_dir)?;
    let config = NodeConfig {
        name: args.name,
        api,
        runtime,
        listen: Some(args.listen),
        node_ip,
        data_dir: args.data_dir,
        log_dir: args.pod_logs_dir,
        cgroup_parent: args.cgroup_parent,
        cluster_cidr: CLUSTER_CIDR.into(),
        service_cidr: SERVICE_CIDR.into(),
        cluster_dns: args.cluster_dns.0,
        labels: BTreeMap::new(),
        capacity: None,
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
    NodeAgent::run(config, terminated())
        .await
        .context("cannot start the agent")
}
