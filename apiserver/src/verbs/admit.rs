//! What admission looks at, and the guards that keep it true until the write is carried out.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::kv::RangeReq;
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_registry::admit::{self, Facts, Request, Wants};
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use serde_json::Value;
use tokio::sync::MutexGuard;

use super::commit::{Effect, KeyWrite};
use super::{Current, Said, Target};
use crate::cache::change::Cached;
use crate::cache::row::RowCache;
use crate::core::Core;
use crate::error::Result;

/// Every write that allocates Service addresses or ports changes this key: two of them cannot pass each other.
const SERVICES_KEY: &[u8] = b"/registry/ranges/services";
/// How often a `default` service account that is not there yet is looked for, and the time between two looks: as kube-apiserver does.
const ACCOUNT_TRIES: usize = 10;
const ACCOUNT_WAIT: Duration = Duration::from_millis(100);

/// The objects that admission asked for, and what must still hold at the commit.
#[derive(Debug, Default)]
pub(crate) struct Gathered {
    namespace: Option<Value>,
    service_account: Option<Value>,
    runtime_class: Option<Value>,
    node: Option<Value>,
    priority_classes: Vec<Arc<Cached>>,
    storage_classes: Vec<Value>,
    ingress_classes: Vec<Value>,
    limit_ranges: Vec<Value>,
    pods: Vec<Value>,
    services: Vec<Arc<Cached>>,
    /// Keys that must not have changed.
    pub(crate) guards: Vec<(Bytes, Revision)>,
    /// Keys to write along.
    pub(crate) also: Vec<KeyWrite>,
}

impl Gathered {
    fn with_facts<T>(&self, decide: impl FnOnce(&Facts<'_>) -> T) -> T {
        let [priority_classes, services] =
            [&self.priority_classes, &self.services].map(|all| all.iter().map(|object| object.gist()).collect::<Vec<_>>());
        let [storage_classes, ingress_classes, limit_ranges, pods] =
            [&self.storage_classes, &self.ingress_classes, &self.limit_ranges, &self.pods].map(|all| all.iter().collect::<Vec<_>>());
        decide(&Facts {
            node: self.node.as_ref(),
            namespace: self.namespace.as_ref(),
            service_account: self.service_account.as_ref(),
            runtime_class: self.runtime_class.as_ref(),
            priority_classes: &priority_classes,
            storage_classes: &storage_classes,
            ingress_classes: &ingress_classes,
            limit_ranges: &limit_ranges,
            pods: &pods,
            services: &services,
        })
    }

    /// Admits a creation.
    pub(crate) fn create(&self, request: &Request<'_>, object: &mut Value) -> Result<()> {
        self.with_facts(|facts| admit::create(request, object, facts))
    }

    /// Allocates the addresses and ports of a new Service.
    pub(crate) fn allocate(&self, request: &Request<'_>, object: &mut Value) -> Result<()> {
        self.with_facts(|facts| admit::allocate(request, object, facts))
    }

    /// Admits an update.
    pub(crate) fn update(&self, request: &Request<'_>, object: &mut Value, old: &Value) -> Result<()> {
        self.with_facts(|facts| admit::update(request, object, old, facts))
    }

    /// Checks the object as it is about to be stored, and says to its author what there is to say about it.
    pub(crate) fn check(&self, request: &Request<'_>, object: &Value, old: Option<&Value>, said: &Said) -> Result<()> {
        let verdict = self.with_facts(|facts| admit::check(request, object, old, facts))?;
        for text in &verdict.audit {
            crate::audit::notes::annotate("pod-security.kubernetes.io/audit-violations", text);
            let (resource, namespace, user) = (request.row.group_resource(), request.namespace, &request.user.name);
            tracing::info!(resource, namespace, name = object["metadata"]["name"].as_str(), user, "audit: {text}");
        }
        said.admitted(verdict.warnings);
        Ok(())
    }
}

fn is_alive(namespace: &Value) -> bool {
    namespace["metadata"]["deletionTimestamp"].is_null() && namespace["status"]["phase"] != "Terminating"
}

impl Core {
    /// Reads what admission wants to know about a write of `object` over `old`. Of a creation the namespace must stay as it is until the
    /// commit.
    pub(crate) async fn gather(&self, request: &Request<'_>, object: &Value, old: Option<&Value>) -> Result<Gathered> {
        let creating = old.is_none();
        let wants: Wants = admit::wants(request, object, old);
        let mut gathered = Gathered::default();
        if wants.namespace && !request.namespace.is_empty() {
            let target = Target::of(&self.builtin("", "v1", "namespaces"), "", request.namespace);
            let namespace = self.read_settled_namespace(&target).await?;
            if creating && namespace.value.is_some() {
                gathered.guards.push((target.key(), namespace.revision));
            }
            gathered.namespace = namespace.value;
        }
        if let Some(name) = &wants.service_account {
            let coming = creating && name == "default" && gathered.namespace.as_ref().is_some_and(is_alive);
            gathered.service_account = self.read_account(request.namespace, name, coming).await?;
        }
        if let Some(name) = &wants.runtime_class {
            let target = Target::of(&self.builtin("node.k8s.io", "v1", "runtimeclasses"), "", name);
            let mut class = self.read_for_write(&target).await?;
            if class.value.is_none() && !class.fresh {
                class = self.read_fresh(&target).await?;
            }
            gathered.runtime_class = class.value;
        }
        if let Some(name) = &wants.node {
            gathered.node = self.cached_node(name).await?.map(|node| node.value());
        }
        for (wanted, group, plural, into) in [
            (wants.storage_classes, "storage.k8s.io", "storageclasses", &mut gathered.storage_classes),
            (wants.ingress_classes, "networking.k8s.io", "ingressclasses", &mut gathered.ingress_classes),
        ] {
            if wanted {
                *into = self.everything(group, plural, None).await?;
            }
        }
        if wants.priority_classes {
            gathered.priority_classes = self.kept("scheduling.k8s.io", "priorityclasses", None).await?;
        }
        if wants.limit_ranges {
            gathered.limit_ranges = self.everything("", "limitranges", Some(request.namespace)).await?;
        }
        if let Some(namespace) = &wants.pods_in {
            gathered.pods = self.everything("", "pods", Some(namespace)).await?;
        }
        if wants.services {
            let lock = self.kv.range(RangeReq::new(KeyRange::single(Bytes::from_static(SERVICES_KEY)))).await?;
            let expect = lock.kvs.first().map_or(Revision::ZERO, |kv| kv.mod_revision);
            // Every Service that was written under the key as it is now is in the cache from here on.
            self.not_older(expect).await?;
            gathered.services = self.kept("", "services", None).await?;
            let value = format!("{{\"serialized\":\"{}\"}}", request.suffix);
            gathered.also.push(KeyWrite { key: Bytes::from_static(SERVICES_KEY), expect, effect: Effect::Put(value.into()) });
        }
        Ok(gathered)
    }

