//! A wrapper around a member's store for its API server. It delays lists, as if they were large,
//! and records every write made under a leader term for the fencing check.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::kv::{
    Kv, KvError, KvStatus, Op, OpRes, RangeReq, RangeRes, Txn, TxnRes, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};

use crate::sim::oracle::Oracle;
use crate::sim::runtime::trace::NodeId;

/// The key prefix of the pods of the `backlog` workload.
const BACKLOG_PODS: &[u8] = b"/registry/pods/backlog/";

/// The added latency of writing such a pod. CPU time is free in a simulation, so a scheduler that
/// works through a backlog is slow only if it waits for writes. A run can afford only 30 pending
/// pods, so each write is delayed to imitate a backlog of hundreds.
const BACKLOG_WRITE_DELAY: Duration = Duration::from_millis(150);

/// The store of the member on `node`.
pub struct RecordingKv {
    pub kv: Arc<dyn Kv>,
    pub node: NodeId,
    /// The oracle that records the fenced writes.
    pub oracle: Arc<Oracle>,
    /// The member's clock and randomness.
    pub env: Arc<dyn Env>,
    /// The longest delay between reading a list and returning it.
    pub max_list_delay_us: u32,
}

/// A transaction that changed nothing responds with the revision of another client's write.
fn has_written(response: &TxnRes) -> bool {
    response.responses.iter().any(|response| match response {
        OpRes::Range(_) => false,
        OpRes::Put(_) => true,
        OpRes::Delete(delete) => delete.deleted > 0,
        OpRes::Txn(nested) => has_written(nested),
    })
}

impl Kv for RecordingKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move {
            let max_delay_us = if req.range.is_single() {
                0
            } else {
                u64::from(self.max_list_delay_us)
            };
            let response = self.kv.range(req).await?;
            if max_delay_us > 0 {
                self.env
                    .sleep(Duration::from_micros(self.env.random_u64() % max_delay_us))
                    .await;
            }
            Ok(response)
        })
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        Box::pin(async move {
            if txn
                .success
                .iter()
                .any(|op| matches!(op, Op::Put(put) if put.key.starts_with(BACKLOG_PODS)))
            {
                self.env.sleep(BACKLOG_WRITE_DELAY).await;
            }
            let response = self.kv.txn(txn, fence).await?;
            if let Some(term) = fence.filter(|_| response.succeeded && has_written(&response)) {
                self.oracle
                    .record_fenced_write(self.node, term, response.revision);
            }
            Ok(response)
        })
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.kv.grant(seconds)
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.kv.watch(req)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.kv.compact(revision)
    }

    fn status(&self) -> KvStatus {
        self.kv.status()
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.kv.status_changed(seen)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::kv::{DeleteRes, PutRes};

    use super::*;

    #[test]
    fn only_a_transaction_that_changed_a_key_is_a_write() {
        let txn = |response| TxnRes {
            responses: vec![OpRes::Range(RangeRes::default()), response],
            ..TxnRes::default()
        };
        let delete = |deleted| {
            OpRes::Delete(DeleteRes {
                deleted,
                ..DeleteRes::default()
            })
        };
        assert!(has_written(&txn(OpRes::Put(PutRes::default()))));
        assert!(has_written(&txn(OpRes::Txn(txn(delete(1))))));
        assert!(!has_written(&txn(OpRes::Txn(txn(delete(0))))));
    }
}
