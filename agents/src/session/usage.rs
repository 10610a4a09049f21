//! Samples on their way to the leader, and questions that only the leader can answer. They have connections of their own: however many
//! pods there are, no heartbeat waits behind them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kontiki_base::object::ObjectKey;
use kontiki_base::{Term, limits};
use kontiki_client::ApiConfig;
use kontiki_client::error::ConfigError;
use kontiki_client::transport::Servers;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::usage_request::Question;
use kontiki_proto::node::{Sample, UsageRequest, UsageResponse};
use tokio::sync::{Notify, watch};
use tonic::Status;

use crate::informer::Caches;

/// After a relay, samples gather for this long; so many travel together.
const GATHER: Duration = Duration::from_millis(200);
const BATCH: usize = 128;
/// A peer that does not answer within this is not the leader.
const PATIENCE: Duration = Duration::from_secs(2);
/// The samples of all pods are one answer.
const ANSWER_BYTES: usize = 64 << 20;

/// One server's part in it.
pub(super) struct Desk {
    caches: Arc<Caches>,
    leadership: watch::Receiver<Option<Term>>,
    peers: Option<Servers>,
    /// Index of the peer that answered last.
    leader: AtomicUsize,
    /// The newest sample of each node that has a session here.
    waiting: Mutex<BTreeMap<String, Sample>>,
    filled: Notify,
}

impl Desk {
    pub(super) fn new(caches: Arc<Caches>, leadership: watch::Receiver<Option<Term>>, peers: &ApiConfig) -> Result<Self, ConfigError> {
        let peers = if peers.endpoints.is_empty() { None } else { Some(Servers::new(peers)?) };
        Ok(Self { caches, leadership, peers, leader: AtomicUsize::new(0), waiting: Mutex::default(), filled: Notify::new() })
    }

    /// A sample came over the session of `node`, which speaks for itself alone.
    pub(super) fn heard(&self, node: &str, mut sample: Sample) {
        sample.node_name = node.to_owned();
        sample.pods.truncate(limits::SAMPLE_PODS);
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(node.to_owned(), sample);
        self.filled.notify_one();
    }

    /// Relays for ever. What does not arrive is dropped: newer samples follow.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.filled.notified().await;
            let mut waiting = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner)).into_values();
            while waiting.len() > 0 {
                let samples = waiting.by_ref().take(BATCH).collect();
                if let Err(status) = self.serve(UsageRequest { samples, ..UsageRequest::default() }).await {
                    tracing::debug!(%status, "samples are dropped");
                    break;
                }
            }
            self.caches.env.sleep(GATHER).await;
        }
    }

    /// The leader's answer.
    pub(super) async fn serve(&self, request: UsageRequest) -> Result<UsageResponse, Status> {
        if self.leadership.borrow().is_some() {
            return Ok(self.answer(request));
        }
        if request.forwarded {
            return Err(Status::unavailable("this server does not lead"));
        }
        let first = self.leader.load(Ordering::Relaxed);
        let peers = self.peers.as_ref().map(Servers::now).unwrap_or_default();
        for offset in 0..peers.len() {
            let index = (first + offset) % peers.len();
            let mut peer = NodeSessionClient::new(peers[index].1.clone()).max_decoding_message_size(ANSWER_BYTES);
            tokio::select! {
                answer = peer.usage(UsageRequest { forwarded: true, ..request.clone() }) => if let Ok(answer) = answer {
                    self.leader.store(index, Ordering::Relaxed);
                    return Ok(answer.into_inner());
                },
                () = self.caches.env.sleep(PATIENCE) => {}
            }
        }
        Err(Status::unavailable("no leader tells what is used: one is being elected, or it has yet to be upgraded"))
    }

    fn answer(&self, request: UsageRequest) -> UsageResponse {
        let (known, now) = (&self.caches.autoscaling, self.caches.env.now_mono());
        request.samples.into_iter().for_each(|sample| known.usage().record(sample, now));
        let mut answer = UsageResponse::default();
        match request.question {
            None => {}
            Some(Question::Nodes(_)) => answer.samples = known.usage().samples(now, |_| false),
            Some(Question::Pods(of)) => answer.samples = known.usage().samples(now, |pod| of.is_empty() || pod.namespace == of),
            Some(Question::Decisions(of)) => {
                let (namespace, name) = of.split_once('/').unwrap_or_default();
                let journal = known.journals().get(&ObjectKey::new(namespace, name)).cloned().unwrap_or_default();
                answer.decisions_json = serde_json::to_vec(&journal).unwrap_or_default().into();
            }
        }
        answer
    }
}
