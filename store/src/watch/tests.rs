//! End-to-end watch tests: the delivered events equal the history, however slow the watcher and
//! however small the ring.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{
    DeleteReq, Event, EventKind, Kv as _, KvError, PutReq, RangeReq, Txn, WatchMsg, WatchReq,
};
use kontiki_base::{LeaseId, WatchId};
use kontiki_wait::{TIMEOUT, in_time};

use super::hub::{HubLimits, StoreRevisions};
use super::ring::RingLimits;
use super::{ProgressMode, WatchHub, WatchOutput, WatchSession, WatchSpec};
use crate::raft::AppliedBatch;
use crate::service::local_kv::LocalStoreKv;
use crate::testing::{TestMember, test_member, test_member_with_watch_options};

const NO_PROGRESS: ProgressMode = ProgressMode::Periodic(Duration::from_secs(3600));

fn spec(range: KeyRange, from: i64) -> WatchSpec {
    WatchSpec {
        id: None,
        range,
        from: Revision::new(from),
        prev_kv: true,
        no_put: false,
        no_delete: false,
        progress: false,
        fragment: false,
    }
}

async fn put(member: &TestMember, key: &str, value: &str) -> Revision {
    let put = PutReq {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease: LeaseId::ZERO,
        ..PutReq::default()
    };
    member.service.put(put).await.unwrap().revision
}

/// Reads until an event of revision `until` arrives. Asserts that events are ordered and that no
/// revision is split.
async fn drain(session: &mut WatchSession, id: WatchId, until: Revision) -> Vec<Event> {
    let mut received: Vec<Event> = Vec::new();
    while received.last().is_none_or(|e| e.kv.mod_revision < until) {
        let output = in_time("waiting for a watch message", session.next())
            .await
            .unwrap()
            .unwrap();
        if let WatchOutput::Events {
            id: watch_id,
            revision,
            events,
            ..
        } = output
            && watch_id == id
        {
            let events = events.to_events();
            let first = events.first().unwrap().kv.mod_revision;
            assert!(
                received
                    .last()
                    .is_none_or(|last| last.kv.mod_revision < first),
                "a revision is never split"
            );
            assert!(revision >= events.last().unwrap().kv.mod_revision);
            received.extend(events.iter().cloned());
        }
    }
    received
}

/// A small linear congruential generator. The tests need variety, not good randomness.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }
}

async fn random_write(member: &TestMember, rng: &mut Lcg) {
    let key = format!("k{}", rng.below(6));
    if rng.below(4) == 0 {
        let range = if rng.below(2) == 0 {
            KeyRange::single(key)
        } else {
            KeyRange::prefix("k")
        };
        member
            .service
            .delete(DeleteReq {
                range,
                prev_kv: false,
            })
            .await
            .unwrap();
    } else {
        put(member, &key, &rng.below(1000).to_string()).await;
    }
}

/// With rings and queues that are far too small, slow and fast readers all receive the whole
/// history, in order and exactly once.
#[tokio::test]
async fn every_watcher_sees_all_of_history_in_order() {
    for seed in 0..6 {
        let mut rng = Lcg(seed);
        let ring = RingLimits {
            revisions: usize::try_from(1 + rng.below(40)).unwrap(),
            bytes: usize::MAX,
        };
        let member = test_member_with_watch_options(
            HubLimits {
                ring,
                stream_queue: usize::try_from(1 + rng.below(3)).unwrap(),
            },
            Duration::from_secs(600),
        );
        let mut sessions = Vec::new();
        for round in 0..300 {
            random_write(&member, &mut rng).await;
            if round % 60 == 7 {
                let mut session = member.service.watch(NO_PROGRESS);
                let from = i64::try_from(2 + rng.below(20)).unwrap();
                session.create(spec(KeyRange::prefix("k"), from));
                session.create(spec(KeyRange::single(format!("k{}", rng.below(6))), from));
                sessions.push((session, from, Vec::new()));
            }
            // Read only occasionally, so that the readers fall behind.
            for (session, _, received) in &mut sessions {
                if rng.below(9) == 0
                    && let Ok(output) =
                        tokio::time::timeout(Duration::from_millis(1), session.next()).await
                    && let Some(WatchOutput::Events { id, events, .. }) = output.unwrap()
                    && id == WatchId::ZERO
                {
                    received.extend(events.iter().cloned());
                }
            }
        }
        let last = put(&member, "k-last", "").await;
        let view = member.service.reader.view();
        for (mut session, from, mut received) in sessions {
            let until = received
                .last()
                .map_or(Revision::ZERO, |e: &Event| e.kv.mod_revision);
            assert!(until < last);
            received.extend(drain(&mut session, WatchId::ZERO, last).await);
            let (mut expected, _) = kontiki_mvcc::history(
                &*view,
                &KeyRange::prefix("k"),
                Revision::new(from),
                usize::MAX / 32,
            )
            .unwrap();
            for Event { kv, prev, .. } in &mut expected {
                *prev = kontiki_mvcc::read_prev_kv(&*view, &kv.key, kv.mod_revision).unwrap();
            }
            assert_eq!(received, expected, "seed {seed}");
        }
        assert!(
            seed > 0 || member.service.metrics.slow_watchers.get() > 0,
            "the small queues must have overflowed"
        );
    }
}

