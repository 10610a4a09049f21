//! `kontiki chaos real -- COMMAND`: somebody's tests in a cluster that breaks meanwhile.

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use serde_json::json;
use tokio::process::Command;

use super::scene::VARIABLE;
use super::world::{World, free_port};
use crate::Tools;

/// Runs the command to its end; its exit code, as a shell tells it. It starts from a thread of the clients, and so in their network
/// namespace. What it leaves running ends with the run.
pub(crate) async fn run(program: &str, arguments: &[String], world: &World, tools: &Tools) -> Result<u8> {
    // A kubeconfig names one server, and any of them may be the next to die.
    let front = free_port()?.1;
    let kubeconfig = world.scene.dir.join("kubeconfig");
    std::fs::write(&kubeconfig, config(front, world.pki())).with_context(|| format!("cannot write {}", kubeconfig.display()))?;
    let mut command = Command::new(program);
    command.args(arguments).env("KUBECONFIG", &kubeconfig).env("ETCDCTL_ENDPOINTS", world.client_urls().join(","));
    command.env(VARIABLE, &world.scene.id).kill_on_drop(true);
    let status = tokio::select! {
        biased;
        ended = (tools.forward)(front, world.servers.iter().map(|server| server.api).collect()) => {
            return ended.and(Err(anyhow!("nothing forwards to the servers any more")));
        }
        status = async { command.status().await } => status.with_context(|| format!("cannot run {program}"))?,
    };
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
}

fn config(front: SocketAddr, pki: &Path) -> String {
    let file = |name: &str| pki.join(name).display().to_string();
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "chaos",
        "clusters": [{ "name": "chaos", "cluster": { "server": format!("https://{front}"), "certificate-authority": file("ca.crt") } }],
        "users": [{ "name": "admin", "user": { "client-certificate": file("admin.crt"), "client-key": file("admin.key") } }],
        "contexts": [{ "name": "chaos", "context": { "cluster": "chaos", "user": "admin" } }],
    });
    format!("{config:#}\n")
}
