//! Removes one object's changes from the stored batches.
//!
//! A segment can exceed one transaction. Its other records are therefore stored under new keys first.
//! One transaction then replaces the batch's index and deletes the old chunks.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::KeyRange;
use kontiki_base::env::Env;
use kontiki_base::kv::{Compare, KeyValue, Kv, KvError, Op, RangeReq, Txn};
use prost::Message as _;
use serde::Serialize;

use super::batch::Batch;
use super::layout::{
    self, BatchIndex, Change, Class, Record, ResourceId, SegmentIndex, delete, put,
};
use super::scan::{BATCH_READ_BYTES, Filter, Indexes, Scan, not_ready, read_records, read_state};
use crate::error::Result;
use crate::memory::{Demand, Reservation};

/// How long to wait for the leader to store the object's last change.
const RECORDER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A request starts no further batch after this time, so that it does not time out.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Separates a resource's key prefix from the random number of a rewritten segment.
const REWRITTEN: &str = "/rewritten-";

/// The result of one request.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Forgotten {
    changes: usize,
    /// If false, the request must be repeated.
    complete: bool,
}

pub(super) async fn run(kv: &dyn Kv, env: &dyn Env, filter: &Filter) -> Result<Forgotten> {
    wait_until_recorded(kv, env, filter).await?;
    let reservation = Reservation::begin();
    // The old and the new segment.
    reservation
        .grow_to(2 * BATCH_READ_BYTES, Demand::Exact)
        .await?;
    let (_, at) = read_state(kv).await?;
    let started = env.now_mono();
    let mut forgotten = Forgotten::default();
    for class in Class::ALL {
        let mut indexes = Indexes::new(class, at);
        while let Some(batch) = indexes.peek(kv).await? {
            let segments = indexes.pop().unwrap_or_default().segments;
            if !segments.iter().any(|segment| filter.may_select(segment)) {
                continue;
            }
            if forgotten.changes > 0 && env.now_mono().since(started) > REWRITE_TIMEOUT {
                return Ok(forgotten);
            }
            forgotten.changes += rewrite(kv, env, filter, class, batch).await?;
        }
    }
    forgotten.complete = true;
    Ok(forgotten)
}

/// Waits until the batches have all changes that the object had when this was called.
async fn wait_until_recorded(kv: &dyn Kv, env: &dyn Env, filter: &Filter) -> Result<()> {
    let unrecorded = Scan::open(kv, env, filter, &|_| true).await?.next().await?;
    let revisions = unrecorded
        .into_iter()
        .flatten()
        .map(|change| change.record.revision);
    let Some(last) = revisions.max() else {
        return Ok(());
    };
    let started = env.now_mono();
    while env.now_mono().since(started) < RECORDER_TIMEOUT {
        let (state, _) = read_state(kv).await?;
        let state: Option<layout::State> = state.as_ref().map(layout::decode).transpose()?;
        if state.is_some_and(|state| state.revision >= last) {
            return Ok(());
        }
        env.sleep(POLL_INTERVAL).await;
    }
    Err(not_ready("the leader is behind in recording it"))
}

/// Stores a batch without the object's changes, and returns their number.
async fn rewrite(
    kv: &dyn Kv,
    env: &dyn Env,
    filter: &Filter,
    class: Class,
    batch: i64,
) -> Result<usize> {
    let key = KeyRange::single(class.index_key(batch));
    let mut response = kv.range(RangeReq::new(key)).await?;
    // The batch may have expired meanwhile.
    let Some(stored) = response.kvs.pop() else {
        return Ok(0);
    };
    let mut index: BatchIndex = layout::decode(&stored)?;
    // The object is in its collection's own segment, or else in the resource's shared one.
    let find = |namespace: Option<&String>| {
        let mut segments = index.segments.iter();
        segments.position(|s| s.namespace.as_ref() == namespace && filter.may_select(s))
    };
    let Some(position) = find(Some(&filter.namespace)).or_else(|| find(None)) else {
        return Ok(0);
    };
    let segment = index.segments.remove(position);
    let (records, _) = read_records(kv, response.revision, class, batch, &segment).await?;
    let is_forgotten = |r: &Record| r.namespace == filter.namespace && r.name == filter.name;
    let (forgotten, kept): (Vec<_>, Vec<_>) = records.into_iter().partition(is_forgotten);
    if forgotten.is_empty() {
        return Ok(0);
    }
    let prefix = &segment.resource.key_prefix;
    let prefix = prefix
        .rsplit_once(REWRITTEN)
        .map_or(&**prefix, |(plain, _)| plain);
    // This also finds what an interrupted request has left behind.
    let mut operations = delete_chunks(kv, class, batch, prefix).await?;
    let resource = Arc::new(ResourceId {
        key_prefix: format!("{prefix}{REWRITTEN}{:016x}", env.random_u64()),
        ..segment.resource.clone()
    });
    let mut rest = Batch::default();
    for record in kept {
        rest.add(Change {
            resource: resource.clone(),
            class,
            record,
        });
    }
    let encoded = rest.encode(index.after_revision, batch, |_, _| ()).await?;
    for chunk in encoded.chunks {
        write_if_unchanged(kv, &stored, vec![Op::Put(chunk)]).await?;
    }
    let segments = encoded.indexes.into_values().flat_map(|new| new.segments);
    let segments = segments.map(|new| SegmentIndex {
        namespace: segment.namespace.clone(),
        ..new
    });
    index.segments.splice(position..position, segments);
    operations.push(put(stored.key.clone(), index.encode_to_vec()));
    write_if_unchanged(kv, &stored, operations).await?;
    Ok(forgotten.len())
}

/// Returns the deletes for all chunks that a batch has of the resource with this key prefix.
async fn delete_chunks(
    kv: &dyn Kv,
    class: Class,
    batch: i64,
    prefix: &str,
) -> Result<Vec<Op>, KvError> {
    let request = RangeReq {
        keys_only: true,
        ..RangeReq::new(class.data_range(batch, batch))
    };
    let is_of_resource = |chunk: &KeyValue| {
        let key = String::from_utf8_lossy(&chunk.key);
        key.ends_with(&format!("{prefix}/")) || key.contains(&format!("{prefix}{REWRITTEN}"))
    };
    let chunks = kv
        .range(request)
        .await?
        .kvs
        .into_iter()
        .filter(is_of_resource);
    Ok(chunks
        .map(|chunk| delete(KeyRange::single(chunk.key)))
        .collect())
}

async fn write_if_unchanged(kv: &dyn Kv, index: &KeyValue, success: Vec<Op>) -> Result<()> {
    let txn = Txn {
        compare: vec![Compare::mod_equals(index.key.clone(), index.mod_revision)],
        success,
        failure: Vec::new(),
    };
    if kv.txn(txn, None).await?.succeeded {
        Ok(())
    } else {
        Err(not_ready("a part of it was changed during this request"))
    }
}
