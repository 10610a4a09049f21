//! Forwards usage samples, and the usage queries that only the leader can answer, to the leader.
//!
//! This traffic has its own connections, so that heartbeats never wait behind it, however many pods
//! there are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Term, limits};
use kontiki_client::error::ConfigError;
use kontiki_client::transport::ServerPool;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::usage_request::Question;
use kontiki_proto::node::{Sample, UsageRequest, UsageResponse};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::Status;

use super::config::SessionConfig;
use crate::autoscale::AutoscalerState;

/// After a relay, samples are collected for this long before the next one.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
const MAX_BATCH_SAMPLES: usize = 128;
/// A peer that does not respond within this time is assumed not to be the leader.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Large, because one response can hold the samples of all pods.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Serves usage requests on the leader, and forwards them to the leader on a follower.
pub(super) struct UsageRelay {
    env: Arc<dyn Env>,
    autoscaling: Arc<AutoscalerState>,
    leadership: watch::Receiver<Option<Term>>,
    peers: Option<ServerPool>,
    /// Index of the peer that last responded successfully.
    leader_index: AtomicUsize,
    /// The newest unsent sample of each node that has a session on this server.
    pending: Mutex<BTreeMap<String, Sample>>,
    sample_added: Notify,
}

impl UsageRelay {
    pub(super) fn new(config: &SessionConfig) -> Result<Self, ConfigError> {
        let peers = if config.peers.endpoints.is_empty() {
            None
        } else {
            Some(ServerPool::new(&config.peers)?)
        };
        Ok(Self {
            env: config.caches.env.clone(),
            autoscaling: config.autoscaling.clone(),
            leadership: config.leadership.clone(),
            peers,
            leader_index: AtomicUsize::new(0),
            pending: Mutex::default(),
            sample_added: Notify::new(),
        })
    }

    /// Queues a sample from the session of `node`. The node name in the sample is overwritten,
    /// because a node may report only for itself.
    pub(super) fn enqueue(&self, node: &str, mut sample: Sample) {
        sample.node_name = node.to_owned();
        sample.pods.truncate(limits::MAX_PODS_PER_SAMPLE);
        self.pending.lock().insert(node.to_owned(), sample);
        self.sample_added.notify_one();
    }

    /// Relays samples until the future is dropped. Undelivered samples are discarded, because newer
    /// ones follow.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.sample_added.notified().await;
            let mut pending = std::mem::take(&mut *self.pending.lock()).into_values();
            while pending.len() > 0 {
                let samples = pending.by_ref().take(MAX_BATCH_SAMPLES).collect();
                if let Err(status) = self
                    .serve(UsageRequest {
                        samples,
                        ..UsageRequest::default()
                    })
                    .await
                {
                    tracing::debug!(%status, "cannot relay usage samples; dropping them");
                    break;
                }
            }
            self.env.sleep(BATCH_INTERVAL).await;
        }
    }

    /// Serves a request locally if this server is the leader, and otherwise forwards it to the
    /// leader.
    pub(super) async fn serve(&self, request: UsageRequest) -> Result<UsageResponse, Status> {
        if self.leadership.borrow().is_some() {
            return Ok(self.serve_locally(request));
        }
        if request.forwarded {
            return Err(Status::unavailable("this server is not the leader"));
        }
        let first = self.leader_index.load(Ordering::Relaxed);
        let peers = self
            .peers
            .as_ref()
            .map(ServerPool::current)
            .unwrap_or_default();
        for offset in 0..peers.len() {
            let index = (first + offset) % peers.len();
            let mut peer = NodeSessionClient::new(peers[index].1.clone())
                .max_decoding_message_size(MAX_RESPONSE_BYTES);
            tokio::select! {
                response = peer.usage(UsageRequest { forwarded: true, ..request.clone() }) => {
                    if let Ok(response) = response {
                        self.leader_index.store(index, Ordering::Relaxed);
                        return Ok(response.into_inner());
                    }
                }
                () = self.env.sleep(PEER_TIMEOUT) => {}
            }
        }
        Err(Status::unavailable(
            "resource usage is unavailable: a leader election is in progress, or the leader \
             cannot be reached",
        ))
    }

    fn serve_locally(&self, request: UsageRequest) -> UsageResponse {
        let autoscaler_state = &self.autoscaling;
        let now = self.env.now_mono();
        request
            .samples
            .into_iter()
            .for_each(|sample| autoscaler_state.usage().record(sample, now));
        let mut response = UsageResponse::default();
        match request.question {
            None => {}
            Some(Question::Nodes(_)) => {
                response.samples = autoscaler_state.usage().samples(now, |_| false)
            }
            Some(Question::Pods(target)) => {
                response.samples = autoscaler_state
                    .usage()
                    .samples(now, |pod| target.is_empty() || pod.namespace == target)
            }
            Some(Question::Decisions(target)) => {
                let (namespace, name) = target.split_once('/').unwrap_or_default();
                let journal = autoscaler_state
                    .journals()
                    .get(&ObjectKey::new(namespace, name))
                    .cloned()
                    .unwrap_or_default();
                response.decisions_json = serde_json::to_vec(&journal).unwrap_or_default().into();
            }
        }
        response
    }
}
