//! An in-memory [`Kv`] for tests of the layers above the store.
//!
//! It runs the real state machine without Raft, a disk or an async runtime, so its semantics cannot
//! drift from those of the real store.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kontiki_base::ids::{LeaseId, LogIndex, LogPos, Revision, Term};
use kontiki_base::kv::{
    Event, Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchMsg, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, limits};
use parking_lot::{Mutex, MutexGuard};

use crate::apply::apply;
use crate::command::{Command, Outcome, Reply};
use crate::compact::{SweepCache, obsolete_records, sweep};
use crate::read::history::{history, read_prev_kv};
use crate::read::range::range;
use crate::storage::state::{self, ReadError, Revisions};
use crate::storage::view::{Batch, MemView, ViewError};

/// The maximum number of events that a watch reads at a time.
const MAX_EVENTS_PER_MESSAGE: usize = 256;

/// The budget of one sweep call.
const SWEEP_BUDGET: usize = 1_000;

/// An in-memory store. Clones share the same state.
///
/// The store is the leader in term 1 until [`LocalKv::set_leadership`] changes that. It has no
/// clock, so leases end only when they are revoked.
#[derive(Clone, Debug, Default)]
pub struct LocalKv {
    shared: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    view: MemView,
    log_pos: LogPos,
    is_leader: bool,
    closed: bool,
    last_id: u64,
    /// Active watches by ID, each with its waker if it is waiting.
    watches: BTreeMap<u64, Option<Waker>>,
    /// Tasks that are waiting for a change of term or leadership.
    status_waiters: BTreeMap<u64, Waker>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            view: MemView::new(),
            log_pos: LogPos {
                term: Term(1),
                index: LogIndex::ZERO,
            },
            is_leader: true,
            closed: false,
            last_id: 0,
            watches: BTreeMap::new(),
            status_waiters: BTreeMap::new(),
        }
    }
}

impl LocalKv {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies a command in the current term. A compaction also removes the compacted records
    /// immediately.
    ///
    /// # Errors
    /// Returns [`KvError::Stopped`] after [`LocalKv::close`]. The command's own error is in the
    /// outcome.
    pub fn apply(&self, command: &Command) -> Result<Outcome, KvError> {
        let (outcome, wakers) = {
            let mut state = self.lock_if_open()?;
            let outcome = state.apply(command).map_err(view_error_to_kv)?;
            let changed = !outcome.events.is_empty() || matches!(outcome.reply, Ok(Reply::Compact));
            (
                outcome,
                if changed {
                    state.take_watch_wakers()
                } else {
                    Vec::new()
                },
            )
        };
        wakers.into_iter().for_each(Waker::wake);
        Ok(outcome)
    }

    /// Returns the current and compact revisions.
    pub fn revisions(&self) -> Revisions {
        state::current_revisions(&self.lock().view).expect("in-memory reads cannot fail")
    }

    /// Changes the term and leadership, to test the fencing of writers from an earlier term.
    pub fn set_leadership(&self, term: Term, is_leader: bool) {
        let waiters = {
            let mut state = self.lock();
            state.log_pos.term = term;
            state.is_leader = is_leader;
            std::mem::take(&mut state.status_waiters)
        };
        waiters.into_values().for_each(Waker::wake);
    }

    /// Shuts the store down. Watches end, and requests fail with [`KvError::Stopped`].
    pub fn close(&self) {
        let wakers = {
            let mut state = self.lock();
            state.closed = true;
            state.take_watch_wakers()
        };
        wakers.into_iter().for_each(Waker::wake);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.lock()
    }

    fn lock_if_open(&self) -> Result<MutexGuard<'_, State>, KvError> {
        let state = self.lock();
        if state.closed {
            Err(KvError::Stopped)
        } else {
            Ok(state)
        }
    }

    fn execute(&self, command: &Command) -> Result<Reply, KvError> {
        self.apply(command)?.reply
    }

    fn start_watch(&self, req: WatchReq) -> Result<Box<dyn WatchStream>, KvError> {
        let mut state = self.lock_if_open()?;
        if state.watches.len() >= limits::MAX_WATCHES_PER_STREAM {
            return Err(KvError::TooManyRequests);
        }
        let revision = state::current_revisions(&state.view)
            .map_err(view_error_to_kv)?
            .revision;
        let id = state.allocate_id();
        state.watches.insert(id, None);
        let next = if req.from == Revision::ZERO {
            revision.next()
        } else {
            req.from
        };
        Ok(Box::new(LocalWatch {
            kv: self.clone(),
            id,
            req,
            next_revision: next,
            stage: Stage::Create { revision },
        }))
    }
}

impl State {
    fn apply(&mut self, command: &Command) -> Result<Outcome, ViewError> {
        self.log_pos.index = self.log_pos.index.next();
        let mut batch = Batch::default();
        let outcome = apply(&self.view, self.log_pos, command, &mut batch)?;
        self.view.commit(batch);
        if outcome.reply == Ok(Reply::Compact) {
            self.sweep()?;
        }
        Ok(outcome)
    }

    fn sweep(&mut self) -> Result<(), ViewError> {
        let mut cache = SweepCache::default();
        loop {
            let mut batch = Batch::default();
            let done = sweep(&self.view, &mut cache, SWEEP_BUDGET, &mut batch)?.done;
            self.view.commit(batch);
            if done {
                let compact = state::compact_revision(&self.view)?;
                self.view.commit(obsolete_records(&self.view, compact)?);
                return Ok(());
            }
        }
    }

