//! The simulated engine: maps in memory. A crash takes it back to its last flush, whole.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, BufMut, Bytes};
use kontiki_base::ids::{LogPos, Revision};
use kontiki_base::invariant::Inv;
use kontiki_mvcc::view::Scan;
use kontiki_mvcc::{Batch, Space, View, ViewError};

use super::mark::{AppliedMark, MARK_KEY};
use super::{BoxView, Engine, EngineError};

/// How many kinds of records there are.
const SPACES: usize = Space::ALL.len();

/// All records, by kind and key. A clone shares them until one of the two changes something of that kind.
#[derive(Clone, Default)]
struct Records([Arc<BTreeMap<Bytes, Bytes>>; SPACES]);

impl Records {
    fn place(space: Space) -> usize {
        Space::ALL.iter().position(|s| *s == space).expect("it lists all of them")
    }

    fn of(&self, space: Space) -> &BTreeMap<Bytes, Bytes> {
        &self.0[Self::place(space)]
    }

    fn of_mut(&mut self, space: Space) -> &mut BTreeMap<Bytes, Bytes> {
        Arc::make_mut(&mut self.0[Self::place(space)])
    }

    fn iter(&self) -> impl Iterator<Item = (Space, &Bytes, &Bytes)> {
        Space::ALL.iter().zip(&self.0).flat_map(|(space, records)| records.iter().map(|(key, value)| (*space, key, value)))
    }
}

#[derive(Default)]
struct Inner {
    records: Records,
    mark: AppliedMark,
    /// The mark as of the last flush…
    flushed: AppliedMark,
    /// …and what was there then, of all that has changed since: a crash brings it back. (A copy of everything would cost each flush as much as
    /// there is.)
    before: BTreeMap<(Space, Bytes), Option<Bytes>>,
    /// Bytes of all keys and values.
    size: u64,
    /// History before it is forgotten, and is left out with the next flush.
    forgotten: Option<Revision>,
}

impl Inner {
    /// Sets or removes a record; returns what it was.
    fn set(&mut self, space: Space, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let (length, records) = (key.len(), self.records.of_mut(space));
        let bytes = |value: &Bytes| (length + value.len()) as u64;
        let added = value.as_ref().map_or(0, bytes);
        let old = match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
        self.size = self.size + added - old.as_ref().map_or(0, bytes);
        old
    }

    /// The same, so that a crash undoes it.
    fn change(&mut self, space: Space, key: Bytes, value: Option<Bytes>) {
        let old = self.set(space, key.clone(), value);
        self.before.entry((space, key)).or_insert(old);
    }

    fn flush(&mut self) {
        self.before.clear();
        self.flushed = self.mark.clone();
        // Snapshots have records of their own, and no crash goes back behind this: all that may be left out is.
        if let Some(before) = self.forgotten.take() {
            let gone = kontiki_mvcc::forgotten(&SimView(self.records.clone()), before).expect("memory can be read");
            for (space, key, _) in gone.writes.into_all() {
                self.set(space, key, None);
            }
        }
    }
}

/// The simulated engine together with its "disk": a clone is another handle to the same, so it outlives the member that runs on it.
#[derive(Clone, Default)]
pub struct SimEngine {
    inner: Arc<Mutex<Inner>>,
}

impl SimEngine {
    /// An empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// What a power cut does: everything since the last flush is gone.
    pub fn crash(&self) {
        let mut inner = self.lock();
        for ((space, key), value) in std::mem::take(&mut inner.before) {
            inner.set(space, key, value);
        }
        inner.mark = inner.flushed.clone();
        inner.forgotten = None;
    }