/// Comparing each event with the earlier ones of its revision would exceed the test's timeout.
#[tokio::test]
async fn prev_kv_of_a_large_delete_needs_no_quadratic_search() {
    let member = test_member();
    let revision = put(&member, "299999", "old").await;
    let delete = |key: u32| Event {
        kind: EventKind::Delete,
        kv: kontiki_base::kv::KeyValue {
            key: key.to_string().into(),
            mod_revision: revision.next(),
            ..Default::default()
        },
        prev: None,
    };
    let mut events: Vec<Event> = (0..300_000).map(delete).collect();
    super::prev_kv::fill_prev_kvs(&*member.service.reader.view(), &mut events).unwrap();
    assert_eq!(events.pop().unwrap().prev.unwrap().value, "old");
}

/// If a key is written twice in one revision, the first write is the previous value of the second.
#[tokio::test]
async fn prev_kv_reflects_earlier_write_in_same_revision() {
    let member = test_member();
    put(&member, "a", "old").await;
    let mut session = member.service.watch(NO_PROGRESS);
    session.create(spec(KeyRange::prefix("a"), 0));
    let put = |value: &'static str| {
        kontiki_base::kv::Op::Put(PutReq {
            key: "a".into(),
            value: value.into(),
            ..PutReq::default()
        })
    };
    let delete = DeleteReq {
        range: KeyRange::from_wire("a".into(), "\0".into()),
        prev_kv: false,
    };
    let txn = Txn {
        success: vec![put("new"), kontiki_base::kv::Op::Delete(delete)],
        ..Txn::default()
    };
    let revision = member.service.txn(txn, None, 128).await.unwrap().revision;
    let received = drain(&mut session, WatchId::ZERO, revision).await;
    let summary: Vec<_> = received
        .iter()
        .map(|e| (e.kind, e.prev.as_ref().map(|kv| kv.value.clone())))
        .collect();
    assert_eq!(
        summary,
        [
            (EventKind::Put, Some("old".into())),
            (EventKind::Delete, Some("new".into()))
        ]
    );
}

/// After a snapshot replaces the state, a watch continues from its position, or is canceled if that
/// position is compacted.
#[tokio::test]
async fn watch_catches_up_after_state_is_replaced() {
    let member = test_member();
    put(&member, "a", "1").await;
    let mut session = member.service.watch(NO_PROGRESS);
    session.create(spec(KeyRange::single("a"), 2));
    drain(&mut session, WatchId::ZERO, Revision::new(2)).await;
    put(&member, "a", "2").await;
    put(&member, "a", "3").await;
    member.service.hub.on_state_replaced(StoreRevisions {
        revision: Revision::new(4),
        compact: Revision::new(-1),
    });
    let received = drain(&mut session, WatchId::ZERO, Revision::new(4)).await;
    assert_eq!(
        received
            .iter()
            .map(|e| e.kv.mod_revision.get())
            .collect::<Vec<_>>(),
        [3, 4]
    );
    member.service.hub.on_state_replaced(StoreRevisions {
        revision: Revision::new(40),
        compact: Revision::new(30),
    });
    let cancel_reason = loop {
        if let WatchOutput::Canceled { reason, .. } = session.next().await.unwrap().unwrap() {
            break reason;
        }
    };
    assert_eq!(
        cancel_reason,
        super::CancelReason::Compacted(Revision::new(30))
    );
}

#[tokio::test]
async fn stream_ends_when_its_member_is_rebuilt() {
    let member = test_member();
    let lower = put(&member, "a", "1").await;
    let mut session = member.service.watch(NO_PROGRESS);
    session.create(spec(KeyRange::single("a"), 0));
    drain(&mut session, WatchId::ZERO, put(&member, "a", "2").await).await;
    member.service.hub.on_rebuilt();
    member.service.hub.on_state_replaced(StoreRevisions {
        revision: lower,
        compact: kontiki_mvcc::NEVER_COMPACTED,
    });
    assert!(matches!(
        session.next().now_or_never(),
        Some(Err(KvError::Compacted { compact })) if compact == lower
    ));
    let mut later = member.service.watch(NO_PROGRESS);
    later.create(spec(KeyRange::single("a"), 0));
    assert!(matches!(
        later.next().await,
        Ok(Some(WatchOutput::Created { .. }))
    ));
}

