//! Reads of built-in resources that the watch cache answers. They can be slightly stale.

use std::sync::Arc;

use kontiki_base::{Code, Revision};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::cache::change::CachedObject;
use super::cache::resource::ResourceCache;
use super::list::{ListRequest, Selection};
use super::store::Storage;
use crate::error::Result;

impl Storage {
    /// Lists the objects of a built-in `v1` resource from the watch cache, optionally in one
    /// namespace.
    pub(crate) async fn list_cached(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Value>> {
        Ok(self
            .list_cached_objects(group, plural, namespace)
            .await?
            .iter()
            .map(|object| object.value())
            .collect())
    }

    pub(crate) async fn list_cached_objects(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<CachedObject>>> {
        let resource_type = self.builtin_type(group, "v1", plural);
        if let Some(namespace) = namespace
            && self.watch_cache.is_oversized(&resource_type)
        {
            let request = ListRequest {
                selection: Selection::all(&resource_type, namespace),
                revision: Some(Revision::ZERO),
                version_match: None,
                limit: 0,
                continue_token: None,
            };
            return Ok(Box::pin(self.list_page(&request)).await?.items);
        }
        let cache = self.ready_cache(group, plural).await?;
        let prefix = cache.resource_type.storage_prefix(namespace);
        cache.check_decodable(prefix.as_bytes())?;
        let (_, objects) =
            cache.snapshot(prefix.as_bytes(), || self.watch_cache.applied_revision());
        Ok(objects)
    }

    /// Returns a Node from the watch cache.
    pub(crate) async fn cached_node(&self, name: &str) -> Result<Option<Arc<CachedObject>>> {
        let cache = self.ready_cache("", "nodes").await?;
        Ok(cache.get(cache.resource_type.storage_key("", name).as_bytes()))
    }

    /// Returns the cache of a built-in `v1` resource, and loads it if necessary.
    pub(crate) async fn ready_cache(
        &self,
        group: &str,
        plural: &str,
    ) -> Result<Arc<ResourceCache>> {
        let cache = self
            .ensure_cache(&self.builtin_type(group, "v1", plural))
            .await;
        cache.ok_or_else(|| {
            Status::new(
                Code::Unavailable,
                format!("the cache of {plural} is not ready"),
            )
        })
    }
}
