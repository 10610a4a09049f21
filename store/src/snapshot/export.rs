//! Writes the store's state as an etcd snapshot file, which `Maintenance.Snapshot` streams.
//!
//! The state is read twice, first to count pages and then to write them. This way nothing is
//! written to the member's disk, which may be full, and the file size is known from the start.
//! Memory use is bounded by one path of the B+ tree and one list of keys. Compacted versions are
//! not exported.

use std::io::Write;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use kontiki_base::check;
use kontiki_base::ids::Revision;
use kontiki_base::invariant::Invariant;
use kontiki_mvcc::keys::{KeyVersion, RevisionStamp};
use kontiki_mvcc::{Space, View, ViewError, keys};
use kontiki_proto::etcd::mvccpb::KeyValue;
use prost::Message as _;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::auth_buckets::AuthData;
use super::bbolt::{BoltError, Layout, Tree, Writer};
use super::header::Label;
use super::schema::{bucket, encode_revision_key, meta};
use super::{SnapshotError, schema};
use crate::engine::AppliedMark;
use crate::engine::applied_mark::APPLIED_MARK_KEY;
use crate::raft::Member;

/// Size of one chunk of the stream, the same as etcd's.
const CHUNK_BYTES: usize = 32 << 10;

/// The data that a snapshot is made from.
pub struct SnapshotSource {
    /// The store's state. It must not change between the two passes.
    pub view: Box<dyn View + Send>,
    pub members: Vec<Member>,
    /// Set for a server's scheduled snapshots.
    pub label: Option<Label>,
}

impl SnapshotSource {
    /// Computes the file's layout, and so its size. Reads the whole state.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn layout(&self) -> Result<Layout, SnapshotError> {
        let mut writer = Writer::counting();
        self.write_buckets(&mut writer)?;
        Ok(writer.finish()?.0)
    }

    /// Passes the file to `out` in chunks: the database, whose size is a multiple of 512 bytes, and
    /// then its 32-byte SHA-256.
    ///
    /// # Errors
    /// Fails if the state cannot be read or `out` fails.
    pub fn write(
        &self,
        layout: Layout,
        out: impl FnMut(Bytes) -> std::io::Result<()>,
    ) -> Result<(), SnapshotError> {
        let mut writer = Writer::new(ChunkWriter::new(out), layout)?;
        self.write_buckets(&mut writer)?;
        let (_, chunks) = writer.finish()?;
        Ok(chunks.append_hash().map_err(BoltError::from)?)
    }

    fn write_buckets<W: Write>(&self, writer: &mut Writer<W>) -> Result<(), SnapshotError> {
        let view = &*self.view;
        let empty = |_: &mut Tree<'_, W>| Ok::<_, SnapshotError>(());
        writer.bucket(b"alarm", empty)?;
        AuthData::from_view(view)?.write(writer)?;
        writer.bucket(b"cluster", empty)?;
        writer.bucket(bucket::KEY.as_bytes(), |tree| write_versions(view, tree))?;
        writer.bucket(bucket::LEASE.as_bytes(), |tree| write_leases(view, tree))?;
        writer.bucket(bucket::MEMBERS.as_bytes(), |tree| self.write_members(tree))?;
        writer.bucket(b"members_removed", empty)?;
        writer.bucket(bucket::META.as_bytes(), |tree| self.write_meta(tree))
    }

    fn write_members<W: Write>(&self, tree: &mut Tree<'_, W>) -> Result<(), SnapshotError> {
        let mut entries: Vec<(String, String)> = self
            .members
            .iter()
            .map(|m| (format!("{:x}", m.id.get()), member_json(m)))
            .collect();
        entries.sort();
        Ok(entries
            .into_iter()
            .try_for_each(|(key, value)| tree.put(key, value))?)
    }

    fn write_meta<W: Write>(&self, tree: &mut Tree<'_, W>) -> Result<(), SnapshotError> {
        let mark = self
            .view
            .get(Space::Sys, APPLIED_MARK_KEY)?
            .and_then(AppliedMark::decode)
            .unwrap_or_default();
        let voters: Vec<String> = self
            .members
            .iter()
            .filter(|m| !m.learner)
            .map(|m| m.id.get().to_string())
            .collect();
        tree.put(
            meta::CONF_STATE,
            format!("{{\"voters\":[{}],\"auto_leave\":false}}", voters.join(",")),
        )?;
        tree.put(
            meta::CONSISTENT_INDEX,
            mark.pos.index.get().to_be_bytes().to_vec(),
        )?;
        if let Some(label) = self.label {
            tree.put(meta::BACKUP_LABEL, label.encode_to_vec())?;
        }
        let compact = kontiki_mvcc::current_revisions(&*self.view)?.compact;
        if compact > Revision::ZERO {
            // Mark the compaction as scheduled, not finished, so that the reader of the file
            // removes any remaining old versions.
            tree.put(
                meta::SCHEDULED_COMPACT,
                encode_revision_key(RevisionStamp::first(compact), false),
            )?;
        }
        Ok(tree.put(meta::TERM, mark.pos.term.get().to_be_bytes().to_vec())?)
    }
}

/// A member in the JSON format of etcd's `members` bucket.
#[derive(Serialize)]
struct MemberRecord<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    name: &'a str,
    #[serde(rename = "clientURLs")]
    client_urls: &'a [String],
}

