//! UDP and TCP listeners for DNS. Hickory's own server is not used, because it accepts unlimited
//! connections and logs every query.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::Env;
use kontiki_base::limits;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use super::handler::{QueryHandler, Transport};

/// A TCP connection is closed if the client sends no query, or does not read its response, for this
/// long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a socket error, to avoid a busy loop.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum number of TCP connections from one address, so that one pod cannot hold all
/// [`limits::MAX_DNS_CONNECTIONS`].
pub(super) const MAX_CONNECTIONS_PER_CLIENT: usize = 64;

/// Longer than an upstream server usually needs.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The forwarded queries and the connections that are still served after the listeners have
/// stopped. The task of each holds the handler.
#[derive(Default)]
pub(crate) struct OpenQueries(pub(super) Weak<QueryHandler>);

impl OpenQueries {
    /// Waits briefly for the responses, which would be lost with this process.
    pub(crate) async fn drain(&self, env: &dyn Env) {
        let deadline = env.now_mono().plus(DRAIN_TIMEOUT);
        while self.0.strong_count() > 0 && env.now_mono() < deadline {
            env.sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

/// Serves UDP queries. Never returns.
///
/// Queries that can be answered locally are handled inline, in order. Each forwarded query gets a
/// task; their number is bounded by [`limits::MAX_DNS_FORWARDED_QUERIES`].
pub(super) async fn serve_udp(
    socket: Arc<UdpSocket>,
    handler: &Arc<QueryHandler>,
    env: &Arc<dyn Env>,
) {
    let mut buffer = vec![0; 4_096];
    loop {
        let (size, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "cannot receive a DNS query");
                env.sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        let request = buffer[..size].to_vec();
        let socket = Arc::clone(&socket);
        let handler = Arc::clone(handler);
        let mut task = Box::pin(async move {
            if let Some(response) = handler.handle(&request, Transport::Udp, from.ip()).await
                && let Err(error) = socket.send_to(&response, from).await
            {
                tracing::debug!(%error, %from, "cannot send a DNS response");
            }
        });
        if (&mut task).now_or_never().is_none() {
            env.spawn("DNS forwarded query", task);
        }
    }
}

/// Accepts and serves TCP connections. Never returns. Once the future is dropped, a connection is
/// closed after its next response, because nothing keeps `handler` up to date any more.
pub(super) async fn serve_tcp(
    listener: &TcpListener,
    handler: &Arc<QueryHandler>,
    env: &Arc<dyn Env>,
) {
    let connections = Arc::new(Semaphore::new(limits::MAX_DNS_CONNECTIONS));
    let listening = Arc::new(());
    let mut clients: BTreeMap<IpAddr, Arc<Semaphore>> = BTreeMap::new();
    loop {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&connections).acquire_owned().await else {
            return;
        };
        match listener.accept().await {
            Ok((stream, from)) => {
                // Each open connection holds a reference to its client's semaphore.
                clients.retain(|_, permits| Arc::strong_count(permits) > 1);
                let permits = clients
                    .entry(from.ip())
                    .or_insert_with(|| Arc::new(Semaphore::new(MAX_CONNECTIONS_PER_CLIENT)));
                let Ok(client_permit) = Arc::clone(permits).try_acquire_owned() else {
                    tracing::debug!(
                        %from,
                        "closing a DNS connection: the client has too many open"
                    );
                    continue;
                };
                let handler = Arc::clone(handler);
                let task_env = Arc::clone(env);
                let listening = Arc::downgrade(&listening);
                let task = async move {
                    let _permit = permit;
                    let _client_permit = client_permit;
                    serve_connection(stream, from.ip(), &handler, &listening, &task_env).await;
                };
                env.spawn("DNS TCP connection", Box::pin(task));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a DNS connection");
                env.sleep(ERROR_BACKOFF).await;
            }
        }
    }
}

/// Serves the queries of one connection in order. A client that disconnects midway is not an error.
async fn serve_connection(
    mut stream: TcpStream,
    client: IpAddr,
    handler: &QueryHandler,
    listening: &Weak<()>,
    env: &Arc<dyn Env>,
) {
    loop {
        let request = tokio::select! {
            request = read_message(&mut stream) => request,
            () = env.sleep(IDLE_TIMEOUT) => return,
        };
        let Ok(request) = request else { return };
        let Some(response) = handler.handle(&request, Transport::Tcp, client).await else {
            return;
        };
        let Ok(length) = u16::try_from(response.len()) else {
            return;
        };
        let response = [&length.to_be_bytes(), response.as_slice()].concat();
        let sent = tokio::select! {
            sent = stream.write_all(&response) => sent,
            () = env.sleep(IDLE_TIMEOUT) => return,
        };
        if sent.is_err() || listening.strong_count() == 0 {
            return;
        }
    }
}

/// Reads one length-prefixed DNS message.
async fn read_message(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut request = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut request).await?;
    Ok(request)
}
