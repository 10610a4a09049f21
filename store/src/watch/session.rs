//! One watch stream: its watches, and the next message for its client. A session has no task of its
//! own. The code that serves the stream polls [`WatchSession::next`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::ids::Revision;
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::{Event, EventKind, KvError};
use kontiki_base::{BoxFuture, WatchId, check, limits, mutant};
use tokio::sync::watch;

use super::cursor::{CloseReason, Cursor, CursorInput};
use super::events::WatchEvents;
use super::hub::{AttachOutcome, Delivery, Queued, Subscription, WatchHub};
use super::prev_kv::fill_prev_kvs;
use super::replay::{HistoryChunk, PendingReplay, replay};
use super::ring::EventBatch;
use super::spec::WatchSpec;
use crate::metrics::Metrics;
use crate::read::{ViewSource, Workers};

/// Why a watch was canceled or rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CancelReason {
    /// The client canceled the watch.
    Client,
    /// The requested revision has been compacted. Holds the compact revision.
    Compacted(Revision),
    /// Rejected: the range cannot contain any key.
    EmptyRange,
    /// Rejected: the ID is already in use on this stream.
    DuplicateId,
    /// Rejected: the start revision is negative.
    NegativeStart,
    /// Rejected: the stream already has the maximum number of watches.
    TooMany,
}

/// A message for the client of a watch stream.
#[derive(Clone, Debug)]
pub enum WatchOutput {
    /// A watch was created.
    Created {
        id: WatchId,
        /// The store's revision at creation.
        revision: Revision,
    },
    /// Events in order. A revision is never split between messages.
    Events {
        id: WatchId,
        /// All matching events up to this revision have been delivered.
        revision: Revision,
        /// The events. `prev` may be set even if the client did not request it, so check `prev_kv`.
        events: WatchEvents,
        /// Whether the client requested previous key-values.
        prev_kv: bool,
        /// Whether the client accepts fragmented responses.
        fragment: bool,
    },
    /// A progress notification for one watch.
    Progress {
        id: WatchId,
        /// All matching events up to this revision have been delivered.
        revision: Revision,
    },
    /// The response to [`WatchSession::request_progress`]. It applies to all watches of the stream.
    ProgressAll {
        /// All matching events up to this revision have been delivered.
        revision: Revision,
    },
    /// A watch was canceled or rejected.
    Canceled {
        /// `None` if the watch was rejected.
        id: Option<WatchId>,
        reason: CancelReason,
        /// The store's revision.
        revision: Revision,
    },
}

/// When a stream sends progress notifications to the watches that requested them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressMode {
    /// At this interval, to the watches that received nothing during it.
    Periodic(Duration),
    /// This long after the store has advanced past the revision last reported to the client.
    AfterWrites(Duration),
}

struct Watcher {
    spec: WatchSpec,
    cursor: Cursor,
    /// Whether no event was sent since the last progress tick.
    idle: bool,
}

/// A stream of watches.
pub struct WatchSession {
    hub: Arc<WatchHub>,
    views: Arc<dyn ViewSource>,
    workers: Workers,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    subscription: Subscription,
    /// [`WatchHub::rebuilds`] when the stream was created.
    rebuilds: u64,
    watchers: BTreeMap<WatchId, Watcher>,
    next_id: i64,
    /// The watch ID at which the round-robin search for a watch to catch up starts.
    next_to_catch_up: WatchId,
    /// The history read in progress. There is at most one, however many watches are catching up.
    pending_replay: Option<PendingReplay>,
    outbox: VecDeque<WatchOutput>,
    /// The revision of the last batch received from the hub.
    delivered: Revision,
    dispatched: watch::Receiver<Revision>,
    progress_requested: bool,
    /// The highest revision that has been reported to all watches.
    reported: Revision,
    progress_mode: ProgressMode,
    progress_timer: Option<BoxFuture<'static, ()>>,
}

impl WatchSession {
    /// Creates a stream without watches.
    pub fn new(
        hub: Arc<WatchHub>,
        views: Arc<dyn ViewSource>,
        workers: Workers,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
        progress_mode: ProgressMode,
    ) -> Self {
        let subscription = hub.subscribe();
        let rebuilds = hub.rebuilds();
        let dispatched = hub.subscribe_dispatched();
        metrics.watch_streams.inc();
        Self {
            hub,
            views,
            workers,
            env,
            metrics,
            subscription,
            rebuilds,
            watchers: BTreeMap::new(),
            next_id: 0,
            next_to_catch_up: WatchId::ZERO,
            pending_replay: None,
            outbox: VecDeque::new(),
            delivered: Revision::ZERO,
            dispatched,
            progress_requested: false,
            reported: Revision::ZERO,
            progress_mode,
            progress_timer: None,
        }
    }

