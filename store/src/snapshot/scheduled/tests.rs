//! Tests of which snapshots are saved, deleted and verified. All test members have the same member
//! ID and Raft cluster ID, like servers that are started with the same flags.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::WallMs;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{PutReq, RangeReq};

use super::save::save;
use super::snapshots::Snapshots;
use super::{BackupOptions, Backups, Failure, FailureKind, VerifyAttempts};
use crate::snapshot::catalog::{Catalog, Snapshot};
use crate::snapshot::changes::{RestorePoint, VerifyError, log_location, replay, verify_newest};
use crate::snapshot::location::SnapshotLocation;
use crate::snapshot::name::snapshot_name;
use crate::testing::{TestMember, test_member};

const HOUR: Duration = Duration::from_secs(3_600);

struct Cluster {
    member: TestMember,
    catalog: Catalog,
}

impl Cluster {
    async fn new(dir: &Path, name: &str) -> Self {
        let cluster = Self {
            member: test_member(),
            catalog: Catalog::new(SnapshotLocation::Local(dir.into())),
        };
        cluster.put("name", name).await;
        cluster
    }

    async fn put(&self, key: &str, value: &str) {
        let put = PutReq {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..PutReq::default()
        };
        self.member.service.put(put).await.unwrap();
    }

    /// Runs one round of a server that has just started. With `is_due`, its interval is zero.
    async fn reconcile(&self, is_due: bool, keep: usize) -> Result<(), Failure> {
        let options = options(if is_due { Duration::ZERO } else { HOUR }, keep);
        Box::pin(self.server(&options).reconcile()).await
    }

    fn server<'a>(&'a self, options: &'a BackupOptions) -> Snapshots<'a> {
        Snapshots::new(&self.member.service, &self.catalog, None, options)
    }

    async fn write_and_back_up(&self, times: usize, keep: usize) {
        for _ in 0..times {
            self.put("key", "value").await;
            self.reconcile(true, keep).await.unwrap();
        }
    }

    /// Saves a snapshot as earlier versions do, and as `snapshot save` does.
    async fn save_unlabelled(&self, second: i64) -> String {
        let name = snapshot_name(WallMs(second * 1_000)).unwrap();
        let file = self.catalog.dir.join(&name);
        let never = std::future::pending();
        save(&self.member.service, None, &file, never)
            .await
            .unwrap();
        name
    }

    /// Adds a segment that ends at the current revision to a snapshot's log. Only its name is valid.
    async fn extend_log(&self, snapshot: &str) {
        let log = log_location(&self.catalog.dir, snapshot);
        log.create_dir().await.unwrap();
        let last = self.member.service.revision().get();
        let segment = log.join(&format!("{last:019}-{0:011}-{0:019}-{0:016x}.gz", 1));
        std::fs::write(segment.to_string(), "").unwrap();
    }

    /// Returns a cluster like one that was restored from this one: it has the same keys, a higher
    /// revision and another Raft cluster ID.
    async fn restore(&self, dir: &Path) -> Self {
        let restored = Self::new(dir, "restored").await;
        let all = RangeReq::new(KeyRange::prefix(""));
        for kv in self.member.service.range(all).await.unwrap().kvs {
            let [key, value] = [&kv.key, &kv.value].map(|bytes| str::from_utf8(bytes).unwrap());
            restored.put(key, value).await;
        }
        for _ in 0..100 {
            restored.put("bump", "").await;
        }
        restored
            .member
            .consensus
            .update_status(|status| status.cluster_id += 1);
        restored
    }

    async fn snapshots(&self) -> Vec<Snapshot> {
        Catalog::new(self.catalog.dir.clone())
            .list()
            .await
            .unwrap()
            .snapshots
    }

    async fn revisions(&self) -> Vec<i64> {
        let snapshots = self.snapshots().await;
        snapshots
            .iter()
            .map(|snapshot| snapshot.header.revision.get())
            .collect()
    }
}

fn options(interval: Duration, keep: usize) -> BackupOptions {
    BackupOptions {
        interval,
        keep,
        ships_changes: false,
        is_default_dir: false,
        usable_bytes: |_| Ok(i64::MAX),
    }
}

