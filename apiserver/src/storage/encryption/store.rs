//! A `Kv` wrapper that encrypts writes and decrypts reads, so that the rest of the server sees only
//! plaintext. It also passes what it reads through the [`migrations`].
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
use crate::storage::migrations;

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
    keyring.decrypt(kv).await?;
    migrations::convert(&kv.key, &mut kv.value);
    Ok(())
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
                migrations::convert(&kv.key, &mut kv.value);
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
        .any(|kv| is_encrypted(&kv.key, &kv.value) || migrations::may_convert(&kv.key, &kv.value))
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

#[cfg(test)]
mod tests {
    use kontiki_base::KeyRange;
    use kontiki_mvcc::LocalKv;

    use super::*;

    #[tokio::test]
    async fn every_read_is_migrated_and_the_store_is_not_changed() {
        const KEY: &str = "/registry/minions/n";
        const OLD: &str = r#"{"spec":{"podCIDR":"10.0.0.0/24"}}"#;
        const NEW: &str = r#"{"spec":{"podCIDR":"10.0.0.0/24","podCIDRs":["10.0.0.0/24"]}}"#;
        let store = EncryptedStore {
            inner: Arc::new(LocalKv::new()),
            keyring: Arc::default(),
        };
        let watch = WatchReq {
            range: KeyRange::single(KEY),
            from: Revision::ZERO,
            prev_kv: true,
        };
        let mut watch = store.watch(watch).await.unwrap();
        let read = RangeReq::new(KeyRange::single(KEY));
        let put = PutReq {
            key: KEY.into(),
            value: OLD.into(),
            ..PutReq::default()
        };
        let txn = Txn {
            success: vec![Op::Put(put), Op::Range(read.clone())],
            ..Txn::default()
        };
        for _ in 0..2 {
            let mut response = store.txn(txn.clone(), None).await.unwrap();
            assert_eq!(collect_values(&mut response).pop().unwrap().value, NEW);
        }
        assert_eq!(store.range(read.clone()).await.unwrap().kvs[0].value, NEW);
        assert_eq!(store.inner.range(read).await.unwrap().kvs[0].value, OLD);
        loop {
            if let WatchMsg::Events { events, .. } = watch.next().await.unwrap().unwrap()
                && let Some(Event {
                    kv,
                    prev: Some(prev),
                    ..
                }) = events.last()
            {
                return assert_eq!([&prev.value, &kv.value], [NEW; 2]);
            }
        }
    }
}
