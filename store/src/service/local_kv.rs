//! The in-process [`Kv`] implementation, through which the API server uses the store without gRPC.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::ids::{LeaseId, Revision, Term};
use kontiki_base::kv::{
    Event, Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchMsg, WatchReq, WatchStream,
};

use crate::raft::{RaftStatus, Role};
use crate::service::Service;
use crate::watch::{CancelReason, ProgressMode, WatchOutput, WatchSession, WatchSpec};

/// Delay before an in-process watch gets a progress notification when the store advances without a
/// matching event.
const PROGRESS_NOTIFY_DELAY: Duration = Duration::from_millis(100);

/// A [`Kv`] backed by the local member.
#[derive(Clone)]
pub struct LocalStoreKv {
    service: Arc<Service>,
}

impl LocalStoreKv {
    pub const fn new(service: Arc<Service>) -> Self {
        Self { service }
    }
}

fn kv_status(raft: &RaftStatus, revision: Revision) -> KvStatus {
    KvStatus {
        term: raft.term,
        is_leader: raft.role == Role::Leader,
        has_leader: raft.leader.is_some(),
        revision,
    }
}

impl Kv for LocalStoreKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(self.service.range(req))
    }

    fn range_page(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(self.service.range_page(req))
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        // The caller enforces its own operation limit; see `limits::MAX_TRANSACT_OBJECTS`.
        Box::pin(self.service.txn(txn, fence, usize::MAX))
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        Box::pin(async move {
            self.service
                .leases
                .grant(LeaseId::ZERO, seconds)
                .await
                .map(|(id, _)| id)
        })
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        let mut session = self
            .service
            .watch(ProgressMode::AfterWrites(PROGRESS_NOTIFY_DELAY));
        session.create(WatchSpec {
            id: None,
            range: req.range,
            from: req.from,
            prev_kv: req.prev_kv,
            no_put: false,
            no_delete: false,
            progress: true,
            fragment: false,
        });
        Box::pin(async move {
            Ok(Box::new(LocalWatch {
                session,
                finished: false,
            }) as Box<dyn WatchStream>)
        })
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(self.service.compact(revision, false))
    }

    fn status(&self) -> KvStatus {
        kv_status(&self.service.status.borrow(), self.service.revision())
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        let mut status = self.service.status.clone();
        let has_changed = move |raft: &RaftStatus| {
            let current = kv_status(raft, seen.revision);
            (current.term, current.is_leader, current.has_leader)
                != (seen.term, seen.is_leader, seen.has_leader)
        };
        Box::pin(async move {
            // The sender is dropped when the member stops, after which the status never changes.
            if status.wait_for(has_changed).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}

struct LocalWatch {
    session: WatchSession,
    finished: bool,
}

impl LocalWatch {
    async fn next_message(&mut self) -> Option<Result<WatchMsg, KvError>> {
        if self.finished {
            return None;
        }
        match self.session.next().await {
            Ok(Some(WatchOutput::Created { revision, .. })) => {
                Some(Ok(WatchMsg::Created { revision }))
            }
            Ok(Some(WatchOutput::Events {
                revision,
                events,
                prev_kv,
                ..
            })) => {
                let events = events.to_events();
                let events = if prev_kv {
                    events
                } else {
                    strip_prev_kvs(&events)
                };
                Some(Ok(WatchMsg::Events { revision, events }))
            }
            Ok(Some(
                WatchOutput::Progress { revision, .. } | WatchOutput::ProgressAll { revision },
            )) => Some(Ok(WatchMsg::Progress { revision })),
            Ok(Some(WatchOutput::Canceled { reason, .. })) => {
                self.finished = true;
                Some(Err(match reason {
                    CancelReason::Compacted(compact) => KvError::Compacted { compact },
                    CancelReason::NegativeStart => KvError::Compacted {
                        compact: Revision::ZERO,
                    },
                    CancelReason::EmptyRange => KvError::EmptyKey,
                    CancelReason::TooMany => KvError::TooManyRequests,
                    CancelReason::Client | CancelReason::DuplicateId => KvError::Internal(format!(
                        "in-process watch was canceled unexpectedly: {reason:?}"
                    )),
                }))
            }
            Ok(None) => {
                self.finished = true;
                None
            }
            Err(error) => {
                self.finished = true;
                Some(Err(error))
            }
        }
    }
}

fn strip_prev_kvs(events: &Arc<[Event]>) -> Arc<[Event]> {
    if events.iter().all(|event| event.prev.is_none()) {
        return Arc::clone(events);
    }
    events
        .iter()
        .map(|event| Event {
            kind: event.kind,
            kv: event.kv.clone(),
            prev: None,
        })
        .collect()
}

impl WatchStream for LocalWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        Box::pin(self.next_message())
    }
}
