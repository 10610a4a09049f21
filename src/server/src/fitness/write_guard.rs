//! Rejects the API server's writes while this server's encryption keys do not match those of the
//! other servers. It would store Secrets unencrypted, or so that the others cannot read them.

use std::sync::Arc;

use kontiki_base::kv::{
    Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};
use tokio::sync::watch;

use super::judge::Verdict;

/// Returns a store that is like `inner`, but fails transactions while `verdict` bans writes.
pub(crate) fn guard(inner: Arc<dyn Kv>, verdict: watch::Receiver<Verdict>) -> Arc<dyn Kv> {
    Arc::new(WriteGuard { inner, verdict })
}

struct WriteGuard {
    inner: Arc<dyn Kv>,
    verdict: watch::Receiver<Verdict>,
}

impl Kv for WriteGuard {
    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        if !self.verdict.borrow().has_wrong_keys {
            return self.inner.txn(txn, fence);
        }
        Box::pin(std::future::ready(Err(KvError::Unavailable(
            "this server accepts no writes, because its --encryption-provider-config differs from \
             that of the other servers: use another server, and see `kontiki status`"
                .into(),
        ))))
    }

    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.inner.range(req)
    }

    fn range_page(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.inner.range_page(req)
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.inner.grant(seconds)
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.inner.watch(req)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.inner.compact(revision)
    }

    fn status(&self) -> KvStatus {
        self.inner.status()
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.inner.status_changed(seen)
    }
}
