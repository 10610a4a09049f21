//! Stateless validation of commands.
//!
//! The proposer validates a command so that an invalid one does not cost a log entry. `apply`
//! validates it again, because nothing in the log may ever corrupt the state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use kontiki_base::ids::LeaseId;
use kontiki_base::key::{KeyRange, RangeEnd};
use kontiki_base::kv::{KvError, Op, PutReq, Txn};

use crate::command::Command;

/// The maximum lease TTL in seconds, as in etcd.
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;

/// The maximum nesting depth of transactions, which bounds the stack use of code that traverses
/// them. It equals etcd's operation limit, which shrinks by at least one per level.
pub const MAX_TXN_DEPTH: usize = kontiki_base::limits::MAX_TXN_OPS;

/// Validates a command as etcd's API does before proposing it, with the same errors in the same
/// order.
///
/// `max_txn_ops` limits the operations at one level of a transaction
/// ([`kontiki_base::limits::MAX_TXN_OPS`] for etcd clients). Nested levels get the remainder.
///
/// # Errors
/// Returns the first problem found.
pub fn validate(cmd: &Command, max_txn_ops: usize) -> Result<(), KvError> {
    match cmd.inner() {
        Command::Txn { txn, .. } => {
            check_txn(txn, max_txn_ops, MAX_TXN_DEPTH)?;
            check_overlaps(&txn.success)?;
            check_overlaps(&txn.failure)?;
            Ok(())
        }
        other => check_well_formed(other),
    }
}

/// The checks of [`validate`] that do not depend on configuration. `apply` enforces these.
pub(crate) fn check_well_formed(cmd: &Command) -> Result<(), KvError> {
    match cmd.inner() {
        Command::Put(req) => check_put(req),
        Command::Delete(req) => check_range(&req.range),
        Command::Txn { .. } => validate(cmd.inner(), usize::MAX),
        // etcd returns this error for lease ID 0.
        Command::LeaseGrant { id, .. } if *id == LeaseId::ZERO => Err(KvError::LeaseNotFound),
        Command::LeaseGrant { ttl, .. } if *ttl > MAX_LEASE_TTL => Err(KvError::LeaseTtlTooLarge),
        Command::Authenticated { .. } => Err(KvError::Internal(
            "an authenticated command is nested inside another".to_owned(),
        )),
        Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. }
        | Command::LeaseExpire { .. }
        | Command::Compact { .. }
        | Command::Alarm { .. }
        | Command::Auth(_) => Ok(()),
    }
}

/// Returns whether all operations in both branches are range reads, so that the transaction can
/// bypass the Raft log. As in etcd, a nested transaction never counts as read-only.
pub fn is_read_only(txn: &Txn) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| matches!(op, Op::Range(_)))
}

fn check_put(req: &PutReq) -> Result<(), KvError> {
    if req.key.is_empty() {
        Err(KvError::EmptyKey)
    } else if req.ignore_value && !req.value.is_empty() {
        Err(KvError::ValueProvided)
    } else if req.ignore_lease && req.lease != LeaseId::ZERO {
        Err(KvError::LeaseProvided)
    } else {
        Ok(())
    }
}

fn check_range(range: &KeyRange) -> Result<(), KvError> {
    if range.start.is_empty() {
        Err(KvError::EmptyKey)
    } else {
        Ok(())
    }
}

fn check_txn(txn: &Txn, max_ops: usize, depth: usize) -> Result<(), KvError> {
    let ops = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    if ops > max_ops || depth == 0 {
        return Err(KvError::TooManyOps);
    }
    txn.compare
        .iter()
        .try_for_each(|compare| check_range(&compare.range))?;
    txn.success
        .iter()
        .chain(&txn.failure)
        .try_for_each(|op| match op {
            Op::Range(req) => check_range(&req.range),
            Op::Put(req) => check_put(req),
            Op::Delete(req) => check_range(&req.range),
            Op::Txn(inner) => check_txn(inner, max_ops - ops, depth - 1),
        })
}

