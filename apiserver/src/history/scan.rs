//! Reads the history at one revision of the store, newest change first.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use kontiki_base::env::Env;
use kontiki_base::kv::{Consistency, KeyValue, Kv, KvError, RangeReq};
use kontiki_base::{Code, KeyRange, Revision, limits};
use kontiki_registry::status::Status;
use prost::Message as _;

use super::layout::{
    self, BatchIndex, Change, Class, Collection, Eviction, Record, ResourceId, STATE_KEY,
    SegmentIndex, State,
};
use super::transcribe::Transcriber;
use crate::error::Result;
use crate::memory::{Demand, Reservation};
use crate::storage::cache::key_after;
use crate::storage::migrations;
use crate::storage::store::CACHE_SYNC_TIMEOUT;

const INDEX_PAGE_BATCHES: usize = 256;
/// A batch can end with both states of the largest object, and its buffer grows by doubling.
pub(super) const BATCH_READ_BYTES: usize =
    2 * (limits::MAX_HISTORY_BATCH_BYTES + 2 * limits::MAX_BODY_BYTES);

const MISSING_CHUNK: &str =
    "a chunk is missing; to start a new history, delete the prefix /kontiki/history/ with etcdctl";

/// Reads the stored state, if there is one, and the store's revision.
pub(super) async fn read_state(kv: &dyn Kv) -> Result<(Option<KeyValue>, Revision), KvError> {
    let mut response = kv.range(RangeReq::new(KeyRange::single(STATE_KEY))).await?;
    Ok((response.kvs.pop(), response.revision))
}

/// This member has reached `at`, so it needs no quorum to read there.
fn read_at(range: KeyRange, at: Revision) -> RangeReq {
    RangeReq {
        at,
        consistency: Consistency::Serializable,
        ..RangeReq::new(range)
    }
}

/// Reads the indexes of one class, newest first.
pub(super) struct Indexes {
    class: Class,
    /// `None` after the last page.
    request: Option<RangeReq>,
    page: VecDeque<BatchIndex>,
}

impl Indexes {
    pub(super) fn new(class: Class, at: Revision) -> Self {
        Self {
            class,
            request: Some(RangeReq {
                limit: INDEX_PAGE_BATCHES,
                ..read_at(class.indexes_up_to(i64::MAX), at)
            }),
            page: VecDeque::new(),
        }
    }

    /// Returns the revision of the next batch.
    pub(super) async fn peek(&mut self, kv: &dyn Kv) -> Result<Option<i64>, KvError> {
        if let Some(mut request) = self.request.take_if(|_| self.page.is_empty()) {
            let page = kv.range_page(request.clone()).await?;
            if let Some(last) = page.kvs.last().filter(|_| page.more) {
                request.range.start = key_after(&last.key);
                self.request = Some(request);
            }
            let indexes = page.kvs.iter().map(layout::decode);
            self.page = indexes.collect::<Result<_, _>>()?;
        }
        Ok(self.page.front().map(|index| index.revision))
    }

    /// Returns the batch that `peek` has found.
    pub(super) fn pop(&mut self) -> Option<BatchIndex> {
        self.page.pop_front()
    }
}

/// Selects changes. An empty string or a zero selects all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    /// The group and the plural name.
    pub(crate) resource: Option<(String, String)>,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) since_ms: i64,
    pub(crate) after_revision: i64,
    pub(crate) before_revision: i64,
    pub(crate) with_routine: bool,
}

impl Filter {
    fn selects_resource(&self, resource: &ResourceId) -> bool {
        let is_same = |(group, plural): &(String, String)| {
            *group == resource.group && *plural == resource.plural
        };
        self.resource.as_ref().is_none_or(is_same)
    }

    pub(super) fn may_select(&self, segment: &SegmentIndex) -> bool {
        let may_contain = |name: &String| name.is_empty() || segment.may_contain(name);
        self.selects_resource(&segment.resource)
            && may_contain(&self.namespace)
            && may_contain(&self.name)
    }

    const fn is_before(&self, revision: i64) -> bool {
        self.before_revision == 0 || revision < self.before_revision
    }

    /// Returns whether a selected change can be among those that an eviction has dropped.
    fn is_affected_by(&self, eviction: &Eviction) -> bool {
        let Collection {
            namespace,
            group,
            plural,
        } = &eviction.collection;
        let is_in_namespace = self.namespace.is_empty() || self.namespace == *namespace;
        let is_selected = match &self.resource {
            Some(resource) => is_in_namespace && (&resource.0, &resource.1) == (group, plural),
            None => is_in_namespace || (group.is_empty() && plural == "namespaces"),
        };
        // Clients ask for the changes before revision 1 to learn only where the history begins.
        is_selected && eviction.revision > self.after_revision && self.is_before(1)
    }

