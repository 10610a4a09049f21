//! The server side of the node session: one gRPC stream from each node agent to any server.
//!
//! Heartbeats are kept in memory and relayed to the leader. The node's pods are sent to the agent
//! from this process's caches. An idle node causes no writes.
//!
//! Every API request of a session impersonates the session's node, so authorization,
//! NodeRestriction, admission and audit treat it like a request of a kubelet. A session must never
//! write with the server's own identity, because its input comes from the node.
//!
//! - `config`, `auth`: the configuration of the service, and who may call it.
//! - `liveness`: the time of each node's last heartbeat.
//! - `start_gate`: limits how many sessions start at the same time.
//! - `state`: the decisions of a starting and of a running session. Pure.
//! - `register`: registers the Node from `Hello`, and updates its conditions.
//! - `machine`, `duplicate`: refuse a second machine that claims to be the same node.
//! - `pods`: builds the pod sets that are sent to the agent.
//! - `feed`: serves the node feed, a second stream with Services, nodes and NetworkPolicies.
//! - `feed_rate`: limits the rate of its updates.
//! - `statuses`: writes the pod statuses that the agent reports.
//! - `status_patch`: the parts of a pod's status that a node owns, and the patch that replaces
//!   them.
//! - `response_body`: encodes the two response streams without long-lived buffers.
//! - `relay`: forwards heartbeats from followers to the leader.
//! - `reports`: asks all servers what they have heard from a node.
//! - `usage`: forwards usage samples and usage queries to the leader.

mod auth;
mod config;
mod duplicate;
mod feed;
mod feed_rate;
mod liveness;
mod machine;
mod pods;
mod register;
mod relay;
mod reports;
mod response_body;
mod start_gate;
mod state;
mod status_patch;
mod statuses;
mod usage;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

