//! The watch hub: receives applied batches, finds the watches that match them, and dispatches the
//! events to their streams.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use kontiki_base::env::{Env, Task};
use kontiki_base::ids::Revision;
use kontiki_base::invariant::Invariant;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Event, KvError};
use kontiki_base::{WatchId, check, limits, mutant};
use kontiki_mvcc::View;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use super::events::{EncodedEventCache, WatchEvents};
use super::index::{StreamId, WatchEntry, WatchIndex};
use super::prev_kv::PrevKvCache;
use super::replay::MAX_REPLAY_EVENTS;
use super::ring::{EventBatch, Ring, RingLimits};
use super::spec::WatchSpec;
use crate::metrics::Metrics;
use crate::raft::AppliedBatch;

/// A batch for one stream, with the events that each of its watches matches.
#[derive(Debug)]
pub struct Delivery {
    pub batch: Arc<EventBatch>,
    /// Pairs of a watch and an index into `batch.events`, sorted by watch and then by index.
    pub matches: Vec<(WatchId, u32)>,
    /// Shared by the deliveries of the batch, and freed with the last of them.
    pub prev_kvs: Arc<PrevKvCache>,
    /// The cache of encoded events.
    pub encoded: EncodedEventCache,
}

/// The entries of [`Delivery::matches`] that belong to one watch.
type Matches = [(WatchId, u32)];

impl Delivery {
    /// Returns the events that one watch matches.
    pub fn events(&self, matches: &Matches) -> WatchEvents {
        let matches_all = matches.len() == self.batch.events.len();
        let positions =
            (!matches_all).then(|| matches.iter().map(|(_, position)| *position).collect());
        WatchEvents::Shared {
            batch: Arc::clone(&self.batch),
            encoded: Arc::clone(&self.encoded),
            positions,
        }
    }

    /// Returns the events that one watch matches, with their previous key-values.
    ///
    /// # Errors
    /// [`KvError::Corrupt`] if a previous key-value cannot be read.
    pub fn events_with_prev(
        &self,
        matches: &Matches,
        view: &dyn View,
    ) -> Result<WatchEvents, KvError> {
        let mut events = Vec::with_capacity(matches.len());
        for position in matches
            .iter()
            .filter_map(|(_, position)| usize::try_from(*position).ok())
        {
            let Some(event) = self.batch.events.get(position) else {
                continue;
            };
            let prev = self.prev_kvs.get(view, &self.batch.events, position)?;
            events.push(Event {
                prev,
                ..event.clone()
            });
        }
        Ok(events.into())
    }
}

/// The store's current and compact revisions, as last reported by the apply thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreRevisions {
    /// The latest revision that is readable on this member.
    pub revision: Revision,
    /// The compact revision, where history begins.
    pub compact: Revision,
}

/// A stream's handle for receiving deliveries from the hub.
#[derive(Debug)]
pub struct Subscription {
    id: StreamId,
    receiver: Option<DeliveryReceiver>,
}

/// The receiving end of a stream's queue. It exists from the stream's first attach until the stream
/// notices its eviction.
#[derive(Debug)]
struct DeliveryReceiver {
    rx: mpsc::Receiver<Delivery>,
    /// All events up to this revision were queued before the stream was evicted. Valid once `rx` is
    /// closed.
    queued_upto: Arc<AtomicI64>,
}

/// The result of [`WatchHub::attach`].
#[derive(Debug)]
pub enum AttachOutcome {
    /// The watch is now in the index. These batches hold the events from its `next` on that were
    /// dispatched earlier.
    Live(Vec<Arc<EventBatch>>),
    /// The watch is more than one chunk behind, but the history is in the ring. These batches are
    /// the next chunk.
    Behind(Vec<Arc<EventBatch>>),
    /// The ring does not reach back far enough. The watch must read from the engine.
    NotInRing,
    /// The stream was evicted and has not noticed yet. It must drain its queue first.
    Overflowed,
    /// The requested revision has been compacted. Holds the compact revision.
    Compacted(Revision),
    /// The member is shutting down.
    Closed,
}

#[derive(Debug)]
struct StreamEntry {
    tx: mpsc::Sender<Delivery>,
    queued_upto: Arc<AtomicI64>,
    watches: BTreeMap<WatchId, KeyRange>,
}

#[derive(Debug)]
struct Registry {
    watches: WatchIndex,
    streams: BTreeMap<StreamId, StreamEntry>,
    /// The sequence number of the next batch to dispatch.
    next_seq: u64,
    /// All events up to this revision have been queued for their watches.
    dispatched: Revision,
    next_stream: StreamId,
    closed: bool,
}

