//! A TCP proxy. The caller decides where each connection goes.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// `accept` most likely fails for lack of file descriptors, so some connections must close first.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Runs `forward` in a new task for each client. Beyond `max_connections`, clients wait in the
/// kernel's accept queue. Dropping the future closes all connections.
pub async fn serve<F>(
    listener: &TcpListener,
    max_connections: usize,
    forward: impl Fn(TcpStream) -> F,
) -> Infallible
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < max_connections => match accepted {
                Ok((client, _)) => drop(connections.spawn(forward(client))),
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection; retrying");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            // The client sees its connection close, and reports that itself.
            Some(finished) = connections.join_next() => if let Ok(Err(error)) = finished {
                tracing::debug!(%error, "a forwarded connection failed");
            },
        }
    }
}

/// Connects to the first of `servers` that accepts within `timeout`, and returns its position too.
///
/// # Errors
/// Returns the error of the last server.
pub async fn connect_any(
    servers: &[SocketAddr],
    timeout: Duration,
) -> io::Result<(usize, TcpStream)> {
    let mut last_error = io::Error::other("there is no server to connect to");
    for (position, server) in servers.iter().enumerate() {
        last_error = match tokio::time::timeout(timeout, TcpStream::connect(server)).await {
            Ok(Ok(stream)) => return Ok((position, stream)),
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };
    }
    Err(last_error)
}

/// Copies data in both directions until both sides have closed, or one fails.
pub async fn splice(mut client: TcpStream, mut server: TcpStream) -> Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}
