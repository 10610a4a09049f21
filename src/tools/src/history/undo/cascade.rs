//! Finds what a deletion took along: the contents of a namespace, the objects of a CRD, and the
//! dependents of an owner.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_client::json::list_at;
use serde_json::Value;

use crate::history::client::Change;
use crate::history::object::{ObjectId, uid};

pub(super) const RECLAIM_POLICY: &str = "persistentVolumeReclaimPolicy";

/// A deleted object.
#[derive(Clone, Debug)]
pub(super) struct Deleted {
    pub(super) id: ObjectId,
    /// The object before its deletion began, with all its finalizers.
    pub(super) object: Value,
    /// The revision at which the deletion began.
    pub(super) revision: i64,
    /// Whether its dependents were kept.
    pub(super) leaves_orphans: bool,
    /// It has a controller, which would nevertheless not create it again.
    pub(super) is_irreplaceable: bool,
}

impl Deleted {
    /// `change` must begin a deletion.
    pub(super) fn new(change: Change) -> Self {
        let finalizers = list_at(&change.after, &["metadata", "finalizers"]);
        Self {
            leaves_orphans: finalizers.iter().any(|name| name == "orphan"),
            is_irreplaceable: false,
            id: change.id,
            object: change.before,
            revision: change.revision,
        }
    }

    /// Returns the UIDs of the objects whose deletion takes this one along.
    fn causes<'a>(&'a self, services: &BTreeMap<&ObjectId, &'a str>) -> Vec<&'a str> {
        let Self { id, object, .. } = self;
        let account = &object["metadata"]["annotations"]["kubernetes.io/service-account.uid"];
        let service = ObjectId::new("", "services", &id.namespace, &id.name);
        let without_reference = match (id.group.as_str(), id.resource.as_str()) {
            ("", "secrets") => account.as_str(),
            ("", "endpoints") => services.get(&service).copied(),
            _ => None,
        };
        let owner_uids = owners(object).iter().map(owner_uid);
        owner_uids.chain(without_reference).collect()
    }
}

/// An owner reference that the garbage collector removed from an object that it kept.
#[derive(Clone, Debug)]
pub(super) struct Orphan {
    pub(super) id: ObjectId,
    pub(super) object: Value,
    pub(super) reference: Value,
}

pub(super) fn owners(object: &Value) -> &[Value] {
    list_at(object, &["metadata", "ownerReferences"])
}

pub(super) fn owner_uid(reference: &Value) -> &str {
    reference["uid"].as_str().unwrap_or_default()
}

fn is_crd(id: &ObjectId) -> bool {
    id.is("apiextensions.k8s.io", "customresourcedefinitions")
}

/// Returns whether deleting the object deletes others that do not refer to it.
pub(super) fn is_container(id: &ObjectId) -> bool {
    id.is("", "namespaces") || is_crd(id)
}

/// The deletions of some period.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    begun: Vec<Deleted>,
    /// The revision at which each UID was removed from the store.
    removed: BTreeMap<String, i64>,
    /// The reclaim policy of each PV when it was removed, by UID.
    reclaim_policies: BTreeMap<String, Value>,
    pub(super) orphans: Vec<Orphan>,
}

impl Deletions {
    /// Adds a change, in any order.
    pub(super) fn add(&mut self, change: Change) {
        if change.after.is_null() {
            let removed_uid = uid(&change.before).into();
            self.removed.insert(removed_uid, change.revision);
            if change.id.is("", "persistentvolumes") {
                let policy = change.before["spec"][RECLAIM_POLICY].clone();
                self.reclaim_policies
                    .insert(uid(&change.before).into(), policy);
            }
        }
        if change.begins_deletion {
            self.begun.push(Deleted::new(change));
        } else if change.is_by_cluster() && !change.after.is_null() {
            let is_kept = |old: &&Value| {
                let mut kept = owners(&change.after).iter();
                kept.any(|new| owner_uid(new) == owner_uid(old))
            };
            let dropped = owners(&change.before).iter().filter(|old| !is_kept(old));
            self.orphans.extend(dropped.map(|reference| Orphan {
                id: change.id.clone(),
                object: change.after.clone(),
                reference: reference.clone(),
            }));
        }
    }

