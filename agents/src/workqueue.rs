//! A work queue with deduplication, delays and per-key exponential backoff, like client-go's
//! `workqueue`.
//!
//! A key is queued at most once and is never processed by two workers at the same time. A key that
//! is added while it is being processed is processed again afterwards.
//!
//! All controllers share one queue and its workers, so keys wait in lanes that take turns. Each
//! controller has one lane for changes and one for resyncs. Thousands of keys in one lane then do
//! not delay the reaction to a failed node or to a new Deployment.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::invariant::{self, Invariant};
use kontiki_base::{check, limits};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use crate::component_metrics::{QueueMetrics, QueueSeries};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1000));

/// The value of `WorkQueue::waiting_since_ms` while no key is ready.
const NOT_WAITING: u64 = u64::MAX;

/// Why a key is queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Change,
    Resync,
}

/// A controller's name, and the reason of its keys.
type LaneId = (&'static str, Reason);

/// First-in, first-out queues that take turns.
struct Lanes<K> {
    /// Only lanes that have keys.
    keys: BTreeMap<LaneId, VecDeque<K>>,
    turns: VecDeque<LaneId>,
    len: usize,
    /// The number of keys in the lanes for changes.
    changes: usize,
}

impl<K> Lanes<K> {
    fn new() -> Self {
        Self {
            keys: BTreeMap::new(),
            turns: VecDeque::new(),
            len: 0,
            changes: 0,
        }
    }

    fn push(&mut self, lane: LaneId, key: K) {
        let keys = self.keys.entry(lane).or_default();
        if keys.is_empty() {
            self.turns.push_back(lane);
        }
        keys.push_back(key);
        self.len += 1;
        self.changes += usize::from(lane.1 == Reason::Change);
    }

    fn pop(&mut self, may_resync: bool) -> Option<(Reason, K)> {
        let is_allowed = |(_, reason): &LaneId| may_resync || *reason == Reason::Change;
        let position = self.turns.iter().position(is_allowed)?;
        let lane = self.turns.remove(position)?;
        let keys = self.keys.get_mut(&lane)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.keys.remove(&lane);
        } else {
            self.turns.push_back(lane);
        }
        self.len -= 1;
        self.changes -= usize::from(lane.1 == Reason::Change);
        Some((lane.1, key))
    }
}

#[derive(Default)]
struct KeyState {
    /// The kind of lane in which the key waits, if it is queued.
    queued: Option<Reason>,
    processing: bool,
    /// The key was added while it was being processed.
    dirty: bool,
    /// When the key was queued or, while it is being processed, taken.
    since: MonoTime,
}

/// The metrics of a queue, by the name under which each key is reported.
struct Observer {
    metrics: QueueMetrics,
    series: BTreeMap<&'static str, QueueSeries>,
}

impl Observer {
    fn series(&mut self, name: &'static str) -> &QueueSeries {
        self.series
            .entry(name)
            .or_insert_with(|| self.metrics.series(name))
    }
}

struct Inner<K> {
    /// A key that has moved from a resync lane to a change lane leaves a stale entry behind.
    ready: Lanes<K>,
    states: BTreeMap<K, KeyState>,
    delayed: BTreeSet<(MonoTime, K)>,
    deadlines: BTreeMap<K, MonoTime>,
    failures: BTreeMap<K, u32>,
    name_of: fn(&K) -> &'static str,
    observer: Option<Observer>,
}

impl<K> Default for Inner<K> {
    fn default() -> Self {
        Self {
            ready: Lanes::new(),
            states: BTreeMap::new(),
            delayed: BTreeSet::new(),
            deadlines: BTreeMap::new(),
            failures: BTreeMap::new(),
            name_of: |_| "",
            observer: None,
        }
    }
}

pub struct WorkQueue<K> {
    inner: Mutex<Inner<K>>,
    env: Arc<dyn Env>,
    /// Notified when a key becomes ready or an earlier deadline is set.
    wakeup: Notify,
    /// Notified when keys leave the queue.
    capacity_freed: Notify,
    /// Held by the one worker that may take the next resync key.
    resync_permit: Semaphore,
    /// Since when keys have been ready without a worker taking one, in monotonic milliseconds.
    waiting_since_ms: AtomicU64,
}

