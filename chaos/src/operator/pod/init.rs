//! `kontiki chaos pod-init`: the parent of the operator's command inside its namespaces. It serves
//! that side of the relays.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::process::Command;

use super::relay;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) command: Vec<String>,
    pub(super) variables: BTreeMap<String, String>,
    pub(super) socket_dir: PathBuf,
    /// The API server has the same address on both sides.
    pub(super) api: SocketAddr,
    /// The command's ports that the host connects to.
    pub(super) ports: Vec<u16>,
}

/// Runs the command, and returns its exit code as a shell would.
///
/// # Errors
/// Fails if the command or a relay cannot be started.
pub async fn run(config: &Path) -> Result<u8> {
    let config: Config = serde_json::from_slice(&std::fs::read(config)?)?;
    let dir = &config.socket_dir;
    let api = TcpListener::bind(config.api).await?;
    tokio::spawn(relay::tcp_to_unix(api, relay::api_socket(dir)));
    let (program, arguments) = config.command.split_first().context("no command")?;
    let mut child = Command::new(program)
        .args(arguments)
        .envs(&config.variables)
        .spawn()
        .with_context(|| format!("cannot start {program}"))?;
    let relays = try_join_all(config.ports.iter().map(|port| serve_port(dir, *port)));
    let status = tokio::select! {
        status = child.wait() => status?,
        Err(error) = relays => return Err(error),
    };
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.unwrap_or(1).try_into()?)
}

async fn serve_port(socket_dir: &Path, port: u16) -> Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    while TcpStream::connect(address).await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let listener = UnixListener::bind(relay::port_socket(socket_dir, port))
        .with_context(|| format!("cannot relay port {port}"))?;
    relay::unix_to_tcp(listener, address).await;
    Ok(())
}
