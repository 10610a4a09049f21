//! The state needed to resume interrupted snapshot transfers.
//!
//! The sender keeps its checkpoint, and the receiver keeps the files received so far. Both expire
//! because they use disk space, and neither survives a restart.
//!
//! An incoming snapshot is stored next to the current state. A member without space for both stays
//! behind, and reports that it is short of space.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::ids::{LogIndex, MemberId};
use parking_lot::Mutex;

use crate::engine::space::SpaceLimits;
use crate::raft::types::{LogId, SnapshotMeta};
use crate::raft::wire;

/// How long the files of an interrupted transfer are kept.
const INTERRUPTED_TRANSFER_TTL: Duration = Duration::from_secs(120);

/// The reason why a member cannot start to receive a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IncomingError {
    #[error("cannot create a directory for the snapshot: {0}")]
    CreateDir(std::io::Error),
    #[error(
        "not enough disk space on the receiver for the remaining {remaining} bytes of the snapshot"
    )]
    NoSpace { remaining: u64 },
}

/// A directory that is removed on drop.
pub(crate) struct ScratchDir(pub(crate) PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if self.0.exists()
            && let Err(error) = std::fs::remove_dir_all(&self.0)
        {
            tracing::warn!(
                dir = %self.0.display(),
                %error,
                "failed to remove snapshot directory; it will be removed at the next start"
            );
        }
    }
}

/// A checkpoint that is being sent.
#[derive(Clone)]
pub(crate) struct OutgoingSnapshot {
    pub(crate) transfer_id: u64,
    pub(crate) scratch: Arc<ScratchDir>,
    pub(crate) meta: SnapshotMeta,
    pub(crate) files: Arc<[(String, u64)]>,
}

/// A receiver's progress: the number of complete files, and the bytes received of the next file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransferPosition {
    pub(crate) file: u64,
    pub(crate) offset: u64,
}

impl TransferPosition {
    pub(crate) fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(16);
        out.put_u64(self.file);
        out.put_u64(self.offset);
        out.freeze()
    }

    pub(crate) fn decode(buf: &mut Bytes) -> Option<Self> {
        Some(Self {
            file: wire::get_u64(buf)?,
            offset: wire::get_u64(buf)?,
        })
    }
}

/// The files received so far of an incoming snapshot.
struct PartialSnapshot {
    transfer_id: u64,
    files: Vec<(String, u64)>,
    dir: ScratchDir,
    position: TransferPosition,
}

impl PartialSnapshot {
    fn remaining_bytes(&self) -> u64 {
        let complete_files = usize::try_from(self.position.file).unwrap_or(usize::MAX);
        let sizes = self
            .files
            .iter()
            .skip(complete_files)
            .map(|(_, size)| *size);
        sizes
            .fold(0, u64::saturating_add)
            .saturating_sub(self.position.offset)
    }
}

/// The snapshot transfers that can be resumed.
#[derive(Default)]
pub(crate) struct SnapshotTransfers {
    /// For each receiver, the checkpoint and the time when it was last in use.
    outgoing: Mutex<BTreeMap<MemberId, (OutgoingSnapshot, MonoTime)>>,
    /// The last incoming transfer if it was interrupted, and the time of the interruption.
    partial: Mutex<Option<(PartialSnapshot, MonoTime)>>,
    /// The size of the last incoming snapshot if it did not fit, and when it was refused.
    refused: Mutex<Option<(u64, MonoTime)>>,
}

/// A refused snapshot counts as needed for this long. The leader offers it more often.
const REFUSAL_TTL: Duration = Duration::from_secs(5);

impl SnapshotTransfers {
    /// Returns the checkpoint kept for a member if it reaches `min_log_id`. An older one is
    /// discarded.
    pub(crate) fn resume_outgoing(
        &self,
        to: MemberId,
        min_log_id: Option<LogId>,
    ) -> Option<OutgoingSnapshot> {
        let mut by_member = self.outgoing.lock();
        match by_member.get(&to) {
            Some((snapshot, _)) if snapshot.meta.last_log_id >= min_log_id => {
                Some(snapshot.clone())
            }
            Some(_) => {
                by_member.remove(&to);
                None
            }
            None => None,
        }
    }

    /// Keeps a member's checkpoint until the transfer completes or has been idle for
    /// [`INTERRUPTED_TRANSFER_TTL`].
    pub(crate) fn insert_outgoing(&self, to: MemberId, snapshot: OutgoingSnapshot, now: MonoTime) {
        self.outgoing.lock().insert(to, (snapshot, now));
    }

    /// Returns the metadata of the oldest checkpoint that is kept for sending.
    pub(crate) fn oldest_outgoing_meta(&self) -> Option<SnapshotMeta> {
        self.outgoing
            .lock()
            .values()
            .map(|(snapshot, _)| &snapshot.meta)
            .min_by_key(|meta| meta.last_log_id)
            .cloned()
    }

