//! An in-memory storage engine for simulations. A crash rolls the whole state back to the last
//! flush.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use kontiki_base::ids::{LogPos, Revision};
use kontiki_base::invariant::Invariant;
use kontiki_mvcc::{Batch, Scan, Space, View, ViewError};
use parking_lot::{Mutex, MutexGuard};

use super::applied_mark::{APPLIED_MARK_KEY, AppliedMark};
use super::{BoxView, Engine, EngineError};

const SPACE_COUNT: usize = Space::ALL.len();

/// All records, by space and key. Clones share the map of each space until one of them writes to it
/// (copy-on-write).
#[derive(Clone, Default)]
struct Records([Arc<BTreeMap<Bytes, Bytes>>; SPACE_COUNT]);

impl Records {
    fn index(space: Space) -> usize {
        Space::ALL
            .iter()
            .position(|s| *s == space)
            .expect("Space::ALL lists every space")
    }

    fn space(&self, space: Space) -> &BTreeMap<Bytes, Bytes> {
        &self.0[Self::index(space)]
    }

    fn space_mut(&mut self, space: Space) -> &mut BTreeMap<Bytes, Bytes> {
        Arc::make_mut(&mut self.0[Self::index(space)])
    }

    fn iter(&self) -> impl Iterator<Item = (Space, &Bytes, &Bytes)> {
        Space::ALL
            .iter()
            .zip(&self.0)
            .flat_map(|(space, records)| records.iter().map(|(key, value)| (*space, key, value)))
    }
}

#[derive(Default)]
struct Inner {
    records: Records,
    mark: AppliedMark,
    /// The mark as of the last flush.
    flushed: AppliedMark,
    /// For every record changed since the last flush, its value at that flush. A crash restores
    /// these values. Copying the whole state instead would make the cost of each flush proportional
    /// to the size of the state.
    undo_log: BTreeMap<(Space, Bytes), Option<Bytes>>,
    /// Total size of all keys and values, in bytes.
    size: u64,
    /// History before this revision is compacted, and the next flush drops it.
    compacted_before: Option<Revision>,
}

impl Inner {
    /// Sets or removes a record, and returns its previous value.
    fn set(&mut self, space: Space, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let key_len = key.len();
        let records = self.records.space_mut(space);
        let record_size = |value: &Bytes| (key_len + value.len()) as u64;
        let added = value.as_ref().map_or(0, record_size);
        let old = match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
        self.size = self.size + added - old.as_ref().map_or(0, record_size);
        old
    }

    /// Like `set`, but a crash before the next flush undoes the change.
    fn set_with_undo(&mut self, space: Space, key: Bytes, value: Option<Bytes>) {
        let old = self.set(space, key.clone(), value);
        self.undo_log.entry((space, key)).or_insert(old);
    }

    fn flush(&mut self) {
        self.undo_log.clear();
        self.flushed = self.mark.clone();
        // Snapshots hold their own copy of the records, and no crash can roll back past this flush,
        // so all compacted records can be dropped now.
        if let Some(before) = self.compacted_before.take() {
            let garbage = kontiki_mvcc::obsolete_records(&SimView(self.records.clone()), before)
                .expect("an in-memory read cannot fail");
            for (space, key, _) in garbage.writes.into_records() {
                self.set(space, key, None);
            }
        }
    }
}

/// The simulated engine and its disk. Clones are handles to the same data, so the data outlives the
/// member that uses it.
#[derive(Clone, Default)]
pub struct SimEngine {
    inner: Arc<Mutex<Inner>>,
}

impl SimEngine {
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power loss: discards all commits since the last flush.
    pub fn crash(&self) {
        let mut inner = self.lock();
        for ((space, key), value) in std::mem::take(&mut inner.undo_log) {
            inner.set(space, key, value);
        }
        inner.mark = inner.flushed.clone();
        inner.compacted_before = None;
    }

