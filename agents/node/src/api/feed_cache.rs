//! The node's copy of its feed, which the Service proxy, DNS, the pod network and the volumes
//! share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kontiki_base::Revision;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Object;
use kontiki_model::Kind;
use kontiki_model::feed::{Replica, TopicChange, topic};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::reflector::ReflectorEvent;

/// The current state of a record.
#[derive(Debug)]
pub struct Record {
    pub topic: String,
    pub key: String,
    /// `None` if the record has been deleted.
    pub value: Option<Bytes>,
}

struct Subscriber {
    accepts_topic: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// The topics and keys of the records that have changed since the subscriber last read them, or
    /// `None` before its first read.
    changed: Mutex<Option<BTreeSet<(String, String)>>>,
    wake: Notify,
}

#[derive(Default)]
struct State {
    replica: Replica,
    /// Whether an update has ever been applied.
    has_synced: bool,
    /// Whether the current stream has delivered an update.
    is_live: bool,
    /// The checksum of the Services that the server had when it last sent pods. Zero if unknown.
    expected_services: u64,
    /// Whether the replica has had that checksum since then.
    has_expected_services: bool,
    subscribers: Vec<Weak<Subscriber>>,
}

impl State {
    fn compare_services(&mut self) {
        if !self.has_expected_services && self.expected_services != 0 {
            self.has_expected_services = self.replica.services_checksum() == self.expected_services;
        }
    }
}

/// The records that the node has received. They are kept while no server is reachable.
#[derive(Default)]
pub struct FeedCache {
    state: Mutex<State>,
    subscribed: Notify,
}

impl FeedCache {
    /// Applies one update. Subscribers see all of it or none of it.
    pub(crate) fn apply<'a>(&self, changes: impl IntoIterator<Item = &'a TopicChange>) {
        let mut state = self.state.lock();
        let subscribers: Vec<_> = state.subscribers.iter().filter_map(Weak::upgrade).collect();
        for change in changes {
            let interested = subscribers.iter();
            let interested: Vec<_> = interested
                .filter(|s| (s.accepts_topic)(&change.topic))
                .collect();
            state.replica.apply(change, |key| {
                for subscriber in &interested {
                    if let Some(changed) = &mut *subscriber.changed.lock() {
                        changed.insert((change.topic.clone(), key.to_owned()));
                        subscriber.wake.notify_one();
                    }
                }
            });
        }
        state.is_live = true;
        state.compare_services();
        if !std::mem::replace(&mut state.has_synced, true) {
            subscribers.iter().for_each(|s| s.wake.notify_one());
        }
    }

    pub(super) fn mark_disconnected(&self) {
        self.state.lock().is_live = false;
    }

    pub(super) fn with_replica<T>(&self, read: impl FnOnce(&Replica) -> T) -> T {
        read(&self.state.lock().replica)
    }

    /// Completes once a component has subscribed. Only the feed's client may call this, once.
    pub(super) async fn wait_for_subscriber(&self) {
        self.subscribed.notified().await;
    }

    /// Returns the `resourceVersion` of an object that a pod mounts. Returns `None` if it is not
    /// known, or may be outdated because the feed is disconnected.
    pub(super) fn version(&self, kind: Kind, key: &ObjectKey) -> Option<Bytes> {
        let state = self.state.lock();
        let version = state
            .replica
            .get(topic::VERSIONS, &topic::version_key(kind, key));
        version.filter(|_| state.is_live).cloned()
    }

    /// Records the `services_checksum` of a pod set.
    pub(crate) fn expect_services(&self, checksum: u64) {
        let mut state = self.state.lock();
        state.expected_services = checksum;
        state.has_expected_services = false;
        state.compare_services();
    }

    /// Returns the Services whose `namespace/name` starts with `prefix`. Returns `None` if one may
    /// be missing that the server knew when it last sent pods.
    pub(super) fn services(&self, prefix: &str) -> Option<BTreeMap<String, Bytes>> {
        let state = self.state.lock();
        (state.is_live && state.has_expected_services).then(|| state.replica.services(prefix))
    }

    pub fn subscribe(
        &self,
        accepts_topic: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Subscription<'_> {
        let subscriber = Arc::new(Subscriber {
            accepts_topic: Box::new(accepts_topic),
            changed: Mutex::new(None),
            wake: Notify::new(),
        });
        let mut state = self.state.lock();
        state.subscribers.retain(|other| other.strong_count() > 0);
        state.subscribers.push(Arc::downgrade(&subscriber));
        self.subscribed.notify_one();
        Subscription {
            cache: self,
            subscriber,
        }
    }

    /// Reports the Services, EndpointSlices or Nodes, or only the Node called `name`, like a
    /// reflector. The objects have no revision, and only the fields that the feed carries. Never
    /// returns.
    pub async fn reflect(
        &self,
        kind: Kind,
        name: Option<&str>,
        mut on_event: impl FnMut(ReflectorEvent) + Send,
    ) {
        let mut subscription = self.subscribe(move |name| {
            topic::parse_bucket_topic(name).is_some_and(|(found, _)| found == kind)
        });
        let is_wanted = |record: &Record| name.is_none_or(|name| name == record.key);
        let to_object = |raw| Object {
            raw,
            revision: Revision::ZERO,
        };
        let records = subscription.next().await.into_iter().filter(is_wanted);
        let objects = records.filter_map(|record| record.value).map(to_object);
        on_event(ReflectorEvent::Replace(objects.collect()));
        loop {
            let mut records = subscription.next().await;
            // Deletions come last, so that a Service whose slice is replaced keeps its endpoints.
            records.sort_by_key(|record| record.value.is_none());
            for record in records.into_iter().filter(is_wanted) {
                on_event(match record.value {
                    Some(raw) => ReflectorEvent::Upsert(to_object(raw)),
                    None => ReflectorEvent::Delete(topic::parse_object_key(&record.key)),
                });
            }
        }
    }
}

