//! Tells each node session which pods of its node have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The pods of one node that have changed since its session last checked. Only keys are stored: the
/// session reads the latest state of each pod from the `ClusterState`.
#[derive(Debug, Default)]
pub struct PodSubscription {
    dirty: Mutex<BTreeSet<(ObjectKey, Uid)>>,
    /// Notified when a pod is added to the set.
    pub changed: Notify,
}

impl PodSubscription {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<(ObjectKey, Uid)>> {
        self.dirty.lock()
    }

    fn add(&self, key: ObjectKey, uid: Uid) {
        self.lock().insert((key, uid));
        self.changed.notify_one();
    }

    /// Returns the changed pods and clears the set.
    pub fn take(&self) -> BTreeSet<(ObjectKey, Uid)> {
        std::mem::take(&mut *self.lock())
    }
}

/// The subscriptions of all sessions, by node name.
#[derive(Debug, Default)]
pub(crate) struct PodSubscriptions(Mutex<Registry>);

#[derive(Debug, Default)]
struct Registry {
    by_node: BTreeMap<String, Vec<Weak<PodSubscription>>>,
    /// The number of new subscriptions after which the dropped ones are removed.
    until_pruning: usize,
}

impl PodSubscriptions {
    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock()
    }

    /// Subscribes to changes of a node's pods. Dropping the result ends the subscription.
    pub(crate) fn subscribe(&self, node: &str) -> Arc<PodSubscription> {
        let subscription = Arc::new(PodSubscription::default());
        let mut registry = self.lock();
        // A node that was removed never subscribes again, so all nodes are pruned. Doing that once
        // per as many subscriptions as there are nodes keeps the average cost constant.
        if registry.until_pruning == 0 {
            registry.by_node.retain(|_, list| {
                list.retain(|other| other.strong_count() > 0);
                !list.is_empty()
            });
            registry.until_pruning = registry.by_node.len() + 1;
        }
        registry.until_pruning -= 1;
        let list = registry.by_node.entry(node.to_owned()).or_default();
        list.push(Arc::downgrade(&subscription));
        subscription
    }

    /// Reports the change of a pod. `old` and `new` are its node and UID before and after.
    pub(super) fn notify(
        &self,
        key: &ObjectKey,
        old: Option<(String, Uid)>,
        new: Option<(String, Uid)>,
    ) {
        let subscriptions = &self.lock().by_node;
        for (node, uid) in old.into_iter().chain(new) {
            for subscription in subscriptions
                .get(&node)
                .into_iter()
                .flatten()
                .filter_map(Weak::upgrade)
            {
                subscription.add(key.clone(), uid.clone());
            }
        }
    }
}
