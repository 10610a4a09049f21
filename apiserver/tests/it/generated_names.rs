//! Collisions of the names that `generateName` produces.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_mvcc::LocalKv;
use kontiki_proto::env::SystemEnv;
use kontiki_tree::json;

use crate::common::{Pki, Server, config};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// An environment whose next `repeats` random numbers are all the same.
struct RepeatingRandom {
    system: SystemEnv,
    repeats: AtomicI64,
}

impl Env for RepeatingRandom {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.system.spawn(name, task)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.system.sleep(duration)
    }

    fn now_mono(&self) -> MonoTime {
        self.system.now_mono()
    }

    fn now_wall(&self) -> WallMs {
        self.system.now_wall()
    }

    fn random_u64(&self) -> u64 {
        match self.repeats.fetch_sub(1, Ordering::Relaxed) {
            1.. => 7,
            _ => self.system.random_u64(),
        }
    }
}

#[tokio::test]
async fn generated_name_that_is_taken_is_generated_again() {
    let env = Arc::new(RepeatingRandom {
        system: SystemEnv::new(),
        repeats: AtomicI64::new(0),
    });
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    config.env = env.clone();
    let server = Server::start_with(pki, kv, config).await;
    let object = json!({"metadata": {"generateName": "a-"}});

    env.repeats.store(i64::MAX, Ordering::Relaxed);
    server.must_create(CONFIG_MAPS, object.clone()).await;
    let (code, status) = server.post(CONFIG_MAPS, &object).await;
    assert_eq!(code, 409, "every attempt collides: {status}");

    // Enough for the first attempts to collide, but not for all eight.
    env.repeats.store(7, Ordering::Relaxed);
    server.must_create(CONFIG_MAPS, object).await;
}
