//! Tests of a member's scheduled backups with a wrong clock, a location that hangs, damaged files,
//! and files of earlier versions.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_base::ids::Revision;
use kontiki_base::kv::PutReq;
use kontiki_proto::env::SystemEnv;
use kontiki_store::config::StoreConfig;
use kontiki_store::server::{Store, StoreHandle};
use kontiki_store::snapshot::changes::{Replayed, RestorePoint, replay};
use kontiki_store::snapshot::entries;
use kontiki_store::snapshot::file::SnapshotFile;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::scheduled::{BackupOptions, BackupStatus, Backups, FailureKind};
use kontiki_wait::{pace, until_ok};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::s3::S3Server;

const TWO_HOURS: i64 = 7_200;

const OPTIONS: BackupOptions = BackupOptions {
    interval: Duration::from_secs(3_600),
    keep: 8,
    ships_changes: true,
    is_default_dir: false,
    usable_bytes: |_| Ok(i64::MAX),
};

/// The host, with a wall clock that a test can set.
#[derive(Default)]
struct SettableClock {
    host: SystemEnv,
    offset_seconds: AtomicI64,
}

impl Env for SettableClock {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.host.spawn(name, task)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.host.sleep(duration)
    }

    fn now_mono(&self) -> MonoTime {
        self.host.now_mono()
    }

    fn now_wall(&self) -> WallMs {
        WallMs(self.host.now_wall().0 + 1_000 * self.offset_seconds.load(Ordering::Relaxed))
    }

    fn random_u64(&self) -> u64 {
        self.host.random_u64()
    }
}

fn now() -> i64 {
    SystemEnv::new().now_wall().0 / 1_000
}

struct Server {
    store: StoreHandle,
    backups: Arc<Backups>,
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    async fn start(dir: &Path, location: &SnapshotLocation, clock: Arc<SettableClock>) -> Self {
        Self::start_with(dir, location, clock, OPTIONS).await
    }

    async fn start_with(
        dir: &Path,
        location: &SnapshotLocation,
        clock: Arc<SettableClock>,
        options: BackupOptions,
    ) -> Self {
        let config = StoreConfig::single_node("solo", dir.join("data"), clock);
        let store = Store::start(config).await.unwrap();
        store
            .status()
            .wait_for(|raft| raft.leader.is_some())
            .await
            .unwrap();
        let backups = Arc::new(Backups::new(
            store.service().clone(),
            location.clone(),
            options,
        ));
        let running = backups.clone();
        Self {
            store,
            backups,
            task: tokio::spawn(async move { running.run().await }),
        }
    }

    /// Waits for a status, and returns how many seconds that took.
    async fn wait_for(&self, condition: impl Fn(&BackupStatus) -> bool) -> i64 {
        let start = now();
        until_ok("the backups reach a status", async || {
            let status = self.backups.status();
            condition(&status).then_some(()).ok_or(status)
        })
        .await;
        now() - start
    }

    async fn put(&self) -> Revision {
        let put = PutReq {
            key: "key".into(),
            ..PutReq::default()
        };
        self.store.service().put(put).await.unwrap().revision
    }

    /// Writes until the log has one of the writes, and returns its revision with a second after it.
    async fn write_until_shipped(&self) -> (Revision, i64) {
        let revision = self.put().await;
        let written = self.store.service().env.now_wall().0 / 1_000;
        loop {
            let status = self.backups.status();
            let shipped = status.shipped_until.unwrap_or(0);
            if (written + 1..written + 60).contains(&shipped) {
                return (revision, shipped);
            }
            assert!(
                self.put().await.get() < revision.get() + 1_000,
                "{status:?}"
            );
            pace(Duration::from_millis(50)).await;
        }
    }

    async fn stop(self) {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
        drop(self.backups);
        self.store.shutdown().await;
    }
}

async fn replay_at(
    backups: &SnapshotLocation,
    point: RestorePoint,
    dir: &Path,
    now: i64,
) -> Result<Replayed, String> {
    let file = dir.join("replayed.db");
    let replayed = Box::pin(replay(backups, point, file, WallMs(now * 1_000), &|_| ())).await;
    replayed.map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_that_was_ahead_hides_no_write_and_its_times_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let backups = SnapshotLocation::Local(dir.path().join("backups"));
    let clock = Arc::new(SettableClock::default());
    clock.offset_seconds.store(TWO_HOURS, Ordering::Relaxed);
    let server = Server::start(dir.path(), &backups, clock.clone()).await;
    let (_, wrong_second) = server.write_until_shipped().await;
    clock.offset_seconds.store(0, Ordering::Relaxed);
    let (revision, second) = server.write_until_shipped().await;
    server.stop().await;
    let restore = async |point, now| replay_at(&backups, point, dir.path(), now).await;

    let later = now() + 2 * TWO_HOURS;
    for now in [now(), later] {
        assert!(restore(RestorePoint::Latest, now).await.unwrap().revision >= revision);
    }
    assert!(
        restore(RestorePoint::Second(second), now())
            .await
            .unwrap()
            .revision
            >= revision
    );
    let error = restore(RestorePoint::Second(wrong_second), now())
        .await
        .unwrap_err();
    assert!(error.contains("in the future"), "{error}");
    let error = restore(RestorePoint::Second(wrong_second), later)
        .await
        .unwrap_err();
    assert!(error.contains("is ambiguous"), "{error}");
}

