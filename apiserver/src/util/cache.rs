//! A bounded cache for the results of authentication and authorization.

use std::collections::HashMap;
use std::sync::Arc;

use kontiki_base::limits;
use parking_lot::Mutex;

/// A cache with two generations. When the new generation is full, the old one is
/// dropped, along with all entries that were not used in the meantime.
pub(crate) struct ResultCache<T>(Mutex<[HashMap<Box<str>, Arc<T>>; 2]>);

impl<T> Default for ResultCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> ResultCache<T> {
    /// Looks up a key and moves its entry to the new generation.
    pub(crate) fn get(&self, key: &str) -> Option<Arc<T>> {
        let mut generations = self.0.lock();
        if let Some(value) = generations[0].get(key) {
            return Some(Arc::clone(value));
        }
        let (key, value) = generations[1].remove_entry(key)?;
        insert_into(&mut generations, key, &value);
        Some(value)
    }

    pub(crate) fn insert(&self, key: &str, value: &Arc<T>) {
        insert_into(&mut self.0.lock(), key.into(), value);
    }
}

fn insert_into<T>(generations: &mut [HashMap<Box<str>, Arc<T>>; 2], key: Box<str>, value: &Arc<T>) {
    if generations[0].len() >= limits::MAX_CACHED_TOKENS / 2 {
        generations[1] = std::mem::take(&mut generations[0]);
    }
    generations[0].insert(key, Arc::clone(value));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_keeps_recently_used_tokens() {
        let cache = ResultCache::default();
        cache.insert("often", &Arc::new(0));
        for i in 1..=2 * limits::MAX_CACHED_TOKENS {
            cache.insert(&i.to_string(), &Arc::new(i));
            assert!(cache.get("often").is_some(), "after {i}");
        }
        assert!(cache.get("1").is_none());
        let size: usize = cache.0.lock().iter().map(HashMap::len).sum();
        assert!(size <= limits::MAX_CACHED_TOKENS, "{size}");
    }
}
