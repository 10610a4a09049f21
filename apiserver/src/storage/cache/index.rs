//! The secondary index of a resource's cache. It finds the pods of a node, and the Service that
//! holds a cluster IP or a node port, without a scan.

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_base::check;
use kontiki_base::invariant::Invariant;
use kontiki_machinery::hash::fnv64;
use kontiki_registry::admission::allocation::{self, Allocation};
use kontiki_registry::json::str_at;
use kontiki_tree::Value;

/// A value by which objects can be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexValue {
    /// The hash of a pod's `spec.nodeName`. Readers must still compare the name.
    Node(u64),
    Allocation(Allocation),
}

impl IndexValue {
    pub(crate) fn node(name: &str) -> Self {
        Self::Node(fnv64(name.as_bytes()))
    }

    /// Returns the values of an object in its storage version.
    pub(super) fn of_object(stored: &Value) -> Box<[Self]> {
        match (str_at(stored, &["apiVersion"]), str_at(stored, &["kind"])) {
            ("v1", "Pod") => [Self::node(str_at(stored, &["spec", "nodeName"]))].into(),
            ("v1", "Service") => allocation::held_by(stored)
                .into_iter()
                .map(Self::Allocation)
                .collect(),
            _ => Box::default(),
        }
    }
}

/// Pairs of a value and a storage key.
#[derive(Debug, Default)]
pub(super) struct Index(BTreeSet<(IndexValue, Bytes)>);

impl Index {
    /// Records that the values of the object at `key` have changed.
    pub(super) fn update(&mut self, key: &Bytes, old: &[IndexValue], new: &[IndexValue]) {
        if old != new {
            check!(
                Invariant::CacheIndexed,
                old.iter()
                    .all(|value| self.0.contains(&(*value, key.clone()))),
                "{key:?} is not indexed under {old:?}"
            );
            for value in old {
                self.0.remove(&(*value, key.clone()));
            }
            self.0.extend(new.iter().map(|value| (*value, key.clone())));
        }
    }

    /// Returns the keys of the objects that have `value`, in order.
    pub(super) fn keys(&self, value: IndexValue) -> impl Iterator<Item = &Bytes> {
        let entries = self.0.range((value, Bytes::new())..);
        entries.map_while(move |(found, key)| (*found == value).then_some(key))
    }
}