pub use auth::{Authorize, Caller, Denied};
pub use config::SessionConfig;
pub use duplicate::DUPLICATE_AGENT;
use duplicate::Takeover;
use futures::{StreamExt as _, stream};
use kontiki_base::object::ObjectKey;
use kontiki_base::{BoxFuture, Code, limits};
use kontiki_client::{AbortOnDrop, ApiError, Client, ConfigError};
use kontiki_control::Kind;
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_server::{NodeSession, NodeSessionServer};
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{
    AgentMessage, FeedRequest, FeedUpdate, Hello, LivenessRequest, LivenessResponse, PodSet,
    RelayRequest, RelayResponse, ServerMessage, StatusAck, UsageRequest, UsageResponse, Welcome,
};
pub use liveness::{HEARTBEAT_INTERVAL, LastHeartbeat, Liveness};
use machine::Machine;
use register::Registration;
use relay::HeartbeatRelay;
use reports::Reporter;
pub use response_body::SessionServer;
use response_body::{Placeholder, respond};
use state::{MAX_HEARTBEATS_WHILE_STARTING, NodeView, PendingWrite, Running, Starting};
use tokio::sync::{SemaphorePermit, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::informer::{Caches, PodSubscription};

/// Maximum size of a message from an agent. The largest is a full batch of pod statuses.
const MAX_AGENT_MESSAGE_BYTES: usize = 16 << 20;

struct Shared {
    config: SessionConfig,
    relay: Arc<HeartbeatRelay>,
    reporter: Arc<Reporter>,
    usage: Arc<usage::UsageRelay>,
    feed: feed::FeedService,
    status_writes: statuses::WriteLimit,
    start_gate: start_gate::StartGate,
    sessions: AtomicUsize,
}

/// The `NodeSession` gRPC service. Clones share all state.
#[derive(Clone)]
pub struct SessionService {
    shared: Arc<Shared>,
    /// The heartbeat and usage relay tasks, which stop when the last clone is dropped.
    _relays: Arc<[AbortOnDrop; 2]>,
    _monitor: Arc<AbortOnDrop>,
}

/// Creates the gRPC service. Must be called inside a tokio runtime, because it starts the relays to
/// the leader.
pub fn service(
    config: SessionConfig,
) -> Result<SessionServer<NodeSessionServer<SessionService>>, ConfigError> {
    let relay = Arc::new(HeartbeatRelay::new(&config)?);
    let heartbeat_task =
        AbortOnDrop::spawn(&config.caches.env, "heartbeat-relay", relay.clone().run());
    let usage = Arc::new(usage::UsageRelay::new(&config)?);
    let usage_task = AbortOnDrop::spawn(&config.caches.env, "sample-relay", usage.clone().run());
    let reporter = Arc::new(Reporter::new(&config)?);
    let monitor = monitor_nodes(config.caches.clone(), reporter.clone());
    let monitor = AbortOnDrop::spawn(&config.caches.env, "node-monitor", monitor);
    let shared = Arc::new(Shared {
        reporter,
        feed: feed::FeedService::start(config.caches.clone()),
        config,
        relay,
        usage,
        status_writes: statuses::WriteLimit::new(),
        start_gate: start_gate::StartGate::new(),
        sessions: AtomicUsize::new(0),
    });
    let sessions = SessionService {
        shared,
        _relays: Arc::new([heartbeat_task, usage_task]),
        _monitor: Arc::new(monitor),
    };
    let server =
        NodeSessionServer::new(sessions).max_decoding_message_size(MAX_AGENT_MESSAGE_BYTES);
    Ok(SessionServer(server))
}

async fn monitor_nodes(caches: Arc<Caches>, reporter: Arc<Reporter>) {
    tokio::join!(
        reporter.fetch_overdue_heartbeats(),
        duplicate::expire_conditions(&caches, &reporter)
    );
}

fn unfit_error() -> Status {
    Status::unavailable("the server is not fit to serve nodes; see `kontiki status`")
}

fn ensure_fit(is_fit: &watch::Receiver<bool>) -> Result<(), Status> {
    is_fit.borrow().then_some(()).ok_or_else(unfit_error)
}

/// Completes when the server is unfit. If the sender is gone, its last value stays in force.
async fn wait_until_unfit(mut is_fit: watch::Receiver<bool>) {
    if is_fit.wait_for(|is_fit| !is_fit).await.is_err() {
        std::future::pending().await
    }
}

#[tonic::async_trait]
impl NodeSession for SessionService {
    type SessionStream = Placeholder<ServerMessage>;
    type FeedStream = Placeholder<FeedUpdate>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (_, extensions, mut inbound) = request.into_parts();
        let Some(AgentMessage {
            message: Some(Up::Hello(hello)),
        }) = inbound.message().await?
        else {
            return Err(Status::invalid_argument(
                "the first message of a session must be Hello",
            ));
        };
        if hello.node_name.is_empty() {
            return Err(Status::invalid_argument("Hello has no node name"));
        }
        (self.shared.config.authorize)(&extensions, Caller::Node(&hello.node_name))?;
        let is_fit = self.shared.config.is_fit.clone();
        ensure_fit(&is_fit)?;
        let server_client = &self.shared.config.caches.client;
        // Mutant M94: the session writes with the server's identity instead of impersonating the
        // node.
        let client = kontiki_base::mutant!(
            "M94",
            server_client.impersonate_node(&hello.node_name),
            Ok(server_client.with_field_manager("kubelet"))
        );
        let client = client.map_err(|e| Status::invalid_argument(e.to_string()))?;
        let permit = SessionPermit::new(self.shared.clone())?;
        let (outbound, replies) = mpsc::channel(limits::MAX_NODE_SESSION_QUEUE);
        let session = Session {
            shared: self.shared.clone(),
            client,
            machine: Machine::of_agent(&hello.node_json),
            hello,
            outbound,
        };
        let env = self.shared.config.caches.env.clone();
        let caches = self.shared.config.caches.clone();
        // The task exits when the agent disconnects: either its stream ends or replies cannot be
        // sent. A server that shuts down has no more updates for its agents, so it closes their
        // sessions without waiting and they reconnect to another server.
        let _detached = env.spawn(
            "node-session",
            Box::pin(async move {
                let _permit = permit;
                let error_sender = session.outbound.clone();
                let node = session.hello.node_name.clone();
                let outcome = tokio::select! {
                    outcome = session.run(inbound) => outcome,
                    () = wait_until_unfit(is_fit) => Err(unfit_error()),
                    () = caches.wait_stopped() => {
                        Err(Status::unavailable("the server is shutting down"))
                    }
                };
                if let Err(status) = outcome {
                    // While the server starts, every node tries again every few seconds.
                    if start_gate::is_ready(&caches) {
                        tracing::info!(node, %status, "node session closed");
                    } else {
                        tracing::debug!(node, %status, "node session refused");
                    }
                    // If the agent has disconnected or its queue is full, it only sees the stream
                    // close.
                    let _ = error_sender.try_send(Err(status));
                }
            }),
        );
        Ok(respond(ReceiverStream::new(replies)))
    }

    async fn feed(
        &self,
        request: Request<FeedRequest>,
    ) -> Result<Response<Self::FeedStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        (self.shared.config.authorize)(&extensions, Caller::Node(&request.node_name))?;
        if request.node_name.is_empty() {
            return Err(Status::invalid_argument("FeedRequest has no node name"));
        }
        let is_fit = self.shared.config.is_fit.clone();
        ensure_fit(&is_fit)?;
        let updates = self.shared.feed.open(request)?;
        let updates = updates.take_until(wait_until_unfit(is_fit.clone()));
        let error = stream::once(async move { ensure_fit(&is_fit).err().map(Err) });
        Ok(respond(updates.chain(error.filter_map(std::future::ready))))
    }

    async fn liveness(
        &self,
        request: Request<LivenessRequest>,
    ) -> Result<Response<LivenessResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        if !request.node_names.is_empty() {
            (self.shared.config.authorize)(&extensions, Caller::Server)?;
            return Ok(Response::new(self.shared.reporter.report(&request)));
        }
        let name = request.node_name;
        (self.shared.config.authorize)(&extensions, Caller::Node(&name))?;
        let age = self.shared.config.liveness.age(&name);
        let pod_cidr = register::pod_cidr(&self.shared.config.caches, &name);
        Ok(Response::new(LivenessResponse {
            known: age.is_some(),
            last_heartbeat_age_ms: age.map_or(0, reports::to_millis),
            pod_cidr,
            ..LivenessResponse::default()
        }))
    }

    async fn usage(
        &self,
        request: Request<UsageRequest>,
    ) -> Result<Response<UsageResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        (self.shared.config.authorize)(&extensions, Caller::Server)?;
        self.shared.usage.serve(request).await.map(Response::new)
    }

    async fn relay(
        &self,
        request: Request<RelayRequest>,
    ) -> Result<Response<RelayResponse>, Status> {
        let (_, extensions, relayed) = request.into_parts();
        (self.shared.config.authorize)(&extensions, Caller::Server)?;
        let Some(term) = *self.shared.config.leadership.borrow() else {
            return Ok(Response::new(RelayResponse {
                leader: false,
                term: 0,
            }));
        };
        for heartbeat in relayed.beats {
            let age = Duration::from_millis(heartbeat.age_ms);
            self.shared.config.liveness.record(
                &heartbeat.node_name,
                heartbeat.boot,
                age,
                heartbeat.usage,
            );
        }
        Ok(Response::new(RelayResponse {
            leader: true,
            term: term.get(),
        }))
    }
}

