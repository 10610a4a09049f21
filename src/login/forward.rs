//! Passes each connection to a server that is ready. TLS goes through it from end to end: whoever else uses the port gains nothing.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};

use super::profile::Profile;
use crate::machine::address::authority;

/// It ends when it has had no connection for so long.
pub(super) const IDLE_SECONDS: u32 = 600;
/// Connections at a time; more wait in the system's queue.
const CONNECTIONS: usize = 200;
const SECOND: Duration = Duration::from_secs(1);
/// A connection to a server that has gone dark ends after so long.
const SILENCE: Duration = Duration::from_secs(10);

/// Forwards until nobody needs it, or the login is gone.
pub(super) async fn run(port: std::net::TcpListener, dir: &Path) -> Result<()> {
    port.set_nonblocking(true)?;
    let port = TcpListener::from_std(port)?;
    let (mut open, mut idle) = (FuturesUnordered::new(), 0);
    while idle < IDLE_SECONDS && dir.exists() {
        tokio::select! {
            Ok((client, _)) = port.accept(), if open.len() < CONNECTIONS => open.push(pass(client, dir)),
            // Whatever ended it, the client has noticed.
            Some(_) = open.next() => idle = 0,
            () = tokio::time::sleep(SECOND) => idle += u32::from(open.is_empty()),
        }
    }
    Ok(())
}

async fn pass(mut client: TcpStream, dir: &Path) -> Result<()> {
    // The plugin only looks whether somebody is here.
    if client.peek(&mut [0]).await? == 0 {
        return Ok(());
    }
    let (url, _) = Profile::read(dir)?.holder(dir).directory()?.describe().await?;
    let mut server = tokio::time::timeout(SILENCE, TcpStream::connect(authority(&url))).await??;
    kontiki_proto::socket::tune_closely(&server, SILENCE / 2, SILENCE)?;
    client.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}