    /// Fails if the filter asks for all changes after a revision, and some were dropped. Its reader
    /// has seen that revision, and relies on the later ones being there, as an undo does.
    fn check_is_complete(&self, state: &State) -> Result<()> {
        let is_scoped = self.resource.is_some() || !self.namespace.is_empty();
        let mut evictions = state.evictions.iter().flat_map(|all| &all.collections);
        match evictions.find(|eviction| !eviction.is_routine) {
            Some(eviction) if is_scoped && self.after_revision > 0 && self.since_ms == 0 => {
                Err(Status::expired(format!(
                    "the object history lacks changes of {} after revision {}, because they have \
                     exceeded their share of it: restore a backup instead",
                    eviction.collection, self.after_revision
                )))
            }
            _ => Ok(()),
        }
    }

    fn selects(&self, change: &Change) -> bool {
        let record = &change.record;
        // Only the Namespace itself shows who has deleted all its contents.
        let namespace = if self.resource.is_none() && change.resource.is("", "namespaces") {
            &record.name
        } else {
            &record.namespace
        };
        self.selects_resource(&change.resource)
            && (self.with_routine || !change.is_routine())
            && (self.namespace.is_empty() || self.namespace == *namespace)
            && (self.name.is_empty() || self.name == record.name)
            && record.time_ms > self.since_ms
            && record.revision > self.after_revision
            && self.is_before(record.revision)
    }
}

/// Returns whether the reader may see the changes of a resource.
pub(super) type MayRead<'a> = &'a (dyn Fn(&ResourceId) -> bool + Sync);

pub(super) struct Scan<'a> {
    kv: &'a dyn Kv,
    filter: &'a Filter,
    may_read: MayRead<'a>,
    at: Revision,
    pub(super) state: State,
    /// The changes that no batch has yet. `None` once they have been returned.
    tail: Option<Vec<Change>>,
    logs: Vec<Indexes>,
    /// The changes after this revision have been returned.
    pub(super) position: i64,
    /// The recording clock when the current batch was stored, or later.
    elapsed_ms: i64,
    /// How much has been decompressed.
    pub(super) scanned_bytes: usize,
    reservation: Reservation,
}

impl<'a> Scan<'a> {
    /// Opens a scan that has every write that was acknowledged before the call.
    pub(super) async fn open(
        kv: &'a dyn Kv,
        env: &dyn Env,
        filter: &'a Filter,
        may_read: MayRead<'a>,
    ) -> Result<Self> {
        let (state, at) = read_state(kv).await?;
        let state = state.ok_or_else(|| not_ready("the leader has not started to record it"))?;
        let state = layout::decode::<State>(&state)?
            .narrowed(|eviction| filter.is_affected_by(eviction))
            .seen_at(env.now_wall().0);
        filter.check_is_complete(&state)?;
        let classes = Class::ALL
            .into_iter()
            .filter(|class| filter.with_routine || *class == Class::Regular);
        let mut scan = Self {
            kv,
            filter,
            may_read,
            at,
            elapsed_ms: state.elapsed_ms,
            state,
            tail: None,
            logs: classes.map(|class| Indexes::new(class, at)).collect(),
            position: at.get(),
            scanned_bytes: 0,
            reservation: Reservation::begin(),
        };
        scan.reserve(0).await?;
        scan.tail = Some(scan.read_tail(env).await?);
        Ok(scan)
    }

    /// Reserves memory for the next batch, and for results of this size.
    pub(super) async fn reserve(&self, result_bytes: usize) -> Result<()> {
        self.reservation
            .grow_to(BATCH_READ_BYTES + result_bytes, Demand::Exact)
            .await
    }

