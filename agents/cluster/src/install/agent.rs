//! `kontiki agent install`: finds a container runtime, obtains the node's certificate and starts
//! the agent.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_base::object::ObjectKey;
use kontiki_client::Client;
use kontiki_control::Kind;
use kontiki_node::runtime::PodRuntime as _;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_proto::env::SystemEnv;
use serde_json::Value;

use super::args::AgentInstallArgs;
use super::installer::{Installer, SettingsParser, check_port};
use crate::config::agent::AgentArgs;
use crate::config::file::Settings;
use crate::host::address;

/// Well-known CRI sockets, relative to the installation prefix, in the order in which they are
/// tried.
const CRI_SOCKETS: [&str; 3] = [
    "run/containerd/containerd.sock",
    "run/crio/crio.sock",
    "run/cri-dockerd.sock",
];
const CRI_TIMEOUT: Duration = Duration::from_secs(10);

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
        Some(socket) => check_runtime(socket).await?,
        None if install.simulate_pods || installer.is_reinstall => {
            eprintln!("pods are simulated: no containers will be started")
        }
        None => installer.set("cri-socket", find_runtime(&installer).await?),
    }
    if let Some(socket) = installer.service_args()?.cri_socket {
        let dir = CriRuntime::new(socket).registry_config_dir().await;
        let dir = dir.context("cannot read the container runtime's configuration")?;
        policy.registries.check_hosts_dir(dir.as_deref())?;
    }
    if !installer.is_reinstall {
        check_port("listen", args.listen)?;
    }
    let cert_manager = crate::agent::cert_manager(&args)?;
    eprintln!("joining {} as {}", args.servers.join(","), args.name);
    cert_manager.enroll(installer.token.as_ref()).await?;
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

async fn check_runtime(socket: &Path) -> Result<()> {
    let no_response = || {
        format!(
            "no CRI v1 runtime responds at {}; start the runtime, and for containerd remove \
             \"cri\" from disabled_plugins",
            socket.display()
        )
    };
    let version = tokio::time::timeout(CRI_TIMEOUT, CriRuntime::new(socket).version())
        .await
        .with_context(no_response)?
        .with_context(no_response)?;
    eprintln!(
        "using container runtime {} {} at {}",
        version.runtime_name,
        version.runtime_version,
        socket.display()
    );
    Ok(())
}

async fn find_runtime(installer: &Installer<AgentArgs>) -> Result<String> {
    let mut failures = Vec::new();
    for socket in CRI_SOCKETS.map(|socket| installer.under_prefix(socket)) {
        if !Path::new(&socket).exists() {
            failures.push(format!("{socket} does not exist"));
        } else if let Err(error) = check_runtime(socket.as_ref()).await {
            failures.push(format!("{error:#}"));
        } else {
            return Ok(socket);
        }
    }
    bail!(
        "no container runtime found: install containerd, or specify a runtime with \
         --cri-socket\n  {}",
        failures.join("\n  ")
    )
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
