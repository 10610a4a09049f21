//! openraft's log storage, implemented on the WAL.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Weak;

use futures::stream::{self, Stream};
use kontiki_base::ids::{LogIndex, LogPos};
use kontiki_base::invariant::Invariant;
use kontiki_base::{check, limits, mutant, require};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use super::prefetch::Prefetcher;
use crate::raft::task::run_blocking;
use crate::raft::types::{Entry, LogId, Payload, TypeConfig, Vote};
use crate::raft::{types, wire};
use crate::wal::{Wal, WalEntry, WalError, WalRead, WriteCallback};

/// Adapts the WAL to [`RaftLogStorage`]. A clone is another reader of the same WAL.
#[derive(Clone)]
pub(crate) struct LogStore {
    wal: Wal,
    /// Whether to read files in the calling task.
    inline: bool,
    /// Receives appended proposals for early prefetch.
    prefetcher: Weak<Prefetcher>,
    /// The last entry that openraft has reported as committed since this member started.
    committed: LogPos,
}

impl LogStore {
    pub(crate) fn new(wal: Wal, inline: bool, prefetcher: Weak<Prefetcher>) -> Self {
        Self {
            wal,
            inline,
            prefetcher,
            committed: LogPos::default(),
        }
    }

    async fn read(&self, from: LogIndex, to: LogIndex, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let entries = read_entries(&self.wal, self.inline, from, to, max_bytes).await?;
        entries
            .into_iter()
            .map(|e| wire::from_wal_entry(e).ok_or_else(invalid_entry))
            .collect()
    }
}

/// Reads entries from memory or, if they are not cached, from the segment files. With `inline`,
/// file reads run in the calling task.
async fn read_entries(
    wal: &Wal,
    inline: bool,
    from: LogIndex,
    to: LogIndex,
    max_bytes: usize,
) -> io::Result<Vec<WalEntry>> {
    match wal.read(from, to, max_bytes)? {
        WalRead::Cached(entries) => Ok(entries),
        WalRead::Disk(disk_read) => Ok(run_blocking(inline, move || disk_read.run()).await??),
    }
}

/// Returns whether the WAL has an entry with exactly this term and index.
pub(crate) async fn contains_entry(wal: &Wal, inline: bool, pos: LogPos) -> io::Result<bool> {
    Ok(
        read_entries(wal, inline, pos.index, pos.index.next(), usize::MAX)
            .await?
            .first()
            .is_some_and(|entry| entry.pos == pos),
    )
}

fn invalid_entry() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "cannot decode a WAL entry")
}

/// Converts a range of openraft's 0-based indexes to a half-open range of 1-based WAL indexes.
fn to_wal_range(range: &impl RangeBounds<u64>) -> (LogIndex, LogIndex) {
    let from = match range.start_bound() {
        Bound::Included(i) => i + 1,
        Bound::Excluded(i) => i + 2,
        Bound::Unbounded => 1,
    };
    let to = match range.end_bound() {
        Bound::Included(i) => i.saturating_add(2),
        Bound::Excluded(i) => i.saturating_add(1),
        Bound::Unbounded => u64::MAX,
    };
    (LogIndex::new(from), LogIndex::new(to))
}

fn write_callback() -> (WriteCallback, oneshot::Receiver<Result<(), WalError>>) {
    let (tx, rx) = oneshot::channel();
    // The receiver is dropped only when Raft has stopped.
    (Box::new(move |result| drop(tx.send(result))), rx)
}

/// Returns the callback of a write that nobody waits for. A failure stops the WAL, so Raft learns of
/// it from the next write.
fn log_failure() -> WriteCallback {
    Box::new(|result| {
        if let Err(error) = result {
            tracing::warn!(%error, "a write to the WAL has failed");
        }
    })
}

