//! Turns changes of API objects into updates for the subscribed nodes.
//!
//! An update is a list of chunks that a node applies at once. Changes to topics that nodes share
//! are staged until [`Publisher::flush`], so that they are coalesced and encoded once. A node's own
//! topics are small: the publisher keeps only their checksums, and [`Publisher::update_node`]
//! computes and resends a whole topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kontiki_base::Revision;
use kontiki_base::object::ObjectKey;

use super::address_sets::{AddressSets, SetSpec};
use super::bucket::Bucket;
use super::pod::{PodClass, PodInfo};
use super::pod_index::{PodGroup, PodIndex, TermIndex, selector_terms};
use super::policy::ParsedPolicy;
use super::topic::{self, BUCKETS, Chunk, SHARED_KINDS, TopicChange, record_hash};
use super::trim;
use crate::Kind;
use crate::cluster_state::Delta;
use crate::proxy::resolved::{IsolatedPod, NodePod};

/// The kinds whose objects the publisher needs.
pub const OBSERVED_KINDS: [Kind; 6] = [
    Kind::Service,
    Kind::EndpointSlice,
    Kind::Node,
    Kind::NetworkPolicy,
    Kind::Namespace,
    Kind::Pod,
];

const NODE_TOPICS: [&str; 4] = [
    topic::NETWORK_POLICIES,
    topic::ISOLATED_PODS,
    topic::VERSIONS,
    topic::PODS,
];

/// Returns the `resourceVersion` of a ConfigMap or Secret, if it is known.
pub type VersionLookup<'a> = &'a dyn Fn(Kind, &ObjectKey) -> Option<Revision>;

type Records = BTreeMap<String, Bytes>;

/// Returns the position of a bucket among those of all shared kinds.
fn bucket_position(kind: Kind, bucket: usize) -> Option<usize> {
    Some(SHARED_KINDS.iter().position(|k| *k == kind)? * BUCKETS + bucket)
}

/// The checksums of the topics that a subscribing node already has. They are stored compactly,
/// because thousands of nodes can be waiting to subscribe.
#[derive(Debug)]
pub struct Checksums {
    buckets: Vec<u64>,
    others: BTreeMap<String, u64>,
}

impl FromIterator<(String, u64)> for Checksums {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(topics: I) -> Self {
        let mut buckets = vec![0; SHARED_KINDS.len() * BUCKETS];
        let mut others = BTreeMap::new();
        for (name, checksum) in topics {
            match topic::parse_bucket_topic(&name).and_then(|(kind, n)| bucket_position(kind, n)) {
                Some(position) => buckets[position] = checksum,
                None => drop(others.insert(name, checksum)),
            }
        }
        Self { buckets, others }
    }
}

/// What has been sent to a node.
struct Subscriber {
    /// The checksums of [`NODE_TOPICS`].
    checksums: [u64; NODE_TOPICS.len()],
    /// Whether the node has asked for [`topic::PODS`].
    wants_pods: bool,
    sets: Vec<Arc<str>>,
}

/// The NetworkPolicies by `namespace/name`.
#[derive(Default)]
struct PolicyIndex {
    by_key: BTreeMap<String, ParsedPolicy>,
    by_term: TermIndex<String>,
}

impl PolicyIndex {
    fn selecting(&self, class: &PodClass) -> impl Iterator<Item = (&String, &ParsedPolicy)> {
        selector_terms(class)
            .flat_map(move |term| self.by_term.get(term))
            .filter_map(move |key| self.by_key.get_key_value(key))
            .filter(move |(_, policy)| policy.subject.matches(class, None))
    }
}

#[derive(Default)]
struct Subscribers {
    by_node: BTreeMap<Arc<str>, Subscriber>,
    /// The subscribed nodes whose own topics may have changed.
    outdated: BTreeSet<Arc<str>>,
}

impl Subscribers {
    fn mark_outdated(&mut self, node: &str) {
        if let Some((node, _)) = self.by_node.get_key_value(node) {
            self.outdated.insert(node.clone());
        }
    }

    fn mark_nodes_of<'a>(&mut self, groups: impl Iterator<Item = &'a PodGroup>) {
        let nodes = groups.flat_map(PodGroup::nodes);
        nodes.for_each(|node| self.mark_outdated(node));
    }
}

/// The sending side of the node feed. Updates must be delivered in the order in which its methods
/// return them.
pub struct Publisher<C> {
    buckets: Vec<Bucket<C>>,
    has_staged_objects: bool,
    pods: PodIndex,
    policies: PolicyIndex,
    sets: AddressSets<C>,
    subscribers: Subscribers,
}

