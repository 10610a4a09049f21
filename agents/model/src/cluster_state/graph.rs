//! The owner graph for garbage collection: minimal metadata of objects of every kind, with an index
//! from an owner's UID to its dependents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use kontiki_machinery::hash::fnv64;

use crate::index::Index;
use crate::kind::Kind;
use crate::meta;

/// Identifies an object by kind, namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    pub kind: Kind,
    pub key: ObjectKey,
}

impl ObjectId {
    /// Encodes the ID as a reconcile key, for controllers that handle objects of any kind. The name
    /// becomes `<plural>[.<group>]/<name>`.
    pub fn to_key(&self) -> ObjectKey {
        ObjectKey::new(
            self.key.namespace.clone(),
            format!("{}/{}", self.kind, self.key.name),
        )
    }

    /// Decodes a key made by [`Self::to_key`]. Returns `None` if the key is malformed or its kind
    /// is unknown.
    pub fn from_key(key: &ObjectKey) -> Option<Self> {
        let (resource, name) = key.name.split_once('/')?;
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        Some(Self {
            kind: Kind::from_resource(group, plural)?,
            key: ObjectKey::new(key.namespace.clone(), name),
        })
    }
}

/// The metadata that the owner graph stores for one object.
#[derive(Clone, Debug, PartialEq)]
pub struct GraphEntry {
    pub uid: Uid,
    pub revision: Revision,
    /// The dependents of one owner share this list.
    pub owners: Arc<[OwnerReference]>,
    pub finalizers: Vec<String>,
    /// The object has a `deletionTimestamp`.
    pub deleting: bool,
}

impl GraphEntry {
    pub fn from_metadata(meta: &ObjectMeta) -> Self {
        Self {
            uid: meta::uid(meta),
            revision: meta::revision(meta),
            owners: meta.owner_references.as_deref().unwrap_or_default().into(),
            finalizers: meta.finalizers.clone().unwrap_or_default(),
            deleting: meta::is_deleting(meta),
        }
    }

    pub fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers.iter().any(|f| f == name)
    }
}

#[derive(Clone, Debug, Default)]
pub struct OwnerGraph {
    entries: BTreeMap<Arc<ObjectId>, GraphEntry>,
    dependents: Index<Uid, Arc<ObjectId>>,
    counts_by_namespace: BTreeMap<String, BTreeMap<Kind, u64>>,
    /// The number of objects for each UID hash. It lets a search for an unknown UID return without
    /// a scan.
    uid_hashes: BTreeMap<u64, u32>,
    /// The objects that the API server cannot decode. It sends them without a UID.
    undecodable: BTreeSet<ObjectId>,
    /// The graph contains every change up to this revision.
    revision: Revision,
    /// Whether each aggregated kind is being watched, so that the graph has all of its objects.
    aggregated: BTreeMap<Kind, bool>,
    /// Set while a server that has just started looks for the objects of aggregated APIs.
    pub is_discovering: bool,
}

/// Decrements a count, and removes its entry when it reaches zero.
fn decrement<K: Ord, N: Copy + PartialOrd + std::ops::SubAssign + From<u8>>(
    counts: &mut BTreeMap<K, N>,
    key: &K,
) {
    if let Some(count) = counts.get_mut(key) {
        *count -= N::from(1);
        if *count < N::from(1) {
            counts.remove(key);
        }
    }
}

impl OwnerGraph {
    /// Inserts an entry and returns the one that it replaces.
    pub fn upsert(&mut self, id: ObjectId, mut entry: GraphEntry) -> Option<GraphEntry> {
        // Most updates change neither the identity nor the owners, and so no index.
        if let Some((known, old)) = self.entries.range_mut::<ObjectId, _>(&id..=&id).next()
            && known.kind.is_aggregated() == id.kind.is_aggregated()
            && old.uid == entry.uid
            && old.owners == entry.owners
        {
            entry.owners = old.owners.clone();
            return Some(std::mem::replace(old, entry));
        }
        let old = self.remove(&id);
        entry.owners = self.shared_owners(entry.owners);
        let id = Arc::new(id);
        for owner in entry.owners.iter() {
            self.dependents.insert(Uid(owner.uid.clone()), id.clone());
        }
        if !id.kind.is_aggregated() {
            let counts = self.counts_by_namespace.entry(id.key.namespace.clone());
            *counts.or_default().entry(id.kind).or_default() += 1;
        }
        *self
            .uid_hashes
            .entry(fnv64(entry.uid.0.as_bytes()))
            .or_default() += 1;
        if entry.uid.0.is_empty() {
            self.undecodable.insert((*id).clone());
        }
        self.entries.insert(id, entry);
        old
    }

