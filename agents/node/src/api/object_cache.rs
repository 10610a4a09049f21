//! A cache of the API objects that pods reference, such as ConfigMaps, Secrets and Services.
//!
//! While the API is unreachable, stale entries are used, so that containers of running pods can be
//! restarted without a server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::{Env, MonoTime, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, limits};
use kontiki_client::api::{Client, Object, Scope};
use kontiki_client::error::ApiError;
use kontiki_model::Kind;
use parking_lot::Mutex;
use serde_json::Value;

use super::feed_cache::FeedCache;

/// Time for which an entry is used without a new request. The containers of a pod start at about
/// the same time.
const CACHE_TTL: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct CacheEntry {
    fetched_at: MonoTime,
    value: Arc<Value>,
    /// The object's version in the feed just before it was fetched.
    feed_version: Option<Bytes>,
}

impl CacheEntry {
    fn has_version(&self, version: Option<&Bytes>) -> bool {
        let own = self.value["metadata"]["resourceVersion"].as_str();
        own.zip(version)
            .is_some_and(|(own, version)| version == own)
    }
}

type CacheKey = (&'static str, ObjectKey);

fn parse_record(raw: Bytes) -> Result<Value, ApiError> {
    let revision = Revision::ZERO;
    Object { raw, revision }.parse()
}

/// A read-through cache in front of the API client.
pub struct ObjectCache {
    client: Client,
    env: Arc<dyn Env>,
    cache: Mutex<BTreeMap<CacheKey, CacheEntry>>,
    feed: Arc<FeedCache>,
}

impl ObjectCache {
    pub fn new(client: Client, env: Arc<dyn Env>) -> Self {
        Self {
            client,
            env,
            cache: Mutex::new(BTreeMap::new()),
            feed: Arc::default(),
        }
    }

    /// Makes the cache learn from `feed` whether mounted objects have changed.
    #[must_use]
    pub fn with_feed(self, feed: Arc<FeedCache>) -> Self {
        Self { feed, ..self }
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

    /// Returns a cached object that has the version which the feed reports, or that is marked
    /// `immutable`. The latter cannot have changed, unless it was deleted and recreated.
    pub fn get_unchanged(&self, kind: Kind, key: &ObjectKey) -> Option<Arc<Value>> {
        let entry = self.lookup(&(kind.plural(), key.clone()))?;
        let version = self.feed.version(kind, key);
        (entry.value["immutable"] == true || entry.has_version(version.as_ref()))
            .then_some(entry.value)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<CacheKey, CacheEntry>> {
        self.cache.lock()
    }

    fn insert(&self, key: CacheKey, value: Value, feed_version: Option<Bytes>) -> Arc<Value> {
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
                feed_version,
            },
        );
        value
    }

    /// Drops the objects of namespaces that have no pod on this node, unless they were fetched
    /// recently. The others are kept for containers that restart while the API is unreachable.
    pub(crate) fn evict_unused(&self, namespaces: &BTreeSet<&str>) {
        let now = self.env.now_mono();
        self.lock().retain(|(kind, key), entry| {
            let is_for_all_pods = key.namespace.is_empty()
                || (*kind == Kind::Service.plural() && key.name == "kubernetes");
            is_for_all_pods
                || namespaces.contains(key.namespace.as_str())
                || now.since(entry.fetched_at) < CACHE_TTL
        });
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
        let version = self.feed.version(kind, key);
        if let Some(fresh) = cached
            .as_ref()
            .filter(|entry| self.env.now_mono().since(entry.fetched_at) < CACHE_TTL)
            .filter(|entry| entry.feed_version == version || entry.has_version(version.as_ref()))
        {
            return Ok(Some(Arc::clone(&fresh.value)));
        }
        match self.client.get(kind, key).await {
            Ok(object) => Ok(Some(self.insert(cache_key, object.parse()?, version))),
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
        if let Some(records) = self.feed.services(&format!("{namespace}/")) {
            let services: Result<Value, _> = records.into_values().map(parse_record).collect();
            return Ok(self.insert(cache_key, services?, None));
        }
        let scope = Scope {
            namespace: namespace.to_owned(),
            ..Scope::default()
        };
        // A cached list could lack a Service that was created just before the pod.
        self.list(cache_key, Kind::Service, &scope, Duration::ZERO)
            .await
    }

    /// Returns the Service of the API servers.
    ///
    /// # Errors
    /// As for [`ObjectCache::get`].
    pub async fn kubernetes_service(&self) -> Result<Option<Arc<Value>>, ApiError> {
        let key = ObjectKey::new("default", "kubernetes");
        let name = key.to_string();
        let Some(record) = self.feed.services(&name).and_then(|mut s| s.remove(&name)) else {
            return self.get(Kind::Service, &key).await;
        };
        let cache_key = (Kind::Service.plural(), key);
        Ok(Some(self.insert(cache_key, parse_record(record)?, None)))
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
        self.list(cache_key, Kind::ClusterTrustBundle, &scope, CACHE_TTL)
            .await
    }

    async fn list(
        &self,
        cache_key: CacheKey,
        kind: Kind,
        scope: &Scope,
        ttl: Duration,
    ) -> Result<Arc<Value>, ApiError> {
        let cached = self.lookup(&cache_key);
        if let Some(fresh) = cached
            .as_ref()
            .filter(|entry| self.env.now_mono().since(entry.fetched_at) < ttl)
        {
            return Ok(Arc::clone(&fresh.value));
        }
        match self.client.list(kind, scope).await {
            Ok((_, items)) => {
                let items: Result<Vec<Value>, ApiError> = items.iter().map(Object::parse).collect();
                Ok(self.insert(cache_key, Value::Array(items?), None))
            }
            Err(e) if e.is_ambiguous() => cached.map(|entry| entry.value).ok_or(e),
            Err(e) => Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_client::ApiConfig;
    use kontiki_model::feed::{TopicChange, topic};
    use kontiki_proto::env::SystemEnv;
    use serde_json::json;

    use super::*;
    use crate::testing::FakeServer;

    fn connect(url: String) -> (ObjectCache, Arc<FeedCache>) {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let api = ApiConfig {
            endpoints: vec![url],
            ..ApiConfig::default()
        };
        let feed = Arc::new(FeedCache::default());
        let client = Client::new(&api, env.clone()).unwrap();
        (ObjectCache::new(client, env).with_feed(feed.clone()), feed)
    }

    #[tokio::test]
    async fn services_are_listed_only_while_the_feed_is_behind_the_pods() {
        let server = FakeServer::new("");
        let (url, _task) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let (objects, feed) = connect(url);
        let publish = |value: &'static str| {
            let records = [("d/s".to_owned(), value.into())];
            feed.apply(&[TopicChange::replace("services/00", records)]);
        };
        let services = async || objects.services("d").await.unwrap().to_string();
        publish("1");
        assert_eq!(services().await, "[]", "the server has sent no checksum");
        feed.expect_services(topic::record_hash("d/s", b"2"));
        assert_eq!(services().await, "[]");
        publish("2");
        publish("3");
        assert_eq!(services().await, "[3]");
        feed.expect_services(topic::record_hash("d/s", b"4"));
        assert_eq!(services().await, "[]");
    }

    #[tokio::test]
    async fn feed_versions_decide_whether_an_object_is_fetched_again() {
        let server = FakeServer::new("");
        let (url, _task) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let (objects, feed) = connect(url);
        let key = ObjectKey::new("d", "s");
        for version in ["1", "2"] {
            let name = topic::version_key(Kind::Secret, &key);
            let secret = json!({ "metadata": { "resourceVersion": version } });
            server.update_state(|s| drop(s.objects.insert(name.clone(), secret.clone())));
            feed.apply(&[TopicChange::replace(
                topic::VERSIONS,
                [(name, version.into())],
            )]);
            assert_eq!(objects.get_unchanged(Kind::Secret, &key), None);
            let fetched = objects.get(Kind::Secret, &key).await.unwrap();
            assert_eq!(fetched.as_deref(), Some(&secret), "even within the TTL");
            assert_eq!(objects.get_unchanged(Kind::Secret, &key), fetched);
        }
        feed.mark_disconnected();
        assert_eq!(objects.get_unchanged(Kind::Secret, &key), None);
    }

    #[tokio::test]
    async fn objects_of_namespaces_without_pods_are_evicted() {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let api = ApiConfig {
            endpoints: vec!["http://127.0.0.1:1".into()],
            ..ApiConfig::default()
        };
        let objects = ObjectCache::new(Client::new(&api, env.clone()).unwrap(), env);
        let keys = [
            ("secrets", ObjectKey::new("used", "s")),
            ("secrets", ObjectKey::new("unused", "s")),
            ("services", ObjectKey::new("default", "kubernetes")),
        ];
        for key in &keys {
            objects.insert(key.clone(), json!({}), None);
        }
        let evict = || {
            objects.evict_unused(&["used"].into());
            keys.each_ref().map(|key| objects.lookup(key).is_some())
        };
        assert_eq!(evict(), [true, true, true]);
        tokio::time::sleep(CACHE_TTL).await;
        assert_eq!(evict(), [true, false, true]);
    }
}
