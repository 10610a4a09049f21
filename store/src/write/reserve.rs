//! Decides which writes may use the disk reserve while NOSPACE alarms stop all others.
//!
//! An API server that deletes an object also records who did it, and the idempotency key of the
//! request. Those are puts, which `apply` rejects during an alarm. The proposer therefore clears
//! the alarms before such a command and raises them again after it, all in one Raft entry. No other
//! write can come between, and members of every version apply that entry in the same way.

use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_base::kv::Op;
use kontiki_mvcc::{Command, alarm};

/// The most that a transaction may put in addition to its deletes.
const MAX_PUT_BYTES_WITH_DELETE: u64 = 8 << 10;

/// Bookkeeping may use the disk reserve divided by this. The rest is for deletes and compaction.
const BOOKKEEPING_DIVISOR: u64 = 8;

pub(super) struct Reserve {
    /// See `StoreConfig::bookkeeping_prefix`.
    bookkeeping_prefix: Option<&'static str>,
    max_bytes: u64,
    /// The bytes admitted since the store became full.
    used_bytes: AtomicU64,
}

impl Reserve {
    pub(super) const fn new(bookkeeping_prefix: Option<&'static str>, reserve_bytes: u64) -> Self {
        Self {
            bookkeeping_prefix,
            max_bytes: reserve_bytes / BOOKKEEPING_DIVISOR,
            used_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn is_eligible(&self, command: &Command) -> bool {
        self.cost(command).is_some()
    }

    /// Returns the bytes to charge for a command, or `None` if it is not eligible. Deletes are
    /// free, so that bookkeeping cannot crowd them out.
    pub(super) fn cost(&self, command: &Command) -> Option<u64> {
        let prefix = self.bookkeeping_prefix?.as_bytes();
        let txn = match command {
            Command::LeaseGrant { .. } => return Some(0),
            Command::Txn { txn, .. } => txn,
            _ => return None,
        };
        let cost = alarm::quota_cost(command);
        let has_delete = txn.success.iter().any(|op| matches!(op, Op::Delete(_)));
        if has_delete && cost <= MAX_PUT_BYTES_WITH_DELETE {
            return Some(0);
        }
        let is_bookkeeping = |op: &Op| match op {
            Op::Put(put) => put.key.starts_with(prefix),
            Op::Range(_) | Op::Delete(_) => true,
            Op::Txn(_) => false,
        };
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.all(is_bookkeeping).then_some(cost)
    }

    /// Charges a command against the reserve. Returns false if it is not eligible or does not fit.
    pub(super) fn charge(&self, command: &Command) -> bool {
        self.cost(command).is_some_and(|cost| {
            let add = |used: u64| Some(used + cost).filter(|used| *used <= self.max_bytes);
            let used = &self.used_bytes;
            used.fetch_update(Ordering::AcqRel, Ordering::Acquire, add)
                .is_ok()
        })
    }

    pub(super) fn reset(&self) {
        self.used_bytes.store(0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::key::KeyRange;
    use kontiki_base::kv::{DeleteReq, PutReq, Txn};

    use super::*;

    fn txn(key: &'static str, bytes: usize, with_delete: bool) -> Command {
        let put = Op::Put(PutReq {
            key: key.into(),
            value: vec![0; bytes].into(),
            ..PutReq::default()
        });
        let delete = with_delete.then(|| {
            Op::Delete(DeleteReq {
                range: KeyRange::single("/object"),
                prev_kv: false,
            })
        });
        Command::Txn {
            txn: Txn {
                success: delete.into_iter().chain([put]).collect(),
                ..Txn::default()
            },
            fence: None,
        }
    }

    #[test]
    fn bookkeeping_is_limited_and_does_not_crowd_out_deletes() {
        let reserve = Reserve::new(Some("/own/"), 800_000);
        assert!(!reserve.charge(&txn("/other", 1, false)));
        assert!(!reserve.charge(&txn("/other", 10_000, true)));
        assert!(reserve.charge(&txn("/own/a", 99_700, false)));
        assert!(!reserve.charge(&txn("/own/a", 1, false)));
        assert!(reserve.charge(&txn("/own/a", 100, true)));
        reserve.reset();
        assert!(reserve.charge(&txn("/own/a", 1, false)));
        assert!(!Reserve::new(None, 800_000).charge(&txn("/own/a", 100, true)));
    }
}
