//! Tests snapshot save and restore, including round trips through etcdctl and a real etcd.

use std::future::pending;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::env::Env as _;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Kv, KvError, Op, PutReq, RangeReq, RangeRes, Txn};
use kontiki_mvcc::NEVER_COMPACTED;
use kontiki_proto::client::EtcdKv;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb as pb;
use kontiki_store::engine::Engine as _;
use kontiki_store::engine::rocks::{RocksEngine, RocksOptions};
use kontiki_store::raft::node::InitialMember;
use kontiki_store::snapshot::fetch::{RemoteStore, save};
use kontiki_store::snapshot::file::{SnapshotFile, status};
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::restore::{
    DEFAULT_BUMP_REVISION, RestorePlan, RestoreSummary, restore,
};
use kontiki_store::snapshot::{Progress, SnapshotError};
use kontiki_wait::TIMEOUT;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;

use super::etcd::{Etcd, free_port, has_etcd};
use super::member::{endpoint, start_member};

fn ignore_progress(_: Progress) {}

fn etcdctl(args: &[&str]) -> String {
    let output = Command::new("/usr/bin/etcdctl")
        .env("ETCDCTL_API", "3")
        .args(["--dial-timeout=60s", "--command-timeout=60s"])
        .args(args)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "etcdctl {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a gRPC client for the store at `endpoint`.
fn client(endpoint: &str) -> EtcdKv {
    let env = Arc::new(SystemEnv::new());
    EtcdKv::new(&[format!("http://{endpoint}")], None, env, TIMEOUT).unwrap()
}

async fn put(kv: &dyn Kv, puts: &[(Bytes, Bytes)]) -> Revision {
    let success = puts
        .iter()
        .map(|(key, value)| {
            Op::Put(PutReq {
                key: key.clone(),
                value: value.clone(),
                ..PutReq::default()
            })
        })
        .collect();
    kv.txn(
        Txn {
            success,
            ..Txn::default()
        },
        None,
    )
    .await
    .unwrap()
    .revision
}

/// Writes data that a snapshot must preserve: many keys, a key with NUL bytes, a large value, a
/// multi-write transaction, deletions, a lease, and both compacted and retained history.
async fn populate(endpoint: &str) {
    let kv = client(endpoint);
    for n in 0..150_u32 {
        put(
            &kv,
            &[(
                format!("k{:03}", n % 100).into(),
                format!("value {n}").into(),
            )],
        )
        .await;
    }
    put(
        &kv,
        &[
            (Bytes::from_static(b"z\0\0ero"), "a".into()),
            ("same".into(), "b".into()),
            ("large".into(), vec![7; 600_000].into()),
        ],
    )
    .await;
    let channel = tonic::transport::Endpoint::try_from(format!("http://{endpoint}"))
        .unwrap()
        .connect()
        .await
        .unwrap();
    let mut leases = LeaseClient::new(channel.clone());
    leases
        .lease_grant(pb::LeaseGrantRequest { id: 77, ttl: 5_000 })
        .await
        .unwrap();
    let mut grpc_kv = KvClient::new(channel);
    grpc_kv
        .put(pb::PutRequest {
            key: "leased".into(),
            value: "v".into(),
            lease: 77,
            ..pb::PutRequest::default()
        })
        .await
        .unwrap();
    grpc_kv
        .delete_range(pb::DeleteRangeRequest {
            key: "k050".into(),
            ..pb::DeleteRangeRequest::default()
        })
        .await
        .unwrap();
    grpc_kv
        .compact(pb::CompactionRequest {
            revision: 60,
            physical: true,
        })
        .await
        .unwrap();
    put(&kv, &[("k050".into(), "again".into())]).await;
    grpc_kv
        .delete_range(pb::DeleteRangeRequest {
            key: "k051".into(),
            ..pb::DeleteRangeRequest::default()
        })
        .await
        .unwrap();
}

/// Reads the whole keyspace at `revision`, or at the current revision if it is 0.
async fn range_all(kv: &dyn Kv, revision: i64) -> Result<RangeRes, KvError> {
    let everything = KeyRange::from_wire(Bytes::from_static(&[0]), Bytes::from_static(&[0]));
    kv.range(RangeReq {
        at: Revision::new(revision),
        ..RangeReq::new(everything)
    })
    .await
}

/// Asserts that both stores have the same keys, values and revisions, now and at past revisions.
async fn assert_same_data(left: &dyn Kv, right: &dyn Kv) {
    let left_range = range_all(left, 0).await.unwrap();
    let right_range = range_all(right, 0).await.unwrap();
    assert_eq!(left_range.revision, right_range.revision);
    assert!(
        left_range.kvs == right_range.kvs,
        "{} keys and {} keys",
        left_range.kvs.len(),
        right_range.kvs.len()
    );
    assert!(left_range.kvs.len() > 100);
    for revision in [60, 100, left_range.revision.get() - 2] {
        assert!(
            range_all(left, revision).await.unwrap().kvs
                == range_all(right, revision).await.unwrap().kvs,
            "as of {revision}"
        );
    }
    for kv in [left, right] {
        assert!(matches!(
            range_all(kv, 59).await,
            Err(KvError::Compacted { .. })
        ));
    }
}

async fn time_to_live(endpoint: &str, id: i64) -> pb::LeaseTimeToLiveResponse {
    let channel = tonic::transport::Endpoint::try_from(format!("http://{endpoint}"))
        .unwrap()
        .connect()
        .await
        .unwrap();
    LeaseClient::new(channel)
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true })
        .await
        .unwrap()
        .into_inner()
}

