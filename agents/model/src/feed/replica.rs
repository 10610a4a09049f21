//! A node's copy of its feed.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::topic::{TopicChange, parse_bucket_topic, record_hash};
use crate::Kind;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Topic {
    records: BTreeMap<String, Bytes>,
    checksum: u64,
}

/// The records that a node has received. Empty topics are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replica {
    topics: BTreeMap<String, Topic>,
}

impl Replica {
    /// Applies a change, and calls `on_change` with the key of each record that it adds, modifies
    /// or deletes.
    pub fn apply(&mut self, change: &TopicChange, mut on_change: impl FnMut(&str)) {
        let mut topic = self.topics.remove(&change.topic).unwrap_or_default();
        let mut new_values: BTreeMap<&str, Option<&Bytes>> = BTreeMap::new();
        let old_keys: Vec<String> = if change.reset {
            topic.records.keys().cloned().collect()
        } else {
            Vec::new()
        };
        new_values.extend(old_keys.iter().map(|key| (key.as_str(), None)));
        new_values.extend(change.records.iter().map(|(k, v)| (k.as_str(), v.as_ref())));
        for (key, new) in new_values {
            if topic.records.get(key) == new {
                continue;
            }
            let old = match new {
                // A copy, because the value shares the buffer of the whole update.
                Some(new) => topic
                    .records
                    .insert(key.to_owned(), Bytes::copy_from_slice(new)),
                None => topic.records.remove(key),
            };
            for value in old.iter().chain(new) {
                topic.checksum ^= record_hash(key, value);
            }
            on_change(key);
        }
        if !topic.records.is_empty() {
            self.topics.insert(change.topic.clone(), topic);
        }
    }

    /// Returns the name and checksum of each topic, with which the node resumes the feed.
    pub fn checksums(&self) -> impl Iterator<Item = (String, u64)> {
        let topics = self.topics.iter();
        topics.map(|(name, topic)| (name.clone(), topic.checksum))
    }

    fn service_topics(&self) -> impl Iterator<Item = &Topic> {
        let topics = self.topics.iter();
        topics
            .filter(|(name, _)| matches!(parse_bucket_topic(name), Some((Kind::Service, _))))
            .map(|(_, topic)| topic)
    }

    /// Returns one checksum of all Services.
    pub fn services_checksum(&self) -> u64 {
        self.service_topics()
            .fold(0, |sum, topic| sum ^ topic.checksum)
    }

    /// Returns the Services whose `namespace/name` starts with `prefix`, by that key.
    pub fn services(&self, prefix: &str) -> BTreeMap<String, Bytes> {
        let records = self.service_topics().flat_map(|topic| {
            let from_prefix = topic.records.range(prefix.to_owned()..);
            from_prefix.take_while(|(key, _)| key.starts_with(prefix))
        });
        records
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    pub fn get(&self, topic: &str, key: &str) -> Option<&Bytes> {
        self.topics.get(topic)?.records.get(key)
    }

    /// Returns the topic, key and value of each record in the topics that `filter` accepts.
    pub fn records(
        &self,
        filter: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (&str, &str, &Bytes)> {
        let topics = self.topics.iter().filter(move |(name, _)| filter(name));
        topics.flat_map(|(name, topic)| {
            let records = topic.records.iter();
            records.map(move |(key, value)| (name.as_str(), key.as_str(), value))
        })
    }
}