/// Counts an open session against the server's session limit until dropped.
struct SessionPermit(Arc<Shared>);

impl SessionPermit {
    fn new(shared: Arc<Shared>) -> Result<Self, Status> {
        if shared.sessions.fetch_add(1, Ordering::AcqRel) >= limits::MAX_NODE_SESSIONS {
            shared.sessions.fetch_sub(1, Ordering::AcqRel);
            return Err(Status::resource_exhausted(
                "this server has reached its limit of node sessions",
            ));
        }
        shared.config.caches.metrics.sessions.inc();
        Ok(Self(shared))
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.0.sessions.fetch_sub(1, Ordering::AcqRel);
        self.0.config.caches.metrics.sessions.dec();
    }
}

/// Completes when the write in progress does, and never if there is none.
async fn poll_write(write: &mut Option<BoxFuture<'_, Result<(), Status>>>) -> Result<(), Status> {
    match write {
        Some(write) => write.await,
        None => std::future::pending().await,
    }
}

/// The state with which a session's main loop begins.
struct Started {
    conditions: Vec<serde_json::Value>,
    subscription: Arc<PodSubscription>,
    sent_pods: pods::SentPods,
}

/// One agent's session.
struct Session {
    shared: Arc<Shared>,
    /// Impersonates the node.
    client: Client,
    hello: Hello,
    machine: Option<Machine>,
    outbound: mpsc::Sender<Result<ServerMessage, Status>>,
}