    /// Every record, without the engine's own. What is left of forgotten history differs between members.
    pub fn dump(&self) -> Vec<((Space, Bytes), Bytes)> {
        let records = self.lock().records.clone();
        let others = records.iter().filter(|(space, key, _)| !is_reserved(*space, key));
        others.map(|(space, key, value)| ((space, key.clone()), value.clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no panic while the engine is locked")
    }
}

pub(super) fn is_reserved(space: Space, key: &[u8]) -> bool {
    space == Space::Sys && key.first() == Some(&super::RESERVED)
}

impl Engine for SimEngine {
    fn snapshot(&self) -> BoxView {
        Box::new(SimView(self.lock().records.clone()))
    }

    fn at_hand(&self) -> BoxView {
        self.snapshot()
    }

    fn commit(&self, batch: Batch, applied: AppliedMark) -> Result<(), EngineError> {
        if let Some((space, key, _)) = batch.writes.iter().find(|(space, key, _)| is_reserved(*space, key)) {
            return Err(EngineError::Reserved { space, key: key.to_vec() });
        }
        let mut inner = self.lock();
        kontiki_base::check!(
            Inv::AppliedForward,
            applied.pos.index >= inner.mark.pos.index,
            "{:?} after {:?}",
            applied.pos,
            inner.mark.pos
        );
        for (space, key, value) in batch.writes.into_all() {
            inner.change(space, key, value);
        }
        inner.change(Space::Sys, Bytes::from_static(MARK_KEY), Some(applied.encode()));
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
        std::fs::create_dir(dir).map_err(|e| io(dir, "create checkpoint", &e))?;
        std::fs::write(dir.join(FILE), encode(&records)).map_err(|e| io(dir, "write checkpoint", &e))?;
        Ok(mark)
    }

    fn replace_from(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let bytes = std::fs::read(dir.join(FILE)).map_err(|e| io(dir, "read checkpoint", &e));
        let removed = std::fs::remove_dir_all(dir).map_err(|e| io(dir, "remove checkpoint", &e));
        let corrupt = |why: &str| EngineError::Corrupt { path: dir.to_owned(), why: why.into() };
        let mut next = decode(bytes?.into()).ok_or_else(|| corrupt("records do not parse"))?;
        let mark = next.records.of(Space::Sys).get(MARK_KEY).cloned();
        next.mark = mark.and_then(AppliedMark::decode).ok_or_else(|| corrupt("no applied mark"))?;
        next.flush();
        let mark = next.mark.clone();
        removed?;
        *self.lock() = next;
        Ok(mark)
    }

    fn size(&self) -> u64 {
        self.lock().size
    }

    fn in_use(&self) -> u64 {
        self.size()
    }

    /// Its memory stands for the disk.
    fn memory(&self) -> u64 {
        0
    }

    fn release(&self) -> Result<(), EngineError> {
        self.flush().map(drop)
    }

    fn stop_waiting(&self) {}

    fn forget(&self, before: Revision) {
        self.lock().forgotten = Some(before);
    }

    fn tidy(&self) -> Result<(), EngineError> {
        let mut inner = self.lock();
        if inner.forgotten.is_some() {
            inner.flush();
        }
        Ok(())
    }

    fn reclaim(&self) -> Result<(), EngineError> {
        self.tidy()
    }
}

fn io(path: &Path, what: &'static str, why: &dyn std::fmt::Display) -> EngineError {
    EngineError::Io { path: path.to_owned(), what, why: why.to_string() }
}

/// The one file of a checkpoint: records of (space, key length, key, value length, value).
const FILE: &str = "sim.records";

fn encode(records: &Records) -> Vec<u8> {
    let mut out = Vec::new();
    for (space, key, value) in records.iter() {
        out.put_u8(space as u8);
        for part in [key, value] {
            out.put_u32(u32::try_from(part.len()).expect("a record is smaller than 4 GiB"));
            out.put_slice(part);
        }
    }
    out
}

fn decode(mut bytes: Bytes) -> Option<Inner> {
    let mut read = Inner::default();
    let part = |bytes: &mut Bytes| {
        let len = bytes.try_get_u32().ok()? as usize;
        (bytes.len() >= len).then(|| bytes.split_to(len))
    };
    while !bytes.is_empty() {
        let byte = bytes.get_u8();
        let space = *Space::ALL.iter().find(|s| **s as u8 == byte)?;
        let (key, value) = (part(&mut bytes)?, part(&mut bytes)?);
        read.set(space, key, Some(value));
    }
    Some(read)
}

struct SimView(Records);

impl View for SimView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.0.of(space).get(key).cloned())
    }

    fn scan<'a>(&'a self, space: Space, from: Bound<&[u8]>, to: Bound<&[u8]>, reverse: bool) -> Scan<'a> {
        if is_empty(&from, &to) {
            return Box::new(std::iter::empty());
        }
        let range = self.0.of(space).range::<[u8], _>((from, to)).map(|(k, v)| Ok((k.clone(), v.clone())));
        if reverse { Box::new(range.rev()) } else { Box::new(range) }
    }
}

/// `BTreeMap::range` panics on ranges that are upside down; here they are simply empty.
fn is_empty<T: Ord>(from: &Bound<T>, to: &Bound<T>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Excluded(b) | Bound::Included(b)) => a >= b,
        _ => false,
    }
}
