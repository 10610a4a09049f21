//! The RocksDB compaction filter that garbage-collects MVCC-compacted history.
//!
//! A RocksDB compaction [checks each record](kontiki_mvcc::ObsoleteFilter), and a record that it
//! drops disappears from every snapshot and stays dropped after a crash. An MVCC compaction
//! therefore takes effect here only when no snapshot from before it remains and the compacted state
//! has been flushed to disk.

use std::collections::VecDeque;
use std::ffi::CStr;
use std::sync::{Arc, Weak};

use kontiki_base::ids::Revision;
use kontiki_mvcc::keys::RevisionStamp;
use kontiki_mvcc::{ObsoleteFilter, Space};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{CompactionDecision, Range};

use super::{DbHandle, EngineError, column_family, io_error};

/// A token held by every snapshot that was taken between two consecutive MVCC compactions. Its
/// reference count shows whether any of these snapshots remains.
#[derive(Debug, Default)]
pub(super) struct SnapshotEpoch;

/// Tracks MVCC compactions, and which of them are safe to garbage-collect.
#[derive(Default)]
pub(super) struct GcTracker {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    epoch: Arc<SnapshotEpoch>,
    /// Compactions that are not yet known to be safe, oldest first.
    pending: VecDeque<PendingCompaction>,
    /// All records up to this sequence number are on disk.
    flushed_seqno: u64,
    /// History before this revision may be dropped.
    safe_revision: Option<Revision>,
}

struct PendingCompaction {
    revision: Revision,
    /// The sequence number of the last record of the compacted state.
    seqno: u64,
    /// Held by the snapshots that were taken between the previous compaction and this one.
    epoch: Weak<SnapshotEpoch>,
}

/// When this many compactions are pending, only those that a snapshot still blocks are kept, which
/// is at most one per snapshot.
const MAX_PENDING: usize = 16;

impl GcTracker {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the token that a snapshot must hold. Call this before taking the snapshot.
    pub(super) fn epoch(&self) -> Arc<SnapshotEpoch> {
        self.lock().epoch.clone()
    }

    /// Records that the state as of sequence number `seqno` is compacted at `revision`.
    pub(super) fn record_compaction(&self, revision: Revision, seqno: u64) {
        // As in etcd, the first compaction may be at revision 0. No record is older than revision
        // 1, and the key order wraps around below 0.
        let revision = revision.max(Revision(1));
        let mut state = self.lock();
        let epoch = Arc::downgrade(&std::mem::take(&mut state.epoch));
        if state.pending.len() >= MAX_PENDING {
            // A compaction that no snapshot blocks is subsumed by the next one.
            state
                .pending
                .retain(|pending| pending.epoch.strong_count() > 0);
        }
        state.pending.push_back(PendingCompaction {
            revision,
            seqno,
            epoch,
        });
    }

    /// Records that everything up to `seqno` is on disk.
    pub(super) fn record_flush(&self, seqno: u64) {
        let mut state = self.lock();
        state.flushed_seqno = state.flushed_seqno.max(seqno);
    }

    /// Returns whether a pending compaction has not been flushed yet.
    pub(super) fn needs_flush(&self) -> bool {
        let state = self.lock();
        state
            .pending
            .back()
            .is_some_and(|last| last.seqno > state.flushed_seqno)
    }

    /// Returns the latest recorded compact revision, whether or not it is safe yet.
    pub(super) fn compact_revision(&self) -> Revision {
        let state = self.lock();
        state
            .pending
            .back()
            .map(|last| last.revision)
            .or(state.safe_revision)
            .unwrap_or(Revision::ZERO)
    }

    /// Returns the revision before which history may be dropped, if there is one.
    pub(super) fn safe_revision(&self) -> Option<Revision> {
        let mut state = self.lock();
        let flushed = state.flushed_seqno;
        while let Some(next) = state
            .pending
            .pop_front_if(|next| next.seqno <= flushed && next.epoch.strong_count() == 0)
        {
            state.safe_revision = Some(next.revision);
        }
        state.safe_revision
    }
}

