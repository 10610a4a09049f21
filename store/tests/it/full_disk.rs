//! Tests of ENOSPC handling on a tmpfs of at most a few hundred megabytes. They are skipped without
//! the privilege to mount one.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::key::KeyRange;
use kontiki_base::kv::{DeleteReq, Kv, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_proto::env::SystemEnv;
use kontiki_store::config::StoreConfig;
use kontiki_store::engine::rocks::{RocksEngine, RocksOptions};
use kontiki_store::engine::{AppliedMark, Engine};
use kontiki_store::server::{Store, StoreHandle};
use kontiki_wait::eventually;
use kontiki_wait::in_time;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// A small tmpfs that is unmounted on drop.
struct Tmpfs {
    dir: tempfile::TempDir,
}

/// Set in a process that runs a single test.
const IN_OWN_PROCESS: &str = "KONTIKI_TEST_IN_OWN_PROCESS";

/// Runs the current test in a new process. RocksDB's background threads belong to the process, so
/// those that another test has started would not see this test's mount.
fn run_in_own_process() {
    let test = std::thread::current();
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "--include-ignored", "--nocapture"])
        .arg(test.name().unwrap())
        .env(IN_OWN_PROCESS, "1")
        .output()
        .unwrap();
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{stdout}"
    );
}

impl Tmpfs {
    /// Returns `None` if the test is skipped, or has passed in a process of its own.
    fn new(mib: usize) -> Option<Self> {
        if std::env::var_os(IN_OWN_PROCESS).is_none() {
            run_in_own_process();
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        // Mount it in a namespace private to this thread and the threads that it spawns, so that
        // the mount disappears however they exit.
        let unshared = unshare(CloneFlags::CLONE_NEWNS).and_then(|()| {
            mount(
                None::<&str>,
                "/",
                None::<&str>,
                MsFlags::MS_REC | MsFlags::MS_PRIVATE,
                None::<&str>,
            )
        });
        if let Err(error) = unshared {
            kontiki_skip::skip(format_args!("cannot mount a tmpfs: {error}"));
            return None;
        }
        let size = format!("size={mib}m");
        match mount(
            Some("tmpfs"),
            dir.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some(size.as_str()),
        ) {
            Ok(()) => Some(Self { dir }),
            Err(error) => {
                kontiki_skip::skip(format_args!("cannot mount a tmpfs: {error}"));
                None
            }
        }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn ballast(&self) -> PathBuf {
        self.dir.path().join("ballast")
    }

    fn free_bytes(&self) -> u64 {
        let stats = nix::sys::statvfs::statvfs(self.path()).unwrap();
        stats.blocks_available() * stats.fragment_size()
    }

    /// Grows the ballast file until only `leave_bytes` are free.
    fn fill(&self, leave_bytes: u64) {
        let mut file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.ballast())
            .unwrap();
        let chunk = vec![7; 64 << 10];
        while self.free_bytes() > leave_bytes {
            let n =
                usize::try_from((self.free_bytes() - leave_bytes).min(chunk.len() as u64)).unwrap();
            if file.write_all(&chunk[..n]).is_err() {
                return;
            }
        }
    }

    fn remove_ballast(&self) {
        std::fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        if let Err(error) = umount2(self.dir.path(), MntFlags::MNT_DETACH) {
            eprintln!("cannot unmount the tmpfs: {error}");
        }
    }
}

#[test]
fn engine_waits_for_free_space_without_losing_commits() {
    let Some(disk) = Tmpfs::new(48) else { return };
    let options = RocksOptions {
        cache_bytes: 1 << 20,
        write_buffer_bytes: 1 << 20,
        all_write_buffers_bytes: 8 << 20,
        background_jobs: 2,
        ..RocksOptions::default()
    };
    let engine = Arc::new(RocksEngine::open(&disk.path().join("engine"), options.clone()).unwrap());
    disk.fill(3 << 20);
    let commits = 400_u64;
    let value = |n: u64| {
        // Pseudo-random bytes, so that the value does not compress.
        let mut state = n;
        let mut next = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        };
        (0..40_000).map(|_| next()).collect::<Vec<u8>>()
    };
    let mark = |n: u64| AppliedMark {
        pos: kontiki_base::ids::LogPos {
            term: kontiki_base::Term::new(1),
            index: kontiki_base::ids::LogIndex::new(n),
        },
        membership: bytes::Bytes::new(),
    };
    let writer = {
        let engine = Arc::clone(&engine);
        std::thread::spawn(move || {
            for n in 1..=commits {
                let mut batch = kontiki_mvcc::Batch::default();
                batch.put(kontiki_mvcc::Space::Kv, n.to_be_bytes().to_vec(), value(n));
                engine.commit(batch, mark(n)).unwrap();
            }
        })
    };
    kontiki_wait::blocking::eventually("commits wait, and a flush fails", || {
        assert!(
            !writer.is_finished(),
            "16 MB were written although only 3 MB were free"
        );
        let flush = || engine.flush().map_err(|e| std::io::Error::from(e).kind());
        engine.is_waiting_for_space() && flush() == Err(std::io::ErrorKind::StorageFull)
    });
    assert!(
        engine.applied().pos.index.get() < commits,
        "reading the applied index must not block behind the stalled commit"
    );
    disk.remove_ballast();
    writer.join().unwrap();
    engine.flush().unwrap();
    drop(engine);
    let engine = RocksEngine::open(&disk.path().join("engine"), options).unwrap();
    assert_eq!(engine.applied().pos.index.get(), commits);
    let snapshot = engine.snapshot();
    for n in 1..=commits {
        let stored = snapshot
            .get(kontiki_mvcc::Space::Kv, &n.to_be_bytes())
            .unwrap();
        assert_eq!(stored.as_deref(), Some(&value(n)[..]), "{n}");
    }
}

