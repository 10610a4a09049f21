//! Tests of the Watch service: the exact messages that a client receives.

use kontiki_mvcc::{Alarm, AlarmKind};
use kontiki_proto::etcd::mvccpb;
use kontiki_wait::in_time;
use mvccpb::event::EventType;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::*;
use crate::watch::ring::RingLimits;

struct TestWatchStream {
    tx: mpsc::Sender<pb::WatchRequest>,
    rx: Streaming<pb::WatchResponse>,
}

impl TestWatchStream {
    async fn open(server: &TestServer) -> Self {
        let (tx, requests) = mpsc::channel(64);
        let rx = server
            .watch()
            .watch(ReceiverStream::new(requests))
            .await
            .unwrap()
            .into_inner();
        Self { tx, rx }
    }

    async fn send(&self, union: RequestUnion) {
        self.tx
            .send(pb::WatchRequest {
                request_union: Some(union),
            })
            .await
            .unwrap();
    }

    async fn create(&self, create: pb::WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(create)).await;
    }

    async fn next(&mut self) -> pb::WatchResponse {
        in_time("waiting for a watch response", self.rx.message())
            .await
            .unwrap()
            .unwrap()
    }

    async fn assert_no_message(&mut self) {
        let result = tokio::time::timeout(Duration::from_millis(150), self.rx.message()).await;
        assert!(result.is_err(), "unexpected: {result:?}");
    }

    /// Returns the next `count` events as `(type, key, revision)`, however they are grouped into
    /// responses.
    async fn events(&mut self, count: usize) -> Vec<(EventType, String, i64)> {
        let mut summaries = Vec::new();
        while summaries.len() < count {
            summaries.extend(self.next().await.events.iter().map(summarize));
        }
        summaries
    }
}

fn summarize(event: &mvccpb::Event) -> (EventType, String, i64) {
    let kv = event.kv.clone().unwrap();
    (
        event.r#type(),
        String::from_utf8(kv.key.to_vec()).unwrap(),
        kv.mod_revision,
    )
}

fn create_request(key: &str, range_end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn live_events_follow_created_response() {
    let server = &start_server().await;
    server.put("before", "0").await;
    let mut stream = TestWatchStream::open(server).await;
    stream
        .create(pb::WatchCreateRequest {
            prev_kv: true,
            ..create_request("a", "b")
        })
        .await;
    let created = stream.next().await;
    assert!(created.created && !created.canceled && created.events.is_empty());
    assert_eq!((created.watch_id, created.header.unwrap().revision), (0, 2));
    server.put("z", "not watched").await;
    server.put("a1", "1").await;
    server.put("a1", "2").await;
    server
        .kv()
        .delete_range(pb::DeleteRangeRequest {
            key: "a1".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let mut events = Vec::new();
    while events.len() < 3 {
        let message = stream.next().await;
        assert!(
            message.header.unwrap().revision
                >= message
                    .events
                    .last()
                    .unwrap()
                    .kv
                    .as_ref()
                    .unwrap()
                    .mod_revision
        );
        events.extend(message.events);
    }
    let summaries: Vec<_> = events.iter().map(summarize).collect();
    assert_eq!(
        summaries,
        [
            (EventType::Put, "a1".into(), 4),
            (EventType::Put, "a1".into(), 5),
            (EventType::Delete, "a1".into(), 6)
        ]
    );
    assert_eq!(events[0].prev_kv, None);
    assert_eq!(events[1].prev_kv.as_ref().unwrap().value, "1");
    assert_eq!(events[2].prev_kv.as_ref().unwrap().value, "2");
    let deleted = events[2].kv.as_ref().unwrap();
    assert_eq!(
        (
            deleted.create_revision,
            deleted.version,
            deleted.value.len()
        ),
        (0, 0, 0),
        "a delete event has only a key and a revision"
    );
}

#[tokio::test]
async fn history_is_replayed_from_ring_and_from_engine() {
    let tiny = HubLimits {
        ring: RingLimits {
            revisions: 2,
            bytes: usize::MAX,
        },
        stream_queue: 64,
    };
    for limits in [HubLimits::default(), tiny] {
        let server = &start_server_with_watch_options(limits, Duration::from_secs(600)).await;
        for n in 0..20 {
            server.put(&format!("k{}", n % 3), &n.to_string()).await;
        }
        let mut stream = TestWatchStream::open(server).await;
        stream
            .create(pb::WatchCreateRequest {
                start_revision: 4,
                prev_kv: true,
                ..create_request("k1", "")
            })
            .await;
        assert!(stream.next().await.created);
        let mut events = Vec::new();
        while events.len() < 6 {
            events.extend(stream.next().await.events);
        }
        let revisions: Vec<_> = events.iter().map(|e| summarize(e).2).collect();
        assert_eq!(revisions, [6, 9, 12, 15, 18, 21]);
        assert!(
            events.iter().all(|e| e.prev_kv.is_some()),
            "every event has a previous version"
        );
        server.put("k1", "live").await;
        assert_eq!(stream.events(1).await, [(EventType::Put, "k1".into(), 22)]);
    }
}

#[tokio::test]
async fn txn_events_arrive_in_one_response() {
    let server = &start_server().await;
    let mut stream = TestWatchStream::open(server).await;
    stream.create(create_request("\0", "\0")).await;
    stream.next().await;
    let put = |key: &'static str| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            ..Default::default()
        })),
    };
    server
        .kv()
        .txn(pb::TxnRequest {
            success: vec![put("c"), put("a"), put("b")],
            ..Default::default()
        })
        .await
        .unwrap();
    let message = stream.next().await;
    let summaries: Vec<_> = message
        .events
        .iter()
        .map(|e| (summarize(e).1, summarize(e).2))
        .collect();
    assert_eq!(
        summaries,
        [("c".into(), 2), ("a".into(), 2), ("b".into(), 2)],
        "events are in the order of the operations"
    );
}