    /// Creates a watch. The outcome is queued behind the messages that are already waiting.
    pub fn create(&mut self, spec: WatchSpec) {
        let revisions = self.hub.revisions();
        let rejection = if spec.range.is_empty() {
            Some(CancelReason::EmptyRange)
        } else if spec.id.is_some_and(|id| self.watchers.contains_key(&id)) {
            Some(CancelReason::DuplicateId)
        } else if spec.from < Revision::ZERO {
            Some(CancelReason::NegativeStart)
        } else if self.watchers.len() >= limits::MAX_WATCHES_PER_STREAM {
            Some(CancelReason::TooMany)
        } else {
            None
        };
        if let Some(cancel_reason) = rejection {
            self.outbox.push_back(WatchOutput::Canceled {
                id: None,
                reason: cancel_reason,
                revision: revisions.revision,
            });
            return;
        }
        let id = spec.id.unwrap_or_else(|| self.allocate_id());
        // Mutant M48: a watch without a start revision misses the next revision.
        let now = mutant!(
            "M48",
            revisions.revision.next(),
            revisions.revision.next().next()
        );
        let next = if spec.from == Revision::ZERO {
            now
        } else {
            spec.from
        };
        self.outbox.push_back(WatchOutput::Created {
            id,
            revision: revisions.revision,
        });
        self.watchers.insert(
            id,
            Watcher {
                spec,
                cursor: Cursor::CatchUp { next },
                idle: true,
            },
        );
        self.metrics.watchers.inc();
    }

    fn allocate_id(&mut self) -> WatchId {
        loop {
            let id = WatchId::new(self.next_id);
            self.next_id += 1;
            if !self.watchers.contains_key(&id) {
                return id;
            }
        }
    }

    /// Cancels a watch. As in etcd, an unknown ID is ignored.
    pub fn cancel(&mut self, id: WatchId) {
        let revision = self.hub.revisions().revision;
        self.close_watch(id, CloseReason::Client, revision);
    }

    fn close_watch(&mut self, id: WatchId, reason: CloseReason, revision: Revision) {
        let Some(mut watcher) = self.watchers.remove(&id) else {
            return;
        };
        watcher.cursor = watcher.cursor.step(CursorInput::Close(reason));
        drop(self.pending_replay.take_if(|pending| pending.watch == id));
        self.hub.detach(&self.subscription, id);
        self.metrics.watchers.dec();
        let cancel_reason = match reason {
            CloseReason::Client => CancelReason::Client,
            CloseReason::Compacted(compact) => CancelReason::Compacted(compact),
            CloseReason::Stopped => return,
        };
        // This is the watch's last message. Messages that were queued earlier still precede it.
        self.outbox.push_back(WatchOutput::Canceled {
            id: Some(id),
            reason: cancel_reason,
            revision,
        });
    }

    /// Requests one progress notification for the whole stream. It is sent once all watches have
    /// caught up with the store.
    pub fn request_progress(&mut self) {
        self.progress_requested = true;
    }

    /// Returns the next message, or `None` if the member is shutting down. Cancel-safe: dropping
    /// the future loses nothing.
    ///
    /// # Errors
    /// [`KvError::Corrupt`] if the engine cannot be read, [`KvError::Stopped`] if reads have been
    /// shut down, or [`KvError::Compacted`] if this member has been rebuilt. Each ends the stream.
    pub async fn next(&mut self) -> Result<Option<WatchOutput>, KvError> {
        loop {
            if self.hub.rebuilds() != self.rebuilds {
                // The client may hold data that only this member had. This error makes the
                // client list again, instead of resuming from a history that no longer exists.
                let compact = self.hub.revisions().revision;
                return Err(KvError::Compacted { compact });
            }
            if let Some(output) = self.outbox.pop_front() {
                return Ok(Some(output));
            }
            while let Some(queued) = self.subscription.try_recv() {
                self.handle_queued(queued)?;
            }
            if !self.outbox.is_empty() {
                continue;
            }
            if self.pending_replay.is_some() {
                self.wait_for_replay().await?;
                continue;
            }
            if let Some(id) = self.next_lagging_watch() {
                if !self.catch_up(id)? {
                    return Ok(None);
                }
                // There may be many watches, and much history that matches none of them. Yield so
                // that other tasks can run.
                tokio::task::coop::consume_budget().await;
                continue;
            }
            if self.answer_progress_request()? {
                continue;
            }
            self.arm_progress_timer();
            if self.wait().await? {
                return Ok(None);
            }
        }
    }

