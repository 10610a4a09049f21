//! `kontiki agent`: one node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;
use kontiki_node::runtime::PodRuntime;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_node::runtime::hollow::{HollowOptions, HollowRuntime, LEDGER};
use kontiki_node::{NodeAgent, NodeConfig, NodePolicy};
use kontiki_proto::env::{SystemEnv, terminated};

use crate::cli::AgentArgs;
use crate::store::read;

/// The range that all pods' addresses come from.
pub(crate) const CLUSTER_CIDR: &str = "10.244.0.0/16";
/// The range that the addresses of Services come from: the default of the API server.
pub(crate) const SERVICE_CIDR: &str = "10.96.0.0/16";

fn hollow(data_dir: &Path, env: Arc<dyn Env>) -> Result<HollowRuntime> {
    std::fs::create_dir_all(data_dir).with_context(|| format!("cannot make {}", data_dir.display()))?;
    let ledger = data_dir.join(LEDGER);
    let options = HollowOptions::default();
    HollowRuntime::open(env, options, &ledger).with_context(|| format!("cannot open {}", ledger.display()))
}

/// Runs the command until it is told to end. Pods go on running.
pub(crate) async fn run(args: AgentArgs) -> Result<()> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let runtime: Arc<dyn PodRuntime> = match &args.cri_socket {
        Some(socket) => Arc::new(CriRuntime::new(socket)),
        None => Arc::new(hollow(&args.data_dir, env.clone())?),
    };
    let policy = args.policy.policy(&args.data_dir)?;
    let config = NodeConfig {
        name: args.name,
        api: ApiConfig {
            endpoints: args.servers,
            ca_pem: read(&args.tls.ca)?,
            cert_pem: read(&args.tls.cert)?,
            key_pem: read(&args.tls.key)?,
            transport: None,
        },
        runtime,
        listen: Some(args.listen),
        node_ip: args.node_ip,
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
            other_dns: args.other_dns,
            other_proxy: args.other_proxy,
            ..policy
        },
        env,
    };
    NodeAgent::run(config, terminated()).await.context("the agent did not start")
}