struct History {
    ring: Ring,
    revisions: StoreRevisions,
}

/// Dispatches applied events to watch streams.
///
/// Locks are taken in the order `registry`, `history`, and are never held across an await.
pub struct WatchHub {
    registry: Mutex<Registry>,
    history: Mutex<History>,
    wake: Notify,
    dispatched: watch::Sender<Revision>,
    rebuilds: AtomicU64,
    stream_queue_len: usize,
    metrics: Arc<Metrics>,
}

/// The hub's limits. The defaults come from `kontiki_base::limits`.
#[derive(Clone, Copy, Debug)]
pub struct HubLimits {
    pub ring: RingLimits,
    /// Maximum number of deliveries queued for one stream.
    pub stream_queue: usize,
}

impl Default for HubLimits {
    fn default() -> Self {
        let ring = RingLimits {
            revisions: limits::MAX_WATCH_RING_REVISIONS,
            bytes: limits::MAX_WATCH_RING_BYTES,
        };
        Self {
            ring,
            stream_queue: limits::MAX_WATCH_STREAM_QUEUE,
        }
    }
}

impl WatchHub {
    /// Creates the hub for a store that is at `revisions`.
    pub fn new(limits: HubLimits, revisions: StoreRevisions, metrics: Arc<Metrics>) -> Arc<Self> {
        let registry = Registry {
            watches: WatchIndex::default(),
            streams: BTreeMap::new(),
            next_seq: 0,
            dispatched: revisions.revision,
            next_stream: 1,
            closed: false,
        };
        Arc::new(Self {
            registry: Mutex::new(registry),
            history: Mutex::new(History {
                ring: Ring::new(limits.ring, revisions.revision),
                revisions,
            }),
            wake: Notify::new(),
            dispatched: watch::Sender::new(revisions.revision),
            rebuilds: AtomicU64::new(0),
            stream_queue_len: limits.stream_queue,
            metrics,
        })
    }

    /// Starts the task that dispatches batches to the watch streams.
    pub fn spawn_dispatcher(self: &Arc<Self>, env: &dyn Env) -> Task {
        let hub = Arc::clone(self);
        env.spawn(
            "watch.dispatch",
            Box::pin(async move {
                loop {
                    let notified = hub.wake.notified();
                    if hub.dispatch_all() {
                        return;
                    }
                    notified.await;
                }
            }),
        )
    }

    /// Returns the store's current and compact revisions.
    pub fn revisions(&self) -> StoreRevisions {
        self.history.lock().revisions
    }

    /// Ends all streams once [`Self::on_state_replaced`] wakes them.
    pub fn on_rebuilt(&self) {
        self.rebuilds.fetch_add(1, Ordering::Release);
    }

    /// Returns how often this member has been rebuilt because its data had diverged.
    pub(super) fn rebuilds(&self) -> u64 {
        self.rebuilds.load(Ordering::Acquire)
    }

    /// Returns the batches that hold the revisions from `from` to `until`, or `None` if the ring no
    /// longer has the first of them.
    pub fn recent_batches(&self, from: Revision, until: Revision) -> Option<Vec<Arc<EventBatch>>> {
        let ring = &self.history.lock().ring;
        let mut batches = ring.since(from, ring.next_seq(), usize::MAX)?;
        batches.retain(|batch| batch.first <= until);
        Some(batches)
    }

    /// Returns a receiver for the latest revision up to which all events have been dispatched.
    pub fn subscribe_dispatched(&self) -> watch::Receiver<Revision> {
        self.dispatched.subscribe()
    }

    /// Appends a batch to the ring and wakes the dispatcher. The apply thread calls this for each
    /// batch, in order.
    pub fn on_applied(&self, batch: AppliedBatch) {
        {
            let mut history = self.history.lock();
            history.revisions = StoreRevisions {
                revision: batch.revision.max(history.revisions.revision),
                compact: batch.compact.max(history.revisions.compact),
            };
            history.ring.push(batch.events, batch.revision);
        }
        self.wake.notify_one();
    }

    /// Handles a replacement of the whole state. All streams are evicted, and continue from their
    /// positions in the new history.
    pub fn on_state_replaced(&self, revisions: StoreRevisions) {
        let mut registry = self.registry.lock();
        {
            let mut history = self.history.lock();
            history.revisions = revisions;
            history.ring.clear(revisions.revision);
            registry.next_seq = history.ring.next_seq();
        }
        let queued_upto = registry.dispatched;
        registry.evict_all(queued_upto);
        registry.dispatched = revisions.revision;
        self.dispatched.send_replace(revisions.revision);
    }

