//! Reads everything that a stopped member has stored, to recover a cluster from its last member.
//!
//! The member's state is not enough. A write is acknowledged once a quorum has it in the WAL, and
//! this member may have been part of that quorum without ever learning that the write was
//! committed. The whole WAL is therefore applied. That can include writes that were never
//! acknowledged, which is allowed: their clients got a timeout, not a refusal.

use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_mvcc::{Batch, Overlay, Scan, Space, View, ViewError};
use openraft::storage::RaftLogReader as _;

use super::log_store::{self, LogStore};
use crate::engine::{BoxView, inspect};
use crate::raft::consensus::Member;
use crate::raft::types::{self, Payload};
use crate::raft::wire::decode_membership;
use crate::wal::{FsDisk, Wal, WalOptions, WalRunner};

/// Number of WAL entries that are read at once.
const CHUNK_ENTRIES: u64 = 256;

/// A member's stored state with the rest of its WAL applied in memory.
struct ReplayedState {
    stored: BoxView,
    changes: Batch,
}

impl ReplayedState {
    fn overlay(&self) -> Overlay<'_> {
        Overlay {
            base: &*self.stored,
            batch: &self.changes,
        }
    }
}

impl View for ReplayedState {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.overlay().get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        self.overlay().into_scan(space, from, to, reverse)
    }
}

/// Returns the state and the members after the last WAL entry in the data directory `dir`. The
/// member must be stopped, and can be started from the directory again afterwards.
pub(crate) async fn read_stopped_member(dir: &Path) -> io::Result<(BoxView, Vec<Member>)> {
    let engine = inspect::open(&dir.join("engine"))
        .map_err(io::Error::other)?
        .ok_or_else(|| io::Error::other("it contains no state"))?;
    let disk = Arc::new(FsDisk::open(&dir.join("log"))?);
    let wal = Wal::open(disk, WalOptions::default(), WalRunner::Thread, 0)?;
    let replayed = replay(&engine, &wal).await;
    wal.close().await;
    replayed
}

async fn replay(engine: &inspect::ReadOnlyEngine, wal: &Wal) -> io::Result<(BoxView, Vec<Member>)> {
    let applied = engine.mark.pos;
    let status = wal.status();
    let missing = |index| io::Error::other(format!("entry {index} is missing from its WAL"));
    if applied.index < status.purged.index {
        return Err(missing(applied.index.next().get()));
    }
    let mut members = types::members(decode_membership(&engine.mark)?.membership());
    let mut state = ReplayedState {
        stored: engine.view(),
        changes: Batch::default(),
    };
    // After a crash, the state can be newer than the WAL, whose entries are then obsolete.
    if applied.index > status.purged.index && !log_store::contains_entry(wal, true, applied).await?
    {
        return Ok((Box::new(state), members));
    }
    let mut log = LogStore::new(wal.clone(), true, std::sync::Weak::new());
    // openraft counts from 0, so the last applied index is its index of the next entry.
    let mut next = applied.index.get();
    while next < status.last.index.get() {
        let entries = log.try_get_log_entries(next..next + CHUNK_ENTRIES).await?;
        if entries.is_empty() {
            return Err(missing(next + 1));
        }
        for entry in entries {
            next += 1;
            match &entry.payload {
                Payload::Blank => {}
                Payload::Membership(membership) => members = types::members(membership),
                Payload::Normal(proposal) => {
                    let commands = proposal
                        .commands()
                        .map_err(|error| io::Error::other(format!("entry {next}: {error}")))?;
                    for command in commands {
                        let pos = types::pos(entry.log_id);
                        let changes = &mut state.changes;
                        kontiki_mvcc::apply_without_reply(&*state.stored, pos, &command, changes)
                            .map_err(io::Error::other)?;
                    }
                }
            }
        }
    }
    Ok((Box::new(state), members))
}
