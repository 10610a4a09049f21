//! The client side of the session's gRPC stream.
//!
//! When the stream breaks, the agent registers with the next server; pods keep running meanwhile.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::backoff::jittered;
use kontiki_base::env::{Env, MonoTime, WallMs};
use kontiki_base::limits;
use kontiki_client::transport::{Channel, ServerPool};
use kontiki_proto::node as pb;
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt as _;

use super::outbox::{StatusOutbox, UnackedStatuses};
use super::retry::Retry;
use crate::api::feed_cache::FeedCache;
use crate::context::SessionState;

/// Time to wait for the server's `Welcome` message.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for the response headers, which a server sends at once, if there is another server
/// to try.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Number of consecutive heartbeats that are not acknowledged, or do not reach the leader, after
/// which the agent switches servers. That is three intervals after the last one that arrived, and
/// the node's grace period is at least six.
const MAX_LOST_HEARTBEATS: u32 = 2;
/// The same if there is only one server, for which a new session is more work.
const MAX_LOST_HEARTBEATS_WITH_ONE_SERVER: u32 = 3;
/// Delay after a refusal. The servers report a refused agent for as long as it keeps trying.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Heartbeat interval if the server specifies none. A server's value is clamped to
/// `HEARTBEAT_INTERVAL_BOUNDS`.
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_INTERVAL_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(30));
/// Must be large enough for the node's full set of pods, which arrives in one message.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// A restore raises the revision by at least twice this much, unless it keeps the old revisions.
const RESTORE_REVISION_JUMP: i64 = 500_000_000;

/// The payload of a heartbeat.
#[derive(Clone, Debug, Default)]
pub struct HeartbeatData {
    pub usage: pb::NodeUsage,
    /// The node's conditions as JSON.
    pub conditions: Vec<u8>,
}

/// What a session receives from the server.
pub enum SessionEvent {
    /// A session has started, or the node's pod CIDR has been assigned.
    Started {
        /// Empty if the node has no pod CIDR yet.
        pod_cidr: String,
    },
    /// A full or incremental update of the node's pods.
    Pods(pb::PodSet),
}

/// The client side of the node session. It delivers its events to a queue of `Input`.
pub struct Session<Input> {
    pub node_name: String,
    /// Identifies this run of the agent.
    pub boot: u64,
    /// Address at which servers reach the agent; empty if it has no listener.
    pub address: String,
    pub servers: ServerPool,
    /// The index of the server that the session uses or is trying. The node feed follows it.
    pub current_server: watch::Sender<Option<usize>>,
    /// The Node object as JSON.
    pub node_json: watch::Receiver<Vec<u8>>,
    pub heartbeat_data: watch::Receiver<HeartbeatData>,
    /// Resource usage of the node and its pods, updated when it has changed significantly.
    pub samples: watch::Receiver<pb::Sample>,
    pub outbox: Arc<StatusOutbox>,
    pub feed: Arc<FeedCache>,
    pub env: Arc<dyn Env>,
    /// Input queue of the sync loop.
    pub inputs: mpsc::Sender<Input>,
    /// Notified at the start of each session.
    pub registered: Arc<tokio::sync::Notify>,
    pub state: watch::Sender<SessionState>,
}

/// One attempt to hold a session with one server.
struct Attempt {
    has_untried_server: bool,
    established_at: Option<MonoTime>,
}

/// The last pod set that any session has passed to the sync loop.
#[derive(Default)]
struct LastPodSet {
    checksum: u64,
    /// `None` while the next session may create the Node. Like the kubelet, an agent that has
    /// registered does not bring back a deleted Node.
    revision: Option<i64>,
}

