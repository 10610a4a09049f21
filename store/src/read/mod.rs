//! The read path. Linearizable reads first wait for a read index; all reads then use the local
//! state.
//!
//! A point read of cached data takes two lookups (microseconds), so it runs in the request's task.
//! Reads that block on the disk, and all range scans, which can take seconds, run on other threads
//! (except in simulations) with bounded concurrency. This keeps them from exhausting memory or
//! starving the runtime, which also sends the Raft heartbeats.
//!
//! - `meter`: reserves memory for what the client of a port reads.
//! - `pool`: the thread pool for short reads that block on the disk.

pub(crate) mod meter;
pub(crate) mod pool;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kontiki_base::kv::{Consistency, KvError, RangeReq, RangeRes};
use kontiki_base::{limits, mutant};
use kontiki_mvcc::{ReadError, Space, View};
use kontiki_proto::trace::names;
use tokio::sync::Semaphore;
use tracing::Instrument as _;

use crate::metrics::Metrics;
use crate::raft::Consensus;
use crate::read::pool::ReadPool;

/// Provides consistent read views. The storage engine implements this.
pub trait ViewSource: Send + Sync + 'static {
    /// Returns a view of the latest committed state. Holding it pins disk space but does not block
    /// writers.
    fn view(&self) -> Box<dyn View + Send>;

    /// Like [`Self::view`], but a read that would block on the disk fails instead.
    fn cached_view(&self) -> Box<dyn View + Send> {
        self.view()
    }

    /// Returns the approximate size on disk in bytes.
    fn size(&self) -> u64;

    /// Returns the approximate number of bytes on disk that hold live data.
    fn size_in_use(&self) -> u64 {
        self.size()
    }

    /// Starts reclaiming the disk space of deleted data in the background.
    fn reclaim(&self) {}
}

/// Executes long-running reads.
#[derive(Clone, Debug)]
pub enum Workers {
    /// Runs reads in the calling task, for runtimes with a simulated clock.
    Inline,
    /// Runs reads on tokio's blocking threads. The semaphore limits concurrency.
    Threads(Arc<Semaphore>),
}

impl Workers {
    /// Returns [`Self::Threads`] with the default concurrency limit.
    pub fn threads() -> Self {
        Self::Threads(Arc::new(Semaphore::new(limits::MAX_CONCURRENT_RANGES)))
    }

    /// Runs a potentially slow read.
    ///
    /// # Errors
    /// Returns the error from `read`, or [`KvError::Stopped`] if the runtime is shutting down.
    pub async fn run<T, F>(&self, read: F) -> Result<T, KvError>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T, KvError> + Send + 'static,
    {
        match self {
            Self::Inline => read(),
            Self::Threads(semaphore) => {
                let _permit = semaphore.acquire().await.map_err(|_| KvError::Stopped)?;
                match tokio::task::spawn_blocking(read).await {
                    Ok(result) => result,
                    Err(error) if error.is_panic() => {
                        Err(KvError::Internal("a read panicked".into()))
                    }
                    Err(_) => Err(KvError::Stopped),
                }
            }
        }
    }
}

/// Serves reads from the local state machine.
#[derive(Clone)]
pub struct Reader {
    consensus: Arc<dyn Consensus>,
    views: Arc<dyn ViewSource>,
    workers: Workers,
    pool: ReadPool,
    queued_reads: Arc<AtomicUsize>,
    metrics: Arc<Metrics>,
}

impl Reader {
    pub fn new(
        consensus: Arc<dyn Consensus>,
        views: Arc<dyn ViewSource>,
        workers: Workers,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            consensus,
            views,
            workers,
            pool: ReadPool::default(),
            queued_reads: Arc::default(),
            metrics,
        }
    }

    /// Returns a view of this member's latest committed state.
    pub fn view(&self) -> Box<dyn View + Send> {
        self.views.view()
    }

    /// Returns the executor for long-running reads.
    pub const fn workers(&self) -> &Workers {
        &self.workers
    }

    /// Returns the approximate size on disk in bytes.
    pub fn size(&self) -> u64 {
        self.views.size()
    }

    /// Waits until every write acknowledged before this call is readable on this member (Raft read
    /// index).
    ///
    /// # Errors
    /// Returns [`KvError::TooManyRequests`] immediately if too many reads are already waiting, or
    /// any error from consensus.
    pub async fn read_barrier(&self) -> Result<(), KvError> {
        let _queued = QueuedRead::try_acquire(&self.queued_reads)?;
        let result = self
            .consensus
            .read_barrier()
            .instrument(tracing::debug_span!(names::READ_BARRIER))
            .await;
        if result.is_err() {
            self.metrics.reads_failed.inc();
        }
        result
    }

    /// Reads a range with the requested consistency.
    ///
    /// # Errors
    /// Returns [`KvError::EmptyKey`], [`KvError::Compacted`] or [`KvError::FutureRevision`]. A
    /// linearizable read can also fail like [`Reader::read_barrier`].
    pub async fn range(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        if req.range.start.is_empty() {
            return Err(KvError::EmptyKey);
        }
        // Mutant M53: linearizable reads skip the read barrier.
        if mutant!("M53", req.consistency == Consistency::Linearizable, false) {
            self.read_barrier().await?;
        }
        self.range_local(req).await
    }

    /// Reads a range from the local state, without a read barrier.
    ///
    /// # Errors
    /// The same as [`Reader::range`], except for read barrier errors.
    pub async fn range_local(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        self.metrics.ranges.inc();
        self.range_uncounted(req).await
    }

    /// Like [`Self::range_local`], for a read that no client has requested.
    pub(crate) async fn range_uncounted(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        // The count covers the whole range regardless of the limit, so only a single-key read is
        // certain to be cheap.
        if !req.range.is_single() || meter::is_active() {
            let view = meter::wrap(self.views.view());
            return self
                .workers
                .run(move || Ok(kontiki_mvcc::range(&*view, &req)?))
                .await;
        }
        let miss = match kontiki_mvcc::range(&*self.views.cached_view(), &req) {
            Err(ReadError::View(miss)) => miss,
            result => return Ok(result?),
        };
        // Cache miss: read from disk, which also reports any real read error. Use the two-record
        // lookup only if its first record was cached.
        let read = if miss.space == Space::Kv {
            kontiki_mvcc::range
        } else {
            kontiki_mvcc::range_by_versions
        };
        let view = self.views.view();
        let read = move || Ok(read(&*view, &req)?);
        match self.workers {
            Workers::Inline => read(),
            Workers::Threads(_) => self.pool.run(read).await,
        }
    }
}

