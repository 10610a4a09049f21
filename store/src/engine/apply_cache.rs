//! An in-memory cache of the records that `apply` reads most often: the `Sys` records and the
//! `Meta` records of recently written keys.
//!
//! Every put reads its key's metadata and the store's revision, compact revision and alarms. These
//! four engine lookups cost more than the rest of the put. Only the apply thread changes the state,
//! so the value that it saw last is always current. The cache never affects results: it returns
//! what the engine would return, or forwards the read to the engine.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_base::{limits, mutant};
use kontiki_mvcc::{Batch, Scan, Space, View, ViewError};

/// A record's value, or `None` if the record does not exist. The value is copied so that a short
/// record does not keep a whole log entry in memory.
type CachedValue = Option<Box<[u8]>>;

/// Caches recently read or written records.
///
/// `Meta` records are kept in two generations. When the young generation is full, it replaces the
/// old one, which evicts every old record that was not read in the meantime. This approximates LRU
/// without any bookkeeping.
#[derive(Default)]
pub(crate) struct ApplyCache {
    /// The [`Space::Sys`] records. There are few, so they are never evicted.
    sys: HashMap<Box<[u8]>, CachedValue>,
    young: HashMap<Box<[u8]>, CachedValue>,
    old: HashMap<Box<[u8]>, CachedValue>,
}

impl ApplyCache {
    /// Updates the cache with the writes of a batch. The batch must be committed before the next
    /// read.
    pub(crate) fn record_batch(&mut self, batch: &Batch) {
        for (key, value) in batch.writes.space(Space::Sys) {
            upsert(&mut self.sys, key, value.as_deref());
        }
        for (key, value) in batch.writes.space(Space::Meta) {
            if !self.old.is_empty() {
                self.old.remove(&**key);
            }
            // Mutant M71: the cache misses deletions.
            if mutant!("M71", true, value.is_some()) {
                self.insert_meta(key, value.as_deref());
            }
        }
    }

    /// Empties the cache. Call this when the state has been replaced.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Caches a key's `Meta` record, unless the key is so long that many such keys would use too
    /// much memory.
    fn insert_meta(&mut self, key: &[u8], meta: Option<&[u8]>) {
        if key.len() <= limits::MAX_APPLY_CACHE_KEY_BYTES {
            self.rotate_if_full();
            upsert(&mut self.young, key, meta);
        }
    }

    fn rotate_if_full(&mut self) {
        if self.young.len() >= limits::MAX_APPLY_CACHE_KEYS {
            self.old = std::mem::take(&mut self.young);
        }
    }

    /// Returns `None` on a cache miss, and `Some(None)` if the record is known not to exist.
    pub(crate) fn get(&mut self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        let copy = |cached: &CachedValue| cached.as_deref().map(Bytes::copy_from_slice);
        match space {
            Space::Sys => self.sys.get(key).map(copy),
            Space::Meta => {
                if let Some(cached) = self.young.get(key) {
                    return Some(copy(cached));
                }
                let (key, cached) = self.old.remove_entry(key)?;
                let value = copy(&cached);
                self.rotate_if_full();
                self.young.insert(key, cached);
                Some(value)
            }
            _ => None,
        }
    }

    /// Returns whether the key's `Meta` record, or its absence, is cached.
    pub(crate) fn contains_meta(&self, key: &[u8]) -> bool {
        self.young.contains_key(key) || self.old.contains_key(key)
    }

    /// Caches the result of a read from the engine.
    pub(crate) fn record_read(&mut self, space: Space, key: &[u8], value: Option<&[u8]>) {
        match space {
            Space::Sys => upsert(&mut self.sys, key, value),
            Space::Meta => self.insert_meta(key, value),
            _ => {}
        }
    }
}

/// Inserts or updates a record. An update that keeps the value's length does not allocate.
fn upsert(map: &mut HashMap<Box<[u8]>, CachedValue>, key: &[u8], value: Option<&[u8]>) {
    match (map.get_mut(key), value) {
        (Some(Some(cached)), Some(value)) if cached.len() == value.len() => {
            cached.copy_from_slice(value)
        }
        (Some(cached), value) => *cached = value.map(Into::into),
        (None, value) => drop(map.insert(key.into(), value.map(Into::into))),
    }
}

