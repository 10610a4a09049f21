//! Enforces NetworkPolicies on the node's pods. Pods and Namespaces are only watched while at least
//! one policy exists.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, key_of};
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use kontiki_control::proxy::policies::TABLE;
use kontiki_control::proxy::{Policies, Update};
use kontiki_machinery::cidr::IpFamily;
use tokio::sync::{Notify, watch};

use super::nftables::{self, RuleSource};
use crate::api::reflector::{ReflectorEvent, run_reflector};
use crate::config::NodeConfig;

/// The kind that a reflector event belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WatchedKind {
    Policies,
    Namespaces,
    Pods,
}

struct State {
    policies: Policies,
    /// The kinds whose initial list has arrived.
    listed: BTreeSet<WatchedKind>,
}

struct PolicyCache {
    family: IpFamily,
    state: Mutex<State>,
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
        let mut state = self.state();
        // Without policies only their own list is needed. Otherwise all three kinds must have been
        // listed.
        let needed = if state.policies.is_empty() { 1 } else { 3 };
        if state.listed.len() < needed || !state.listed.contains(&WatchedKind::Policies) {
            return None;
        }
        if full_sync {
            state.policies.force_full_sync();
        }
        Some(state.policies.sync_incremental().into())
    }

    fn canary_chain(&self) -> Option<(&'static str, &'static str)> {
        (!self.state().policies.is_empty()).then_some((TABLE, "coming"))
    }
}

/// Keeps the nftables rules in sync with the NetworkPolicies. Never returns.
pub(super) async fn run(
    config: &NodeConfig,
    client: &Client,
    sync_errors: &nftables::RuleSyncErrors,
) {
    let families = config.network.cluster.families().into_iter();
    let caches: Vec<_> = families
        .map(|family| PolicyCache::new(&config.name, family))
        .collect();
    let has_policies = watch::Sender::new(false);
    let all_namespaces = Scope::default();
    let apply_event = &|kind, event: ReflectorEvent| {
        caches
            .iter()
            .for_each(|cache| cache.apply_event(kind, &event));
        let exists = caches
            .iter()
            .any(|cache| !cache.state().policies.is_empty());
        has_policies.send_if_modified(|published| std::mem::replace(published, exists) != exists);
    };
    let handler_for = |kind| move |event| apply_event(kind, event);
    let watch_selected = async {
        let mut has_policies = has_policies.subscribe();
        loop {
            if *has_policies.borrow_and_update() {
                let pods = run_reflector(
                    client,
                    &config.env,
                    Kind::Pod,
                    &all_namespaces,
                    handler_for(WatchedKind::Pods),
                );
                let namespaces = run_reflector(
                    client,
                    &config.env,
                    Kind::Namespace,
                    &all_namespaces,
                    handler_for(WatchedKind::Namespaces),
                );
                tokio::select! {
                    ((), ()) = async { tokio::join!(pods, namespaces) } => {}
                    _ = has_policies.changed() => {}
                }
                for cache in &caches {
                    cache
                        .state()
                        .listed
                        .retain(|kind| *kind == WatchedKind::Policies);
                }
            } else if has_policies.changed().await.is_err() {
                return;
            }
        }
    };
    let sync_loops = caches
        .iter()
        .map(|cache| nftables::run_sync_loop(config, cache, "network policies", sync_errors));
    tokio::join!(
        run_reflector(
            client,
            &config.env,
            Kind::NetworkPolicy,
            &all_namespaces,
            handler_for(WatchedKind::Policies)
        ),
        watch_selected,
        futures::future::join_all(sync_loops)
    );
}

impl PolicyCache {
    fn new(node: &str, family: IpFamily) -> Self {
        let state = State {
            policies: Policies::new(node, family),
            listed: BTreeSet::new(),
        };
        Self {
            family,
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply_event(&self, kind: WatchedKind, event: &ReflectorEvent) {
        let mut state = self.state();
        let policies = &mut state.policies;
        match event {
            ReflectorEvent::Replace(objects) => {
                let mut stale = match kind {
                    WatchedKind::Policies => policies.policy_keys(),
                    WatchedKind::Namespaces => policies.namespace_keys(),
                    WatchedKind::Pods => policies.pod_keys(),
                };
                for object in objects {
                    if let Some(key) = upsert(policies, kind, object) {
                        stale.remove(&key);
                    }
                }
                stale.iter().for_each(|key| remove(policies, kind, key));
                state.listed.insert(kind);
            }
            ReflectorEvent::Upsert(object) => drop(upsert(policies, kind, object)),
            ReflectorEvent::Delete(key) => remove(policies, kind, key),
        }
        drop(state);
        self.changed.notify_one();
    }
}

/// Adds or updates an object. Returns its key even if the object cannot be parsed as its kind, so
/// that a relist does not remove it.
fn upsert(policies: &mut Policies, kind: WatchedKind, object: &Object) -> Option<ObjectKey> {
    let key = object
        .parse::<serde_json::Value>()
        .map(|value| key_of(&value))
        .ok()?;
    let result: Result<(), ApiError> = match kind {
        WatchedKind::Policies => object
            .parse::<NetworkPolicy>()
            .map(|policy| policies.update_policy(&key, Some(&policy))),
        WatchedKind::Namespaces => object
            .parse::<Namespace>()
            .map(|namespace| policies.update_namespace(&key.name, Some(&namespace))),
        WatchedKind::Pods => object
            .parse::<Pod>()
            .map(|pod| policies.update_pod(&key, Some(&pod))),
    };
    if let Err(error) = result {
        tracing::warn!(?kind, %key, %error, "cannot parse an object; keeping its previous version");
    }
    Some(key)
}

fn remove(policies: &mut Policies, kind: WatchedKind, key: &ObjectKey) {
    match kind {
        WatchedKind::Policies => policies.update_policy(key, None),
        WatchedKind::Namespaces => policies.update_namespace(&key.name, None),
        WatchedKind::Pods => policies.update_pod(key, None),
    }
}
