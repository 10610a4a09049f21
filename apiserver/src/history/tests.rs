//! The recorder and the scan together, on simulated time and with a wall clock that jumps.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_base::kv::{Kv as _, Op, PutReq, Txn};
use kontiki_mvcc::LocalKv;
use kontiki_proto::env::SystemEnv;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::recorder;
use super::retention::HistorySettings;
use super::scan::{Filter, Scan};
use crate::storage::writer::Writer;

const MINUTE: Duration = Duration::from_secs(60);
const YEAR_MS: i64 = 365 * 86_400_000;
const SETTINGS: HistorySettings = HistorySettings {
    max_age: Duration::from_secs(3600),
    max_bytes: 1 << 20,
};

struct JumpingClock {
    origin: Instant,
    error_ms: AtomicI64,
}

impl Env for JumpingClock {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        SystemEnv::new().spawn(name, task)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(self.origin.elapsed())
    }

    fn now_wall(&self) -> WallMs {
        let elapsed_ms = i64::try_from(self.origin.elapsed().as_millis()).unwrap();
        WallMs(50 * YEAR_MS + elapsed_ms + self.error_ms.load(Ordering::Relaxed))
    }

    fn random_u64(&self) -> u64 {
        0
    }
}

struct Server {
    kv: Arc<LocalKv>,
    env: Arc<JumpingClock>,
    recorder: JoinHandle<()>,
}

impl Server {
    async fn start(error_ms: i64) -> Self {
        let kv = Arc::new(LocalKv::new());
        let env = Arc::new(JumpingClock {
            origin: Instant::now(),
            error_ms: error_ms.into(),
        });
        let recorder = tokio::spawn(recorder::run(
            kv.clone(),
            env.clone(),
            Some(SETTINGS),
            Arc::default(),
        ));
        sleep(MINUTE).await;
        Self { kv, env, recorder }
    }

    fn restart(&mut self) {
        self.recorder.abort();
        let run = recorder::run(
            self.kv.clone(),
            self.env.clone(),
            Some(SETTINGS),
            Arc::default(),
        );
        self.recorder = tokio::spawn(run);
    }

    async fn set_clock_error(&self, error_ms: i64) {
        self.env.error_ms.store(error_ms, Ordering::Relaxed);
        sleep(MINUTE).await;
    }

    /// Creates a ConfigMap, and lets a minute pass.
    async fn create(&self, name: &str) {
        self.put(format!("/registry/configmaps/default/{name}"), "{}")
            .await;
    }

    async fn put(&self, key: String, value: &'static str) {
        let put = Op::Put(PutReq {
            key: key.into(),
            value: value.into(),
            ..PutReq::default()
        });
        let txn = Txn {
            success: vec![put, Writer::new("admin", self.env.now_wall()).to_op()],
            ..Txn::default()
        };
        self.kv.txn(txn, None).await.unwrap();
        sleep(MINUTE).await;
    }

    /// Returns the objects that have changed after a time, and since when the history is complete.
    async fn changes_after(&self, since_ms: i64) -> (Vec<String>, i64) {
        let filter = Filter {
            since_ms,
            ..Filter::default()
        };
        let scan = Scan::open(&*self.kv, &*self.env, &filter, &|_| true).await;
        let mut scan = scan.unwrap();
        let mut names = Vec::new();
        while let Some(changes) = scan.next().await.unwrap() {
            names.extend(changes.into_iter().map(|change| change.record.name));
        }
        (names, scan.state.complete_since_ms)
    }
}

#[tokio::test(start_paused = true)]
async fn clock_that_jumps_ahead_deletes_nothing() {
    let mut server = Server::start(0).await;
    server.create("a").await;
    server.set_clock_error(YEAR_MS).await;
    server.restart();
    server.create("b").await;
    server.set_clock_error(0).await;
    assert_eq!(server.changes_after(0).await.0, ["b", "a"]);
}

#[tokio::test(start_paused = true)]
async fn changes_with_a_future_time_are_found_at_their_true_time() {
    let server = Server::start(YEAR_MS).await;
    let before = server.env.now_wall().0 - YEAR_MS - 10_000;
    server.create("a").await;
    let between = server.env.now_wall().0 - YEAR_MS - 10_000;
    server.create("b").await;
    server.set_clock_error(0).await;
    let after = server.env.now_wall().0 - MINUTE.as_millis() as i64;
    let (names, complete_since_ms) = server.changes_after(before).await;
    assert_eq!(names, ["b", "a"]);
    assert!(complete_since_ms <= before);
    assert_eq!(server.changes_after(between).await.0, ["b"]);
    assert_eq!(server.changes_after(after).await.0, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn changes_with_a_future_time_expire_across_restarts() {
    let mut server = Server::start(YEAR_MS).await;
    server.create("a").await;
    server.set_clock_error(0).await;
    for expected in [1, 1, 0] {
        sleep(25 * MINUTE).await;
        server.restart();
        assert_eq!(server.changes_after(0).await.0.len(), expected);
    }
    let an_hour_ago = server.env.now_wall().0 - 3_600_000;
    assert!(server.changes_after(0).await.1 < an_hour_ago);
}

#[tokio::test(start_paused = true)]
async fn objects_that_an_earlier_release_recorded_are_migrated() {
    let server = Server::start(0).await;
    for node in [
        r#"{"spec":{"podCIDR":"10.0.0.0/24"}}"#,
        r#"{"spec":{"podCIDR":"10.0.0.0/24","unschedulable":true}}"#,
    ] {
        server.put("/registry/minions/n".into(), node).await;
    }
    let filter = Filter::default();
    let scan = Scan::open(&*server.kv, &*server.env, &filter, &|_| true).await;
    let mut scan = scan.unwrap();
    let mut objects = Vec::new();
    while let Some(changes) = scan.next().await.unwrap() {
        let records = changes.into_iter().map(|change| change.record);
        objects.extend(records.flat_map(|record| [record.before, record.after]));
    }
    objects.retain(|object| str::from_utf8(object).unwrap().contains("podCIDRs"));
    assert_eq!(objects.len(), 3);
}