impl<K: Ord + Clone + std::fmt::Debug> WorkQueue<K> {
    pub fn new(env: Arc<dyn Env>) -> Self {
        Self {
            inner: Mutex::new(Inner::default()),
            env,
            wakeup: Notify::new(),
            capacity_freed: Notify::new(),
            resync_permit: Semaphore::new(1),
            waiting_since_ms: AtomicU64::new(NOT_WAITING),
        }
    }

    /// Groups the keys by the name that `name_of` returns. Each group has its own lanes and metrics.
    #[must_use]
    pub fn grouped_by(self, name_of: fn(&K) -> &'static str) -> Self {
        self.lock().name_of = name_of;
        self
    }

    #[must_use]
    pub fn with_metrics(self, metrics: QueueMetrics) -> Self {
        self.lock().observer = Some(Observer {
            metrics,
            series: BTreeMap::new(),
        });
        self
    }

    fn lock(&self) -> MutexGuard<'_, Inner<K>> {
        self.inner.lock()
    }

    /// Returns how long keys have been ready without a worker taking any. A long queue that moves
    /// is not stalled. Takes no lock.
    pub fn stalled_for(&self) -> Duration {
        let since = Duration::from_millis(self.waiting_since_ms.load(Ordering::Relaxed));
        self.env.now_mono().since(MonoTime(since))
    }

    /// Keeps [`Self::stalled_for`] current. Call it after every change of the ready keys.
    fn track_waiting(&self, inner: &Inner<K>, has_taken_key: bool) {
        let since = &self.waiting_since_ms;
        if inner.ready.len == 0 {
            since.store(NOT_WAITING, Ordering::Relaxed);
        } else if has_taken_key || since.load(Ordering::Relaxed) == NOT_WAITING {
            let now = u64::try_from(self.env.now_mono().0.as_millis());
            since.store(now.unwrap_or(NOT_WAITING), Ordering::Relaxed);
        }
    }

    /// Queues a key for processing.
    pub fn add(&self, key: K) {
        self.add_for(key, Reason::Change);
    }

    /// Queues a key that has not changed. Keys from [`Self::add`] do not wait behind it.
    pub fn add_resync(&self, key: K) {
        self.add_for(key, Reason::Resync);
    }

    fn add_for(&self, key: K, reason: Reason) {
        let mut inner = self.lock();
        inner.add(key, reason, self.env.now_mono());
        self.track_waiting(&inner, false);
        drop(inner);
        self.wakeup.notify_one();
    }

    /// Queues a key after `delay`. If the key already has an earlier deadline, that one is kept.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        let deadline = self.env.now_mono().plus(delay);
        let mut inner = self.lock();
        match inner.deadlines.get(&key).copied() {
            Some(old) if old <= deadline => return,
            Some(old) => {
                inner.delayed.remove(&(old, key.clone()));
            }
            None => {}
        }
        inner.deadlines.insert(key.clone(), deadline);
        inner.delayed.insert((deadline, key));
        drop(inner);
        self.wakeup.notify_one();
    }

    /// Requeues a failed key after a backoff that doubles with each failure, and returns that
    /// backoff.
    pub fn add_rate_limited(&self, key: K) -> Duration {
        let count = {
            let mut inner = self.lock();
            if let Some(series) = inner.series(&key) {
                series.retries.inc();
            }
            let count = inner.failures.entry(key.clone()).or_default();
            *count = count.saturating_add(1);
            *count
        };
        let backoff = BACKOFF.delay(count - 1);
        self.add_after(key, backoff);
        backoff
    }

    /// Returns whether a key is queued, being processed, backing off, or due within `delay`.
    pub(crate) fn is_expected(&self, key: &K, delay: Duration) -> bool {
        let inner = self.lock();
        let is_due = |at: &MonoTime| at.since(self.env.now_mono()) <= delay;
        inner.states.contains_key(key)
            || inner.failures.contains_key(key)
            || inner.deadlines.get(key).is_some_and(is_due)
    }

    /// Resets the backoff of a key after it has succeeded.
    pub fn forget(&self, key: &K) {
        self.lock().failures.remove(key);
    }

    /// Lets other tasks run, and returns whether the caller may take a resync key.
    ///
    /// A reconcile that finds nothing to do never awaits, and a resync has thousands of those. Only
    /// one starts each time that the runtime polls its sockets, so requests wait for at most one.
    async fn yield_to_other_tasks(&self) -> bool {
        let permit = self.resync_permit.try_acquire();
        tokio::task::yield_now().await;
        permit.is_ok()
    }

    /// Waits for the next key to process. The caller must call [`WorkQueue::done`] afterwards.
    pub async fn next(&self) -> K {
        loop {
            let may_resync = self.yield_to_other_tasks().await;
            let notified = self.wakeup.notified();
            let wait = {
                let mut inner = self.lock();
                let now = self.env.now_mono();
                inner.promote_due(now);
                inner.check_indexes();
                let taken = inner.take(now, may_resync);
                self.track_waiting(&inner, taken.is_some());
                if let Some(key) = taken {
                    let has_more = inner.ready.len > 0;
                    drop(inner);
                    if has_more {
                        self.wakeup.notify_one();
                    }
                    return key;
                }
                inner
                    .delayed
                    .first()
                    .map(|(deadline, _)| deadline.since(self.env.now_mono()))
            };
            match wait {
                None => notified.await,
                Some(wait) => tokio::select! {
                    () = notified => {}
                    () = self.env.sleep(wait.max(Duration::from_millis(1))) => {}
                },
            }
        }
    }

    /// Marks a key as processed, and requeues it if it was added in the meantime.
    pub fn done(&self, key: &K) {
        let mut inner = self.lock();
        let requeued = inner.done(key, self.env.now_mono());
        self.track_waiting(&inner, false);
        drop(inner);
        if requeued {
            self.wakeup.notify_one();
        }
        self.capacity_freed.notify_waiters();
    }

    /// Returns the number of ready and delayed keys.
    pub fn len(&self) -> usize {
        let inner = self.lock();
        inner.ready.len + inner.delayed.len()
    }

    /// Returns whether there are no ready or delayed keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Drops all ready and delayed keys, and resets all backoffs.
    pub fn clear(&self) {
        let mut inner = self.lock();
        inner.ready = Lanes::new();
        self.track_waiting(&inner, false);
        for series in inner
            .observer
            .iter()
            .flat_map(|observer| observer.series.values())
        {
            series.depth.set(0);
        }
        inner.delayed.clear();
        inner.deadlines.clear();
        inner.failures.clear();
        for state in inner.states.values_mut() {
            (state.queued, state.dirty) = (None, false);
        }
        inner.states.retain(|_, state| state.processing);
        drop(inner);
        self.capacity_freed.notify_waiters();
    }

    /// Clears the queue, including the keys that are being processed. All workers must have been
    /// stopped.
    pub fn reset(&self) {
        self.clear();
        self.lock().states.clear();
    }

    /// Returns whether [`limits::MAX_WORK_QUEUE_KEYS`] changed keys are waiting for a worker.
    ///
    /// Resyncs and delayed keys do not count, because holding back changes would not reduce them.
    /// There is at most one of each for an object and a controller.
    pub fn is_full(&self) -> bool {
        self.lock().ready.changes >= limits::MAX_WORK_QUEUE_KEYS
    }

    /// Completes when the queue is not full.
    pub async fn wait_for_capacity(&self) {
        loop {
            let notified = self.capacity_freed.notified();
            if !self.is_full() {
                return;
            }
            notified.await;
        }
    }
}

