//! The informer cache for one kind: objects by key, with an index by controlling owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::invariant::Invariant;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, check};

use crate::decoded_size::Excess;
use crate::index::Index;
use crate::lazy::{LazyObject, UnpackCounter};
use crate::meta;

/// All objects of one kind, as the informer last observed them. Returning an object unpacks it.
#[derive(Clone, Debug)]
pub struct Store<T> {
    objects: BTreeMap<Arc<ObjectKey>, LazyObject<T>>,
    by_owner: Index<Uid, Arc<ObjectKey>>,
    /// The objects without a controlling owner.
    orphans: BTreeSet<Arc<ObjectKey>>,
    unpacks: UnpackCounter,
    pub(crate) excess: Excess,
}

impl<T> Default for Store<T> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            by_owner: Index::default(),
            orphans: BTreeSet::new(),
            unpacks: UnpackCounter::default(),
            excess: Excess::default(),
        }
    }
}

impl<T: Metadata<Ty = ObjectMeta>> Store<T> {
    fn unpack<'a>(&self, object: &'a LazyObject<T>) -> &'a Arc<T> {
        if !object.is_unpacked() {
            self.unpacks.add(object.decoded_bytes());
        }
        object.unpack()
    }

    pub fn get(&self, key: &ObjectKey) -> Option<&Arc<T>> {
        self.objects.get(key).map(|object| self.unpack(object))
    }

    /// Returns the keys of all objects, without unpacking them.
    pub fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.objects.keys().map(|key| &**key)
    }

    /// Returns the objects in a namespace, ordered by name.
    pub fn in_namespace<'a>(&'a self, namespace: &str) -> impl Iterator<Item = &'a Arc<T>> {
        self.objects
            .range(ObjectKey::new(namespace, "")..)
            .take_while(move |(key, _)| key.namespace == namespace)
            .map(|(_, object)| self.unpack(object))
    }

    /// Returns all objects, ordered by namespace and name.
    pub fn all(&self) -> impl Iterator<Item = &Arc<T>> {
        self.objects.values().map(|object| self.unpack(object))
    }

    /// Returns the objects whose controlling owner has this UID.
    pub fn owned_by(&self, uid: &Uid) -> impl Iterator<Item = &Arc<T>> {
        self.by_owner.get(uid).filter_map(|key| self.get(key))
    }

    /// Returns the objects that `owner` controls or could adopt: those in its namespace that have
    /// no other controller. They are ordered by name.
    pub fn claimable_by<'a>(
        &'a self,
        owner: &ObjectMeta,
    ) -> impl Iterator<Item = &'a Arc<T>> + use<'a, T> {
        let namespace = meta::namespace(owner);
        let in_namespace = |key: &&Arc<ObjectKey>| key.namespace == namespace;
        let orphans = self
            .orphans
            .range(ObjectKey::new(namespace, "")..)
            .take_while(in_namespace);
        let owned = self.by_owner.get(&meta::uid(owner)).filter(in_namespace);
        let mut keys: Vec<_> = owned.chain(orphans).collect();
        keys.sort();
        keys.into_iter().filter_map(|key| self.get(key))
    }

    /// Inserts an object that is never packed, and returns the one that it replaces.
    pub fn upsert(&mut self, object: Arc<T>) -> Option<Arc<T>> {
        self.upsert_pinned(&object, &[])
    }

    /// Like [`Self::upsert`], for an object that was decoded from `json`.
    pub(crate) fn upsert_pinned(&mut self, object: &Arc<T>, json: &[u8]) -> Option<Arc<T>> {
        self.insert(object, LazyObject::pinned(object.clone(), json))
    }

    /// Inserts an object that was decoded from `json`, and returns the one that it replaces.
    pub(crate) fn upsert_packable(&mut self, object: &Arc<T>, json: &[u8]) -> Option<Arc<T>>
    where
        T: serde::de::DeserializeOwned + Clone,
    {
        let entry = LazyObject::new(object.clone(), Bytes::copy_from_slice(json));
        self.unpacks.add(entry.decoded_bytes());
        self.insert(object, entry)
    }

    fn insert(&mut self, object: &T, entry: LazyObject<T>) -> Option<Arc<T>> {
        let key = Arc::new(meta::key(object.metadata()));
        let old = self.remove(&key);
        match meta::controller_uid(object.metadata()) {
            Some(owner) => self.by_owner.insert(owner, key.clone()),
            None => _ = self.orphans.insert(key.clone()),
        }
        self.excess.add(&key.namespace, entry.decoded_bytes());
        self.objects.insert(key, entry);
        old
    }

    /// Removes an object and returns it.
    pub fn remove(&mut self, key: &ObjectKey) -> Option<Arc<T>> {
        let entry = self.objects.remove(key)?;
        self.excess.remove(&key.namespace, entry.decoded_bytes());
        let old = entry.unpack().clone();
        let was_indexed = match meta::controller_uid(old.metadata()) {
            Some(owner) => {
                let count = self.by_owner.count(&owner);
                self.by_owner.remove(&owner, key);
                self.by_owner.count(&owner) < count
            }
            None => self.orphans.remove(key),
        };
        check!(
            Invariant::CacheIndexed,
            was_indexed,
            "{} {key} was not indexed by its owner",
            T::KIND
        );
        Some(old)
    }

    pub fn len(&self) -> usize {
        self.objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    pub(crate) fn share_json(&mut self, key: &ObjectKey, json: crate::SharedJson) {
        if let Some(object) = self.objects.get_mut(key) {
            object.share_json(json);
        }
    }

    /// Returns the approximate memory use of the decoded objects.
    pub(crate) fn unpacked_bytes(&self) -> usize {
        self.objects.values().map(LazyObject::unpacked_bytes).sum()
    }

    /// Packs the objects that have not been accessed since the last call.
    pub(crate) fn pack_idle(&mut self) {
        self.unpacks.reset();
        self.objects.values_mut().for_each(LazyObject::pack_if_idle);
    }

    /// Returns whether so many objects were unpacked that [`Self::pack_idle`] should run now.
    pub(crate) fn needs_packing(&self) -> bool {
        self.unpacks.is_due(self.objects.len())
    }
}