/// A restarting member has existing state, and may apply entries from its WAL before the hub learns
/// the store's revision. Whatever it applies, and whether or not that has been dispatched, a
/// resumed watch must receive the events from before the restart.
#[tokio::test]
async fn watch_resumed_after_restart_misses_nothing() {
    let member = test_member();
    for value in ["1", "2", "3", "4"] {
        put(&member, "a", value).await;
    }
    let service = &member.service;
    let last = service.revision();
    let (reapplied, _) =
        kontiki_mvcc::history(&*service.reader.view(), &KeyRange::single("a"), last, 9).unwrap();
    let compact = kontiki_mvcc::NEVER_COMPACTED;
    for (events, dispatched) in [
        (Vec::new(), false),
        (Vec::new(), true),
        (reapplied.clone(), false),
        (reapplied, true),
    ] {
        let applied = events.len();
        let empty = StoreRevisions {
            revision: kontiki_mvcc::INITIAL_REVISION,
            compact,
        };
        let hub = WatchHub::new(HubLimits::default(), empty, Arc::clone(&service.metrics));
        let index = kontiki_base::ids::LogIndex::new(9);
        hub.on_applied(AppliedBatch {
            index,
            revision: last,
            compact,
            events,
            leases: Vec::new(),
            auth: Vec::new(),
        });
        hub.init_revisions(StoreRevisions {
            revision: last,
            compact,
        });
        let dispatcher = hub.spawn_dispatcher(&*service.env);
        if dispatched {
            hub.subscribe_dispatched()
                .wait_for(|upto| *upto == last)
                .await
                .unwrap();
        }
        let views = Arc::clone(&service.views);
        let workers = service.reader.workers().clone();
        let mut session = WatchSession::new(
            hub,
            views,
            workers,
            Arc::clone(&service.env),
            Arc::clone(&service.metrics),
            NO_PROGRESS,
        );
        session.create(spec(KeyRange::single("a"), 3));
        let received = drain(&mut session, WatchId::ZERO, last).await;
        let revisions: Vec<_> = received.iter().map(|e| e.kv.mod_revision.get()).collect();
        assert_eq!(
            revisions,
            [3, 4, 5],
            "{applied} events were reapplied, dispatched: {dispatched}"
        );
        dispatcher.abort();
    }
}

/// Catching up must not block the threads that also run consensus and heartbeats. History that has
/// left the ring is read on other threads, and a stream with many watches yields between them.
#[tokio::test]
async fn catch_up_yields_to_other_tasks() {
    let tiny_ring = HubLimits {
        ring: RingLimits {
            revisions: 1,
            bytes: usize::MAX,
        },
        ..HubLimits::default()
    };
    for (limits, watches) in [(tiny_ring, 1), (HubLimits::default(), 1_000)] {
        let member = test_member_with_watch_options(limits, Duration::from_secs(600));
        let wanted = put(&member, "k", "").await;
        let last = put(&member, "other", "").await;
        member
            .service
            .hub
            .subscribe_dispatched()
            .wait_for(|upto| *upto == last)
            .await
            .unwrap();
        let mut session = member.service.watch(NO_PROGRESS);
        for _ in 1..watches {
            session.create(spec(KeyRange::single("quiet"), 2));
        }
        session.create(spec(KeyRange::single("k"), 2));
        while session.try_next().is_some() {}
        assert!(
            session.next().now_or_never().is_none(),
            "{watches} watches caught up without yielding"
        );
        assert_eq!(
            drain(&mut session, WatchId::new(watches - 1), wanted)
                .await
                .len(),
            1
        );
    }
}

/// A reused ID belongs to a new watch, even if the client has not yet read the events queued for
/// the old one.
#[tokio::test]
async fn reused_watch_id_does_not_get_events_of_previous_watch() {
    let id = WatchId::new(5);
    let spec_with_id = |key: &'static str, from| WatchSpec {
        id: Some(id),
        ..spec(KeyRange::single(key), from)
    };
    for (key, from, expected) in [("b", 0, vec![4]), ("a", 2, vec![2, 3, 4])] {
        let member = test_member();
        let mut session = member.service.watch(NO_PROGRESS);
        session.create(spec_with_id("a", 0));
        let first = put(&member, "a", "").await;
        drain(&mut session, id, first).await;
        let queued = put(&member, "a", "").await;
        member
            .service
            .hub
            .subscribe_dispatched()
            .wait_for(|upto| *upto == queued)
            .await
            .unwrap();
        session.cancel(id);
        session.create(spec_with_id(key, from));
        let last = put(&member, key, "").await;
        let received = drain(&mut session, id, last).await;
        assert_eq!(
            received
                .iter()
                .map(|e| e.kv.mod_revision.get())
                .collect::<Vec<_>>(),
            expected,
            "{key}"
        );
    }
}