impl<C: Chunk> Default for Publisher<C> {
    fn default() -> Self {
        let topics = |kind| (0..BUCKETS).map(move |bucket| topic::bucket_topic(kind, bucket));
        let topics = SHARED_KINDS.into_iter().flat_map(topics);
        Self {
            buckets: topics.map(Bucket::new).collect(),
            has_staged_objects: false,
            pods: PodIndex::default(),
            policies: PolicyIndex::default(),
            sets: AddressSets::new(),
            subscribers: Subscribers::default(),
        }
    }
}

/// Changes of API objects. `None` means that the object was deleted.
impl<C: Chunk> Publisher<C> {
    /// Applies a change that an informer has observed.
    pub fn observe(&mut self, key: &ObjectKey, delta: &Delta) {
        match delta {
            Delta::Service(pair) => self.update_service(key, pair.new.as_deref()),
            Delta::EndpointSlice(pair) => self.update_slice(key, pair.new.as_deref()),
            Delta::Node(pair) => self.update_peer(key, pair.new.as_deref()),
            Delta::NetworkPolicy(pair) => self.update_policy(key, pair.new.as_deref()),
            Delta::Namespace(pair) => self.update_namespace(&key.name, pair.new.as_deref()),
            Delta::Pod(pair) => {
                let old = pair.old.as_deref().and_then(PodInfo::from_pod);
                let new = pair.new.as_deref().and_then(PodInfo::from_pod);
                self.update_pod(old.as_ref(), new.as_ref());
            }
            _ => {}
        }
    }

    pub fn update_service(&mut self, key: &ObjectKey, service: Option<&Service>) {
        self.stage(Kind::Service, key, service.map(trim::service));
    }

    pub fn update_slice(&mut self, key: &ObjectKey, slice: Option<&EndpointSlice>) {
        self.stage(Kind::EndpointSlice, key, slice.map(trim::endpoint_slice));
    }

    /// Updates the record that all nodes have of a Node.
    pub fn update_peer(&mut self, key: &ObjectKey, node: Option<&Node>) {
        self.stage(Kind::Node, key, node.map(trim::node));
    }

    fn stage(&mut self, kind: Kind, key: &ObjectKey, value: Option<Bytes>) {
        let key = key.to_string();
        if let Some(position) = bucket_position(kind, topic::bucket_of(&key)) {
            self.has_staged_objects |= self.buckets[position].stage(key, value);
        }
    }

    pub fn update_policy(&mut self, key: &ObjectKey, policy: Option<&NetworkPolicy>) {
        let new = policy.map(|policy| ParsedPolicy::new(&key.namespace, policy));
        let key = key.to_string();
        if self.policies.by_key.get(&key) == new.as_ref() {
            return;
        }
        if let Some(old) = self.policies.by_key.remove(&key) {
            self.subscribers
                .mark_nodes_of(self.pods.select(&old.subject));
            self.policies
                .by_term
                .remove(old.subject.term(), key.clone());
        }
        if let Some(new) = new {
            self.subscribers
                .mark_nodes_of(self.pods.select(&new.subject));
            self.policies
                .by_term
                .insert(new.subject.term(), key.clone());
            self.policies.by_key.insert(key, new);
        }
    }

    pub fn update_namespace(&mut self, name: &str, namespace: Option<&Namespace>) {
        let new = namespace.map(|n| n.metadata.labels.clone().unwrap_or_default());
        let old = self.pods.namespace_labels(name);
        if old == new.as_ref() {
            return;
        }
        for group in self.pods.in_namespace(name) {
            for (addresses, count) in group.addresses() {
                let pod = (&*group.class, addresses);
                self.sets.stage(pod, old, -i64::from(count));
                self.sets.stage(pod, new.as_ref(), count.into());
            }
        }
        self.pods.set_namespace(name, new);
    }

    /// `old` must be the `new` of the previous call for the same pod.
    pub fn update_pod(&mut self, old: Option<&PodInfo>, new: Option<&PodInfo>) {
        if old == new {
            return;
        }
        // Inserting first keeps the class of a pod that only changes its address.
        new.into_iter().for_each(|pod| self.pods.insert(pod));
        old.into_iter().for_each(|pod| self.pods.remove(pod));
        let old_mounts = old.map(|pod| (&pod.node, &pod.class.mounts));
        let mounts_changed = old_mounts != new.map(|pod| (&pod.node, &pod.class.mounts));
        for (pod, amount) in [(old, -1), (new, 1)] {
            let Some(pod) = pod else { continue };
            let labels = self.pods.namespace_labels(&pod.class.namespace);
            self.sets.stage((&pod.class, pod.addresses), labels, amount);
            let subscriber = self.subscribers.by_node.get(pod.node.as_str());
            if mounts_changed
                || subscriber.is_some_and(|subscriber| subscriber.wants_pods)
                || self.policies.selecting(&pod.class).next().is_some()
            {
                self.subscribers.mark_outdated(&pod.node);
            }
        }
    }