    /// Returns the next message if one is already queued, such as the other messages from the same
    /// batch.
    pub fn try_next(&mut self) -> Option<WatchOutput> {
        self.outbox.pop_front()
    }

    /// Waits for the history read in progress. Deliveries for the stream's other watches take
    /// priority.
    async fn wait_for_replay(&mut self) -> Result<(), KvError> {
        let Some(pending) = &mut self.pending_replay else {
            return Ok(());
        };
        let id = pending.watch;
        let chunk = tokio::select! {
            biased;
            queued = self.subscription.recv() => return self.handle_queued(queued),
            chunk = pending.recv() => chunk,
        };
        self.pending_replay = None;
        self.finish_replay(id, chunk)
    }

    /// Waits until there is work to do. Returns whether the hub has been dropped.
    async fn wait(&mut self) -> Result<bool, KvError> {
        let needs_wakeup = matches!(self.progress_mode, ProgressMode::AfterWrites(_))
            && self.progress_timer.is_none()
            && self.wants_progress();
        tokio::select! {
            biased;
            queued = self.subscription.recv() => self.handle_queued(queued)?,
            () = wait_for_timer(&mut self.progress_timer) => self.send_progress()?,
            changed = self.dispatched.changed(), if needs_wakeup || self.progress_requested => {
                return Ok(changed.is_err())
            }
        }
        Ok(false)
    }

    fn handle_queued(&mut self, queued: Queued) -> Result<(), KvError> {
        match queued {
            Queued::Delivery(delivery) => self.deliver(&delivery)?,
            Queued::Overflowed(queued_upto) => {
                for watcher in self.watchers.values_mut() {
                    // Mutant M16: an evicted watch restarts from its start revision.
                    watcher.cursor = mutant!(
                        "M16",
                        watcher.cursor.step(CursorInput::Overflowed(queued_upto)),
                        Cursor::CatchUp {
                            next: watcher.spec.from.max(Revision::new(1))
                        }
                    );
                }
            }
        }
        Ok(())
    }

    fn deliver(&mut self, delivery: &Delivery) -> Result<(), KvError> {
        let revision = delivery.batch.revision;
        check!(
            Invariant::WatchInOrder,
            revision > self.delivered,
            "batch={revision} delivered={}",
            self.delivered
        );
        self.delivered = revision;
        let mut view = None;
        for matches in delivery
            .matches
            .chunk_by(|(first_id, _), (next, _)| first_id == next)
        {
            let Some((id, _)) = matches.first() else {
                continue;
            };
            // Events queued for a canceled watch must not reach a new watch with the same ID. The
            // new watch goes live only when the queue is empty.
            let Some(watcher) = self
                .watchers
                .get_mut(id)
                .filter(|watcher| watcher.cursor.is_live())
            else {
                continue;
            };
            let Some(next) = watcher.cursor.next() else {
                continue;
            };
            check!(
                Invariant::WatchInOrder,
                delivery.batch.revision >= next,
                "watch={id} batch={revision} next={next}"
            );
            watcher.cursor = watcher.cursor.step(CursorInput::Delivered(revision));
            let events = if watcher.spec.prev_kv {
                let view = view.get_or_insert_with(|| self.views.view());
                delivery.events_with_prev(matches, &**view)?
            } else {
                delivery.events(matches)
            };
            let events = watcher.filter(events);
            self.emit(*id, events, revision);
        }
        Ok(())
    }

