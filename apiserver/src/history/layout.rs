//! The keys and values of the object history. This is a stored format: fields may only be added.
//!
//! Each [`Class`] has a log of batches. A batch is named by the last revision that it covers, and
//! has one segment for each resource. A large [`Collection`] has a segment of its own, so that it can
//! be dropped before the others. Below `/kontiki/history/`:
//!
//! - `state` holds the [`State`].
//! - `index/CLASS/BATCH` holds a [`BatchIndex`]. The revision is inverted, so the newest is first.
//! - `data/CLASS/BATCH/CHUNK/registry/RESOURCE/` holds a zero byte and a piece of a segment.
//!   A segment is a sequence of length-delimited [`Record`]s, usually compressed with zstd.
//!
//! The index and the state are written last, in one transaction. Readers ignore other data.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::kv::{DeleteReq, KeyValue, KvError, Op, PutReq};
use kontiki_base::{KeyRange, Revision};
use kontiki_machinery::hash::fnv64;
use kontiki_proto::api::EventType;

use crate::storage::codec;
use crate::storage::keys::{HISTORY_DATA_PREFIX, HISTORY_PREFIX};

pub(super) const STATE_KEY: &str = "/kontiki/history/state";

/// The classes have separate logs, so that one can be dropped before the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Regular,
    /// Status updates, and what controllers do to the objects that they own.
    Routine,
}

impl Class {
    pub(super) const ALL: [Self; 2] = [Self::Regular, Self::Routine];

    const fn name(self) -> &'static str {
        match self {
            Self::Regular => "regular",
            Self::Routine => "routine",
        }
    }

    /// Returns the range of the indexes of this batch and all older ones.
    pub(super) fn indexes_up_to(self, batch: i64) -> KeyRange {
        KeyRange {
            start: self.index_key(batch),
            ..KeyRange::prefix(format!("{HISTORY_PREFIX}index/{}/", self.name()))
        }
    }

    pub(super) fn index_key(self, batch: i64) -> Bytes {
        let inverted = i64::MAX - batch;
        format!("{HISTORY_PREFIX}index/{}/{inverted:016x}", self.name()).into()
    }

    fn data_prefix(self, batch: i64) -> String {
        format!("{HISTORY_DATA_PREFIX}{}/{batch:016x}/", self.name())
    }

    /// Returns the range of the data of the batches from `first` to `last`.
    pub(super) fn data_range(self, first: i64, last: i64) -> KeyRange {
        KeyRange {
            start: self.data_prefix(first).into(),
            ..KeyRange::prefix(self.data_prefix(last))
        }
    }

    pub(super) fn chunk_key(self, batch: i64, resource: &ResourceId, chunk: u32) -> Bytes {
        format!("{}{chunk}{}/", self.data_prefix(batch), resource.key_prefix).into()
    }
}

/// How far the history reaches.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct State {
    /// The batches have the changes up to this revision.
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    /// The time of the last change.
    #[prost(int64, tag = "2")]
    pub(super) time_ms: i64,
    /// No regular change after this time is missing.
    #[prost(int64, tag = "3")]
    pub(super) complete_since_ms: i64,
    /// No routine change after this time is missing.
    #[prost(int64, tag = "4")]
    pub(super) routine_since_ms: i64,
    /// The [recording clock](super::clock) when the state was stored. Zero if a version without
    /// that clock stored it; the following fields are then zero too.
    #[prost(int64, tag = "5")]
    pub(super) elapsed_ms: i64,
    /// The leader's wall clock at that moment.
    #[prost(int64, tag = "6")]
    pub(super) stored_at_ms: i64,
    /// The recording clock that belongs to `complete_since_ms`.
    #[prost(int64, tag = "7")]
    pub(super) complete_elapsed_ms: i64,
    /// The recording clock that belongs to `routine_since_ms`.
    #[prost(int64, tag = "8")]
    pub(super) routine_elapsed_ms: i64,
    /// A leader of 0.4.0 drops this, which only makes the history look shorter.
    #[prost(message, optional, tag = "9")]
    pub(super) evictions: Option<Evictions>,
}

/// No change after this time is missing.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Horizon {
    #[prost(int64, tag = "1")]
    pub(super) time_ms: i64,
    /// The recording clock that belongs to the time.
    #[prost(int64, tag = "2")]
    pub(super) elapsed_ms: i64,
}

/// The collections whose history is shorter than that of the others.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Evictions {
    /// The horizons of the others.
    #[prost(message, required, tag = "1")]
    pub(super) regular: Horizon,
    #[prost(message, required, tag = "2")]
    pub(super) routine: Horizon,
    /// The most recent one is last.
    #[prost(message, repeated, tag = "3")]
    pub(super) collections: Vec<Eviction>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Eviction {
    #[prost(message, required, tag = "1")]
    pub(super) collection: Collection,
    #[prost(bool, tag = "2")]
    pub(super) is_routine: bool,
    #[prost(message, required, tag = "3")]
    pub(super) horizon: Horizon,
    /// No change after this revision is missing.
    #[prost(int64, tag = "4")]
    pub(super) revision: i64,
}

/// The objects of one resource in one namespace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(super) struct Collection {
    /// Empty for a cluster-scoped resource.
    #[prost(string, tag = "1")]
    pub(super) namespace: String,
    #[prost(string, tag = "2")]
    pub(super) group: String,
    #[prost(string, tag = "3")]
    pub(super) plural: String,
}