impl<K: Ord + Clone + std::fmt::Debug> Inner<K> {
    fn add(&mut self, key: K, reason: Reason, now: MonoTime) {
        let state = self.states.entry(key.clone()).or_default();
        if state.processing {
            state.dirty = true;
        } else if state.queued.is_none() {
            (state.queued, state.since) = (Some(reason), now);
            self.push(key, reason);
        } else if state.queued == Some(Reason::Resync) && reason == Reason::Change {
            state.queued = Some(reason);
            self.ready.push(((self.name_of)(&key), reason), key);
        }
    }

    fn series(&mut self, key: &K) -> Option<&QueueSeries> {
        Some(self.observer.as_mut()?.series((self.name_of)(key)))
    }

    fn push(&mut self, key: K, reason: Reason) {
        if let Some(series) = self.series(&key) {
            series.adds.inc();
            series.depth.inc();
        }
        self.ready.push(((self.name_of)(&key), reason), key);
    }

    /// Moves the delayed keys whose deadline has passed to the ready queue.
    fn promote_due(&mut self, now: MonoTime) {
        while let Some((deadline, _)) = self.delayed.first()
            && *deadline <= now
        {
            if let Some((_, key)) = self.delayed.pop_first() {
                self.deadlines.remove(&key);
                self.add(key, Reason::Change, now);
            }
        }
    }

