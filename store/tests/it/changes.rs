//! Tests of change logs: real members ship them, and each second is restored and compared with the
//! members' own history.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::{Env as _, WallMs};
use kontiki_base::ids::{LeaseId, Revision};
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{DeleteReq, KeyValue, Op, PutReq, RangeReq, Txn};
use kontiki_proto::env::SystemEnv;
use kontiki_store::raft::node::InitialMember;
use kontiki_store::server::StoreHandle;
use kontiki_store::snapshot::catalog::Catalog;
use kontiki_store::snapshot::changes::{
    Replayed, RestorePoint, Shipper, log_location, remove_orphaned_logs, replay,
};
use kontiki_store::snapshot::fetch::{RemoteStore, save};
use kontiki_store::snapshot::file::SnapshotFile;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::name::snapshot_name;
use kontiki_store::snapshot::restore::{RestorePlan, restore};
use kontiki_store::snapshot::{SnapshotError, entries};
use kontiki_wait::{eventually, pace, until_ok};

use super::cluster::{start_cluster, wait_for_leader};
use super::member::{endpoint, start_member};
use super::s3::S3Server;

fn now() -> i64 {
    SystemEnv::new().now_wall().0 / 1_000
}

/// A member with a running shipper.
struct Server {
    store: StoreHandle,
    backups: SnapshotLocation,
    shipper: Arc<Shipper>,
    task: tokio::task::JoinHandle<()>,
}

/// When a write was sent and acknowledged, in seconds since the epoch.
struct Write {
    sent: i64,
    acknowledged: i64,
    revision: Revision,
}

impl Server {
    fn start(store: StoreHandle, backups: &SnapshotLocation) -> Self {
        let catalog = Arc::new(Catalog::new(backups.clone()));
        let shipper = Shipper::new(store.service().clone(), catalog, |_| Ok(i64::MAX));
        let shipper = Arc::new(shipper);
        let running = shipper.clone();
        Self {
            store,
            backups: backups.clone(),
            shipper,
            task: tokio::spawn(async move { running.run().await }),
        }
    }

    async fn stop_shipping(self) -> StoreHandle {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
        self.store
    }

    /// Saves a snapshot that has a write from after the start of its log, and returns its name.
    async fn save_snapshot(&self, writes: &mut Vec<Write>) -> String {
        self.save_snapshot_after(self.write(writes)).await
    }

    async fn save_snapshot_after(&self, write: impl Future<Output = ()>) -> String {
        let revision = self.store.service().revision();
        let name = snapshot_name(SystemEnv::new().now_wall()).unwrap();
        write.await;
        let remote = RemoteStore {
            endpoints: vec![format!("http://{}", endpoint(&self.store))],
            ..RemoteStore::default()
        };
        let (file, env) = (self.backups.join(&name), SystemEnv::new());
        save(&remote, &file, &env, &|_| (), pin!(pending()))
            .await
            .unwrap();
        self.shipper.begin_log(&name, revision);
        name
    }

    /// Puts one key, sometimes with a lease, and deletes another in the same revision.
    async fn write(&self, writes: &mut Vec<Write>) {
        let n = writes.len();
        let kv = self.store.kv();
        let sent = now();
        let lease = if n.is_multiple_of(5) {
            kv.grant(3_600).await.unwrap()
        } else {
            LeaseId::ZERO
        };
        let put = Op::Put(PutReq {
            key: format!("key-{}", n % 23).into(),
            value: format!("value {n}").into(),
            lease,
            ..PutReq::default()
        });
        let delete = Op::Delete(DeleteReq {
            range: KeyRange::single(format!("key-{}", (n + 1 + n % 7) % 23)),
            prev_kv: false,
        });
        let txn = Txn {
            success: vec![put, delete],
            ..Txn::default()
        };
        let revision = kv.txn(txn, None).await.unwrap().revision;
        writes.push(Write {
            sent,
            acknowledged: now(),
            revision,
        });
    }

    /// Writes until the log covers a second that has not begun yet, and returns that second.
    async fn write_until_shipped(&self, writes: &mut Vec<Write>) -> i64 {
        let start = now();
        loop {
            let status = self.shipper.status();
            if let Some(second) = status.shipped_until.filter(|second| *second > start) {
                return second;
            }
            assert!(now() < start + 60, "nothing is shipped: {status:?}");
            self.write(writes).await;
            pace(Duration::from_millis(30)).await;
        }
    }
}