async fn start_member(dir: &Path) -> StoreHandle {
    start_with(dir, |config| config.disk_reserve_bytes = 24 << 20).await
}

async fn start_with(dir: &Path, configure: impl FnOnce(&mut StoreConfig)) -> StoreHandle {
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

async fn put(kv: &dyn Kv, key: &str, value_len: usize) -> Result<(), KvError> {
    let put = PutReq {
        key: key.to_owned().into(),
        value: vec![b'v'; value_len].into(),
        ..PutReq::default()
    };
    kv.txn(
        Txn {
            success: vec![Op::Put(put)],
            ..Txn::default()
        },
        None,
    )
    .await
    .map(drop)
}

/// Retries a put until its result equals `expected`.
async fn wait_for_put_result(kv: &dyn Kv, expected: &Result<(), KvError>) {
    eventually(&format!("a put returns {expected:?}"), async || {
        put(kv, "probe", 1).await == *expected
    })
    .await;
}

#[test]
fn member_is_read_only_on_full_disk_and_recovers_automatically() {
    let Some(disk) = Tmpfs::new(400) else { return };
    // Create the runtime after the tmpfs, so that its threads inherit the mount namespace.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(fill_disk_and_recover(&disk));
}

async fn fill_disk_and_recover(disk: &Tmpfs) {
    let store = start_member(disk.path()).await;
    let kv = store.kv();
    for n in 0..20 {
        put(&*kv, &format!("k{n}"), 1_000).await.unwrap();
    }

    disk.fill(8 << 20);
    wait_for_put_result(&*kv, &Err(KvError::NoSpace)).await;
    let service = store.service();
    assert!(
        service.quota.alarms().iter().any(|alarm| alarm.automatic),
        "{:?}",
        service.quota.alarms()
    );
    assert_eq!(
        kv.range(RangeReq::new(KeyRange::prefix("k")))
            .await
            .unwrap()
            .count,
        20
    );
    let delete = DeleteReq {
        range: KeyRange::single("k0"),
        prev_kv: false,
    };
    let revision = kv
        .txn(
            Txn {
                success: vec![Op::Delete(delete)],
                ..Txn::default()
            },
            None,
        )
        .await
        .unwrap()
        .revision;
    service.compact(revision, true).await.unwrap();
    // With no free space at all, the member still restarts, and is still read-only.
    disk.fill(0);
    drop(kv);
    store.shutdown().await;
    let store = start_member(disk.path()).await;
    let kv = store.kv();
    assert_eq!(put(&*kv, "k", 1).await, Err(KvError::NoSpace));
    assert_eq!(
        kv.range(RangeReq::new(KeyRange::prefix("k")))
            .await
            .unwrap()
            .count,
        19
    );
    disk.remove_ballast();
    wait_for_put_result(&*kv, &Ok(())).await;
    assert!(store.service().quota.alarms().is_empty());
    drop(kv);
    store.shutdown().await;
}

#[tokio::test]
async fn full_store_accepts_a_delete_together_with_its_bookkeeping() {
    let dir = tempfile::tempdir().unwrap();
    let store = start_with(dir.path(), |_| {}).await;
    put(&*store.kv(), "object", 1).await.unwrap();
    store.shutdown().await;
    let store = start_with(dir.path(), |config| {
        config.disk_reserve_bytes = u64::MAX / 2;
        config.bookkeeping_prefix = Some("own/");
    })
    .await;
    let kv = store.kv();
    wait_for_put_result(&*kv, &Err(KvError::NoSpace)).await;
    let alarms = store.service().quota.alarms();
    assert!(store.service().is_short_of_space());
    assert_eq!(store.service().problems()[0].cause.name(), "disk-full");

    let delete = Op::Delete(DeleteReq {
        range: KeyRange::single("object"),
        prev_kv: false,
    });
    let record = Op::Put(PutReq {
        key: "own/record".into(),
        lease: kv.grant(60).await.unwrap(),
        ..PutReq::default()
    });
    let txn = Txn {
        success: vec![delete, record],
        ..Txn::default()
    };
    assert_eq!(kv.txn(txn, None).await.unwrap().responses.len(), 2);
    put(&*kv, "own/history", 100_000).await.unwrap();
    let count = async |prefix: &'static str| {
        let read = RangeReq::new(KeyRange::prefix(prefix));
        kv.range(read).await.unwrap().count
    };
    assert_eq!([count("object").await, count("own/").await], [0, 2]);
    assert_eq!(store.service().quota.alarms(), alarms);
    assert_eq!(put(&*kv, "object", 1).await, Err(KvError::NoSpace));
    drop(kv);
    store.shutdown().await;
}

