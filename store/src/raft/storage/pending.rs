//! Tracks this member's in-flight proposals until it applies them or knows that they are lost.

use std::collections::BTreeMap;

use kontiki_base::check;
use kontiki_base::ids::{LogPos, MemberId, Term};
use kontiki_base::invariant::Invariant;
use kontiki_mvcc::Outcome;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::raft::types::Origin;

/// The reason why a proposal completed without an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalError {
    /// An entry of a later term was applied, so the proposal is not in the log and never will be.
    NeverApplied,
    /// A snapshot replaced the part of the log that could contain the proposal, so this member
    /// cannot know whether it was applied.
    Unknown,
}

type ResultSender = oneshot::Sender<Result<Vec<Outcome>, ProposalError>>;

struct Waiter {
    term: Term,
    sender: ResultSender,
}

#[derive(Default)]
struct PendingTable {
    seq: u64,
    waiters: BTreeMap<u64, Waiter>,
    /// The term of the last applied entry.
    applied_term: Term,
}

/// The in-flight proposals. The table has no limit of its own, because the proposer limits how many
/// it has in flight.
pub(crate) struct PendingProposals {
    member: MemberId,
    boot_id: u64,
    table: Mutex<PendingTable>,
}

impl PendingProposals {
    pub(crate) fn new(member: MemberId, boot_id: u64) -> Self {
        Self {
            member,
            boot_id,
            table: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingTable> {
        self.table.lock()
    }

    /// Registers a proposal that can only be appended in `term`.
    pub(crate) fn register(
        &self,
        term: Term,
    ) -> (
        Origin,
        oneshot::Receiver<Result<Vec<Outcome>, ProposalError>>,
    ) {
        let (sender, result) = oneshot::channel();
        let mut table = self.lock();
        table.seq += 1;
        let seq = table.seq;
        if table.applied_term > term {
            drop(sender.send(Err(ProposalError::NeverApplied)));
        } else {
            table.waiters.insert(seq, Waiter { term, sender });
        }
        (
            Origin {
                member: self.member,
                boot_id: self.boot_id,
                seq,
            },
            result,
        )
    }

    /// Removes a proposal whose caller no longer waits.
    pub(crate) fn unregister(&self, origin: Origin) {
        self.lock().waiters.remove(&origin.seq);
    }

    /// Returns whether a caller on this member waits for the proposal's outcome.
    pub(crate) fn has_waiter(&self, origin: Origin) -> bool {
        (origin.member, origin.boot_id) == (self.member, self.boot_id)
            && self.lock().waiters.contains_key(&origin.seq)
    }

    /// Completes the proposal of an applied entry, and fails all proposals of earlier terms.
    pub(crate) fn on_applied(&self, pos: LogPos, proposal: Option<(Origin, Vec<Outcome>)>) {
        let mut table = self.lock();
        if pos.term > table.applied_term {
            table.applied_term = pos.term;
            let expired: Vec<u64> = table
                .waiters
                .iter()
                .filter(|(_, w)| w.term < pos.term)
                .map(|(seq, _)| *seq)
                .collect();
            for seq in expired {
                if let Some(waiter) = table.waiters.remove(&seq) {
                    drop(waiter.sender.send(Err(ProposalError::NeverApplied)));
                }
            }
        }
        let Some((origin, outcomes)) = proposal else {
            return;
        };
        if (origin.member, origin.boot_id) == (self.member, self.boot_id)
            && let Some(waiter) = table.waiters.remove(&origin.seq)
        {
            check!(
                Invariant::ProposalInTerm,
                waiter.term == pos.term,
                "a proposal for term {} was applied at {pos:?}",
                waiter.term
            );
            drop(waiter.sender.send(Ok(outcomes)));
        }
    }

    /// Fails the proposals that a new state as of `pos` may contain.
    pub(crate) fn on_state_replaced(&self, pos: LogPos) {
        let mut table = self.lock();
        table.applied_term = table.applied_term.max(pos.term);
        let unknown: Vec<u64> = table
            .waiters
            .iter()
            .filter(|(_, w)| w.term <= pos.term)
            .map(|(seq, _)| *seq)
            .collect();
        for seq in unknown {
            if let Some(waiter) = table.waiters.remove(&seq) {
                drop(waiter.sender.send(Err(ProposalError::Unknown)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::ids::LogIndex;

    use super::*;

    fn pos(term: u64, index: u64) -> LogPos {
        LogPos {
            term: Term::new(term),
            index: LogIndex::new(index),
        }
    }

    #[test]
    fn proposal_completes_when_applied_or_when_its_term_ends() {
        let pending = PendingProposals::new(MemberId::new(1), 77);
        let (first, mut a) = pending.register(Term::new(2));
        let (_, mut b) = pending.register(Term::new(2));
        let other_boot = Origin {
            boot_id: 78,
            ..first
        };
        assert!(pending.has_waiter(first) && !pending.has_waiter(other_boot));
        pending.on_applied(pos(2, 5), Some((other_boot, vec![])));
        assert!(
            a.try_recv().is_err(),
            "the entry comes from a different run of this member"
        );
        pending.on_applied(pos(2, 6), Some((first, vec![])));
        assert_eq!(a.try_recv().unwrap(), Ok(vec![]));
        assert!(!pending.has_waiter(first), "the proposal has completed");
        pending.on_applied(pos(3, 7), None);
        assert_eq!(b.try_recv().unwrap(), Err(ProposalError::NeverApplied));
        let (_, mut c) = pending.register(Term::new(2));
        assert_eq!(
            c.try_recv().unwrap(),
            Err(ProposalError::NeverApplied),
            "the proposal's term has already ended"
        );
        let (_, mut d) = pending.register(Term::new(3));
        pending.on_state_replaced(pos(3, 9));
        assert_eq!(d.try_recv().unwrap(), Err(ProposalError::Unknown));
    }
}
