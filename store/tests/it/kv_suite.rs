//! One conformance suite for every [`Kv`] implementation: in process, over gRPC to a Kontiki
//! member, and over gRPC to etcd.

use std::sync::Arc;

use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{
    Compare, DeleteReq, Event, EventKind, Kv, KvError, Op, OpRes, PutReq, RangeReq, Txn, TxnRes,
    WatchMsg, WatchReq, WatchStream,
};
use kontiki_proto::client::EtcdKv;
use kontiki_proto::env::SystemEnv;
use kontiki_wait::TIMEOUT;
use kontiki_wait::in_time;

use super::etcd::Etcd;
use super::member::{endpoint, start_member};

fn put(key: &str, value: &str) -> Op {
    Op::Put(PutReq {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutReq::default()
    })
}

fn get(key: &str) -> RangeReq {
    RangeReq::new(KeyRange::single(key.to_owned()))
}

/// Runs `op` if the key's mod revision equals `revision`, and otherwise reads the key.
async fn write_if(kv: &dyn Kv, key: &str, revision: Revision, op: Op) -> TxnRes {
    let compare = vec![Compare::mod_equals(key.to_owned(), revision)];
    kv.txn(
        Txn {
            compare,
            success: vec![op],
            failure: vec![Op::Range(get(key))],
        },
        None,
    )
    .await
    .unwrap()
}

async fn next_message(watch: &mut Box<dyn WatchStream>) -> Result<WatchMsg, KvError> {
    in_time("a watch message should arrive in time", watch.next())
        .await
        .expect("the watch should stay open")
}

async fn next_events(watch: &mut Box<dyn WatchStream>, count: usize) -> Vec<Event> {
    let mut received = Vec::new();
    while received.len() < count {
        match next_message(watch).await.unwrap() {
            WatchMsg::Events { events, .. } => received.extend(events.iter().cloned()),
            WatchMsg::Created { .. } | WatchMsg::Progress { .. } => {}
        }
    }
    received
}