    /// Returns an equal list that another dependent already has, or else `owners`.
    fn shared_owners(&self, owners: Arc<[OwnerReference]>) -> Arc<[OwnerReference]> {
        let Some(first) = owners.first() else {
            return Arc::default();
        };
        let uid = Uid(first.uid.clone());
        match self.dependents(&uid).next() {
            Some((_, sibling)) if sibling.owners == owners => sibling.owners.clone(),
            _ => owners,
        }
    }

    /// Removes an entry and returns it.
    pub fn remove(&mut self, id: &ObjectId) -> Option<GraphEntry> {
        let (known, old) = self.entries.remove_entry(id)?;
        self.undecodable.remove(id);
        for owner in old.owners.iter() {
            self.dependents.remove(&Uid(owner.uid.clone()), id);
        }
        if !known.kind.is_aggregated()
            && let Some(kinds) = self.counts_by_namespace.get_mut(&id.key.namespace)
        {
            decrement(kinds, &id.kind);
            if kinds.is_empty() {
                self.counts_by_namespace.remove(&id.key.namespace);
            }
        }
        decrement(&mut self.uid_hashes, &fnv64(old.uid.0.as_bytes()));
        Some(old)
    }

    /// Returns the objects that the API server cannot decode. Their UIDs and owners are unknown.
    pub fn undecodable(&self) -> impl Iterator<Item = &ObjectId> {
        self.undecodable.iter()
    }

    /// Records that the graph contains every change up to `revision`.
    pub fn advance_revision(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Returns the revision up to which the graph is complete.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn get(&self, id: &ObjectId) -> Option<&GraphEntry> {
        self.entries.get(id)
    }

    /// Records whether the objects of an aggregated kind are being watched.
    pub fn set_watched(&mut self, kind: Kind, is_watched: bool) {
        self.aggregated.insert(kind, is_watched);
    }

    /// Returns whether an object of this kind that the graph lacks can be taken as deleted.
    pub fn is_complete(&self, kind: Kind) -> bool {
        !kind.is_aggregated() || self.aggregated.get(&kind) == Some(&true)
    }

    /// Returns every aggregated kind that the graph has had.
    pub fn aggregated_kinds(&self) -> impl Iterator<Item = Kind> {
        self.aggregated.keys().copied()
    }

    /// Leaves out the objects of a CRD that has taken over the kind.
    pub fn ids_of_aggregated_kind(&self, kind: Kind) -> impl Iterator<Item = &ObjectId> {
        let ids = self.range_from(kind, "").map(|(id, _)| id);
        ids.filter(|id| id.kind.is_aggregated())
    }

    /// Returns the ID that a reference from `namespace` names, or `None` if its kind is unknown or
    /// not [complete](Self::is_complete). The owner need not exist. If the kind name is ambiguous,
    /// the owner's UID decides.
    pub fn owner_id(&self, namespace: &str, owner: &OwnerReference) -> Option<ObjectId> {
        let id = |kind: Kind| ObjectId {
            kind,
            key: ObjectKey::new(if kind.namespaced() { namespace } else { "" }, &owner.name),
        };
        let exists = |id: &ObjectId| self.get(id).is_some_and(|entry| entry.uid.0 == owner.uid);
        let kind = Kind::from_reference(&owner.api_version, &owner.kind);
        let kind = kind.filter(|kind| self.is_complete(*kind))?;
        let existing = kind.namesakes().into_iter().map(id).find(exists);
        Some(existing.unwrap_or_else(|| id(kind)))
    }

    /// Finds the object of this kind and UID in any namespace.
    pub fn find_by_uid(&self, kind: Kind, uid: &Uid) -> Option<&ObjectKey> {
        let exists = self.uid_hashes.contains_key(&fnv64(uid.0.as_bytes()));
        exists
            .then(|| {
                self.of_kind(kind)
                    .find(|(_, entry)| entry.uid == *uid)
                    .map(|(key, _)| key)
            })
            .flatten()
    }

    /// Returns the objects that have an owner reference to this UID.
    pub fn dependents(&self, uid: &Uid) -> impl Iterator<Item = (&ObjectId, &GraphEntry)> {
        self.dependents
            .get(uid)
            .filter_map(|id| Some((&**id, self.entries.get(id)?)))
    }

    /// Returns all objects of a kind.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&ObjectKey, &GraphEntry)> {
        self.range_from(kind, "")
            .map(|(id, entry)| (&id.key, entry))
    }

