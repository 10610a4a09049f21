//! Asks all servers what they have heard from a node.
//!
//! Followers relay heartbeats over connections that they open to the leader, so a firewall or a
//! broken listener on the leader makes healthy nodes look dead. Before a node's grace period ends,
//! the leader therefore asks the other servers about it, over connections of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_base::env::MonoTime;
use kontiki_base::{Term, limits};
use kontiki_client::ConfigError;
use kontiki_client::transport::{Channel, ServerPool};
use kontiki_control::meta;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::{LivenessRequest, LivenessResponse, NodeReport};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::config::SessionConfig;
use super::liveness::Liveness;
use crate::informer::Caches;

const PEER_TIMEOUT: Duration = Duration::from_millis(800);
/// The leader asks about a node that has missed this many heartbeats.
const MISSED_HEARTBEATS: u32 = 2;

pub(super) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The responses of the servers to one request.
pub(super) struct Reports {
    /// When the request was sent. Every server measured its ages later than this.
    pub(super) asked_at: MonoTime,
    pub(super) nodes: Vec<NodeReport>,
    /// How long the leader has received the heartbeats of all nodes. `None` if it did not respond.
    pub(super) observed_for: Option<Duration>,
}

pub(super) struct Reporter {
    caches: Arc<Caches>,
    leadership: watch::Receiver<Option<Term>>,
    liveness: Arc<Liveness>,
    heartbeat_interval: Duration,
    peers: Option<ServerPool>,
    /// The term in which this server leads, and when it first noticed that.
    leading_since: Mutex<Option<(Term, MonoTime)>>,
    /// When this server last refused an agent of each node as a duplicate.
    refusals: Mutex<BTreeMap<String, MonoTime>>,
}

impl Reporter {
    pub(super) fn new(config: &SessionConfig) -> Result<Self, ConfigError> {
        let has_peers = !config.peers.endpoints.is_empty();
        Ok(Self {
            caches: config.caches.clone(),
            leadership: config.leadership.clone(),
            liveness: config.liveness.clone(),
            heartbeat_interval: config.heartbeat_interval,
            peers: has_peers
                .then(|| ServerPool::new(&config.peers))
                .transpose()?,
            leading_since: Mutex::default(),
            refusals: Mutex::default(),
        })
    }

    /// Returns how long this server has been the leader, if it is.
    pub(super) fn leading_for(&self) -> Option<Duration> {
        let now = self.caches.env.now_mono();
        let term = *self.leadership.borrow();
        let mut since = self.leading_since.lock();
        if since.map(|(term, _)| term) != term {
            *since = term.map(|term| (term, now));
        }
        since.map(|(_, at)| now.since(at))
    }

    pub(super) fn record_refusal(&self, node: &str) {
        let mut refusals = self.refusals.lock();
        if refusals.len() >= limits::MAX_LIVENESS_NODES {
            refusals.pop_first();
        }
        refusals.insert(node.to_owned(), self.caches.env.now_mono());
    }

    /// Returns what this server knows about the nodes in `request.node_names`.
    pub(super) fn report(&self, request: &LivenessRequest) -> LivenessResponse {
        let leading_ms = self.leading_for().map_or(0, |time| to_millis(time).max(1));
        let now = self.caches.env.now_mono();
        let refusals = self.refusals.lock();
        let report = |name: &String| {
            let last = self.liveness.last_except(name, request.except_boot);
            NodeReport {
                node_name: name.clone(),
                boot: last.map_or(0, |(boot, _)| boot),
                heartbeat_age_ms: last.map(|(_, age)| to_millis(age)),
                refusal_age_ms: refusals.get(name).map(|at| to_millis(now.since(*at))),
            }
        };
        LivenessResponse {
            nodes: request.node_names.iter().map(report).collect(),
            leading_ms: Some(leading_ms),
            ..LivenessResponse::default()
        }
    }

    async fn ask_peer(
        &self,
        (url, channel): (String, Channel),
        request: LivenessRequest,
    ) -> Option<LivenessResponse> {
        let mut client = NodeSessionClient::new(channel);
        let response = tokio::select! {
            biased;
            response = client.liveness(request) => response,
            () = self.caches.env.sleep(PEER_TIMEOUT) => {
                Err(tonic::Status::deadline_exceeded("no response"))
            }
        };
        // A server that is down is reported elsewhere.
        response
            .inspect_err(|status| tracing::debug!(peer = url, %status, "cannot ask about nodes"))
            .ok()
            .map(tonic::Response::into_inner)
    }

    /// Collects the reports of this server and of all peers that respond in time.
    pub(super) async fn ask(&self, node_names: Vec<String>, except_boot: Option<u64>) -> Reports {
        let request = LivenessRequest {
            node_name: String::new(),
            node_names,
            except_boot,
        };
        let asked_at = self.caches.env.now_mono();
        let own = self.report(&request);
        let peers = self.peers.as_ref().map(ServerPool::current);
        let peers = peers.as_deref().unwrap_or_default().to_vec();
        let calls = peers
            .into_iter()
            .map(|peer| self.ask_peer(peer, request.clone()));
        let mut responses: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
        responses.push(own);
        let leading_ms = responses.iter().filter_map(|response| response.leading_ms);
        let leading_ms = leading_ms.filter(|ms| *ms > 0).min();
        Reports {
            asked_at,
            nodes: responses
                .into_iter()
                .flat_map(|server| server.nodes)
                .collect(),
            observed_for: leading_ms.map(Duration::from_millis),
        }
    }

    /// Returns the nodes whose heartbeats are overdue, but which are not marked unreachable yet.
    fn overdue_nodes(&self) -> Vec<String> {
        let limit = self.heartbeat_interval * MISSED_HEARTBEATS;
        let state = self.caches.state();
        let nodes = state.nodes.all().filter(|node| {
            !meta::runs_kubelet(node) && meta::node_condition_status(node, "Ready") != "Unknown"
        });
        nodes
            .map(|node| meta::name(&node.metadata))
            .filter(|name| self.liveness.age(name).is_none_or(|age| age > limit))
            .map(str::to_owned)
            .collect()
    }

    /// While this server leads, fetches the heartbeats that should have been relayed to it. Runs
    /// until the future is dropped.
    pub(super) async fn fetch_overdue_heartbeats(&self) {
        let env = &self.caches.env;
        loop {
            env.sleep(self.heartbeat_interval / 2).await;
            if self.leading_for().is_none() {
                self.liveness.record_gap();
                continue;
            }
            let overdue = self.overdue_nodes();
            if overdue.is_empty() {
                continue;
            }
            let reports = self.ask(overdue, None).await;
            // Without this, each round trip would make the same heartbeat a little younger.
            let delay = env.now_mono().since(reports.asked_at) + Duration::from_millis(1);
            for report in reports.nodes {
                if let Some(age) = report.heartbeat_age_ms.map(Duration::from_millis) {
                    let node = &report.node_name;
                    self.liveness.record(node, report.boot, age + delay, None);
                }
            }
        }
    }
}