    async fn read_tail(&self, env: &dyn Env) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        if !self.filter.is_before(self.state.revision + 1) {
            return Ok(changes);
        }
        let behind = |error| match error {
            KvError::Compacted { .. } => not_ready("the leader is behind in recording it"),
            other => other.into(),
        };
        let transcriber = Transcriber::open(self.kv, &self.state).await;
        let mut transcriber = transcriber.map_err(behind)?;
        let mut bytes = 0;
        while transcriber.revision < self.at {
            let events = tokio::select! {
                biased;
                events = transcriber.next() => events.map_err(behind)?,
                () = env.sleep(CACHE_SYNC_TIMEOUT) => return Err(KvError::Timeout.into()),
            };
            let collect = |change: Change| {
                if self.filter.selects(&change) && (self.may_read)(&change.resource) {
                    bytes += change.object_bytes();
                    changes.push(change);
                }
            };
            let transcribed = transcriber.transcribe(&events, env.now_wall(), collect);
            transcribed.map_err(behind)?;
            if bytes > limits::MAX_HISTORY_READ_BYTES {
                return Err(not_ready("the leader is behind in recording it"));
            }
            self.reserve(bytes).await?;
            tokio::task::yield_now().await;
        }
        changes.reverse();
        Ok(changes)
    }

    /// Returns the selected changes of the next batch, which may be none, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Change>>, KvError> {
        if let Some(tail) = self.tail.take() {
            self.position = self.state.revision;
            return Ok(Some(tail));
        }
        let indexes = self.next_indexes().await?;
        let stamps = indexes.iter().map(|(_, index)| index.elapsed_ms);
        self.elapsed_ms = stamps
            .max()
            .filter(|ms| *ms != 0)
            .unwrap_or(self.elapsed_ms);
        let is_selected = |(_, index): &(Class, BatchIndex)| {
            let time_ms = self.state.corrected(index.time_ms, self.elapsed_ms);
            index.revision > self.filter.after_revision && time_ms > self.filter.since_ms
        };
        // The last routine change of a batch can be earlier than its last regular one, but not
        // earlier than any change of an older batch.
        if !indexes.iter().any(is_selected) {
            return Ok(None);
        }
        let mut changes = Vec::new();
        for (class, index) in &indexes {
            self.position = index.after_revision;
            if !self.filter.is_before(index.after_revision + 1) {
                continue;
            }
            for segment in &index.segments {
                if self.filter.may_select(segment) && (self.may_read)(&segment.resource) {
                    changes.extend(self.read_segment(*class, index.revision, segment).await?);
                }
            }
        }
        changes.sort_by_key(|change| std::cmp::Reverse(change.record.revision));
        Ok(Some(changes))
    }

    /// Returns the next batch's index in each class that has one.
    async fn next_indexes(&mut self) -> Result<Vec<(Class, BatchIndex)>, KvError> {
        let mut revisions = Vec::new();
        for log in &mut self.logs {
            revisions.push(log.peek(self.kv).await?);
        }
        let newest = revisions.iter().copied().max().flatten();
        let logs = self.logs.iter_mut().zip(revisions);
        Ok(logs
            .filter(|(_, revision)| *revision == newest)
            .filter_map(|(log, _)| Some((log.class, log.pop()?)))
            .collect())
    }

    async fn read_segment(
        &mut self,
        class: Class,
        batch: i64,
        segment: &SegmentIndex,
    ) -> Result<Vec<Change>, KvError> {
        let (records, bytes) = read_records(self.kv, self.at, class, batch, segment).await?;
        self.scanned_bytes += bytes;
        let resource = Arc::new(segment.resource.clone());
        let key_prefix = format!("{}/", resource.key_prefix);
        let mut changes = Vec::new();
        for mut record in records {
            record.time_ms = self.state.corrected(record.time_ms, self.elapsed_ms);
            let mut change = Change {
                resource: resource.clone(),
                class,
                record,
            };
            if self.filter.selects(&change) {
                migrations::convert(key_prefix.as_bytes(), &mut change.record.before);
                migrations::convert(key_prefix.as_bytes(), &mut change.record.after);
                changes.push(change);
            }
        }
        tokio::task::yield_now().await;
        Ok(changes)
    }
}

/// Returns the records of a segment, and their decompressed size.
pub(super) async fn read_records(
    kv: &dyn Kv,
    at: Revision,
    class: Class,
    batch: i64,
    segment: &SegmentIndex,
) -> Result<(Vec<Record>, usize), KvError> {
    let key = |chunk| class.chunk_key(batch, &segment.resource, chunk);
    let corrupt = |cause: &dyn std::fmt::Display| layout::corrupt(&key(0), cause);
    let mut stored = Vec::new();
    for chunk in 0..segment.chunks {
        let request = read_at(KeyRange::single(key(chunk)), at);
        let found = kv.range(request).await?.kvs.pop();
        let data = found.as_ref().and_then(|kv| kv.value.strip_prefix(&[0]));
        stored.extend_from_slice(data.ok_or_else(|| corrupt(&MISSING_CHUNK))?);
    }
    if segment.is_compressed {
        stored = zstd::decode_all(&stored[..]).map_err(|error| corrupt(&error))?;
    }
    let bytes = stored.len();
    let mut rest = Bytes::from(stored);
    let mut records = Vec::new();
    while rest.has_remaining() {
        let record = Record::decode_length_delimited(&mut rest);
        records.push(record.map_err(|error| corrupt(&error))?);
    }
    Ok((records, bytes))
}

pub(super) fn not_ready(reason: &str) -> Status {
    let message = format!("the object history is not available: {reason}; please try again");
    Status::new(Code::Unavailable, message)
}
