//! What a snapshot says about itself: its revision, and the cluster that it belongs to. It is read
//! from a few pages of the file, so every snapshot at a location can be inspected.
//!
//! A server's scheduled snapshots have a [`Label`]. All others are attributed to a cluster by their
//! members and by their oldest records.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::ids::Revision;
use kontiki_mvcc::INITIAL_REVISION;
use prost::Message;

use super::SnapshotError;
use super::bbolt::{Bucket, Db};
use super::schema::{self, bucket, meta};
use crate::raft::membership::bootstrap::is_restored_term;

const SAMPLED_RECORDS: usize = 64;
const MAX_SAMPLED_BYTES: usize = 256 << 10;
/// Unrelated clusters can share a few records, such as their address ranges, but not this many.
const MIN_SHARED_RECORDS: usize = 8;

/// The value of [`meta::BACKUP_LABEL`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Label {
    /// Identifies the cluster. A restored or recovered cluster keeps it.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The Raft cluster ID, which is new after a restore or a recovery.
    #[prost(fixed64, tag = "2")]
    pub raft_cluster: u64,
    /// Counts the backup intervals. Snapshots that several servers save for one interval share it.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The store's revision when the snapshot was taken.
    pub revision: Revision,
    pub label: Option<Label>,
    pub(super) members: BTreeSet<u64>,
    /// Whether the cluster had been restored from a snapshot.
    pub(super) is_restored: bool,
    /// The checksums of the oldest records, by revision key.
    pub(super) oldest: BTreeMap<Vec<u8>, u32>,
}

impl Header {
    pub(super) fn read(db: &Db) -> Result<Self, SnapshotError> {
        let mut header = Self {
            revision: INITIAL_REVISION,
            ..Self::default()
        };
        for source in db.buckets()? {
            if source.name == bucket::KEY {
                header.read_keys(db, &source)?;
            } else if source.name == bucket::META {
                header.read_meta(db, &source)?;
            } else if source.name == bucket::MEMBERS {
                let mut cursor = db.cursor(&source)?;
                while let Some((id, _)) = cursor.next()? {
                    let id = u64::from_str_radix(&String::from_utf8_lossy(&id), 16);
                    header.members.extend(id.ok());
                }
            }
        }
        Ok(header)
    }

    fn read_keys(&mut self, db: &Db, source: &Bucket) -> Result<(), SnapshotError> {
        let mut cursor = db.cursor(source)?;
        let mut bytes = 0;
        while self.oldest.len() < SAMPLED_RECORDS
            && bytes < MAX_SAMPLED_BYTES
            && let Some((key, record)) = cursor.next()?
        {
            bytes += record.len();
            self.oldest.insert(key.to_vec(), crc32c::crc32c(&record));
        }
        if let Some(key) = db.last_key(source)? {
            self.revision = self.revision.max(schema::revision_of(&key)?);
        }
        Ok(())
    }

    fn read_meta(&mut self, db: &Db, source: &Bucket) -> Result<(), SnapshotError> {
        let mut cursor = db.cursor(source)?;
        while let Some((key, value)) = cursor.next()? {
            if key == meta::SCHEDULED_COMPACT || key == meta::FINISHED_COMPACT {
                // Compaction can have removed the last write, if it was a deletion.
                self.revision = self.revision.max(schema::revision_of(&value)?);
            } else if key == meta::TERM {
                let term = value.first_chunk().copied().map(u64::from_be_bytes);
                self.is_restored = term.is_some_and(is_restored_term);
            } else if key == meta::BACKUP_LABEL {
                let label = Label::decode(value).map_err(|error| SnapshotError::Record {
                    bucket: bucket::META,
                    reason: error.to_string(),
                })?;
                self.label = Some(label);
            }
        }
        Ok(())
    }

    /// Returns whether both snapshots are of one cluster, or of a cluster and one that was restored
    /// from it.
    pub(super) fn is_related(&self, other: &Self) -> bool {
        let labels = self.label.zip(other.label);
        if labels.is_some_and(|(a, b)| a.cluster == b.cluster) {
            return true;
        }
        let mut shared = 0;
        for (key, checksum) in &self.oldest {
            match other.oldest.get(key) {
                // One revision holds different writes.
                Some(other) if other != checksum => return false,
                Some(_) => shared += 1,
                None => {}
            }
        }
        let later = std::cmp::max_by_key(self, other, |header| header.revision);
        let is_plausible = later.is_restored || !self.members.is_disjoint(&other.members);
        shared >= MIN_SHARED_RECORDS || labels.is_none() && is_plausible
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster: Option<u64>, member: u64, oldest: &[u32]) -> Header {
        Header {
            label: cluster.map(|cluster| Label {
                cluster,
                ..Label::default()
            }),
            members: [member].into(),
            oldest: (0..).map(|n| vec![n]).zip(oldest.iter().copied()).collect(),
            ..Header::default()
        }
    }

    #[test]
    fn snapshots_are_related_by_label_or_else_by_members_and_oldest_records() {
        let restored = |oldest| Header {
            revision: Revision::new(1_000_000_000),
            is_restored: true,
            ..header(Some(2), 9, oldest)
        };
        let labelled = header(Some(1), 1, &[1, 2]);
        let old = header(None, 1, &[1, 2, 3, 4, 5, 6, 7, 8]);
        for (a, b, expected) in [
            (&labelled, header(Some(1), 2, &[]), true),
            (&labelled, header(Some(2), 1, &[1]), false),
            (&labelled, restored(&[1]), false),
            (&old, header(Some(1), 1, &[]), true),
            (&old, header(None, 2, &[1, 2]), false),
            (&old, header(None, 2, &[1, 2, 3, 4, 5, 6, 7, 8]), true),
            // Two clusters with the default token and the same URLs have the same member IDs.
            (&old, header(Some(1), 1, &[1, 0]), false),
            (&old, restored(&[1]), true),
            (&old, restored(&[1, 0]), false),
        ] {
            assert_eq!(a.is_related(&b), expected, "{a:?} and {b:?}");
            assert_eq!(b.is_related(a), expected, "{b:?} and {a:?}");
        }
    }
}
