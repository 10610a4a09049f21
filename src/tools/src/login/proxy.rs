//! The local TCP proxy of a login, which forwards each connection to a server that is ready.
//!
//! TLS is end to end, so other users of the host gain nothing from access to the port.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use kontiki_cluster::host::address::host_port;
use kontiki_cluster::host::tcp_proxy;
use tokio::net::{TcpListener, TcpStream};

use super::profile::Profile;

/// The proxy exits after this long without a connection.
pub(super) const IDLE_TIMEOUT_SECS: u32 = 600;
const MAX_CONNECTIONS: usize = 200;
/// Must be one second: idle time is counted in these intervals.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection to an unresponsive server is closed after this long.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards connections until the idle timeout expires or the login's directory is deleted.
pub(super) async fn run(listener: std::net::TcpListener, dir: &Path) -> Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let idle_secs = Arc::new(AtomicU32::new(0));
    let forward = |client| {
        idle_secs.store(0, Ordering::Relaxed);
        let in_use = idle_secs.clone();
        let dir = dir.to_owned();
        async move {
            let _in_use = in_use;
            forward_connection(client, &dir).await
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
        () = unused => Ok(()),
    }
}

async fn forward_connection(client: TcpStream, dir: &Path) -> Result<()> {
    // The plugin connects without sending data, only to check that the proxy is running.
    if client.peek(&mut [0]).await? == 0 {
        return Ok(());
    }
    let (url, _) = Profile::read(dir)?
        .cert_manager(dir)
        .client()?
        .describe()
        .await?;
    let server =
        tokio::time::timeout(SERVER_TIMEOUT, TcpStream::connect(host_port(&url))).await??;
    kontiki_proto::socket::tune_closely(&server, SERVER_TIMEOUT / 2, SERVER_TIMEOUT)?;
    tcp_proxy::splice(client, server).await
}
