//! A topic that every node receives: one bucket of Services, EndpointSlices or Nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_base::check;
use kontiki_base::invariant::{self, Invariant};

use super::topic::{Chunk, TopicChange, record_hash};

pub(super) struct Bucket<C> {
    topic: String,
    /// The records as of the last flush.
    records: BTreeMap<String, Bytes>,
    checksum: u64,
    /// The records that differ from `records`.
    staged: BTreeMap<String, Option<Bytes>>,
    /// The checksum after the next flush.
    staged_checksum: u64,
    /// The encoded `records`, if a node has needed them since they last changed.
    snapshot: Option<C>,
}

impl<C: Chunk> Bucket<C> {
    pub(super) fn new(topic: String) -> Self {
        Self {
            topic,
            records: BTreeMap::new(),
            checksum: 0,
            staged: BTreeMap::new(),
            staged_checksum: 0,
            snapshot: None,
        }
    }

    pub(super) fn checksum(&self) -> u64 {
        self.checksum
    }

    pub(super) fn staged_checksum(&self) -> u64 {
        self.staged_checksum
    }

    /// Sets or deletes a record at the next flush. Returns whether that changes it.
    pub(super) fn stage(&mut self, key: String, value: Option<Bytes>) -> bool {
        let flushed = self.records.get(&key);
        let replaced = self.staged.get(&key).map_or(flushed, Option::as_ref);
        if replaced != value.as_ref() {
            for value in replaced.into_iter().chain(&value) {
                self.staged_checksum ^= record_hash(&key, value);
            }
        }
        let is_changed = flushed != value.as_ref();
        if is_changed {
            self.staged.insert(key, value);
        } else {
            self.staged.remove(&key);
        }
        is_changed
    }

    /// Applies the staged changes and returns them.
    pub(super) fn flush(&mut self) -> Option<TopicChange> {
        if self.staged.is_empty() {
            return None;
        }
        self.snapshot = None;
        self.checksum = self.staged_checksum;
        let records: Vec<_> = std::mem::take(&mut self.staged).into_iter().collect();
        for (key, value) in &records {
            match value {
                Some(value) => self.records.insert(key.clone(), value.clone()),
                None => self.records.remove(key),
            };
        }
        if invariant::is_auditing() {
            let hashes = self.records.iter().map(|(k, v)| record_hash(k, v));
            check!(
                Invariant::FeedAccounting,
                hashes.fold(0, |sum, hash| sum ^ hash) == self.checksum,
                "the checksum of {} is not that of its records",
                self.topic
            );
        }
        Some(TopicChange {
            topic: self.topic.clone(),
            reset: false,
            records,
        })
    }

    /// Returns the chunk that replaces a node's copy of the topic.
    pub(super) fn snapshot(&mut self) -> C {
        let encode = || {
            let records = self.records.iter().map(|(k, v)| (k.clone(), v.clone()));
            C::encode(vec![TopicChange::replace(&self.topic, records)])
        };
        self.snapshot.get_or_insert_with(encode).clone()
    }
}