    /// Checks that no key can wait forever.
    fn check_indexes(&self) {
        check!(
            Invariant::QueueIndexed,
            self.delayed.len() == self.deadlines.len(),
            "a delayed key does not have exactly one timer"
        );
        check!(
            Invariant::QueueIndexed,
            self.ready.turns.len() == self.ready.keys.len(),
            "a lane does not have exactly one turn"
        );
        if self.ready.len == 0 && invariant::is_auditing() {
            let lost = self.states.iter().find(|(_, state)| !state.processing);
            check!(
                Invariant::DirtyIsRerun,
                lost.is_none(),
                "key {:?} is queued, but in no lane",
                lost.map(|(key, _)| key)
            );
        }
    }

    fn take(&mut self, now: MonoTime, may_resync: bool) -> Option<K> {
        let is_current = |(reason, key): &(Reason, K)| {
            let state = self.states.get(key);
            state.is_some_and(|state| state.queued == Some(*reason))
        };
        let (_, key) = std::iter::from_fn(|| self.ready.pop(may_resync)).find(is_current)?;
        let state = self.states.entry(key.clone()).or_default();
        check!(
            Invariant::DirtyIsRerun,
            !state.processing,
            "key {key:?} was handed to two workers"
        );
        (state.queued, state.processing) = (None, true);
        let waited = now.since(std::mem::replace(&mut state.since, now));
        if let Some(series) = self.series(&key) {
            series.depth.dec();
            series.queue_duration.observe(waited.as_secs_f64());
        }
        Some(key)
    }

    fn done(&mut self, key: &K, now: MonoTime) -> bool {
        let Some(state) = self.states.get_mut(key) else {
            return false;
        };
        state.processing = false;
        if let Some(observer) = &mut self.observer {
            let series = observer.series((self.name_of)(key));
            series
                .work_duration
                .observe(now.since(state.since).as_secs_f64());
        }
        if std::mem::take(&mut state.dirty) {
            (state.queued, state.since) = (Some(Reason::Change), now);
            self.push(key.clone(), Reason::Change);
            return true;
        }
        if state.queued.is_none() {
            self.states.remove(key);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    fn new_queue() -> WorkQueue<u32> {
        WorkQueue::new(Arc::new(SystemEnv::new()))
    }

    async fn is_idle(queue: &WorkQueue<u32>) -> bool {
        tokio::time::timeout(Duration::from_millis(20), queue.next())
            .await
            .is_err()
    }

    #[tokio::test]
    async fn metrics_count_keys_under_their_names() {
        let metrics = QueueMetrics::default();
        let q = new_queue()
            .grouped_by(|key| if key % 2 == 0 { "even" } else { "odd" })
            .with_metrics(metrics.clone());
        let counts = |name| {
            let series = metrics.series(name);
            (series.adds.get(), series.depth.get())
        };
        [1, 1, 2, 3].into_iter().for_each(|key| q.add(key));
        assert_eq!([counts("odd"), counts("even")], [(2, 2), (1, 1)]);
        let key = q.next().await;
        q.add(key);
        assert_eq!(counts("odd"), (2, 1));
        q.done(&key);
        assert_eq!(counts("odd"), (3, 2));
        q.clear();
        assert_eq!([counts("odd"), counts("even")], [(3, 0), (1, 0)]);
    }

    async fn drain(queue: &WorkQueue<u32>) -> Vec<u32> {
        let mut keys = Vec::new();
        while let Ok(key) = tokio::time::timeout(Duration::from_millis(20), queue.next()).await {
            queue.done(&key);
            keys.push(key);
        }
        keys
    }

    #[tokio::test]
    async fn backlog_of_one_controller_does_not_delay_another() {
        let name_of = |key: &u32| if *key < 100 { "busy" } else { "other" };
        let q = new_queue().grouped_by(name_of);
        [1, 2, 3, 4, 100, 101]
            .into_iter()
            .for_each(|key| q.add(key));
        assert_eq!(drain(&q).await, [1, 100, 2, 101, 3, 4]);
    }

    #[tokio::test]
    async fn changed_keys_overtake_a_resync_and_run_once() {
        let q = new_queue();
        (1..=5).for_each(|key| q.add_resync(key));
        q.add(9);
        q.add(4);
        q.add_resync(9);
        assert_eq!(drain(&q).await, [1, 9, 2, 4, 3, 5]);
        assert!(q.is_empty());
    }

    #[tokio::test]
    async fn resync_does_not_starve_other_tasks() {
        let q = Arc::new(new_queue());
        (0..1_000).for_each(|key| q.add_resync(key));
        for _ in 0..8 {
            let q = q.clone();
            tokio::spawn(async move {
                loop {
                    q.done(&q.next().await);
                }
            });
        }
        let other_task = tokio::spawn(async move {
            let mut polls = 0;
            while !q.is_empty() {
                polls += 1;
                assert!(polls < 10_000, "the resync has stopped");
                tokio::task::yield_now().await;
            }
            polls
        });
        assert!(other_task.await.unwrap() >= 500);
    }

    #[tokio::test]
    async fn only_changed_keys_fill_the_queue() {
        let q = new_queue();
        let max = u32::try_from(limits::MAX_WORK_QUEUE_KEYS).unwrap();
        for key in 0..max {
            q.add_resync(key);
            q.add_after(key, Duration::from_secs(600));
        }
        assert!(!q.is_full());
        (0..max).for_each(|key| q.add(key));
        assert!(q.is_full());
        q.done(&q.next().await);
        q.wait_for_capacity().await;
    }

    #[tokio::test]
    async fn queue_deduplicates_keys_and_requeues_dirty_ones() {
        let q = new_queue();
        q.add(1);
        q.add(1);
        q.add(2);
        assert_eq!((q.next().await, q.next().await), (1, 2));
        // A key that is added twice during processing runs once more, and only after `done`.
        q.add(1);
        q.add(1);
        assert!(is_idle(&q).await);
        q.done(&1);
        assert_eq!(q.next().await, 1);
        q.done(&1);
        q.done(&2);
        assert!(is_idle(&q).await && q.is_empty() && q.lock().states.is_empty());
    }

    #[tokio::test]
    async fn queue_is_stalled_while_no_worker_takes_a_ready_key() {
        let q = new_queue();
        q.add_after(9, Duration::from_secs(600));
        assert_eq!(q.stalled_for(), Duration::ZERO);
        q.add(1);
        while q.stalled_for() < Duration::from_millis(20) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let since = || q.waiting_since_ms.load(Ordering::Relaxed);
        let first_ready = since();
        q.add(2);
        assert_eq!(since(), first_ready);
        q.next().await;
        assert!(since() > first_ready && since() != NOT_WAITING);
        q.next().await;
        assert_eq!(q.stalled_for(), Duration::ZERO);
    }

    #[tokio::test]
    async fn add_after_keeps_the_earliest_deadline() {
        let q = new_queue();
        q.add_after(1, Duration::from_secs(60));
        q.add_after(1, Duration::from_millis(10));
        q.add_after(1, Duration::from_secs(30));
        assert_eq!(q.len(), 1);
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(5), q.next()).await,
            Ok(1)
        );
    }