    /// Drops the checkpoints that end before the WAL's purged index. Their receivers could not
    /// catch up from the log, so they would be sent over and over.
    pub(crate) fn drop_older_than(&self, purged: LogIndex) {
        self.outgoing.lock().retain(|_, (snapshot, _)| {
            snapshot
                .meta
                .last_log_id
                .is_some_and(|last| last.index + 1 >= purged.get())
        });
    }

    /// Drops a member's checkpoint after the member has received it.
    pub(crate) fn finish_outgoing(&self, to: MemberId) {
        self.outgoing.lock().remove(&to);
    }

    /// Starts an incoming transfer, or resumes the interrupted one. Fails if the remaining bytes do
    /// not fit on the disk.
    pub(crate) fn begin_incoming(
        self: &Arc<Self>,
        scratch: &Path,
        env: &Arc<dyn Env>,
        space_limits: &Arc<SpaceLimits>,
        transfer_id: u64,
        files: &[(String, u64)],
    ) -> Result<IncomingSnapshot, IncomingError> {
        let previous = self.partial.lock().take();
        let partial = match previous {
            Some((partial, _)) if partial.transfer_id == transfer_id && partial.files == files => {
                partial
            }
            other => {
                drop(other);
                let dir = ScratchDir(scratch.join(format!("in-{:016x}", env.random_u64())));
                std::fs::create_dir(&dir.0).map_err(IncomingError::CreateDir)?;
                PartialSnapshot {
                    transfer_id,
                    files: files.to_vec(),
                    dir,
                    position: TransferPosition::default(),
                }
            }
        };
        let remaining = partial.remaining_bytes();
        let fits = space_limits.has_space_for(remaining);
        *self.refused.lock() = (!fits).then(|| (remaining, env.now_mono()));
        if !fits {
            return Err(IncomingError::NoSpace { remaining });
        }
        Ok(IncomingSnapshot {
            partial: Some(partial),
            transfers: Arc::clone(self),
            env: env.clone(),
            space_limits: space_limits.clone(),
        })
    }

    /// Returns the size of the snapshot that this member needs but has no space for.
    pub(crate) fn refused_bytes(&self, now: MonoTime) -> Option<u64> {
        let (bytes, refused_at) = (*self.refused.lock())?;
        (now.since(refused_at) < REFUSAL_TTL).then_some(bytes)
    }

    /// Drops the interrupted transfers that have expired. An active transfer does not expire,
    /// because its sending or receiving task also holds it.
    pub(crate) fn expire(&self, now: MonoTime) {
        self.outgoing.lock().retain(|_, (snapshot, last_used)| {
            if Arc::strong_count(&snapshot.scratch) > 1 {
                *last_used = now;
            }
            now.since(*last_used) < INTERRUPTED_TRANSFER_TTL
        });
        let mut partial = self.partial.lock();
        if partial
            .as_ref()
            .is_some_and(|(_, last_used)| now.since(*last_used) >= INTERRUPTED_TRANSFER_TTL)
        {
            *partial = None;
        }
    }
}

/// An active incoming transfer. If it is dropped before it finishes, the received files are kept,
/// unless the rest would not fit on the disk.
pub(crate) struct IncomingSnapshot {
    partial: Option<PartialSnapshot>,
    transfers: Arc<SnapshotTransfers>,
    env: Arc<dyn Env>,
    space_limits: Arc<SpaceLimits>,
}

impl IncomingSnapshot {
    fn partial(&self) -> &PartialSnapshot {
        self.partial
            .as_ref()
            .expect("only `finish` takes the partial snapshot, and it consumes `self`")
    }

    fn partial_mut(&mut self) -> &mut PartialSnapshot {
        self.partial
            .as_mut()
            .expect("only `finish` takes the partial snapshot, and it consumes `self`")
    }

    /// Returns the position from which data is still needed.
    pub(crate) fn position(&self) -> TransferPosition {
        self.partial().position
    }

    /// Returns the index of the file that is being received.
    pub(crate) fn file_index(&self) -> usize {
        usize::try_from(self.partial().position.file).unwrap_or(usize::MAX)
    }

    /// Returns the directory that holds the received files.
    pub(crate) fn dir(&self) -> &Path {
        &self.partial().dir.0
    }

    /// Records that `bytes` more bytes of the current file were written.
    pub(crate) fn advance(&mut self, bytes: u64) {
        self.partial_mut().position.offset += bytes;
    }

    /// Marks the current file as complete.
    pub(crate) fn next_file(&mut self) {
        let position = &mut self.partial_mut().position;
        *position = TransferPosition {
            file: position.file + 1,
            offset: 0,
        };
    }