async fn restore_latest(backups: &SnapshotLocation) -> Result<i64, String> {
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("restored.db");
    let replayed = Box::pin(replay(
        backups,
        RestorePoint::Latest,
        file,
        WallMs(0),
        &|_| (),
    ))
    .await;
    replayed
        .map(|replayed| replayed.revision.get())
        .map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_neither_prunes_nor_hides_the_backups_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let lost = Cluster::new(dir.path(), "lost").await;
    lost.write_and_back_up(3, 8).await;
    let before = lost.revisions().await;

    let new = Cluster::new(dir.path(), "new").await;
    for writes in [0, 20] {
        for _ in 0..writes {
            new.put("key", "other").await;
        }
        let failure = new.reconcile(true, 1).await.unwrap_err();
        assert_eq!(failure.kind, FailureKind::OtherCluster);
    }

    assert_eq!(lost.revisions().await, before);
    assert_eq!(restore_latest(&lost.catalog.dir).await, Ok(before[2]));
}

#[tokio::test(flavor = "multi_thread")]
async fn location_with_two_clusters_needs_a_choice_and_each_prunes_only_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let old = Cluster::new(dir.path(), "old").await;
    let old_name = old.save_unlabelled(1).await;
    let new = Cluster::new(dir.path(), "new").await;
    for _ in 0..3 {
        new.put("key", "value").await;
        let failure = new.reconcile(true, 1).await.unwrap_err();
        assert!(failure.cause.contains(&old_name), "{failure:?}");
    }
    let newest = new.member.service.revision().get();
    assert_eq!(new.revisions().await, [2, newest]);

    let backups = &new.catalog.dir;
    let error = restore_latest(backups).await.unwrap_err();
    assert!(
        error.contains("more than one cluster") && error.contains(&old_name),
        "{error}"
    );
    assert_eq!(restore_latest(&backups.join(&old_name)).await, Ok(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_continues_the_backups_but_spares_an_original_that_still_runs() {
    let dir = tempfile::tempdir().unwrap();
    let original = Cluster::new(dir.path(), "original").await;
    original.write_and_back_up(2, 2).await;
    let restored = original.restore(dir.path()).await;

    // The original's snapshot is recent, but does not count as the restored cluster's.
    restored.reconcile(false, 2).await.unwrap();
    let revision = restored.member.service.revision().get();
    assert_eq!(restore_latest(&restored.catalog.dir).await, Ok(revision));
    restored.write_and_back_up(1, 2).await;
    assert_eq!(restored.revisions().await, [revision, revision + 1]);

    original.put("key", "later").await;
    // Forget the deleted snapshots, whose names this test reuses within the same second.
    original.catalog.list().await.unwrap();
    let failure = original.reconcile(true, 1).await.unwrap_err();
    assert!(failure.cause.contains("higher revision"), "{failure:?}");
    let later = original.member.service.revision().get();
    assert_eq!(original.revisions().await, [later, revision, revision + 1]);
    restored.write_and_back_up(1, 1).await;
    assert_eq!(restored.revisions().await, [later, revision + 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_expire_by_revision_whatever_their_names_say() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "upgraded").await;
    let mut names = Vec::new();
    for second in [4_000_000_000, 30, 20] {
        cluster.put("key", "value").await;
        names.push(cluster.save_unlabelled(second).await);
    }
    let others = [
        "else.db",
        "snapshot-mine.db",
        "snapshot-19700102T000000Z.db",
    ];
    for other in others {
        std::fs::write(dir.path().join(other), "not a snapshot").unwrap();
    }

    let listing = cluster.catalog.list().await.unwrap();
    let replaced = |saved: usize| -> Vec<_> {
        let replaced = listing.replaced_by(listing.get(&names[saved]).unwrap(), 1);
        replaced.into_iter().map(|snapshot| snapshot.name).collect()
    };
    assert_eq!(replaced(2), names[..2]);
    assert_eq!(replaced(1), names[..1]);

    cluster.reconcile(true, 2).await.unwrap();
    assert_eq!(cluster.revisions().await, [5, 6]);
    assert!(others.iter().all(|other| dir.path().join(other).exists()));
    let error = restore_latest(&cluster.catalog.dir).await.unwrap_err();
    assert!(error.contains(others[2]), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_saves_a_snapshot_only_if_the_newest_is_old_or_from_the_future() {
    for (second, expected) in [(None, 1), (Some(1), 2), (Some(4_000_000_000), 2)] {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::new(dir.path(), "one").await;
        cluster.reconcile(false, 8).await.unwrap();
        if let Some(second) = second {
            let saved = dir.path().join(&cluster.snapshots().await[0].name);
            let name = snapshot_name(WallMs(second * 1_000)).unwrap();
            std::fs::rename(saved, dir.path().join(name)).unwrap();
        }
        for _ in 0..2 {
            cluster.reconcile(false, 8).await.unwrap();
        }
        assert_eq!(cluster.revisions().await.len(), expected, "{second:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_quorum_saves_and_deletes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    cluster.write_and_back_up(2, 2).await;
    let before = cluster.revisions().await;
    cluster
        .member
        .consensus
        .partitioned
        .store(true, Ordering::Relaxed);

    let failure = cluster.reconcile(true, 1).await.unwrap_err();

    assert!(
        failure.cause.contains("the store is unavailable"),
        "{failure:?}"
    );
    assert_eq!(cluster.revisions().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_of_several_servers_after_an_outage_count_as_one() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    cluster.write_and_back_up(3, 3).await;
    let before = cluster.revisions().await;
    let options = options(Duration::ZERO, 3);
    let hidden = tempfile::tempdir().unwrap();
    // No server sees the uploads of the others, which have not finished yet.
    for second in 1..=3 {
        cluster.put("key", "value").await;
        let unlimited = BackupOptions {
            keep: 100,
            ..options.clone()
        };
        Box::pin(cluster.server(&unlimited).reconcile())
            .await
            .unwrap();
        let saved = cluster.snapshots().await.pop().unwrap().name;
        let name = snapshot_name(WallMs(second * 1_000)).unwrap();
        std::fs::rename(dir.path().join(saved), hidden.path().join(name)).unwrap();
    }
    for file in std::fs::read_dir(hidden.path())
        .unwrap()
        .map(Result::unwrap)
    {
        std::fs::rename(file.path(), dir.path().join(file.file_name())).unwrap();
    }

    cluster.write_and_back_up(1, 3).await;

    let revisions = cluster.revisions().await;
    assert_eq!((revisions[0], revisions.len()), (before[2], 5));
}

/// Servers that save in the same second replace each other's snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_another_server_has_replaced_still_expires_first() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    cluster.save_unlabelled(1).await;
    cluster.catalog.list().await.unwrap();
    cluster.put("key", "value").await;
    std::fs::remove_file(dir.path().join(&cluster.snapshots().await[0].name)).unwrap();
    cluster.save_unlabelled(1).await;
    cluster.put("key", "value").await;
    cluster.save_unlabelled(2).await;

    let settings = options(HOUR, 1);
    let mut server = cluster.server(&settings);
    for _ in 0..2 {
        Box::pin(server.reconcile()).await.unwrap();
        let left = cluster.snapshots().await;
        assert!(left.len() != 2, "only one of the old snapshots is left");
    }
    assert_eq!(cluster.snapshots().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_snapshot_stays_while_only_its_log_continues_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    cluster.write_and_back_up(4, 8).await;
    let snapshots = cluster.snapshots().await;
    cluster.extend_log(&snapshots[1].name).await;
    let saved = cluster.revisions().await;
    let settings = options(HOUR, 2);
    let mut server = cluster.server(&settings);

    Box::pin(server.reconcile()).await.unwrap();
    assert_eq!(cluster.revisions().await, saved[1..]);

    cluster.extend_log(&snapshots[2].name).await;
    Box::pin(server.reconcile()).await.unwrap();
    assert_eq!(cluster.revisions().await, saved[2..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_is_not_reported_as_a_backup_that_does_not_restore() {
    let scratch = tempfile::tempdir().unwrap();
    let [dir, away] = ["backups", "away"].map(|name| scratch.path().join(name));
    let cluster = Cluster::new(&dir, "one").await;
    let settings = options(HOUR, 2);
    let mut snapshots = cluster.server(&settings);
    Box::pin(snapshots.reconcile()).await.unwrap();
    let name = snapshots.newest.as_ref().unwrap().name.clone();
    let location = cluster.catalog.dir.clone();
    let backups = Backups::new(cluster.member.service.clone(), location, settings.clone());
    backups.state().newest.clone_from(&snapshots.newest);
    let mut attempts = VerifyAttempts::default();
    let mut verify_twice = async || {
        for _ in 0..2 {
            Box::pin(backups.verify(&name, &mut attempts)).await;
        }
        backups.status().failure.map(|failure| failure.kind)
    };

    std::fs::rename(&dir, &away).unwrap();
    std::fs::write(&dir, "").unwrap();
    assert_eq!(verify_twice().await, None);

    std::fs::remove_file(&dir).unwrap();
    std::fs::rename(&away, &dir).unwrap();
    std::fs::write(dir.join(&name), "damaged").unwrap();
    assert_eq!(verify_twice().await, Some(FailureKind::Verification));

    // The report must not outlast the damage by a whole interval.
    let is_verified_again = || backups.replaced.notified().now_or_never().is_some();
    backups.set_newest(snapshots.newest.clone());
    assert!(!is_verified_again());
    snapshots.is_requested = true;
    Box::pin(snapshots.reconcile()).await.unwrap();
    backups.set_newest(snapshots.newest.clone());
    assert!(is_verified_again());
}

#[tokio::test(flavor = "multi_thread")]
async fn verification_notices_damage_and_data_that_differs() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    let other = Cluster::new(dir.path(), "one").await;
    for n in 0..100 {
        cluster.put(&format!("key-{}", n % 70), "some value").await;
        other
            .put(
                &format!("key-{}", n % 70),
                if n == 69 { "wrong" } else { "some value" },
            )
            .await;
    }
    let name = cluster.save_unlabelled(1).await;
    cluster.put("later", "").await;
    let verify = async |cluster: &Cluster| {
        Box::pin(verify_newest(
            &cluster.member.service,
            &cluster.catalog,
            &name,
        ))
        .await
    };
    verify(&cluster).await.unwrap();
    assert!(matches!(
        verify(&other).await,
        Err(VerifyError::Differs { .. })
    ));

    let path = dir.path().join(&name);
    let mut contents = std::fs::read(&path).unwrap();
    *contents.last_mut().unwrap() ^= 1;
    std::fs::write(path, contents).unwrap();
    assert!(matches!(
        verify(&cluster).await,
        Err(VerifyError::Unusable { .. })
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_is_refused_if_the_original_outlived_a_restored_copy() {
    let dir = tempfile::tempdir().unwrap();
    let original = Cluster::new(dir.path(), "original").await;
    original.write_and_back_up(1, 8).await;
    let copy = original.restore(dir.path()).await;
    copy.write_and_back_up(1, 8).await;
    let saved = copy.snapshots().await;
    // `restore_latest` takes times of up to a minute after the epoch for true.
    let names = [20_000, 10_000].map(|ms| snapshot_name(WallMs(ms)).unwrap());
    for (snapshot, name) in saved.iter().zip(&names) {
        std::fs::rename(dir.path().join(&snapshot.name), dir.path().join(name)).unwrap();
    }

    let backups = &copy.catalog.dir;
    let error = restore_latest(backups).await.unwrap_err();
    assert!(error.contains("is ambiguous"), "{error}");
    for (snapshot, name) in saved.iter().zip(&names) {
        assert!(error.contains(name.as_str()), "{error}");
        let restored = restore_latest(&backups.join(name)).await;
        assert_eq!(restored, Ok(snapshot.header.revision.get()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn inaccessible_snapshot_is_reported_and_kept_while_backups_continue() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    // Not even root can open a link to itself.
    let name = snapshot_name(WallMs(1_000)).unwrap();
    std::os::unix::fs::symlink(&name, dir.path().join(&name)).unwrap();

    for _ in 0..2 {
        cluster.put("key", "value").await;
        let failure = cluster.reconcile(true, 1).await.unwrap_err();
        assert!(failure.cause.starts_with(&name), "{failure:?}");
        let revision = cluster.member.service.revision().get();
        assert_eq!(cluster.revisions().await, [revision]);
    }
    assert!(dir.path().join(&name).is_symlink());
}

#[tokio::test(flavor = "multi_thread")]
async fn moment_without_a_quorum_is_not_a_backup_problem() {
    let dir = tempfile::tempdir().unwrap();
    let member = test_member();
    member.consensus.partitioned.store(true, Ordering::Relaxed);
    let location = SnapshotLocation::Local(dir.path().into());
    let options = options(Duration::from_millis(4), 1);
    let backups = Backups::new(member.service.clone(), location, options);
    let three_attempts = async {
        while member.service.metrics.reads_failed.get() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = Box::pin(backups.run()) => unreachable!("backups run forever"),
        () = three_attempts => assert_eq!(backups.status().failure, None),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_location_is_reported_by_a_member_that_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let member = test_member();
    let options = BackupOptions {
        ships_changes: true,
        usable_bytes: |_| Ok(-1),
        ..options(HOUR, 1)
    };
    let location = SnapshotLocation::Local(dir.path().into());
    let backups = Backups::new(member.service.clone(), location, options);
    backups.check_space().await;
    assert_eq!(backups.status().failure.unwrap().kind, FailureKind::Saving);
}

/// The other server's lock is not visible on some network file systems.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_another_server_is_writing_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(dir.path(), "one").await;
    let name = snapshot_name(WallMs(1_000)).unwrap();
    let partial = dir.path().join(format!("{name}.part"));
    std::fs::write(&partial, "the other server's data").unwrap();
    let file = cluster.catalog.dir.join(&name);
    let saved = save(&cluster.member.service, None, &file, std::future::pending()).await;
    let error = saved.unwrap_err().to_string();
    assert!(error.contains("by another process"), "{error}");
    assert_eq!(std::fs::read(partial).unwrap(), b"the other server's data");
}