impl Reader {
    /// Reads one page of a range from the local state: the first `limit` keys, and whether more
    /// follow. If `count` is set, also counts the whole range without reading its values.
    ///
    /// # Errors
    /// The same as [`Reader::range_local`].
    pub async fn page_local(
        &self,
        req: &RangeReq,
        limit: usize,
        count: bool,
    ) -> Result<RangeRes, KvError> {
        self.metrics.ranges.inc();
        let view = meter::wrap(self.views.view());
        let req = req.clone();
        let read = move || {
            let range = &req.range;
            let at = req.at;
            let mut res = RangeRes {
                revision: kontiki_mvcc::current_revisions(&*view)
                    .map_err(ReadError::from)?
                    .revision,
                ..RangeRes::default()
            };
            if count {
                res.count = kontiki_mvcc::range(
                    &*view,
                    &RangeReq {
                        count_only: true,
                        ..req.clone()
                    },
                )?
                .count;
            }
            if !req.count_only {
                (res.kvs, res.more) =
                    kontiki_mvcc::range_page(&*view, range, at, limit, req.keys_only)?;
            }
            Ok(res)
        };
        self.workers.run(read).await
    }
}

/// A slot in the bounded set of reads that are waiting for a read index.
struct QueuedRead<'a>(&'a AtomicUsize);

impl<'a> QueuedRead<'a> {
    fn try_acquire(queued_reads: &'a AtomicUsize) -> Result<Self, KvError> {
        if queued_reads.fetch_add(1, Ordering::Relaxed) >= limits::MAX_QUEUED_READS {
            queued_reads.fetch_sub(1, Ordering::Relaxed);
            return Err(KvError::TooManyRequests);
        }
        Ok(Self(queued_reads))
    }
}

impl Drop for QueuedRead<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;
    use std::sync::mpsc;
    use std::time::Duration;

    use bytes::Bytes;
    use kontiki_base::KeyRange;
    use kontiki_mvcc::{MemView, Scan, ViewError};
    use parking_lot::Mutex;

    use super::*;

    /// An empty store whose disk reads block until the channel's sender is dropped.
    #[derive(Clone)]
    struct BlockedDisk(Arc<Mutex<mpsc::Receiver<()>>>);

    /// A view of the disk, or of the empty cache if `None`.
    struct DiskView(Option<BlockedDisk>);

    impl ViewSource for BlockedDisk {
        fn view(&self) -> Box<dyn View + Send> {
            Box::new(DiskView(Some(self.clone())))
        }

        fn cached_view(&self) -> Box<dyn View + Send> {
            Box::new(DiskView(None))
        }

        fn size(&self) -> u64 {
            0
        }
    }

    impl View for DiskView {
        fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
            let view_error = |reason: &str| ViewError {
                space,
                reason: reason.to_owned(),
            };
            let disk = self
                .0
                .as_ref()
                .ok_or_else(|| view_error("it is not in memory"))?;
            match disk.0.lock().recv_timeout(Duration::from_secs(10)) {
                Err(mpsc::RecvTimeoutError::Disconnected) => MemView::new().get(space, key),
                _ => Err(view_error("the read blocked the runtime thread")),
            }
        }

        fn scan<'a>(&'a self, _: Space, _: Bound<&[u8]>, _: Bound<&[u8]>, _: bool) -> Scan<'a> {
            Box::new(std::iter::empty())
        }
    }

    /// Raft and its heartbeats run on the same thread as requests.
    #[tokio::test]
    async fn disk_read_does_not_block_runtime_thread() {
        let (unblock, blocked) = mpsc::channel();
        let disk = Arc::new(BlockedDisk(Arc::new(Mutex::new(blocked))));
        let reader = Reader::new(
            crate::testing::test_member().consensus,
            disk,
            Workers::threads(),
            Arc::default(),
        );
        let (read, ()) = tokio::join!(
            reader.range_local(RangeReq::new(KeyRange::single("k"))),
            async { drop(unblock) }
        );
        assert_eq!(read.unwrap().kvs, []);
    }
}