    /// Reports that the version of a ConfigMap or Secret has changed.
    pub fn invalidate_version(&mut self, kind: Kind, key: &ObjectKey) {
        self.subscribers
            .mark_nodes_of(self.pods.mounting(kind, key));
    }

    /// Reports that all versions have become known or unknown.
    pub fn invalidate_all_versions(&mut self) {
        self.subscribers.outdated = self.subscribers.by_node.keys().cloned().collect();
    }
}

/// Updates for nodes.
impl<C: Chunk> Publisher<C> {
    /// Returns whether [`Self::flush`] has work to do.
    pub fn has_staged_changes(&self) -> bool {
        self.has_staged_objects || self.sets.has_staged_changes()
    }

    /// Returns what [`super::Replica::services_checksum`] will be after the next flush.
    pub fn services_checksum(&self) -> u64 {
        (0..BUCKETS)
            .filter_map(|bucket| bucket_position(Kind::Service, bucket))
            .fold(0, |sum, n| sum ^ self.buckets[n].staged_checksum())
    }

    /// Applies the staged changes, and returns the update for each node that they concern.
    pub fn flush(&mut self) -> BTreeMap<Arc<str>, Vec<C>> {
        let mut updates = BTreeMap::new();
        if std::mem::take(&mut self.has_staged_objects) {
            let changes: Vec<_> = self.buckets.iter_mut().filter_map(Bucket::flush).collect();
            if !changes.is_empty() && !self.subscribers.by_node.is_empty() {
                let chunk = C::encode(changes);
                let nodes = self.subscribers.by_node.keys().cloned();
                updates = nodes.map(|node| (node, vec![chunk.clone()])).collect();
            }
        }
        self.sets.flush(&mut updates);
        updates
    }

    pub fn has_outdated_nodes(&self) -> bool {
        !self.subscribers.outdated.is_empty()
    }

    /// Returns the nodes for which [`Self::update_node`] must be called.
    pub fn take_outdated_nodes(&mut self) -> BTreeSet<Arc<str>> {
        std::mem::take(&mut self.subscribers.outdated)
    }

    /// Subscribes a node, in place of any earlier subscription. Returns the update that brings the
    /// topics that it has to the state of the last flush.
    pub fn subscribe(
        &mut self,
        node: &Arc<str>,
        mut known: Checksums,
        versions: VersionLookup<'_>,
    ) -> Vec<C> {
        self.unsubscribe(node);
        let buckets = self.buckets.iter_mut().zip(known.buckets);
        let mut chunks: Vec<C> = buckets
            .filter(|(bucket, checksum)| bucket.checksum() != *checksum)
            .map(|(bucket, _)| bucket.snapshot())
            .collect();
        let subscriber = Subscriber {
            wants_pods: known.others.contains_key(topic::PODS),
            checksums: NODE_TOPICS.map(|name| known.others.remove(name).unwrap_or(0)),
            sets: Vec::new(),
        };
        self.subscribers.by_node.insert(node.clone(), subscriber);
        chunks.extend(self.sync_node(node, known.others, versions));
        chunks
    }

    pub fn unsubscribe(&mut self, node: &str) {
        self.subscribers.outdated.remove(node);
        if let Some(subscriber) = self.subscribers.by_node.remove(node) {
            let topics = subscriber.sets.iter();
            topics.for_each(|topic| self.sets.unsubscribe(node, topic));
        }
    }

    /// Returns the update to a node's own topics and to its choice of address sets. It is empty if
    /// nothing has changed.
    pub fn update_node(&mut self, node: &Arc<str>, versions: VersionLookup<'_>) -> Vec<C> {
        self.sync_node(node, BTreeMap::new(), versions)
    }

