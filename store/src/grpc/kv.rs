//! The `etcdserverpb.KV` service.

use std::pin::Pin;

use bytes::{BufMut as _, BytesMut};
use futures::Stream;
use kontiki_base::ids::Revision;
use kontiki_base::key::{KeyRange, RangeEnd};
use kontiki_base::kv::{Consistency, KvError, RangeReq, RangeRes, SortOrder, SortTarget};
use kontiki_mvcc::{Command, is_read_only, validate};
use kontiki_proto::convert::error::{EtcdError, kv_status};
use kontiki_proto::convert::request::BadTxn;
use kontiki_proto::convert::{request, response};
use kontiki_proto::etcd::etcdserverpb as pb;
use prost::Message;
use tonic::{Request, Response, Status};

use super::Api;
use super::write_response::Returned;
use crate::auth::Caller;
use crate::config::RequestLimits;

/// Number of keys in the first chunk of a `RangeStream`. Later chunks grow or shrink towards
/// `max_request_bytes`.
const FIRST_CHUNK_KEYS: usize = 10;

fn check_request_size(message: &impl Message, limits: RequestLimits) -> Result<(), Status> {
    if message.encoded_len() > limits.max_request_bytes {
        Err(EtcdError::RequestTooLarge.status())
    } else {
        Ok(())
    }
}

/// Returns the first error of a transaction with an undecodable operation: that of an earlier
/// operation, if any, or else the decoding error.
///
/// Duplicate keys are checked last, so they do not count here.
fn first_txn_error(bad: BadTxn, limits: RequestLimits) -> Status {
    match validate(
        &Command::Txn {
            txn: *bad.before,
            fence: None,
        },
        limits.max_txn_ops,
    ) {
        Ok(()) | Err(KvError::DuplicateKey) => bad.error.status(),
        Err(earlier) => kv_status(&earlier),
    }
}

/// Handlers that the tonic service and the [fast path](super::fast_path) share.
impl Api {
    pub(super) async fn handle_range(
        &self,
        caller: &Caller,
        req: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        if req.key.is_empty() {
            return Err(EtcdError::EmptyKey.status());
        }
        if !req.serializable {
            self.ensure_not_learner()?;
        }
        let res = self
            .read_range(caller, request::range_from_wire(req)?)
            .await?;
        let header = self.header(res.revision);
        Ok(response::range_to_wire(res, header))
    }

    pub(super) async fn handle_put(
        &self,
        caller: &Caller,
        req: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        self.ensure_not_learner()?;
        check_request_size(&req, self.service.request_limits)?;
        let req = request::put_from_wire(req);
        let returned = Returned::default().with_put(&req);
        let _memory = self.reserve_response(caller, returned).await?;
        let res = self
            .service
            .for_caller(caller)
            .put(req)
            .await
            .map_err(|e| kv_status(&e))?;
        let header = self.header(res.revision);
        Ok(response::put_to_wire(res, header))
    }

    pub(super) async fn handle_txn(
        &self,
        caller: &Caller,
        req: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        self.ensure_not_learner()?;
        // As in etcd, the number of operations is checked before the operations themselves.
        if [req.compare.len(), req.success.len(), req.failure.len()]
            .iter()
            .any(|len| *len > self.service.request_limits.max_txn_ops)
        {
            return Err(EtcdError::TooManyOps.status());
        }
        check_request_size(&req, self.service.request_limits)?;
        let txn = request::txn_from_wire(req)
            .map_err(|bad| first_txn_error(bad, self.service.request_limits))?;
        let service = self.service.for_caller(caller);
        let max_ops = self.service.request_limits.max_txn_ops;
        let res = if is_read_only(&txn) {
            Box::pin(self.read_metered(caller, || service.txn(txn.clone(), max_ops))).await?
        } else {
            let returned = Returned::default().with_txn(&txn);
            let _memory = self.reserve_response(caller, returned).await?;
            service.txn(txn, max_ops).await.map_err(|e| kv_status(&e))?
        };
        let header = self.header(res.revision);
        Ok(response::txn_to_wire(res, header))
    }
}

