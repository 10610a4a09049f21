//! [`Budget`] and [`Account`]: the shared handles to a ledger.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use kontiki_base::env::Env;
use kontiki_base::limits;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::ledger::{Claim, Demand, Holder, Ledger, Limits, Refusal, Usage};

/// What is kept for a stream must include this much for its messages. Less than that is not
/// recorded, so that ordinary watch events take no lock.
pub const SMALL_BYTES: usize = 16 << 10;

/// What the HTTP library needs to queue one frame.
const FRAME_OVERHEAD_BYTES: usize = 384;

/// The memory of a process whose limits nobody sets.
const DEFAULT_PROCESS_BYTES: u64 = 16 << 30;

/// The memory for all clients of a server. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    ledger: Ledger,
    accounts: BTreeMap<usize, Weak<Inner>>,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(Limits::for_process(DEFAULT_PROCESS_BYTES))
    }
}

impl Budget {
    /// Creates a budget without accounts.
    pub fn new(limits: Limits) -> Self {
        Self(Arc::new(Mutex::new(State {
            ledger: Ledger::new(limits),
            accounts: BTreeMap::new(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn with_ledger<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state.ledger);
        let to_wake = std::mem::take(&mut state.ledger.to_wake);
        drop(state);
        to_wake.into_iter().for_each(Waker::wake);
        result
    }

    /// Returns the current limits.
    pub fn limits(&self) -> Limits {
        self.lock().ledger.limits()
    }

    /// Changes the limits. What has been granted stays.
    pub fn set_limits(&self, limits: Limits) {
        self.with_ledger(|ledger| ledger.set_limits(limits));
    }

    /// Returns what all accounts hold.
    pub fn usage(&self) -> Usage {
        self.lock().ledger.usage
    }

    /// Returns the highest total usage since the last call.
    pub fn take_peak(&self) -> usize {
        self.with_ledger(|ledger| std::mem::replace(&mut ledger.peak, ledger.usage.total()))
    }

    /// Opens an account. Cancelling `connection` must close the connection that it sends on.
    pub fn open(&self, holder: &Holder, connection: Option<CancellationToken>) -> Account {
        let mut state = self.lock();
        let inner = Arc::new(Inner {
            budget: self.clone(),
            id: state.ledger.open(holder),
            connection,
            has_work: AtomicBool::new(false),
            unsent: AtomicUsize::new(0),
            recorded_unsent: AtomicUsize::new(0),
            sent_frames: AtomicUsize::new(0),
            stalled_at: AtomicUsize::new(usize::MAX),
            writer: AtomicWaker::new(),
        });
        state.accounts.insert(inner.id, Arc::downgrade(&inner));
        Account(inner)
    }

    /// Closes the connections on which a response has made no progress since the last call, and
    /// returns their number. Such a response can keep objects alive that have been replaced since.
    pub fn close_stalled(&self) -> usize {
        let state = self.lock();
        let limited = state
            .accounts
            .iter()
            .filter(|(id, _)| !state.ledger.is_administrator(**id));
        let accounts: Vec<_> = limited
            .filter_map(|(_, account)| account.upgrade())
            .collect();
        drop(state);
        let mut closed = 0;
        for account in accounts
            .iter()
            .filter(|account| account.unsent.load(Acquire) > 0)
        {
            let sent = account.sent_frames.load(Acquire);
            if account.stalled_at.swap(sent, AcqRel) == sent
                && let Some(connection) = account.connection.as_ref().filter(|c| !c.is_cancelled())
            {
                connection.cancel();
                closed += 1;
            }
        }
        closed
    }
}

/// The memory of one request or connection. All of it is released when the last clone, charge and
/// tracked frame is dropped.
#[derive(Clone, Debug)]
pub struct Account(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    budget: Budget,
    id: usize,
    connection: Option<CancellationToken>,
    /// Whether the account may have or want work memory.
    has_work: AtomicBool,
    /// The size of the tracked frames, and how much of that the ledger knows.
    unsent: AtomicUsize,
    recorded_unsent: AtomicUsize,
    sent_frames: AtomicUsize,
    /// `sent_frames` when [`Budget::close_stalled`] last found unsent frames.
    stalled_at: AtomicUsize,
    writer: AtomicWaker,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.budget.lock().accounts.remove(&self.id);
        self.budget.with_ledger(|ledger| ledger.close(self.id));
    }
}

impl Account {
    fn with_ledger<T>(&self, change: impl FnOnce(&mut Ledger, usize) -> T) -> T {
        self.0
            .budget
            .with_ledger(|ledger| change(ledger, self.0.id))
    }

    /// Moves the account, with what it holds, to another holder.
    pub fn set_holder(&self, holder: &Holder) {
        self.with_ledger(|ledger, id| ledger.set_holder(id, holder));
    }

    /// Adds the state of a connection or a stream, for as long as the account exists.
    ///
    /// # Errors
    /// Fails if that exceeds the holder's share.
    pub fn keep(&self, bytes: usize) -> Result<(), Refusal> {
        self.with_ledger(|ledger, id| ledger.try_keep(id, bytes, false))
    }

    /// Like [`Self::keep`], for a stream that can stay open for hours.
    ///
    /// # Errors
    /// Fails if that leaves too little of the share for short requests.
    pub fn keep_for_long(&self, bytes: usize) -> Result<(), Refusal> {
        self.with_ledger(|ledger, id| ledger.try_keep(id, bytes, true))
    }

    /// Like [`Self::keep`], until the charge is dropped.
    ///
    /// # Errors
    /// Fails if that exceeds the holder's share.
    pub fn keep_for_now(&self, bytes: usize) -> Result<Charge, Refusal> {
        self.keep(bytes)?;
        Ok(Charge {
            account: self.clone(),
            kind: |usage| &mut usage.open,
            bytes,
        })
    }

    /// Records data that is kept until the client has read a response.
    pub fn hold(&self, bytes: usize) -> Charge {
        let mut charge = Charge {
            account: self.clone(),
            kind: |usage| &mut usage.output,
            bytes: 0,
        };
        charge.resize(bytes);
        charge
    }

    /// Returns the account's work memory.
    pub fn work(&self) -> usize {
        if !self.0.has_work.load(Acquire) {
            return 0;
        }
        self.with_ledger(|ledger, id| ledger.usage_of(id).work)
    }

    fn poll_reserve(
        &self,
        bytes: usize,
        demand: Demand,
        waker: Option<&Waker>,
    ) -> Poll<Result<(), Refusal>> {
        self.0.has_work.store(true, Release);
        self.with_ledger(|ledger, account| {
            ledger.poll_claim(
                Claim {
                    account,
                    bytes,
                    demand,
                },
                waker,
            )
        })
    }

    /// Waits until the account has `bytes` of work memory in all.
    ///
    /// # Errors
    /// Fails if that takes too long, or if no request can get so much.
    pub async fn reserve(
        &self,
        env: &dyn Env,
        bytes: usize,
        demand: Demand,
    ) -> Result<(), Refusal> {
        let timeout = Duration::from_secs(limits::MEMORY_WAIT_TIMEOUT_SECS);
        tokio::select! {
            biased;
            result = poll_fn(|context| self.poll_reserve(bytes, demand, Some(context.waker()))) => result,
            () = async { env.sleep(timeout).await } => {
                self.with_ledger(Ledger::dequeue);
                Err(Refusal::Busy)
            }
        }
    }

    /// Like [`Self::reserve`], but does not wait. An administrator gets the memory regardless.
    ///
    /// # Errors
    /// Fails if the memory is not available now.
    pub fn try_reserve(&self, bytes: usize, demand: Demand) -> Result<(), Refusal> {
        match self.poll_reserve(bytes, demand, None) {
            Poll::Ready(result) => result,
            Poll::Pending => Err(Refusal::Busy),
        }
    }

    /// Releases the work memory above `bytes`. A pending [`Self::reserve`] leaves the queue until
    /// it is polled again, so that a stream that nobody polls is granted nothing.
    pub fn release_work(&self, bytes: usize) {
        if self.0.has_work.fetch_and(bytes > 0, AcqRel) {
            self.with_ledger(|ledger, id| ledger.release_work(id, bytes));
        }
    }

    /// Counts a frame of a response as output, until the HTTP library has sent and dropped it.
    pub fn track(&self, data: Bytes) -> Bytes {
        let frame = TrackedFrame {
            data,
            account: self.clone(),
        };
        let before = self.0.unsent.fetch_add(frame.bytes(), AcqRel);
        self.record_unsent(before, before + frame.bytes());
        Bytes::from_owner(frame)
    }

    fn record_unsent(&self, before: usize, after: usize) {
        if before / SMALL_BYTES == after / SMALL_BYTES {
            return;
        }
        self.with_ledger(|ledger, id| {
            let unsent = self.0.unsent.load(Acquire) / SMALL_BYTES * SMALL_BYTES;
            let recorded = self.0.recorded_unsent.swap(unsent, AcqRel);
            ledger.update(id, |usage| usage.output = usage.output - recorded + unsent);
            if unsent < recorded {
                ledger.serve_waiting();
            }
        });
        if after < before {
            self.0.writer.wake();
        }
    }

    /// Returns the number of tracked frames that have been sent.
    pub(super) fn sent_frames(&self) -> usize {
        self.0.sent_frames.load(Acquire)
    }

    /// Returns whether more output may be produced: this client keeps up, or its holder has memory
    /// to spare.
    pub fn is_writable(&self) -> bool {
        self.0.unsent.load(Acquire) < SMALL_BYTES
            || self.with_ledger(|ledger, id| {
                ledger.is_administrator(id) || ledger.is_output_within_share(id)
            })
    }

    /// Waits for [`Self::is_writable`].
    pub fn poll_writable(&self, context: &Context<'_>) -> Poll<()> {
        if !self.is_writable() {
            self.0.writer.register(context.waker());
            if !self.is_writable() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

struct TrackedFrame {
    data: Bytes,
    account: Account,
}

impl TrackedFrame {
    /// Its buffer has grown by doubling.
    fn bytes(&self) -> usize {
        2 * self.data.len() + FRAME_OVERHEAD_BYTES
    }
}

impl AsRef<[u8]> for TrackedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for TrackedFrame {
    fn drop(&mut self) {
        self.account.0.sent_frames.fetch_add(1, AcqRel);
        let before = self.account.0.unsent.fetch_sub(self.bytes(), AcqRel);
        self.account.record_unsent(before, before - self.bytes());
    }
}

/// Memory that an account holds until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    account: Account,
    kind: fn(&mut Usage) -> &mut usize,
    bytes: usize,
}

impl Charge {
    /// Changes the size, regardless of the holder's share.
    pub fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if old == bytes {
            return;
        }
        self.account.with_ledger(|ledger, id| {
            ledger.update(id, |usage| {
                let total = (self.kind)(usage);
                *total = *total - old + bytes;
            });
            ledger.serve_waiting();
        });
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::super::ledger::Class;
    use super::*;
    use crate::env::SystemEnv;

    fn open(budget: &Budget) -> (Account, CancellationToken) {
        let holder = Holder {
            name: "a".into(),
            class: Class::Tenant,
        };
        let connection = CancellationToken::new();
        (budget.open(&holder, Some(connection.clone())), connection)
    }

    #[tokio::test(start_paused = true)]
    async fn unread_frame_blocks_its_holder_until_it_is_sent() {
        let budget = Budget::new(Limits::for_process(32 << 20));
        let env = SystemEnv::new();
        let [(unread, _), (next, _)] = [open(&budget), open(&budget)];
        let frame = unread.track(vec![0; 3 << 20].into());
        assert!(!unread.is_writable() && next.is_writable());
        drop(unread);
        let reserve = || next.reserve(&env, 2 << 20, Demand::Exact);
        assert_eq!(reserve().await, Err(Refusal::Busy));
        assert_eq!(
            tokio::join!(biased; reserve(), async { drop(frame) }).0,
            Ok(())
        );
        drop(next);
        assert_eq!(budget.usage(), Usage::default());
    }

    #[test]
    fn only_connections_without_progress_are_closed() {
        let budget = Budget::default();
        let [stalled, slow, idle] = [(); 3].map(|()| open(&budget));
        let [_unsent, first, _second] =
            [&stalled, &slow, &slow].map(|(account, _)| account.track("a".into()));
        assert_eq!(budget.close_stalled(), 0);
        drop(first);
        assert_eq!(budget.close_stalled(), 1);
        let closed = [stalled, slow, idle].map(|(_, connection)| connection.is_cancelled());
        assert_eq!(closed, [true, false, false]);
    }
}
