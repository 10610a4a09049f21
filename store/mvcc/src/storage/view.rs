//! The interface to the storage engine: `apply` reads through a [`View`] and writes to a [`Batch`].

use std::cmp::Ordering;
use std::collections::btree_map;
use std::ops::Bound;

use bytes::Bytes;

use super::records::Records;
pub use super::space::Space;

/// An error from reading the stored state. Always fatal: the member reports it and stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read keyspace {space:?}: {reason}")]
pub struct ViewError {
    pub space: Space,
    /// The storage engine's error message, or a description of the malformed record.
    pub reason: String,
}

/// An iterator over records.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), ViewError>> + 'a>;

/// A consistent, read-only view of the state.
pub trait View {
    /// Reads one record.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError>;

    /// Iterates over the records between two bounds, in ascending or descending key order. Empty or
    /// inverted bounds yield nothing.
    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a>;

    /// Is called for each result that a range read keeps, with its size in memory. An error ends
    /// the read, so the view of a write must never return one.
    fn charge(&self, _bytes: usize) -> Result<(), ViewError> {
        Ok(())
    }
}

/// Changes that are committed atomically. A later change to a record replaces an earlier one, and
/// `None` deletes the record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub writes: Records<Option<Bytes>>,
}

impl Batch {
    /// Writes a record.
    pub fn put(&mut self, space: Space, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes
            .space_mut(space)
            .insert(key.into(), Some(value.into()));
    }

    /// Deletes a record.
    pub fn delete(&mut self, space: Space, key: impl Into<Bytes>) {
        self.writes.space_mut(space).insert(key.into(), None);
    }

    /// Looks up a record in the batch. Returns `None` if the batch does not change it, and
    /// `Some(None)` if the batch deletes it.
    pub fn get(&self, space: Space, key: &[u8]) -> Option<Option<&Bytes>> {
        self.writes.space(space).get(key).map(Option::as_ref)
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns the number of changed records.
    pub fn len(&self) -> usize {
        self.writes.len()
    }
}

/// A view of a base state with an uncommitted batch applied on top.
#[derive(Clone, Copy)]
pub struct Overlay<'a> {
    pub base: &'a dyn View,
    pub batch: &'a Batch,
}

impl View for Overlay<'_> {
    fn charge(&self, bytes: usize) -> Result<(), ViewError> {
        self.base.charge(bytes)
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match self.batch.get(space, key) {
            Some(written) => Ok(written.cloned()),
            None => self.base.get(space, key),
        }
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        self.into_scan(space, from, to, reverse)
    }
}

impl<'a> Overlay<'a> {
    /// Like [`View::scan`], but the result borrows only the base and the batch.
    pub fn into_scan(
        self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        let above = self.batch.writes.range(space, from, to);
        let below = self.base.scan(space, from, to, reverse);
        if above.clone().next().is_none() {
            return below;
        }
        Box::new(MergeIter {
            below,
            above,
            reverse,
            next_below: None,
            next_above: None,
            started: false,
        })
    }
}

/// Returns the next item from the front, or from the back if `reverse` is set.
fn next_in_direction<T>(
    range: &mut impl DoubleEndedIterator<Item = T>,
    reverse: bool,
) -> Option<T> {
    if reverse {
        range.next_back()
    } else {
        range.next()
    }
}

/// Merges a scan of the base state (`below`) with a batch (`above`). For the same key the batch
/// wins, and its deletions hide base records.
struct MergeIter<'a> {
    below: Scan<'a>,
    above: btree_map::Range<'a, Bytes, Option<Bytes>>,
    reverse: bool,
    next_below: Option<Result<(Bytes, Bytes), ViewError>>,
    next_above: Option<(&'a Bytes, &'a Option<Bytes>)>,
    started: bool,
}

impl Iterator for MergeIter<'_> {
    type Item = Result<(Bytes, Bytes), ViewError>;

    fn next(&mut self) -> Option<Self::Item> {
        if !self.started {
            self.started = true;
            self.next_below = self.below.next();
            self.next_above = next_in_direction(&mut self.above, self.reverse);
        }
        loop {
            let order = match (&self.next_below, self.next_above) {
                (None, None) => return None,
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((below, _))), Some((above, _))) if self.reverse => above.cmp(below),
                (Some(Ok((below, _))), Some((above, _))) => below.cmp(above),
            };
            if order == Ordering::Less {
                return std::mem::replace(&mut self.next_below, self.below.next());
            }
            if order == Ordering::Equal {
                self.next_below = self.below.next();
            }
            let entry = std::mem::replace(
                &mut self.next_above,
                next_in_direction(&mut self.above, self.reverse),
            );
            if let Some((key, Some(value))) = entry {
                return Some(Ok((key.clone(), value.clone())));
            }
        }
    }
}

