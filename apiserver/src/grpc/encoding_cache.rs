//! [`EncodingCache`]: the masked or protobuf forms of recently read objects, so that an event is
//! encoded once for all of its watchers.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::limits;
use parking_lot::{Mutex, MutexGuard};

/// The approximate size of an entry, without its data.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// The address and length of an object's JSON, which all readers of the watch cache share, and a
/// description of the encoding.
type Key = (usize, usize, Arc<str>);

struct Entry {
    /// Keeps the address in the key from being reused for another object.
    _json: Bytes,
    encoded: Bytes,
}

#[derive(Default)]
struct Generation {
    entries: HashMap<Key, Entry>,
    bytes: usize,
}

/// Approximates an LRU cache: when `recent` reaches half of the limit, it replaces `older`.
struct Generations {
    recent: Generation,
    older: Generation,
    max_bytes: usize,
}

pub(crate) struct EncodingCache(Mutex<Generations>);

impl Default for EncodingCache {
    fn default() -> Self {
        Self(Mutex::new(Generations {
            recent: Generation::default(),
            older: Generation::default(),
            max_bytes: limits::MAX_ENCODING_CACHE_BYTES,
        }))
    }
}

impl EncodingCache {
    /// Sets the cache's share of the memory budget, and evicts what exceeds it.
    pub(crate) fn set_limit(&self, bytes: usize) {
        let cache = &mut *self.lock();
        cache.max_bytes = bytes.min(limits::MAX_ENCODING_CACHE_BYTES);
        for generation in [&mut cache.recent, &mut cache.older] {
            if generation.bytes > cache.max_bytes / 2 {
                *generation = Generation::default();
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        let cache = self.lock();
        cache.recent.bytes + cache.older.bytes
    }

    /// Returns the cached form of an object, or calls `encode` and caches its result.
    pub(super) fn get_or_encode<E>(
        &self,
        json: &Bytes,
        encoding: &Arc<str>,
        encode: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        let key = (json.as_ptr().addr(), json.len(), encoding.clone());
        let older = {
            let cache = self.lock();
            if let Some(entry) = cache.recent.entries.get(&key) {
                return Ok(entry.encoded.clone());
            }
            cache.older.entries.get(&key).map(|e| e.encoded.clone())
        };
        let encoded = older.map_or_else(encode, Ok)?;
        let bytes = ENTRY_OVERHEAD_BYTES + json.len() + encoded.len() + encoding.len();
        let mut cache = self.lock();
        let max_generation_bytes = cache.max_bytes / 2;
        if bytes > max_generation_bytes {
            return Ok(encoded);
        }
        if cache.recent.bytes + bytes > max_generation_bytes {
            cache.older = std::mem::take(&mut cache.recent);
        }
        cache.recent.bytes += bytes;
        let entry = Entry {
            _json: json.clone(),
            encoded: encoded.clone(),
        };
        cache.recent.entries.insert(key, entry);
        Ok(encoded)
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_is_encoded_once_for_each_encoding_until_it_is_evicted() {
        let cache = EncodingCache::default();
        let is_cached = |json: &Bytes, encoding: &str| {
            let mut is_cached = true;
            let encode = || {
                is_cached = false;
                Ok::<_, ()>(Bytes::new())
            };
            cache.get_or_encode(json, &encoding.into(), encode).unwrap();
            is_cached
        };
        let json = Bytes::from(vec![0; 10]);
        assert!(!is_cached(&json, "a"));
        assert!(is_cached(&json.clone(), "a"));
        assert!(!is_cached(&json, "b"));
        for _ in 0..8 {
            let large = Bytes::from(vec![0; limits::MAX_ENCODING_CACHE_BYTES / 4]);
            assert!(!is_cached(&large, "a"));
        }
        assert!(!is_cached(&json, "a"));
    }
}
