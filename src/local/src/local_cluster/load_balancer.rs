//! A TCP load balancer that forwards one local address to any running server. The kubeconfig's
//! default context points to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_cluster::host::tcp_proxy;
use tokio::net::TcpListener;

const MAX_CONNECTIONS: usize = 4_096;

/// A server that does not accept a connection within this time is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Forwards until dropped. Each connection goes to the server that last worked, else to the next
/// one that accepts.
pub async fn run(listen: SocketAddr, servers: Vec<SocketAddr>) -> Result<()> {
    let listener = TcpListener::bind(listen)
        .await
        .with_context(|| format!("cannot listen on {listen}"))?;
    let preferred = Arc::new(AtomicUsize::new(0));
    let forward = |client| {
        let preferred = preferred.clone();
        let mut servers = servers.clone();
        async move {
            let first = preferred.load(Ordering::Relaxed);
            servers.rotate_left(first);
            let (skipped, server) = tcp_proxy::connect_any(&servers, CONNECT_TIMEOUT).await?;
            preferred.store((first + skipped) % servers.len(), Ordering::Relaxed);
            tcp_proxy::splice(client, server).await
        }
    };
    match tcp_proxy::serve(&listener, MAX_CONNECTIONS, forward).await {}
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use crate::host::ports::free_address;

    #[tokio::test]
    async fn load_balancer_skips_dead_server() {
        let alive = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let servers = vec![free_address().unwrap(), alive.local_addr().unwrap()];
        let listen = free_address().unwrap();
        let load_balancer = tokio::spawn(run(listen, servers));
        let server = tokio::spawn(async move {
            let (mut stream, _) = alive.accept().await.unwrap();
            stream.write_all(b"hello").await.unwrap();
        });
        let mut client = loop {
            match TcpStream::connect(listen).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        let mut text = String::new();
        client.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "hello");
        server.await.unwrap();
        load_balancer.abort();
    }
}
