//! The index of Services and EndpointSlices from which DNS queries are answered.
//!
//! The cost of an update depends on the size of the changed object, not on the number of objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;

use super::endpoint::{ServiceInfo, SliceInfo};
use crate::meta;

/// The label that names a slice's Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// A Service and its EndpointSlices, which can be observed in either order.
#[derive(Debug, Default)]
pub(super) struct ServiceEntry {
    pub(super) service: Option<ServiceInfo>,
    /// By slice name.
    pub(super) slices: BTreeMap<String, SliceInfo>,
}

/// The cluster's Services and endpoints, indexed for DNS lookups.
#[derive(Debug, Default)]
pub struct DnsIndex {
    services: BTreeMap<ObjectKey, ServiceEntry>,
    /// The Service name of each slice. It is stored because the slice's label can change.
    service_by_slice: BTreeMap<ObjectKey, String>,
    /// `(address, (Service, slice name))` for PTR lookups. The slice name is empty for a cluster
    /// IP. The endpoints of a slice share the names, because every node indexes all endpoints.
    reverse_index: BTreeSet<(IpAddr, Arc<(ObjectKey, String)>)>,
}

impl DnsIndex {
    /// Adds or updates a Service.
    pub fn upsert_service(&mut self, service: &Service) {
        self.insert_service(
            meta::key(&service.metadata),
            ServiceInfo::from_service(service),
        );
    }

    pub(super) fn insert_service(&mut self, key: ObjectKey, info: ServiceInfo) {
        if self
            .entry(&key)
            .is_some_and(|entry| entry.service.as_ref() == Some(&info))
        {
            return;
        }
        self.remove_service(&key);
        self.reverse_index.extend(
            info.addresses
                .iter()
                .map(|address| (*address, Arc::new((key.clone(), String::new())))),
        );
        self.services.entry(key).or_default().service = Some(info);
    }

    pub fn remove_service(&mut self, key: &ObjectKey) {
        let Some(entry) = self.services.get_mut(key) else {
            return;
        };
        for address in entry
            .service
            .take()
            .into_iter()
            .flat_map(|info| info.addresses)
        {
            self.reverse_index
                .remove(&(address, Arc::new((key.clone(), String::new()))));
        }
        if entry.slices.is_empty() {
            self.services.remove(key);
        }
    }

    /// Removes every Service that is not in `keys`.
    pub fn retain_services(&mut self, keys: &BTreeSet<ObjectKey>) {
        let stale: Vec<ObjectKey> = self
            .services
            .keys()
            .filter(|key| !keys.contains(key))
            .cloned()
            .collect();
        stale.iter().for_each(|key| self.remove_service(key));
    }

    /// Adds or updates an EndpointSlice.
    pub fn upsert_slice(&mut self, slice: &EndpointSlice) {
        let key = meta::key(&slice.metadata);
        // Mutant M82: updates of a known slice are ignored, so DNS keeps serving its first version.
        kontiki_base::mutant!(
            "M82",
            if self.service_by_slice.contains_key(&key) {
                return;
            }
        );
        self.remove_slice(&key);
        // A slice that belongs to no Service produces no records.
        let Some(service) =
            meta::label(&slice.metadata, SERVICE_NAME_LABEL).filter(|name| !name.is_empty())
        else {
            return;
        };
        self.insert_slice(key, service, SliceInfo::from_slice(slice));
    }

    /// Inserts a slice, which must not be in the index yet.
    pub(super) fn insert_slice(&mut self, key: ObjectKey, service: &str, info: SliceInfo) {
        let owner = ObjectKey::new(key.namespace.as_str(), service);
        let source = Arc::new((owner.clone(), key.name.clone()));
        for endpoint in info.endpoints(true) {
            self.reverse_index
                .insert((endpoint.address, Arc::clone(&source)));
        }
        self.services
            .entry(owner)
            .or_default()
            .slices
            .insert(key.name.clone(), info);
        self.service_by_slice.insert(key, service.to_owned());
    }

    pub fn remove_slice(&mut self, key: &ObjectKey) {
        let Some(service) = self.service_by_slice.remove(key) else {
            return;
        };
        let owner = ObjectKey::new(key.namespace.as_str(), service);
        let Some(entry) = self.services.get_mut(&owner) else {
            return;
        };
        if let Some(info) = entry.slices.remove(&key.name) {
            let source = Arc::new((owner.clone(), key.name.clone()));
            for endpoint in info.endpoints(true) {
                self.reverse_index
                    .remove(&(endpoint.address, Arc::clone(&source)));
            }
        }
        if entry.service.is_none() && entry.slices.is_empty() {
            self.services.remove(&owner);
        }
    }

    /// Removes every slice that is not in `keys`.
    pub fn retain_slices(&mut self, keys: &BTreeSet<ObjectKey>) {
        let stale: Vec<ObjectKey> = self
            .service_by_slice
            .keys()
            .filter(|key| !keys.contains(key))
            .cloned()
            .collect();
        stale.iter().for_each(|key| self.remove_slice(key));
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&ObjectKey, &ServiceEntry)> {
        self.services.iter()
    }

    pub(super) fn entry(&self, key: &ObjectKey) -> Option<&ServiceEntry> {
        self.services.get(key)
    }

    /// Returns whether the namespace has any Service.
    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        let mut in_namespace = self
            .services
            .range(ObjectKey::new(namespace, "")..)
            .take_while(|(key, _)| key.namespace == namespace);
        in_namespace.any(|(_, entry)| entry.service.is_some())
    }

    /// Returns the Services that use this address, each with the slice that lists it (empty for a
    /// cluster IP).
    pub(super) fn address_owners(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (&ObjectKey, &str)> {
        let first = (address, Arc::default());
        self.reverse_index
            .range(first..)
            .take_while(move |(ip, ..)| *ip == address)
            .map(|(_, source)| (&source.0, source.1.as_str()))
    }
}
