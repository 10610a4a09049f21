//! [`Ledger`]: who holds how much memory, and who gets more.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};

use kontiki_base::limits::{MAX_WORK_BYTES, MIN_MEMORY_SHARE_BYTES};
use slab::Slab;

/// The sizes of a budget's pools, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Shared by all connections and streams.
    pub open: usize,
    /// Shared by all work and output.
    pub work: usize,
    /// The size of the overflow, and so the most that one request can get.
    pub request: usize,
    /// How much memory the process has left. The overflow grants no more than that.
    pub free: usize,
}

impl Limits {
    /// Returns the limits for a process that may use this much memory.
    pub fn for_process(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        Self {
            open: bytes / 4,
            work: (bytes / 8).min(MAX_WORK_BYTES),
            request: bytes / 4,
            free: bytes,
        }
    }
}

/// Whose share an account takes from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// Identifies the holder within its class.
    pub name: Arc<str>,
    /// Which limits apply.
    pub class: Class,
}

/// How far the server trusts a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// All limits apply.
    Tenant,
    /// Nodes and other components. Their connections grow with the cluster, and so do not reduce
    /// anybody else's share.
    System,
    /// Is slowed down like the others, but can always connect. One request can get twice as much,
    /// so that controllers can update the largest object that a tenant can create.
    Administrator,
}

/// What work memory is wanted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// A body. The client decides when it arrives, so it must not occupy the overflow.
    Body,
    /// Work that is refused if it needs more than a request can get.
    Exact,
    /// Work of which only an upper bound is known, or that must remain possible. It gets as much as
    /// a request can.
    AtMost,
}

/// Why a request gets no memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request can succeed later.
    #[error(
        "the server has no memory for this request now: send fewer requests at a time, and read or \
         close open responses"
    )]
    Busy,
    /// The request can never succeed on this server.
    #[error(
        "the request needs more than {} MiB of memory, which is the most that this server gives to \
         one request: split it, read in pages, make its objects smaller, or give the servers \
         more memory",
        .0 >> 20
    )]
    TooLarge(usize),
}

/// Reserved memory in bytes. The [module](super) explains the kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Connections and streams.
    pub open: usize,
    /// Bodies and decoded objects.
    pub work: usize,
    /// Responses that clients have not read.
    pub output: usize,
}

impl Usage {
    /// Returns the sum of all kinds.
    pub const fn total(self) -> usize {
        self.open + self.work + self.output
    }

    fn replace(&mut self, old: Self, new: Self) {
        self.open = self.open - old.open + new.open;
        self.work = self.work - old.work + new.work;
        self.output = self.output - old.output + new.output;
    }
}

/// The total of a pool that holders share.
#[derive(Debug, Default)]
struct Pool {
    used: usize,
    /// The number of holders with more than the minimum share.
    large_holders: usize,
}

fn is_large(held: usize) -> usize {
    usize::from(held > MIN_MEMORY_SHARE_BYTES)
}

impl Pool {
    fn replace(&mut self, old: usize, new: usize) {
        self.used = self.used - old + new;
        self.large_holders = self.large_holders - is_large(old) + is_large(new);
    }

    /// Returns the share of a holder that has `held` in this pool: half of what the others leave,
    /// or else an equal part with one part to spare. Those who came first cannot lock it out.
    fn share(&self, limit: usize, held: usize) -> usize {
        let half_of_rest = limit.saturating_sub(self.used - held) / 2;
        let equal_part = limit / (self.large_holders - is_large(held) + 2);
        half_of_rest.max(equal_part).max(MIN_MEMORY_SHARE_BYTES)
    }
}

#[derive(Debug)]
struct HolderState {
    holder: Holder,
    accounts: usize,
    /// Without the work in the overflow.
    usage: Usage,
    /// When the holder last got the overflow.
    last_turn: u64,
    /// The one account that may exceed the share, by at most another share.
    exceeding: Option<usize>,
}

impl HolderState {
    fn in_open_pool(&self) -> usize {
        match self.holder.class {
            Class::Tenant => self.usage.open,
            Class::System | Class::Administrator => 0,
        }
    }

