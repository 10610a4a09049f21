//! Relays node heartbeats from the server that received them to the leader.
//!
//! The relay is not told which server leads. It first tries the peer that last responded as the
//! leader, and then the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Term;
use kontiki_base::env::{Env, MonoTime};
use kontiki_client::error::ConfigError;
use kontiki_client::transport::ServerPool;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::{Beat, RelayRequest};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::config::SessionConfig;
use super::liveness::Liveness;

/// Heartbeats are collected for this long and relayed in one request.
const BATCH_INTERVAL: Duration = Duration::from_millis(300);
/// A peer that does not respond within this time is assumed not to be the leader.
const PEER_TIMEOUT: Duration = Duration::from_millis(800);
/// Fewer rounds fail during an ordinary election.
const FAILED_ROUNDS_BEFORE_WARNING: u32 = 8;

pub(super) struct HeartbeatRelay {
    server: String,
    env: Arc<dyn Env>,
    leadership: watch::Receiver<Option<Term>>,
    liveness: Arc<Liveness>,
    heartbeat_interval: Duration,
    peers: Option<ServerPool>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Nodes that have sent a heartbeat since the last relay.
    pending: BTreeSet<String>,
    /// Index of the peer that last responded as the leader.
    leader_index: usize,
    /// When a leader last accepted heartbeats.
    last_delivered: Option<MonoTime>,
}

impl HeartbeatRelay {
    pub(super) fn new(config: &SessionConfig) -> Result<Self, ConfigError> {
        let peers = if config.peers.endpoints.is_empty() {
            None
        } else {
            Some(ServerPool::new(&config.peers)?)
        };
        Ok(Self {
            server: config.server.clone(),
            env: config.caches.env.clone(),
            leadership: config.leadership.clone(),
            liveness: config.liveness.clone(),
            heartbeat_interval: config.heartbeat_interval,
            peers,
            state: Mutex::default(),
        })
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues a node's heartbeat for the next relay. The size of the liveness table bounds the set.
    pub(super) fn enqueue(&self, node: &str) {
        self.lock().pending.insert(node.to_owned());
    }

    fn is_leader(&self) -> bool {
        self.leadership.borrow().is_some()
    }

    /// Returns whether a leader has the heartbeats that this server received recently.
    pub(super) fn is_leader_up_to_date(&self) -> bool {
        let max_age = self.heartbeat_interval * 3 / 2;
        let is_recent = |at: MonoTime| self.env.now_mono().since(at) < max_age;
        self.is_leader() || self.lock().last_delivered.is_some_and(is_recent)
    }

    /// Relays heartbeats until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let mut failed_rounds = 0_u32;
        loop {
            self.env.sleep(BATCH_INTERVAL).await;
            let nodes = std::mem::take(&mut self.lock().pending);
            if nodes.is_empty() || self.is_leader() || self.peers.is_none() {
                continue;
            }
            if self.deliver(&nodes).await {
                self.lock().last_delivered = Some(self.env.now_mono());
                failed_rounds = 0;
            } else {
                failed_rounds = failed_rounds.saturating_add(1);
                if failed_rounds == FAILED_ROUNDS_BEFORE_WARNING {
                    tracing::warn!(
                        "cannot relay node heartbeats: no server's API port answers as the leader"
                    );
                }
                // Retry in the next round, with their increased age.
                self.lock().pending.extend(nodes);
            }
        }
    }

    async fn deliver(&self, nodes: &BTreeSet<String>) -> bool {
        let first = self.lock().leader_index;
        let peers = self
            .peers
            .as_ref()
            .map(ServerPool::current)
            .unwrap_or_default();
        for offset in 0..peers.len() {
            let index = (first + offset) % peers.len();
            let (url, channel) = &peers[index];
            let request = RelayRequest {
                from: self.server.clone(),
                beats: self.build_batch(nodes),
            };
            let mut client = NodeSessionClient::new(channel.clone());
            let response = tokio::select! {
                response = client.relay(request) => response,
                () = self.env.sleep(PEER_TIMEOUT) => Err(tonic::Status::deadline_exceeded(
                    "heartbeat relay timed out",
                )),
            };
            match response {
                Ok(response) if response.get_ref().leader => {
                    self.lock().leader_index = index;
                    return true;
                }
                Ok(_) => {}
                Err(status) => {
                    tracing::debug!(peer = url, %status, "cannot relay heartbeats to peer")
                }
            }
        }
        false
    }

    fn build_batch(&self, nodes: &BTreeSet<String>) -> Vec<Beat> {
        let now = self.env.now_mono();
        nodes
            .iter()
            .filter_map(|node| {
                let last = self.liveness.get(node)?;
                let age_ms =
                    u64::try_from(now.since(last.received_at).as_millis()).unwrap_or(u64::MAX);
                Some(Beat {
                    node_name: node.clone(),
                    boot: last.boot,
                    age_ms,
                    usage: last.usage,
                })
            })
            .collect()
    }
}
