//! A bounded cache whose entries expire.

use std::collections::BTreeMap;

use kontiki_base::env::MonoTime;
use parking_lot::{Mutex, MutexGuard};

/// When the cache is full, a new entry replaces the one that expires first.
pub(crate) struct TtlCache<K, V> {
    entries: Mutex<BTreeMap<K, (V, MonoTime)>>,
    capacity: usize,
}

impl<K: Ord + Clone, V: Clone> TtlCache<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            entries: Mutex::default(),
            capacity,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<K, (V, MonoTime)>> {
        self.entries.lock()
    }

    pub(crate) fn get(&self, key: &K, now: MonoTime) -> Option<V> {
        let entries = self.lock();
        let (value, expires_at) = entries.get(key)?;
        (now < *expires_at).then(|| value.clone())
    }

    pub(crate) fn insert(&self, key: K, value: V, expires_at: MonoTime) {
        let mut entries = self.lock();
        if entries.len() >= self.capacity && !entries.contains_key(&key) {
            let first_to_expire = entries.iter().min_by_key(|(_, (_, expiry))| *expiry);
            if let Some(evicted) = first_to_expire.map(|(key, _)| key.clone()) {
                entries.remove(&evicted);
            }
        }
        entries.insert(key, (value, expires_at));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn entries_expire_and_the_first_to_expire_is_evicted() {
        let at = |seconds| MonoTime(Duration::from_secs(seconds));
        let cache = TtlCache::new(2);
        for (key, expiry) in [("a", 30), ("b", 10), ("c", 20)] {
            cache.insert(key, (), at(expiry));
        }
        let present = |now| ["a", "b", "c"].map(|key| cache.get(&key, at(now)).is_some());
        assert_eq!(present(0), [true, false, true]);
        assert_eq!(present(20), [true, false, false]);
    }
}
