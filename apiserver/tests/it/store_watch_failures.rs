//! Watch cache recovery when the store's watch streams break or its history is compacted: the
//! caches keep working and no watcher sees a gap.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kontiki_base::kv::{
    Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchMsg, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};

use crate::common::{Pki, Server, config, rv};

/// A store that breaks every watch stream after a few messages, and can fail a resume with a
/// compaction error.
struct FlakyKv {
    kv: LocalKv,
    stream_count: AtomicUsize,
    fail_next_resume: AtomicBool,
}

struct BreakingStream {
    inner: Box<dyn WatchStream>,
    remaining: usize,
}

impl WatchStream for BreakingStream {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        if self.remaining == 0 {
            return Box::pin(std::future::ready(Some(Err(KvError::Unavailable(
                "the stream broke".into(),
            )))));
        }
        self.remaining -= 1;
        self.inner.next()
    }
}

impl Kv for FlakyKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.kv.range(req)
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        self.kv.txn(txn, fence)
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.kv.grant(seconds)
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        Box::pin(async move {
            self.stream_count.fetch_add(1, Ordering::SeqCst);
            if req.from > Revision::ZERO && self.fail_next_resume.swap(false, Ordering::SeqCst) {
                return Err(KvError::Compacted {
                    compact: req.from.next(),
                });
            }
            let inner = self.kv.watch(req).await?;
            Ok(Box::new(BreakingStream {
                inner,
                remaining: 5,
            }) as Box<dyn WatchStream>)
        })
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

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn start() -> (Server, Arc<FlakyKv>) {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let flaky = Arc::new(FlakyKv {
        kv: kv.clone(),
        stream_count: AtomicUsize::new(0),
        fail_next_resume: AtomicBool::new(false),
    });
    let mut config = config(&pki, &kv);
    config.kv = flaky.clone();
    (Server::start_with(pki, kv, config).await, flaky)
}

#[tokio::test]
async fn broken_store_watch_is_resumed_without_a_gap() {
    let (server, flaky) = start().await;
    let (_, list) = server.get(CONFIG_MAPS).await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={}",
            rv(&list)
        ))
        .await;
    let mut expected = Vec::new();
    let mut received = Vec::new();
    for i in 0..30 {
        let (code, object) = server
            .post(
                CONFIG_MAPS,
                &json!({"metadata": {"name": format!("c{i:02}")}}),
            )
            .await;
        assert_eq!(code, 201);
        expected.push(("ADDED".to_owned(), format!("c{i:02}"), rv(&object)));
        // Read after every second write, so that some writes happen while the stream is broken and
        // no stream receives all writes in one message.
        if i % 2 == 1 {
            received.push(watch.next_event().await);
            received.push(watch.next_event().await);
        }
    }
    assert_eq!(received, expected);
    assert!(
        flaky.stream_count.load(Ordering::SeqCst) > 2,
        "no watch stream broke"
    );
    let (_, list) = server.get(CONFIG_MAPS).await;
    assert_eq!(list["items"].as_array().unwrap().len(), 30);
}

#[tokio::test]
async fn compaction_ends_watches_and_lists_stay_correct() {
    let (server, flaky) = start().await;
    let (_, list) = server.get(CONFIG_MAPS).await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={}",
            rv(&list)
        ))
        .await;
    flaky.fail_next_resume.store(true, Ordering::SeqCst);
    for i in 0..12 {
        assert_eq!(
            server
                .post(
                    CONFIG_MAPS,
                    &json!({"metadata": {"name": format!("c{i:02}")}})
                )
                .await
                .0,
            201
        );
    }
    while watch.next().await.is_some() {}
    assert!(
        !flaky.fail_next_resume.load(Ordering::SeqCst),
        "the cache did not try to resume from the compacted revision"
    );
    server
        .delete(&format!("{CONFIG_MAPS}/c03"), &Value::Null)
        .await;
    let (_, list) = server.get(CONFIG_MAPS).await;
    let names: Vec<&str> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|o| o["metadata"]["name"].as_str().unwrap())
        .collect();
    assert_eq!((names.len(), names.contains(&"c03")), (11, false));
    let mut new_watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={}",
            rv(&list)
        ))
        .await;
    server
        .post(CONFIG_MAPS, &json!({"metadata": {"name": "late"}}))
        .await;
    assert_eq!(new_watch.next_event().await.1, "late");
}