    /// Sets the revisions that the store had when it was opened, because the apply thread reports
    /// only later changes. Does nothing if newer revisions are already known.
    pub fn init_revisions(&self, revisions: StoreRevisions) {
        let current = self.revisions();
        if revisions.revision > current.revision {
            self.on_state_replaced(revisions);
        } else if revisions.compact > current.compact {
            self.history.lock().revisions.compact = revisions.compact;
        }
    }

    /// Ends all streams.
    pub fn close(&self) {
        let mut registry = self.registry.lock();
        registry.closed = true;
        let queued_upto = registry.dispatched;
        registry.evict_all(queued_upto);
        drop(registry);
        self.wake.notify_one();
    }

    /// Returns the subscription for a new stream.
    pub fn subscribe(&self) -> Subscription {
        let mut registry = self.registry.lock();
        let id = registry.next_stream;
        registry.next_stream += 1;
        Subscription { id, receiver: None }
    }

    /// Dispatches all pending batches and returns whether the hub is closed. The lock is released
    /// after each batch, so that watches can register.
    fn dispatch_all(&self) -> bool {
        loop {
            let mut registry = self.registry.lock();
            if registry.closed {
                return true;
            }
            let (batch, revisions, end_seq) = {
                let history = self.history.lock();
                (
                    history.ring.at_or_after(registry.next_seq).cloned(),
                    history.revisions,
                    history.ring.next_seq(),
                )
            };
            let next_seq = batch.as_ref().map_or(end_seq, |batch| batch.seq);
            if next_seq != registry.next_seq {
                // The ring has dropped batches that were not dispatched, or it restarted after a
                // gap. All streams must read from the engine instead.
                let queued_upto = registry.dispatched;
                registry.evict_all(queued_upto);
                registry.next_seq = next_seq;
            }
            let Some(batch) = batch else {
                // There is nothing left to dispatch.
                registry.dispatched = revisions.revision;
                drop(registry);
                self.dispatched.send_if_modified(|current| {
                    std::mem::replace(current, revisions.revision) != revisions.revision
                });
                return false;
            };
            check!(
                Invariant::WatchInOrder,
                batch.first > registry.dispatched,
                "revision {} is dispatched after {}",
                batch.first,
                registry.dispatched
            );
            registry.next_seq = batch.seq + 1;
            self.dispatch(&mut registry, &batch);
            registry.dispatched = batch.revision;
            drop(registry);
            self.dispatched.send_replace(batch.revision);
        }
    }

    fn dispatch(&self, registry: &mut Registry, batch: &Arc<EventBatch>) {
        let mut matches: BTreeMap<StreamId, Vec<(WatchId, u32)>> = BTreeMap::new();
        let mut sent = 0;
        for (position, event) in (0..).zip(batch.events.iter()) {
            registry
                .watches
                .for_each_match(&event.kv.key, |watch_entry| {
                    if event.kv.mod_revision >= watch_entry.from {
                        matches
                            .entry(watch_entry.stream)
                            .or_default()
                            .push((watch_entry.watch, position));
                        sent += 1;
                    }
                });
        }
        self.metrics.events.inc_by(sent);
        let prev_kvs = Arc::new(PrevKvCache::default());
        let encoded: EncodedEventCache = if sent > 0 {
            batch.events.iter().map(|_| OnceLock::new()).collect()
        } else {
            Arc::default()
        };
        let queued_upto = registry.dispatched;
        for (stream, mut matches) in matches {
            // The sort is stable, so each watch's positions stay in order.
            matches.sort_by_key(|(watch, _)| *watch);
            let Some(entry) = registry.streams.get(&stream) else {
                continue;
            };
            let delivery = Delivery {
                batch: Arc::clone(batch),
                matches,
                prev_kvs: Arc::clone(&prev_kvs),
                encoded: Arc::clone(&encoded),
            };
            if entry.tx.try_send(delivery).is_err() {
                self.metrics.overflows.inc();
                // Mutant M17: the batch that did not fit in a slow stream's queue counts as queued,
                // and is lost.
                registry.evict(stream, mutant!("M17", queued_upto, batch.revision));
            }
        }
    }

