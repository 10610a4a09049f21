//! Enforces NetworkPolicies on the node's pods, from their first packet.
//!
//! A pod gets its sandbox once its policies are known. While the node has any policy, its table
//! refuses every address of the pod CIDR that it does not know, so a new sandbox starts closed. The
//! first container starts when the table has the sandbox's addresses. On a node without policies,
//! pods wait for no rule.
//!
//! - `pods`: which policies apply to each address
//! - `state`: the tables, and which pods they let start
//! - `lookup`: asks the API if the feed has not named a pod's policies
//! - `restore`: the time between the start of the agent and its first contact with a server

mod lookup;
mod pods;
mod restore;
mod state;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use futures::future::join_all;
use kontiki_client::api::Client;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::feed::{is_policy_topic, topic};
use kontiki_model::proxy::policies::TABLE;
use kontiki_model::proxy::{Cidr, Update};
use parking_lot::{Mutex, MutexGuard};
pub(crate) use pods::{LocalPod, Subject};
pub(crate) use state::Wait;
use state::{Grant, State};
use tokio::sync::{Notify, watch};

use super::nftables::{self, RuleSource, RuleSyncErrors};
use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;
use crate::host::conntrack;
use crate::network::OwnCidrs;

const CANARY_CHAIN: &str = "coming";

/// Connects the sync loop, which knows the pods' sandboxes, with the task that installs the rules.
pub(crate) struct PolicyEnforcer {
    /// Whether this agent enforces NetworkPolicies.
    pub(crate) is_enabled: bool,
    pub(crate) own_cidrs: OwnCidrs,
    state: Mutex<State>,
    /// Signals a change of the inputs to the enforcer's own tasks.
    changes: watch::Sender<()>,
    progress: Notify,
}

impl PolicyEnforcer {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        Self {
            is_enabled: config.has_own_network() && !config.policy.external_proxy,
            own_cidrs: OwnCidrs::default(),
            state: Mutex::new(State::new(&config.network.cluster.families())),
            changes: watch::Sender::default(),
            progress: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        state.resolve();
        drop(state);
        self.changes.send_replace(());
        self.progress.notify_one();
    }

    pub(crate) fn update_pod(&self, uid: &str, pod: LocalPod) {
        let is_changed = self.state().pods.local.get(uid) != Some(&pod);
        if is_changed {
            self.update(|state| drop(state.pods.local.insert(uid.to_owned(), pod)));
        }
    }

    pub(crate) fn retain_pods(&self, exists: impl Fn(&str) -> bool) {
        let is_changed = !self.state().pods.local.keys().all(|uid| exists(uid));
        if is_changed {
            self.update(|state| state.pods.local.retain(|uid, _| exists(uid)));
        }
    }

    /// Returns why the pod may not create its sandbox, or start the first container in it.
    pub(crate) fn wait_of(&self, uid: &str) -> Option<Wait> {
        self.state().wait_of(uid)
    }

    /// Completes when [`Self::wait_of`] may have changed. Only one task may call it.
    pub(crate) async fn progressed(&self) {
        self.progress.notified().await;
    }

    /// Keeps the nftables rules in sync with the NetworkPolicies. Never returns.
    pub(super) async fn run(
        &self,
        config: &NodeConfig,
        client: &Client,
        feed: &FeedCache,
        sync_errors: &RuleSyncErrors,
    ) {
        let mut subscription = feed.subscribe(|name| is_policy_topic(name) || name == topic::PODS);
        let (saved, guard) = restore::adopt(self, config).await.unzip();
        let enforce = async {
            // The rules of a previous agent stay in place until the policies are known.
            let records = restore::keep_closed(config, guard.as_ref(), subscription.next()).await;
            self.update(|state| state.apply_records(&records));
            let follow_feed = async {
                loop {
                    let records = subscription.next().await;
                    self.update(|state| state.apply_records(&records));
                }
            };
            let families = config.network.cluster.families().into_iter();
            tokio::join!(
                follow_feed,
                restore::keep_saving(self, config, saved),
                join_all(families.map(|family| self.sync_family(config, family, sync_errors))),
            );
        };
        tokio::join!(
            self.follow_cidrs(),
            Box::pin(enforce),
            Box::pin(lookup::run(self, client, config.env.as_ref())),
        );
    }

