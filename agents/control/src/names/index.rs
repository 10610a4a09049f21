//! What is known of Services and EndpointSlices. An object that changes costs what it holds, however many others there are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;

use super::endpoint::{Known, Slice};
use crate::meta;

/// The label that names a slice's Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// A Service and its endpoints. Either may be known before the other.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) service: Option<Known>,
    /// By their names.
    pub(super) slices: BTreeMap<String, Slice>,
}

/// The Services of the cluster, as names see them.
#[derive(Debug, Default)]
pub struct Names {
    services: BTreeMap<ObjectKey, Entry>,
    /// The Service of each slice: its label may change.
    slices: BTreeMap<ObjectKey, String>,
    /// Who has an address: a Service itself (the last word is empty), or an endpoint with a chosen name in this slice of it.
    addresses: BTreeSet<(IpAddr, ObjectKey, String)>,
}

impl Names {
    /// A Service is new, or has changed.
    pub fn put_service(&mut self, service: &Service) {
        self.insert_service(meta::key(&service.metadata), Known::of(service));
    }

    pub(super) fn insert_service(&mut self, key: ObjectKey, known: Known) {
        if self.entry(&key).is_some_and(|entry| entry.service.as_ref() == Some(&known)) {
            return;
        }
        self.remove_service(&key);
        self.addresses.extend(known.addresses.iter().map(|address| (*address, key.clone(), String::new())));
        self.services.entry(key).or_default().service = Some(known);
    }

    /// A Service is gone.
    pub fn remove_service(&mut self, key: &ObjectKey) {
        let Some(entry) = self.services.get_mut(key) else { return };
        for address in entry.service.take().into_iter().flat_map(|known| known.addresses) {
            self.addresses.remove(&(address, key.clone(), String::new()));
        }
        if entry.slices.is_empty() {
            self.services.remove(key);
        }
    }

    /// These are all Services that there are: others are forgotten.
    pub fn keep_services(&mut self, all: &BTreeSet<ObjectKey>) {
        let gone: Vec<ObjectKey> = self.services.keys().filter(|key| !all.contains(key)).cloned().collect();
        gone.iter().for_each(|key| self.remove_service(key));
    }

    /// A slice is new, or has changed.
    pub fn put_slice(&mut self, slice: &EndpointSlice) {
        let key = meta::key(&slice.metadata);
        kontiki_base::mutant!(
            "M82",
            if self.slices.contains_key(&key) {
                return;
            }
        );
        self.remove_slice(&key);
        // One that belongs to no Service gives nobody a name.
        let Some(service) = meta::label(&slice.metadata, SERVICE_NAME).filter(|name| !name.is_empty()) else { return };
        self.insert_slice(key, service, Slice::of(slice));
    }

    /// One that is not there.
    pub(super) fn insert_slice(&mut self, key: ObjectKey, service: &str, known: Slice) {
        let owner = ObjectKey::new(key.namespace.as_str(), service);
        let named = known.endpoints(true).filter(|endpoint| endpoint.named);
        self.addresses.extend(named.map(|endpoint| (endpoint.address, owner.clone(), key.name.clone())));
        self.services.entry(owner).or_default().slices.insert(key.name.clone(), known);
        self.slices.insert(key, service.to_owned());
    }

    /// A slice is gone.
    pub fn remove_slice(&mut self, key: &ObjectKey) {
        let Some(service) = self.slices.remove(key) else { return };
        let owner = ObjectKey::new(key.namespace.as_str(), service);
        let Some(entry) = self.services.get_mut(&owner) else { return };
        if let Some(known) = entry.slices.remove(&key.name) {
            for endpoint in known.endpoints(true).filter(|endpoint| endpoint.named) {
                self.addresses.remove(&(endpoint.address, owner.clone(), key.name.clone()));
            }
        }
        if entry.service.is_none() && entry.slices.is_empty() {
            self.services.remove(&owner);
        }
    }

    /// These are all slices that there are: others are forgotten.
    pub fn keep_slices(&mut self, all: &BTreeSet<ObjectKey>) {
        let gone: Vec<ObjectKey> = self.slices.keys().filter(|key| !all.contains(key)).cloned().collect();
        gone.iter().for_each(|key| self.remove_slice(key));
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&ObjectKey, &Entry)> {
        self.services.iter()
    }

    pub(super) fn entry(&self, key: &ObjectKey) -> Option<&Entry> {
        self.services.get(key)
    }

    /// Whether any Service is there.
    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        let mut there = self.services.range(ObjectKey::new(namespace, "")..).take_while(|(key, _)| key.namespace == namespace);
        there.any(|(_, entry)| entry.service.is_some())
    }

    /// Services with this address, and the slices in which it has a chosen name.
    pub(super) fn owners(&self, address: IpAddr) -> impl Iterator<Item = (&ObjectKey, &str)> {
        let first = (address, ObjectKey::default(), String::new());
        self.addresses.range(first..).take_while(move |(ip, ..)| *ip == address).map(|(_, key, slice)| (key, slice.as_str()))
    }
}
