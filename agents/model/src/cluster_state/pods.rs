//! The pod informer cache, indexed by key, controlling owner, label and node.
//!
//! Returning a pod unpacks it, so scans filter on the [`PodSummary`] first. The indexes by owner
//! and label hold classes of pods, so they grow with the number of workloads, not of pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::invariant::{self, Invariant};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, check};
use kontiki_machinery::hash::Fnv64;

use crate::decoded_size::Excess;
use crate::index::Index;
use crate::lazy::UnpackCounter;
use crate::meta::{self, Labels};
use crate::packed::{PackedPod, PodClass, PodSummary};

/// All pods, as the informer last observed them.
#[derive(Clone, Debug, Default)]
pub struct Pods {
    pods: BTreeMap<Arc<ObjectKey>, PackedPod>,
    by_class: Index<Arc<PodClass>, Arc<ObjectKey>>,
    classes_by_owner: Index<Uid, Arc<PodClass>>,
    /// By [`label_hash`]. A collision only adds candidates.
    classes_by_label: Index<u64, Arc<PodClass>>,
    by_node: Index<String, Arc<ObjectKey>>,
    /// By [`gc_rank`].
    terminated: BTreeSet<((bool, i64), Arc<ObjectKey>)>,
    unpacks: UnpackCounter,
    pub(super) excess: Excess,
}

fn label_hash(namespace: &str, key: &str, value: &str) -> u64 {
    [namespace, "/", key, "=", value]
        .iter()
        .fold(Fnv64::new(), Fnv64::chain)
        .finish()
}

fn is_terminated(pod: &PodSummary) -> bool {
    pod.terminal && !pod.deleting
}

/// Orders terminated pods for garbage collection: evicted ones first, then by creation time.
fn gc_rank(pod: &PackedPod) -> (bool, i64) {
    let reason = pod.status.as_ref().and_then(|s| s.reason.as_deref());
    let is_evicted = meta::phase(pod) == "Failed" && reason == Some("Evicted");
    (!is_evicted, pod.summary.creation_time_ms)
}