/// A set of key ranges, stored as a map from start to exclusive end. Overlapping and adjacent
/// ranges are merged, so lookups stay fast even for the largest request.
#[derive(Default)]
struct RangeSet(BTreeMap<Bytes, Bytes>);

impl RangeSet {
    fn contains(&self, key: &[u8]) -> bool {
        let before = self
            .0
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back();
        before.is_some_and(|(_, end)| key < end)
    }

    fn add(&mut self, mut start: Bytes, mut end: Bytes) {
        if start >= end {
            return;
        }
        while let Some((from, to)) = self.0.range::<Bytes, _>(..=&end).next_back() {
            if *to < start {
                break;
            }
            let from = from.clone();
            let to = to.clone();
            self.0.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert(start, end);
    }
}

/// The keys that a list of operations writes, including both branches of nested transactions.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    deletes: RangeSet,
}

impl Writes {
    /// Adds a delete.
    ///
    /// An unbounded delete is ignored. etcd treats it as an empty interval and so accepts
    /// `[put k, delete everything]`. That is harmless: both changes get the same revision and are
    /// applied in order.
    fn add_delete(&mut self, range: &KeyRange) {
        let start = range.start.clone();
        match &range.end {
            RangeEnd::Single => {
                let end = [&start, &[0][..]].concat();
                self.deletes.add(start, end.into());
            }
            RangeEnd::Before(end) => self.deletes.add(start, end.clone()),
            RangeEnd::Unbounded => {}
        }
    }

    fn add_put(&mut self, key: &Bytes) -> Result<(), KvError> {
        if self.deletes.contains(key) || !self.puts.insert(key.clone()) {
            Err(KvError::DuplicateKey)
        } else {
            Ok(())
        }
    }

    /// Adds both branches of a nested transaction. Only one of them runs, so they may write the
    /// same keys.
    ///
    /// Their deletes are checked against puts that are added later, but not against earlier ones:
    /// etcd accepts `[txn{put k}, txn{delete k}]` and rejects the reverse.
    fn add_branches(&mut self, success: Writes, failure: Writes) -> Result<(), KvError> {
        for key in &success.puts {
            self.add_put(key)?;
        }
        for key in failure.puts {
            if self.deletes.contains(&key)
                || !self.puts.insert(key.clone()) && !success.puts.contains(&key)
            {
                return Err(KvError::DuplicateKey);
            }
        }
        for (start, end) in success.deletes.0.into_iter().chain(failure.deletes.0) {
            self.deletes.add(start, end);
        }
        Ok(())
    }
}

/// Rejects a list of operations in which two writes can affect the same key. Deletes may overlap
/// each other.
fn check_overlaps(ops: &[Op]) -> Result<Writes, KvError> {
    let mut writes = Writes::default();
    for op in ops {
        if let Op::Delete(req) = op {
            writes.add_delete(&req.range);
        }
    }
    for op in ops {
        if let Op::Txn(txn) = op {
            writes.add_branches(check_overlaps(&txn.success)?, check_overlaps(&txn.failure)?)?;
        }
    }
    for op in ops {
        if let Op::Put(req) = op {
            writes.add_put(&req.key)?;
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_ranges_contain_the_same_keys(
            ranges in proptest::collection::vec(("[a-d]{1,3}", "[a-d]{0,3}"), 0..12),
            keys in proptest::collection::vec("[a-d]{1,4}", 20),
        ) {
            let ranges: Vec<_> = ranges
                .into_iter()
                .map(|(start, end)| KeyRange::from_wire(start.into(), end.into()))
                .collect();
            let mut writes = Writes::default();
            ranges.iter().for_each(|range| writes.add_delete(range));
            for key in keys {
                prop_assert_eq!(
                    writes.deletes.contains(key.as_bytes()),
                    ranges.iter().any(|range| range.contains(key.as_bytes())),
                    "{}",
                    key
                );
            }
            let merged: Vec<_> = writes.deletes.0.iter().collect();
            prop_assert!(
                merged.windows(2).all(|pair| pair[0].1 < pair[1].0),
                "{:?}",
                merged
            );
        }
    }
}