/// Reads the records of some topics, and then their changes.
pub struct Subscription<'a> {
    cache: &'a FeedCache,
    subscriber: Arc<Subscriber>,
}

impl Subscription<'_> {
    /// The first call waits until the cache has synced, and returns all records. Later calls wait
    /// for changes, and return the records that have changed.
    pub async fn next(&mut self) -> Vec<Record> {
        loop {
            if let Some(records) = self.try_next() {
                return records;
            }
            self.subscriber.wake.notified().await;
        }
    }

    fn try_next(&self) -> Option<Vec<Record>> {
        let state = self.cache.state.lock();
        if !state.has_synced {
            return None;
        }
        let Some(changed) = self.subscriber.changed.lock().replace(BTreeSet::new()) else {
            let records = state.replica.records(&self.subscriber.accepts_topic);
            let records = records.map(|(topic, key, value)| Record {
                topic: topic.to_owned(),
                key: key.to_owned(),
                value: Some(value.clone()),
            });
            return Some(records.collect());
        };
        let records = changed.into_iter().map(|(topic, key)| Record {
            value: state.replica.get(&topic, &key).cloned(),
            topic,
            key,
        });
        Some(records.collect::<Vec<_>>()).filter(|records| !records.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_returns_all_records_and_then_only_real_changes() {
        let replace = |topic, records: &[(&str, &'static str)]| {
            let records = records.iter().map(|(k, v)| ((*k).to_owned(), (*v).into()));
            TopicChange::replace(topic, records)
        };
        let cache = FeedCache::default();
        let subscription = cache.subscribe(|topic| topic == "t");
        let next = || {
            let records = subscription.try_next()?.into_iter();
            let records =
                records.map(|record| format!("{}:{}", record.key, record.value.is_some()));
            Some(records.collect::<Vec<_>>().join(" "))
        };
        assert_eq!(next(), None, "nothing is known before the first update");
        cache.apply(&[replace("t", &[("a", "1"), ("b", "1"), ("c", "1")])]);
        assert_eq!(next().unwrap(), "a:true b:true c:true");
        cache.apply(&[replace("other", &[("a", "2")])]);
        assert_eq!(next(), None);
        cache.apply(&[replace("t", &[("a", "1"), ("b", "2")])]);
        assert_eq!(next().unwrap(), "b:true c:false");
    }
}