impl LastPodSet {
    /// Fails if the revision shows a restore, because the backup may be older than the Node.
    fn advance(&mut self, set: &pb::PodSet) -> Result<(), SessionError> {
        let previous = self.revision.take().unwrap_or(set.revision);
        if !(0..RESTORE_REVISION_JUMP).contains(&set.revision.saturating_sub(previous)) {
            return Err(SessionError::Restored);
        }
        self.checksum = set.checksum;
        self.revision = Some(set.revision);
        Ok(())
    }
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("{}", describe_status(.0))]
    Status(#[from] tonic::Status),
    #[error("the server closed the session")]
    Closed,
    #[error("no Welcome message received within {WELCOME_TIMEOUT:?}")]
    WelcomeTimeout,
    #[error("no response within {RESPONSE_TIMEOUT:?}")]
    ResponseTimeout,
    #[error("{0} heartbeats were not acknowledged")]
    HeartbeatTimeout(u32),
    #[error("{0} consecutive heartbeats did not reach the leader")]
    LeaderUnreachable(u32),
    #[error("cannot send: the server is not reading from the stream")]
    SendQueueFull,
    #[error("the cluster was restored from a backup; registering the node again")]
    Restored,
}

/// Formats a gRPC error for the log. Its own `Display` prints transport errors as Rust values.
fn describe_status(status: &tonic::Status) -> String {
    let root_cause = std::iter::successors(status.source(), |error| (*error).source()).last();
    match root_cause {
        Some(cause) => format!("{}: {cause}", status.message()),
        None => format!("{} ({:?})", status.message(), status.code()),
    }
}

impl<Input: From<SessionEvent>> Session<Input> {
    /// Maintains a session until the sync loop stops, and moves to the next server after each
    /// failure.
    pub async fn run(self) {
        let mut retry = Retry::new();
        let mut last_set = LastPodSet::default();
        let mut index =
            usize::try_from(self.env.random_u64() % self.servers.current().len() as u64)
                .unwrap_or(0);
        while !self.inputs.is_closed() {
            let (url, channel) = &self.servers.nth(index);
            let server_count = self.servers.current().len();
            let server = Some(index % server_count);
            self.current_server
                .send_if_modified(|current| std::mem::replace(current, server) != server);
            let mut attempt = Attempt {
                has_untried_server: retry.has_untried_server(server_count),
                established_at: None,
            };
            let result = self
                .run_once(channel.clone(), &mut attempt, &mut last_set)
                .await;
            self.record_end(url, result.err());
            index = index.wrapping_add(1);
            let now = self.env.now_mono();
            let duration = now.since(attempt.established_at.unwrap_or(now));
            let delay = if self.is_refused() {
                REFUSED_RETRY_DELAY
            } else {
                retry.delay_after(duration, server_count)
            };
            if !delay.is_zero() {
                self.env.sleep(jittered(delay, self.env.random_u64())).await;
            }
        }
    }

    fn is_refused(&self) -> bool {
        *self.state.borrow() == SessionState::Refused
    }

    fn record_end(&self, server: &str, error: Option<SessionError>) {
        let node = &self.node_name;
        match error {
            Some(SessionError::Status(status)) if status.code() == tonic::Code::AlreadyExists => {
                if self.state.send_replace(SessionState::Refused) != SessionState::Refused {
                    tracing::error!(%node, server, "{}", status.message());
                }
                return;
            }
            Some(error) => tracing::info!(%node, server, %error, "session ended"),
            None => {}
        }
        if !self.is_refused() {
            self.state.send_replace(SessionState::Connecting);
        }
    }

