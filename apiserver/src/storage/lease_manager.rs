//! Shares store leases between objects that have a TTL, such as Events, which expire after an hour.
//!
//! Objects written within the same minute share a lease, so the number of leases stays small
//! however many Events there are.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::LeaseId;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::kv::{Kv, KvError};
use tokio::sync::Mutex;

/// How long a lease is reused for new keys. Its TTL is extended by the same amount, so that no key
/// expires early.
const LEASE_REUSE_PERIOD: Duration = Duration::from_secs(60);
/// Bounds the number of keys that are deleted at once when a lease expires.
const MAX_KEYS_PER_LEASE: usize = 1_000;

/// Returns as how many keys a value counts. A watcher reads all objects of an expired lease at once,
/// so they must stay within a few megabytes.
pub(crate) fn key_count(value: &[u8]) -> usize {
    value.len().div_ceil(8 << 10).max(1)
}

/// A lease that new keys can still be attached to.
#[derive(Debug)]
struct SharedLease {
    id: LeaseId,
    granted_at: MonoTime,
    key_count: usize,
}

/// The reusable leases, keyed by the TTL of their keys in seconds.
#[derive(Debug, Default)]
pub(crate) struct LeaseManager(Mutex<BTreeMap<u32, SharedLease>>);

impl LeaseManager {
    /// Returns a lease for `key_count` keys that must live at least `ttl_seconds`. Concurrent
    /// callers wait for a grant that is in progress.
    pub(crate) async fn get_or_grant(
        &self,
        kv: &dyn Kv,
        env: &dyn Env,
        ttl_seconds: u32,
        key_count: usize,
    ) -> Result<LeaseId, KvError> {
        let mut leases = self.0.lock().await;
        let now = env.now_mono();
        if let Some(lease) = leases.get_mut(&ttl_seconds).filter(|lease| {
            now.since(lease.granted_at) < LEASE_REUSE_PERIOD
                && lease.key_count + key_count <= MAX_KEYS_PER_LEASE
        }) {
            lease.key_count += key_count;
            return Ok(lease.id);
        }
        let id = kv
            .grant(i64::from(ttl_seconds) + LEASE_REUSE_PERIOD.as_secs().cast_signed())
            .await?;
        leases.insert(
            ttl_seconds,
            SharedLease {
                id,
                granted_at: now,
                key_count,
            },
        );
        Ok(id)
    }

    /// Drops all cached leases, so that the next keys get new ones. Call it when the store no
    /// longer knows a lease.
    pub(crate) async fn clear(&self) {
        self.0.lock().await.clear();
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::BoxFuture;
    use kontiki_base::env::{Task, WallMs};
    use kontiki_mvcc::LocalKv;
    use kontiki_proto::env::SystemEnv;

    use super::*;

    /// An environment whose monotonic clock the test sets.
    struct ManualClock(SystemEnv, parking_lot::Mutex<Duration>);

    impl Env for ManualClock {
        fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
            self.0.spawn(name, task)
        }

        fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
            self.0.sleep(d)
        }

        fn now_mono(&self) -> MonoTime {
            MonoTime(*self.1.lock())
        }

        fn now_wall(&self) -> WallMs {
            self.0.now_wall()
        }

        fn random_u64(&self) -> u64 {
            self.0.random_u64()
        }
    }

    #[tokio::test]
    async fn lease_is_reused_until_period_or_key_limit() {
        let kv = LocalKv::new();
        let env = ManualClock(SystemEnv::new(), Default::default());
        let leases = LeaseManager::default();
        let next = async || leases.get_or_grant(&kv, &env, 3_600, 1).await.unwrap();
        let first = next().await;
        *env.1.lock() = LEASE_REUSE_PERIOD - Duration::from_millis(1);
        assert_eq!(next().await, first);
        assert_ne!(
            leases.get_or_grant(&kv, &env, 60, 1).await.unwrap(),
            first,
            "a different TTL needs its own lease"
        );
        *env.1.lock() = LEASE_REUSE_PERIOD;
        let second = next().await;
        assert_ne!(second, first);
        for _ in 1..MAX_KEYS_PER_LEASE {
            assert_eq!(next().await, second);
        }
        let third = next().await;
        assert_ne!(third, second, "a lease at its key limit must not be reused");
        leases.clear().await;
        assert_ne!(next().await, third);
    }
}
