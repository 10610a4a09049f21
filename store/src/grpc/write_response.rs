//! Reserves memory for the values that a write returns: previous values, and the results of the
//! ranges in a transaction.
//!
//! A committed write cannot be refused, so these values are read once before it is proposed.

use kontiki_base::key::KeyRange;
use kontiki_base::kv::{DeleteReq, Op, PutReq, RangeReq, Txn};
use kontiki_proto::memory::{Account, Demand, SMALL_BYTES};
use tonic::Status;

use super::Api;
use super::memory::refusal_status;
use crate::auth::Caller;
use crate::read::meter;

/// What the response to a write can contain, whichever branches it takes.
#[derive(Default)]
pub(super) struct Returned<'a> {
    ranges: Vec<RangeReq>,
    /// A transaction can read the values that it has just put.
    puts: Vec<&'a PutReq>,
}

impl<'a> Returned<'a> {
    pub(super) fn with_put(mut self, put: &PutReq) -> Self {
        let previous = || RangeReq::new(KeyRange::single(put.key.clone()));
        self.ranges.extend(put.prev_kv.then(previous));
        self
    }

    pub(super) fn with_delete(mut self, delete: &DeleteReq) -> Self {
        let previous = || RangeReq::new(delete.range.clone());
        self.ranges.extend(delete.prev_kv.then(previous));
        self
    }

    pub(super) fn with_txn(mut self, txn: &'a Txn) -> Self {
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.ranges.push(range.clone()),
                Op::Put(put) => {
                    self.puts.push(put);
                    self = self.with_put(put);
                }
                Op::Delete(delete) => self = self.with_delete(delete),
                Op::Txn(nested) => self = self.with_txn(nested),
            }
        }
        self
    }

    /// Returns how many bytes of the request itself the ranges can return.
    fn echoed_bytes(&mut self) -> usize {
        self.puts.sort_by_key(|put| &put.key);
        let mut offsets = vec![0];
        for (index, put) in self.puts.iter().enumerate() {
            offsets.push(offsets[index] + size_of::<PutReq>() + put.key.len() + put.value.len());
        }
        let sizes = self.ranges.iter().map(|RangeReq { range, .. }| {
            let first = self.puts.partition_point(|put| put.key < range.start);
            let count = self.puts[first..].partition_point(|put| range.contains(&put.key));
            offsets[first + count] - offsets[first]
        });
        sizes.sum()
    }
}

impl Api {
    /// The reservation lasts until the returned account is dropped.
    pub(super) async fn reserve_response(
        &self,
        caller: &Caller,
        returned: Returned<'_>,
    ) -> Result<Option<Account>, Status> {
        let is_small = match &returned.ranges[..] {
            [] => true,
            [only] if only.range.is_single() => self.value_bytes(only).await < SMALL_BYTES,
            _ => false,
        };
        if is_small {
            return Ok(None);
        }
        Box::pin(self.reserve_large_response(caller, returned)).await
    }

    async fn reserve_large_response(
        &self,
        caller: &Caller,
        mut returned: Returned<'_>,
    ) -> Result<Option<Account>, Status> {
        let Some(account) = self.open_account(caller) else {
            return Ok(None);
        };
        let echoed_bytes = returned.echoed_bytes();
        let service = self.service.for_caller(caller);
        let read_all = || async {
            for req in &returned.ranges {
                // The write is denied too, and must not reveal how large the range is.
                service.check_read_permission(&req.range).await?;
                self.value_bytes(req).await;
            }
            Ok(())
        };
        let env = &*self.service.env;
        if meter::run(&account, env, read_all)
            .await
            .map_err(refusal_status)?
            .is_err()
        {
            return Ok(None);
        }
        let bytes = account.work() + meter::COPIES * echoed_bytes;
        account
            .reserve(env, bytes, Demand::Exact)
            .await
            .map_err(refusal_status)?;
        Ok(Some(account))
    }

    /// A range that fails returns nothing. The write reports the error if it takes that branch.
    async fn value_bytes(&self, req: &RangeReq) -> usize {
        let result = self.service.reader.range_uncounted(req.clone()).await;
        result.map_or(0, |res| res.kvs.iter().map(|kv| kv.value.len()).sum())
    }
}
