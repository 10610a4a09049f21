//! Enforces NetworkPolicies on the node's pods. The feed carries the policies that select them, and
//! the addresses of their peers.

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::feed::{apply_policy_record, is_policy_topic};
use kontiki_model::proxy::policies::TABLE;
use kontiki_model::proxy::{Policies, Update};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::nftables::{self, RuleSource};
use crate::api::feed_cache::{FeedCache, Record};
use crate::config::NodeConfig;

struct PolicyCache {
    family: IpFamily,
    policies: Mutex<Policies>,
    changed: Notify,
}

impl RuleSource for PolicyCache {
    fn family(&self) -> IpFamily {
        self.family
    }

    fn changed(&self) -> &Notify {
        &self.changed
    }

    fn next_update(&self, full_sync: bool) -> Option<Update> {
        let mut policies = self.policies();
        if full_sync {
            policies.force_full_sync();
        }
        Some(policies.sync_incremental().into())
    }

    fn canary_chain(&self) -> Option<(&'static str, &'static str)> {
        (!self.policies().is_empty()).then_some((TABLE, "coming"))
    }
}

/// Keeps the nftables rules in sync with the NetworkPolicies. Never returns.
pub(super) async fn run(
    config: &NodeConfig,
    feed: &FeedCache,
    sync_errors: &nftables::RuleSyncErrors,
) {
    let families = config.network.cluster.families().into_iter();
    let caches: Vec<_> = families.map(PolicyCache::new).collect();
    let apply = |records: Vec<Record>| caches.iter().for_each(|cache| cache.apply(&records));
    let mut subscription = feed.subscribe(is_policy_topic);
    // The rules of a previous agent stay in place until the policies are known.
    apply(subscription.next().await);
    let follow_feed = async {
        loop {
            apply(subscription.next().await);
        }
    };
    let sync_loops = caches
        .iter()
        .map(|cache| nftables::run_sync_loop(config, cache, "network policies", sync_errors));
    tokio::join!(follow_feed, futures::future::join_all(sync_loops));
}

impl PolicyCache {
    fn new(family: IpFamily) -> Self {
        Self {
            family,
            policies: Mutex::new(Policies::new(family)),
            changed: Notify::new(),
        }
    }

    fn policies(&self) -> MutexGuard<'_, Policies> {
        self.policies.lock()
    }

    fn apply(&self, records: &[Record]) {
        let mut policies = self.policies();
        for Record { topic, key, value } in records {
            if let Err(error) = apply_policy_record(&mut policies, topic, key, value.as_deref()) {
                tracing::warn!(
                    topic,
                    key,
                    %error,
                    "cannot parse a NetworkPolicy record; keeping its previous version"
                );
            }
        }
        self.changed.notify_one();
    }
}
