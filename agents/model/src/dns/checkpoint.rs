//! Serializes the DNS index, so that an agent can answer queries when it starts while no API server
//! is reachable.

use kontiki_base::object::ObjectKey;
use serde::{Deserialize, Serialize};

use super::endpoint::{ServiceInfo, SliceInfo};
use super::index::DnsIndex;

/// The stored form: Services as `(namespace, name, info)` and slices as
/// `(namespace, name, Service name, info)`.
#[derive(Default, Deserialize, Serialize)]
struct Checkpoint {
    services: Vec<(String, String, ServiceInfo)>,
    slices: Vec<(String, String, String, SliceInfo)>,
}

impl DnsIndex {
    /// Serializes the whole index as JSON.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut checkpoint = Checkpoint::default();
        for (key, entry) in self.entries() {
            let namespace = &key.namespace;
            let name = &key.name;
            checkpoint.services.extend(
                entry
                    .service
                    .iter()
                    .map(|info| (namespace.clone(), name.clone(), info.clone())),
            );
            checkpoint
                .slices
                .extend(entry.slices.iter().map(|(slice_name, slice)| {
                    (
                        namespace.clone(),
                        slice_name.clone(),
                        name.clone(),
                        slice.clone(),
                    )
                }));
        }
        serde_json::to_vec(&checkpoint).unwrap_or_default()
    }

    /// Restores an index from [`Self::to_bytes`]. Returns `None` if the data is invalid or in
    /// another version's format.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let checkpoint: Checkpoint = serde_json::from_slice(bytes).ok()?;
        let mut index = Self::default();
        for (namespace, name, info) in checkpoint.services {
            index.insert_service(ObjectKey::new(namespace, name), info);
        }
        for (namespace, name, service, slice) in checkpoint.slices {
            index.insert_slice(ObjectKey::new(namespace, name), &service, slice);
        }
        Some(index)
    }
}