/// A complete in-memory state, for tests, tools and the simulator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemView {
    records: Records<Bytes>,
}

impl MemView {
    /// Creates an empty state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies all changes in a batch.
    pub fn commit(&mut self, batch: Batch) {
        for (space, key, value) in batch.writes.into_records() {
            let records = self.records.space_mut(space);
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }
}

impl View for MemView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.records.space(space).get(key).cloned())
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        let mut entries = self.records.range(space, from, to);
        Box::new(std::iter::from_fn(move || {
            next_in_direction(&mut entries, reverse)
                .map(|(key, value)| Ok((key.clone(), value.clone())))
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const SPACES: [Space; 3] = [Space::Kv, Space::Rev, Space::Sys];

    fn keys() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0), Just(b'a'), Just(0xff)], 0..4)
    }

    fn bounds() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![
            keys().prop_map(Bound::Included),
            keys().prop_map(Bound::Excluded),
            Just(Bound::Unbounded)
        ]
    }

    fn batches() -> impl Strategy<Value = Batch> {
        vec(
            (
                0..SPACES.len(),
                keys(),
                prop::option::of(vec(any::<u8>(), 0..2)),
            ),
            0..30,
        )
        .prop_map(|writes| {
            let mut batch = Batch::default();
            for (space, key, value) in writes {
                match value {
                    Some(value) => batch.put(SPACES[space], key, value),
                    None => batch.delete(SPACES[space], key),
                }
            }
            batch
        })
    }

    fn scan_all(
        view: &dyn View,
        space: Space,
        from: &Bound<Vec<u8>>,
        to: &Bound<Vec<u8>>,
        reverse: bool,
    ) -> Vec<(Bytes, Bytes)> {
        view.scan(
            space,
            from.as_ref().map(Vec::as_slice),
            to.as_ref().map(Vec::as_slice),
            reverse,
        )
        .collect::<Result<_, _>>()
        .unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 500,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn overlay_reads_like_committed_batch(
            below in batches(),
            above in batches(),
            from in bounds(),
            to in bounds(),
            space in 0..SPACES.len(),
            probe in keys(),
        ) {
            let space = SPACES[space];
            let mut base = MemView::new();
            base.commit(below);
            let mut committed = base.clone();
            committed.commit(above.clone());
            let overlay = Overlay {
                base: &base,
                batch: &above,
            };
            prop_assert_eq!(overlay.get(space, &probe), committed.get(space, &probe));
            let forwards = scan_all(&overlay, space, &from, &to, false);
            prop_assert_eq!(&forwards, &scan_all(&committed, space, &from, &to, false));
            // Also compare with a naive filter that does not use `BTreeMap::range`.
            let within = |key: &Bytes| {
                std::ops::RangeBounds::contains(&(from.clone(), to.clone()), &key.to_vec())
            };
            let naive: Vec<_> = committed
                .records
                .space(space)
                .iter()
                .filter(|(key, _)| within(key))
                .map(|(key, v)| (key.clone(), v.clone()))
                .collect();
            prop_assert_eq!(&forwards, &naive);
            let mut backwards = scan_all(&overlay, space, &from, &to, true);
            backwards.reverse();
            prop_assert_eq!(backwards, forwards);
        }
    }

    /// A view whose scans fail after one record.
    struct FailingView(MemView);

    impl View for FailingView {
        fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
            self.0.get(space, key)
        }

        fn scan<'a>(
            &'a self,
            space: Space,
            from: Bound<&[u8]>,
            to: Bound<&[u8]>,
            reverse: bool,
        ) -> Scan<'a> {
            let error = Err(ViewError {
                space,
                reason: "broken".to_owned(),
            });
            Box::new(
                self.0
                    .scan(space, from, to, reverse)
                    .take(1)
                    .chain(std::iter::once(error)),
            )
        }
    }

    #[test]
    fn overlay_propagates_base_scan_errors() {
        let mut base = MemView::new();
        let mut batch = Batch::default();
        batch.put(Space::Kv, "a", "1");
        base.commit(batch);
        let mut batch = Batch::default();
        batch.put(Space::Kv, "z", "2");
        let base = FailingView(base);
        let overlay = Overlay {
            base: &base,
            batch: &batch,
        };
        for reverse in [false, true] {
            let read: Vec<_> = overlay
                .scan(Space::Kv, Bound::Unbounded, Bound::Unbounded, reverse)
                .collect();
            assert!(read.iter().any(Result::is_err), "{read:?}");
        }
    }
}