/// Otherwise a location that is full would stay full, because no new snapshot fits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lower_keep_frees_space_without_a_new_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backups");
    let backups = SnapshotLocation::Local(path.clone());
    let count = || {
        let files = std::fs::read_dir(&path).into_iter().flatten().flatten();
        let is_snapshot = |file: &Path| file.extension().is_some_and(|ext| ext == "db");
        files.filter(|file| is_snapshot(&file.path())).count()
    };
    let often = BackupOptions {
        interval: Duration::from_secs(1),
        ships_changes: false,
        ..OPTIONS
    };
    let fewer = BackupOptions {
        keep: 1,
        ships_changes: false,
        ..OPTIONS
    };
    let server = Server::start_with(dir.path(), &backups, Arc::default(), often).await;
    server.wait_for(|_| count() >= 2).await;
    server.stop().await;
    let server = Server::start_with(dir.path(), &backups, Arc::default(), fewer).await;
    server.wait_for(|_| count() == 1).await;
    server.stop().await;
}

/// `format_compat/write-backups.sh` wrote the fixture, and explains its contents.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_an_earlier_version_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = include_bytes!("format_compat/backups-1.tar.gz");
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&fixture[..]));
    archive.unpack(dir.path()).unwrap();
    let backups = SnapshotLocation::Local(dir.path().join("backups"));
    let value_at = async |point| {
        let replayed = replay_at(&backups, point, dir.path(), 4_000_000_000)
            .await
            .unwrap();
        let entries = entries::read(&SnapshotFile::open(replayed.file.path()).unwrap()).unwrap();
        String::from_utf8(entries[&b"step"[..]].value.to_vec()).unwrap()
    };
    let seconds = std::fs::read_to_string(dir.path().join("seconds")).unwrap();
    for (step, second) in (1..).zip(seconds.lines()) {
        let point = RestorePoint::Second(second.parse().unwrap());
        assert_eq!(value_at(point).await, step.to_string());
    }
    assert_eq!(value_at(RestorePoint::Latest).await, "4");

    let latest = async || replay_at(&backups, RestorePoint::Latest, dir.path(), now()).await;
    assert!(latest().await.unwrap().has_log);
    std::fs::remove_dir_all(dir.path().join("backups/changes")).unwrap();
    assert!(!latest().await.unwrap().has_log);
}

/// Forwards connections to `target`. While `hangs` is set, it accepts them and never answers.
async fn start_hanging_proxy(target: SocketAddr, hangs: watch::Receiver<bool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut hangs = hangs.clone();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(target).await.unwrap();
                tokio::select! {
                    biased;
                    _ = hangs.wait_for(|hangs| *hangs) => {}
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => return,
                }
                std::future::pending().await
            });
        }
    });
    addr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release check: waits for real timeouts"]
async fn bucket_that_hangs_is_reported_on_an_idle_cluster_until_it_responds() {
    let dir = tempfile::tempdir().unwrap();
    let mut bucket = S3Server::start().await;
    let hangs = watch::Sender::new(false);
    bucket.addr = start_hanging_proxy(bucket.addr, hangs.subscribe()).await;
    let backups = bucket.location("s3://backups/prod");
    let server = Server::start(dir.path(), &backups, Arc::default()).await;
    server.wait_for(|status| status.verified.is_some()).await;

    hangs.send_replace(true);
    let has_kind =
        |status: &BackupStatus, kind| status.failure.as_ref().is_some_and(|f| f.kind == kind);
    let seconds = server
        .wait_for(|status| has_kind(status, FailureKind::Unavailable))
        .await;
    assert!(seconds <= 15, "reported after {seconds} s");
    hangs.send_replace(false);
    let seconds = server.wait_for(|status| status.failure.is_none()).await;
    assert!(seconds <= 20, "cleared after {seconds} s");

    let (revision, _) = server.write_until_shipped().await;
    server.stop().await;
    let latest = replay_at(&backups, RestorePoint::Latest, dir.path(), now()).await;
    assert!(latest.unwrap().revision >= revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release check: waits for three verifications"]
async fn backup_that_lacks_a_segment_is_reported_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let backups = SnapshotLocation::Local(dir.path().join("backups"));
    let server = Server::start(dir.path(), &backups, Arc::default()).await;
    for _ in 0..3 {
        server.write_until_shipped().await;
    }
    server.stop().await;
    let list = |dir: &Path| -> Vec<_> {
        let files = std::fs::read_dir(dir).unwrap();
        files.map(|file| file.unwrap().path()).collect()
    };
    let mut segments = list(&list(&dir.path().join("backups/changes"))[0]);
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "gz"));
    segments.sort();
    std::fs::remove_file(&segments[segments.len() - 2]).unwrap();

    let server = Server::start(dir.path(), &backups, Arc::default()).await;
    server.wait_for(|status| status.failure.is_some()).await;
    let status = server.backups.status();
    let failure = status.failure.unwrap();
    assert_eq!(
        (failure.kind, status.verified),
        (FailureKind::Verification, None)
    );
    assert!(failure.cause.contains("lacks the file"), "{failure:?}");

    server
        .wait_for(|status| status.failure.is_none() && status.verified.is_some())
        .await;
    server.stop().await;
    replay_at(&backups, RestorePoint::Latest, dir.path(), now())
        .await
        .unwrap();
}