    /// Of writes of Services at once only one wins, so those of this server take turns. Not so where others are asked: they may write one, too.
    pub(super) async fn service_turn(&self, row: &Row) -> Option<MutexGuard<'_, ()>> {
        let is_service = row.group.is_empty() && row.plural == "services";
        if is_service && !self.hooks.concern(row) { Some(self.service_writes.lock().await) } else { None }
    }

    /// A service account. `coming`: a pod may follow right after its namespace, whose account is about to be made; it is waited for.
    async fn read_account(&self, namespace: &str, name: &str, coming: bool) -> Result<Option<Value>> {
        let target = Target::of(&self.builtin("", "v1", "serviceaccounts"), namespace, name);
        let found = self.read_for_write(&target).await?;
        if found.value.is_some() {
            return Ok(found.value);
        }
        for _ in 0..if coming { ACCOUNT_TRIES } else { 0 } {
            if let Some(account) = self.read_fresh(&target).await?.value {
                return Ok(Some(account));
            }
            self.env.sleep(ACCOUNT_WAIT).await;
        }
        Ok(self.read_fresh(&target).await?.value)
    }

    /// A namespace from the cache if it is alive there. A missing or a dying one is looked up in the store: it may have come back.
    async fn read_settled_namespace(&self, target: &Target) -> Result<Current> {
        let found = self.read_for_write(target).await?;
        if found.fresh || found.value.as_ref().is_some_and(is_alive) { Ok(found) } else { self.read_fresh(target).await }
    }

    /// All objects of a kind, or those in a namespace, from the cache.
    pub(crate) async fn everything(&self, group: &str, plural: &str, namespace: Option<&str>) -> Result<Vec<Value>> {
        Ok(self.kept(group, plural, namespace).await?.iter().map(|object| object.value()).collect())
    }

    /// A Node from the watch cache.
    pub(super) async fn cached_node(&self, name: &str) -> Result<Option<Arc<Cached>>> {
        let cache = self.ready_cache("", "nodes").await?;
        Ok(cache.get(cache.row.storage_key("", name).as_bytes()))
    }

    async fn kept(&self, group: &str, plural: &str, namespace: Option<&str>) -> Result<Vec<Arc<Cached>>> {
        let cache = self.ready_cache(group, plural).await?;
        let (_, objects) = cache.snapshot(cache.row.storage_prefix(namespace).as_bytes(), || self.hub.applied());
        Ok(objects)
    }

    async fn ready_cache(&self, group: &str, plural: &str) -> Result<Arc<RowCache>> {
        let cache = self.cache(&self.builtin(group, "v1", plural)).await;
        cache.ok_or_else(|| Status::new(Code::Unavailable, format!("the cache of {plural} is not ready")))
    }
}
