//! Blocking calls that may never return, such as a DNS lookup or a read from a network file system.
//!
//! Such a call cannot be cancelled, so every caller that gives up would leave a thread behind.
//! Callers with the same key therefore share one call, and the number of keys is limited.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::limits;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// The calls in progress, by key.
#[derive(Debug)]
pub(crate) struct BlockingCalls<V>(Arc<Mutex<BTreeMap<String, watch::Receiver<Option<V>>>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BlockingError {
    #[error("too many earlier calls have not returned")]
    TooManyCalls,
    #[error("the call panicked or was not started")]
    Aborted,
}

impl<V> Default for BlockingCalls<V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

/// Removes a key when its call ends in any way.
struct Pending<V>(BlockingCalls<V>, String);

impl<V> Drop for Pending<V> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl<V> BlockingCalls<V> {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Receiver<Option<V>>>> {
        self.0.lock()
    }

    pub(crate) fn is_pending(&self, key: &str) -> bool {
        self.lock().contains_key(key)
    }
}

impl<V: Clone + Send + Sync + 'static> BlockingCalls<V> {
    /// Returns the result of `call`, or of the call that is in progress for `key`. The caller needs
    /// a deadline of its own.
    pub(crate) async fn run(
        &self,
        key: &str,
        call: impl FnOnce() -> V + Send + 'static,
    ) -> Result<V, BlockingError> {
        let mut result = self.start(key, call)?;
        let value = result.wait_for(Option::is_some).await;
        let value = value.ok().and_then(|value| value.clone());
        value.ok_or(BlockingError::Aborted)
    }

    fn start(
        &self,
        key: &str,
        call: impl FnOnce() -> V + Send + 'static,
    ) -> Result<watch::Receiver<Option<V>>, BlockingError> {
        let mut calls = self.lock();
        if let Some(result) = calls.get(key) {
            return Ok(result.clone());
        }
        if calls.len() >= limits::MAX_BLOCKING_CALLS {
            return Err(BlockingError::TooManyCalls);
        }
        let (sender, result) = watch::channel(None);
        calls.insert(key.to_owned(), result.clone());
        drop(calls);
        let pending = Pending(Self(self.0.clone()), key.to_owned());
        tokio::task::spawn_blocking(move || {
            let value = call();
            drop(pending);
            sender.send_replace(Some(value));
        });
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_calls_use_one_thread_for_each_key_up_to_the_limit() {
        let calls = BlockingCalls::default();
        let mut releases = Vec::new();
        for key in 0..limits::MAX_BLOCKING_CALLS {
            let (release, released) = std::sync::mpsc::channel();
            releases.push(release);
            let key = key.to_string();
            let hanging = calls.run(&key, move || released.recv().unwrap_or(0));
            assert_eq!(hanging.now_or_never(), None);
        }
        assert_eq!(
            calls.run("new", || 1).await,
            Err(BlockingError::TooManyCalls)
        );
        let mut joined = Box::pin(calls.run("0", || unreachable!("the call is shared")));
        assert_eq!((&mut joined).now_or_never(), None);
        releases[0].send(7).unwrap();
        assert_eq!(joined.await, Ok(7));
        assert_eq!(calls.run("new", || 1).await, Ok(1));
    }
}
