//! `kontiki agent install`: finds a container runtime, obtains the node's certificate and starts
//! the agent.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_base::object::ObjectKey;
use kontiki_client::Client;
use kontiki_control::Kind;
use kontiki_control::cluster_network::{Backend, ClusterNetwork};
use kontiki_node::runtime::PodRuntime as _;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_proto::env::SystemEnv;
use serde_json::Value;

use super::args::AgentInstallArgs;
use super::installer::{Installer, SettingsParser};
use super::preflight;
use crate::client::cert_manager::CertManager;
use crate::config::agent::AgentArgs;
use crate::config::file::Settings;
use crate::doctor::machine::Machine;
use crate::doctor::runtime::{cni_files, describe_runtime, find_runtime};
use crate::host::address;

pub async fn run(
    install: AgentInstallArgs,
    overrides: Settings,
    parser: SettingsParser<AgentArgs>,
) -> Result<()> {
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
    match &args.cri_socket {
        Some(_) if install.simulate_pods => bail!(
            "cannot use --simulate-pods: {} sets cri-socket",
            installer.file.path.display()
        ),
        Some(socket) => eprintln!(
            "using container runtime {}",
            describe_runtime(socket).await?
        ),
        None if install.simulate_pods || installer.is_reinstall => {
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
    let cert_manager = crate::agent::cert_manager(&args)?;
    eprintln!("joining {} as {}", args.servers.join(","), args.name);
    let network = Box::pin(check_host(&mut installer, &cert_manager)).await?;
    cert_manager.enroll(installer.token.as_ref()).await?;
    crate::client::network::save(&args.data_dir, &network)?;
    installer.save()?;
    let client = Client::new(&cert_manager.api_config()?, Arc::new(SystemEnv::new()))?;
    installer
        .start_service(async || check_node_ready(&client, &args.name).await)
        .await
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
        crate::agent::network_config(&args, network.clone(), ip)?;
    }
    let machine = Machine {
        network: &network,
        is_new_cluster: false,
        cluster: Some(&cluster),
        ip: cert_manager.address,
        ports: Vec::from_iter((!installer.is_reinstall).then_some(("listen", args.listen))),
    };
    let chosen = args.network.pod_network_backend;
    let backend = chosen.unwrap_or(network.backend);
    let mut findings = machine.check_common(backend).await;
    if let Some(socket) = &args.cri_socket {
        // Without the setting, the agent yields to any CNI file, as existing nodes expect. A new
        // node uses another plugin only if it is told to.
        let yields = installer.is_reinstall && chosen.is_none() && backend != Backend::None;
        findings.extend(
            machine
                .check_node(Ok(socket), (!yields).then_some(backend))
                .await,
        );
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

async fn check_node_ready(client: &Client, name: &str) -> Result<()> {
    let node: Value = client
        .get(Kind::Node, &ObjectKey::new("", name))
        .await
        .context("the node has not registered")?
        .parse()?;
    let mut conditions = node["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    let ready = conditions
        .find(|condition| condition["type"] == "Ready")
        .context("the node has not reported its status")?;
    ensure!(
        ready["status"] == "True",
        "the node is not ready: {}",
        ready["message"].as_str().unwrap_or_default()
    );
    Ok(())
}
