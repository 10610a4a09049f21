//! [`PendingObjects`]: what the earlier writes of a transaction will store. The admission of a
//! write reads them in place of the stored objects, so a pod can follow its namespace and
//! ServiceAccount.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::Revision;

use crate::storage::Target;
use crate::storage::cache::change::CachedObject;
use crate::storage::key_write::KeyOp;

/// The resources that admission reads.
const ADMISSION_INPUTS: [&str; 12] = [
    "clusterroles",
    "ingressclasses",
    "ipaddresses",
    "limitranges",
    "namespaces",
    "priorityclasses",
    "roles",
    "runtimeclasses",
    "serviceaccounts",
    "servicecidrs",
    "services",
    "storageclasses",
];

/// The new state of each key; `None` for a deleted object. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingObjects(Arc<BTreeMap<Bytes, Option<Arc<CachedObject>>>>);

impl PendingObjects {
    /// Adds a prepared write, if admission can depend on it.
    pub(crate) fn add(&mut self, target: &Target, op: &KeyOp) {
        if !ADMISSION_INPUTS.contains(&target.resource_type.plural.as_str()) {
            return;
        }
        let object = match op {
            KeyOp::NoOp => return,
            KeyOp::Delete => None,
            KeyOp::Put(stored) => CachedObject::new(target.key(), stored, Revision::ZERO),
        };
        Arc::make_mut(&mut self.0).insert(target.key(), object.map(Arc::new));
    }

    /// Returns `None` if no earlier write concerns the object, and `Some(None)` if one deletes it.
    pub(crate) fn get(&self, target: &Target) -> Option<Option<kontiki_tree::Value>> {
        if self.0.is_empty() {
            return None;
        }
        let object = self.0.get(&target.key())?;
        Some(object.as_ref().map(|object| object.value()))
    }

    /// Applies the pending writes to the stored objects with a key prefix.
    pub(crate) fn apply_to(&self, prefix: &str, objects: &mut Vec<Arc<CachedObject>>) {
        if self.0.is_empty() {
            return;
        }
        objects.retain(|object| !self.0.contains_key(&object.key));
        let pending = self.0.iter();
        let pending = pending.filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        objects.extend(pending.filter_map(|(_, object)| object.clone()));
    }
}