impl Session {
    fn node_view(&self) -> NodeView {
        let caches = &self.shared.config.caches;
        let node = &self.hello.node_name;
        let leader_knows = self.shared.relay.is_leader_up_to_date();
        let unready_status = caches.unready_nodes().get(node).cloned();
        let differs = |own: &Machine| own.differs_from_cache(caches, node);
        NodeView {
            leader_knows,
            is_contested: self.machine.as_ref().is_some_and(differs),
            unready_status,
        }
    }

    /// Registers the node. Returns the agent's conditions, and the permit to start the session.
    async fn register(&self) -> Result<(Vec<serde_json::Value>, SemaphorePermit<'_>), Status> {
        let caches = &self.shared.config.caches;
        let gate = &self.shared.start_gate;
        let mut replaces = None;
        loop {
            let permit = gate.enter(caches).await?;
            let registered =
                register::register_node(caches, &self.client, &self.hello, replaces.as_ref()).await;
            gate.record_registration(&self.hello.node_name, registered.as_ref().err());
            let from = match registered.map_err(|e| session_error(&e))? {
                Registration::Done(conditions) => return Ok((conditions, permit)),
                Registration::Taken(machine) => machine,
            };
            drop(permit);
            let (None, Some(to)) = (&replaces, &self.machine) else {
                return Err(taken_over_error(&from));
            };
            let takeover = Takeover {
                caches,
                reporter: &self.shared.reporter,
                client: &self.client,
                hello: &self.hello,
                from: &from,
                to,
            };
            takeover.check().await?;
            replaces = Some(from);
        }
    }

    /// Registers the node, and sends it `Welcome` and its pods.
    async fn start(&self) -> Result<Started, Status> {
        let config = &self.shared.config;
        let caches = &config.caches;
        let (conditions, _starting) = self.register().await?;
        let subscription = caches.subscriptions.subscribe(&self.hello.node_name);
        let pod_cidr = register::pod_cidr(caches, &self.hello.node_name);
        let heartbeat_ms = u32::try_from(config.heartbeat_interval.as_millis()).unwrap_or(u32::MAX);
        self.send(Down::Welcome(Welcome {
            server: config.server.clone(),
            heartbeat_ms,
            pod_cidr,
        }))?;
        let (sent_pods, first_set) = pods::SentPods::list(&self.client, &self.hello)
            .await
            .map_err(|e| session_error(&e))?;
        self.send_pods(first_set)?;
        Ok(Started {
            conditions,
            subscription,
            sent_pods,
        })
    }

    /// Records heartbeats for an agent that waits for its session to start, so that a busy server
    /// does not look like a dead node. Fails when the agent disconnects, or should try another
    /// server because those heartbeats do not reach the leader.
    async fn keep_node_alive(&self) -> Result<Infallible, Status> {
        let config = &self.shared.config;
        let mut state = Starting::default();
        for _ in 0..MAX_HEARTBEATS_WHILE_STARTING {
            let was_rejected = self.shared.start_gate.was_rejected(&self.hello.node_name);
            if state.tick(config.heartbeat_interval, &self.node_view(), was_rejected)? {
                self.record_heartbeat(None)?;
            }
            tokio::select! {
                () = config.caches.env.sleep(config.heartbeat_interval) => {}
                () = self.outbound.closed() => break,
            }
        }
        self.outbound.closed().await;
        Err(Status::cancelled("the agent has disconnected"))
    }

    async fn run(&self, mut inbound: Streaming<AgentMessage>) -> Result<(), Status> {
        let caches = &self.shared.config.caches;
        // These futures are boxed, because this one stays allocated for the whole session.
        let Started {
            conditions,
            subscription,
            mut sent_pods,
        } = tokio::select! {
            biased;
            Err(status) = Box::pin(self.keep_node_alive()) => return Err(status),
            started = Box::pin(self.start()) => started?,
        };
        tracing::info!(
            node = self.hello.node_name,
            boot = self.hello.boot,
            "node session started"
        );
        let mut state = Running::new(conditions);
        let mut current_write: Option<BoxFuture<'_, Result<(), Status>>> = None;
        loop {
            if let Some(write) = state.next_write() {
                current_write = Some(Box::pin(self.perform_write(write)));
            }
            tokio::select! {
                message = inbound.message() => match message? {
                    Some(message) => self.receive(&mut state, message)?,
                    None => return Ok(()),
                },
                result = poll_write(&mut current_write) => {
                    current_write = None;
                    result?;
                    state.on_written();
                }
                () = subscription.changed.notified() => {
                    let node = &self.hello.node_name;
                    let dirty = subscription.take();
                    if let Some(change) = sent_pods.incremental_set(caches, node, dirty) {
                        self.send_pods(change)?;
                    }
                }
            }
        }
    }

