//! A CRD's conversion webhook settings, and a bounded cache of the objects that it has converted.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::{Revision, limits};
use kontiki_registry::dynamic_admission::client_config::{ClientConfig, ClientConfigError};
use kontiki_registry::dynamic_admission::conversion;
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::Value;
use parking_lot::Mutex;

use crate::storage::cache::change::CachedObject;

/// The conversion webhook of a CRD, with a cache of its results.
#[derive(Debug)]
pub(crate) struct ConversionWebhook {
    spec: Value,
    pub(crate) endpoint: std::result::Result<ClientConfig, ClientConfigError>,
    pub(crate) review_version: Option<&'static str>,
    /// The resource type of the storage version.
    pub(crate) storage_type: Arc<ResourceType>,
    /// Many manifests name a webhook that does not exist for a CRD that has nothing to convert.
    pub(crate) has_several_versions: bool,
    cache: Mutex<ConversionCache>,
}

impl ConversionWebhook {
    /// Returns the CRD's conversion webhook, or `None` if its versions differ only in `apiVersion`.
    /// Reuses `previous`, with its cache, if the configuration is unchanged.
    pub(crate) fn for_crd(
        crd: &Value,
        storage_type: Option<Arc<ResourceType>>,
        previous: Option<Arc<Self>>,
    ) -> Option<Arc<Self>> {
        let spec = &crd["spec"]["conversion"];
        let storage_type = storage_type.filter(|_| spec["strategy"] == "Webhook")?;
        let has_several_versions = !crd["spec"]["versions"][1].is_null();
        let unchanged = previous.filter(|previous| {
            previous.spec == *spec
                && previous.storage_type.version == storage_type.version
                && previous.has_several_versions == has_several_versions
        });
        Some(unchanged.unwrap_or_else(|| {
            let endpoint = ClientConfig::parse(&spec["webhook"]["clientConfig"]);
            Arc::new(Self {
                spec: spec.clone(),
                endpoint,
                review_version: conversion::negotiate_review_version(spec),
                storage_type,
                has_several_versions,
                cache: Mutex::default(),
            })
        }))
    }

    pub(crate) fn cached(&self, key: &ConversionKey) -> Option<Arc<CachedObject>> {
        self.lock_cache().objects.get(key).cloned()
    }

    pub(crate) fn remember(&self, key: ConversionKey, object: &Arc<CachedObject>) {
        self.lock_cache().insert(key, object);
    }

    fn lock_cache(&self) -> parking_lot::MutexGuard<'_, ConversionCache> {
        self.cache.lock()
    }
}

/// The target version, storage key and revision of a converted object.
pub(crate) type ConversionKey = (String, Bytes, Revision);

#[derive(Debug, Default)]
struct ConversionCache {
    objects: BTreeMap<ConversionKey, Arc<CachedObject>>,
    order: VecDeque<ConversionKey>,
    bytes: usize,
}

impl ConversionCache {
    fn insert(&mut self, key: ConversionKey, object: &Arc<CachedObject>) {
        if self.objects.insert(key.clone(), object.clone()).is_none() {
            self.order.push_back(key);
            self.bytes += object.memory_bytes();
        }
        while self.bytes > limits::MAX_CONVERSION_CACHE_BYTES
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self
                .objects
                .remove(&oldest)
                .map_or(0, |object| object.memory_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn conversion_cache_evicts_oldest_entries() {
        let mut cache = ConversionCache::default();
        let data = "x".repeat(limits::MAX_CONVERSION_CACHE_BYTES / 3);
        for i in 0..4 {
            let stored = json!({
                "kind": "Foo",
                "apiVersion": "g/v1",
                "metadata": { "name": "a" },
                "data": data,
            })
            .to_string();
            let object =
                CachedObject::new(format!("/{i}").into(), stored.as_bytes(), Revision::new(i))
                    .map(Arc::new)
                    .unwrap();
            cache.insert(("v1".into(), object.key.clone(), object.revision), &object);
        }
        assert!(cache.bytes <= limits::MAX_CONVERSION_CACHE_BYTES && cache.objects.len() == 2);
        assert!(
            cache
                .objects
                .keys()
                .all(|(_, key, _)| key == "/2" || key == "/3")
        );
    }
}
