//! `kontiki agent install`: finds a container runtime or refuses, and gets the node its certificate.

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

use super::setup::Setup;
use crate::cli::{AgentArgs, Command};
use crate::config::args::{AgentInstallArgs, Daemon};
use crate::config::file::Settings;
use crate::machine::address;

/// Where runtimes listen, below the prefix.
const SOCKETS: [&str; 3] = ["run/containerd/containerd.sock", "run/crio/crio.sock", "run/cri-dockerd.sock"];
const PATIENCE: Duration = Duration::from_secs(10);

fn flags(setup: &Setup) -> Result<Box<AgentArgs>> {
    let Command::Agent(Daemon::Run(args)) = setup.command()? else { bail!("the settings are not those of an agent") };
    Ok(args)
}

/// Runs the command.
pub(crate) async fn run(install: AgentInstallArgs, given: Settings) -> Result<()> {
    let mut setup = Setup::begin("agent", install.common, given)?;
    if let Some(url) = setup.join.clone() {
        setup.set("servers", vec![url]);
    }
    ensure!(setup.settings.contains_key("servers"), "--join is needed: `kontiki token create agent` prints the whole command");
    setup.default("pod-logs-dir", setup.path("var/log/pods"));
    let args = flags(&setup)?;
    address::check_name(&args.name)?;
    match &args.cri_socket {
        Some(_) if install.simulate_pods => bail!("{} names a cri-socket: pods are real here", setup.file.path.display()),
        Some(socket) => ask_runtime(socket).await?,
        None if install.simulate_pods || setup.again => eprintln!("pods are simulated: no container is started"),
        None => setup.set("cri-socket", find_runtime(&setup).await?),
    }
    if !setup.again {
        Setup::check_port("listen", args.listen)?;
    }
    let holder = crate::agent::holder(&args)?;
    eprintln!("joining {} as {}", args.servers.join(","), args.name);
    holder.enrol(setup.token.as_ref()).await?;
    setup.save()?;
    let client = Client::new(&holder.api()?, Arc::new(SystemEnv::new()))?;
    setup.start(async || ready(&client, &args.name).await).await
}

async fn ask_runtime(socket: &Path) -> Result<()> {
    let silent =
        || format!("{} does not speak CRI v1; start the runtime, and take \"cri\" out of containerd's disabled_plugins", socket.display());
    let version = tokio::time::timeout(PATIENCE, CriRuntime::new(socket).version()).await.with_context(silent)?.with_context(silent)?;
    eprintln!("pods run in {} {} at {}", version.runtime_name, version.runtime_version, socket.display());
    Ok(())
}

async fn find_runtime(setup: &Setup) -> Result<String> {
    let mut failures = Vec::new();
    for socket in SOCKETS.map(|socket| setup.path(socket)) {
        if !Path::new(&socket).exists() {
            failures.push(format!("{socket} is not there"));
        } else if let Err(error) = ask_runtime(socket.as_ref()).await {
            failures.push(format!("{error:#}"));
        } else {
            return Ok(socket);
        }
    }
    bail!("no container runtime answers: install containerd, or name one with --cri-socket\n  {}", failures.join("\n  "))
}

async fn ready(client: &Client, name: &str) -> Result<()> {
    let node: Value = client.get(Kind::Node, &ObjectKey::new("", name)).await.context("the node has not registered")?.parse()?;
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions.find(|condition| condition["type"] == "Ready").context("the node has not reported")?;
    ensure!(ready["status"] == "True", "the node is not ready: {}", ready["message"].as_str().unwrap_or_default());
    Ok(())
}
