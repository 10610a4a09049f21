//! The unschedulable pods of the queue, indexed so that an event does not visit each of them.
//!
//! Pods that the queueing hints cannot tell apart, such as the replicas of one ReplicaSet, form a
//! group. A hint is evaluated once for the group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;

use super::filter::Filter;
use super::hints::{ClusterEvent, Rejection};
use super::snapshot::Snapshot;
use crate::controllers::storage::pod_pvcs;

/// The result of [`Rejection::signature`].
type Signature = Arc<str>;

#[derive(Debug)]
struct Group {
    rejection: Rejection,
    pods: BTreeSet<ObjectKey>,
}

#[derive(Debug)]
struct Member {
    signature: Signature,
    /// The pod's PVCs, if it waits for them or the volume filters rejected a node.
    pvcs: Vec<ObjectKey>,
}

#[derive(Debug, Default)]
pub(super) struct UnschedulablePods {
    members: BTreeMap<ObjectKey, Member>,
    groups: BTreeMap<Signature, Group>,
    /// The groups, under each filter that rejected them.
    by_filter: BTreeMap<Filter, BTreeSet<Signature>>,
    /// `(PVC, pod)`.
    by_pvc: BTreeSet<(ObjectKey, ObjectKey)>,
}

impl UnschedulablePods {
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Adds a pod that is not in the set.
    pub(super) fn insert(&mut self, key: &ObjectKey, pod: &Pod, filters: &BTreeSet<Filter>) {
        let rejection = Rejection::new(pod, filters.clone());
        let entry = self.groups.entry(rejection.signature().into());
        let signature = entry.key().clone();
        let pods = BTreeSet::new();
        let group = entry.or_insert(Group { rejection, pods });
        group.pods.insert(key.clone());
        for filter in filters {
            let groups = self.by_filter.entry(*filter).or_default();
            groups.insert(signature.clone());
        }
        let pvcs: Vec<ObjectKey> = pod_pvcs::keys(pod)
            .filter(|_| filters.contains(&Filter::Volumes) || filters.contains(&Filter::PreBind))
            .collect();
        self.by_pvc
            .extend(pvcs.iter().map(|pvc| (pvc.clone(), key.clone())));
        self.members.insert(key.clone(), Member { signature, pvcs });
    }

    pub(super) fn remove(&mut self, key: &ObjectKey) {
        let Some(Member { signature, pvcs }) = self.members.remove(key) else {
            return;
        };
        for pvc in pvcs {
            self.by_pvc.remove(&(pvc, key.clone()));
        }
        let group = self.groups.get_mut(&signature);
        if group.is_some_and(|group| group.pods.remove(key) && group.pods.is_empty()) {
            self.groups.remove(&signature);
            for groups in self.by_filter.values_mut() {
                groups.remove(&signature);
            }
        }
    }

    /// Returns the pods that `event` can help. The snapshot must already contain the event.
    pub(super) fn helped_by(
        &self,
        event: &ClusterEvent,
        snapshot: &Snapshot,
    ) -> BTreeSet<ObjectKey> {
        if let ClusterEvent::Pvc(pvc) = event {
            let rows = self.by_pvc.range((pvc.clone(), ObjectKey::default())..);
            let users = rows.take_while(|(used, _)| used == pvc);
            return users.map(|(_, pod)| pod.clone()).collect();
        }
        let groups: Vec<&Group> = match event.filters() {
            Some(filters) => filters
                .iter()
                .filter_map(|filter| self.by_filter.get(filter))
                .flatten()
                .filter_map(|signature| self.groups.get(signature))
                .collect(),
            None => self.groups.values().collect(),
        };
        groups
            .into_iter()
            .filter(|group| group.rejection.may_be_resolved_by(event, snapshot))
            .flat_map(|group| group.pods.iter().cloned())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::meta;

    #[test]
    fn replicas_share_a_group_until_the_last_one_is_removed() {
        let mut pods = UnschedulablePods::default();
        let keys = [("a", "1"), ("b", "1"), ("c", "2")].map(|(name, cpu)| {
            let container = json!({ "name": "c", "resources": { "requests": { "cpu": cpu } } });
            let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
            let pod: Pod = from_value(json!({
                "metadata": { "namespace": "d", "name": name, "labels": { "pod-name": name } },
                "spec": { "containers": [container], "volumes": [volume] },
            }))
            .unwrap();
            let key = meta::key(&pod.metadata);
            pods.insert(&key, &pod, &[Filter::Resources, Filter::Volumes].into());
            key
        });
        assert_eq!((pods.len(), pods.groups.len()), (3, 2));
        let event = ClusterEvent::Pvc(ObjectKey::new("d", "b"));
        let helped = pods.helped_by(&event, &Snapshot::new());
        assert_eq!(helped, [keys[1].clone()].into());
        keys.iter().for_each(|key| pods.remove(key));
        assert!(pods.groups.is_empty() && pods.by_pvc.is_empty());
        assert!(pods.by_filter.values().all(BTreeSet::is_empty));
    }
}