    const fn in_work_pool(&self) -> usize {
        self.usage.work + self.usage.output
    }
}

#[derive(Debug)]
struct AccountState {
    holder: usize,
    usage: Usage,
    is_waiting: bool,
    /// Work up to this size is paid for from the pool of connections.
    prepaid: usize,
}

/// The wish of an account to have this much work memory in all.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) account: usize,
    pub(super) bytes: usize,
    pub(super) demand: Demand,
}

#[derive(Clone, Copy, Debug)]
struct Overflow {
    account: usize,
    /// [`Limits::free`] when the account got the overflow.
    free: usize,
}

#[derive(Debug)]
pub(super) struct Ledger {
    limits: Limits,
    accounts: Slab<AccountState>,
    /// Only holders that have an account.
    holders: Slab<HolderState>,
    holder_ids: BTreeMap<Holder, usize>,
    open_pool: Pool,
    work_pool: Pool,
    overflow: Option<Overflow>,
    turns: u64,
    /// Oldest first, and at most one for each account.
    waiting: Vec<(Claim, Waker)>,
    /// To be woken after the ledger is unlocked.
    pub(super) to_wake: Vec<Waker>,
    pub(super) usage: Usage,
    pub(super) peak: usize,
}

impl Ledger {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            accounts: Slab::new(),
            holders: Slab::new(),
            holder_ids: BTreeMap::new(),
            open_pool: Pool::default(),
            work_pool: Pool::default(),
            overflow: None,
            turns: 0,
            waiting: Vec::new(),
            to_wake: Vec::new(),
            usage: Usage::default(),
            peak: 0,
        }
    }

    pub(super) const fn limits(&self) -> Limits {
        self.limits
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
        self.serve_waiting();
    }

    pub(super) fn open(&mut self, holder: &Holder) -> usize {
        let holder = self.join(holder);
        self.accounts.insert(AccountState {
            holder,
            usage: Usage::default(),
            is_waiting: false,
            prepaid: 0,
        })
    }

    pub(super) fn close(&mut self, account: usize) {
        self.update(account, |usage| *usage = Usage::default());
        self.release_work(account, 0);
        let holder = self.accounts.remove(account).holder;
        self.leave(holder);
    }

    /// Moves an account, with what it holds, to another holder.
    pub(super) fn set_holder(&mut self, account: usize, holder: &Holder) {
        let held = self.accounts[account].usage;
        self.update(account, |usage| *usage = Usage::default());
        self.stop_exceeding(account);
        let new = self.join(holder);
        let old = std::mem::replace(&mut self.accounts[account].holder, new);
        self.leave(old);
        self.update(account, |usage| *usage = held);
    }

    fn join(&mut self, holder: &Holder) -> usize {
        let id = *self.holder_ids.entry(holder.clone()).or_insert_with(|| {
            self.holders.insert(HolderState {
                holder: holder.clone(),
                accounts: 0,
                usage: Usage::default(),
                last_turn: 0,
                exceeding: None,
            })
        });
        self.holders[id].accounts += 1;
        id
    }

    fn leave(&mut self, id: usize) {
        self.holders[id].accounts -= 1;
        if self.holders[id].accounts == 0 {
            self.holder_ids.remove(&self.holders.remove(id).holder);
        }
    }

    fn holder_of(&self, account: usize) -> &HolderState {
        &self.holders[self.accounts[account].holder]
    }

    pub(super) fn is_administrator(&self, account: usize) -> bool {
        self.holder_of(account).holder.class == Class::Administrator
    }

    pub(super) fn usage_of(&self, account: usize) -> Usage {
        self.accounts[account].usage
    }

    fn overflow_of(&self, account: usize) -> Option<Overflow> {
        self.overflow.filter(|overflow| overflow.account == account)
    }

    /// Changes an account's usage, without any check, and all sums that include it.
    pub(super) fn update(&mut self, account: usize, change: impl FnOnce(&mut Usage)) {
        let mut old = self.accounts[account].usage;
        change(&mut self.accounts[account].usage);
        let mut new = self.accounts[account].usage;
        self.usage.replace(old, new);
        self.peak = self.peak.max(self.usage.total());
        if self.overflow_of(account).is_some() {
            old.work = 0;
            new.work = 0;
        }
        let holder = &mut self.holders[self.accounts[account].holder];
        let old_open = holder.in_open_pool();
        let old_work = holder.in_work_pool();
        holder.usage.replace(old, new);
        self.open_pool.replace(old_open, holder.in_open_pool());
        self.work_pool.replace(old_work, holder.in_work_pool());
    }

    fn open_share(&self, holder: &HolderState) -> usize {
        self.open_pool
            .share(self.limits.open, holder.in_open_pool())
    }

    /// With `leave_spare`, an eighth of the share remains for short requests.
    pub(super) fn try_keep(
        &mut self,
        account: usize,
        bytes: usize,
        leave_spare: bool,
    ) -> Result<(), Refusal> {
        let holder = self.holder_of(account);
        let share = self.open_share(holder);
        let spare = if leave_spare { share / 8 } else { 0 };
        if holder.usage.open + bytes + spare > share && !self.is_administrator(account) {
            return Err(Refusal::Busy);
        }
        self.update(account, |usage| usage.open += bytes);
        Ok(())
    }

    fn work_share(&self, holder: &HolderState) -> usize {
        self.work_pool
            .share(self.limits.work, holder.in_work_pool())
    }

    pub(super) fn is_output_within_share(&self, account: usize) -> bool {
        let holder = self.holder_of(account);
        holder.usage.output <= self.work_share(holder)
    }

    fn fits_share(&self, claim: Claim) -> bool {
        let holder = self.holder_of(claim.account);
        let share = self.work_share(holder);
        if claim.demand == Demand::Body {
            // Bodies leave half for the work on them. Their own size does not count, because it can
            // exceed a small share.
            return holder.in_work_pool() <= share / 2;
        }
        let added = claim
            .bytes
            .saturating_sub(self.usage_of(claim.account).work);
        holder.in_work_pool() + added <= share
    }

    /// Unread responses must not pile up beyond the share, one after another.
    fn may_leave_share(&self, claim: Claim) -> bool {
        let holder = self.holder_of(claim.account);
        let other_output = holder.usage.output - self.usage_of(claim.account).output;
        claim.demand != Demand::Body && other_output <= self.work_share(holder)
    }

    fn try_exceed(&mut self, claim: Claim) -> bool {
        let holder = self.holder_of(claim.account);
        let is_allowed = holder
            .exceeding
            .is_none_or(|account| account == claim.account)
            && claim.bytes <= self.work_share(holder)
            && self.may_leave_share(claim);
        if is_allowed {
            self.holders[self.accounts[claim.account].holder].exceeding = Some(claim.account);
        }
        is_allowed
    }

    fn stop_exceeding(&mut self, account: usize) {
        let holder = &mut self.holders[self.accounts[account].holder];
        holder.exceeding.take_if(|exceeding| *exceeding == account);
    }

    /// A small request, such as the renewal of a Lease, need not wait for its holder's large ones.
    fn try_prepay(&mut self, claim: Claim) -> bool {
        let holder = self.holder_of(claim.account);
        let added = claim
            .bytes
            .saturating_sub(self.accounts[claim.account].prepaid);
        let is_allowed = claim.bytes <= MIN_MEMORY_SHARE_BYTES
            && (added == 0 || holder.usage.open + added <= self.open_share(holder) / 4 * 3);
        if is_allowed {
            self.accounts[claim.account].prepaid += added;
            self.update(claim.account, |usage| usage.open += added);
        }
        is_allowed
    }

    /// Returns whether a claim can be granted without the overflow.
    fn try_admit(&mut self, claim: Claim) -> bool {
        self.fits_share(claim) || self.try_prepay(claim) || self.try_exceed(claim)
    }

    fn may_overflow(&self, claim: Claim) -> bool {
        self.overflow.is_none()
            && claim.bytes > self.work_share(self.holder_of(claim.account))
            && self.may_leave_share(claim)
            && (claim.bytes <= self.limits.free || self.is_administrator(claim.account))
    }

    fn enter_overflow(&mut self, account: usize) {
        self.update(account, |usage| usage.work = 0);
        let free = self.limits.free;
        self.overflow = Some(Overflow { account, free });
        self.turns += 1;
        self.holders[self.accounts[account].holder].last_turn = self.turns;
    }

    fn grant(&mut self, claim: Claim) {
        self.update(claim.account, |usage| {
            usage.work = usage.work.max(claim.bytes)
        });
    }

    /// Grants a claim now, or else queues it if there is a `waker`.
    pub(super) fn poll_claim(
        &mut self,
        mut claim: Claim,
        waker: Option<&Waker>,
    ) -> Poll<Result<(), Refusal>> {
        let account = claim.account;
        let is_limited = !self.is_administrator(account);
        let limit = self.limits.request * if is_limited { 1 } else { 2 };
        // A response that has been admitted must be able to end, but not to grow without limit.
        let needed = if claim.demand == Demand::Exact {
            claim.bytes
        } else {
            0
        };
        if needed + self.usage_of(account).output > limit {
            return Poll::Ready(Err(Refusal::TooLarge(limit)));
        }
        claim.bytes = claim.bytes.min(limit);
        if claim.bytes <= self.usage_of(account).work {
            return Poll::Ready(Ok(()));
        }
        match self.overflow_of(account) {
            Some(overflow) if claim.bytes > overflow.free && is_limited => {
                return Poll::Ready(Err(Refusal::Busy));
            }
            Some(_) => {}
            None if self.try_admit(claim) => {}
            None if self.may_overflow(claim) => self.enter_overflow(account),
            None if waker.is_none() && !is_limited => {}
            None => {
                waker
                    .into_iter()
                    .for_each(|waker| self.enqueue(claim, waker));
                return Poll::Pending;
            }
        }
        self.dequeue(account);
        self.grant(claim);
        Poll::Ready(Ok(()))
    }

    fn position(&self, account: usize) -> Option<usize> {
        if !self.accounts[account].is_waiting {
            return None;
        }
        self.waiting
            .iter()
            .position(|(claim, _)| claim.account == account)
    }

    fn enqueue(&mut self, claim: Claim, waker: &Waker) {
        match self.position(claim.account) {
            Some(position) => self.waiting[position] = (claim, waker.clone()),
            None => self.waiting.push((claim, waker.clone())),
        }
        self.accounts[claim.account].is_waiting = true;
    }

    /// Withdraws an account's claim, and wakes whoever made it.
    pub(super) fn dequeue(&mut self, account: usize) {
        if let Some(position) = self.position(account) {
            self.to_wake.push(self.waiting.remove(position).1);
            self.accounts[account].is_waiting = false;
        }
    }

    /// Releases an account's work memory above `bytes`, and withdraws its claim.
    pub(super) fn release_work(&mut self, account: usize, bytes: usize) {
        self.dequeue(account);
        let rest = self.usage_of(account).work.min(bytes);
        if self.overflow_of(account).is_some() && rest <= MIN_MEMORY_SHARE_BYTES {
            self.update(account, |usage| usage.work = 0);
            self.overflow = None;
        }
        if rest <= MIN_MEMORY_SHARE_BYTES {
            self.stop_exceeding(account);
        }
        self.update(account, |usage| usage.work = rest);
        self.serve_waiting();
    }

    /// Grants the claims that fit their shares, and gives a free overflow to the holder whose turn
    /// it is.
    pub(super) fn serve_waiting(&mut self) {
        let mut position = 0;
        while let Some((claim, _)) = self.waiting.get(position) {
            let claim = *claim;
            if self.try_admit(claim) {
                self.grant(claim);
                self.dequeue(claim.account);
            } else {
                position += 1;
            }
        }
        let claims = self.waiting.iter().map(|(claim, _)| *claim);
        let eligible = claims.filter(|claim| self.may_overflow(*claim));
        if let Some(claim) = eligible.min_by_key(|claim| self.holder_of(claim.account).last_turn) {
            self.enter_overflow(claim.account);
            self.grant(claim);
            self.dequeue(claim.account);
        }
    }
}

#[cfg(test)]
mod tests;
