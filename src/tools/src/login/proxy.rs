//! The local TCP proxy of a login, which forwards each connection to a server that is ready.
//!
//! TLS is end to end, so other users of the host gain nothing from access to the port.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_cluster::host::address::host_port;
use tokio::net::{TcpListener, TcpStream};

use super::profile::Profile;

/// The proxy exits after this long without a connection.
pub(super) const IDLE_TIMEOUT_SECS: u32 = 600;
/// Further connections wait in the kernel's accept queue.
const MAX_CONNECTIONS: usize = 200;
/// Must be one second: idle time is counted in these intervals.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection to an unresponsive server is closed after this long.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards connections until the idle timeout expires or the login's directory is deleted.
pub(super) async fn run(listener: std::net::TcpListener, dir: &Path) -> Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let mut connections = FuturesUnordered::new();
    let mut idle_secs = 0;
    while idle_secs < IDLE_TIMEOUT_SECS && dir.exists() {
        tokio::select! {
            Ok((client, _)) = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.push(forward_connection(client, dir))
            }
            // Errors are ignored: the client has already seen its connection close.
            Some(_) = connections.next() => idle_secs = 0,
            () = tokio::time::sleep(IDLE_CHECK_INTERVAL) => {
                idle_secs += u32::from(connections.is_empty())
            }
        }
    }
    Ok(())
}

async fn forward_connection(mut client: TcpStream, dir: &Path) -> Result<()> {
    // The plugin connects without sending data, only to check that the proxy is running.
    if client.peek(&mut [0]).await? == 0 {
        return Ok(());
    }
    let (url, _) = Profile::read(dir)?
        .cert_manager(dir)
        .client()?
        .describe()
        .await?;
    let mut server =
        tokio::time::timeout(SERVER_TIMEOUT, TcpStream::connect(host_port(&url))).await??;
    kontiki_proto::socket::tune_closely(&server, SERVER_TIMEOUT / 2, SERVER_TIMEOUT)?;
    client.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}
