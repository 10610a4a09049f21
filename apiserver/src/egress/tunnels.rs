//! The [tunnels](kontiki_proto::tunnel) that nodes behind NAT have opened to this server, and the
//! streams through them.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioTimer;
use kontiki_base::env::Env;
use kontiki_base::{BoxFuture, limits};
use kontiki_proto::tunnel::{
    CONNECTION_WINDOW_BYTES, PING_INTERVAL, PING_TIMEOUT, STREAM_WINDOW_BYTES,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::error::ConnectionError;

/// A node has several tunnels to a server that it knows by several addresses, and while earlier
/// ones drain. One more closes the oldest.
const MAX_TUNNELS_PER_NODE: usize = 8;
/// How often a dial looks for a new tunnel, such as that of an agent that is restarting.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a dial waits for this server's tunnel before it asks the other servers, and how long it
/// waits before it asks them again.
const RELAY_DELAY: Duration = Duration::from_secs(1);

/// Opens a stream to the named node through another server's tunnel.
pub type TunnelRelay =
    Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Upgraded>> + Send + Sync>;

struct Tunnel {
    /// The number that the agent has chosen.
    id: u64,
    sender: SendRequest<Empty<Bytes>>,
    close: CancellationToken,
}

pub(crate) struct NodeTunnels {
    env: Arc<dyn Env>,
    /// The tunnels of each node, oldest first.
    by_node: Mutex<BTreeMap<String, Vec<Tunnel>>>,
    permits: Arc<Semaphore>,
    relay: OnceLock<TunnelRelay>,
    close_all: CancellationToken,
}

impl NodeTunnels {
    pub(super) fn new(env: Arc<dyn Env>) -> Self {
        // The listener does not count upgraded connections. They get an eighth of the open files.
        let max = kontiki_proto::files::api_connections(usize::MAX) / 3;
        Self {
            env,
            by_node: Mutex::default(),
            permits: Arc::new(Semaphore::new(max.min(limits::MAX_NODE_SESSIONS))),
            relay: OnceLock::new(),
            close_all: CancellationToken::new(),
        }
    }

    /// Only the first call has an effect.
    pub(crate) fn set_relay(&self, relay: TunnelRelay) {
        self.relay.get_or_init(|| relay);
    }

    pub(crate) fn close_all(&self) {
        self.close_all.cancel();
    }

    /// Returns the permit for one more tunnel, unless this server has reached its limit.
    pub(crate) fn admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Uses a connection from the agent of `node` as a tunnel, until it is closed or replaced.
    /// Dropping the future closes the tunnel and its streams.
    pub(crate) async fn run(&self, node: &str, id: u64, io: Upgraded) -> Result<(), hyper::Error> {
        let tasks = TunnelTasks {
            env: Arc::clone(&self.env),
            tracker: TaskTracker::new(),
            close: self.close_all.child_token(),
        };
        let _registration = Registration {
            tunnels: self,
            node,
            close: tasks.close.clone(),
        };
        let (sender, connection) = Builder::new(tasks.clone())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
            // The data in flight for a stream that a user has cancelled counts as such an error.
            .max_local_error_reset_streams(None)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .handshake(io)
            .await?;
        let close = tasks.close.clone();
        self.insert(node, Tunnel { id, sender, close });
        let serving = async {
            connection.await?;
            // An agent that has sent GOAWAY still serves the streams that are open.
            tasks.tracker.close();
            tasks.tracker.wait().await;
            Ok(())
        };
        let outcome = tasks.close.run_until_cancelled(serving).await;
        outcome.unwrap_or(Ok(()))
    }

    fn insert(&self, node: &str, new: Tunnel) {
        let mut by_node = self.by_node.lock();
        let tunnels = by_node.entry(node.to_owned()).or_default();
        let same_id = tunnels.iter().position(|tunnel| tunnel.id == new.id);
        let oldest = (tunnels.len() >= MAX_TUNNELS_PER_NODE).then_some(0);
        if let Some(replaced) = same_id.or(oldest) {
            tunnels.remove(replaced).close.cancel();
        }
        tunnels.push(new);
    }

    fn newest(&self, node: &str) -> Option<SendRequest<Empty<Bytes>>> {
        let by_node = self.by_node.lock();
        let mut senders = by_node.get(node)?.iter().map(|tunnel| &tunnel.sender);
        senders.rfind(|sender| !sender.is_closed()).cloned()
    }

    /// Opens a stream to a node's kubelet API through this server's own tunnel.
    pub(crate) async fn open_stream(&self, node: &str) -> Result<Upgraded, ConnectionError> {
        let mut sender = self.newest(node).ok_or(ConnectionError::NoTunnel)?;
        let request = Request::connect("kubelet:0").body(Empty::new());
        let response = sender.send_request(request.map_err(ConnectionError::other)?);
        let response = response.await.map_err(ConnectionError::other)?;
        if response.status() != StatusCode::OK {
            let status = response.status();
            return Err(ConnectionError::other(format!(
                "the agent refused another connection with {status}"
            )));
        }
        let stream = hyper::upgrade::on(response).await;
        stream.map_err(ConnectionError::other)
    }

    /// Opens a stream to a node's kubelet API through the tunnel of any server. Waits up to
    /// `timeout` for a tunnel that works.
    pub(crate) async fn dial(
        &self,
        node: &str,
        timeout: Duration,
    ) -> Result<Upgraded, ConnectionError> {
        let mut last_error = None;
        let local = async {
            loop {
                last_error = None;
                match self.open_stream(node).await {
                    Ok(stream) => return stream,
                    Err(error) => last_error = Some(error),
                }
                self.env.sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            stream = local => return Ok(stream),
            Some(stream) = self.dial_through_peers(node) => return Ok(stream),
            () = self.env.sleep(timeout) => {}
        }
        Err(last_error.unwrap_or(ConnectionError::TimedOut))
    }

    /// Tries until it succeeds. Returns `None` if this server has no way to ask the others.
    async fn dial_through_peers(&self, node: &str) -> Option<Upgraded> {
        let relay = self.relay.get()?;
        if self.newest(node).is_some() {
            self.env.sleep(RELAY_DELAY).await;
        }
        loop {
            match relay(node.to_owned()).await {
                Ok(stream) => return Some(stream),
                Err(error) => tracing::debug!(node, %error, "no other server reaches the node"),
            }
            self.env.sleep(RELAY_DELAY).await;
        }
    }
}

/// Closes a tunnel and removes it from the table when dropped.
struct Registration<'a> {
    tunnels: &'a NodeTunnels,
    node: &'a str,
    close: CancellationToken,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.close.cancel();
        let mut by_node = self.tunnels.by_node.lock();
        if let Some(tunnels) = by_node.get_mut(self.node) {
            tunnels.retain(|tunnel| !tunnel.close.is_cancelled());
            if tunnels.is_empty() {
                by_node.remove(self.node);
            }
        }
    }
}

/// Runs hyper's tasks for one tunnel. One of them owns the socket, so only ending them closes a
/// tunnel that still has streams.
#[derive(Clone)]
struct TunnelTasks {
    env: Arc<dyn Env>,
    tracker: TaskTracker,
    close: CancellationToken,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for TunnelTasks {
    fn execute(&self, task: F) {
        let task = self.close.clone().run_until_cancelled_owned(task);
        let task = self.tracker.track_future(task);
        self.env.spawn(
            "node-tunnel-stream",
            Box::pin(async move {
                task.await;
            }),
        );
    }
}
