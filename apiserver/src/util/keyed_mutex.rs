//! An async mutex per key. Each mutex exists only while a task holds it or waits for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Serializes the tasks that use the same key.
#[derive(Debug, Default)]
pub(crate) struct KeyedMutex(Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>);

impl KeyedMutex {
    pub(crate) async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.mutex_for(key).lock_owned().await
    }

    /// Locks several keys. They are locked in sorted order, so two callers cannot deadlock.
    pub(crate) async fn lock_all(&self, keys: &BTreeSet<&str>) -> Vec<OwnedMutexGuard<()>> {
        let mut guards = Vec::with_capacity(keys.len());
        for key in keys {
            guards.push(self.lock(key).await);
        }
        guards
    }

    fn mutex_for(&self, key: &str) -> Arc<AsyncMutex<()>> {
        let mut mutexes = self.0.lock();
        if let Some(mutex) = mutexes.get(key).and_then(Weak::upgrade) {
            return mutex;
        }
        mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = Arc::default();
        mutexes.insert(key.to_owned(), Arc::downgrade(&mutex));
        mutex
    }
}
