//! The node's cache of Services and EndpointSlices, indexed for DNS lookups.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Object, key_of};
use kontiki_model::Kind;
use kontiki_model::dns::{Answer, DnsIndex, QueryType, Zones};
use parking_lot::{RwLock, RwLockWriteGuard};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::feed_cache::FeedCache;
use crate::api::reflector::ReflectorEvent;

/// The data from which cluster DNS names are answered.
pub(super) struct ServiceCache {
    state: RwLock<State>,
    pub(super) zones: Zones,
}

#[derive(Default)]
struct State {
    index: DnsIndex,
    /// Whether Services (index 0) and EndpointSlices (index 1) have been listed. Negative answers
    /// are only reliable once both have.
    synced: [bool; 2],
    /// Whether the index has changed since the last snapshot.
    dirty: bool,
}

/// The operations that update the [`DnsIndex`] for one kind.
struct IndexOps<T> {
    kind: Kind,
    synced_index: usize,
    upsert: fn(&mut DnsIndex, &T),
    remove: fn(&mut DnsIndex, &ObjectKey),
    retain: fn(&mut DnsIndex, &BTreeSet<ObjectKey>),
}

const SERVICES: IndexOps<Service> = IndexOps {
    kind: Kind::Service,
    synced_index: 0,
    upsert: DnsIndex::upsert_service,
    remove: DnsIndex::remove_service,
    retain: DnsIndex::retain_services,
};
const SLICES: IndexOps<EndpointSlice> = IndexOps {
    kind: Kind::EndpointSlice,
    synced_index: 1,
    upsert: DnsIndex::upsert_slice,
    remove: DnsIndex::remove_slice,
    retain: DnsIndex::retain_slices,
};

impl ServiceCache {
    pub(super) fn new(zones: Zones) -> Self {
        Self {
            state: RwLock::default(),
            zones,
        }
    }

    /// Looks up a name. Returns `None` instead of a negative answer until the cache has synced.
    pub(super) fn lookup(&self, name: &str, query_type: QueryType) -> Option<Answer> {
        let state = self.state.read();
        let answer = state.index.lookup(&self.zones, name, query_type);
        let is_reliable = !matches!(answer, Answer::Negative { .. }) || state.synced == [true; 2];
        is_reliable.then_some(answer)
    }

    /// Keeps the cache up to date. Never returns.
    pub(super) async fn run(&self, feed: &FeedCache) {
        tokio::join!(
            feed.reflect(SERVICES.kind, None, |event| self.apply_service_event(event)),
            feed.reflect(SLICES.kind, None, |event| self.apply_slice_event(event)),
        );
    }

    pub(super) fn apply_service_event(&self, event: ReflectorEvent) {
        self.apply_event(&SERVICES, event);
    }

    pub(super) fn apply_slice_event(&self, event: ReflectorEvent) {
        self.apply_event(&SLICES, event);
    }

    /// Serializes the index and clears the dirty flag. Returns `None` if nothing has changed or the
    /// cache has not synced.
    pub(super) fn take_snapshot(&self) -> Option<Vec<u8>> {
        let mut state = self.write();
        let needs_saving = state.dirty && state.synced == [true; 2];
        needs_saving.then(|| {
            state.dirty = false;
            state.index.to_bytes()
        })
    }

    /// Loads a snapshot, unless Services or EndpointSlices have already been listed. Returns
    /// whether the snapshot was loaded.
    pub(super) fn restore(&self, snapshot: &[u8]) -> bool {
        let Some(index) = DnsIndex::from_bytes(snapshot) else {
            return false;
        };
        let mut state = self.write();
        let is_unsynced = state.synced == [false; 2];
        if is_unsynced {
            *state = State {
                index,
                synced: [true; 2],
                dirty: false,
            };
        }
        is_unsynced
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    fn apply_event<T: DeserializeOwned>(&self, ops: &IndexOps<T>, event: ReflectorEvent) {
        // Objects are parsed before the lock is taken, so that a long list does not block queries.
        let parse = |object: &Object| {
            object.parse::<T>().inspect_err(|error| {
                tracing::warn!(
                    kind = %ops.kind,
                    %error,
                    "cannot parse an object; keeping its previous DNS records"
                );
            })
        };
        match event {
            ReflectorEvent::Replace(objects) => {
                let listed_keys: BTreeSet<ObjectKey> = objects
                    .iter()
                    .filter_map(|object| object.parse::<Value>().ok())
                    .map(|object| key_of(&object))
                    .collect();
                let objects: Vec<T> = objects
                    .iter()
                    .filter_map(|object| parse(object).ok())
                    .collect();
                let mut state = self.write();
                objects
                    .iter()
                    .for_each(|object| (ops.upsert)(&mut state.index, object));
                (ops.retain)(&mut state.index, &listed_keys);
                (state.synced[ops.synced_index], state.dirty) = (true, true);
            }
            ReflectorEvent::Upsert(object) => {
                let Ok(object) = parse(&object) else { return };
                let mut state = self.write();
                (ops.upsert)(&mut state.index, &object);
                state.dirty = true;
            }
            ReflectorEvent::Delete(key) => {
                let mut state = self.write();
                (ops.remove)(&mut state.index, &key);
                state.dirty = true;
            }
        }
    }
}