    /// Returns all records except the engine's reserved ones. Members may differ in how much
    /// compacted history they still hold.
    pub fn dump(&self) -> Vec<((Space, Bytes), Bytes)> {
        let records = self.lock().records.clone();
        let visible = records
            .iter()
            .filter(|(space, key, _)| !is_reserved(*space, key));
        visible
            .map(|(space, key, value)| ((space, key.clone()), value.clone()))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

pub(super) fn is_reserved(space: Space, key: &[u8]) -> bool {
    space == Space::Sys && key.first() == Some(&super::RESERVED_KEY_PREFIX)
}

impl Engine for SimEngine {
    fn snapshot(&self) -> BoxView {
        Box::new(SimView(self.lock().records.clone()))
    }

    fn cached_snapshot(&self) -> BoxView {
        self.snapshot()
    }

    fn commit(&self, batch: Batch, applied: AppliedMark) -> Result<(), EngineError> {
        if let Some((space, key, _)) = batch
            .writes
            .iter()
            .find(|(space, key, _)| is_reserved(*space, key))
        {
            return Err(EngineError::ReservedKey {
                space,
                key: key.to_vec(),
            });
        }
        let mut inner = self.lock();
        kontiki_base::require!(
            Invariant::AppliedForward,
            applied.pos.index >= inner.mark.pos.index,
            "{:?} after {:?}",
            applied.pos,
            inner.mark.pos
        );
        for (space, key, value) in batch.writes.into_records() {
            inner.set_with_undo(space, key, value);
        }
        inner.set_with_undo(
            Space::Sys,
            Bytes::from_static(APPLIED_MARK_KEY),
            Some(applied.encode()),
        );
        inner.mark = applied;
        Ok(())
    }

    fn applied(&self) -> AppliedMark {
        self.lock().mark.clone()
    }

    fn flushed(&self) -> AppliedMark {
        self.lock().flushed.clone()
    }

    fn flush(&self) -> Result<LogPos, EngineError> {
        let mut inner = self.lock();
        inner.flush();
        Ok(inner.flushed.pos)
    }

    fn checkpoint(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let (records, mark) = {
            let mut inner = self.lock();
            inner.flush();
            (inner.records.clone(), inner.flushed.clone())
        };
        std::fs::create_dir(dir).map_err(|e| io_error(dir, "create the checkpoint", &e))?;
        std::fs::write(dir.join(CHECKPOINT_FILE), encode(&records))
            .map_err(|e| io_error(dir, "write the checkpoint", &e))?;
        Ok(mark)
    }

    fn replace_from(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let bytes = std::fs::read(dir.join(CHECKPOINT_FILE))
            .map_err(|e| io_error(dir, "read the checkpoint", &e));
        let removed =
            std::fs::remove_dir_all(dir).map_err(|e| io_error(dir, "remove the checkpoint", &e));
        let corrupt = |reason: &str| EngineError::Corrupt {
            path: dir.to_owned(),
            reason: reason.into(),
        };
        let mut next = decode(bytes?.into())
            .ok_or_else(|| corrupt("the checkpoint's records cannot be decoded"))?;
        let mark = next
            .records
            .space(Space::Sys)
            .get(APPLIED_MARK_KEY)
            .cloned();
        next.mark = mark
            .and_then(AppliedMark::decode)
            .ok_or_else(|| corrupt("the checkpoint has no applied mark"))?;
        next.flush();
        let mark = next.mark.clone();
        removed?;
        *self.lock() = next;
        Ok(mark)
    }

    fn size(&self) -> u64 {
        self.lock().size
    }

    fn size_in_use(&self) -> u64 {
        self.size()
    }

    /// Returns 0, because this engine's memory models the disk.
    fn memory_usage(&self) -> u64 {
        0
    }

    fn release_memory(&self) -> Result<(), EngineError> {
        self.flush().map(drop)
    }

    fn is_waiting_for_space(&self) -> bool {
        false
    }

    fn begin_shutdown(&self) {}

    fn mark_compacted(&self, before: Revision) {
        self.lock().compacted_before = Some(before);
    }

    fn drop_compacted_files(&self) -> Result<(), EngineError> {
        let mut inner = self.lock();
        if inner.compacted_before.is_some() {
            inner.flush();
        }
        Ok(())
    }

    fn reclaim_space(&self) -> Result<(), EngineError> {
        self.drop_compacted_files()
    }
}

fn io_error(path: &Path, operation: &'static str, reason: &dyn std::fmt::Display) -> EngineError {
    EngineError::Io {
        path: path.to_owned(),
        operation,
        reason: reason.to_string(),
    }
}

/// The only file in a checkpoint. Each record in it is (space, key length, key, value length,
/// value).
const CHECKPOINT_FILE: &str = "sim.records";

fn encode(records: &Records) -> Vec<u8> {
    let mut out = Vec::new();
    for (space, key, value) in records.iter() {
        out.put_u8(space as u8);
        for field in [key, value] {
            out.put_u32(u32::try_from(field.len()).expect("a record is smaller than 4 GiB"));
            out.put_slice(field);
        }
    }
    out
}

fn decode(mut bytes: Bytes) -> Option<Inner> {
    let mut inner = Inner::default();
    let read_field = |bytes: &mut Bytes| {
        let len = bytes.try_get_u32().ok()? as usize;
        (bytes.len() >= len).then(|| bytes.split_to(len))
    };
    while !bytes.is_empty() {
        let byte = bytes.get_u8();
        let space = *Space::ALL.iter().find(|s| **s as u8 == byte)?;
        let key = read_field(&mut bytes)?;
        let value = read_field(&mut bytes)?;
        inner.set(space, key, Some(value));
    }
    Some(inner)
}

struct SimView(Records);

impl View for SimView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.0.space(space).get(key).cloned())
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        if is_empty_range(&from, &to) {
            return Box::new(std::iter::empty());
        }
        let range = self
            .0
            .space(space)
            .range::<[u8], _>((from, to))
            .map(|(k, v)| Ok((k.clone(), v.clone())));
        if reverse {
            Box::new(range.rev())
        } else {
            Box::new(range)
        }
    }
}

/// Returns whether the range is empty or inverted. `BTreeMap::range` panics on inverted ranges.
fn is_empty_range<T: Ord>(from: &Bound<T>, to: &Bound<T>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Excluded(b) | Bound::Included(b)) => {
            a >= b
        }
        _ => false,
    }
}