    fn receive(&self, state: &mut Running, message: AgentMessage) -> Result<(), Status> {
        match message.message {
            Some(Up::Heartbeat(heartbeat)) => {
                self.record_heartbeat(heartbeat.usage)?;
                let ack = state.on_heartbeat(&heartbeat, &self.node_view())?;
                self.send(Down::Ack(ack))
            }
            Some(Up::Statuses(batch)) => state.on_statuses(batch),
            Some(Up::Sample(sample)) => {
                self.shared.usage.enqueue(&self.hello.node_name, sample);
                Ok(())
            }
            Some(Up::Hello(_)) => Err(Status::invalid_argument(
                "Hello was sent twice in one session",
            )),
            None => Ok(()),
        }
    }

    async fn perform_write(&self, write: PendingWrite) -> Result<(), Status> {
        let caches = &self.shared.config.caches;
        let node = &self.hello.node_name;
        match write {
            PendingWrite::Statuses(batch) => {
                let refused = statuses::write_batch(
                    caches,
                    &self.client,
                    &self.shared.status_writes,
                    node,
                    &batch,
                )
                .await
                .map_err(|e| session_error(&e))?;
                self.send(Down::StatusAck(StatusAck {
                    seq: batch.seq,
                    refused,
                }))
            }
            PendingWrite::Conditions(conditions) => {
                if let Err(error) =
                    register::write_conditions(caches, &self.client, &self.hello, &conditions).await
                {
                    // The agent reconnects and resends its full state, including the conditions.
                    tracing::warn!(node, %error, "cannot write node conditions");
                    return Err(session_error(&error));
                }
                Ok(())
            }
            PendingWrite::CheckMachine => {
                let stored = self.client.get(Kind::Node, &ObjectKey::new("", node)).await;
                let stored = stored.and_then(|node| node.parse());
                match Machine::of_node(&stored.map_err(|e| session_error(&e))?) {
                    Some(other) if Some(&other) != self.machine.as_ref() => {
                        Err(taken_over_error(&other))
                    }
                    _ => Ok(()),
                }
            }
        }
    }

    /// Records that the node is alive, and queues the heartbeat for relaying to the leader.
    fn record_heartbeat(
        &self,
        usage: Option<kontiki_proto::node::NodeUsage>,
    ) -> Result<(), Status> {
        let config = &self.shared.config;
        config.caches.metrics.heartbeats.inc();
        if !config.liveness.record(
            &self.hello.node_name,
            self.hello.boot,
            Duration::ZERO,
            usage,
        ) {
            return Err(Status::resource_exhausted(
                "this server has reached its limit of tracked nodes",
            ));
        }
        self.shared.relay.enqueue(&self.hello.node_name);
        Ok(())
    }

    /// The feed can be seconds behind the session, so the agent must learn whether it already has
    /// the Services for these pods' environment variables.
    fn send_pods(&self, mut set: PodSet) -> Result<(), Status> {
        let feed = &self.shared.config.caches.feed;
        set.services_checksum = feed.with(|feed| feed.services_checksum());
        self.send(Down::Pods(set))
    }

    /// Queues a message for the agent. An agent that falls behind is disconnected, and reconnects
    /// with its full state.
    fn send(&self, message: Down) -> Result<(), Status> {
        self.outbound
            .try_send(Ok(ServerMessage {
                message: Some(message),
            }))
            .map_err(|e| match e {
                mpsc::error::TrySendError::Full(_) => {
                    Status::resource_exhausted("the agent is not reading its messages fast enough")
                }
                mpsc::error::TrySendError::Closed(_) => {
                    Status::cancelled("the agent has disconnected")
                }
            })
    }
}

/// The status with which a failed API request ends the session.
fn session_error(error: &ApiError) -> Status {
    match error.code {
        Code::Forbidden => Status::permission_denied(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}

fn taken_over_error(machine: &Machine) -> Status {
    Status::aborted(format!("the machine {machine} has taken the node over"))
}
