//! The keys that a controller has to reconcile.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::object::Key;

/// A queue for one consumer that holds each key at most once. Clones share their keys.
#[derive(Clone, Debug, Default)]
pub struct WorkQueue {
    keys: Arc<Mutex<Keys>>,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Keys {
    due: HashMap<Key, Instant>,
    by_time: BTreeSet<(Instant, Key)>,
}

impl WorkQueue {
    /// Makes a key due after `delay`, unless it is due earlier.
    pub fn add(&self, key: Key, delay: Duration) {
        let due = Instant::now() + delay;
        let mut keys = self.lock();
        if keys.due.get(&key).is_some_and(|earlier| *earlier <= due) {
            return;
        }
        if let Some(later) = keys.due.insert(key.clone(), due) {
            keys.by_time.remove(&(later, key.clone()));
        }
        keys.by_time.insert((due, key));
        self.changed.notify_one();
    }

    /// Waits until a key is due, and removes it.
    pub async fn next(&self) -> Key {
        loop {
            match self.pop() {
                Ok(key) => return key,
                Err(None) => self.changed.notified().await,
                Err(Some(due)) => tokio::select! {
                    () = self.changed.notified() => {}
                    () = tokio::time::sleep_until(due) => {}
                },
            }
        }
    }

    /// Returns a key that is due, or else when the next one is.
    fn pop(&self) -> Result<Key, Option<Instant>> {
        let mut keys = self.lock();
        let (due, key) = keys.by_time.pop_first().ok_or(None)?;
        if due > Instant::now() {
            keys.by_time.insert((due, key));
            return Err(Some(due));
        }
        keys.due.remove(&key);
        Ok(key)
    }

    fn lock(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_key_is_delivered_once_at_its_earliest_time() {
        let queue = WorkQueue::default();
        let hour = Duration::from_secs(3600);
        let key = |name| Key::new("", name);
        for (name, delay) in [
            ("never", hour),
            ("b", hour),
            ("a", Duration::ZERO),
            ("b", Duration::ZERO),
            ("a", Duration::ZERO),
            ("a", hour),
            ("c", Duration::from_millis(10)),
        ] {
            queue.add(key(name), delay);
        }
        for name in ["a", "b", "c"] {
            assert_eq!(queue.next().await, key(name));
        }
        assert_eq!(queue.lock().by_time.len(), 1);
    }
}