#[tokio::test]
async fn filters_drop_puts_or_deletes() {
    let server = &start_server().await;
    let mut stream = TestWatchStream::open(server).await;
    stream
        .create(pb::WatchCreateRequest {
            filters: vec![0],
            ..create_request("k", "")
        })
        .await;
    stream
        .create(pb::WatchCreateRequest {
            filters: vec![1],
            ..create_request("k", "")
        })
        .await;
    stream.next().await;
    stream.next().await;
    server.put("k", "1").await;
    server
        .kv()
        .delete_range(pb::DeleteRangeRequest {
            key: "k".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let first = stream.next().await;
    let second = stream.next().await;
    assert_eq!(
        (first.watch_id, summarize(&first.events[0]).0),
        (1, EventType::Put),
        "watch 1 filters out deletes"
    );
    assert_eq!(
        (second.watch_id, summarize(&second.events[0]).0),
        (0, EventType::Delete),
        "watch 0 filters out puts"
    );
    stream.assert_no_message().await;
}

#[tokio::test]
async fn invalid_create_requests_are_canceled_with_a_reason() {
    let server = &start_server().await;
    let mut stream = TestWatchStream::open(server).await;
    stream.create(create_request("b", "a")).await;
    stream
        .create(pb::WatchCreateRequest {
            watch_id: 7,
            ..create_request("k", "")
        })
        .await;
    stream
        .create(pb::WatchCreateRequest {
            watch_id: 7,
            ..create_request("k", "")
        })
        .await;
    stream
        .create(pb::WatchCreateRequest {
            start_revision: -1,
            ..create_request("k", "")
        })
        .await;
    let outcome = |m: pb::WatchResponse| (m.watch_id, m.created, m.canceled, m.cancel_reason);
    assert_eq!(
        outcome(stream.next().await),
        (-1, true, true, "mvcc: watcher range is empty".into())
    );
    assert_eq!(
        outcome(stream.next().await),
        (7, true, false, String::new())
    );
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!(
        outcome(stream.next().await),
        (-1, true, true, duplicate.into())
    );
    let negative = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!(
        outcome(stream.next().await),
        (-1, true, true, negative.into())
    );
    stream.create(create_request("k", "")).await;
    assert_eq!(
        stream.next().await.watch_id,
        0,
        "server-assigned IDs start at 0"
    );
}

#[tokio::test]
async fn watch_from_compacted_revision_reports_compact_revision() {
    let server = &start_server().await;
    for n in 0..4 {
        server.put("k", &n.to_string()).await;
    }
    server
        .kv()
        .compact(pb::CompactionRequest {
            revision: 4,
            physical: false,
        })
        .await
        .unwrap();
    let mut stream = TestWatchStream::open(server).await;
    stream
        .create(pb::WatchCreateRequest {
            start_revision: 3,
            ..create_request("k", "")
        })
        .await;
    assert!(stream.next().await.created);
    let canceled = stream.next().await;
    assert!(
        canceled.canceled
            && !canceled.created
            && canceled.events.is_empty()
            && canceled.cancel_reason.is_empty()
    );
    assert_eq!(
        (
            canceled.watch_id,
            canceled.compact_revision,
            canceled.header.unwrap().revision
        ),
        (0, 4, 0)
    );
    stream
        .create(pb::WatchCreateRequest {
            start_revision: 4,
            ..create_request("k", "")
        })
        .await;
    assert!(stream.next().await.created);
    assert_eq!(
        stream
            .events(2)
            .await
            .iter()
            .map(|e| e.2)
            .collect::<Vec<_>>(),
        [4, 5],
        "the compact revision itself can be watched"
    );
}

#[tokio::test]
async fn watch_from_future_revision_waits_for_it() {
    let server = &start_server().await;
    let mut stream = TestWatchStream::open(server).await;
    stream
        .create(pb::WatchCreateRequest {
            start_revision: 4,
            progress_notify: true,
            ..create_request("k", "")
        })
        .await;
    stream.next().await;
    server.put("k", "2").await;
    server.put("k", "3").await;
    stream
        .send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
        .await;
    stream.assert_no_message().await;
    server.put("k", "4").await;
    assert_eq!(stream.events(1).await[0].2, 4);
}

#[tokio::test]
async fn cancel_is_confirmed_and_stops_events() {
    let server = &start_server().await;
    let mut stream = TestWatchStream::open(server).await;
    stream.create(create_request("k", "")).await;
    stream.next().await;
    stream
        .send(RequestUnion::CancelRequest(pb::WatchCancelRequest {
            watch_id: 99,
        }))
        .await;
    stream
        .send(RequestUnion::CancelRequest(pb::WatchCancelRequest {
            watch_id: 0,
        }))
        .await;
    let canceled = stream.next().await;
    assert_eq!(
        (
            canceled.watch_id,
            canceled.canceled,
            canceled.created,
            canceled.cancel_reason.as_str()
        ),
        (0, true, false, "")
    );
    server.put("k", "v").await;
    stream.assert_no_message().await;
}

#[tokio::test]
async fn progress_is_sent_on_request_and_when_idle() {
    let server =
        &start_server_with_watch_options(HubLimits::default(), Duration::from_millis(100)).await;
    let mut stream = TestWatchStream::open(server).await;
    stream.create(create_request("quiet", "")).await;
    stream.next().await;
    server.put("other", "v").await;
    stream
        .send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
        .await;
    let progress = stream.next().await;
    assert_eq!(
        (
            progress.watch_id,
            progress.events.len(),
            progress.header.unwrap().revision
        ),
        (-1, 0, 2)
    );
    stream.assert_no_message().await;
    stream
        .create(pb::WatchCreateRequest {
            progress_notify: true,
            ..create_request("quiet", "")
        })
        .await;
    assert!(stream.next().await.created);
    server.put("other", "w").await;
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, progress.events.len()), (1, 0));
    assert!(progress.header.unwrap().revision >= 2);
}

