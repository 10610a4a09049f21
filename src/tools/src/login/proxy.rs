//! The local TCP proxy of a login, which forwards each connection to a server that is ready.
//!
//! TLS is end to end, so other users of the host gain nothing from access to the port.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_cluster::host::address::host_port;
use kontiki_cluster::host::tcp_proxy;
use tokio::net::{TcpListener, TcpStream};

use super::failover::ServersInUse;
use super::profile::Profile;

/// The proxy exits after this long without a connection.
pub(super) const IDLE_TIMEOUT_SECS: u32 = 600;
const MAX_CONNECTIONS: usize = 200;
/// Must be one second: idle time is counted in these intervals.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection to an unresponsive server is closed after this long, even if no other responds.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards connections until the idle timeout expires or the login's directory is deleted.
pub(super) async fn run(listener: std::net::TcpListener, dir: &Path) -> Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let idle_secs = Arc::new(AtomicU32::new(0));
    let servers = ServersInUse::default();
    let forward = |client| {
        idle_secs.store(0, Ordering::Relaxed);
        let in_use = idle_secs.clone();
        let dir = dir.to_owned();
        let servers = servers.clone();
        async move {
            let _in_use = in_use;
            forward_connection(client, &dir, &servers).await
        }
    };
    let unused = async {
        while idle_secs.load(Ordering::Relaxed) < IDLE_TIMEOUT_SECS && dir.exists() {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            // Each open connection holds a reference.
            if Arc::strong_count(&idle_secs) == 1 {
                idle_secs.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    tokio::select! {
        never = tcp_proxy::serve(&listener, MAX_CONNECTIONS, forward) => match never {},
        never = servers.run(async || find_server(dir).await) => match never {},
        () = unused => Ok(()),
    }
}

/// Returns the URL of a server that responds, preferably one that is ready.
async fn find_server(dir: &Path) -> Result<String> {
    let mut client = Profile::read(dir)?.cert_manager(dir).client()?;
    Ok(client.describe().await?.0)
}

async fn forward_connection(client: TcpStream, dir: &Path, servers: &ServersInUse) -> Result<()> {
    // The plugin connects without sending data, only to check that the proxy is running.
    if client.peek(&mut [0]).await? == 0 {
        return Ok(());
    }
    let url = find_server(dir).await?;
    let server =
        tokio::time::timeout(SERVER_TIMEOUT, TcpStream::connect(host_port(&url))).await??;
    kontiki_proto::socket::tune_closely(&server, SERVER_TIMEOUT / 2, SERVER_TIMEOUT)?;
    tokio::select! {
        result = tcp_proxy::splice(client, server) => result,
        () = servers.given_up(&url) => bail!("{url} does not accept connections any more"),
    }
}
