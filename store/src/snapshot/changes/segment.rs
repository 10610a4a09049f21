//! A segment of a change log: the changes in a range of revisions.
//!
//! The file is [`MAGIC`], followed by a [`Segment`] message in gzip, whose checksum covers it.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use kontiki_base::check;
use kontiki_base::ids::{LeaseId, Revision};
use kontiki_base::invariant::Invariant;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Event, EventKind};
use kontiki_mvcc::keys::RevisionStamp;
use kontiki_mvcc::{ReadError, View};
use kontiki_proto::etcd::mvccpb::KeyValue;
use prost::Message;

use super::timeline::Mark;
use crate::snapshot::schema::{self, Lease};
use crate::watch::ring::EventBatch;

const MAGIC: &[u8] = b"kontiki-changes-1\n";
/// A segment ends with the revision at which its changes reach this size.
const TARGET_BYTES: usize = 4 << 20;
/// Bounds the memory that a damaged file can claim. No revision comes near it.
const MAX_DECODED_BYTES: u64 = 1 << 30;
const EVENTS_PER_READ: usize = 16;
/// The TTL for a lease that had already ended when its key's write was shipped.
const ENDED_LEASE_TTL_SECONDS: i64 = 60;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Segment {
    /// The revision that precedes the first change.
    #[prost(int64, tag = "1")]
    pub(super) after: i64,
    /// The revision of the last change. Equals `after` if the segment has only marks.
    #[prost(int64, tag = "2")]
    pub(super) last: i64,
    /// The [`checksum`] of revision `last`.
    #[prost(fixed32, tag = "3")]
    pub(super) last_checksum: u32,
    #[prost(message, repeated, tag = "4")]
    pub(super) changes: Vec<Change>,
    /// The leases that the changes refer to.
    #[prost(message, repeated, tag = "5")]
    pub(super) leases: Vec<Lease>,
    /// Marks of revisions from `after` to `last`.
    #[prost(message, repeated, tag = "6")]
    pub(super) marks: Vec<Mark>,
}

/// A record of a snapshot's `key` bucket.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) revision_key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) record: Bytes,
}

impl Change {
    /// `sub` is the position of the event within its revision.
    fn new(event: &Event, sub: u32) -> Self {
        let kv = &event.kv;
        let is_deletion = event.kind == EventKind::Delete;
        let mut record = KeyValue {
            key: kv.key.clone(),
            ..KeyValue::default()
        };
        if !is_deletion {
            record.create_revision = kv.create_revision.get();
            record.mod_revision = kv.mod_revision.get();
            record.version = kv.version;
            record.value = kv.value.clone();
            record.lease = kv.lease.get();
        }
        let stamp = RevisionStamp {
            main: kv.mod_revision,
            sub,
        };
        Self {
            revision_key: schema::encode_revision_key(stamp, is_deletion),
            record: record.encode_to_vec().into(),
        }
    }
}

fn all_keys() -> KeyRange {
    KeyRange::prefix(Bytes::new())
}

/// Returns a checksum of the changes at one revision. It tells a member whether a log records its
/// own history, or that of another cluster.
pub(super) fn checksum(view: &dyn View, revision: Revision) -> Result<u32, ReadError> {
    let (events, _) = kontiki_mvcc::history(view, &all_keys(), revision, 1)?;
    let events = events
        .iter()
        .filter(|event| event.kv.mod_revision == revision);
    Ok(events.fold(0, |crc, event| {
        crc32c::crc32c_append(crc, &Change::new(event, 0).record)
    }))
}

/// The changes of a segment, while they are collected.
struct Changes {
    changes: Vec<Change>,
    leases: BTreeSet<LeaseId>,
    bytes: usize,
    /// The revision of the last change.
    last: Revision,
    until: Revision,
}

impl Changes {
    fn is_complete(&self) -> bool {
        self.last >= self.until || self.bytes >= TARGET_BYTES
    }

    /// Adds the next revisions in `events`, which has all changes up to `revision`.
    fn add(&mut self, events: &[Event], revision: Revision) {
        check!(
            Invariant::SnapshotRevisions,
            events
                .iter()
                .map(|event| event.kv.mod_revision)
                .chain([revision])
                .is_sorted(),
            "the changes up to revision {revision} are out of order"
        );
        let wanted = self.last.next()..=self.until.min(revision);
        let revisions = events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision);
        for events in revisions.filter(|events| wanted.contains(&events[0].kv.mod_revision)) {
            for (sub, event) in (0..).zip(events) {
                self.bytes += event.kv.key.len() + event.kv.value.len();
                self.leases.insert(event.kv.lease);
                self.changes.push(Change::new(event, sub));
            }
        }
        self.last = self.last.max(*wanted.end());
    }
}

impl Segment {
    /// Returns the [`checksum`] of a revision, if this segment has it.
    pub(super) fn checksum_at(&self, revision: i64) -> Option<u32> {
        if revision == self.last {
            return Some(self.last_checksum);
        }
        let changes = self.changes.iter().filter(|change| {
            schema::revision_of(&change.revision_key).is_ok_and(|it| it.get() == revision)
        });
        let crc = changes.fold(0, |crc, change| crc32c::crc32c_append(crc, &change.record));
        (self.after < revision && revision < self.last).then_some(crc)
    }