impl DbHandle {
    /// Estimates how many bytes of `Kv` hold compacted versions.
    ///
    /// Without garbage there would be one version for each change since the compact revision, plus
    /// at most one older version per key.
    pub(super) fn compacted_bytes(&self) -> u64 {
        let count = |space| u128::from(self.property(space, "rocksdb.estimate-num-keys"));
        let rev_bytes =
            [Revision::ZERO, self.gc.compact_revision()].map(|from| self.rev_bytes_since(from));
        let retained_changes =
            count(Space::Rev) * u128::from(rev_bytes[1]) / u128::from(rev_bytes[0].max(1));
        let versions = count(Space::Kv);
        let expected_versions = retained_changes + count(Space::Meta);
        let bytes = u128::from(self.property(Space::Kv, "rocksdb.estimate-live-data-size"));
        u64::try_from(bytes * versions.saturating_sub(expected_versions) / versions.max(1))
            .unwrap_or(u64::MAX)
    }

    /// Estimates the size of the `Rev` file data from revision `from` onwards.
    fn rev_bytes_since(&self, from: Revision) -> u64 {
        let from = RevisionStamp::first(from).encode();
        let sizes = self.db().get_approximate_sizes_cf(
            column_family(self.db(), Space::Rev),
            &[Range::new(&from, &[0xff])],
        );
        sizes
            .ok()
            .and_then(|sizes| sizes.first().copied())
            .unwrap_or(0)
    }

    /// Deletes the `Rev` SST files that contain only compacted changes. Changes are sorted in write
    /// order, so this removes nearly all of the compacted ones.
    pub(super) fn delete_compacted_rev_files(&self) -> Result<(), EngineError> {
        let Some(revision) = self.gc.safe_revision() else {
            return Ok(());
        };
        let last = RevisionStamp {
            main: Revision(revision.get() - 1),
            sub: u32::MAX,
        };
        let range = (RevisionStamp::default().encode(), last.encode());
        let result = self.db().delete_file_in_range_cf(
            column_family(self.db(), Space::Rev),
            range.0,
            range.1,
        );
        result.map_err(|e| io_error(&self.dir, "delete compacted history from", &e))
    }
}

/// Creates a filter for each RocksDB compaction of a column family.
pub(super) struct HistoryFilterFactory {
    pub(super) space: Space,
    pub(super) gc: Arc<GcTracker>,
}

const FILTER_NAME: &CStr = c"kontiki.forgotten";

impl CompactionFilterFactory for HistoryFilterFactory {
    type Filter = HistoryFilter;

    fn create(&mut self, _: CompactionFilterContext) -> HistoryFilter {
        HistoryFilter {
            space: self.space,
            compacted: self.gc.safe_revision().map(ObsoleteFilter::new),
        }
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

/// Decides which records one RocksDB compaction drops.
pub(super) struct HistoryFilter {
    space: Space,
    compacted: Option<ObsoleteFilter>,
}

impl CompactionFilter for HistoryFilter {
    fn filter(&mut self, _: u32, key: &[u8], _: &[u8]) -> CompactionDecision {
        let is_garbage = self
            .compacted
            .as_mut()
            .is_some_and(|compacted| compacted.is_obsolete(self.space, key));
        if is_garbage {
            CompactionDecision::Remove
        } else {
            CompactionDecision::Keep
        }
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gc_waits_for_flush_and_older_snapshots() {
        let gc = GcTracker::default();
        let old = gc.epoch();
        gc.record_compaction(Revision(5), 10);
        let newer = gc.epoch();
        gc.record_compaction(Revision(7), 20);
        assert!(gc.needs_flush());
        gc.record_flush(15);
        assert_eq!(gc.safe_revision(), None, "an older snapshot still exists");
        drop(old);
        assert_eq!(gc.safe_revision(), Some(Revision(5)));
        drop(newer);
        assert_eq!(
            gc.safe_revision(),
            Some(Revision(5)),
            "the compaction at 7 is not flushed"
        );
        gc.record_flush(20);
        assert_eq!(gc.safe_revision(), Some(Revision(7)));
        assert!(!gc.needs_flush());
    }

    #[test]
    fn old_snapshot_also_blocks_later_compactions() {
        let gc = GcTracker::default();
        let old = gc.epoch();
        gc.record_compaction(Revision(5), 1);
        gc.record_compaction(Revision(7), 2);
        gc.record_flush(2);
        assert_eq!(gc.safe_revision(), None);
        drop(old);
        assert_eq!(gc.safe_revision(), Some(Revision(7)));
    }
}