    fn take_watch_wakers(&mut self) -> Vec<Waker> {
        self.watches.values_mut().filter_map(Option::take).collect()
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn status(&self) -> KvStatus {
        let revision = state::current_revisions(&self.view)
            .expect("in-memory reads cannot fail")
            .revision;
        KvStatus {
            term: self.log_pos.term,
            is_leader: self.is_leader,
            has_leader: true,
            revision,
        }
    }
}

fn view_error_to_kv(error: ViewError) -> KvError {
    ReadError::View(error).into()
}

/// Returns a future that runs `work` when it is first polled.
fn lazy_future<'a, T: 'a>(work: impl FnOnce() -> T + Send + 'a) -> BoxFuture<'a, T> {
    let mut work = Some(work);
    Box::pin(poll_fn(move |_| {
        Poll::Ready((work
            .take()
            .expect("the future is not polled after completion"))(
        ))
    }))
}

impl Kv for LocalKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        lazy_future(move || Ok(range(&self.lock_if_open()?.view, &req)?))
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        lazy_future(move || match self.execute(&Command::Txn { txn, fence })? {
            Reply::Txn(res) => Ok(res),
            other => Err(KvError::Internal(format!(
                "unexpected reply to a transaction: {other:?}"
            ))),
        })
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        lazy_future(move || {
            let id = LeaseId::new(i64::try_from(self.lock().allocate_id()).unwrap_or(i64::MAX));
            self.execute(&Command::LeaseGrant { id, ttl: seconds })
                .map(|_| id)
        })
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        lazy_future(move || self.start_watch(req))
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        lazy_future(move || self.execute(&Command::Compact { revision }).map(|_| ()))
    }

    fn status(&self) -> KvStatus {
        self.lock().status()
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        let mut waiter = StatusWaiter { kv: self, id: None };
        Box::pin(poll_fn(move |cx| waiter.poll(&seen, cx)))
    }
}

/// Waits for a change of term or leadership, and unregisters its waker when dropped.
struct StatusWaiter<'a> {
    kv: &'a LocalKv,
    id: Option<u64>,
}

impl StatusWaiter<'_> {
    fn poll(&mut self, seen: &KvStatus, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.kv.lock();
        let status = state.status();
        if (status.term, status.is_leader, status.has_leader)
            != (seen.term, seen.is_leader, seen.has_leader)
        {
            return Poll::Ready(());
        }
        let id = *self.id.get_or_insert_with(|| state.allocate_id());
        state.status_waiters.insert(id, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for StatusWaiter<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.kv.lock().status_waiters.remove(&id);
        }
    }
}

/// A watch, implemented as a cursor into history. Because it always reads from history, it cannot
/// miss, repeat or split a revision.
struct LocalWatch {
    kv: LocalKv,
    id: u64,
    req: WatchReq,
    /// The first revision that has not been delivered.
    next_revision: Revision,
    stage: Stage,
}

enum Stage {
    Create { revision: Revision },
    Running,
    Ended,
}

impl LocalWatch {
    fn poll(&mut self, cx: &Context<'_>) -> Poll<Option<Result<WatchMsg, KvError>>> {
        let kv = self.kv.clone();
        let mut state = kv.lock();
        if state.closed {
            self.stage = Stage::Ended;
        }
        match self.stage {
            Stage::Create { revision } => {
                self.stage = Stage::Running;
                Poll::Ready(Some(Ok(WatchMsg::Created { revision })))
            }
            Stage::Running => match self.advance(&state.view) {
                Ok(Some(message)) => Poll::Ready(Some(Ok(message))),
                Ok(None) => {
                    state.watches.insert(self.id, Some(cx.waker().clone()));
                    Poll::Pending
                }
                Err(error) => {
                    self.stage = Stage::Ended;
                    Poll::Ready(Some(Err(error.into())))
                }
            },
            Stage::Ended => Poll::Ready(None),
        }
    }

    /// Returns the next message, or `None` if the watch has caught up with the store.
    fn advance(&mut self, view: &MemView) -> Result<Option<WatchMsg>, ReadError> {
        let (mut events, next) = history(
            view,
            &self.req.range,
            self.next_revision,
            MAX_EVENTS_PER_MESSAGE,
        )?;
        if next == self.next_revision {
            return Ok(None);
        }
        if self.req.prev_kv {
            fill_prev(view, &mut events)?;
        }
        self.next_revision = next;
        let revision = Revision(next.get() - 1);
        Ok(Some(if events.is_empty() {
            WatchMsg::Progress { revision }
        } else {
            WatchMsg::Events {
                revision,
                events: events.into(),
            }
        }))
    }
}

fn fill_prev(view: &MemView, events: &mut [Event]) -> Result<(), ViewError> {
    for event in events {
        event.prev = read_prev_kv(view, &event.kv.key, event.kv.mod_revision)?;
    }
    Ok(())
}

impl WatchStream for LocalWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        Box::pin(poll_fn(move |cx| self.poll(cx)))
    }
}

impl Drop for LocalWatch {
    fn drop(&mut self) {
        self.kv.lock().watches.remove(&self.id);
    }
}