    /// Returns the objects of a kind in a namespace.
    pub fn in_namespace<'a>(
        &'a self,
        kind: Kind,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a GraphEntry)> {
        self.range_from(kind, namespace)
            .take_while(move |(id, _)| id.key.namespace == namespace)
            .map(|(id, entry)| (&id.key, entry))
    }

    fn range_from(
        &self,
        kind: Kind,
        namespace: &str,
    ) -> impl Iterator<Item = (&ObjectId, &GraphEntry)> {
        let start = ObjectId {
            kind,
            key: ObjectKey::new(namespace, ""),
        };
        self.entries
            .range(start..)
            .map(|(id, entry)| (&**id, entry))
            .take_while(move |(id, _)| id.kind == kind)
    }

    pub fn all(&self) -> impl Iterator<Item = (&ObjectId, &GraphEntry)> {
        self.entries.iter().map(|(id, entry)| (&**id, entry))
    }

    /// Returns the number of objects of each kind in a namespace, except for aggregated kinds.
    pub fn counts_by_kind(&self, namespace: &str) -> impl Iterator<Item = (Kind, u64)> {
        self.counts_by_namespace
            .get(namespace)
            .into_iter()
            .flatten()
            .map(|(kind, count)| (*kind, *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_graph_keeps_counts_and_edges_in_sync() {
        let mut graph = OwnerGraph::default();
        let id = |name: &str| ObjectId {
            kind: Kind::Pod,
            key: ObjectKey::new("ns", name),
        };
        let entry_owned_by = |uid: &str, owner: &str| GraphEntry {
            uid: Uid(uid.into()),
            revision: Revision::ZERO,
            owners: [OwnerReference {
                uid: owner.into(),
                ..Default::default()
            }]
            .into(),
            finalizers: vec![],
            deleting: false,
        };
        graph.upsert(id("a"), entry_owned_by("1", "x"));
        graph.upsert(id("b"), entry_owned_by("2", "x"));
        graph.upsert(id("a"), entry_owned_by("1", "y"));
        assert_eq!(graph.dependents(&Uid("x".into())).count(), 1);
        assert_eq!(
            graph.counts_by_kind("ns").collect::<Vec<_>>(),
            [(Kind::Pod, 2)]
        );
        assert_eq!(
            (
                graph.find_by_uid(Kind::Pod, &Uid("2".into())),
                graph.find_by_uid(Kind::Pod, &Uid("9".into()))
            ),
            (Some(&id("b").key), None)
        );
        assert_eq!(
            (
                graph.in_namespace(Kind::Pod, "ns").count(),
                graph.in_namespace(Kind::Pod, "nr").count()
            ),
            (2, 0)
        );
        graph.remove(&id("a"));
        graph.remove(&id("b"));
        assert_eq!(
            (
                graph.dependents.keys().count(),
                graph.counts_by_namespace.len(),
                graph.entries.len(),
                graph.uid_hashes.len()
            ),
            (0, 0, 0, 0)
        );
        assert_eq!(ObjectId::from_key(&id("a").to_key()), Some(id("a")));
    }
}
