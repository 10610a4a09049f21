//! [`Batch`]: collects changes, and encodes them as segments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::kv::{KvError, PutReq};
use prost::Message as _;

use super::layout::{BatchIndex, Change, Class, Collection, ResourceId, SegmentIndex, name_hash};

/// The largest value that is stored, and the size at which a transaction is full. Together they
/// stay below the store's limit on requests.
pub(super) const CHUNK_BYTES: usize = 512 << 10;
/// The fastest standard level. Replicas and versions of an object are nearly identical.
const COMPRESSION_LEVEL: i32 = 1;
/// This many of a batch's largest collections get a segment of their own, from this size on.
const MAX_OWN_SEGMENTS: usize = 16;
const MIN_OWN_SEGMENT_BYTES: usize = 4 << 10;

#[derive(Default)]
struct Segment {
    records: Vec<u8>,
    changes: usize,
    names: BTreeSet<u32>,
    time_ms: i64,
    /// Whether it is stored apart from the other namespaces.
    is_separate: bool,
}

#[derive(Default)]
pub(super) struct Batch {
    /// By class, resource and namespace.
    segments: BTreeMap<(Class, Arc<ResourceId>, String), Segment>,
    /// The time and the revision of the last change that was left out.
    pub(super) omitted: BTreeMap<(Class, Collection), (i64, i64)>,
    /// With the changes that were left out, so that the stored position keeps up with the store.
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
        let key = (class, resource, record.namespace.clone());
        let segment = self.segments.entry(key).or_default();
        let size = segment.records.len();
        record
            .encode_length_delimited(&mut segment.records)
            .expect("a vector has no size limit");
        self.bytes += segment.records.len() - size;
        let names = [&record.namespace, &record.name].map(|name| name_hash(name));
        segment.names.extend(names);
        segment.changes += 1;
        segment.time_ms = record.time_ms;
    }

    pub(super) fn omit(&mut self, collection: &Collection, change: &Change) {
        self.bytes += change.object_bytes();
        let last = (change.record.time_ms, change.record.revision);
        self.omitted
            .insert((change.class, collection.clone()), last);
    }

    /// Gives the largest collections their own segments.
    pub(super) fn separate_largest(&mut self) {
        // 0.4.0 recognizes Namespaces by their exact key prefix.
        let all = self.segments.iter_mut();
        let separable = all.filter(|((_, resource, _), _)| !resource.is("", "namespaces"));
        let mut segments = Vec::from_iter(separable.map(|(_, segment)| segment));
        segments.sort_by_key(|segment| std::cmp::Reverse(segment.records.len()));
        for segment in segments.into_iter().take(MAX_OWN_SEGMENTS) {
            segment.is_separate = segment.records.len() >= MIN_OWN_SEGMENT_BYTES;
        }
    }

    /// Returns the segments as they are stored. Those without a namespace have all the others.
    fn merged_segments(self) -> BTreeMap<(Class, Arc<ResourceId>, Option<String>), Segment> {
        let mut merged = BTreeMap::<_, Segment>::new();
        for ((class, resource, namespace), mut segment) in self.segments {
            let key = (class, resource, segment.is_separate.then_some(namespace));
            let Some(shared) = merged.get_mut(&key) else {
                merged.insert(key, segment);
                continue;
            };
            shared.records.append(&mut segment.records);
            shared.changes += segment.changes;
            shared.names.extend(segment.names);
            shared.time_ms = shared.time_ms.max(segment.time_ms);
        }
        merged
    }

    /// Encodes the batch, which has the changes after `after_revision` up to `revision`. `visit`
    /// gets each segment, and the number of its changes.
    pub(super) async fn encode(
        self,
        after_revision: i64,
        revision: i64,
        mut visit: impl FnMut(&SegmentIndex, usize),
    ) -> Result<EncodedBatch, KvError> {
        let mut encoded = EncodedBatch::default();
        for ((class, resource, namespace), segment) in self.merged_segments() {
            let mut resource = Arc::unwrap_or_clone(resource);
            if let Some(namespace) = &namespace {
                resource.key_prefix += &format!("/namespace-{namespace}");
            }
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
            let segment_index = SegmentIndex {
                resource,
                namespace,
                chunks,
                stored_bytes: stored.len() as u64,
                is_compressed,
                names: segment.names.into_iter().collect(),
            };
            visit(&segment_index, segment.changes);
            index.segments.push(segment_index);
            tokio::task::yield_now().await;
        }
        Ok(encoded)
    }
}
