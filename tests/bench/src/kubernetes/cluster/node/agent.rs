//! The traffic of a Kontiki agent: a node session with heartbeats, usage samples and pod statuses,
//! and the feed of Services, nodes and NetworkPolicies.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::channel::mpsc;
use k8s_openapi::jiff::Timestamp;
use kontiki_base::backoff::Backoff;
use kontiki_client::feed::{self, Decoder};
use kontiki_control::Kind;
use kontiki_control::feed::topic::{TopicChange, parse_bucket_topic};
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{
    AgentMessage, ContainerSample, Heartbeat, Hello, NodeUsage, PodSample, PodSet, PodStatus,
    PodStatusBatch, Sample, ServerMessage,
};
use prost::Message as _;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::Streaming;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::objects::SimulatedNode;
use super::pods::{NodePods, Pod};
use crate::kubernetes::cluster::tracker::Tracker;

/// The interval at which an agent sends usage that has not changed much.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// A session fails if this many messages wait to be sent.
const MAX_QUEUED_MESSAGES: usize = 64;

pub(super) async fn run(node: &SimulatedNode, pods_only: bool) -> Result<()> {
    let mut agent = Agent {
        node,
        pods: NodePods::new(node),
        in_flight: Vec::new(),
        sequence: 0,
        is_registered: false,
        is_reconnecting: false,
        pods_only,
        pods_checksum: 0,
        connections: BTreeMap::new(),
    };
    let mut reconnect = Reconnect::new();
    for server in node.number as usize.. {
        let Err(error) = agent.connect(server).await;
        let status = error.downcast_ref::<tonic::Status>();
        let is_busy = status.is_some_and(|status| status.code() == tonic::Code::ResourceExhausted);
        if !agent.is_registered && !is_busy {
            return Err(error.context(format!("cannot register {}", node.name)));
        }
        if !std::mem::replace(&mut agent.is_reconnecting, true) {
            node.tracker.reconnecting.add(1);
        }
        for report in std::mem::take(&mut agent.in_flight) {
            agent.pods.retry(report);
        }
        reconnect.wait(node, &error).await;
    }
    Ok(())
}

/// The pauses of a real agent between its attempts to connect.
struct Reconnect {
    backoff: Backoff,
    attempt_began: Instant,
}

impl Reconnect {
    const RESET_AFTER: Duration = Duration::from_secs(10);

    fn new() -> Self {
        Self {
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(2)),
            attempt_began: Instant::now(),
        }
    }

    async fn wait(&mut self, node: &SimulatedNode, error: &anyhow::Error) {
        node.tracker.record_disconnect(error);
        if self.attempt_began.elapsed() > Self::RESET_AFTER {
            self.backoff.reset();
        }
        let half = self.backoff.next_delay() / 2;
        tokio::time::sleep(half + node.offset_in(half)).await;
        self.attempt_began = Instant::now();
    }
}

/// The state that outlives a session.
struct Agent<'a> {
    node: &'a SimulatedNode,
    pods: NodePods<'a>,
    /// The batch of statuses that the server has not acknowledged yet.
    in_flight: Vec<PodStatus>,
    sequence: u64,
    is_registered: bool,
    is_reconnecting: bool,
    pods_only: bool,
    pods_checksum: u64,
    /// The channel to each server that the node has used, and the metadata that authenticates it.
    /// A channel reconnects by itself.
    connections: BTreeMap<usize, (Channel, MetadataMap)>,
}

fn send(outbound: &mut mpsc::Sender<AgentMessage>, message: Up) -> Result<()> {
    outbound
        .try_send(AgentMessage {
            message: Some(message),
        })
        .context("the server does not read the session")
}

/// Counts the bytes of the feed. Thousands of replicas would not fit into one process, so all nodes
/// resume from one node's copy of the shared topics, and receive their own topics again.
async fn follow_feed(
    node: &SimulatedNode,
    mut client: NodeSessionClient<Channel>,
    metadata: MetadataMap,
) -> Result<Infallible> {
    let resume = feed::request(&node.name, &node.tracker.shared_topics());
    let mut request = tonic::Request::new(resume);
    *request.metadata_mut() = metadata;
    let mut feed = client.feed(request).await?.into_inner();
    let mut decoder = Decoder::default();
    loop {
        let update = feed
            .message()
            .await?
            .context("the server closed the feed")?;
        node.tracker.received_bytes.add(update.encoded_len());
        if node.observes_endpoints() {
            let changes = decoder.push(update)?.into_iter().flatten();
            changes.for_each(|change| observe_change(&node.tracker, &change));
        }
    }
}

fn observe_change(tracker: &Tracker, change: &TopicChange) {
    let Some((kind, _)) = parse_bucket_topic(&change.topic) else {
        return;
    };
    tracker.shared_topics().apply(change, |_| {});
    if kind == Kind::EndpointSlice {
        let slices = change.records.iter().filter_map(|(_, json)| json.as_ref());
        slices.for_each(|json| tracker.observe_endpoint_slice(json));
    }
}

