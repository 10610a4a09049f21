//! `kontiki doctor`: checks this machine, before or after its installation.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use kontiki_control::cluster_network::Backend;
use kontiki_control::proxy::reserved::DEFAULT_PROXY_METRICS_ADDRESS;

use super::floating;
use super::machine::Machine;
use super::network::{NodePorts, check_node_ports};
use super::report::{Check, Finding};
use super::runtime::find_runtime;
use kontiki_cli::OutputArgs;
use kontiki_cluster::backup::target::check_target;
use kontiki_cluster::client::network::load_saved;
use kontiki_cluster::config::agent::AgentArgs;
use kontiki_cluster::config::network::NetworkArgs;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::address;
use kontiki_cluster::host::environment::server_env_file;
use kontiki_cluster::host::paths::{default_config_path, default_prefix};
use kontiki_cluster::store::config::peer_listen_address;

const DEFAULT_PORTS: [(&str, u16); 4] = [
    ("listen-api", 6_443),
    ("listen-client", 2_379),
    ("listen-peer", 2_380),
    ("listen", 10_250),
];

/// Arguments of `kontiki doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Configuration file of this machine. Without one, the machine is checked as a new server and
    /// node
    #[arg(long, value_name = "FILE", default_value = default_config_path().into_os_string())]
    pub config: PathBuf,

    #[command(flatten)]
    pub output: OutputArgs,

    #[command(flatten)]
    network: NetworkArgs,
}

/// Checks the machine in the roles for which it has settings, or else as a new server and node.
pub async fn run(
    args: &DoctorArgs,
    server: Option<&ServerArgs>,
    agent: Option<&AgentArgs>,
) -> Result<Vec<Finding>> {
    if server.is_none() && agent.is_none() {
        return check_new_machine(args).await;
    }
    let mut findings = Vec::new();
    if let Some(server) = server {
        findings.extend(check_server(args, server).await?);
    }
    if let Some(agent) = agent {
        for finding in check_agent(args, agent).await? {
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    Ok(findings)
}

async fn check_new_machine(args: &DoctorArgs) -> Result<Vec<Finding>> {
    let mut flags = args.network.clone();
    let ip = address::primary_ip(flags.resolve(None)?.primary_family());
    if let Some([pods, services]) = ip.as_ref().ok().and_then(|ip| flags.implied_ranges(*ip)) {
        flags.cluster_cidr = vec![pods];
        flags.service_cluster_ip_range = vec![services];
    }
    let network = flags.for_new_cluster()?;
    let any_address = network.primary_family().unspecified();
    let machine = Machine {
        network: &network,
        is_new_cluster: true,
        cluster: None,
        ip: ip.as_ref().ok().copied(),
        ports: DEFAULT_PORTS
            .map(|(flag, port)| (flag, SocketAddr::new(any_address, port)))
            .into(),
    };
    let socket = find_runtime(&default_prefix()).await;
    let mut findings = machine
        .check_node(socket.as_deref(), Some(network.backend))
        .await;
    findings.extend(check_node_ports(&NodePorts {
        serves_dns: true,
        proxy_metrics: Some(DEFAULT_PROXY_METRICS_ADDRESS),
        backend: network.backend,
    }));
    findings.extend(machine.check_advertised(true));
    findings.extend(
        ip.err()
            .map(|error| Check::Address.warning("cannot choose an address", error.to_string())),
    );
    findings.extend(machine.check_common(network.backend).await);
    Ok(findings)
}

async fn check_server(args: &DoctorArgs, server: &ServerArgs) -> Result<Vec<Finding>> {
    let saved = load_saved(&server.member.data_dir)?;
    let is_new_cluster = saved.is_none() && !server.tls.installed;
    let network = args.network.resolve(Some(server.network.resolve(saved)?))?;
    let machine = Machine {
        network: &network,
        is_new_cluster,
        cluster: None,
        ip: server.machine.advertise_address,
        ports: Vec::new(),
    };
    let mut findings = machine.check_common(network.backend).await;
    findings.extend(machine.check_advertised(false));
    let listeners = [server.listen_api, peer_listen_address(&server.member)];
    findings.extend(machine.check_reachable(&listeners));
    if let Some(address) = server.floating.api_address() {
        let api = SocketAddr::new(address, server.listen_api.port());
        let cluster = floating::saved_pin(&server.member.data_dir).ok();
        findings.push(floating::check(api, cluster).await);
    }
    findings.push(check_backups(server, &args.config).await);
    Ok(findings)
}

async fn check_backups(server: &ServerArgs, config_file: &Path) -> Finding {
    let Some(backups) = server.backups() else {
        return Check::Backup.warning(
            "this server saves no backups",
            "set backup-to, unless another server or program saves them",
        );
    };
    let env_file = server.tls.installed.then(|| server_env_file(config_file));
    match Box::pin(check_target(&backups, env_file.as_deref())).await {
        Ok(()) => Check::Backup.ok("the target is writable"),
        Err(error) => Check::Backup.problem(
            format!("{error:#}"),
            "make the target writable, or choose another one with --backup-to",
        ),
    }
}

async fn check_agent(args: &DoctorArgs, agent: &AgentArgs) -> Result<Vec<Finding>> {
    let network = args.network.resolve(load_saved(&agent.data_dir)?)?;
    let mut findings = Vec::new();
    let mut cluster = None;
    let mut ip = agent.node_ip.first().copied();
    if agent.tls.installed {
        let describe = async {
            let manager = kontiki_cluster::config::node_address::cert_manager(agent)?;
            ip = manager.address;
            manager.client()?.describe().await
        };
        match describe.await {
            Ok((_, description)) => cluster = Some(description),
            Err(error) => {
                findings.push(Check::Address.problem("no server responds", format!("{error:#}")))
            }
        }
    }
    let machine = Machine {
        network: &network,
        is_new_cluster: false,
        cluster: cluster.as_ref(),
        ip,
        ports: Vec::new(),
    };
    let chosen = agent.network.pod_network_backend;
    findings.extend(
        machine
            .check_common(chosen.unwrap_or(network.backend))
            .await,
    );
    if !agent.behind_nat {
        findings.extend(machine.check_reachable(&[agent.listen]));
    }
    if let Some(socket) = &agent.cri_socket {
        let backend = chosen.or(Some(network.backend).filter(|backend| *backend == Backend::None));
        findings.extend(machine.check_node(Ok(socket), backend).await);
    }
    Ok(findings)
}