    async fn follow_cidrs(&self) {
        let mut own_cidrs = self.own_cidrs.subscribe();
        own_cidrs.mark_changed();
        while own_cidrs.changed().await.is_ok() {
            let cidrs = own_cidrs.borrow_and_update().clone();
            if let Some(cidrs) = cidrs {
                self.update(|state| state.pod_cidrs = cidrs.into_iter().map(Cidr::from).collect());
            }
        }
    }

    async fn sync_family(&self, config: &NodeConfig, family: IpFamily, errors: &RuleSyncErrors) {
        let source = FamilyRules {
            enforcer: self,
            family,
            changed: Notify::new(),
            applied: Notify::new(),
        };
        let mut changes = self.changes.subscribe();
        let forward_changes = async {
            while changes.changed().await.is_ok() {
                source.changed.notify_one();
            }
        };
        tokio::join!(
            forward_changes,
            nftables::run_sync_loop(config, &source, "network policies", errors),
            source.release_pods(),
        );
    }
}

struct FamilyRules<'a> {
    enforcer: &'a PolicyEnforcer,
    family: IpFamily,
    changed: Notify,
    applied: Notify,
}

impl FamilyRules<'_> {
    /// Lets pods start whose rules are applied. The rules accept established flows, so those of an
    /// address's previous owner are deleted first. Never returns.
    async fn release_pods(&self) {
        loop {
            self.applied.notified().await;
            let Some((grant, addresses)) = self.next_release() else {
                continue;
            };
            if !addresses.is_empty()
                && let Err(error) = conntrack::delete_entries_of(self.family, &addresses).await
            {
                tracing::warn!(%error, "cannot delete the conntrack entries of reused addresses");
            }
            if let Some(table) = self.enforcer.state().tables.get_mut(&self.family) {
                table.released = grant;
            }
            self.enforcer.progress.notify_one();
        }
    }

    /// Returns what the applied rules grant, and the addresses of the new isolated pods among them.
    fn next_release(&self) -> Option<(Grant, Vec<IpAddr>)> {
        let state = self.enforcer.state();
        let table = state.tables.get(&self.family)?;
        let new = table.applied.clearances.iter().filter(|(uid, clearance)| {
            clearance.is_isolated
                && table.released.clearances.get(*uid) != Some(*clearance)
                && state.pods.local.get(*uid).is_some_and(|p| !p.has_started)
        });
        let addresses = new.flat_map(|(_, clearance)| clearance.addresses.iter().copied());
        let addresses = addresses.filter(|address| IpFamily::of(*address) == self.family);
        Some((table.applied.clone(), addresses.collect()))
    }
}

impl RuleSource for FamilyRules<'_> {
    fn family(&self) -> IpFamily {
        self.family
    }

    fn changed(&self) -> &Notify {
        &self.changed
    }

    fn next_update(&self, full_sync: bool) -> Option<Update> {
        let mut state = self.enforcer.state();
        let clearances = state.resolved.clearances.clone();
        let table = state.tables.get_mut(&self.family)?;
        if full_sync {
            table.policies.force_full_sync();
        }
        table.pending = Grant {
            clearances,
            has_table: table.policies.has_table(),
        };
        Some(table.policies.sync_incremental().into())
    }

    fn on_applied(&self) {
        if let Some(table) = self.enforcer.state().tables.get_mut(&self.family) {
            table.applied = table.pending.clone();
        }
        self.applied.notify_one();
    }

    fn canary_chain(&self) -> Option<(&'static str, &'static str)> {
        let state = self.enforcer.state();
        let table = state.tables.get(&self.family)?;
        table.pending.has_table.then_some((TABLE, CANARY_CHAIN))
    }
}