    /// Gives a PV the reclaim policy that decided about its data. Administrators rescue a
    /// terminating PV by changing that to `Retain`.
    pub(super) fn apply_last_reclaim_policy(&self, deleted: &mut Deleted) {
        if let Some(policy) = self.reclaim_policies.get(uid(&deleted.object)) {
            deleted.object["spec"][RECLAIM_POLICY] = policy.clone();
        }
    }

    pub(super) fn is_removed(&self, deleted: &Deleted) -> bool {
        self.removed.contains_key(uid(&deleted.object))
    }

    /// Returns the object with this UID and all that its deletion took along, owners first.
    pub(super) fn cascade(&self, root_uid: &str) -> Vec<&Deleted> {
        let mut by_owner: BTreeMap<&str, Vec<&Deleted>> = BTreeMap::new();
        // Of several Services with one name, the earliest remains.
        let mut services = Vec::from_iter(self.begun.iter().filter(|d| d.id.is("", "services")));
        services.sort_by_key(|service| std::cmp::Reverse(service.revision));
        let services = services.iter().map(|s| (&s.id, uid(&s.object))).collect();
        for deleted in &self.begun {
            for cause in deleted.causes(&services) {
                by_owner.entry(cause).or_default().push(deleted);
            }
        }
        let is_root = |deleted: &&Deleted| uid(&deleted.object) == root_uid;
        let mut found = Vec::from_iter(self.begun.iter().find(is_root));
        let mut ids: BTreeSet<&ObjectId> = found.iter().map(|root| &root.id).collect();
        let mut visited = 0;
        while let Some(&cause) = found.get(visited) {
            visited += 1;
            let mut taken = by_owner.remove(uid(&cause.object)).unwrap_or_default();
            if is_container(&cause.id) {
                taken.extend(self.begun.iter().filter(|d| self.contained(cause, d)));
            }
            // A controller may have created an object again while its owner was being deleted.
            taken.sort_by_key(|deleted| deleted.revision);
            taken.retain(|deleted| deleted.revision >= cause.revision && ids.insert(&deleted.id));
            found.extend(taken);
        }
        found
    }

    fn contained(&self, container: &Deleted, deleted: &Deleted) -> bool {
        let container_name = if is_crd(&container.id) {
            &deleted.id.group_resource()
        } else {
            &deleted.id.namespace
        };
        // A later deletion belongs to another container of the same name.
        let end = self.removed.get(uid(&container.object));
        *container_name == container.id.name && end.is_none_or(|end| deleted.revision <= *end)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cascade_follows_owners_and_containers_but_not_unrelated_deletions() {
        let mut deletions = Deletions::default();
        let mut delete = |revision, resource: &str, namespace: &str, name: &str, owner: &str| {
            let metadata = json!({"uid": name, "ownerReferences": [{"uid": owner}]});
            deletions.add(Change {
                revision,
                id: ObjectId::new("", resource, namespace, name),
                begins_deletion: true,
                before: json!({ "metadata": metadata }),
                ..Change::default()
            });
        };
        delete(1, "secrets", "", "deleted-earlier", "tenant");
        delete(2, "tenants", "", "tenant", "");
        delete(3, "namespaces", "", "shop", "tenant");
        delete(3, "secrets", "shop", "inside", "");
        delete(3, "secrets", "other", "elsewhere", "");
        delete(4, "secrets", "shop", "in-the-next-shop", "");
        let found = deletions.cascade("tenant");
        let names = Vec::from_iter(found.iter().map(|deleted| deleted.id.name.as_str()));
        assert_eq!(names, ["tenant", "shop", "inside"]);
    }
}
