//! TCP socket options that detect a dead peer: keep-alive probes and `TCP_USER_TIMEOUT`.
//!
//! A crashed machine or a cut link produces no error. TCP retransmits unacknowledged data at
//! growing intervals, by default for about 15 minutes. `TCP_USER_TIMEOUT` (RFC 5482) limits that
//! time for connections with unacknowledged data, and keep-alive probes close dead connections that
//! are idle. A server also limits what the kernel queues for a client.

use std::io;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use socket2::{SockRef, TcpKeepalive};

/// How long sent data may remain unacknowledged before the connection is closed.
pub const USER_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a connection is idle before the first keep-alive probe.
pub const KEEPALIVE: Duration = Duration::from_secs(30);

/// The interval between keep-alive probes.
pub const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);

/// The number of unanswered keep-alive probes after which the connection is closed.
pub const KEEPALIVE_PROBES: u32 = 4;

/// The kernel takes no more of a response while this much waits for the client's receive window.
/// Unlike a fixed send buffer, that does not limit the data in flight on a long link.
const MAX_UNSENT_BYTES: u32 = 32 << 10;

/// What the kernel holds for a client that does not read, after [`tune_accepted`]. It checks its
/// limit only between segments of 64 KiB.
pub const MAX_SEND_QUEUE_BYTES: usize = MAX_UNSENT_BYTES as usize + (64 << 10);

/// Enables `TCP_NODELAY`, keep-alive probes and the user timeout on a connection.
///
/// # Errors
/// Returns the error from `setsockopt`.
pub fn tune(stream: &tokio::net::TcpStream) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_PROBES);
    set_options(stream, &probes, USER_TIMEOUT)
}

/// Like [`tune`], for a client's connection to a server. Also limits the send queue, which would grow
/// to megabytes for each client that does not read.
///
/// # Errors
/// Returns the error from `setsockopt`.
pub fn tune_accepted(stream: &tokio::net::TcpStream) -> io::Result<()> {
    tune(stream)?;
    SockRef::from(stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)
}

/// Like [`tune`], for callers that must detect a dead peer quickly. Probes an idle connection every
/// `probe_interval` (whole seconds), and closes the connection when nothing has been acknowledged
/// for `user_timeout`.
///
/// # Errors
/// Returns the error from `setsockopt`.
pub fn tune_closely(
    stream: &tokio::net::TcpStream,
    probe_interval: Duration,
    user_timeout: Duration,
) -> io::Result<()> {
    // When a user timeout is set, it overrides the probe count (see tcp(7)).
    set_options(
        stream,
        &TcpKeepalive::new()
            .with_time(probe_interval)
            .with_interval(probe_interval),
        user_timeout,
    )
}

fn set_options(
    stream: &tokio::net::TcpStream,
    probes: &TcpKeepalive,
    user_timeout: Duration,
) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(probes)?;
    socket.set_tcp_user_timeout(Some(user_timeout))
}

/// Returns a connector whose connections have the same options that [`tune`] sets.
pub fn connector(connect_timeout: Duration) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    // Allow `https` URLs: the caller wraps the connection in TLS.
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(connect_timeout));
    tcp.set_keepalive(Some(KEEPALIVE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_EVERY));
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
    tcp.set_tcp_user_timeout(Some(USER_TIMEOUT));
    tcp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepted_and_dialed_sockets_get_the_same_options() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap())
            .parse()
            .unwrap();
        let dialed = async {
            let mut connector = connector(Duration::from_secs(5));
            tonic::codegen::Service::call(&mut connector, url)
                .await
                .unwrap()
                .into_inner()
        };
        let (accepted, dialed) = tokio::join!(listener.accept(), dialed);
        let accepted = accepted.unwrap().0;
        tune(&accepted).unwrap();
        for stream in [&accepted, &dialed] {
            let socket = SockRef::from(stream);
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(USER_TIMEOUT));
            assert!(socket.keepalive().unwrap() && socket.tcp_nodelay().unwrap());
            assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE);
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), KEEPALIVE_EVERY);
            assert_eq!(socket.tcp_keepalive_retries().unwrap(), KEEPALIVE_PROBES);
        }
    }
}