#[test]
#[ignore = "release check: writes twice the size of its disk"]
fn history_is_bounded_by_the_disk() {
    let Some(disk) = Tmpfs::new(600) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let store = start_with(disk.path(), |config| {
            config.quota_backend_bytes = -1;
            config.disk_reserve_bytes = 64 << 20;
            config.history_window = Duration::from_secs(3600);
        })
        .await;
        let kv = store.kv();
        // The engine's estimate of its garbage overlooks a few large versions among many keys.
        for n in 0..3_000 {
            put(&*kv, &format!("small{n}"), 10).await.unwrap();
        }
        let mut random = 1_u64;
        let value = (0..1 << 20).map(|_| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (random >> 56) as u8
        });
        let update = Op::Put(PutReq {
            key: "large".into(),
            value: value.collect::<Vec<_>>().into(),
            ..PutReq::default()
        });
        let mut pace = tokio::time::interval(Duration::from_millis(50));
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for n in 0..1_200 {
            pace.tick().await;
            let txn = Txn {
                success: vec![update.clone()],
                ..Txn::default()
            };
            let result = kv.txn(txn, None).await.map(drop);
            assert_eq!(result, Ok(()), "update {n}, {} free", disk.free_bytes());
        }
        drop(kv);
        store.shutdown().await;
    });
}
