//! [`Batch`]: collects changes, and encodes them as segments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::kv::{KvError, PutReq};
use prost::Message as _;

use super::layout::{BatchIndex, Change, Class, ResourceId, SegmentIndex, name_hash};

/// The largest value that is stored, and the size at which a transaction is full. Together they
/// stay below the store's limit on requests.
pub(super) const CHUNK_BYTES: usize = 512 << 10;
/// The fastest standard level. Replicas and versions of an object are nearly identical.
const COMPRESSION_LEVEL: i32 = 1;

#[derive(Default)]
struct Segment {
    records: Vec<u8>,
    names: BTreeSet<u32>,
    time_ms: i64,
}

#[derive(Default)]
pub(super) struct Batch {
    segments: BTreeMap<(Class, Arc<ResourceId>), Segment>,
    pub(super) bytes: usize,
}

/// A batch in its stored form.
#[derive(Default)]
pub(super) struct EncodedBatch {
    pub(super) chunks: Vec<PutReq>,
    pub(super) indexes: BTreeMap<Class, BatchIndex>,
}

impl Batch {
    pub(super) fn add(&mut self, change: Change) {
        let Change {
            resource,
            class,
            record,
        } = change;
        let segment = self.segments.entry((class, resource)).or_default();
        let size = segment.records.len();
        record
            .encode_length_delimited(&mut segment.records)
            .expect("a vector has no size limit");
        self.bytes += segment.records.len() - size;
        let names = [&record.namespace, &record.name].map(|name| name_hash(name));
        segment.names.extend(names);
        segment.time_ms = record.time_ms;
    }

    /// Encodes the batch, which has the changes after `after_revision` up to `revision`.
    pub(super) async fn encode(
        self,
        after_revision: i64,
        revision: i64,
    ) -> Result<EncodedBatch, KvError> {
        let mut encoded = EncodedBatch::default();
        for ((class, resource), segment) in self.segments {
            // The compressed size would show what one user's Secret has in common with another's.
            let is_compressed = !resource.is("", "secrets");
            let stored = Bytes::from(if is_compressed {
                zstd::bulk::compress(&segment.records, COMPRESSION_LEVEL)
                    .map_err(|error| KvError::Internal(format!("cannot compress: {error}")))?
            } else {
                segment.records
            });
            let mut chunks = 0;
            for chunk in stored.chunks(CHUNK_BYTES) {
                encoded.chunks.push(PutReq {
                    key: class.chunk_key(revision, &resource, chunks),
                    // The first byte keeps a chunk from being mistaken for an encrypted value.
                    value: [&[0], chunk].concat().into(),
                    ..PutReq::default()
                });
                chunks += 1;
            }
            let index = encoded.indexes.entry(class).or_insert_with(|| BatchIndex {
                revision,
                after_revision,
                ..BatchIndex::default()
            });
            index.time_ms = index.time_ms.max(segment.time_ms);
            index.segments.push(SegmentIndex {
                resource: ResourceId::clone(&resource),
                chunks,
                stored_bytes: stored.len() as u64,
                is_compressed,
                names: segment.names.into_iter().collect(),
            });
            tokio::task::yield_now().await;
        }
        Ok(encoded)
    }
}