impl Agent<'_> {
    async fn connection(&mut self, server: usize) -> Result<(Channel, MetadataMap)> {
        let server = server % self.node.kube.server_count();
        if let Some(connection) = self.connections.get(&server) {
            return Ok(connection.clone());
        }
        let (channel, request) = self.node.kube.preferring(server).grpc(()).await?;
        let connection = (channel, request.metadata().clone());
        self.connections.insert(server, connection.clone());
        Ok(connection)
    }

    async fn connect(&mut self, server: usize) -> Result<Infallible> {
        let (mut outbound, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let hello = Hello {
            node_name: self.node.name.clone(),
            boot: 1,
            node_json: self.node.node_object().to_string().into(),
            pods_checksum: self.pods_checksum,
            ..Hello::default()
        };
        send(&mut outbound, Up::Hello(hello))?;
        let (channel, metadata) = self.connection(server).await?;
        let mut request = tonic::Request::new(messages);
        *request.metadata_mut() = metadata.clone();
        let mut client = NodeSessionClient::new(channel);
        let inbound = client.session(request).await?.into_inner();
        let node = self.node;
        let follows_feed = !self.pods_only;
        // As in a real agent, a failure of the feed does not end the session.
        let feed = async {
            let mut reconnect = Reconnect::new();
            loop {
                let Err(error) = follow_feed(node, client.clone(), metadata.clone()).await;
                reconnect.wait(node, &error).await;
            }
        };
        tokio::select! {
            outcome = self.run_session(outbound, inbound) => outcome,
            outcome = feed, if follows_feed => outcome,
        }
    }

    fn timer(&self, period: Duration) -> Interval {
        let mut timer =
            tokio::time::interval_at(Instant::now() + self.node.offset_in(period), period);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        timer
    }

    async fn run_session(
        &mut self,
        mut outbound: mpsc::Sender<AgentMessage>,
        mut inbound: Streaming<ServerMessage>,
    ) -> Result<Infallible> {
        let Some(Down::Welcome(welcome)) = inbound.message().await?.and_then(|reply| reply.message)
        else {
            bail!("the session did not begin with Welcome");
        };
        if !std::mem::replace(&mut self.is_registered, true) {
            self.node.tracker.nodes.add(1);
        }
        if std::mem::take(&mut self.is_reconnecting) {
            self.node.tracker.reconnecting.decrement();
        }
        let mut heartbeats = self.timer(Duration::from_millis(welcome.heartbeat_ms.max(1).into()));
        let mut samples = self.timer(SAMPLE_INTERVAL);
        loop {
            tokio::select! {
                reply = inbound.message() => self.receive(reply?.context("the server closed the session")?)?,
                _ = heartbeats.tick() => send(&mut outbound, Up::Heartbeat(self.heartbeat()))?,
                _ = samples.tick() => send(&mut outbound, Up::Sample(self.sample()))?,
            }
            if let Some(batch) = self.next_batch() {
                send(&mut outbound, Up::Statuses(batch))?;
            }
        }
    }

    fn receive(&mut self, reply: ServerMessage) -> Result<()> {
        self.node.tracker.received_bytes.add(reply.encoded_len());
        match reply.message {
            Some(Down::Pods(set)) => self.apply(&set)?,
            Some(Down::StatusAck(ack)) => {
                for report in std::mem::take(&mut self.in_flight) {
                    if ack.refused.contains(&report.uid) {
                        self.pods.retry(report);
                    } else {
                        self.pods.acknowledge(&report);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn apply(&mut self, set: &PodSet) -> Result<()> {
        self.pods_checksum = set.checksum;
        let pods = set.pods.iter().map(|json| serde_json::from_slice(json));
        let pods: Vec<Pod> = pods.collect::<Result<_, _>>()?;
        if set.full {
            return self.pods.replace(pods);
        }
        for (_, uid) in set.removed.iter().filter_map(|pod| pod.rsplit_once('/')) {
            self.pods.remove(uid);
        }
        pods.into_iter().try_for_each(|pod| self.pods.upsert(pod))
    }

    /// Returns the statuses to send. As in a real agent, only one batch is in flight.
    fn next_batch(&mut self) -> Option<PodStatusBatch> {
        if !self.in_flight.is_empty() {
            return None;
        }
        self.in_flight = self.pods.take_reports();
        self.sequence += 1;
        (!self.in_flight.is_empty()).then(|| PodStatusBatch {
            seq: self.sequence,
            statuses: self.in_flight.clone(),
            retries: true,
        })
    }

    fn heartbeat(&mut self) -> Heartbeat {
        self.sequence += 1;
        let usage = NodeUsage {
            pods: self.pods.identities().len() as u32,
            ..NodeUsage::default()
        };
        Heartbeat {
            seq: self.sequence,
            usage: Some(usage),
            ..Heartbeat::default()
        }
    }

    fn sample(&self) -> Sample {
        let container = ContainerSample {
            name: "app".into(),
            cpu_nano_cores: 1_000_000,
            memory_bytes: 10 << 20,
        };
        let pods = self.pods.identities().map(|(namespace, uid)| PodSample {
            namespace: namespace.clone(),
            uid: uid.clone(),
            containers: vec![container.clone()],
        });
        Sample {
            at_ms: Timestamp::now().as_millisecond(),
            window_ms: 1_000,
            pods: pods.collect(),
            ..Sample::default()
        }
    }
}