async fn run_suite(kv: &dyn Kv) {
    // The API server's usual writes: create, rejected duplicate create, update, rejected stale
    // update, delete.
    let created = write_if(kv, "s/a", Revision::ZERO, put("s/a", "1")).await;
    assert!(created.succeeded);
    let created_at = created.revision;
    let OpRes::Put(inner) = &created.responses[0] else {
        panic!("expected a put response")
    };
    assert_eq!(inner.revision, created_at);
    let duplicate = write_if(kv, "s/a", Revision::ZERO, put("s/a", "x")).await;
    assert!(!duplicate.succeeded && duplicate.revision == created_at);
    let OpRes::Range(found) = &duplicate.responses[0] else {
        panic!("expected a range response")
    };
    assert_eq!(
        (found.kvs[0].mod_revision, found.kvs[0].value.as_ref()),
        (created_at, b"1".as_ref())
    );
    let updated = write_if(kv, "s/a", created_at, put("s/a", "2")).await;
    assert!(updated.succeeded && updated.revision == created_at.next());
    assert!(
        !write_if(kv, "s/a", created_at, put("s/a", "3"))
            .await
            .succeeded
    );
    write_if(kv, "s/b", Revision::ZERO, put("s/b", "1")).await;
    let delete = Op::Delete(DeleteReq {
        range: KeyRange::single("s/a"),
        prev_kv: true,
    });
    let deleted = write_if(kv, "s/a", updated.revision, delete).await;
    let OpRes::Delete(inner) = &deleted.responses[0] else {
        panic!("expected a delete response")
    };
    assert_eq!(
        (inner.deleted, inner.prevs[0].value.as_ref()),
        (1, b"2".as_ref())
    );

    // A paginated list at a fixed revision.
    let list = RangeReq {
        limit: 1,
        at: updated.revision.next(),
        ..RangeReq::new(KeyRange::prefix("s/"))
    };
    let page = kv.range(list).await.unwrap();
    assert_eq!(
        (page.kvs.len(), page.count, page.more, page.revision),
        (1, 2, true, deleted.revision)
    );
    assert_eq!(kv.range(get("s/a")).await.unwrap().count, 0);
    assert!(kv.status().revision >= deleted.revision);

    // A watch from a past revision replays the history, reports progress while idle, and then
    // delivers live events.
    let mut watch = kv
        .watch(WatchReq {
            range: KeyRange::prefix("s/"),
            from: created_at,
            prev_kv: true,
        })
        .await
        .unwrap();
    assert!(matches!(
        next_message(&mut watch).await,
        Ok(WatchMsg::Created { revision }) if revision == deleted.revision
    ));
    let replayed = next_events(&mut watch, 4).await;
    let summary: Vec<_> = replayed
        .iter()
        .map(|e| (e.kind, e.prev.as_ref().map(|kv| kv.value.clone())))
        .collect();
    let expected = [
        (EventKind::Put, None),
        (EventKind::Put, Some("1".into())),
        (EventKind::Put, None),
        (EventKind::Delete, Some("2".into())),
    ];
    assert_eq!(summary, expected);
    let unwatched_revision = write_if(kv, "elsewhere", Revision::ZERO, put("elsewhere", ""))
        .await
        .revision;
    loop {
        match next_message(&mut watch).await.unwrap() {
            WatchMsg::Progress { revision } if revision >= unwatched_revision => break,
            WatchMsg::Progress { .. } => {}
            other => panic!("no watched key changed, but got {other:?}"),
        }
    }
    let live_revision = write_if(kv, "s/c", Revision::ZERO, put("s/c", "1"))
        .await
        .revision;
    assert_eq!(
        next_events(&mut watch, 1).await[0].kv.mod_revision,
        live_revision
    );

    // Reads and watches of compacted revisions fail with `Compacted`.
    kv.compact(live_revision).await.unwrap();
    assert!(matches!(
        kv.compact(live_revision).await,
        Err(KvError::Compacted { .. })
    ));
    assert!(matches!(
        kv.compact(Revision::new(1 << 40)).await,
        Err(KvError::FutureRevision)
    ));
    assert!(matches!(
        kv.range(RangeReq {
            at: created_at,
            ..get("s/b")
        })
        .await,
        Err(KvError::Compacted { .. })
    ));
    let mut stale_watch = kv
        .watch(WatchReq {
            range: KeyRange::prefix("s/"),
            from: created_at,
            prev_kv: false,
        })
        .await
        .unwrap();
    let last_message = loop {
        match next_message(&mut stale_watch).await {
            Ok(WatchMsg::Created { .. }) => {}
            other => break other,
        }
    };
    assert!(
        matches!(last_message, Err(KvError::Compacted { compact }) if compact == live_revision),
        "{last_message:?}"
    );
    assert!(stale_watch.next().await.is_none());
    let result = kv
        .txn(
            Txn {
                success: vec![put("d", "1"), put("d", "2")],
                ..Txn::default()
            },
            None,
        )
        .await;
    assert_eq!(result, Err(KvError::DuplicateKey));
}

fn grpc_client(endpoint: &str) -> EtcdKv {
    EtcdKv::new(
        &[format!("http://{endpoint}")],
        None,
        Arc::new(SystemEnv::new()),
        TIMEOUT,
    )
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_process() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    run_suite(&*store.kv()).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_grpc_to_kontiki() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    let kv = grpc_client(&endpoint(&store));
    run_suite(&kv).await;
    let fenced = kv
        .txn(Txn::default(), Some(kontiki_base::Term::new(1)))
        .await;
    assert!(matches!(fenced, Err(KvError::Unimplemented(_))));
    store.shutdown().await;
    let after_shutdown = kv.range(get("k")).await;
    assert!(
        matches!(
            after_shutdown,
            Err(KvError::Unavailable(_) | KvError::Timeout)
        ),
        "{after_shutdown:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_grpc_to_etcd() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    run_suite(&grpc_client(&etcd.endpoint)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_has_the_keys_of_a_range_without_counting_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    let kv = store.kv();
    for key in ["a", "b", "c", "a", "d"] {
        let txn = Txn {
            success: vec![put(key, "value")],
            ..Txn::default()
        };
        kv.txn(txn, None).await.unwrap();
    }
    for (at, limit, keys_only) in [(0, 2, false), (0, 4, true), (4, 2, true), (4, 3, false)] {
        let request = RangeReq {
            at: Revision::new(at),
            limit,
            keys_only,
            ..RangeReq::new(KeyRange::prefix(""))
        };
        let mut expected = kv.range(request.clone()).await.unwrap();
        expected.count = 0;
        assert_eq!(kv.range_page(request).await.unwrap(), expected);
    }
    store.shutdown().await;
}
