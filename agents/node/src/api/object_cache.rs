//! A cache of the API objects that pods reference, such as ConfigMaps, Secrets and Services.
//!
//! While the API is unreachable, stale entries are used, so that containers of running pods can be
//! restarted without a server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, limits};
use kontiki_client::api::{Client, Scope};
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use serde_json::Value;

/// Time for which an entry is used without a new request. The containers of a pod start at about
/// the same time.
const CACHE_TTL: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct CacheEntry {
    fetched_at: MonoTime,
    value: Arc<Value>,
}

type CacheKey = (&'static str, ObjectKey);

/// A read-through cache in front of the API client.
pub struct ObjectCache {
    client: Client,
    env: Arc<dyn Env>,
    cache: Mutex<BTreeMap<CacheKey, CacheEntry>>,
}

impl ObjectCache {
    pub fn new(client: Client, env: Arc<dyn Env>) -> Self {
        Self {
            client,
            env,
            cache: Mutex::new(BTreeMap::new()),
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn env(&self) -> &dyn Env {
        self.env.as_ref()
    }

    /// Returns the current wall-clock time.
    pub fn now(&self) -> WallMs {
        self.env.now_wall()
    }

    /// Sleeps for the timeout of one API request attempt. Callers that can proceed without a
    /// response race their request against this.
    pub(crate) async fn wait_attempt_timeout(&self) {
        self.env.sleep(kontiki_client::api::ATTEMPT_TIMEOUT).await;
    }

    /// Returns a cached object that is marked `immutable`. It cannot have changed, unless it was
    /// deleted and recreated.
    pub fn get_immutable(&self, kind: Kind, key: &ObjectKey) -> Option<Arc<Value>> {
        self.lookup(&(kind.plural(), key.clone()))
            .map(|entry| entry.value)
            .filter(|value| value["immutable"] == true)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<CacheKey, CacheEntry>> {
        // Poisoning is harmless: a panic cannot leave this map of plain values half-updated.
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, key: CacheKey, value: Value) -> Arc<Value> {
        let value = Arc::new(value);
        let mut cache = self.lock();
        if cache.len() >= limits::MAX_NODE_CACHED_OBJECTS && !cache.contains_key(&key) {
            let oldest = cache
                .iter()
                .min_by_key(|(_, entry)| entry.fetched_at)
                .map(|(key, _)| key.clone());
            oldest.map(|key| cache.remove(&key));
        }
        cache.insert(
            key,
            CacheEntry {
                fetched_at: self.env.now_mono(),
                value: Arc::clone(&value),
            },
        );
        value
    }

    fn lookup(&self, key: &CacheKey) -> Option<CacheEntry> {
        self.lock().get(key).cloned()
    }

    /// Returns an object, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the API returns an error other than `NotFound`, or if it is unreachable and the
    /// object is not cached.
    pub async fn get(&self, kind: Kind, key: &ObjectKey) -> Result<Option<Arc<Value>>, ApiError> {
        let cache_key = (kind.plural(), key.clone());
        let cached = self.lookup(&cache_key);
        if let Some(fresh) = cached
            .as_ref()
            .filter(|entry| self.env.now_mono().since(entry.fetched_at) < CACHE_TTL)
        {
            return Ok(Some(Arc::clone(&fresh.value)));
        }
        match self.client.get(kind, key).await {
            Ok(object) => Ok(Some(self.insert(cache_key, object.parse()?))),
            Err(e) if e.code == Code::NotFound => {
                self.lock().remove(&cache_key);
                Ok(None)
            }
            Err(e) if e.is_ambiguous() => cached.map(|entry| Some(entry.value)).ok_or(e),
            Err(e) => Err(e),
        }
    }

    /// Returns all Services in a namespace as a JSON array.
    ///
    /// # Errors
    /// As for [`ObjectCache::get`].
    pub async fn services(&self, namespace: &str) -> Result<Arc<Value>, ApiError> {
        let cache_key = ("services of", ObjectKey::new(namespace, ""));
        let scope = Scope {
            namespace: namespace.to_owned(),
            ..Scope::default()
        };
        self.list(cache_key, Kind::Service, &scope).await
    }

    /// Returns all ClusterTrustBundles of a signer as a JSON array.
    ///
    /// # Errors
    /// As for [`ObjectCache::get`].
    pub async fn trust_bundles(&self, signer: &str) -> Result<Arc<Value>, ApiError> {
        let cache_key = ("trust bundles of", ObjectKey::new("", signer));
        let scope = Scope {
            field_selector: format!("spec.signerName={signer}"),
            ..Scope::default()
        };
        self.list(cache_key, Kind::ClusterTrustBundle, &scope).await
    }

    async fn list(
        &self,
        cache_key: CacheKey,
        kind: Kind,
        scope: &Scope,
    ) -> Result<Arc<Value>, ApiError> {
        let cached = self.lookup(&cache_key);
        if let Some(fresh) = cached
            .as_ref()
            .filter(|entry| self.env.now_mono().since(entry.fetched_at) < CACHE_TTL)
        {
            return Ok(Arc::clone(&fresh.value));
        }
        match self.client.list(kind, scope).await {
            Ok((_, items)) => {
                let items: Result<Vec<Value>, ApiError> = items
                    .iter()
                    .map(kontiki_client::api::Object::parse)
                    .collect();
                Ok(self.insert(cache_key, Value::Array(items?)))
            }
            Err(e) if e.is_ambiguous() => cached.map(|entry| entry.value).ok_or(e),
            Err(e) => Err(e),
        }
    }
}