async fn wait_for_write(result: oneshot::Receiver<Result<(), WalError>>) -> io::Result<()> {
    match result.await {
        Ok(result) => result.map_err(io::Error::from),
        Err(_) => Err(io::Error::other("the WAL is closed")),
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = to_wal_range(&range);
        self.read(from, to, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.wal.status().vote.map(types::from_wal_vote))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(
            LogIndex::new(start + 1),
            LogIndex::new(end + 1),
            limits::MAX_RAFT_APPEND_BYTES,
        )
        .await
    }

    /// Reads in pages, so that catching up never holds the whole log in memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = to_wal_range(&range);
        let pages = stream::unfold(
            (self.clone(), from, false),
            move |(store, from, is_done)| async move {
                if is_done || from >= to {
                    return None;
                }
                let page = store
                    .read(from, to, limits::MAX_RAFT_APPLY_CHUNK_BYTES)
                    .await;
                let next = page
                    .as_ref()
                    .ok()
                    .and_then(|p| p.last())
                    .map(|e| types::pos(e.log_id).index.next());
                let items: Vec<_> = match page {
                    Ok(entries) => entries.into_iter().map(Ok).collect(),
                    Err(error) => vec![Err(error)],
                };
                Some((
                    stream::iter(items),
                    (store, next.unwrap_or(from), next.is_none()),
                ))
            },
        );
        Box::pin(futures::StreamExt::flatten(pages))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let status = self.wal.status();
        Ok(LogState {
            last_purged_log_id: types::log_id(status.purged),
            last_log_id: types::log_id(status.last),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = types::to_wal_vote(vote);
        let stored = self.wal.status().vote;
        require!(
            Invariant::VoteForward,
            stored.is_none_or(|stored| stored.term <= vote.term),
            "{vote:?} replaces {stored:?}"
        );
        // Raft does nothing else until this returns. A vote that only names the winner of a term that
        // is already on disk promises nothing new, so it need not be waited for.
        if vote.committed && stored.is_some_and(|stored| stored.term == vote.term) {
            // Mutant M02: the vote is not persisted.
            mutant!("M02", self.wal.vote(vote, log_failure()).await, ());
            return Ok(());
        }
        let (done, result) = write_callback();
        // Mutant M02: the vote is not persisted.
        mutant!("M02", self.wal.vote(vote, done).await, return Ok(()));
        // Mutant M03: the vote is acknowledged before it is fsynced.
        mutant!("M03", wait_for_write(result).await, Ok(()))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.committed = types::pos_or_zero(committed);
        self.wal.hint_committed(self.committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let status = self.wal.status();
        // After a crash, the commit hint may be ahead of the last surviving entry. The surviving
        // entries are still committed, because they are a prefix of the log that held the hinted
        // entry.
        let committed = if status.committed.index > status.last.index {
            status.last
        } else {
            status.committed
        };
        Ok(types::log_id(committed))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let prefetcher = self
            .prefetcher
            .upgrade()
            .filter(|prefetcher| prefetcher.is_cold());
        let mut traced = Vec::new();
        let mut proposals = Vec::new();
        let collect_entry = |entry: &Entry| {
            traced.extend(
                types::trace_context(entry).map(|trace| (types::pos(entry.log_id).index, trace)),
            );
            if let (Some(_), Payload::Normal(proposal)) = (&prefetcher, &entry.payload) {
                proposals.push(proposal.clone());
            }
        };
        let entries = entries
            .into_iter()
            .inspect(collect_entry)
            .map(wire::to_wal_entry)
            .collect();
        if let Some(prefetcher) = prefetcher {
            prefetcher.prefetch_early(&proposals);
        }
        self.wal
            .append(
                entries,
                traced,
                Box::new(move |result| callback.io_completed(result.map_err(io::Error::from))),
            )
            .await;
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let after = types::pos_or_zero(last_log_id);
        // Not fatal: if the disks of a quorum have lost entries, this member must follow them.
        check!(
            Invariant::CommittedStays,
            after.index >= self.committed.index,
            "truncating after {after:?}, but {:?} is committed",
            self.committed
        );
        let (done, result) = write_callback();
        self.wal.truncate(after, done).await;
        wait_for_write(result).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let upto = types::pos(log_id);
        // A leader that waited for a slow disk here would send no heartbeats. If a crash loses the
        // purge, the WAL merely keeps more entries. Only a snapshot purges beyond the last entry.
        // Mutant M133: Raft waits for the fsync of every purge.
        if mutant!("M133", upto <= self.wal.status().last, false) {
            self.wal.purge(upto, log_failure()).await;
            return Ok(());
        }
        let (done, result) = write_callback();
        self.wal.purge(upto, done).await;
        wait_for_write(result).await
    }
}
