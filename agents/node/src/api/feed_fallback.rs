//! Computes the node's feed in the agent, for as long as its server is of a release without the
//! `Feed` call. This fetches all pods once a NetworkPolicy exists, and knows no versions of mounted
//! objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, key_of};
use kontiki_client::error::ApiError;
use kontiki_model::Kind;
use kontiki_model::feed::topic::SHARED_KINDS;
use kontiki_model::feed::{PodInfo, Publisher, TopicChange};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use super::feed_cache::FeedCache;
use super::reflector::{ReflectorEvent, run_reflector};

/// Updates `cache` until the future is dropped.
pub(super) async fn run(
    client: &Client,
    env: &Arc<dyn Env>,
    node: &str,
    cache: &FeedCache,
    needs_policies: bool,
) {
    let feed = Mutex::new(LocalFeed {
        node: node.into(),
        needs_policies,
        ..LocalFeed::default()
    });
    let policy_exists = Notify::new();
    let on_event = &|kind, event| {
        let mut feed = feed.lock();
        feed.apply_event(kind, event);
        feed.publish(cache);
        if feed.has_policies() {
            policy_exists.notify_one();
        }
    };
    let scope = Scope::default();
    let watch = |kind| {
        run_reflector(client, env, kind, &scope, move |event| {
            on_event(kind, event)
        })
    };
    tokio::join!(
        futures::future::join_all(SHARED_KINDS.map(&watch)),
        async {
            if needs_policies {
                watch(Kind::NetworkPolicy).await;
            }
        },
        async {
            policy_exists.notified().await;
            tokio::join!(watch(Kind::Namespace), watch(Kind::Pod));
        }
    );
}

#[derive(Default)]
struct LocalFeed {
    node: Arc<str>,
    needs_policies: bool,
    publisher: Publisher<Arc<[TopicChange]>>,
    is_subscribed: bool,
    /// The objects of each kind that has been listed.
    keys: BTreeMap<Kind, BTreeSet<ObjectKey>>,
    pods: BTreeMap<ObjectKey, PodInfo>,
}

fn parse<T: DeserializeOwned>(object: Option<&Object>) -> Result<Option<T>, ApiError> {
    object.map(Object::parse).transpose()
}

impl LocalFeed {
    fn has_policies(&self) -> bool {
        self.keys
            .get(&Kind::NetworkPolicy)
            .is_some_and(|keys| !keys.is_empty())
    }

    fn apply_event(&mut self, kind: Kind, event: ReflectorEvent) {
        match event {
            ReflectorEvent::Replace(objects) => {
                let mut stale = self.keys.insert(kind, BTreeSet::new()).unwrap_or_default();
                for key in objects
                    .iter()
                    .filter_map(|object| self.upsert(kind, object))
                {
                    stale.remove(&key);
                }
                stale.iter().for_each(|key| self.update(kind, key, None));
            }
            ReflectorEvent::Upsert(object) => drop(self.upsert(kind, &object)),
            ReflectorEvent::Delete(key) => {
                self.keys.entry(kind).or_default().remove(&key);
                self.update(kind, &key, None);
            }
        }
    }

    fn upsert(&mut self, kind: Kind, object: &Object) -> Option<ObjectKey> {
        let value = object.parse();
        let value =
            value.inspect_err(|error| tracing::warn!(%kind, %error, "cannot parse an object"));
        let key = key_of(&value.ok()?);
        self.keys.entry(kind).or_default().insert(key.clone());
        self.update(kind, &key, Some(object));
        Some(key)
    }

    fn update(&mut self, kind: Kind, key: &ObjectKey, object: Option<&Object>) {
        let feed = &mut self.publisher;
        let result = match kind {
            Kind::Service => parse(object).map(|new| feed.update_service(key, new.as_ref())),
            Kind::EndpointSlice => parse(object).map(|new| feed.update_slice(key, new.as_ref())),
            Kind::Node => parse(object).map(|new| feed.update_peer(key, new.as_ref())),
            Kind::NetworkPolicy => parse(object).map(|new| feed.update_policy(key, new.as_ref())),
            Kind::Namespace => {
                parse(object).map(|new| feed.update_namespace(&key.name, new.as_ref()))
            }
            _ => parse::<Pod>(object).map(|new| {
                let new = new.as_ref().and_then(PodInfo::from_pod);
                feed.update_pod(self.pods.remove(key).as_ref(), new.as_ref());
                self.pods.extend(new.map(|pod| (key.clone(), pod)));
            }),
        };
        if let Err(error) = result {
            tracing::warn!(%kind, %key, %error, "cannot parse an object; keeping its previous version");
        }
    }

    /// Applies the changes to `cache`, unless they result from an incomplete set of objects.
    fn publish(&mut self, cache: &FeedCache) {
        let is_listed = |kind| self.keys.contains_key(&kind);
        let knows_policies = (!self.needs_policies || is_listed(Kind::NetworkPolicy))
            && (!self.has_policies() || (is_listed(Kind::Pod) && is_listed(Kind::Namespace)));
        let mut update = self
            .publisher
            .flush()
            .remove(&self.node)
            .unwrap_or_default();
        if self.is_subscribed {
            if knows_policies && !self.publisher.take_outdated_nodes().is_empty() {
                update.extend(self.publisher.update_node(&self.node, &|_, _| None));
            }
        } else if knows_policies && SHARED_KINDS.into_iter().all(is_listed) {
            let known = cache.with_replica(|replica| replica.checksums().collect());
            update = self.publisher.subscribe(&self.node, known, &|_, _| None);
            self.is_subscribed = true;
        } else {
            return;
        }
        cache.apply(update.iter().flat_map(|chunk| chunk.iter()));
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::Revision;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn policies_are_published_only_after_pods_and_namespaces_are_listed() {
        let cache = FeedCache::default();
        let mut feed = LocalFeed {
            node: "n1".into(),
            needs_policies: true,
            ..LocalFeed::default()
        };
        let mut list = |kind, objects: &[Value]| {
            let objects = objects.iter().map(|object| Object {
                raw: object.to_string().into(),
                revision: Revision::ZERO,
            });
            feed.apply_event(kind, ReflectorEvent::Replace(objects.collect()));
            feed.publish(&cache);
            cache.with_replica(|replica| {
                let keys = replica.records(|_| true).map(|(_, key, _)| key);
                keys.collect::<Vec<_>>().join(" ")
            })
        };
        let named = |name| json!({ "metadata": { "namespace": "d", "name": name } });
        let mut pod = named("pod");
        pod["spec"] = json!({ "nodeName": "n1", "containers": [] });
        pod["status"] = json!({ "podIP": "10.0.0.1" });
        assert_eq!(list(Kind::Service, &[named("service")]), "");
        list(Kind::EndpointSlice, &[]);
        list(Kind::Node, &[]);
        assert_eq!(list(Kind::NetworkPolicy, &[]), "d/service");
        assert_eq!(list(Kind::NetworkPolicy, &[named("policy")]), "d/service");
        assert_eq!(list(Kind::Pod, &[pod]), "d/service");
        assert_eq!(list(Kind::Namespace, &[]), "10.0.0.1 d/policy d/service");
        assert_eq!(list(Kind::Pod, &[]), "d/service");
    }
}
