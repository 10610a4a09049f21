//! Decides which policies apply to each address on the node. It has no I/O.
//!
//! The servers say which policies select a pod, and the container runtime says which addresses the
//! pod has. Joining the two on the node keeps a pod isolated when it gets a new address while no
//! server is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kontiki_model::feed::topic::{self, pod_key};
use kontiki_model::meta::Labels;
use kontiki_model::proxy::resolved::{IsolatedPod, NodePod};

/// A pod as the node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalPod {
    /// For a static pod, the UID of its mirror pod, if it has one.
    pub(crate) api_uid: Option<String>,
    pub(crate) is_static: bool,
    /// The addresses of its sandbox.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether a container has run in that sandbox.
    pub(crate) has_started: bool,
    /// `None` for a pod that will start no more containers.
    pub(crate) subject: Option<Subject>,
}

/// What policies select a pod by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) namespace: String,
    pub(crate) labels: Labels,
}

/// The rules that a pod needs before it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Clearance {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) is_isolated: bool,
    /// Whether the pod starts without any traffic, because no server sends its rules.
    pub(super) is_closed: bool,
}

/// What the rules must do with the addresses of the node's pods.
#[derive(Debug, Default)]
pub(super) struct Resolved {
    pub(super) isolated: BTreeMap<IpAddr, IsolatedPod>,
    /// The addresses whose policies are known, even if there are none.
    pub(super) known: BTreeSet<IpAddr>,
    /// The addresses of pods whose policies are not known.
    pub(super) closed: BTreeSet<IpAddr>,
    /// The pods, by UID, that these rules cover.
    pub(super) clearances: BTreeMap<String, Clearance>,
}

#[derive(Debug, Default)]
pub(super) struct Pods {
    /// By UID.
    pub(super) local: BTreeMap<String, LocalPod>,
    /// The policies that selected each local pod when that was last known.
    pub(super) selected_by: BTreeMap<String, Vec<String>>,
    /// Whether the server sends [`topic::PODS`]. One of 0.4.0 sends only `by_address`.
    pub(super) has_records: bool,
    records: BTreeMap<String, NodePod>,
    by_address: BTreeMap<IpAddr, IsolatedPod>,
}

impl Pods {
    /// Applies a record of [`topic::PODS`] or [`topic::ISOLATED_PODS`]. `None` deletes it.
    pub(super) fn apply_record(
        &mut self,
        name: &str,
        key: &str,
        value: Option<&[u8]>,
    ) -> anyhow::Result<()> {
        match (name == topic::PODS, value) {
            (true, _) if key == topic::PODS_MARKER => self.has_records = value.is_some(),
            (true, Some(json)) => {
                let record = serde_json::from_slice(json)?;
                self.records.insert(key.to_owned(), record);
            }
            (true, None) => drop(self.records.remove(key)),
            (false, Some(json)) => {
                let record = serde_json::from_slice(json)?;
                self.by_address.insert(key.parse()?, record);
            }
            (false, None) => drop(self.by_address.remove(&key.parse::<IpAddr>()?)),
        }
        Ok(())
    }

    /// Returns the key and the record of a local pod.
    fn record_of(&self, pod: &LocalPod) -> Option<(&String, &NodePod)> {
        let Some(uid) = &pod.api_uid else {
            // An agent that has just started does not know the mirror pods yet.
            let is_own = |record: &NodePod| {
                pod.has_started && record.addresses.iter().any(|a| pod.addresses.contains(a))
            };
            return self.records.iter().find(|(_, record)| is_own(record));
        };
        self.records.get_key_value(&pod_key(uid))
    }

    /// Returns whether another pod has an address of this one, here or in the eyes of the servers.
    /// This pod would then be admitted wherever that one is.
    pub(super) fn is_address_in_use(&self, uid: &str) -> bool {
        let Some(pod) = self.local.get(uid) else {
            return false;
        };
        let overlaps = |addresses: &[IpAddr]| addresses.iter().any(|a| pod.addresses.contains(a));
        let own_key = pod.api_uid.as_deref().map(pod_key);
        let mut local = self.local.iter();
        let mut records = self.records.iter();
        local.any(|(other, local)| other != uid && overlaps(&local.addresses))
            || records.any(|(key, r)| Some(key) != own_key.as_ref() && overlaps(&r.addresses))
    }

    pub(super) fn resolve(&mut self) -> Resolved {
        self.selected_by
            .retain(|uid, _| self.local.contains_key(uid));
        if self.has_records {
            self.resolve_by_pod()
        } else {
            self.resolve_by_address()
        }
    }

    fn resolve_by_pod(&mut self) -> Resolved {
        let mut resolved = Resolved::default();
        let mut unclaimed = BTreeMap::from_iter(&self.records);
        let mut selections = Vec::new();
        for (uid, pod) in &self.local {
            let isolation = match self.record_of(pod) {
                Some((key, record)) => {
                    unclaimed.remove(key);
                    let policies = record.isolation.iter().flat_map(|i| i.policies.clone());
                    selections.push((uid.clone(), Vec::from_iter(policies)));
                    record.isolation.as_ref()
                }
                None if self.selected_by.get(uid).is_some_and(Vec::is_empty) => None,
                // The record has not arrived, or the pod was deleted and still runs.
                None => {
                    resolved.closed.extend(&pod.addresses);
                    // It never arrives for a static pod whose mirror pod is refused.
                    if pod.is_static && self.selected_by.contains_key(uid) {
                        resolved.clear(uid, pod, true).is_closed = true;
                    }
                    continue;
                }
            };
            for address in &pod.addresses {
                resolved.add(*address, isolation);
            }
            resolved.clear(uid, pod, isolation.is_some());
        }
        // The runtime has said nothing about these pods, for example because it is down.
        for record in unclaimed.into_values() {
            for address in &record.addresses {
                if !resolved.known.contains(address) {
                    resolved.add(*address, record.isolation.as_ref());
                }
            }
        }
        self.selected_by.extend(selections);
        resolved
    }

    /// A selected pod is covered only once the server has learned its address.
    fn resolve_by_address(&mut self) -> Resolved {
        let mut resolved = Resolved {
            isolated: self.by_address.clone(),
            ..Resolved::default()
        };
        for (uid, pod) in &self.local {
            let mut records = pod.addresses.iter().map(|a| self.by_address.get(a));
            if let Some(record) = records.clone().flatten().next().filter(|_| pod.has_started) {
                self.selected_by
                    .insert(uid.clone(), record.policies.clone());
            }
            if let Some(policies) = self.selected_by.get(uid)
                && (policies.is_empty()
                    || records.all(|record| record.is_some_and(|r| r.policies == *policies)))
            {
                resolved.clear(uid, pod, !policies.is_empty());
            }
            if pod.has_started || resolved.clearances.contains_key(uid) {
                resolved.known.extend(&pod.addresses);
            } else {
                resolved.closed.extend(&pod.addresses);
            }
        }
        resolved
    }
}

impl Resolved {
    fn add(&mut self, address: IpAddr, isolation: Option<&IsolatedPod>) {
        // One of two sandboxes with the same address has stopped, which the next relist shows.
        if !self.known.insert(address) {
            self.closed.insert(address);
        }
        self.isolated
            .extend(isolation.map(|pod| (address, pod.clone())));
    }

    fn clear(&mut self, uid: &str, pod: &LocalPod, is_isolated: bool) -> &mut Clearance {
        let clearance = Clearance {
            addresses: pod.addresses.clone(),
            is_isolated,
            is_closed: false,
        };
        let entry = self.clearances.entry(uid.to_owned());
        entry.insert_entry(clearance).into_mut()
    }
}
