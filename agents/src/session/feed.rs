//! Serves the node feed: one task sends the publisher's updates to all `Feed` streams of a server.
//!
//! The rate of updates is limited. Occasional changes are sent at once, while frequent ones are
//! coalesced, so that sending takes a bounded share of the processor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use kontiki_base::limits;
use kontiki_client::AbortOnDrop;
use kontiki_client::feed::{EncodedChunk, to_messages};
use kontiki_control::feed::{Checksums, OBSERVED_KINDS};
use kontiki_proto::node::{FeedRequest, FeedUpdate};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::feed_rate::RateLimit;
use crate::informer::Caches;

/// The number of nodes that are handled before other tasks get a turn.
const NODES_PER_STEP: usize = 32;
/// How long new streams wait for earlier ones to send their first update, which can have megabytes.
const FIRST_UPDATE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long new streams wait for the caches. A kind that cannot be listed blocks them forever.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

struct Update {
    chunks: Vec<EncodedChunk>,
    /// Dropped when the stream has passed on all chunks.
    in_transit: Option<mpsc::Sender<()>>,
}

type UpdateSender = mpsc::Sender<Result<Update, Status>>;

/// A stream that has not received its first update.
struct NewStream {
    node: Arc<str>,
    known: Checksums,
    updates: UpdateSender,
}

/// Opens `Feed` streams. Dropping it ends them.
pub(super) struct FeedService {
    new_streams: mpsc::Sender<NewStream>,
    _task: AbortOnDrop,
}

impl FeedService {
    pub(super) fn start(caches: Arc<Caches>) -> Self {
        let (new_streams, receiver) = mpsc::channel(limits::MAX_NODE_SESSIONS);
        let env = caches.env.clone();
        let task = async move {
            let sender = Sender {
                caches,
                streams: Mutex::default(),
            };
            // The loops share one task, and none of them awaits between computing an update and
            // queueing it. That keeps each node's updates in order.
            tokio::select! {
                () = sender.admit_streams(receiver) => {}
                () = sender.send_shared_changes() => {}
                () = sender.send_node_changes() => {}
                () = sender.caches.wait_stopped() => {}
            }
        };
        Self {
            new_streams,
            _task: AbortOnDrop::spawn(&env, "node-feed", task),
        }
    }

    /// Opens the stream of an authorized node. It replaces any earlier stream of that node.
    pub(super) fn open(
        &self,
        request: FeedRequest,
    ) -> Result<impl Stream<Item = Result<FeedUpdate, Status>> + use<>, Status> {
        let (updates, receiver) = mpsc::channel(limits::MAX_NODE_FEED_QUEUE);
        let topics = request.topics.into_iter();
        let new_stream = NewStream {
            node: request.node_name.into(),
            known: topics.map(|known| (known.topic, known.checksum)).collect(),
            updates,
        };
        self.new_streams.try_send(new_stream).map_err(|e| match e {
            TrySendError::Full(_) => too_many_streams(),
            TrySendError::Closed(_) => Status::unavailable("the server is shutting down"),
        })?;
        let messages = ReceiverStream::new(receiver).flat_map(|update| match update {
            Ok(update) => stream_update(update).left_stream(),
            Err(status) => stream::iter([Err(status)]).right_stream(),
        });
        Ok(messages)
    }
}

fn too_many_streams() -> Status {
    Status::resource_exhausted("this server has reached its limit of node feeds")
}

fn stream_update(update: Update) -> impl Stream<Item = Result<FeedUpdate, Status>> {
    let Update { chunks, in_transit } = update;
    stream::iter(to_messages(chunks)).map(move |message| {
        let _held_until_the_stream_is_dropped = &in_transit;
        Ok(message)
    })
}

struct Sender {
    caches: Arc<Caches>,
    streams: Mutex<BTreeMap<Arc<str>, UpdateSender>>,
}

