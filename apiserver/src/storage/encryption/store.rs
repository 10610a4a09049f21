//! A `Kv` wrapper that encrypts writes and decrypts reads, so that the rest of the server sees only
//! plaintext.
//!
//! A server without keys uses it too. A value that cannot be decrypted is then an error that names
//! the key, and is never mistaken for a deleted object.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use kontiki_base::kv::{
    Event, KeyValue, Kv, KvError, KvStatus, Op, OpRes, PutReq, RangeReq, RangeRes, Txn, TxnRes,
    WatchMsg, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};

use super::keyring::Keyring;
use super::providers::is_encrypted;
use crate::storage::keys::CA_KEYS_KEY;

pub(crate) struct EncryptedStore {
    pub(crate) inner: Arc<dyn Kv>,
    pub(crate) keyring: Arc<Keyring>,
}

fn collect_puts(txn: &mut Txn) -> Vec<&mut PutReq> {
    let mut found = Vec::new();
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            Op::Put(put) => found.push(put),
            Op::Txn(inner) => found.extend(collect_puts(inner)),
            Op::Range(_) | Op::Delete(_) => {}
        }
    }
    found
}

fn collect_values(response: &mut TxnRes) -> Vec<&mut KeyValue> {
    let mut found = Vec::new();
    for result in &mut response.responses {
        match result {
            OpRes::Range(range) => found.extend(&mut range.kvs),
            OpRes::Put(put) => found.extend(&mut put.prev),
            OpRes::Delete(delete) => found.extend(&mut delete.prevs),
            OpRes::Txn(inner) => found.extend(collect_values(inner)),
        }
    }
    found
}

/// Leaves the CA keys encrypted. They are no object, and only scans of all objects come across them.
async fn decrypt_object(keyring: &Keyring, kv: &mut KeyValue) -> Result<(), KvError> {
    if kv.key == CA_KEYS_KEY {
        return Ok(());
    }
    keyring.decrypt(kv).await
}

impl EncryptedStore {
    async fn decrypt_range(&self, mut response: RangeRes) -> Result<RangeRes, KvError> {
        for kv in &mut response.kvs {
            decrypt_object(&self.keyring, kv).await?;
        }
        Ok(response)
    }
}

impl Kv for EncryptedStore {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move { self.decrypt_range(self.inner.range(req).await?).await })
    }

    fn range_page(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move { self.decrypt_range(self.inner.range_page(req).await?).await })
    }

    fn txn(&self, mut txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        Box::pin(async move {
            for put in collect_puts(&mut txn) {
                self.keyring.encrypt(put).await?;
            }
            let mut response = self.inner.txn(txn, fence).await?;
            for kv in collect_values(&mut response) {
                self.keyring.decrypt(kv).await?;
            }
            Ok(response)
        })
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        Box::pin(async move {
            let initial_state = Some((self.inner.watch(req).await?, self.keyring.clone()));
            let messages = futures::stream::unfold(initial_state, |state| async move {
                let (mut stream, keyring) = state?;
                let message = match stream.next().await? {
                    Ok(WatchMsg::Events { revision, events }) => {
                        decrypt_events(&keyring, revision, events).await
                    }
                    other => other,
                };
                let state = message.is_ok().then_some((stream, keyring));
                Some((message, state))
            });
            Ok(Box::new(DecryptedWatch(messages.fuse().boxed())) as Box<dyn WatchStream>)
        })
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.inner.grant(seconds)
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

/// A watch of decrypted events. `next` is cancel safe, because the stream keeps the message that it
/// is decrypting.
struct DecryptedWatch(BoxStream<'static, Result<WatchMsg, KvError>>);

impl WatchStream for DecryptedWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        Box::pin(self.0.next())
    }
}

/// Decrypts a batch of events. History that cannot be decrypted is reported as compacted, which
/// makes the watcher relist.
async fn decrypt_events(
    keyring: &Keyring,
    revision: Revision,
    events: Arc<[Event]>,
) -> Result<WatchMsg, KvError> {
    events
        .iter()
        .for_each(|event| keyring.observe_write(&event.kv));
    if !events
        .iter()
        .flat_map(|event| event.prev.iter().chain([&event.kv]))
        .any(|kv| is_encrypted(&kv.key, &kv.value))
    {
        return Ok(WatchMsg::Events { revision, events });
    }
    let mut events = events.to_vec();
    for Event { kv, prev, .. } in &mut events {
        for kv in prev.iter_mut().chain([kv]) {
            if let Err(error) = decrypt_object(keyring, kv).await {
                tracing::warn!(%error, "cannot decrypt a watch event; terminating the watch");
                return Err(KvError::Compacted { compact: revision });
            }
        }
    }
    Ok(WatchMsg::Events {
        revision,
        events: events.into(),
    })
}
