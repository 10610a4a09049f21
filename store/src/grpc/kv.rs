//! The `etcdserverpb.KV` service.

use kontiki_base::ids::Revision;
use kontiki_base::kv::KvError;
use kontiki_mvcc::{Command, is_read_only, validate};
use kontiki_proto::convert::error::{EtcdError, kv_status};
use kontiki_proto::convert::request::BadTxn;
use kontiki_proto::convert::{request, response};
use kontiki_proto::etcd::etcdserverpb as pb;
use prost::Message;
use tonic::{Request, Response, Status};

use super::Api;
use super::range_stream::ChunkStream;
use super::write_response::Returned;
use crate::auth::Caller;
use crate::config::RequestLimits;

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

    type RangeStreamStream = ChunkStream;

    async fn range_stream(
        &self,
        req: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let caller = Caller::from_request(&req);
        self.handle_range_stream(caller, req.into_inner())
            .await
            .map(Response::new)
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