impl Sender {
    fn streams(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, UpdateSender>> {
        self.streams.lock()
    }

    async fn pause(&self, limit: &mut RateLimit, recipients: usize) {
        let env = &self.caches.env;
        env.sleep(limit.charge(recipients, env.now_mono())).await;
    }

    /// Queues an update, or ends the stream of a node that has disconnected or fallen behind.
    fn send(&self, node: &str, chunks: Vec<EncodedChunk>, in_transit: Option<mpsc::Sender<()>>) {
        let size: usize = chunks.iter().map(EncodedChunk::size).sum();
        let update = Ok(Update { chunks, in_transit });
        let result = self.streams().get(node).map(|queue| queue.try_send(update));
        match result {
            Some(Ok(())) => drop(self.caches.metrics.feed_bytes.inc_by(size as u64)),
            Some(Err(TrySendError::Full(_))) => {
                tracing::warn!(
                    node,
                    "node is not reading its feed fast enough; ending the stream"
                );
                self.close(node);
            }
            Some(Err(TrySendError::Closed(_))) | None => self.close(node),
        }
    }

    fn close(&self, node: &str) {
        self.streams().remove(node);
        self.caches.feed.with(|feed| feed.unsubscribe(node));
    }

    /// Sends the staged changes, and returns the number of recipients.
    fn flush(&self) -> usize {
        let updates = self.caches.feed.with(|feed| feed.flush());
        let recipients = updates.len();
        for (node, chunks) in updates {
            self.send(&node, chunks, None);
        }
        recipients
    }

    async fn send_shared_changes(&self) {
        let mut limit = RateLimit::default();
        loop {
            self.caches.feed.staged.notified().await;
            self.pause(&mut limit, self.flush()).await;
        }
    }

    async fn send_node_changes(&self) {
        let caches = &self.caches;
        let mut limit = RateLimit::default();
        loop {
            caches.feed.outdated.notified().await;
            let nodes = caches.feed.with(|feed| feed.take_outdated_nodes());
            for (n, node) in nodes.iter().enumerate() {
                let chunks = caches
                    .feed
                    .with(|feed| feed.update_node(node, &|kind, key| caches.version(kind, key)));
                if !chunks.is_empty() {
                    self.send(node, chunks, None);
                }
                if (n + 1).is_multiple_of(NODES_PER_STEP) {
                    tokio::task::yield_now().await;
                }
            }
            self.pause(&mut limit, nodes.len()).await;
        }
    }

    async fn admit_streams(&self, mut new_streams: mpsc::Receiver<NewStream>) {
        let mut batch = Vec::new();
        let mut limit = RateLimit::default();
        while new_streams.recv_many(&mut batch, usize::MAX).await > 0 {
            let mut waiting = std::mem::take(&mut batch).into_iter();
            // A node may come from a server with newer caches, and must not be set back.
            if let Err(status) = self.wait_until_current().await {
                tracing::info!(nodes = waiting.len(), %status, "node feeds rejected");
                waiting.for_each(|stream| reject(&stream, status.clone()));
                continue;
            }
            let recipients = self.flush();
            while waiting.len() > 0 {
                let (in_transit, mut delivered) = mpsc::channel(1);
                for stream in waiting.by_ref().take(NODES_PER_STEP) {
                    self.admit(stream, in_transit.clone());
                }
                drop(in_transit);
                tokio::select! {
                    _ = delivered.recv() => {}
                    () = self.caches.env.sleep(FIRST_UPDATE_TIMEOUT) => {}
                }
            }
            self.pause(&mut limit, recipients).await;
        }
    }

    /// Fails unless the caches are up to date in time. The nodes then try another server.
    async fn wait_until_current(&self) -> Result<(), Status> {
        let cause = tokio::select! {
            outcome = self.caches.wait_until_current(&OBSERVED_KINDS) => match outcome {
                Ok(()) => return Ok(()),
                Err(error) => error.to_string(),
            },
            () = self.caches.env.sleep(CATCH_UP_TIMEOUT) => match self.caches.check_ready() {
                Ok(()) => "timed out".to_owned(),
                Err(not_synced) => not_synced.to_string(),
            },
        };
        Err(Status::unavailable(format!(
            "cannot confirm that the server is up to date: {cause}"
        )))
    }

    fn admit(&self, stream: NewStream, in_transit: mpsc::Sender<()>) {
        if stream.updates.is_closed() {
            return;
        }
        if !self.has_capacity_for(&stream.node) {
            let status = too_many_streams();
            tracing::info!(node = &*stream.node, %status, "node feed rejected");
            return reject(&stream, status);
        }
        let NewStream {
            node,
            known,
            updates,
        } = stream;
        let versions = |kind, key: &_| self.caches.version(kind, key);
        let chunks = self
            .caches
            .feed
            .with(|feed| feed.subscribe(&node, known, &versions));
        self.streams().insert(node.clone(), updates);
        self.send(&node, chunks, Some(in_transit));
    }

    /// A disconnected node is usually noticed only at its next update, so this closes the streams
    /// of such nodes when the limit is reached.
    fn has_capacity_for(&self, node: &str) -> bool {
        let streams = self.streams();
        if streams.len() < limits::MAX_NODE_SESSIONS || streams.contains_key(node) {
            return true;
        }
        let closed = streams.iter().filter(|(_, queue)| queue.is_closed());
        let closed: Vec<_> = closed.map(|(node, _)| node.clone()).collect();
        drop(streams);
        closed.iter().for_each(|node| self.close(node));
        !closed.is_empty()
    }
}

fn reject(stream: &NewStream, status: Status) {
    // The queue is empty, so this fails only if the node has disconnected.
    let _ = stream.updates.try_send(Err(status));
}
