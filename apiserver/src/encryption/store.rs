//! The store as the rest of the server sees it: in plain text. A server without keys has it, too: a value that it cannot open is an error that names
//! the key, and is never taken for an object that is gone.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use kontiki_base::kv::{Event, KeyValue, Kv, KvError, KvStatus, Op, OpRes, PutReq, RangeReq, RangeRes, Txn, TxnRes};
use kontiki_base::kv::{WatchMsg, WatchReq, WatchStream};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};

use super::keyring::Keyring;
use super::providers::is_sealed;

pub(crate) struct Sealed {
    pub(crate) store: Arc<dyn Kv>,
    pub(crate) keyring: Arc<Keyring>,
}

fn puts(txn: &mut Txn) -> Vec<&mut PutReq> {
    let mut all = Vec::new();
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            Op::Put(put) => all.push(put),
            Op::Txn(inner) => all.extend(puts(inner)),
            Op::Range(_) | Op::Delete(_) => {}
        }
    }
    all
}

fn values(answer: &mut TxnRes) -> Vec<&mut KeyValue> {
    let mut all = Vec::new();
    for one in &mut answer.responses {
        match one {
            OpRes::Range(range) => all.extend(&mut range.kvs),
            OpRes::Put(put) => all.extend(&mut put.prev),
            OpRes::Delete(delete) => all.extend(&mut delete.prevs),
            OpRes::Txn(inner) => all.extend(values(inner)),
        }
    }
    all
}

impl Kv for Sealed {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move {
            let mut answer = self.store.range(req).await?;
            for kv in &mut answer.kvs {
                self.keyring.unseal(kv).await?;
            }
            Ok(answer)
        })
    }

    fn txn(&self, mut txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        Box::pin(async move {
            for put in puts(&mut txn) {
                self.keyring.seal(put).await?;
            }
            let mut answer = self.store.txn(txn, fence).await?;
            for kv in values(&mut answer) {
                self.keyring.unseal(kv).await?;
            }
            Ok(answer)
        })
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        Box::pin(async move {
            let begun = Some((self.store.watch(req).await?, self.keyring.clone()));
            let messages = futures::stream::unfold(begun, |state| async move {
                let (mut stream, keyring) = state?;
                let message = match stream.next().await? {
                    Ok(WatchMsg::Events { revision, events }) => opened(&keyring, revision, events).await,
                    other => other,
                };
                let state = message.is_ok().then_some((stream, keyring));
                Some((message, state))
            });
            Ok(Box::new(Opened(messages.fuse().boxed())) as Box<dyn WatchStream>)
        })
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.store.grant(seconds)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.store.compact(revision)
    }

    fn status(&self) -> KvStatus {
        self.store.status()
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.store.status_changed(seen)
    }
}

/// The stream keeps a message that it is about to open: a caller who stops waiting loses none.
struct Opened(BoxStream<'static, Result<WatchMsg, KvError>>);

impl WatchStream for Opened {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        Box::pin(self.0.next())
    }
}

/// History whose key is gone is as good as forgotten: the watcher lists again.
async fn opened(keyring: &Keyring, revision: Revision, events: Arc<[Event]>) -> Result<WatchMsg, KvError> {
    events.iter().for_each(|event| keyring.notice(&event.kv));
    if !events.iter().flat_map(|event| event.prev.iter().chain([&event.kv])).any(|kv| is_sealed(&kv.key, &kv.value)) {
        return Ok(WatchMsg::Events { revision, events });
    }
    let mut events = events.to_vec();
    for Event { kv, prev, .. } in &mut events {
        for kv in prev.iter_mut().chain([kv]) {
            if let Err(error) = keyring.unseal(kv).await {
                tracing::warn!(%error, "a watch cannot go on");
                return Err(KvError::Compacted { compact: revision });
            }
        }
    }
    Ok(WatchMsg::Events { revision, events: events.into() })
}
