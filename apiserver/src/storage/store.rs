//! [`Storage`]: the store, its watch cache and the resource types that are served.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::kv::{Kv, RangeReq};
use kontiki_base::{KeyRange, Revision};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use parking_lot::RwLock;

use super::cache::WatchCache;
use super::cache::resource::ResourceCache;
use super::lease_manager::LeaseManager;
use super::resources::custom::CustomResourceInfo;
use super::resources::served::ServedResources;
use crate::error::Result;

/// How long a read waits for the watch cache to load, or to reach the requested revision.
pub(crate) const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// The API server's view of the store. It returns objects in their storage version.
pub(crate) struct Storage {
    pub(crate) kv: Arc<dyn Kv>,
    pub(super) env: Arc<dyn Env>,
    pub(crate) watch_cache: Arc<WatchCache>,
    /// Store leases for objects that have a TTL.
    pub(crate) leases: LeaseManager,
    kinds: RwLock<Arc<ServedResources>>,
}

impl Storage {
    pub(crate) fn new(kv: Arc<dyn Kv>, env: Arc<dyn Env>) -> Self {
        Self {
            watch_cache: WatchCache::new(kv.clone(), env.clone()),
            kv,
            env,
            leases: LeaseManager::default(),
            kinds: RwLock::new(Arc::new(ServedResources::builtin())),
        }
    }

    /// Returns the resource types that are currently served.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.kinds().registry.clone()
    }

    /// Returns the resource types that are currently served, with their CRD data and OpenAPI
    /// documents.
    pub(crate) fn kinds(&self) -> Arc<ServedResources> {
        self.kinds.read().clone()
    }

    /// Replaces the set of served resource types.
    pub(crate) fn set_kinds(&self, kinds: ServedResources) {
        *self.kinds.write() = Arc::new(kinds);
    }

    /// Returns the CRD data of a custom resource type; `None` for a built-in type.
    pub(crate) fn custom_resource(
        &self,
        resource_type: &ResourceType,
    ) -> Option<Arc<CustomResourceInfo>> {
        self.kinds().custom_resource(resource_type)
    }

    /// Returns a built-in resource type. Panics if it does not exist.
    pub(crate) fn builtin_type(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Arc<ResourceType> {
        self.registry()
            .resource(group, version, plural)
            .expect("every resource type that the server uses is built in")
    }

    /// Returns the store's revision, confirmed by a quorum. Every write that was acknowledged
    /// before the call is at or below it.
    pub(crate) async fn quorum_revision(&self) -> Result<Revision> {
        let request = RangeReq {
            count_only: true,
            ..RangeReq::new(KeyRange::single(Bytes::from_static(b"/registry/")))
        };
        Ok(self.kv.range(request).await?.revision)
    }

    /// Returns the watch cache of a resource type, and loads it if necessary. `None` if it is not
    /// ready within [`CACHE_SYNC_TIMEOUT`], or if the objects do not fit.
    pub(crate) async fn ensure_cache(
        &self,
        resource_type: &Arc<ResourceType>,
    ) -> Option<Arc<ResourceCache>> {
        self.watch_cache
            .get_or_load(resource_type, CACHE_SYNC_TIMEOUT)
            .await
    }

    /// Like [`Self::ensure_cache`], for those who can do with only the recent changes of a resource
    /// whose objects do not fit.
    pub(crate) async fn ensure_changes(
        &self,
        resource_type: &Arc<ResourceType>,
    ) -> Option<Arc<ResourceCache>> {
        self.watch_cache
            .get_or_load_changes(resource_type, CACHE_SYNC_TIMEOUT)
            .await
    }

    /// Waits for the caches to reach the store's current revision, so that a retry after a conflict
    /// does not act on the same stale state.
    pub(crate) async fn sync_caches(&self) -> Result<()> {
        let revision = self.quorum_revision().await?;
        self.watch_cache
            .wait_for_revision(revision, CACHE_SYNC_TIMEOUT)
            .await;
        Ok(())
    }

    /// Waits until the watch cache has reached `revision`. On timeout, returns the "Too large
    /// resource version" error.
    pub(crate) async fn wait_until_fresh(&self, revision: Revision) -> Result<()> {
        if self.watch_cache.applied_revision() >= revision
            || self
                .watch_cache
                .wait_for_revision(revision, CACHE_SYNC_TIMEOUT)
                .await
        {
            return Ok(());
        }
        let current_revision = self.kv.status().revision;
        Err(Status::too_large_resource_version(
            revision.get().unsigned_abs(),
            current_revision.get().unsigned_abs(),
        ))
    }
}