#[tokio::test]
async fn hasleader_stream_closes_when_leader_is_lost() {
    let server = &start_server().await;
    let (tx, requests) = mpsc::channel(4);
    let mut req = tonic::Request::new(ReceiverStream::new(requests));
    req.metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let mut rx = server.watch().watch(req).await.unwrap().into_inner();
    tx.send(pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create_request("k", ""))),
    })
    .await
    .unwrap();
    assert!(rx.message().await.unwrap().unwrap().created);
    server.member.consensus.update_status(|s| s.leader = None);
    assert_eq!(
        code_and_message(rx.message().await),
        (Code::Unavailable, "etcdserver: no leader".into())
    );
}

/// Clients retry a watch only after `Unavailable`. Any other code ends it permanently.
#[tokio::test]
async fn rebuilding_member_closes_watches_with_unavailable() {
    let server = &start_server().await;
    let mut stream = TestWatchStream::open(server).await;
    stream.create(create_request("k", "")).await;
    assert!(stream.next().await.created);
    let service = &server.member.service;
    service
        .update_alarm(
            true,
            Alarm {
                kind: AlarmKind::Corrupt,
                member: service.raft_status().id,
                automatic: true,
            },
        )
        .await
        .unwrap();
    let unavailable = (
        Code::Unavailable,
        "store unavailable: this member's data is being rebuilt".to_owned(),
    );
    assert_eq!(code_and_message(stream.rx.message().await), unavailable);
    assert_eq!(
        code_and_message(
            server
                .watch()
                .watch(tokio_stream::empty::<pb::WatchRequest>())
                .await
        ),
        unavailable
    );
}