#[tonic::async_trait]
impl pb::kv_server::Kv for Api {
    async fn range(
        &self,
        req: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let caller = Caller::from_request(&req);
        self.handle_range(&caller, req.into_inner())
            .await
            .map(Response::new)
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        req: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let caller = Caller::from_request(&req);
        let req = req.into_inner();
        if req.key.is_empty() {
            return Err(EtcdError::EmptyKey.status());
        }
        let req = request::range_from_wire(req)?;
        if req.target != SortTarget::Key || req.order == SortOrder::Descend {
            return Err(EtcdError::StreamSort.status());
        }
        if [req.min_mod, req.max_mod, req.min_create, req.max_create]
            .iter()
            .any(|r| *r != Revision::ZERO)
        {
            return Err(EtcdError::StreamFilter.status());
        }
        if req.consistency == Consistency::Linearizable {
            self.ensure_not_learner()?;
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
            remaining_limit: req.limit,
            req,
            chunk_keys: FIRST_CHUNK_KEYS,
            count: None,
            revision: None,
        });
        Ok(Response::new(Box::pin(futures::stream::try_unfold(
            state,
            |state| async move {
                let Some(chunks) = state else { return Ok(None) };
                chunks.next().await.map(Some)
            },
        ))))
    }

    async fn put(&self, req: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let caller = Caller::from_request(&req);
        self.handle_put(&caller, req.into_inner())
            .await
            .map(Response::new)
    }

    async fn delete_range(
        &self,
        req: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        self.ensure_not_learner()?;
        let caller = Caller::from_request(&req);
        let req = req.into_inner();
        check_request_size(&req, self.service.request_limits)?;
        let req = request::delete_from_wire(req);
        let returned = Returned::default().with_delete(&req);
        let _memory = self.reserve_response(&caller, returned).await?;
        let res = self
            .service
            .for_caller(&caller)
            .delete(req)
            .await
            .map_err(|e| kv_status(&e))?;
        let header = self.header(res.revision);
        Ok(Response::new(response::delete_to_wire(res, header)))
    }

    async fn txn(&self, req: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let caller = Caller::from_request(&req);
        self.handle_txn(&caller, req.into_inner())
            .await
            .map(Response::new)
    }

    async fn compact(
        &self,
        req: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.ensure_not_learner()?;
        let caller = Caller::from_request(&req);
        let req = req.into_inner();
        self.service
            .for_caller(&caller)
            .compact(Revision::new(req.revision), req.physical)
            .await
            .map_err(|e| kv_status(&e))?;
        Ok(Response::new(pb::CompactionResponse {
            header: self.current_header(),
        }))
    }
}

/// The state of a `RangeStream`: a range that is sent in chunks, all read at the same revision.
struct RangeChunks {
    api: Api,
    /// The request for the part of the range that has not been read yet.
    req: RangeReq,
    /// Number of keys that may still be sent. 0 means no limit.
    remaining_limit: usize,
    /// Number of keys in the next chunk.
    chunk_keys: usize,
    /// Total number of keys in the range. `None` until the first chunk has been read.
    count: Option<i64>,
    /// The store's revision when the first chunk was read. A client that watches from this revision
    /// misses no write.
    revision: Option<Revision>,
}

impl RangeChunks {
    async fn next(mut self) -> Result<(pb::RangeStreamResponse, Option<Self>), Status> {
        let max_keys = if self.remaining_limit == 0 {
            self.chunk_keys
        } else {
            self.chunk_keys.min(self.remaining_limit)
        };
        let chunk = self
            .api
            .service
            .reader
            .page_local(&self.req, max_keys, self.count.is_none())
            .await
            .map_err(|e| kv_status(&e))?;
        let count = *self.count.get_or_insert(chunk.count);
        // The first chunk pins the revision.
        let revision = *self.revision.get_or_insert(chunk.revision);
        self.req.at = if self.req.at == Revision::ZERO {
            revision
        } else {
            self.req.at
        };
        let limit_reached = self.remaining_limit != 0 && chunk.kvs.len() == self.remaining_limit;
        let last_key = chunk.kvs.last().map(|kv| kv.key.clone());
        let (true, false, Some(last_key)) = (chunk.more, limit_reached, last_key) else {
            let header = self.api.header(revision);
            let range_response = Some(response::range_to_wire(RangeRes { count, ..chunk }, header));
            return Ok((pb::RangeStreamResponse { range_response }, None));
        };
        if self.remaining_limit != 0 {
            self.remaining_limit -= chunk.kvs.len();
        }
        self.req.range = range_after_key(&self.req.range, &last_key);
        let chunk = response::range_to_wire(
            RangeRes {
                more: false,
                count: 0,
                ..chunk
            },
            None,
        );
        let target_bytes = self.api.service.request_limits.max_request_bytes;
        self.chunk_keys = match chunk.encoded_len() {
            len if len * 2 <= target_bytes => self.chunk_keys.saturating_mul(2),
            len if len > target_bytes => (self.chunk_keys / 2).max(1),
            _ => self.chunk_keys,
        };
        Ok((
            pb::RangeStreamResponse {
                range_response: Some(chunk),
            },
            Some(self),
        ))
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
