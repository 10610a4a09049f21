//! Reads within the caller's share of the server's memory.

use kontiki_base::kv::{KvError, RangeReq, RangeRes};
use kontiki_proto::convert::error::kv_status;
use kontiki_proto::memory::{Account, Demand, Refusal, SMALL_BYTES};
use tonic::Status;

use super::Api;
use crate::auth::Caller;
use crate::read::meter;

/// etcd's clients recognize "too many requests" by its exact text.
pub(crate) fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Busy => kv_status(&KvError::TooManyRequests),
        Refusal::TooLarge(_) => Status::resource_exhausted(refusal.to_string()),
    }
}

impl Api {
    fn open_account(&self, caller: &Caller) -> Option<Account> {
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