/// A [`View`] that reads through an [`ApplyCache`].
pub(crate) struct CachedView<'a> {
    pub(crate) base: &'a dyn View,
    pub(crate) cache: &'a RefCell<ApplyCache>,
}

impl View for CachedView<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if let Some(cached) = self.cache.borrow_mut().get(space, key) {
            return Ok(cached);
        }
        let value = self.base.get(space, key)?;
        self.cache
            .borrow_mut()
            .record_read(space, key, value.as_deref());
        Ok(value)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        self.base.scan(space, from, to, reverse)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_mvcc::MemView;
    use proptest::prelude::*;

    use super::*;

    /// A space, a key and an operation: `None` only reads, `Some(None)` deletes and `Some(Some(n))`
    /// puts.
    type Step = (Space, u8, Option<Option<u8>>);

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let space = prop_oneof![Just(Space::Sys), Just(Space::Meta), Just(Space::Kv)];
        proptest::collection::vec(
            (space, 0_u8..6, prop::option::of(prop::option::of(0_u8..4))),
            0..60,
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 500,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn cached_view_matches_underlying_state(
            steps in steps(),
            rotations in proptest::collection::vec(any::<bool>(), 60)
        ) {
            let mut state = MemView::new();
            let cache = RefCell::new(ApplyCache::default());
            for ((space, key, change), rotate) in steps.into_iter().zip(rotations) {
                if rotate {
                    let mut cache = cache.borrow_mut();
                    cache.old = std::mem::take(&mut cache.young);
                }
                if let Some(value) = change {
                    let mut batch = Batch::default();
                    match value {
                        // Vary the length of the values.
                        Some(n) => batch.put(space, vec![key], vec![n; usize::from(n)]),
                        None => batch.delete(space, vec![key]),
                    }
                    cache.borrow_mut().record_batch(&batch);
                    state.commit(batch);
                }
                let view = CachedView {
                    base: &state,
                    cache: &cache,
                };
                prop_assert_eq!(view.get(space, &[key]), state.get(space, &[key]));
            }
        }
    }

    #[test]
    fn cache_evicts_unread_keys_first() {
        let mut cache = ApplyCache::default();
        let put = |cache: &mut ApplyCache, n: u32| {
            let mut batch = Batch::default();
            batch.put(Space::Meta, n.to_be_bytes().to_vec(), vec![1]);
            cache.record_batch(&batch);
        };
        let limit = u32::try_from(limits::MAX_APPLY_CACHE_KEYS).unwrap();
        for n in 0..limit * 3 {
            put(&mut cache, n);
            assert!(
                cache.get(Space::Meta, &0_u32.to_be_bytes()).is_some(),
                "a key that is read constantly stays cached"
            );
        }
        assert_eq!(
            cache.get(Space::Meta, &1_u32.to_be_bytes()),
            None,
            "an unread key is evicted"
        );
        assert!(cache.young.len() + cache.old.len() <= 2 * limits::MAX_APPLY_CACHE_KEYS);
        cache.clear();
        assert_eq!(cache.get(Space::Meta, &0_u32.to_be_bytes()), None);
    }

    #[test]
    fn cache_skips_long_keys() {
        let mut cache = ApplyCache::default();
        for (length, is_cached) in [
            (limits::MAX_APPLY_CACHE_KEY_BYTES, true),
            (limits::MAX_APPLY_CACHE_KEY_BYTES + 1, false),
        ] {
            let key = vec![b'k'; length];
            cache.record_read(Space::Meta, &key, None);
            assert_eq!(cache.contains_meta(&key), is_cached, "after a read");
            let mut batch = Batch::default();
            batch.put(Space::Meta, key.clone(), vec![1]);
            cache.record_batch(&batch);
            assert_eq!(
                cache.get(Space::Meta, &key).is_some(),
                is_cached,
                "after a write"
            );
        }
    }
}
