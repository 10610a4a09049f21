//! One watch of several selections, whose events arrive in the store's order.
//!
//! Each selection has an ordinary [`Watch`], and a revision up to which that watch has been read.
//! An event is delivered when all watches have been read up to its revision.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt as _, join_all, select_all};
use kontiki_base::Revision;
use kontiki_base::env::MonoTime;

use super::state::Verbs;
use super::watch::{BOOKMARK_INTERVAL, Progress, Watch, WatchItem};
use crate::error::Result;
use crate::faults::leases::Hit;
use crate::faults::watch::WatchFaults;
use crate::request::options::{WatchRequest, WatchStart};
use crate::storage::list::Selection;

/// How often the watches are checked for errors while the caches are behind an event.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);

/// An event, with the index of its selection.
pub(crate) type MergedItem = (usize, WatchItem);

struct Source {
    watch: Watch,
    /// The changes that have been read but not delivered: at most one batch.
    queue: VecDeque<(Revision, WatchItem)>,
    /// The watch has no further changes up to this revision.
    read_through: Revision,
}

pub(crate) struct MergedWatch {
    verbs: Arc<Verbs>,
    sources: Vec<Source>,
    /// The revision at which the client first has a consistent state, until it has. The initial
    /// objects of different selections can be from different revisions; this is the latest.
    synced_at: Option<Revision>,
    next_bookmark: MonoTime,
}

impl Verbs {
    /// Starts a watch of the changes after a revision, or of the existing objects and their
    /// changes. There must be at least one selection.
    pub(crate) async fn watch_merged(
        self: &Arc<Self>,
        selections: Vec<Selection>,
        after: Option<Revision>,
    ) -> Result<MergedWatch> {
        let start = match after {
            Some(revision) => WatchStart::After(revision),
            None => WatchStart::InitialEvents(Some(self.storage.quorum_revision().await?)),
        };
        let mut sources = Vec::with_capacity(selections.len());
        for selection in selections {
            let request = WatchRequest {
                selection,
                start,
                allow_bookmarks: false,
                send_initial_events_end: false,
                timeout: None,
            };
            let watch = self.watch(request).await?;
            sources.push(Source {
                read_through: watch.delivered_revision(),
                queue: VecDeque::new(),
                watch,
            });
        }
        let latest = sources.iter().map(|source| source.read_through).max();
        Ok(MergedWatch {
            verbs: self.clone(),
            sources,
            synced_at: latest.filter(|_| after.is_none()),
            next_bookmark: self.env.now_mono().plus(BOOKMARK_INTERVAL),
        })
    }
}

impl Source {
    /// Reads the next batch of changes. Returns whether the watch may have more at once.
    async fn refill(&mut self) -> Result<bool> {
        match self.watch.advance().await? {
            Progress::Idle(revision) => {
                self.read_through = self.read_through.max(revision);
                Ok(false)
            }
            Progress::Items(items) => {
                self.read_through = self.read_through.max(self.watch.delivered_revision());
                for item in items {
                    if let WatchItem::Change(_, change) = &item {
                        self.queue.push_back((change.revision, item));
                    }
                }
                Ok(true)
            }
        }
    }
}

impl MergedWatch {
    /// Returns the next batch of events, or `None` at the end of the watch. A batch never splits a
    /// revision. The watch must not be used after an error.
    pub(crate) async fn next(&mut self) -> Option<Result<Vec<MergedItem>>> {
        let faults: Vec<_> = self
            .sources
            .iter()
            .filter_map(|s| s.watch.faults())
            .collect();
        if faults.is_empty() {
            return self.next_batch().await.transpose();
        }
        let (hit, index) = tokio::select! {
            biased;
            interrupted = interruption(&faults) => interrupted,
            batch = self.next_with_lag(&faults) => return batch.transpose(),
        };
        faults[index].final_error(hit).await.map(Err)
    }

    async fn next_with_lag(
        &mut self,
        faults: &[Arc<WatchFaults>],
    ) -> Result<Option<Vec<MergedItem>>> {
        let batch = self.next_batch().await?;
        let mut sources = BTreeSet::new();
        for (index, item) in batch.iter().flatten() {
            if !item.is_initial() {
                self.sources[*index].watch.count_for_faults(item);
                sources.insert(*index);
            }
        }
        let lags: Vec<_> = sources.into_iter().map(|i| faults[i].lag()).collect();
        join_all(lags).await;
        Ok(batch)
    }

    async fn next_batch(&mut self) -> Result<Option<Vec<MergedItem>>> {
        for (index, source) in self.sources.iter_mut().enumerate() {
            if let Some(items) = source.watch.next_initial_batch().await? {
                return Ok(Some(items.into_iter().map(|item| (index, item)).collect()));
            }
        }
        while !self.verbs.shutdown.has_begun() {
            let mut has_more = false;
            for source in self.sources.iter_mut().filter(|s| s.queue.is_empty()) {
                has_more |= source.refill().await?;
            }
            let read_through = self.sources.iter().map(|s| s.read_through).min();
            let read_through = read_through.unwrap_or(Revision::ZERO);
            let items = self.take_through(read_through);
            if !items.is_empty() {
                return Ok(Some(items));
            }
            if !has_more {
                self.wait_for_progress(read_through).await;
            }
        }
        Ok(None)
    }

    /// Removes the events up to a revision from the queues, and adds a bookmark if one is due.
    fn take_through(&mut self, read_through: Revision) -> Vec<MergedItem> {
        let synced_at = self.synced_at.take_if(|at| *at <= read_through);
        let through = synced_at.unwrap_or(read_through);
        let mut events = Vec::new();
        for (index, source) in self.sources.iter_mut().enumerate() {
            let count = source.queue.partition_point(|(at, _)| *at <= through);
            events.extend(
                source
                    .queue
                    .drain(..count)
                    .map(|(at, item)| (at, index, item)),
            );
        }
        events.sort_by_key(|(at, ..)| *at);
        let mut items: Vec<_> = events.into_iter().map(|(_, i, item)| (i, item)).collect();
        let now = self.verbs.env.now_mono();
        if synced_at.is_some() || (self.synced_at.is_none() && now >= self.next_bookmark) {
            self.next_bookmark = now.plus(BOOKMARK_INTERVAL);
            items.push((0, WatchItem::Bookmark(through, synced_at.is_some())));
        }
        items
    }

    async fn wait_for_progress(&mut self, read_through: Revision) {
        let verbs = &self.verbs;
        if self.synced_at.is_some() || self.sources.iter().any(|s| !s.queue.is_empty()) {
            // One cache has a later revision than the others. They may get no event for it.
            let caches = &verbs.storage.watch_cache;
            caches
                .wait_for_revision(read_through.next(), CATCH_UP_INTERVAL)
                .await;
            return;
        }
        let changes = self.sources.iter_mut().map(|s| s.watch.changed().boxed());
        tokio::select! {
            _ = select_all(changes) => {}
            () = verbs.env.sleep(self.next_bookmark.since(verbs.env.now_mono())) => {}
            () = verbs.shutdown.wait() => {}
        }
    }
}

/// Completes when a fault ends one of the watches, with the index of that watch.
async fn interruption(faults: &[Arc<WatchFaults>]) -> (Hit, usize) {
    let waiting = faults.iter().map(|faults| faults.interruption().boxed());
    let (hit, index, _) = select_all(waiting).await;
    (hit, index)
}
