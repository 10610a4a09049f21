//! The address sets that the NetworkPolicies of subscribed nodes refer to. A set exists only while
//! a node needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::check;
use kontiki_base::invariant::Invariant;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::pod::{Addresses, PodClass};
use super::pod_index::{PodIndex, PodSelector, TermIndex, selector_terms};
use super::topic::{ADDRESS_SET_PREFIX, Chunk, TopicChange, record_hash, to_json};
use crate::meta::Labels;
use crate::proxy::Protocol;
use crate::proxy::resolved::NamedPort;

/// An address, and in a set of named ports also the port's number.
type Member = (IpAddr, Option<u16>);

/// Determines the members of an address set.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct SetSpec {
    pub(super) selector: PodSelector,
    /// If set, the members are the selected pods' ports with this protocol and name.
    pub(super) port: Option<(Protocol, String)>,
}

impl SetSpec {
    /// Returns the set's topic, which is the same for all policies that have the same peer.
    pub(super) fn topic(&self) -> String {
        let digest = Sha256::digest(to_json(self));
        let id = u128::from_be_bytes(std::array::from_fn(|i| digest[i]));
        format!("{ADDRESS_SET_PREFIX}{id:032x}")
    }

    fn members(&self, class: &PodClass, addresses: Addresses) -> Vec<Member> {
        let Some((protocol, name)) = &self.port else {
            return addresses.iter().map(|address| (address, None)).collect();
        };
        let ports = class.ports.iter();
        ports
            .filter(|port| port.protocol == *protocol && port.name == *name)
            .flat_map(|port| addresses.iter().map(|address| (address, Some(port.number))))
            .collect()
    }

    fn record(&self, (address, number): Member) -> (String, Bytes) {
        match self.port.clone().zip(number) {
            None => (address.to_string(), Bytes::new()),
            Some(((protocol, name), number)) => {
                let port = NamedPort {
                    protocol,
                    name,
                    number,
                };
                (SocketAddr::new(address, number).to_string(), to_json(&port))
            }
        }
    }
}

struct AddressSet<C> {
    spec: SetSpec,
    /// The number of pods for each member, as of the last flush. A reused address can briefly
    /// belong to two pods.
    members: BTreeMap<Member, u32>,
    checksum: u64,
    /// The amounts by which the numbers in `members` have changed since.
    staged: BTreeMap<Member, i64>,
    /// The encoded `members`, if a node has needed them since they last changed.
    snapshot: Option<C>,
    subscribers: BTreeSet<Arc<str>>,
}

impl<C> AddressSet<C> {
    fn new(spec: &SetSpec, pods: &PodIndex) -> Self {
        let mut set = Self {
            spec: spec.clone(),
            members: BTreeMap::new(),
            checksum: 0,
            staged: BTreeMap::new(),
            snapshot: None,
            subscribers: BTreeSet::new(),
        };
        for group in pods.select(&spec.selector) {
            for (addresses, count) in group.addresses() {
                set.stage(&group.class, addresses, count.into());
            }
        }
        set.flush();
        set
    }

    fn stage(&mut self, class: &PodClass, addresses: Addresses, amount: i64) {
        for member in self.spec.members(class, addresses) {
            *self.staged.entry(member).or_default() += amount;
        }
    }

    /// Applies the staged changes, and returns the records that they add or delete.
    fn flush(&mut self) -> Vec<(String, Option<Bytes>)> {
        let mut records = Vec::new();
        for (member, amount) in std::mem::take(&mut self.staged) {
            let old = self.members.remove(&member).unwrap_or(0);
            check!(
                Invariant::FeedAccounting,
                i64::from(old) + amount >= 0,
                "the {old} pods at {member:?} change by {amount}"
            );
            let new = u32::try_from(i64::from(old) + amount).unwrap_or(0);
            if new > 0 {
                self.members.insert(member, new);
            }
            if (old > 0) != (new > 0) {
                let (key, value) = self.spec.record(member);
                self.checksum ^= record_hash(&key, &value);
                self.snapshot = None;
                records.push((key, (new > 0).then_some(value)));
            }
        }
        records
    }
}

pub(super) struct AddressSets<C> {
    by_topic: BTreeMap<Arc<str>, AddressSet<C>>,
    by_term: TermIndex<Arc<str>>,
    /// The sets that have staged changes.
    changed: BTreeSet<Arc<str>>,
}

impl<C: Chunk> AddressSets<C> {
    pub(super) fn new() -> Self {
        Self {
            by_topic: BTreeMap::new(),
            by_term: TermIndex::default(),
            changed: BTreeSet::new(),
        }
    }

    pub(super) fn has_staged_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Subscribes a node whose copy of the set has the given checksum. Returns the chunk that
    /// replaces the copy if it differs.
    pub(super) fn subscribe(
        &mut self,
        node: &Arc<str>,
        (topic, spec): (&Arc<str>, &SetSpec),
        checksum: u64,
        pods: &PodIndex,
    ) -> Option<C> {
        let set = self.by_topic.entry(topic.clone()).or_insert_with(|| {
            self.by_term.insert(spec.selector.term(), topic.clone());
            AddressSet::new(spec, pods)
        });
        set.subscribers.insert(node.clone());
        let encode = || {
            let records = set.members.keys().map(|member| spec.record(*member));
            C::encode(vec![TopicChange::replace(topic, records)])
        };
        (set.checksum != checksum).then(|| set.snapshot.get_or_insert_with(encode).clone())
    }

    pub(super) fn unsubscribe(&mut self, node: &str, topic: &Arc<str>) {
        if let Some(set) = self.by_topic.get_mut(topic)
            && set.subscribers.remove(node)
            && set.subscribers.is_empty()
        {
            self.by_term.remove(set.spec.selector.term(), topic.clone());
            self.by_topic.remove(topic);
            self.changed.remove(topic);
        }
    }

    /// Adds `amount` pods to the sets that select them. A negative amount removes pods.
    pub(super) fn stage(
        &mut self,
        (class, addresses): (&PodClass, Addresses),
        namespace_labels: Option<&Labels>,
        amount: i64,
    ) {
        if self.by_topic.is_empty() || addresses == Addresses::default() {
            return;
        }
        let terms: BTreeSet<u64> = selector_terms(class).collect();
        for topic in terms.into_iter().flat_map(|term| self.by_term.get(term)) {
            if let Some(set) = self.by_topic.get_mut(topic)
                && set.spec.selector.matches(class, namespace_labels)
            {
                set.stage(class, addresses, amount);
                self.changed.insert(topic.clone());
            }
        }
    }

    /// Applies the staged changes, and appends them to the updates of the subscribed nodes.
    pub(super) fn flush(&mut self, updates: &mut BTreeMap<Arc<str>, Vec<C>>) {
        for topic in std::mem::take(&mut self.changed) {
            let Some(set) = self.by_topic.get_mut(&topic) else {
                continue;
            };
            let records = set.flush();
            if records.is_empty() {
                continue;
            }
            let chunk = C::encode(vec![TopicChange {
                topic: topic.to_string(),
                reset: false,
                records,
            }]);
            for node in &set.subscribers {
                updates.entry(node.clone()).or_default().push(chunk.clone());
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_topic.is_empty() && self.changed.is_empty()
    }
}
