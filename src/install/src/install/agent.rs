//! `kontiki agent install`: finds a container runtime, obtains the node's certificate and starts
//! the agent.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_base::object::ObjectKey;
use kontiki_client::Client;
use kontiki_client::json::{list_at, str_at};
use kontiki_control::Kind;
use kontiki_control::cluster_network::{Backend, ClusterNetwork};
use kontiki_control::proxy::reserved::DEFAULT_PROXY_METRICS_ADDRESS;
use kontiki_node::runtime::PodRuntime as _;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_node::runtime::hollow::JOURNAL_FILE;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::tunnel::UNAVAILABLE_CONDITION;
use serde_json::Value;

use super::args::AgentInstallArgs;
use super::installer::{Installer, SettingsParser};
use super::preflight;
use crate::doctor::machine::Machine;
use crate::doctor::network::{NodePorts, check_node_ports, check_ports};
use crate::doctor::runtime::{cni_files, describe_runtime, find_runtime};
use kontiki_cluster::client::cert_manager::CertManager;
use kontiki_cluster::config::agent::AgentArgs;
use kontiki_cluster::config::file::Settings;
use kontiki_cluster::host::address;
use kontiki_cluster::host::paths::{PKI_DIR, REGISTERED_MARKER};

const SIMULATE_PODS: &str = "simulate-pods";

pub async fn run(
    install: AgentInstallArgs,
    mut overrides: Settings,
    parser: SettingsParser<AgentArgs>,
) -> Result<()> {
    let is_told_to_simulate = overrides.remove(SIMULATE_PODS).is_some();
    let mut installer = Installer::new("agent", install.common, overrides, parser)?;
    choose_root_dir(&mut installer)?;
    if let Some(url) = installer.join.clone() {
        installer.set("servers", vec![url]);
    }
    ensure!(
        installer.settings.contains_key("servers"),
        "--join is required: `kontiki token create agent` prints the complete command"
    );
    installer.set_default("pod-logs-dir", installer.under_prefix("var/log/pods"));
    let args = installer.service_args()?;
    address::validate_name(&args.name)?;
    let policy = installer
        .service_args()?
        .policy
        .into_policy(&args.data_dir)?;
    let simulates_pods = is_told_to_simulate || args.simulates_pods();
    match &args.cri_socket {
        Some(_) if simulates_pods => bail!(
            "cannot use --simulate-pods: {} sets cri-socket",
            installer.file.path.display()
        ),
        Some(socket) => eprintln!(
            "using container runtime {}",
            describe_runtime(socket).await?
        ),
        None if simulates_pods => {
            eprintln!("pods are simulated: no containers will be started")
        }
        None => {
            let socket = find_runtime(&installer.prefix).await?;
            eprintln!(
                "using container runtime {}",
                describe_runtime(&socket).await?
            );
            installer.set("cri-socket", socket.display().to_string());
        }
    }
    if let Some(socket) = installer.service_args()?.cri_socket {
        let dir = CriRuntime::new(socket).registry_config_dir().await;
        let dir = dir.context("cannot read the container runtime's configuration")?;
        policy.registries.check_hosts_dir(dir.as_deref())?;
    }
    let cert_manager = kontiki_cluster::config::node_address::cert_manager(&args)?;
    if !installer.is_reinstall || installer.token.is_some() {
        eprintln!("joining {} as {}", args.servers.join(","), args.name);
    }
    let network = Box::pin(check_host(&mut installer, &cert_manager)).await?;
    cert_manager.enroll(installer.token.as_ref()).await?;
    kontiki_cluster::client::network::save(&args.data_dir, &network)?;
    if simulates_pods {
        record_simulation(&mut installer, &args)?;
    }
    installer.save()?;
    let client = Client::new(&cert_manager.api_config()?, Arc::new(SystemEnv::new()))?;
    let has_other_cni =
        args.network.pod_network_backend.unwrap_or(network.backend) == Backend::None;
    // The Node stays Ready for a while after its agent has stopped, so that alone proves nothing.
    let marker = args.data_dir.join(PKI_DIR).join(REGISTERED_MARKER);
    let earlier_run = std::fs::read(&marker).ok();
    let check_ready = async || {
        ensure!(
            std::fs::read(&marker).ok() != earlier_run,
            "the agent has not connected to a server since it was started"
        );
        check_node_ready(&client, &args.name, has_other_cni, args.behind_nat).await
    };
    installer.start_service(check_ready).await
}

/// Makes [`AgentArgs::simulates_pods`] true for the service.
fn record_simulation(installer: &mut Installer<AgentArgs>, args: &AgentArgs) -> Result<()> {
    let journal = args.data_dir.join(JOURNAL_FILE);
    let created = std::fs::File::options()
        .append(true)
        .create(true)
        .open(&journal);
    created.with_context(|| format!("cannot create {}", journal.display()))?;
    if !args.simulates_pods() {
        installer.set(SIMULATE_PODS, true);
    }
    Ok(())
}

/// Gives a new node the kubelet's directory. An existing node keeps its directory, because the
/// volumes of its pods are there.
fn choose_root_dir(installer: &mut Installer<AgentArgs>) -> Result<()> {
    const KEY: &str = "root-dir";
    if installer.is_reinstall {
        let saved = installer
            .file
            .section("agent")
            .and_then(|saved| saved.get(KEY));
        ensure!(
            installer.settings.get(KEY) == saved,
            "cannot change the root-dir of an installed agent, because the volumes of its pods \
             are there. Drain the node, run `kontiki uninstall` and install it again"
        );
        return Ok(());
    }
    // An agent that was run by hand before has its pods in the data directory.
    let data_dir = installer
        .settings
        .get("data-dir")
        .and_then(|dir| dir.as_str());
    let has_pods = data_dir
        .and_then(|dir| Path::new(dir).join("pods").read_dir().ok())
        .is_some_and(|mut pods| pods.next().is_some());
    if !has_pods {
        installer.set_default(KEY, installer.under_prefix("var/lib/kubelet"));
    }
    Ok(())
}

