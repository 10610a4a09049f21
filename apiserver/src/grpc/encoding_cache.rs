//! [`EncodingCache`]: the masked or protobuf forms of recently read objects, so that an event is
//! encoded once for all of its watchers.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kontiki_base::limits;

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

/// Approximates an LRU cache: when `recent` reaches half of the limit, it replaces `older`.
#[derive(Default)]
struct Generations {
    recent: HashMap<Key, Entry>,
    recent_bytes: usize,
    older: HashMap<Key, Entry>,
}

#[derive(Default)]
pub(crate) struct EncodingCache(Mutex<Generations>);

impl EncodingCache {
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
            if let Some(entry) = cache.recent.get(&key) {
                return Ok(entry.encoded.clone());
            }
            cache.older.get(&key).map(|entry| entry.encoded.clone())
        };
        let encoded = older.map_or_else(encode, Ok)?;
        let mut cache = self.lock();
        if cache.recent_bytes > limits::MAX_ENCODING_CACHE_BYTES / 2 {
            cache.older = std::mem::take(&mut cache.recent);
            cache.recent_bytes = 0;
        }
        cache.recent_bytes += ENTRY_OVERHEAD_BYTES + json.len() + encoded.len() + encoding.len();
        let entry = Entry {
            _json: json.clone(),
            encoded: encoded.clone(),
        };
        cache.recent.insert(key, entry);
        Ok(encoded)
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
