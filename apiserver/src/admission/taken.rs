//! Looks up in the watch cache which cluster IPs and node ports are taken.

use std::sync::Arc;

use kontiki_registry::admission::allocation::{Allocation, Taken};
use kontiki_registry::admission::cluster_ip::{MANAGED_BY_ALLOCATOR, MANAGED_BY_LABEL};

use crate::error::Result;
use crate::request::pending::PendingObjects;
use crate::storage::Storage;
use crate::storage::cache::index::IndexValue;
use crate::storage::cache::resource::ResourceCache;

/// The caches keep changing while a Service is admitted. That is safe, because every write that
/// allocates something conflicts with this one at the commit.
#[derive(Debug)]
pub(super) struct CachedAllocations {
    services: Arc<ResourceCache>,
    ip_addresses: Arc<ResourceCache>,
    pending: PendingObjects,
}

impl CachedAllocations {
    pub(super) async fn new(storage: &Storage, pending: &PendingObjects) -> Result<Self> {
        let services = storage.ready_cache("", "services").await?;
        let ip_addresses = storage
            .ready_cache("networking.k8s.io", "ipaddresses")
            .await?;
        // An object that cannot be decoded may hold any address.
        services.check_decodable(b"")?;
        ip_addresses.check_decodable(b"")?;
        Ok(Self {
            services,
            ip_addresses,
            pending: pending.clone(),
        })
    }

    fn is_held_by_service(&self, allocation: Allocation) -> bool {
        let value = IndexValue::Allocation(allocation);
        let mut services = self.services.find(value);
        self.pending.apply_to(
            &self.services.resource_type.storage_prefix(None),
            &mut services,
        );
        services
            .iter()
            .any(|service| service.index_values.contains(&value))
    }

    /// The IPAddress of a Service outlives the Service for a moment, so only those of users count.
    fn is_reserved_by_user(&self, allocation: Allocation) -> bool {
        let Allocation::ClusterIp(ip) = allocation else {
            return false;
        };
        let key = self
            .ip_addresses
            .resource_type
            .storage_key("", &ip.to_string());
        let mut addresses = Vec::from_iter(self.ip_addresses.get(key.as_bytes()));
        self.pending.apply_to(&key, &mut addresses);
        addresses.iter().any(|address| {
            address.key == key && address.label(MANAGED_BY_LABEL) != Some(MANAGED_BY_ALLOCATOR)
        })
    }
}

impl Taken for CachedAllocations {
    fn is_taken(&self, allocation: Allocation) -> bool {
        self.is_held_by_service(allocation) || self.is_reserved_by_user(allocation)
    }
}