    /// Reads the changes after revision `after`, up to `until` or until the segment is full. They
    /// are taken from `recent` if it continues at `after`, and otherwise from the store's history.
    pub(super) fn read(
        view: &dyn View,
        recent: &[Arc<EventBatch>],
        after: Revision,
        until: Revision,
        marks: &[Mark],
    ) -> Result<Self, ReadError> {
        let mut collected = Changes {
            changes: Vec::new(),
            leases: BTreeSet::new(),
            bytes: 0,
            last: after,
            until,
        };
        for batch in recent {
            if collected.is_complete() || batch.first > collected.last.next() {
                break;
            }
            collected.add(&batch.events, batch.revision);
        }
        while !collected.is_complete() {
            let from = collected.last.next();
            let (events, next) = kontiki_mvcc::history(view, &all_keys(), from, EVENTS_PER_READ)?;
            if next == from {
                return Err(kontiki_base::kv::KvError::FutureRevision.into());
            }
            collected.add(&events, Revision::new(next.get() - 1));
        }
        let Changes {
            changes,
            mut leases,
            last,
            ..
        } = collected;
        leases.remove(&LeaseId::ZERO);
        let leases = leases.into_iter().map(|id| read_lease(view, id));
        let marks = marks
            .iter()
            .filter(|mark| (after.get()..=last.get()).contains(&mark.revision));
        Ok(Self {
            after: after.get(),
            last: last.get(),
            last_checksum: checksum(view, last)?,
            changes,
            leases: leases.collect::<Result<_, _>>()?,
            marks: marks.copied().collect(),
        })
    }

    pub(super) fn to_file(&self) -> Bytes {
        let mut encoder = GzEncoder::new(MAGIC.to_vec(), Compression::fast());
        encoder
            .write_all(&self.encode_to_vec())
            .and_then(|()| encoder.finish())
            .expect("writing to memory does not fail")
            .into()
    }

    pub(super) fn from_file(file: &[u8]) -> io::Result<Self> {
        let compressed = file.strip_prefix(MAGIC).ok_or_else(|| {
            io::Error::other("it is not a change log, or a newer Kontiki version wrote it")
        })?;
        let mut message = Vec::new();
        GzDecoder::new(compressed)
            .take(MAX_DECODED_BYTES)
            .read_to_end(&mut message)?;
        if message.len() as u64 == MAX_DECODED_BYTES {
            return Err(io::Error::other("it is too large"));
        }
        Self::decode(Bytes::from(message)).map_err(io::Error::other)
    }
}

fn read_lease(view: &dyn View, id: LeaseId) -> Result<Lease, ReadError> {
    Ok(Lease {
        id: id.get(),
        ttl: kontiki_mvcc::lease::ttl(view, id)?.unwrap_or(ENDED_LEASE_TTL_SECONDS),
        remaining: 0,
    })
}

#[cfg(test)]
mod tests {
    use kontiki_base::kv::PutReq;

    use super::*;
    use crate::testing::test_member;

    #[tokio::test]
    async fn segment_is_the_same_from_the_ring_and_from_the_history() {
        let member = test_member();
        let store = &member.service;
        let put = |index: u8| {
            store.put(PutReq {
                key: vec![b'a' + index % 3].into(),
                value: vec![index].into(),
                ..PutReq::default()
            })
        };
        let after = put(0).await.unwrap().revision;
        for _ in 0..3 {
            futures::future::try_join_all((1..5).map(put))
                .await
                .unwrap();
        }
        let view = store.views.view();
        for (skipped, count) in [(0, 12), (2, 7), (5, 1)] {
            let after = Revision::new(after.get() + skipped);
            let until = Revision::new(after.get() + count);
            let read = |recent| Segment::read(&*view, recent, after, until, &[]).unwrap();
            let expected = read(&[]);
            assert_eq!(expected.changes.len(), count as usize);
            let recent = store.hub.recent_batches(after.next(), until).unwrap();
            assert!(recent.last().unwrap().revision >= until);
            for part in [&recent[..], &recent[..1], &recent[1..]] {
                assert_eq!(read(part), expected, "{count} after {after}");
            }
        }
    }

    #[test]
    fn damaged_file_never_decodes_to_other_contents() {
        let segment = Segment {
            after: 7,
            last: 8,
            changes: vec![Change {
                revision_key: "key".into(),
                record: "a record".into(),
            }],
            ..Segment::default()
        };
        let file = segment.to_file();
        assert_eq!(Segment::from_file(&file).unwrap(), segment);
        for position in 0..file.len() {
            assert!(Segment::from_file(&file[..position]).is_err(), "{position}");
            let mut damaged = file.to_vec();
            damaged[position] ^= 0x10;
            // Some bytes of the gzip header have no effect.
            if let Ok(decoded) = Segment::from_file(&damaged) {
                assert_eq!(decoded, segment, "{position}");
            }
        }
    }
}