impl Pods {
    fn unpack<'a>(&self, pod: &'a PackedPod) -> &'a Arc<Pod> {
        if !pod.is_unpacked() {
            self.unpacks.add(pod.decoded_bytes());
        }
        pod.unpack()
    }

    /// Returns a pod, unpacking it if necessary.
    pub fn get(&self, key: &ObjectKey) -> Option<&Arc<Pod>> {
        self.packed(key).map(|pod| self.unpack(pod))
    }

    /// Returns a pod without unpacking it.
    pub fn packed(&self, key: &ObjectKey) -> Option<&PackedPod> {
        self.pods.get(key)
    }

    pub fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.pods.keys().map(|key| &**key)
    }

    /// Returns all pods, ordered by namespace and name. This unpacks every pod, so a server, which
    /// may cache very many, must not call it.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.matching(|_| true)
    }

    /// Returns the pods whose summary satisfies `predicate`.
    pub fn matching(
        &self,
        predicate: impl Fn(&PodSummary) -> bool,
    ) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods
            .values()
            .filter(move |pod| predicate(&pod.summary))
            .map(|pod| self.unpack(pod))
    }

    /// Returns the pods in a namespace whose summary satisfies `predicate`, ordered by name.
    pub fn matching_in(
        &self,
        namespace: &str,
        predicate: impl Fn(&PodSummary) -> bool,
    ) -> Vec<&Arc<Pod>> {
        let in_namespace = self
            .pods
            .range(ObjectKey::new(namespace, "")..)
            .map(|(_, pod)| pod)
            .take_while(|pod| *pod.summary.namespace == *namespace);
        in_namespace
            .filter(|pod| predicate(&pod.summary))
            .map(|pod| self.unpack(pod))
            .collect()
    }

    /// Like [`Self::matching_in`], for pods that also have all of `labels`. Unless `labels` is
    /// empty, the cost does not depend on the size of the namespace.
    pub fn with_labels(
        &self,
        namespace: &str,
        labels: Option<&Labels>,
        predicate: impl Fn(&PodSummary) -> bool,
    ) -> Vec<&Arc<Pod>> {
        let required = || labels.into_iter().flatten();
        let hashes = required().map(|(key, value)| label_hash(namespace, key, value));
        let Some(rarest) = hashes.min_by_key(|hash| self.classes_by_label.count(hash)) else {
            return self.matching_in(namespace, predicate);
        };
        let classes = self.classes_by_label.get(&rarest).filter(|class| {
            *class.namespace == *namespace
                && required().all(|(key, value)| class.label(key) == Some(value))
        });
        self.in_classes(classes, predicate)
    }

    /// Returns the pods whose controlling owner has this UID, ordered by namespace and name.
    pub fn owned_by<'a>(&'a self, uid: &Uid) -> impl Iterator<Item = &'a Arc<Pod>> + use<'a> {
        self.in_classes(self.classes_by_owner.get(uid), |_| true)
            .into_iter()
    }

    /// Returns the classes of the pods whose controlling owner has this UID.
    pub fn classes_owned_by(&self, uid: &Uid) -> impl Iterator<Item = &Arc<PodClass>> {
        self.classes_by_owner.get(uid)
    }

    fn in_classes<'a>(
        &'a self,
        classes: impl Iterator<Item = &'a Arc<PodClass>>,
        predicate: impl Fn(&PodSummary) -> bool,
    ) -> Vec<&'a Arc<Pod>> {
        let mut keys: Vec<_> = classes.flat_map(|class| self.by_class.get(class)).collect();
        keys.sort();
        keys.into_iter()
            .filter_map(|key| self.pods.get(key))
            .filter(|pod| predicate(&pod.summary))
            .map(|pod| self.unpack(pod))
            .collect()
    }

    /// Returns whether a namespace may have pods without a controller that have all of `labels`.
    pub fn may_have_orphans(&self, namespace: &str, labels: Option<&Labels>) -> bool {
        let hashes = labels
            .into_iter()
            .flatten()
            .map(|(key, value)| label_hash(namespace, key, value));
        let rarest = hashes.min_by_key(|hash| self.classes_by_label.count(hash));
        rarest.is_none_or(|hash| {
            self.classes_by_label
                .get(&hash)
                .any(|class| class.controller_uid.is_none())
        })
    }

    /// Returns the keys of the pods that are bound to a node.
    pub fn keys_on_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.by_node.get(node).map(|key| &**key)
    }

    /// Returns the ready pods of a node, without unpacking the others.
    pub fn ready_on_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Pod>> + use<'a> {
        self.keys_on_node(node)
            .filter_map(|key| self.packed(key))
            .filter(|pod| pod.summary.ready)
            .map(|pod| self.unpack(pod))
    }

    /// Returns the names of the nodes that have pods bound to them.
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        self.by_node.keys()
    }

    pub fn count(&self) -> usize {
        self.pods.len()
    }

    /// Returns how many pods are currently unpacked.
    pub fn unpacked_count(&self) -> usize {
        self.pods.values().filter(|pod| pod.is_unpacked()).count()
    }

    /// Returns the number of pods that have succeeded or failed, and are not being deleted.
    pub fn terminated_count(&self) -> usize {
        self.terminated.len()
    }

    /// Returns the pods that [`Self::terminated_count`] counts: evicted first, then oldest first.
    pub fn terminated(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.terminated.iter().filter_map(|(_, key)| self.get(key))
    }

    /// Inserts a pod that was decoded from `json`, and returns the one that it replaces.
    pub(super) fn upsert(&mut self, pod: &Arc<Pod>, json: &[u8]) -> Option<Arc<Pod>> {
        let key = Arc::new(meta::key(&pod.metadata));
        let old = self.remove(&key);
        let class = self.intern(PodClass::from_pod(pod));
        self.by_class.insert(class.clone(), key.clone());
        if !meta::node_name(pod).is_empty() {
            self.by_node
                .insert(meta::node_name(pod).to_owned(), key.clone());
        }
        // The pod stays unpacked for now, because controllers are about to read it.
        let packed = PackedPod::new(pod.clone(), class, Bytes::copy_from_slice(json));
        self.unpacks.add(packed.decoded_bytes());
        self.excess.add(&key.namespace, packed.decoded_bytes());
        if is_terminated(&packed.summary) {
            self.terminated.insert((gc_rank(&packed), key.clone()));
        }
        self.pods.insert(key, packed);
        old
    }

    /// Returns the shared copy of a class. A new class is added to the indexes.
    fn intern(&mut self, class: PodClass) -> Arc<PodClass> {
        if let Some(shared) = self.by_class.stored_key(&class) {
            return shared.clone();
        }
        let class = Arc::new(class);
        if let Some(owner) = &class.controller_uid {
            self.classes_by_owner.insert(owner.clone(), class.clone());
        }
        for (key, value) in class.labels() {
            self.classes_by_label
                .insert(label_hash(&class.namespace, key, value), class.clone());
        }
        class
    }

    /// Removes a pod and returns it.
    pub(super) fn remove(&mut self, key: &ObjectKey) -> Option<Arc<Pod>> {
        let (shared_key, old) = self.pods.remove_entry(key)?;
        self.excess.remove(&key.namespace, old.decoded_bytes());
        let class = &old.summary.class;
        if self.by_class.remove(class, key) {
            if let Some(owner) = &class.controller_uid {
                self.classes_by_owner.remove(owner, class);
            }
            for (key, value) in class.labels() {
                self.classes_by_label
                    .remove(&label_hash(&class.namespace, key, value), class);
            }
        }
        self.by_node.remove(meta::node_name(&old), key);
        let was_listed = self.terminated.remove(&(gc_rank(&old), shared_key));
        check!(
            Invariant::CacheIndexed,
            was_listed == is_terminated(&old.summary),
            "the index of terminated pods was wrong about {key}"
        );
        Some(old.unpack().clone())
    }

    /// Replaces a pod's JSON buffer with `json` if their contents are equal, so that only one copy
    /// stays in memory.
    pub fn share_json(&mut self, key: &ObjectKey, json: crate::SharedJson) {
        if let Some(pod) = self.pods.get_mut(key) {
            pod.share_json(json);
        }
    }

    /// Packs the pods that have not been accessed since the last call.
    pub fn pack_idle(&mut self) {
        self.unpacks.reset();
        self.pods.values_mut().for_each(PackedPod::pack_if_idle);
        if invariant::is_auditing() {
            self.audit();
        }
    }

    /// Compares the indexes with the pods, without unpacking any.
    fn audit(&self) {
        check!(
            Invariant::CacheIndexed,
            self.by_class.pairs().count() == self.pods.len(),
            "a pod is not in exactly one class"
        );
        for (class, key) in self.by_class.pairs() {
            check!(
                Invariant::CacheIndexed,
                self.packed(key)
                    .is_some_and(|pod| pod.summary.class == *class),
                "pod {key} is not of {class:?}"
            );
        }
        for (node, key) in self.by_node.pairs() {
            check!(
                Invariant::CacheIndexed,
                self.pods.contains_key(key),
                "deleted pod {key} is indexed on node {node}"
            );
        }
        let by_owner = self.classes_by_owner.pairs().map(|(_, class)| class);
        let by_label = self.classes_by_label.pairs().map(|(_, class)| class);
        for class in by_owner.chain(by_label) {
            check!(
                Invariant::CacheIndexed,
                self.by_class.count(class) > 0,
                "{class:?} is indexed, but has no pods"
            );
        }
    }

    /// Returns the approximate memory use of the decoded pods.
    pub(super) fn unpacked_bytes(&self) -> usize {
        self.pods.values().map(PackedPod::unpacked_bytes).sum()
    }

    /// Returns whether so many pods were unpacked that [`Self::pack_idle`] should run now.
    pub(super) fn needs_packing(&self) -> bool {
        self.unpacks.is_due(self.pods.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::selector;

    fn labels(bits: u8) -> Labels {
        let present = ["a", "b", "c"]
            .into_iter()
            .enumerate()
            .filter(|(bit, _)| bits >> bit & 1 == 1);
        present
            .map(|(_, key)| (key.to_owned(), (bits >> 3).to_string()))
            .collect()
    }

    proptest! {
        #[test]
        fn indexes_find_the_same_pods_as_a_scan(
            changes in prop::collection::vec((0..2u8, 0..6u8, 0..16u8, 0..3u8, 0..4u8), 0..40),
            wanted in 0..16u8,
        ) {
            let mut pods = Pods::default();
            for (namespace, name, bits, owner, action) in changes {
                let key = ObjectKey::new(format!("ns{namespace}"), format!("p{name}"));
                if action == 0 {
                    pods.remove(&key);
                    continue;
                }
                let owners = [json!({"apiVersion": "v1", "kind": "K", "name": "o", "uid": owner.to_string(), "controller": owner > 0})];
                let json = json!({
                    "metadata": {"namespace": key.namespace, "name": key.name, "labels": labels(bits), "ownerReferences": owners},
                    "status": {"phase": if action == 1 { "Failed" } else { "Running" }},
                })
                .to_string();
                pods.upsert(&meta::decode_for_cache(json.as_bytes()).unwrap(), json.as_bytes());
                pods.pack_idle();
            }
            let wanted = labels(wanted);
            let mut scanned = pods.matching_in("ns0", |_| true);
            scanned.retain(|pod| selector::contains_all(pod.metadata.labels.as_ref(), &wanted));
            prop_assert_eq!(&pods.with_labels("ns0", Some(&wanted), |_| true), &scanned);
            if scanned.iter().any(|pod| meta::controller_of(&pod.metadata).is_none()) {
                prop_assert!(pods.may_have_orphans("ns0", Some(&wanted)));
            }
            let owner = Uid("1".into());
            let owned = pods.matching(|pod| pod.controller_uid.as_ref() == Some(&owner));
            prop_assert!(pods.owned_by(&owner).eq(owned));
            prop_assert_eq!(pods.terminated_count(), pods.matching(is_terminated).count());

            for key in pods.keys().cloned().collect::<Vec<_>>() {
                pods.remove(&key);
            }
            prop_assert!(pods.classes_by_label.is_empty() && pods.classes_by_owner.is_empty());
        }
    }
}