    #[tokio::test]
    async fn backoff_doubles_up_to_the_maximum() {
        let q = new_queue();
        let backoffs: Vec<u64> = (0..20)
            .map(|_| u64::try_from(q.add_rate_limited(7).as_millis()).unwrap())
            .collect();
        assert_eq!(backoffs[..4], [5, 10, 20, 40]);
        assert_eq!(backoffs[19], 1_000_000);
        q.forget(&7);
        assert_eq!(q.add_rate_limited(7), Duration::from_millis(5));
    }

    #[tokio::test]
    async fn concurrent_workers_never_share_or_lose_a_key() {
        let q = Arc::new(new_queue());
        let running = Arc::new(Mutex::new(BTreeSet::new()));
        let runs = Arc::new(Mutex::new(BTreeMap::<u32, u32>::new()));
        let workers: Vec<_> = (0..8)
            .map(|_| {
                let q = q.clone();
                let running = running.clone();
                let runs = runs.clone();
                tokio::spawn(async move {
                    loop {
                        let key = q.next().await;
                        assert!(
                            running.lock().insert(key),
                            "key {key} is processed by two workers"
                        );
                        tokio::task::yield_now().await;
                        *runs.lock().entry(key).or_default() += 1;
                        running.lock().remove(&key);
                        q.done(&key);
                    }
                })
            })
            .collect();
        for i in 0..2_000 {
            q.add(i % 50);
            if i % 7 == 0 {
                tokio::task::yield_now().await;
            }
        }
        tokio::time::timeout(Duration::from_secs(10), async {
            while !q.is_empty() || !q.lock().states.is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await
        .unwrap();
        assert_eq!(runs.lock().len(), 50);
        workers.iter().for_each(tokio::task::JoinHandle::abort);
    }
}