    /// Runs one session until it ends.
    async fn run_once(
        &self,
        channel: Channel,
        attempt: &mut Attempt,
        last_set: &mut LastPodSet,
    ) -> Result<(), SessionError> {
        let (outbound, rx) = mpsc::channel(limits::MAX_NODE_SESSION_QUEUE);
        let hello = pb::Hello {
            node_name: self.node_name.clone(),
            boot: self.boot,
            node_json: node_for_hello(
                &self.node_json.borrow(),
                &self.heartbeat_data.borrow().conditions,
                (last_set.revision.is_some() && !self.is_refused()).then(|| self.env.now_wall()),
            )
            .into(),
            agent_address: self.address.clone(),
            pods_checksum: last_set.checksum,
            was_refused: self.is_refused(),
        };
        send(&outbound, Up::Hello(hello))?;
        let mut client =
            NodeSessionClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let stream = tokio_stream::wrappers::ReceiverStream::new(rx);
        let handshake = async {
            let mut inbound = tokio::select! {
                biased;
                response = client.session(stream) => response?.into_inner(),
                () = self.env.sleep(RESPONSE_TIMEOUT), if attempt.has_untried_server => {
                    return Err(SessionError::ResponseTimeout);
                }
            };
            match inbound.message().await? {
                Some(pb::ServerMessage {
                    message: Some(Down::Welcome(welcome)),
                }) => Ok((inbound, welcome)),
                _ => Err(SessionError::Closed),
            }
        };
        let (inbound, welcome) = tokio::select! {
            result = handshake => result?,
            () = self.env.sleep(WELCOME_TIMEOUT) => return Err(SessionError::WelcomeTimeout),
        };
        tracing::info!(node = %self.node_name, server = %welcome.server, "session established");
        attempt.established_at = Some(self.env.now_mono());
        self.state.send_replace(SessionState::Established);
        self.registered.notify_one();
        let requested_interval = Duration::from_millis(u64::from(welcome.heartbeat_ms));
        let heartbeat_interval = if requested_interval.is_zero() {
            DEFAULT_HEARTBEAT_INTERVAL
        } else {
            requested_interval.clamp(HEARTBEAT_INTERVAL_BOUNDS.0, HEARTBEAT_INTERVAL_BOUNDS.1)
        };
        if self
            .inputs
            .send(
                SessionEvent::Started {
                    pod_cidr: welcome.pod_cidr,
                }
                .into(),
            )
            .await
            .is_err()
        {
            return Ok(());
        }
        let mut unacked = UnackedStatuses::default();
        let outcome = self
            .exchange_messages(
                &outbound,
                inbound,
                heartbeat_interval,
                &mut unacked,
                last_set,
            )
            .await;
        self.outbox
            .requeue([unacked.in_flight.unwrap_or_default().1, unacked.refused].concat());
        outcome
    }