    /// Tries to add a watch to the index so that it receives every event from revision `next` on.
    pub fn attach(
        &self,
        subscription: &mut Subscription,
        watch: WatchId,
        spec: &WatchSpec,
        next: Revision,
    ) -> AttachOutcome {
        let mut registry = self.registry.lock();
        if registry.closed {
            return AttachOutcome::Closed;
        }
        let history = self.history.lock();
        // Mutant M50: a watch from a compacted revision silently starts at a later one.
        if mutant!("M50", next < history.revisions.compact, false) {
            return AttachOutcome::Compacted(history.revisions.compact);
        }
        if subscription.receiver.is_some() && !registry.streams.contains_key(&subscription.id) {
            return AttachOutcome::Overflowed;
        }
        let mut batches = Vec::new();
        if next <= registry.dispatched {
            let Some(found) = history
                .ring
                .since(next, registry.next_seq, MAX_REPLAY_EVENTS)
            else {
                return AttachOutcome::NotInRing;
            };
            if found
                .last()
                .is_some_and(|last| last.seq + 1 < registry.next_seq)
            {
                return AttachOutcome::Behind(found);
            }
            batches = found;
        }
        drop(history);
        // Mutant M18: a watch with a future start revision receives earlier events.
        let from = mutant!(
            "M18",
            next.max(registry.dispatched.next()),
            registry.dispatched.next()
        );
        let queue_len = self.stream_queue_len;
        registry.insert(
            subscription,
            queue_len,
            &spec.range,
            WatchEntry {
                stream: subscription.id,
                watch,
                from,
            },
        );
        AttachOutcome::Live(batches)
    }

    /// Removes a watch from the index.
    pub fn detach(&self, subscription: &Subscription, watch: WatchId) {
        let mut registry = self.registry.lock();
        if let Some(range) = registry
            .streams
            .get_mut(&subscription.id)
            .and_then(|entry| entry.watches.remove(&watch))
        {
            registry.watches.remove(&range, subscription.id, watch);
        }
    }

    /// Removes a stream and all of its watches from the index.
    pub fn unsubscribe(&self, subscription: &Subscription) {
        self.registry.lock().evict(subscription.id, Revision::ZERO);
    }
}

impl Registry {
    fn insert(
        &mut self,
        subscription: &mut Subscription,
        queue_len: usize,
        range: &KeyRange,
        watch_entry: WatchEntry,
    ) {
        let entry = self.streams.entry(subscription.id).or_insert_with(|| {
            let (tx, rx) = mpsc::channel(queue_len);
            let queued_upto = Arc::new(AtomicI64::new(0));
            subscription.receiver = Some(DeliveryReceiver {
                rx,
                queued_upto: Arc::clone(&queued_upto),
            });
            StreamEntry {
                tx,
                queued_upto,
                watches: BTreeMap::new(),
            }
        });
        let replaced = entry.watches.insert(watch_entry.watch, range.clone());
        check!(
            Invariant::WatchInOrder,
            replaced.is_none(),
            "{watch_entry:?} would receive each event twice"
        );
        self.watches.insert(range, watch_entry);
    }

    /// Removes a stream. The stream notices because its sender is dropped.
    fn evict(&mut self, stream: StreamId, queued_upto: Revision) {
        let Some(entry) = self.streams.remove(&stream) else {
            return;
        };
        entry
            .queued_upto
            .store(queued_upto.get(), Ordering::Release);
        for (watch, range) in &entry.watches {
            self.watches.remove(range, stream, *watch);
        }
    }

    fn evict_all(&mut self, queued_upto: Revision) {
        let streams: VecDeque<StreamId> = self.streams.keys().copied().collect();
        for stream in streams {
            self.evict(stream, queued_upto);
        }
    }
}

/// An item that a stream receives from its queue.
#[derive(Debug)]
pub enum Queued {
    Delivery(Delivery),
    /// The stream was evicted from the index. All events up to this revision were queued before
    /// that.
    Overflowed(Revision),
}

impl Subscription {
    /// Waits for the next item. Never completes if the stream is not in the index. Cancel-safe.
    pub async fn recv(&mut self) -> Queued {
        let Some(receiver) = &mut self.receiver else {
            return std::future::pending().await;
        };
        match receiver.rx.recv().await {
            Some(delivery) => Queued::Delivery(delivery),
            None => self.take_eviction(),
        }
    }

    /// Returns the next item if one is queued.
    pub fn try_recv(&mut self) -> Option<Queued> {
        match self.receiver.as_mut()?.rx.try_recv() {
            Ok(delivery) => Some(Queued::Delivery(delivery)),
            Err(mpsc::error::TryRecvError::Empty) => None,
            Err(mpsc::error::TryRecvError::Disconnected) => Some(self.take_eviction()),
        }
    }

    fn take_eviction(&mut self) -> Queued {
        let queued_upto = self
            .receiver
            .take()
            .map_or(0, |receiver| receiver.queued_upto.load(Ordering::Acquire));
        Queued::Overflowed(Revision::new(queued_upto))
    }
}
