//! Compares each write of the manual's controller with the holder of its Lease at that revision.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_sdk::{Api, Event, Selection};
use serde_json::Value;

use super::greeter::{Greeter, revision};

const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// What the servers have committed in a greeter's namespace.
pub(super) struct History {
    /// The replica that has made each write, by revision. The controller signs what it writes.
    pub(super) writes: BTreeMap<i64, Value>,
    /// Each change of the Lease's holder, by revision.
    pub(super) holders: BTreeMap<i64, Value>,
}

impl History {
    pub(super) fn read(greeter: &Greeter) -> Self {
        let mut writes = changes(greeter, &greeter.config_maps, "/data");
        writes.extend(changes(greeter, &greeter.greetings, "/status"));
        let signed = |(at, data): (i64, Value)| Some((at, data.get("replica")?.clone()));
        Self {
            writes: writes.into_iter().filter_map(signed).collect(),
            // The Lease is read last, so that its history covers all those writes.
            holders: changes(greeter, &greeter.leases, "/spec/holderIdentity"),
        }
    }

    /// Describes each write of a replica that did not hold the Lease.
    pub(super) fn violations(&self) -> Vec<String> {
        let check = |(&at, writer): (&i64, &Value)| {
            let latest = self.holders.range(..at).next_back();
            let holder = latest.map_or(&Value::Null, |(_, holder)| holder);
            (holder != writer).then(|| format!("{writer} wrote at {at}, while {holder} led"))
        };
        self.writes.iter().filter_map(check).collect()
    }
}

/// Replays a resource type's events, and returns the new values of a field by their revisions.
fn changes(greeter: &Greeter, api: &Api<Value>, field: &str) -> BTreeMap<i64, Value> {
    let last = greeter.list(api).iter().map(revision).max().unwrap();
    let watch = api.watch(&Selection::namespace(greeter.namespace));
    let mut watch = watch.unwrap().after(greeter.first_revision);
    let mut current = BTreeMap::new();
    let mut changes = BTreeMap::new();
    loop {
        let next = async { tokio::time::timeout(EVENT_TIMEOUT, watch.next()).await };
        let object = match greeter.runtime.block_on(next).unwrap().unwrap() {
            Event::Added(object) | Event::Modified(object) => object,
            other => panic!("the history is incomplete: {other:?}"),
        };
        let value = object.pointer(field).cloned().unwrap_or_default();
        let previous = current.insert(object["metadata"]["name"].to_string(), value.clone());
        if previous.as_ref() != Some(&value) {
            changes.insert(revision(&object), value);
        }
        if revision(&object) >= last {
            return changes;
        }
    }
}