/// A progress notification promises that everything up to its revision has been delivered, so no
/// older event may follow.
#[tokio::test]
async fn progress_never_overtakes_events() {
    let member = Arc::new(test_member());
    let mut session = member.service.watch(NO_PROGRESS);
    session.create(spec(KeyRange::prefix("k"), 0));
    let writer = Arc::clone(&member);
    let writer_task = tokio::spawn(async move {
        for n in 0..300 {
            put(&writer, if n % 3 == 0 { "k" } else { "other" }, "").await;
            if n % 7 == 0 {
                tokio::task::yield_now().await;
            }
        }
    });
    let mut promised = Revision::ZERO;
    let mut notifications = 0;
    loop {
        session.request_progress();
        match tokio::time::timeout(TIMEOUT, session.next()).await {
            Ok(output) => match output.unwrap().unwrap() {
                WatchOutput::Events { events, .. } => assert!(
                    events.iter().all(|e| e.kv.mod_revision > promised),
                    "{events:?} after {promised}"
                ),
                WatchOutput::ProgressAll { revision } => {
                    assert!(revision >= promised);
                    (promised, notifications) = (revision, notifications + 1);
                    if writer_task.is_finished() && revision >= Revision::new(301) {
                        break;
                    }
                    tokio::task::yield_now().await;
                }
                _ => {}
            },
            Err(_) => panic!("no progress"),
        }
    }
    assert!(notifications > 1);
}

#[tokio::test]
async fn in_process_kv_reads_writes_and_watches() {
    let member = test_member();
    let kv = LocalStoreKv::new(Arc::clone(&member.service));
    let mut watch = kv
        .watch(WatchReq {
            range: KeyRange::prefix("a"),
            from: Revision::ZERO,
            prev_kv: false,
        })
        .await
        .unwrap();
    let Some(Ok(WatchMsg::Created { revision })) = watch.next().await else {
        panic!("expected Created first")
    };
    assert_eq!(revision, Revision::new(1));
    let put = |key: &'static str| {
        kontiki_base::kv::Op::Put(PutReq {
            key: key.into(),
            value: "v".into(),
            ..PutReq::default()
        })
    };
    let term = kv.status().term;
    let res = kv
        .txn(
            Txn {
                success: vec![put("a")],
                ..Txn::default()
            },
            Some(term),
        )
        .await
        .unwrap();
    assert_eq!(res.revision, Revision::new(2));
    let Some(Ok(WatchMsg::Events { revision, events })) = watch.next().await else {
        panic!("expected the put event")
    };
    assert_eq!((revision, events.len()), (Revision::new(2), 1));
    kv.txn(
        Txn {
            success: vec![put("b")],
            ..Txn::default()
        },
        None,
    )
    .await
    .unwrap();
    let Some(Ok(WatchMsg::Progress { revision })) = watch.next().await else {
        panic!("expected a progress notification")
    };
    assert_eq!(
        revision,
        Revision::new(3),
        "the store advanced without a matching event"
    );
    let stale = kv
        .txn(
            Txn {
                success: vec![put("a")],
                ..Txn::default()
            },
            Some(term.next()),
        )
        .await;
    assert!(matches!(stale, Err(KvError::Fenced { .. })), "{stale:?}");
    let res = kv
        .range(RangeReq::new(KeyRange::prefix("a")))
        .await
        .unwrap();
    assert_eq!((res.count, res.revision), (1, Revision::new(3)));
    let status = kv.status();
    assert!(status.is_leader && status.has_leader && status.revision == Revision::new(3));
    let changed = kv.status_changed(status);
    member.consensus.update_status(|s| s.term = s.term.next());
    in_time("a new term must count as a status change", changed).await;
    kv.compact(Revision::new(3)).await.unwrap();
    let mut old = kv
        .watch(WatchReq {
            range: KeyRange::prefix("a"),
            from: Revision::new(2),
            prev_kv: false,
        })
        .await
        .unwrap();
    assert!(matches!(
        old.next().await,
        Some(Ok(WatchMsg::Created { .. }))
    ));
    assert!(matches!(
        old.next().await,
        Some(Err(KvError::Compacted {
            compact: Revision(3)
        }))
    ));
    assert!(old.next().await.is_none());
    member.service.hub.close();
    assert!(
        watch.next().await.is_none(),
        "the watch ends when the member shuts down"
    );
}