    async fn exchange_messages(
        &self,
        outbound: &mpsc::Sender<pb::AgentMessage>,
        mut inbound: tonic::Streaming<pb::ServerMessage>,
        heartbeat_interval: Duration,
        unacked: &mut UnackedStatuses,
        last_set: &mut LastPodSet,
    ) -> Result<(), SessionError> {
        let mut seq = 0_u64;
        let mut batch_seq = 0_u64;
        let mut unacked_heartbeats = 0_u32;
        let mut unrelayed_heartbeats = 0_u32;
        let max_lost_heartbeats = if self.servers.current().len() > 1 {
            MAX_LOST_HEARTBEATS
        } else {
            MAX_LOST_HEARTBEATS_WITH_ONE_SERVER
        };
        let mut sent_conditions: Option<Vec<u8>> = None;
        let mut samples = self.samples.clone();
        let mut timer = Box::pin(self.env.sleep(Duration::ZERO));
        loop {
            tokio::select! {
                message = inbound.next() => match message {
                    None => return Err(SessionError::Closed),
                    Some(message) => {
                        let Some(message) = message?.message else {
                            continue
                        };
                        match message {
                            Down::Ack(ack) => {
                                unacked_heartbeats = 0;
                                // The server has had no time to relay the first one.
                                unrelayed_heartbeats = if ack.leader_knows || ack.seq == 1 {
                                    0
                                } else {
                                    unrelayed_heartbeats + 1
                                };
                                if unrelayed_heartbeats >= max_lost_heartbeats {
                                    return Err(SessionError::LeaderUnreachable(max_lost_heartbeats));
                                }
                            }
                            Down::StatusAck(ack) => unacked.handle_ack(&ack),
                            Down::Pods(set) => {
                                last_set.advance(&set)?;
                                self.feed.expect_services(set.services_checksum);
                                if self
                                    .inputs
                                    .send(SessionEvent::Pods(set).into())
                                    .await
                                    .is_err()
                                {
                                    return Ok(())
                                }
                            }
                            // A second `Welcome` means that the pod CIDR has been assigned in the
                            // meantime.
                            Down::Welcome(w) => {
                                if self
                                    .inputs
                                    .send(
                                        SessionEvent::Started {
                                            pod_cidr: w.pod_cidr,
                                        }
                                        .into(),
                                    )
                                    .await
                                    .is_err()
                                {
                                    return Ok(())
                                }
                            }
                        }
                    }
                },
                () = &mut timer => {
                    if unacked_heartbeats >= max_lost_heartbeats {
                        return Err(SessionError::HeartbeatTimeout(max_lost_heartbeats));
                    }
                    let data = self.heartbeat_data.borrow().clone();
                    let has_changed = sent_conditions.as_ref() != Some(&data.conditions);
                    let conditions_json = if has_changed {
                        data.conditions.clone().into()
                    } else {
                        Default::default()
                    };
                    sent_conditions = Some(data.conditions);
                    seq += 1;
                    unacked_heartbeats += 1;
                    send(
                        outbound,
                        Up::Heartbeat(pb::Heartbeat {
                            seq,
                            conditions_json,
                            usage: Some(data.usage),
                        }),
                    )?;
                    if !unacked.refused.is_empty() {
                        self.outbox.requeue(std::mem::take(&mut unacked.refused));
                    }
                    timer = Box::pin(self.env.sleep(heartbeat_interval));
                }
                Ok(()) = samples.changed() => {
                    send(outbound, Up::Sample(samples.borrow_and_update().clone()))?
                }
                () = self.outbox.notify.notified(), if unacked.in_flight.is_none() => {}
            }
            // Only one batch is in flight at a time; the next one accumulates meanwhile.
            if unacked.in_flight.is_none() {
                let batch = self.outbox.take_batch();
                if !batch.is_empty() {
                    batch_seq += 1;
                    unacked.mark_sent(batch_seq, batch.clone());
                    send(
                        outbound,
                        Up::Statuses(pb::PodStatusBatch {
                            seq: batch_seq,
                            statuses: batch,
                            retries: true,
                        }),
                    )?;
                }
            }
        }
    }
}

/// Returns the Node object with the current conditions. Those from the agent's startup would mark
/// the node as not ready on every reconnect. A `deletionTimestamp` tells the server not to create
/// the Node again.
fn node_for_hello(node: &[u8], conditions: &[u8], deleted_by: Option<WallMs>) -> Vec<u8> {
    let (Ok(mut object), Ok(conditions)) = (
        serde_json::from_slice::<serde_json::Value>(node),
        serde_json::from_slice(conditions),
    ) else {
        return node.to_vec();
    };
    object["status"]["conditions"] = conditions;
    if let Some(time) = deleted_by {
        object["metadata"]["deletionTimestamp"] = kontiki_model::meta::rfc3339(time).into();
    }
    object.to_string().into_bytes()
}

fn send(outbound: &mpsc::Sender<pb::AgentMessage>, message: Up) -> Result<(), SessionError> {
    outbound
        .try_send(pb::AgentMessage {
            message: Some(message),
        })
        .map_err(|_| SessionError::SendQueueFull)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transport_error_is_logged_as_text() {
        let mut status = tonic::Status::unavailable("tcp connect error");
        status.set_source(Arc::new(std::io::Error::other("connection refused")));
        let text = SessionError::from(status).to_string();
        assert_eq!(text, "tcp connect error: connection refused");
    }
}