    /// `unsubscribed` has the checksums of the topics that the node has from an earlier stream.
    fn sync_node(
        &mut self,
        node: &Arc<str>,
        mut unsubscribed: BTreeMap<String, u64>,
        versions: VersionLookup<'_>,
    ) -> Vec<C> {
        let Some(subscriber) = self.subscribers.by_node.get_mut(node) else {
            return Vec::new();
        };
        let view = NodeView::new(
            node,
            subscriber.wants_pods,
            &self.pods,
            &self.policies,
            versions,
        );
        let mut chunks = Vec::new();
        let mut changes = Vec::new();
        for (topic, spec) in &view.sets {
            if subscriber.sets.binary_search(topic).is_err() {
                let checksum = unsubscribed.remove(topic.as_ref()).unwrap_or(0);
                chunks.extend(
                    self.sets
                        .subscribe(node, (topic, spec), checksum, &self.pods),
                );
            }
        }
        let needed = view.sets.keys().cloned().collect();
        for topic in std::mem::replace(&mut subscriber.sets, needed) {
            if !view.sets.contains_key(&topic) {
                self.sets.unsubscribe(node, &topic);
                changes.push(TopicChange::replace(&topic, []));
            }
        }
        changes.extend(
            unsubscribed
                .keys()
                .map(|name| TopicChange::replace(name, [])),
        );
        let topics = NODE_TOPICS.into_iter().zip(view.records);
        for ((name, records), sent) in topics.zip(&mut subscriber.checksums) {
            let hashes = records.iter().map(|(key, value)| record_hash(key, value));
            let checksum = hashes.fold(0, |sum, hash| sum ^ hash);
            if std::mem::replace(sent, checksum) != checksum {
                changes.push(TopicChange::replace(name, records));
            }
        }
        chunks.extend((!changes.is_empty()).then(|| C::encode(changes)));
        chunks
    }

    /// Returns whether no memory is held for pods or address sets.
    #[cfg(test)]
    pub(super) fn has_no_pods_or_sets(&self) -> bool {
        self.pods.has_no_pods() && self.sets.is_empty()
    }
}

/// What a node needs because of its pods.
struct NodeView<'a> {
    /// The records of [`NODE_TOPICS`].
    records: [Records; NODE_TOPICS.len()],
    sets: BTreeMap<Arc<str>, &'a SetSpec>,
}

impl<'a> NodeView<'a> {
    fn new(
        node: &Arc<str>,
        wants_pods: bool,
        pods: &PodIndex,
        policies: &'a PolicyIndex,
        versions: VersionLookup<'_>,
    ) -> Self {
        let mut policy_records = Records::new();
        let mut version_records = Records::new();
        let mut isolated: BTreeMap<String, IsolatedPod> = BTreeMap::new();
        let marker = wants_pods.then(|| (topic::PODS_MARKER.to_owned(), Bytes::new()));
        let mut pod_records = Records::from_iter(marker);
        let mut sets = BTreeMap::new();
        for group in pods.on_node(node) {
            let class = &group.class;
            for (kind, name) in &class.mounts {
                let key = ObjectKey::new(class.namespace.as_str(), name.as_str());
                if let Some(version) = versions(*kind, &key) {
                    let value = version.get().to_string().into();
                    version_records.insert(topic::version_key(*kind, &key), value);
                }
            }
            // A policy is sent before its pod has an address, so that its rules are ready by then.
            let mut selecting = BTreeSet::new();
            for (key, policy) in policies.selecting(class) {
                selecting.insert(key);
                policy_records.insert(key.clone(), policy.record.clone());
                sets.extend(policy.sets.iter().map(|(name, spec)| (name.clone(), spec)));
                for address in group.pods_on(node).flat_map(|(_, both)| both.iter()) {
                    let pod = isolated.entry(address.to_string()).or_default();
                    pod.policies.push(key.clone());
                    pod.ports.extend(class.ports.iter().cloned());
                }
            }
            for (id, addresses) in group.pods_on(node).filter(|_| wants_pods) {
                let pod = NodePod {
                    addresses: addresses.iter().collect(),
                    isolation: (!selecting.is_empty()).then(|| IsolatedPod {
                        policies: selecting.iter().copied().cloned().collect(),
                        ports: class.ports.clone(),
                    }),
                };
                pod_records.insert(topic::format_pod_id(id), topic::to_json(&pod));
            }
        }
        // All servers must produce the same bytes, in whichever order they observed the pods.
        let isolated_records = isolated.into_iter().map(|(address, mut pod)| {
            pod.policies.sort();
            pod.policies.dedup();
            pod.ports.sort();
            pod.ports.dedup();
            (address, topic::to_json(&pod))
        });
        Self {
            records: [
                policy_records,
                isolated_records.collect(),
                version_records,
                pod_records,
            ],
            sets,
        }
    }
}
