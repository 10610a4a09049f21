//! Helpers that start a single store member in a given directory, and a restart test.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Op, PutReq, RangeReq, Txn, WatchMsg, WatchReq};
use kontiki_proto::env::SystemEnv;
use kontiki_store::config::StoreConfig;
use kontiki_store::server::{Store, StoreHandle};
use kontiki_wait::in_time;
use kontiki_wait::until_ok;

/// Starts a single-member cluster and waits until it has a leader.
pub(crate) async fn start_member(dir: &Path) -> StoreHandle {
    let store = Store::start(StoreConfig::single_node(
        "solo",
        dir.join("data"),
        Arc::new(SystemEnv::new()),
    ))
    .await
    .unwrap();
    let mut status = store.status();
    let elected = status.wait_for(|raft| raft.leader.is_some());
    in_time("a leader should be elected in time", elected)
        .await
        .unwrap();
    store
}

/// Starts a member, retrying while an earlier instance in this process still holds its file lock.
/// Returns any other startup error as text.
pub(crate) async fn start_with_lock_retry(
    config: impl Fn() -> StoreConfig,
) -> Result<StoreHandle, String> {
    until_ok(
        "the data directory's lock is released",
        async || match Store::start(config()).await {
            Err(error) if error.to_string().contains("LOCK") => Err(error),
            other => Ok(other.map_err(|error| error.to_string())),
        },
    )
    .await
}

/// Returns the member's client address as `host:port`.
pub(crate) fn endpoint(store: &StoreHandle) -> String {
    store.client_addr().unwrap().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_and_watch_history_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    let kv = store.kv();
    for n in 0..20 {
        let put = PutReq {
            key: format!("k{n}").into(),
            value: n.to_string().into(),
            ..PutReq::default()
        };
        let res = kv
            .txn(
                Txn {
                    success: vec![Op::Put(put)],
                    ..Txn::default()
                },
                None,
            )
            .await
            .unwrap();
        assert_eq!(res.revision, Revision::new(2 + n));
    }
    drop(kv);
    store.shutdown().await;

    let store = start_member(dir.path()).await;
    let kv = store.kv();
    let res = kv
        .range(RangeReq::new(KeyRange::prefix("k")))
        .await
        .unwrap();
    assert_eq!((res.count, res.revision), (20, Revision::new(21)));
    let mut watch = kv
        .watch(WatchReq {
            range: KeyRange::prefix("k"),
            from: Revision::new(15),
            prev_kv: true,
        })
        .await
        .unwrap();
    let Some(Ok(WatchMsg::Created { revision })) = watch.next().await else {
        panic!("the first watch message should be Created")
    };
    assert_eq!(revision, Revision::new(21));
    let mut revisions = Vec::new();
    while revisions.len() < 7 {
        if let Some(Ok(WatchMsg::Events { events, .. })) = watch.next().await {
            revisions.extend(events.iter().map(|e| e.kv.mod_revision.get()));
        }
    }
    assert_eq!(revisions, (15..=21).collect::<Vec<_>>());
    store.shutdown().await;
}

/// A process that exits while another thread closes RocksDB aborts.
#[tokio::test]
async fn failed_start_closes_the_database() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let mut config = StoreConfig::single_node("solo", data.clone(), Arc::new(SystemEnv::new()));
        config.listen_peer = other.local_addr().unwrap();
        assert!(Store::start(config).await.is_err());
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut files = descriptors.filter_map(|entry| entry.path().read_link().ok());
        assert_eq!(
            files.find(|file| file.starts_with(&data) && file.ends_with("LOG")),
            None
        );
    }
}

#[tokio::test]
async fn sole_voter_leads_before_it_serves() {
    let dir = tempfile::tempdir().unwrap();
    let config = || {
        let data = dir.path().join("data");
        let mut config = StoreConfig::single_node("solo", data, Arc::new(SystemEnv::new()));
        // No Raft timer may be needed.
        let day = Duration::from_secs(86_400);
        config.timings.heartbeat = day;
        config.timings.election = (day * 7, day * 10);
        config
    };
    for term in [1, 2] {
        let starting = Box::pin(start_with_lock_retry(config));
        let store = in_time("the member should start", starting).await.unwrap();
        let raft = store.service().raft_status();
        assert_eq!((raft.leader, raft.term.get()), (Some(raft.id), term));
        store.shutdown().await;
    }
}