    /// Completes the transfer and passes ownership of the directory to the caller.
    pub(crate) fn finish(mut self) -> PathBuf {
        let mut partial = self.partial.take().expect("`finish` is called only once");
        std::mem::take(&mut partial.dir.0)
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        if let Some(partial) = self.partial.take()
            && self.space_limits.has_space_for(partial.remaining_bytes())
        {
            *self.transfers.partial.lock() = Some((partial, self.env.now_mono()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::sim_cluster::{FakeFreeSpace, TestEnv};

    fn outgoing(dir: &Path, index: u64) -> OutgoingSnapshot {
        std::fs::create_dir_all(dir).unwrap();
        let meta = SnapshotMeta {
            last_log_id: Some(LogId::new_term_index(1, index)),
            ..SnapshotMeta::default()
        };
        OutgoingSnapshot {
            transfer_id: index,
            scratch: Arc::new(ScratchDir(dir.to_owned())),
            meta,
            files: Arc::from([]),
        }
    }

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    #[test]
    fn outgoing_snapshot_is_kept_until_expired_or_too_old() {
        let dir = tempfile::tempdir().unwrap();
        let transfers = SnapshotTransfers::default();
        let to = MemberId::new(2);
        let path = dir.path().join("out");
        transfers.insert_outgoing(to, outgoing(&path, 5), at(0));
        assert_eq!(
            transfers.oldest_outgoing_meta().unwrap().last_log_id,
            Some(LogId::new_term_index(1, 5))
        );
        let sending = transfers
            .resume_outgoing(to, Some(LogId::new_term_index(1, 5)))
            .expect("the checkpoint is recent enough");
        transfers.expire(at(500));
        drop(sending);
        transfers.expire(at(500 + INTERRUPTED_TRANSFER_TTL.as_secs() - 1));
        assert!(
            transfers.resume_outgoing(to, None).is_some() && path.exists(),
            "the TTL starts when the transfer was last active"
        );
        transfers.expire(at(500 + INTERRUPTED_TRANSFER_TTL.as_secs()));
        assert!(transfers.resume_outgoing(to, None).is_none() && !path.exists());
        assert!(transfers.oldest_outgoing_meta().is_none());
        transfers.insert_outgoing(to, outgoing(&path, 5), at(0));
        assert!(
            transfers
                .resume_outgoing(to, Some(LogId::new_term_index(1, 6)))
                .is_none(),
            "the checkpoint is older than openraft expects"
        );
        assert!(!path.exists());
    }

    #[test]
    fn outgoing_snapshot_is_dropped_when_wal_is_purged_past_it() {
        let dir = tempfile::tempdir().unwrap();
        let transfers = SnapshotTransfers::default();
        let to = MemberId::new(2);
        let path = dir.path().join("out");
        transfers.insert_outgoing(to, outgoing(&path, 5), at(0));
        // openraft counts entries from 0 and the WAL from 1, so WAL entry 6 is the last one in the
        // checkpoint.
        transfers.drop_older_than(LogIndex::new(6));
        assert!(
            transfers.oldest_outgoing_meta().is_some(),
            "the next entry is still in the WAL"
        );
        transfers.drop_older_than(LogIndex::new(7));
        assert!(transfers.oldest_outgoing_meta().is_none() && !path.exists());
    }

    #[test]
    fn partial_snapshot_is_kept_only_if_the_rest_fits() {
        let dir = tempfile::tempdir().unwrap();
        let transfers = Arc::new(SnapshotTransfers::default());
        // 40 bytes of the second file remain, and 10 bytes must stay free.
        for (free, is_kept) in [(49_u64, false), (50, true)] {
            let path = dir.path().join(free.to_string());
            std::fs::create_dir(&path).unwrap();
            let files = vec![("a".to_owned(), 1_000), ("b".to_owned(), 70)];
            let partial = PartialSnapshot {
                transfer_id: 1,
                files,
                dir: ScratchDir(path.clone()),
                position: TransferPosition {
                    file: 1,
                    offset: 30,
                },
            };
            let space_limits = Arc::new(SpaceLimits {
                quota: None,
                reserve: 10,
                disk: Arc::new(FakeFreeSpace(free.into())),
            });
            drop(IncomingSnapshot {
                partial: Some(partial),
                transfers: transfers.clone(),
                env: TestEnv::new(1),
                space_limits,
            });
            assert_eq!(
                (path.exists(), transfers.partial.lock().is_some()),
                (is_kept, is_kept)
            );
        }
    }

    #[test]
    fn transfer_position_round_trips() {
        let position = TransferPosition {
            file: 7,
            offset: 1 << 40,
        };
        assert_eq!(
            wire::decode(position.encode(), TransferPosition::decode),
            Ok(position)
        );
        assert!(wire::decode(Bytes::from_static(b"short"), TransferPosition::decode).is_err());
    }
}