async fn keys_at(store: &StoreHandle, at: Revision) -> Vec<KeyValue> {
    let request = RangeReq {
        at,
        ..RangeReq::new(KeyRange::prefix(""))
    };
    store.kv().range(request).await.unwrap().kvs
}

async fn replay_to(
    backups: &SnapshotLocation,
    point: RestorePoint,
    dir: &Path,
) -> Result<Replayed, SnapshotError> {
    let (file, now) = (dir.join("replayed.db"), SystemEnv::new().now_wall());
    Box::pin(replay(backups, point, file, now, &|_| ())).await
}

/// Checks that a replayed snapshot holds a state that the store had during its second.
async fn check_state(replayed: &Replayed, store: &StoreHandle, writes: &[Write]) {
    let second = replayed.second.unwrap();
    for write in writes {
        let is_restored = write.revision <= replayed.revision;
        assert!(is_restored || write.acknowledged >= second);
        assert!(!is_restored || write.sent <= second);
    }
    let file = SnapshotFile::open(replayed.file.path()).unwrap();
    file.verify_hash(&|_| ()).unwrap();
    let restored = entries::read(&file).unwrap().into_iter();
    let restored: BTreeMap<Bytes, Bytes> = restored.map(|(key, e)| (key, e.value)).collect();
    let expected = keys_at(store, replayed.revision).await.into_iter();
    let expected: BTreeMap<Bytes, Bytes> = expected.map(|kv| (kv.key, kv.value)).collect();
    assert_eq!(restored, expected, "at {second}");
}

/// Starts a member from a replayed snapshot, with the same revisions.
async fn start_restored(replayed: &Replayed, dir: &Path) -> StoreHandle {
    let plan = RestorePlan {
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
    };
    let file = SnapshotFile::open(replayed.file.path()).unwrap();
    restore(file, plan, 1, &|_| ()).await.unwrap();
    start_member(dir).await
}

async fn start_with_local_backups(dir: &Path) -> Server {
    let backups = SnapshotLocation::Local(dir.join("backups"));
    backups.create_dir().await.unwrap();
    Server::start(start_member(dir).await, &backups)
}

fn advised_point(error: &str) -> RestorePoint {
    let advice = error.split("--at ").nth(1).unwrap();
    let time: jiff::Timestamp = advice.trim_end_matches(" still works").parse().unwrap();
    RestorePoint::Second(time.as_second())
}

