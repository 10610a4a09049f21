//! Tests a member's backend quota, compaction and space reclamation.

use std::sync::Arc;

use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{DeleteReq, Kv, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::env::SystemEnv;
use kontiki_store::config::StoreConfig;
use kontiki_store::server::{Store, StoreHandle};
use kontiki_wait::in_time;
use kontiki_wait::{eventually, until_ok};

use crate::member;

async fn start_with(
    dir: &std::path::Path,
    configure: impl FnOnce(&mut StoreConfig),
) -> StoreHandle {
    let mut config = StoreConfig::single_node("solo", dir.join("data"), Arc::new(SystemEnv::new()));
    configure(&mut config);
    let store = Store::start(config).await.unwrap();
    let mut status = store.status();
    let elected = status.wait_for(|raft| raft.leader.is_some());
    in_time("a leader should be elected in time", elected)
        .await
        .unwrap();
    store
}

async fn write(kv: &dyn Kv, op: Op) -> Result<Revision, KvError> {
    Ok(kv
        .txn(
            Txn {
                success: vec![op],
                ..Txn::default()
            },
            None,
        )
        .await?
        .revision)
}

fn put(key: &str, value: Vec<u8>) -> Op {
    Op::Put(PutReq {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutReq::default()
    })
}

fn incompressible_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut rng = SplitMix64(seed);
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exceeded_quota_raises_alarm_until_disarmed() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_with(dir.path(), |config| config.quota_backend_bytes = 24 << 20).await;
    let kv = store.kv();
    let mut written = 0;
    let put_error = loop {
        match write(
            &*kv,
            put(
                &format!("k{written}"),
                incompressible_bytes(written, 256 << 10),
            ),
        )
        .await
        {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(
            written < 400,
            "100 MB were written despite a quota of 24 MB"
        );
    };
    assert_eq!(put_error, KvError::NoSpace);
    assert!(written > 20, "{written}");
    let service = store.service();
    let alarms = service.quota.alarms();
    assert_eq!(
        (alarms.len(), alarms[0].automatic, alarms[0].member),
        (1, false, service.raft_status().id)
    );
    // Freeing space does not clear the alarm: an operator has to disarm it.
    let delete = DeleteReq {
        range: KeyRange::prefix("k"),
        prev_kv: false,
    };
    let revision = write(&*kv, Op::Delete(delete)).await.unwrap();
    service.compact(revision, true).await.unwrap();
    until_ok("the database shrinks", async || {
        service.views.reclaim();
        let bytes = service.views.size();
        (bytes <= 12 << 20).then_some(()).ok_or(bytes)
    })
    .await;
    assert_eq!(write(&*kv, put("k", vec![])).await, Err(KvError::NoSpace));
    service.update_alarm(false, alarms[0]).await.unwrap();
    write(&*kv, put("k", vec![])).await.unwrap();
    drop(kv);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_after_physical_compaction_removes_old_history() {
    let dir = tempfile::tempdir().unwrap();
    let store = member::start_member(dir.path()).await;
    let kv = store.kv();
    let mut last_revision = Revision::ZERO;
    for n in 0..2_000_u32 {
        last_revision = write(&*kv, put("k", n.to_be_bytes().to_vec()))
            .await
            .unwrap();
    }
    store.service().compact(last_revision, true).await.unwrap();
    let views = &store.service().views;
    let count_versions = || {
        views
            .view()
            .scan(
                kontiki_mvcc::Space::Kv,
                std::ops::Bound::Unbounded,
                std::ops::Bound::Unbounded,
                false,
            )
            .count()
    };
    eventually("the old versions are removed", async || {
        views.reclaim();
        count_versions() <= 1
    })
    .await;
    drop(kv);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_compaction_removes_history_after_retention() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_with(dir.path(), |config| {
        config.auto_compaction_retention = "500ms".into()
    })
    .await;
    let kv = store.kv();
    let first_revision = write(&*kv, put("k", vec![1])).await.unwrap();
    let range_at = |revision| RangeReq {
        at: revision,
        ..RangeReq::new(KeyRange::single("k"))
    };
    assert_eq!(kv.range(range_at(first_revision)).await.unwrap().count, 1);
    eventually("the old revision is compacted", async || {
        write(&*kv, put("k", vec![2])).await.unwrap();
        matches!(
            kv.range(range_at(first_revision)).await,
            Err(KvError::Compacted { .. })
        )
    })
    .await;
    drop(kv);
    store.shutdown().await;
}
