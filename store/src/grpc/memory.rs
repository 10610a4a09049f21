//! Reads and transactions within the caller's share of the server's memory.

use axum::body::Body;
use axum::extract::Request;
use futures::{StreamExt as _, stream};
use kontiki_base::kv::{KvError, RangeReq, RangeRes};
use kontiki_proto::convert::error::kv_status;
use kontiki_proto::memory::{Account, Demand, Refusal, SMALL_BYTES};
use kontiki_proto::wire::fields;
use tonic::Status;

use super::{Api, max_message_bytes};
use crate::auth::{Caller, Peer};
use crate::read::meter;
use crate::service::Service;

/// An entry of a transaction can be two bytes long, and takes this much when it is decoded.
pub(crate) const DECODED_ENTRY_BYTES: usize = 512;

/// A compression flag and the length.
pub(crate) const MESSAGE_PREFIX_BYTES: usize = 5;

/// etcd's clients recognize "too many requests" by its exact text.
pub(crate) fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Busy => kv_status(&KvError::TooManyRequests),
        Refusal::TooLarge(_) => Status::resource_exhausted(refusal.to_string()),
    }
}

/// Returns what the comparisons and operations of an encoded transaction take when decoded.
pub(super) fn decoded_txn_bytes(txn: &[u8]) -> usize {
    const COMPARE: u32 = 1;
    const REQUEST_TXN: u32 = 4;
    let mut entries = 0;
    let mut nested = Vec::new();
    let mut next = Some(txn);
    while let Some(txn) = next {
        for (number, entry) in fields(txn) {
            entries += 1;
            let request = fields(entry.filter(|_| number != COMPARE).unwrap_or_default());
            nested.extend(request.filter_map(|(number, txn)| {
                txn.filter(|txn| number == REQUEST_TXN && !txn.is_empty())
            }));
        }
        next = nested.pop();
    }
    entries * DECODED_ENTRY_BYTES
}

/// Reserves memory to decode the transaction in a request, until the returned account is dropped.
pub(super) async fn admit_txn(
    service: &Service,
    request: &mut Request,
) -> Result<Option<Account>, Status> {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream().fuse();
    let mut start = Vec::new();
    while start.len() <= MESSAGE_PREFIX_BYTES + max_message_bytes(service.request_limits)
        && let Some(chunk) = rest.next().await
    {
        start.extend_from_slice(&chunk.map_err(|error| Status::from_error(error.into()))?);
    }
    let bytes = decoded_txn_bytes(start.get(MESSAGE_PREFIX_BYTES..).unwrap_or_default());
    *request.body_mut() = Body::from_stream(stream::iter([Ok(start.into())]).chain(rest));
    let Some(peer) = request
        .extensions()
        .get::<Peer>()
        .filter(|_| bytes > SMALL_BYTES)
    else {
        return Ok(None);
    };
    let account = service.client_memory.open(&peer.holder(), None);
    account.keep(bytes).map_err(refusal_status)?;
    Ok(Some(account))
}

impl Api {
    pub(super) fn open_account(&self, caller: &Caller) -> Option<Account> {
        let holder = caller.peer.as_ref()?.holder();
        Some(self.service.client_memory.open(&holder, None))
    }

    /// Most reads are for one small value, and need no reservation.
    pub(super) async fn read_range(
        &self,
        caller: &Caller,
        req: RangeReq,
    ) -> Result<RangeRes, Status> {
        let service = self.service.for_caller(caller);
        if req.range.is_single() {
            let res = service
                .range(req.clone())
                .await
                .map_err(|e| kv_status(&e))?;
            let bytes = res.kvs.first().map_or(0, |kv| kv.value.len());
            let fits = |account: Account| account.try_reserve(bytes, Demand::Exact).is_ok();
            if bytes < SMALL_BYTES || self.open_account(caller).is_none_or(fits) {
                return Ok(res);
            }
        }
        Box::pin(self.read_metered(caller, || service.range(req.clone()))).await
    }

    /// The reservation ends with the read. The connection then counts the encoded response.
    pub(super) async fn read_metered<T, F>(
        &self,
        caller: &Caller,
        read: impl Fn() -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, KvError>>,
    {
        let result = match self.open_account(caller) {
            Some(account) => meter::run(&account, &*self.service.env, read)
                .await
                .map_err(refusal_status)?,
            None => read().await,
        };
        result.map_err(|error| kv_status(&error))
    }
}