fn segment_files(backups: &SnapshotLocation, snapshot: &str) -> Vec<PathBuf> {
    let dir = log_location(backups, snapshot).to_string();
    let files = std::fs::read_dir(dir).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "gz"));
    files.sort();
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_second_is_restored_from_a_shared_bucket_across_a_change_of_leader() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = S3Server::start().await;
    let backups = bucket.location("s3://backups/prod");
    let stores = start_cluster(dir.path()).await;
    let leader = wait_for_leader(&stores).await;
    let start = |store| Server::start(store, &backups);
    let mut servers: Vec<_> = stores.into_iter().map(start).collect();
    let leader = servers.remove(leader);
    let mut writes = Vec::new();

    let first_snapshot = leader.save_snapshot(&mut writes).await;
    let mut shipped = vec![leader.write_until_shipped(&mut writes).await];
    shipped.push(leader.write_until_shipped(&mut writes).await);
    servers[0].save_snapshot(&mut writes).await;
    shipped.push(servers[0].write_until_shipped(&mut writes).await);
    leader.stop_shipping().await.shutdown().await;
    until_ok("a new leader commits", async || {
        servers[1].store.kv().grant(60).await
    })
    .await;
    for server in &servers {
        shipped.push(server.write_until_shipped(&mut writes).await);
    }

    let store = &servers[0].store;
    for second in shipped[0]..=shipped[shipped.len() - 1] {
        match replay_to(&backups, RestorePoint::Second(second), dir.path()).await {
            Ok(replayed) => check_state(&replayed, store, &writes).await,
            // On a busy machine, or during the election, all members can miss a sample.
            Err(error) => assert!(
                !shipped.contains(&second) && error.to_string().contains("does not cover"),
                "{error}"
            ),
        }
    }
    backups.join(&first_snapshot).remove().await.unwrap();
    remove_orphaned_logs(&backups).await.unwrap();
    let old_log = first_snapshot.trim_end_matches(".db");
    assert!(!bucket.files().iter().any(|file| file.contains(old_log)));

    let latest = replay_to(&backups, RestorePoint::Latest, dir.path()).await;
    let latest = latest.unwrap();
    assert!(latest.second >= shipped.last().copied());
    let restored = start_restored(&latest, &dir.path().join("restored")).await;
    let expected = keys_at(store, latest.revision).await;
    assert!(expected.iter().any(|kv| kv.lease != LeaseId::ZERO));
    assert_eq!(keys_at(&restored, Revision::ZERO).await, expected);
    restored.shutdown().await;
    for server in servers {
        server.stop_shipping().await.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_damaged_segment_is_reported_with_the_last_good_time() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_with_local_backups(dir.path()).await;
    let backups = server.backups.clone();
    let mut writes = Vec::new();
    let snapshot = server.save_snapshot(&mut writes).await;
    let good_second = server.write_until_shipped(&mut writes).await;
    let good_files = segment_files(&backups, &snapshot).len();
    while segment_files(&backups, &snapshot).len() < good_files + 3 {
        server.write_until_shipped(&mut writes).await;
    }
    let store = server.stop_shipping().await;
    let scratch = dir.path().join("scratch");
    let error_at = async |point| {
        let error = replay_to(&backups, point, &scratch).await.unwrap_err();
        error.to_string()
    };

    let error = error_at(RestorePoint::Second(now() - 100)).await;
    assert!(error.contains("the earliest time"), "{error}");
    let earliest: jiff::Timestamp = error.rsplit(' ').next().unwrap().parse().unwrap();
    let earliest = RestorePoint::Second(earliest.as_second());
    replay_to(&backups, earliest, &scratch).await.unwrap();
    let error = error_at(RestorePoint::Second(now() + 100)).await;
    assert!(error.contains("it ends at"), "{error}");

    let segment = &segment_files(&backups, &snapshot)[good_files + 1];
    let contents = std::fs::read(segment).unwrap();
    std::fs::write(segment, &contents[..contents.len() - 1]).unwrap();
    let error = error_at(RestorePoint::Latest).await;
    let expected = format!("{}: the file is damaged", segment.display());
    assert!(error.contains(&expected), "{error}");
    std::fs::remove_file(segment).unwrap();
    let error = error_at(RestorePoint::Latest).await;
    assert!(error.contains("lacks the file for revisions"), "{error}");
    assert_eq!(std::fs::read_dir(&scratch).unwrap().count(), 0);

    let point = advised_point(&error);
    let replayed = replay_to(&backups, point, &scratch).await.unwrap();
    assert!(replayed.second >= Some(good_second));
    check_state(&replayed, &store, &writes).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_continued_after_a_restart_but_not_by_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_with_local_backups(dir.path()).await;
    let backups = server.backups.clone();
    let mut writes = Vec::new();
    let snapshot = server.save_snapshot(&mut writes).await;
    server.write_until_shipped(&mut writes).await;

    let server = Server::start(server.stop_shipping().await, &backups);
    let second = server.write_until_shipped(&mut writes).await;
    let store = server.stop_shipping().await;
    let replayed = replay_to(&backups, RestorePoint::Second(second), dir.path()).await;
    check_state(&replayed.unwrap(), &store, &writes).await;

    // The other cluster has the log's revisions too, but with other changes.
    let other = start_member(&dir.path().join("other")).await;
    while other.service().revision() <= store.service().revision() {
        let put = PutReq {
            key: "other".into(),
            ..PutReq::default()
        };
        other.service().put(put).await.unwrap();
    }
    let files = segment_files(&backups, &snapshot);
    let other = Server::start(other, &backups);
    tokio::time::timeout(Duration::from_secs(30), other.shipper.snapshot_needed())
        .await
        .expect("the other cluster should ask for a snapshot of its own");
    assert_eq!(segment_files(&backups, &snapshot), files);
    other.stop_shipping().await.shutdown().await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_is_not_taken_from_a_log_that_is_behind_or_from_the_future() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_with_local_backups(dir.path()).await;
    let backups = server.backups.clone();
    let mut writes = Vec::new();
    let snapshot = server.save_snapshot(&mut writes).await;
    server.write_until_shipped(&mut writes).await;
    let early = server.write_until_shipped(&mut writes).await;
    for second in [early, early + 3_600] {
        let name = snapshot_name(WallMs(second * 1_000)).unwrap();
        let paths = [&snapshot, &name].map(|name| backups.join(name).to_string());
        std::fs::copy(&paths[0], &paths[1]).unwrap();
        let log = PathBuf::from(log_location(&backups, &name).to_string());
        std::fs::create_dir(&log).unwrap();
        // An empty file stands for a log that is behind. The shipper cannot continue it.
        let first = &segment_files(&backups, &snapshot)[0];
        std::fs::write(log.join(first.file_name().unwrap()), "").unwrap();
    }
    let last = server.write_until_shipped(&mut writes).await;
    let store = server.stop_shipping().await;

    for point in [RestorePoint::Latest, RestorePoint::Second(last)] {
        let replayed = replay_to(&backups, point, dir.path()).await.unwrap();
        assert!(replayed.base == snapshot && replayed.second >= Some(last));
    }
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_a_quorum_reports_that_it_cannot_ship() {
    let dir = tempfile::tempdir().unwrap();
    let mut stores = start_cluster(dir.path()).await;
    wait_for_leader(&stores).await;
    let backups = SnapshotLocation::Local(dir.path().join("backups"));
    let server = Server::start(stores.remove(0), &backups);
    for store in stores {
        store.shutdown().await;
    }
    eventually("the failure is reported", async || {
        server.shipper.status().error.is_some()
    })
    .await;
    server.stop_shipping().await.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_damaged_snapshots_are_bridged_by_the_earlier_change_logs() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_with_local_backups(dir.path()).await;
    let backups = server.backups.clone();
    let mut writes = Vec::new();
    let mut snapshots = Vec::new();
    let mut last_second = 0;
    for _ in 0..3 {
        snapshots.push(server.save_snapshot(&mut writes).await);
        server.write_until_shipped(&mut writes).await;
        last_second = server.write_until_shipped(&mut writes).await;
    }
    let store = server.stop_shipping().await;
    let latest = async || replay_to(&backups, RestorePoint::Latest, dir.path()).await;
    let revision = latest().await.unwrap().revision;
    let check = async |base: &str| {
        let replayed = latest().await.unwrap();
        assert_eq!(
            (replayed.base.as_str(), replayed.revision),
            (base, revision)
        );
        check_state(&replayed, &store, &writes).await;
        drop(replayed);
        let replayed = replay_to(&backups, RestorePoint::Second(last_second), dir.path()).await;
        check_state(&replayed.unwrap(), &store, &writes).await;
    };
    let newest = backups.join(&snapshots[2]).to_string();
    let mut bytes = std::fs::read(&newest).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&newest, bytes).unwrap();
    check(&snapshots[1]).await;
    std::fs::write(&newest, "damaged").unwrap();
    check(&snapshots[1]).await;
    backups.join(&snapshots[1]).remove().await.unwrap();
    check(&snapshots[0]).await;

    // Without the log in the middle, nothing leads to the latest state.
    for file in segment_files(&backups, &snapshots[1]) {
        std::fs::remove_file(file).unwrap();
    }
    let error = latest().await.unwrap_err().to_string();
    assert!(error.contains(&snapshots[2]), "{error}");
    let replayed = replay_to(&backups, advised_point(&error), dir.path()).await;
    assert_eq!(replayed.unwrap().base, snapshots[0]);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_continues_the_snapshot_of_an_empty_store() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_with_local_backups(dir.path()).await;
    let backups = server.backups.clone();
    let mut writes = Vec::new();
    server.save_snapshot_after(async {}).await;
    server.write_until_shipped(&mut writes).await;
    let store = server.stop_shipping().await;
    let replayed = replay_to(&backups, RestorePoint::Latest, dir.path()).await;
    check_state(&replayed.unwrap(), &store, &writes).await;
    store.shutdown().await;
}