/// Returns a restore plan that keeps all revisions unchanged, as etcd's restore does.
pub(crate) fn exact_restore_plan(dir: &Path) -> RestorePlan {
    RestorePlan {
        dir: dir.join("data"),
        name: "solo".into(),
        initial_cluster: vec![InitialMember {
            name: "solo".into(),
            peer_urls: vec!["http://127.0.0.1:0".into()],
            client_urls: Vec::new(),
        }],
        cluster_token: "kontiki".into(),
        bump_revision: 0,
        mark_compacted: false,
        skip_hash_check: false,
        stopped: Arc::default(),
    }
}

pub(crate) async fn restore_file(file: &Path, plan: RestorePlan) -> RestoreSummary {
    restore(
        SnapshotFile::open(file).unwrap(),
        plan,
        SystemEnv::new().random_u64(),
        &ignore_progress,
    )
    .await
    .unwrap()
}

/// Verifies every record of the storage engine under `dir`.
fn verify_engine(dir: &Path) {
    let engine = RocksEngine::open(&dir.join("data/engine"), RocksOptions::default()).unwrap();
    kontiki_mvcc::verify(&*engine.snapshot()).unwrap();
}

async fn save_from(endpoint: &str, dir: &Path) -> PathBuf {
    let file = dir.join("snapshot.db");
    let remote = RemoteStore {
        endpoints: vec!["http://127.0.0.1:1".into(), format!("http://{endpoint}")],
        ..RemoteStore::default()
    };
    let saved = save(
        &remote,
        &SnapshotLocation::Local(file.clone()),
        &SystemEnv::new(),
        &ignore_progress,
        pin!(pending()),
    )
    .await
    .unwrap();
    assert_eq!(
        (saved.endpoint.as_str(), saved.bytes),
        (
            remote.endpoints[1].as_str(),
            std::fs::metadata(&file).unwrap().len()
        )
    );
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kontiki_snapshot_restores_into_etcd() {
    if !has_etcd() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    populate(&endpoint(&store)).await;

    let file = dir.path().join("snapshot.db");
    let file_arg = file.to_str().unwrap();
    etcdctl(&[
        "--endpoints",
        &endpoint(&store),
        "snapshot",
        "save",
        file_arg,
    ]);
    let snapshot_status = status(&SnapshotFile::open(&file).unwrap(), &ignore_progress).unwrap();
    let etcdctl_status = etcdctl(&["snapshot", "status", file_arg, "-w", "fields"]);
    for line in [
        format!("\"Hash\" : {}\n", snapshot_status.hash),
        format!("\"Revision\" : {}\n", snapshot_status.revision),
        format!("\"Keys\" : {}\n", snapshot_status.total_keys),
        format!("\"Size\" : {}\n", snapshot_status.total_size),
    ] {
        assert!(
            etcdctl_status.contains(&line),
            "{line} is not in {etcdctl_status}"
        );
    }

    let peer = format!("http://127.0.0.1:{}", free_port());
    let data_dir = dir.path().join("etcd");
    let data_dir_arg = data_dir.to_str().unwrap();
    let cluster = format!("default={peer}");
    let flags = [
        "--data-dir",
        data_dir_arg,
        "--initial-cluster",
        &cluster,
        "--initial-advertise-peer-urls",
        &peer,
    ];
    etcdctl(&[&["snapshot", "restore", file_arg][..], &flags].concat());
    let etcd = Etcd::start_on(&data_dir, &peer, None).await;
    let kontiki_kv = client(&endpoint(&store));
    let etcd_kv = client(&etcd.endpoint);
    assert_same_data(&kontiki_kv, &etcd_kv).await;
    let lease = time_to_live(&etcd.endpoint, 77).await;
    assert_eq!(
        (lease.granted_ttl, lease.keys),
        (5_000, vec![Bytes::from_static(b"leased")])
    );
    // The restored database is writable too: bbolt modifies and splits the pages that Kontiki
    // wrote.
    for n in 0..200 {
        put(
            &etcd_kv,
            &[(format!("k{n:03}-after").into(), vec![1; 900].into())],
        )
        .await;
    }
    etcdctl(&["--endpoints", &etcd.endpoint, "defrag"]);
    assert_eq!(
        range_all(&etcd_kv, 0).await.unwrap().kvs.len(),
        range_all(&kontiki_kv, 0).await.unwrap().kvs.len() + 200
    );
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_snapshot_restores_into_kontiki() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    populate(&etcd.endpoint).await;
    let dir = tempfile::tempdir().unwrap();
    let file = save_from(&etcd.endpoint, dir.path()).await;
    let summary = restore_file(&file, exact_restore_plan(dir.path())).await;
    assert_eq!(
        (summary.compact, summary.leases, summary.revision),
        (Revision::new(60), 1, summary.snapshot_revision)
    );
    verify_engine(dir.path());

    let store = start_member(dir.path()).await;
    let kontiki_kv = client(&endpoint(&store));
    let etcd_kv = client(&etcd.endpoint);
    assert_same_data(&kontiki_kv, &etcd_kv).await;
    assert_eq!(
        time_to_live(&endpoint(&store), 77).await.keys,
        vec![Bytes::from_static(b"leased")]
    );
    assert_eq!(
        put(&kontiki_kv, &[("new".into(), "n".into())]).await,
        summary.revision.next()
    );
    store.shutdown().await;
    verify_engine(dir.path());
    // The restored member is an ordinary member: its writes survive a restart.
    let store = start_member(dir.path()).await;
    assert_eq!(
        range_all(&client(&endpoint(&store)), 0)
            .await
            .unwrap()
            .revision,
        summary.revision.next()
    );
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_never_reuses_a_revision() {
    let source_dir = tempfile::tempdir().unwrap();
    let store = start_member(source_dir.path()).await;
    populate(&endpoint(&store)).await;
    let file = save_from(&endpoint(&store), source_dir.path()).await;
    // The restore loses this write, but clients have already seen its revision.
    let lost_revision = put(&client(&endpoint(&store)), &[("lost".into(), "x".into())]).await;
    let snapshot_kvs = range_all(&client(&endpoint(&store)), lost_revision.get() - 1)
        .await
        .unwrap()
        .kvs;
    store.shutdown().await;

    let dir = tempfile::tempdir().unwrap();
    let plan = RestorePlan {
        bump_revision: DEFAULT_BUMP_REVISION,
        mark_compacted: true,
        ..exact_restore_plan(dir.path())
    };
    let summary = restore_file(&file, plan.clone()).await;
    assert_eq!(
        (summary.revision.get(), summary.compact),
        (
            lost_revision.get() - 1 + DEFAULT_BUMP_REVISION as i64,
            summary.revision
        )
    );
    verify_engine(dir.path());
    let store = start_member(dir.path()).await;
    let kv = client(&endpoint(&store));
    assert!(
        range_all(&kv, 0).await.unwrap().kvs == snapshot_kvs,
        "keys keep the revision of their last write"
    );
    for revision in [lost_revision.get(), summary.revision.get() - 1] {
        assert!(
            matches!(
                range_all(&kv, revision).await,
                Err(KvError::Compacted { .. })
            ),
            "as of {revision}"
        );
    }
    assert_eq!(
        put(&kv, &[("new".into(), "n".into())]).await,
        summary.revision.next()
    );

    // A snapshot of the restored store carries the bumped revision, and can be restored without
    // another bump.
    let file = save_from(&endpoint(&store), dir.path()).await;
    store.shutdown().await;
    let second_dir = tempfile::tempdir().unwrap();
    let second_summary = restore_file(&file, exact_restore_plan(second_dir.path())).await;
    assert_eq!(
        (second_summary.revision, second_summary.compact),
        (summary.revision.next(), summary.revision)
    );
    verify_engine(second_dir.path());
    let error = restore(
        SnapshotFile::open(&file).unwrap(),
        exact_restore_plan(second_dir.path()),
        1,
        &ignore_progress,
    )
    .await
    .unwrap_err();
    assert!(error.to_string().contains("exists"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_store_round_trips() {
    let source_dir = tempfile::tempdir().unwrap();
    let store = start_member(source_dir.path()).await;
    let file = save_from(&endpoint(&store), source_dir.path()).await;
    store.shutdown().await;
    let dir = tempfile::tempdir().unwrap();
    let summary = restore_file(&file, exact_restore_plan(dir.path())).await;
    assert_eq!(
        (summary.revision, summary.compact, summary.keys),
        (Revision::new(1), NEVER_COMPACTED, 0)
    );
    let store = start_member(dir.path()).await;
    assert_eq!(
        put(&client(&endpoint(&store)), &[("a".into(), "b".into())]).await,
        Revision::new(2)
    );
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_restore_leaves_no_files() {
    let source_dir = tempfile::tempdir().unwrap();
    let store = start_member(source_dir.path()).await;
    populate(&endpoint(&store)).await;
    let file = save_from(&endpoint(&store), source_dir.path()).await;
    store.shutdown().await;
    let intact = std::fs::read(&file).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let try_restore = |bytes: &[u8], plan: RestorePlan| {
        let path = dir.path().join("damaged.db");
        std::fs::write(&path, bytes).unwrap();
        async move { restore(SnapshotFile::open(&path)?, plan, 1, &ignore_progress).await }
    };
    for offset in [10, 4_200, intact.len() / 2, intact.len() - 1] {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1;
        let error = try_restore(&bytes, exact_restore_plan(dir.path()))
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("snapshot hash mismatch"),
            "byte {offset}: {error}"
        );
    }
    let truncated_error = try_restore(
        &intact[..intact.len() - 100],
        exact_restore_plan(dir.path()),
    )
    .await
    .unwrap_err();
    assert!(
        matches!(truncated_error, SnapshotError::Damaged { .. }),
        "{truncated_error}"
    );
    // Without the trailing hash the file is like one copied from an etcd data directory. Restoring
    // it requires `--skip-hash-check`.
    let without_hash = &intact[..intact.len() - 32];
    let error = try_restore(without_hash, exact_restore_plan(dir.path()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("--skip-hash-check"), "{error}");
    let error = try_restore(&[], exact_restore_plan(dir.path())).await;
    let error = error.unwrap_err().to_string();
    assert!(error.ends_with("the file is empty"), "{error}");
    let leftovers: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .filter(|n| n != "damaged.db")
        .collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
    let cancelled = RestorePlan {
        skip_hash_check: true,
        stopped: Arc::new(true.into()),
        ..exact_restore_plan(dir.path())
    };
    assert!(matches!(
        try_restore(without_hash, cancelled).await,
        Err(SnapshotError::Stopped)
    ));
    assert!(
        !dir.path().join("data.restoring").exists(),
        "a cancelled restore leaves no files"
    );
    try_restore(
        without_hash,
        RestorePlan {
            skip_hash_check: true,
            ..exact_restore_plan(dir.path())
        },
    )
    .await
    .unwrap();
    verify_engine(dir.path());
}