    fn emit(&mut self, id: WatchId, events: WatchEvents, revision: Revision) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        if events.is_empty() {
            return;
        }
        watcher.idle = false;
        let prev_kv = watcher.spec.prev_kv;
        let fragment = watcher.spec.fragment;
        // Mutant M19: the events of one transaction are split into two responses.
        let events: WatchEvents = mutant!("M19", events, {
            let events = events.to_events();
            let (last, before) = events.split_last().expect("events is not empty");
            if !before.is_empty() {
                self.outbox.push_back(WatchOutput::Events {
                    id,
                    revision,
                    events: WatchEvents::from(before.to_vec()),
                    prev_kv,
                    fragment,
                });
            }
            WatchEvents::from(vec![last.clone()])
        });
        self.outbox.push_back(WatchOutput::Events {
            id,
            revision,
            events,
            prev_kv,
            fragment,
        });
        if self.watchers.len() == 1 {
            self.reported = self.reported.max(revision);
        }
    }

    /// Returns the next watch that is not live, in round-robin order.
    fn next_lagging_watch(&mut self) -> Option<WatchId> {
        let not_live =
            |(id, watcher): (&WatchId, &Watcher)| (!watcher.cursor.is_live()).then_some(*id);
        let after = self
            .watchers
            .range(self.next_to_catch_up..)
            .find_map(not_live);
        let id = after.or_else(|| self.watchers.iter().find_map(not_live))?;
        self.next_to_catch_up = id.next();
        Some(id)
    }

    /// Advances a watch by one chunk of history, or starts reading that chunk. Returns `false` if
    /// the hub is closed.
    fn catch_up(&mut self, id: WatchId) -> Result<bool, KvError> {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return Ok(true);
        };
        if matches!(watcher.cursor, Cursor::Lagging { .. }) {
            self.metrics.slow_watchers.inc();
            watcher.cursor = watcher.cursor.step(CursorInput::Resumed);
        }
        let Some(next) = watcher.cursor.next() else {
            return Ok(true);
        };
        match self
            .hub
            .attach(&mut self.subscription, id, &watcher.spec, next)
        {
            AttachOutcome::Live(batches) => {
                let chunk = watcher.chunk_from_batches(&batches, next, &*self.views)?;
                watcher.cursor = watcher.cursor.step(CursorInput::Replayed(chunk.upto));
                if batches
                    .last()
                    .is_some_and(|last| chunk.upto < last.revision)
                {
                    self.hub.detach(&self.subscription, id);
                } else {
                    watcher.cursor = watcher.cursor.step(CursorInput::Attached);
                }
                let events = watcher.filter(chunk.events.into());
                self.emit(id, events, chunk.upto);
            }
            AttachOutcome::Behind(batches) => {
                let chunk = watcher.chunk_from_batches(&batches, next, &*self.views)?;
                watcher.cursor = watcher.cursor.step(CursorInput::Replayed(chunk.upto));
                let events = watcher.filter(chunk.events.into());
                self.emit(id, events, chunk.upto);
            }
            AttachOutcome::NotInRing => {
                let views = Arc::clone(&self.views);
                let range = watcher.spec.range.clone();
                let prev_kv = watcher.spec.prev_kv;
                let read = move || replay(&*views.view(), &range, next, prev_kv);
                self.pending_replay = Some(PendingReplay::spawn(
                    &*self.env,
                    self.workers.clone(),
                    id,
                    read,
                ));
            }
            AttachOutcome::Overflowed => {
                if let Some(queued) = self.subscription.try_recv() {
                    self.handle_queued(queued)?;
                }
            }
            AttachOutcome::Compacted(compact) => {
                self.close_watch(id, CloseReason::Compacted(compact), Revision::ZERO)
            }
            AttachOutcome::Closed => return Ok(false),
        }
        Ok(true)
    }

    /// Delivers the chunk of history that was read for a watch.
    fn finish_replay(
        &mut self,
        id: WatchId,
        chunk: Result<HistoryChunk, KvError>,
    ) -> Result<(), KvError> {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return Ok(());
        };
        match chunk {
            Ok(chunk) => {
                watcher.cursor = watcher.cursor.step(CursorInput::Replayed(chunk.upto));
                let revision = chunk
                    .events
                    .last()
                    .map_or(chunk.upto, |event| event.kv.mod_revision);
                let events = watcher.filter(chunk.events.into());
                self.emit(id, events, revision);
            }
            Err(KvError::Compacted { compact }) => {
                self.close_watch(id, CloseReason::Compacted(compact), Revision::ZERO)
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the revision up to which all deliveries have been received. `dispatched` must have
    /// been read before the queue was found empty.
    fn synced_revision(&self, dispatched: Revision) -> Revision {
        dispatched.max(self.delivered)
    }

    /// Answers a pending progress request if all watches have caught up with the store. Returns
    /// whether the caller should loop again instead of waiting.
    fn answer_progress_request(&mut self) -> Result<bool, KvError> {
        if !self.progress_requested || self.watchers.is_empty() {
            self.progress_requested = false;
            return Ok(false);
        }
        let dispatched = *self.dispatched.borrow_and_update();
        // Mutant M15: progress is reported before the events that it covers.
        mutant!("M15", {
            self.progress_requested = false;
            self.outbox.push_back(WatchOutput::ProgressAll {
                revision: self.hub.revisions().revision,
            });
            return Ok(true);
        });
        if dispatched < self.hub.revisions().revision {
            // The dispatcher is about to send the rest, and `wait` wakes up for that.
            return Ok(false);
        }
        while let Some(queued) = self.subscription.try_recv() {
            self.handle_queued(queued)?;
        }
        if !self.outbox.is_empty() || self.watchers.values().any(|w| !w.cursor.is_live()) {
            return Ok(true); // Send the new events first, then try again.
        }
        self.progress_requested = false;
        let revision = self.synced_revision(dispatched);
        if self.watchers.values().any(|w| w.spec.from > revision) {
            return Ok(false);
        }
        self.outbox.push_back(WatchOutput::ProgressAll { revision });
        Ok(true)
    }

    fn wants_progress(&self) -> bool {
        self.watchers.values().any(|w| w.spec.progress)
    }

    /// Starts the progress timer if it is needed and not running.
    fn arm_progress_timer(&mut self) {
        if self.progress_timer.is_some() || !self.wants_progress() {
            return;
        }
        self.progress_timer = match self.progress_mode {
            // Add up to 10% of jitter in either direction, so that streams do not all send at once.
            ProgressMode::Periodic(interval) => {
                let tenth = u64::try_from(interval.as_nanos() / 10)
                    .unwrap_or(u64::MAX)
                    .max(1);
                let jitter = Duration::from_nanos(self.env.random_u64() % (2 * tenth));
                Some(
                    self.env
                        .sleep(interval - Duration::from_nanos(tenth) + jitter),
                )
            }
            ProgressMode::AfterWrites(delay) => {
                let dispatched = *self.dispatched.borrow_and_update();
                let synced = self.synced_revision(dispatched);
                (synced > self.reported).then(|| self.env.sleep(delay))
            }
        };
    }

    fn send_progress(&mut self) -> Result<(), KvError> {
        self.progress_timer = None;
        let dispatched = *self.dispatched.borrow_and_update();
        while let Some(queued) = self.subscription.try_recv() {
            self.handle_queued(queued)?;
        }
        let revision = self.synced_revision(dispatched);
        let only_idle = matches!(self.progress_mode, ProgressMode::Periodic(_));
        for (id, watcher) in &mut self.watchers {
            let due = watcher.idle || !only_idle;
            if watcher.spec.progress
                && due
                && watcher.cursor.is_live()
                && watcher.spec.from <= revision
            {
                self.outbox
                    .push_back(WatchOutput::Progress { id: *id, revision });
            }
            watcher.idle = true;
        }
        self.reported = revision;
        Ok(())
    }
}

impl Drop for WatchSession {
    fn drop(&mut self) {
        self.hub.unsubscribe(&self.subscription);
        self.metrics.watch_streams.dec();
        for _ in 0..self.watchers.len() {
            self.metrics.watchers.dec();
        }
    }
}

/// Completes when `timer` does. Never completes if there is no timer.
async fn wait_for_timer(timer: &mut Option<BoxFuture<'static, ()>>) {
    match timer {
        Some(timer) => timer.await,
        None => std::future::pending().await,
    }
}

impl Watcher {
    /// Returns the events in `batches` that this watch matches, from revision `next` on. The chunk
    /// ends early if their previous values are large.
    fn chunk_from_batches(
        &self,
        batches: &[Arc<EventBatch>],
        next: Revision,
        views: &dyn ViewSource,
    ) -> Result<HistoryChunk, KvError> {
        let is_match = |event: &&Event| {
            event.kv.mod_revision >= next && self.spec.range.contains(&event.kv.key)
        };
        let mut events: Vec<Event> = batches
            .iter()
            .flat_map(|feed| feed.events.iter().filter(is_match).cloned())
            .collect();
        let mut upto = batches
            .last()
            .map_or(Revision::new(next.get() - 1), |feed| feed.revision);
        if self.spec.prev_kv && !events.is_empty() {
            upto = fill_prev_kvs(&*views.view(), &mut events)?.unwrap_or(upto);
        }
        Ok(HistoryChunk { events, upto })
    }

    /// Removes the event kinds that the client filtered out.
    fn filter(&self, events: WatchEvents) -> WatchEvents {
        let wanted = |kind| match kind {
            EventKind::Put => !self.spec.no_put,
            EventKind::Delete => !self.spec.no_delete,
        };
        // Mutant M51: the watch's filters are ignored.
        mutant!(
            "M51",
            if self.spec.no_put || self.spec.no_delete {
                events.filter_kinds(wanted)
            } else {
                events
            },
            events
        )
    }
}
