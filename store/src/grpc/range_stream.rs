//! `KV.RangeStream`: a range that is sent in chunks, all read at the same revision.
//!
//! Merging the chunks gives the response of `Range`. Only the last one has the header, the count
//! and `more`. A chunk is read when the connection can take it, and no view is held in between, so
//! a slow client pins no history. A compaction past its revision fails the stream, as in etcd.

use bytes::{BufMut as _, BytesMut};
use futures::stream::{self, BoxStream};
use kontiki_base::ids::Revision;
use kontiki_base::key::{KeyRange, RangeEnd};
use kontiki_base::kv::{Consistency, RangeReq, RangeRes, SortOrder, SortTarget};
use kontiki_proto::convert::error::{EtcdError, kv_status};
use kontiki_proto::convert::{request, response};
use kontiki_proto::etcd::etcdserverpb as pb;
use prost::Message as _;
use tonic::Status;

use super::Api;
use crate::auth::Caller;

/// Number of keys in the first chunk. Later chunks grow or shrink towards `max_request_bytes`.
const FIRST_CHUNK_KEYS: usize = 10;

pub(super) type ChunkStream = BoxStream<'static, Result<pb::RangeStreamResponse, Status>>;

impl Api {
    pub(super) async fn handle_range_stream(
        &self,
        caller: Caller,
        req: pb::RangeRequest,
    ) -> Result<ChunkStream, Status> {
        let req = parse_request(req)?;
        if req.target != SortTarget::Key {
            // etcd accepts a sort target without an order. Sorting needs the whole range.
            let res = Box::pin(self.read_range(&caller, req)).await?;
            return Ok(Box::pin(stream::iter([Ok(self.last_chunk(res))])));
        }
        if req.consistency == Consistency::Linearizable {
            self.service
                .reader
                .read_barrier()
                .await
                .map_err(|e| kv_status(&e))?;
        }
        self.service
            .for_caller(&caller)
            .check_read_permission(&req.range)
            .await
            .map_err(|e| kv_status(&e))?;
        let state = Some(RangeChunks {
            api: self.clone(),
            caller,
            req,
            chunk_keys: FIRST_CHUNK_KEYS,
            sent_keys: 0,
            count: None,
            revision: None,
        });
        Ok(Box::pin(stream::try_unfold(state, |state| async move {
            let Some(chunks) = state else { return Ok(None) };
            chunks.next().await.map(Some)
        })))
    }

    fn last_chunk(&self, res: RangeRes) -> pb::RangeStreamResponse {
        let header = self.header(res.revision);
        pb::RangeStreamResponse {
            range_response: Some(response::range_to_wire(res, header)),
        }
    }
}

/// Converts a request, and rejects the options that etcd rejects.
fn parse_request(req: pb::RangeRequest) -> Result<RangeReq, EtcdError> {
    if req.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    let req = request::range_from_wire(req)?;
    if !matches!(
        (req.order, req.target),
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
    ) {
        return Err(EtcdError::StreamSort);
    }
    if [req.min_mod, req.max_mod, req.min_create, req.max_create] != [Revision::ZERO; 4] {
        return Err(EtcdError::StreamFilter);
    }
    Ok(req)
}

/// The state of a stream between two chunks.
struct RangeChunks {
    api: Api,
    caller: Caller,
    /// The request, whose range is narrowed to the part that has not been read yet.
    req: RangeReq,
    /// Maximum number of keys in the next chunk.
    chunk_keys: usize,
    sent_keys: usize,
    /// The number of keys in the range. It costs a scan, so it stays `None` if all keys are sent.
    count: Option<i64>,
    /// The store's revision when the first chunk was read. A client that watches from this revision
    /// misses no write.
    revision: Option<Revision>,
}

impl RangeChunks {
    async fn next(mut self) -> Result<(pb::RangeStreamResponse, Option<Self>), Status> {
        let needs_count = self.count.is_none() && (self.req.limit != 0 || self.req.count_only);
        let mut page = self.read_page(needs_count).await?;
        if needs_count {
            self.count = Some(page.count);
        }
        page.revision = *self.revision.get_or_insert(page.revision);
        if self.req.at == Revision::ZERO {
            self.req.at = page.revision;
        }
        self.sent_keys += page.kvs.len();
        let continues = page.more && self.sent_keys != self.req.limit;
        let Some(last) = page.kvs.last().filter(|_| continues) else {
            let sent_keys = i64::try_from(self.sent_keys).unwrap_or(i64::MAX);
            page.count = self.count.unwrap_or(sent_keys);
            return Ok((self.api.last_chunk(page), None));
        };
        self.req.range = range_after_key(&self.req.range, &last.key);
        let only_kvs = RangeRes {
            kvs: page.kvs,
            ..RangeRes::default()
        };
        let chunk = pb::RangeStreamResponse {
            range_response: Some(response::range_to_wire(only_kvs, None)),
        };
        let target_bytes = self.api.service.request_limits.max_request_bytes;
        self.chunk_keys = match chunk.encoded_len() {
            len if len * 2 <= target_bytes => self.chunk_keys.saturating_mul(2),
            len if len > target_bytes => (self.chunk_keys / 2).max(1),
            _ => self.chunk_keys,
        };
        Ok((chunk, Some(self)))
    }

    /// The client decides how long a stream lasts, so each page is authorized and metered.
    async fn read_page(&self, needs_count: bool) -> Result<RangeRes, Status> {
        let max_keys = match self.req.limit {
            0 => self.chunk_keys,
            limit => self.chunk_keys.min(limit - self.sent_keys),
        };
        let service = self.api.service.for_caller(&self.caller);
        Box::pin(self.api.read_metered(&self.caller, || {
            service.page_local(&self.req, max_keys, needs_count)
        }))
        .await
    }
}

/// Returns the part of `range` that sorts after `key`.
fn range_after_key(range: &KeyRange, key: &[u8]) -> KeyRange {
    let mut start = BytesMut::with_capacity(key.len() + 1);
    start.put_slice(key);
    start.put_u8(0);
    let start = start.freeze();
    let end = match &range.end {
        // A single-key range has no further keys, so the result is an empty range.
        RangeEnd::Single => RangeEnd::Before(start.clone()),
        end => end.clone(),
    };
    KeyRange { start, end }
}