fn member_json(member: &Member) -> String {
    let record = MemberRecord {
        id: member.id.get(),
        peer_urls: &member.peer_urls,
        is_learner: member.learner,
        name: &member.name,
        client_urls: &member.client_urls,
    };
    serde_json::to_string(&record).expect("numbers and strings always serialize")
}

/// Keys that were last written before the compact revision are sorted by revision in batches of
/// this size. Each batch costs one pass over all versions.
const MAX_SORT_BATCH_BYTES: usize = 64 << 20;

/// Writes the `key` bucket: every readable version, in revision order.
fn write_versions<W: Write>(view: &dyn View, tree: &mut Tree<'_, W>) -> Result<(), SnapshotError> {
    let mut after = RevisionStamp::default();
    let mut has_more = true;
    while has_more {
        let (old_versions, has_rest) =
            kontiki_mvcc::versions_before_compaction(view, after, MAX_SORT_BATCH_BYTES)?;
        has_more = has_rest;
        for (stamp, key) in old_versions {
            tree.put(
                encode_revision_key(stamp, false),
                read_key_value(view, key, stamp)?.encode_to_vec(),
            )?;
            after = stamp;
        }
    }
    let compact = kontiki_mvcc::current_revisions(view)?
        .compact
        .max(Revision::ZERO);
    let mut last = after.main.max(kontiki_mvcc::INITIAL_REVISION);
    for record in view.scan(
        Space::Rev,
        Bound::Included(&RevisionStamp::first(compact).encode()),
        Bound::Unbounded,
        false,
    ) {
        let (encoded_stamp, value) = record?;
        let stamp = RevisionStamp::decode(Space::Rev, &encoded_stamp)?;
        let (deleted, key) = keys::decode_rev(&value)?;
        let encoded = if deleted {
            KeyValue {
                key,
                ..KeyValue::default()
            }
            .encode_to_vec()
        } else {
            read_key_value(view, key, stamp)?.encode_to_vec()
        };
        tree.put(encode_revision_key(stamp, deleted), encoded)?;
        last = stamp.main;
    }
    let revision = kontiki_mvcc::current_revisions(view)?.revision;
    check!(
        Invariant::SnapshotRevisions,
        last <= revision && compact <= revision,
        "a snapshot of revision {revision} has a change at {last}, and is compacted at {compact}"
    );
    if last < revision {
        // The revision was bumped without a write, as a restore does. etcd derives its revision
        // from the last record, so write a placeholder.
        tree.put(
            encode_revision_key(RevisionStamp::first(revision), true),
            KeyValue::default().encode_to_vec(),
        )?;
    }
    Ok(())
}

fn read_key_value(
    view: &dyn View,
    key: Bytes,
    stamp: RevisionStamp,
) -> Result<KeyValue, ViewError> {
    let missing = || keys::malformed(Space::Kv, "history: a revision's write is missing");
    let record = view
        .get(Space::Kv, &keys::version_key(&key, stamp))?
        .ok_or_else(missing)?;
    match KeyVersion::decode(&record)? {
        KeyVersion::Put {
            create_revision: create,
            version,
            lease,
            value,
        } => Ok(KeyValue {
            key,
            create_revision: create.get(),
            mod_revision: stamp.main.get(),
            version,
            value,
            lease: lease.get(),
        }),
        KeyVersion::Tombstone => Err(missing()),
    }
}

/// Writes the `lease` bucket, in which IDs sort as unsigned integers.
fn write_leases<W: Write>(view: &dyn View, tree: &mut Tree<'_, W>) -> Result<(), SnapshotError> {
    let mut sorted = kontiki_mvcc::lease::list(view)?;
    sorted.sort_unstable_by_key(|lease| lease.id.get().cast_unsigned());
    for lease in sorted {
        let record = schema::Lease {
            id: lease.id.get(),
            ttl: lease.ttl,
            remaining: 0,
        };
        tree.put(
            lease.id.get().to_be_bytes().to_vec(),
            record.encode_to_vec(),
        )?;
    }
    Ok(())
}

/// Splits its input into chunks and hashes it.
pub(super) struct ChunkWriter<F> {
    out: F,
    buffer: BytesMut,
    hasher: Sha256,
}

impl<F: FnMut(Bytes) -> std::io::Result<()>> ChunkWriter<F> {
    pub(super) fn new(out: F) -> Self {
        Self {
            out,
            buffer: BytesMut::new(),
            hasher: Sha256::new(),
        }
    }

    /// Ends the output with the hash of everything before it, as a chunk of its own.
    pub(super) fn append_hash(mut self) -> std::io::Result<()> {
        self.flush()?;
        (self.out)(Bytes::copy_from_slice(&self.hasher.finalize()))
    }

    fn emit_chunk(&mut self, len: usize) -> std::io::Result<()> {
        let chunk = self.buffer.split_to(len).freeze();
        self.hasher.update(&chunk);
        (self.out)(chunk)
    }
}

impl<F: FnMut(Bytes) -> std::io::Result<()>> Write for ChunkWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        while self.buffer.len() >= CHUNK_BYTES {
            self.emit_chunk(CHUNK_BYTES)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        if self.buffer.is_empty() {
            Ok(())
        } else {
            self.emit_chunk(self.buffer.len())
        }
    }
}