/// Checks this machine against the cluster that it joins, and returns the cluster's network.
async fn check_host(
    installer: &mut Installer<AgentArgs>,
    cert_manager: &CertManager,
) -> Result<ClusterNetwork> {
    let args = installer.service_args()?;
    let connected = cert_manager.connect(installer.token.as_ref()).await;
    let mut client = connected.map_err(preflight::with_advertise_hint)?;
    let (cluster, network) = preflight::describe_cluster(&mut client).await?;
    if let Some(ip) = cert_manager.address {
        kontiki_cluster::config::node_address::network_config(&args, network.clone(), ip)?;
    }
    let listener = (!installer.is_reinstall).then_some(("listen", args.listen));
    let machine = Machine {
        network: &network,
        is_new_cluster: false,
        cluster: Some(&cluster),
        ip: cert_manager.address,
        ports: Vec::from_iter(listener.filter(|_| !args.behind_nat)),
    };
    let chosen = args.network.pod_network_backend;
    let backend = chosen.unwrap_or(network.backend);
    let mut findings = machine.check_common(backend).await;
    // Behind NAT, the port must be free but need not be reachable.
    if let Some(listener) = listener.filter(|_| args.behind_nat) {
        findings.extend(check_ports(&[listener]));
    }
    if let Some(socket) = &args.cri_socket {
        // Without the setting, the agent yields to any CNI file, as existing nodes expect. A new
        // node uses another plugin only if it is told to.
        let yields = installer.is_reinstall && chosen.is_none() && backend != Backend::None;
        findings.extend(
            machine
                .check_node(Ok(socket), (!yields).then_some(backend))
                .await,
        );
        if !installer.is_reinstall && !cert_manager.address.is_some_and(|ip| ip.is_loopback()) {
            let metrics = args.network.proxy_metrics_bind_address;
            findings.extend(check_node_ports(&NodePorts {
                serves_dns: !args.other_dns,
                proxy_metrics: (!args.other_proxy)
                    .then(|| metrics.unwrap_or(DEFAULT_PROXY_METRICS_ADDRESS)),
                backend,
            }));
        }
        let has_foreign_file = cni_files(socket)
            .await
            .is_ok_and(|files| files.foreign.is_some());
        if !installer.is_reinstall && chosen.is_none() && has_foreign_file {
            installer.set("pod-network-backend", backend.name());
        }
    }
    preflight::conclude(installer, &findings)?;
    Ok(network)
}

async fn check_node_ready(
    client: &Client,
    name: &str,
    has_other_cni: bool,
    is_behind_nat: bool,
) -> Result<()> {
    let node: Value = client
        .get(Kind::Node, &ObjectKey::new("", name))
        .await
        .context("the node has not registered")?
        .parse()?;
    if is_behind_nat {
        check_tunnel(&node)?;
    }
    if readiness(&node, has_other_cni)? == Readiness::NeedsCniPlugin {
        eprintln!("the node will be Ready once its CNI plugin runs: apply the plugin's manifest");
    }
    Ok(())
}

/// Fails if the node reports that it has no tunnel open.
fn check_tunnel(node: &Value) -> Result<()> {
    let mut conditions = list_at(node, &["status", "conditions"]).iter();
    match conditions.find(|condition| condition["type"] == UNAVAILABLE_CONDITION) {
        Some(condition) if condition["reason"] != kontiki_node::TUNNEL_OPEN => bail!(
            "the servers cannot reach the node: {}",
            str_at(condition, &["message"])
        ),
        _ => Ok(()),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// The plugin's pods can only be installed on a node that has joined.
    NeedsCniPlugin,
}

fn readiness(node: &Value, has_other_cni: bool) -> Result<Readiness> {
    let conditions = list_at(node, &["status", "conditions"]);
    let condition = |kind: &str| {
        conditions
            .iter()
            .find(|condition| condition["type"] == kind)
    };
    let ready = condition("Ready").context("the node has not reported its status")?;
    let message = str_at(ready, &["message"]);
    if ready["status"] == "True" {
        return Ok(Readiness::Ready);
    }
    if has_other_cni && message.starts_with("container runtime network not ready") {
        return Ok(Readiness::NeedsCniPlugin);
    }
    let cause = condition("PodNetworkProblem").filter(|problem| problem["status"] == "True");
    bail!(
        "the node is not ready: {}",
        cause.map_or(message, |problem| str_at(problem, &["message"]))
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_without_a_network_is_installed_only_if_another_plugin_provides_it() {
        let node = json!({"status": {"conditions": [
            {"type": "Ready", "status": "False", "message": "container runtime network not ready: x"},
            {"type": "PodNetworkProblem", "status": "True", "message": "the node has no pod CIDR"},
        ]}});
        assert_eq!(readiness(&node, true).unwrap(), Readiness::NeedsCniPlugin);
        assert!(
            readiness(&node, false)
                .unwrap_err()
                .to_string()
                .ends_with("no pod CIDR")
        );
    }
}
