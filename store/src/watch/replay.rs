//! Reads history from the storage engine for a watch that is catching up.

use kontiki_base::WatchId;
use kontiki_base::env::Env;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Event, KvError};
use kontiki_mvcc::{View, history};
use tokio::sync::oneshot;

use super::prev_kv::fill_prev_kvs;
use crate::read::Workers;

/// Approximate maximum number of events per read. The stream's other watches are served between
/// reads.
pub const MAX_REPLAY_EVENTS: usize = 1_000;

/// A contiguous part of a watch's history.
#[derive(Debug)]
pub struct HistoryChunk {
    /// The events in order. A revision is never split between chunks.
    pub events: Vec<Event>,
    /// `events` holds all matching events up to this revision.
    pub upto: Revision,
}

/// A history read in progress for one watch.
#[derive(Debug)]
pub struct PendingReplay {
    pub watch: WatchId,
    result: oneshot::Receiver<Result<HistoryChunk, KvError>>,
}

impl PendingReplay {
    /// Starts `read` on the workers for long reads.
    ///
    /// The read has its own task, so the caller can be canceled at any time without losing the
    /// result or its position in the workers' queue.
    pub fn spawn<F>(env: &dyn Env, workers: Workers, watch: WatchId, read: F) -> Self
    where
        F: FnOnce() -> Result<HistoryChunk, KvError> + Send + 'static,
    {
        let (tx, rx) = oneshot::channel();
        let read = move || {
            // Skip the read if the receiver has been dropped.
            if !tx.is_closed() {
                let _ = tx.send(read());
            }
            Ok(())
        };
        env.spawn(
            "watch.replay",
            Box::pin(async move { drop(workers.run(read).await) }),
        );
        Self { watch, result: rx }
    }

    /// Waits for the chunk, which is returned only once. Cancel-safe.
    ///
    /// # Errors
    /// The same as [`replay`], or [`KvError::Stopped`] if the runtime is shutting down.
    pub async fn recv(&mut self) -> Result<HistoryChunk, KvError> {
        (&mut self.result).await.unwrap_or(Err(KvError::Stopped))
    }
}

/// Reads the next chunk of changes to `range`, starting at revision `from`.
///
/// # Errors
/// [`KvError::Compacted`] with the compact revision, or [`KvError::Corrupt`].
pub fn replay(
    view: &dyn View,
    range: &KeyRange,
    from: Revision,
    prev_kv: bool,
) -> Result<HistoryChunk, KvError> {
    let (mut events, next) = history(view, range, from, MAX_REPLAY_EVENTS)?;
    let mut upto = Revision::new(next.get() - 1);
    if prev_kv {
        upto = fill_prev_kvs(view, &mut events)?.unwrap_or(upto);
    }
    Ok(HistoryChunk { events, upto })
}