impl Collection {
    pub(super) fn contains(&self, change: &Change) -> bool {
        change.record.namespace == self.namespace && change.resource.is(&self.group, &self.plural)
    }
}

impl std::fmt::Display for Collection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.plural)?;
        if !self.group.is_empty() {
            write!(f, ".{}", self.group)?;
        }
        if !self.namespace.is_empty() {
            write!(f, " in namespace {}", self.namespace)?;
        }
        Ok(())
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct BatchIndex {
    /// The name of the batch.
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    /// The batch has no change at or before this revision.
    #[prost(int64, tag = "2")]
    pub(super) after_revision: i64,
    /// The time of its last change.
    #[prost(int64, tag = "3")]
    pub(super) time_ms: i64,
    #[prost(message, repeated, tag = "4")]
    pub(super) segments: Vec<SegmentIndex>,
    /// The [recording clock](super::clock) when the batch was stored, or zero if it is unknown.
    #[prost(int64, tag = "5")]
    pub(super) elapsed_ms: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SegmentIndex {
    #[prost(message, required, tag = "1")]
    pub(super) resource: ResourceId,
    #[prost(uint32, tag = "2")]
    pub(super) chunks: u32,
    #[prost(uint64, tag = "3")]
    pub(super) stored_bytes: u64,
    #[prost(bool, tag = "4")]
    pub(super) is_compressed: bool,
    /// The sorted [`name_hash`]es of its objects' namespaces and names.
    #[prost(fixed32, repeated, tag = "5")]
    pub(super) names: Vec<u32>,
    /// Set if the segment has all changes of one collection, and no others.
    #[prost(string, optional, tag = "6")]
    pub(super) namespace: Option<String>,
}

impl SegmentIndex {
    pub(super) fn collection(&self) -> Option<Collection> {
        Some(Collection {
            namespace: self.namespace.clone()?,
            group: self.resource.group.clone(),
            plural: self.resource.plural.clone(),
        })
    }

    /// Returns false if no object of the segment has this namespace or name.
    pub(super) fn may_contain(&self, name: &str) -> bool {
        self.names.binary_search(&name_hash(name)).is_ok()
    }
}

pub(super) fn name_hash(name: &str) -> u32 {
    let hash = fnv64(name.as_bytes());
    (hash ^ (hash >> 32)) as u32
}

/// Identifies a resource, even after its CRD has been deleted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(super) struct ResourceId {
    #[prost(string, tag = "1")]
    pub(super) group: String,
    #[prost(string, tag = "2")]
    pub(super) plural: String,
    /// Without the final slash. A segment that has been rewritten, or is of one collection, has
    /// further elements here, so that its chunks have keys of their own.
    #[prost(string, tag = "3")]
    pub(super) key_prefix: String,
}

impl ResourceId {
    pub(super) fn is(&self, group: &str, plural: &str) -> bool {
        self.group == group && self.plural == plural
    }
}

/// One change of one object.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Record {
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    #[prost(int64, tag = "2")]
    pub(super) time_ms: i64,
    #[prost(string, tag = "3")]
    pub(super) user: String,
    #[prost(string, tag = "4")]
    pub(super) namespace: String,
    #[prost(string, tag = "5")]
    pub(super) name: String,
    /// The resourceVersion of `before`.
    #[prost(int64, tag = "6")]
    pub(super) before_revision: i64,
    /// The stored object before the change. Empty for a create.
    #[prost(bytes = "bytes", tag = "7")]
    pub(super) before: Bytes,
    /// Empty for a delete.
    #[prost(bytes = "bytes", tag = "8")]
    pub(super) after: Bytes,
}

/// A record, with what its segment says about it.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) resource: Arc<ResourceId>,
    pub(super) class: Class,
    pub(super) record: Record,
}

impl Change {
    pub(super) fn is_routine(&self) -> bool {
        self.class == Class::Routine
    }

    pub(super) fn event_type(&self) -> EventType {
        match (self.record.before.is_empty(), self.record.after.is_empty()) {
            (true, _) => EventType::Added,
            (_, true) => EventType::Deleted,
            _ => EventType::Modified,
        }
    }

    /// Returns the object before and after the change, each with its resourceVersion. Either is
    /// empty if the object did not exist, or if its stored value was not an object.
    pub(super) fn objects(&self) -> [Bytes; 2] {
        let record = &self.record;
        [
            (&record.before, record.before_revision),
            (&record.after, record.revision),
        ]
        .map(|(stored, revision)| {
            codec::with_resource_version(stored, Revision::new(revision)).unwrap_or_default()
        })
    }

    pub(super) const fn object_bytes(&self) -> usize {
        self.record.before.len() + self.record.after.len()
    }
}

pub(super) fn decode<T: prost::Message + Default>(kv: &KeyValue) -> Result<T, KvError> {
    T::decode(&kv.value[..]).map_err(|error| corrupt(&kv.key, &error))
}

pub(super) fn corrupt(key: &[u8], cause: &dyn std::fmt::Display) -> KvError {
    KvError::Corrupt(format!("cannot decode {}: {cause}", key.escape_ascii()))
}

pub(super) fn put(key: Bytes, value: Vec<u8>) -> Op {
    Op::Put(PutReq {
        key,
        value: value.into(),
        ..PutReq::default()
    })
}

pub(super) fn delete(range: KeyRange) -> Op {
    Op::Delete(DeleteReq {
        range,
        prev_kv: false,
    })
}
