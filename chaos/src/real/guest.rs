//! `kontiki chaos real -- COMMAND`: somebody's tests in a cluster that breaks meanwhile.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;

use anyhow::{Context as _, Result, anyhow};
use serde_json::json;
use tokio::process::Command;

use super::access::Door;
use super::scene::VARIABLE;
use super::world::{World, free_port};
use crate::Tools;
use crate::load::dial::Credentials;

/// Runs the command to its end; its exit code, as a shell tells it. It starts from a thread of the clients, and so in their network
/// namespace. What it leaves running ends with the run.
pub(crate) async fn run(program: &str, arguments: &[String], world: &World, tools: &Tools) -> Result<u8> {
    // A kubeconfig names one server, and any of them may be the next to die.
    let front = free_port()?.1;
    let kubeconfig = world.scene.dir.join("kubeconfig");
    std::fs::write(&kubeconfig, config(front, &world.access.to(Door::API)))
        .with_context(|| format!("cannot write {}", kubeconfig.display()))?;
    let mut command = Command::new(program);
    command.args(arguments).env("KUBECONFIG", &kubeconfig).envs(store(world));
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

/// What etcdctl needs.
fn store(world: &World) -> Vec<(&'static str, OsString)> {
    let scheme = if world.installed { "https" } else { "http" };
    let urls: Vec<_> = world.servers.iter().map(|server| format!("{scheme}://{}", server.client)).collect();
    let mut variables = vec![("ETCDCTL_ENDPOINTS", urls.join(",").into())];
    if world.installed {
        let Credentials { ca, cert, key, .. } = world.access.to(Door::STORE);
        variables.extend([("ETCDCTL_CACERT", ca.into()), ("ETCDCTL_CERT", cert.into()), ("ETCDCTL_KEY", key.into())]);
    }
    variables
}

fn config(front: SocketAddr, admin: &Credentials) -> String {
    let [ca, cert, key] = [&admin.ca, &admin.cert, &admin.key].map(|file| file.display().to_string());
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "chaos",
        "clusters": [{ "name": "chaos", "cluster": { "server": format!("https://{front}"), "certificate-authority": ca } }],
        "users": [{ "name": "admin", "user": { "client-certificate": cert, "client-key": key } }],
        "contexts": [{ "name": "chaos", "context": { "cluster": "chaos", "user": "admin" } }],
    });
    format!("{config:#}\n")
}
