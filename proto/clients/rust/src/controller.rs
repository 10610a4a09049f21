//! Turns the changes of watched objects into calls of a reconcile function.

use std::collections::HashMap;
use std::fmt::Display;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use serde::de::DeserializeOwned;

use crate::backoff;
use crate::error::{Error, Result};
use crate::informer::Informer;
use crate::object::Key;
use crate::watch::Watch;
use crate::work_queue::WorkQueue;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Informers that feed one work queue.
#[derive(Default)]
pub struct Controller {
    queue: WorkQueue,
    /// Each future keeps an informer running, and completes if its watch fails.
    informers: FuturesUnordered<BoxFuture<'static, Error>>,
}

impl Controller {
    /// Returns the queue, so that other sources can add keys.
    pub fn queue(&self) -> WorkQueue {
        self.queue.clone()
    }

    /// Caches a watch's objects. A change queues the object's own key.
    pub fn watch<T: DeserializeOwned + Send + Sync + 'static>(
        &mut self,
        watch: Watch<T>,
    ) -> Informer<T> {
        self.watch_mapped(watch, |key, _| vec![key.clone()])
    }

    /// Caches a watch's objects. A change queues the `keys` of the old and of the new object, such
    /// as those of their owners.
    pub fn watch_mapped<T: DeserializeOwned + Send + Sync + 'static>(
        &mut self,
        watch: Watch<T>,
        keys: impl Fn(&Key, &T) -> Vec<Key> + Send + 'static,
    ) -> Informer<T> {
        let queue = self.queue();
        let informer = Informer::start(watch, move |key, old, new| {
            let states = old.into_iter().chain(new);
            let mut mapped: Vec<Key> = states.flat_map(|object| keys(key, object)).collect();
            mapped.dedup();
            for key in mapped {
                queue.add(key, Duration::ZERO);
            }
        });
        let running = informer.clone();
        self.informers
            .push(Box::pin(async move { running.failed().await }));
        informer
    }

    /// Reconciles one key at a time, until the future is dropped.
    ///
    /// `reconcile` can return a delay after which to call it again. If it fails, the error is logged
    /// and the key is retried with backoff.
    ///
    /// # Errors
    /// Returns the error of a watch that cannot continue.
    pub async fn run<F, E: Display>(mut self, mut reconcile: impl FnMut(Key) -> F) -> Result<()>
    where
        F: Future<Output = Result<Option<Duration>, E>>,
    {
        let mut failures: HashMap<Key, u32> = HashMap::new();
        loop {
            let key = tokio::select! {
                biased;
                Some(error) = self.informers.next() => return Err(error),
                key = self.queue.next() => key,
            };
            let earlier_failures = failures.remove(&key).unwrap_or(0);
            let delay = reconcile(key.clone()).await.unwrap_or_else(|error| {
                let delay = backoff::delay(MIN_BACKOFF, MAX_BACKOFF, earlier_failures);
                tracing::warn!("cannot reconcile {key}; retrying in {delay:?}: {error:#}");
                failures.insert(key.clone(), earlier_failures.saturating_add(1));
                Some(delay)
            });
            if let Some(delay) = delay {
                self.queue.add(key, delay);
            }
            // A key that is always due must not keep the informers from running.
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn key_is_reconciled_again_after_an_error_or_a_delay() {
        let controller = Controller::default();
        controller.queue().add(Key::new("", "a"), Duration::ZERO);
        let mut results = vec![Ok(None), Ok(Some(Duration::ZERO)), Err("failed")];
        let done = tokio::sync::Notify::new();
        let running = controller.run(|_| {
            if results.len() == 1 {
                done.notify_one();
            }
            std::future::ready(results.pop().unwrap())
        });
        tokio::select! {
            result = running => panic!("{result:?}"),
            () = done.notified() => {}
            () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the key was dropped"),
        }
    }
}
