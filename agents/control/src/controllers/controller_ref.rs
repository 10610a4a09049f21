//! Adoption and release of dependents by controllers (Kubernetes `controller_ref_manager.go`).
//!
//! A matching selector never claims an object that another controller owns.

use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::controller::Enqueue;
use crate::cluster_state::{ClusterState, OldNew};
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::packed::PodSummary;
use crate::plan::{Action, PatchType, Plan, Precondition};
use crate::store::Store;
use crate::{finalizers, selector};

/// The relation between a controller and an object that it might own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The controller owns the object and keeps it.
    Owned,
    /// The object has no controller and matches the selector, and neither it nor the controller is
    /// being deleted.
    Adopt,
    /// The controller owns the object, but its selector no longer matches.
    Release,
    /// The controller must ignore the object.
    Foreign,
}

/// Decides whether `owner` keeps, adopts, releases or ignores `object`. `selected` is whether the
/// owner's selector matches the object.
pub fn classify(owner: &ObjectMeta, object: &ObjectMeta, selected: bool) -> Ownership {
    match meta::controller_of(object) {
        Some(reference) if Some(&reference.uid) == owner.uid.as_ref() => {
            // An owner that is being deleted releases nothing: the garbage collector handles its
            // dependents.
            if selected || meta::is_deleting(owner) {
                Ownership::Owned
            } else {
                Ownership::Release
            }
        }
        Some(_) => Ownership::Foreign,
        None if selected && !meta::is_deleting(owner) && !meta::is_deleting(object) => {
            Ownership::Adopt
        }
        None => Ownership::Foreign,
    }
}

/// A controller object that claims pods or ControllerRevisions (upstream's
/// `BaseControllerRefManager`).
#[derive(Clone, Copy, Debug)]
pub struct Claimant<'a> {
    pub kind: Kind,
    pub owner: &'a ObjectMeta,
    pub selector: &'a LabelSelector,
    /// A finalizer to add to adopted pods.
    pub finalizer: Option<&'a str>,
}

/// Returns the pods that `owner` controls, and the pods without a controller that match its
/// selector.
pub fn candidate_pods<'a>(
    owner: &ObjectMeta,
    selector: &LabelSelector,
    state: &'a ClusterState,
) -> Vec<&'a Arc<Pod>> {
    let namespace = meta::namespace(owner);
    let uid = meta::uid(owner);
    let owned = state.pods.owned_by(&uid);
    let mut pods: Vec<_> = owned
        .filter(|pod| meta::namespace(&pod.metadata) == namespace)
        .collect();
    let labels = selector.match_labels.as_ref();
    if state.pods.may_have_orphans(namespace, labels) {
        let is_orphan = |pod: &PodSummary| pod.controller_uid.is_none() && pod.matches(selector);
        pods.extend(state.pods.with_labels(namespace, labels, is_orphan));
        pods.sort_by_key(|pod| meta::name(&pod.metadata));
    }
    pods
}

/// Plans adoptions and releases, and returns the claimant's pods as they will be afterwards
/// (upstream's `ClaimPods`).
pub fn claim_pods<'a>(
    claimant: &Claimant<'_>,
    state: &'a ClusterState,
    plan: &mut Plan,
) -> Vec<&'a Arc<Pod>> {
    let owner = claimant.owner;
    let mut owned = Vec::new();
    for pod in candidate_pods(owner, claimant.selector, state) {
        let selected = selector::matches(claimant.selector, pod.metadata.labels.as_ref());
        match classify(owner, &pod.metadata, selected) {
            Ownership::Owned => owned.push(pod),
            // A DaemonSet deletes its terminated pods, so it adopts them too.
            Ownership::Adopt if !meta::is_terminal(pod) || claimant.kind == Kind::DaemonSet => {
                plan.push(adopt(
                    claimant.kind,
                    owner,
                    Kind::Pod,
                    &pod.metadata,
                    claimant.finalizer,
                ));
                owned.push(pod);
            }
            Ownership::Release => plan.push(release(owner, Kind::Pod, &pod.metadata)),
            Ownership::Adopt | Ownership::Foreign => {}
        }
    }
    owned
}

/// Enqueues the controller of a changed pod or, if the pod has none, every object in `owners` that
/// could adopt it.
pub fn enqueue_owners<T: Metadata<Ty = ObjectMeta>>(
    kind: Kind,
    pair: &OldNew<Pod>,
    owners: &Store<T>,
    selects: impl Fn(&T, Option<&Labels>) -> bool,
    enqueue: &mut Enqueue<'_>,
) {
    // As upstream, a status update of an orphan does not search the namespace for an owner.
    let may_be_adopted = || {
        pair.changed(|pod| {
            (
                pod.metadata.labels.clone(),
                meta::controller_uid(&pod.metadata),
            )
        })
    };
    for pod in pair.both() {
        let namespace = meta::namespace(&pod.metadata);
        if let Some(owner) = meta::controller_of(&pod.metadata) {
            if owner.kind == kind.name() {
                enqueue.key(ObjectKey::new(namespace, owner.name.clone()));
            }
            continue;
        }
        if !may_be_adopted() {
            continue;
        }
        let matching_owners = owners
            .in_namespace(namespace)
            .filter(|owner| selects(owner, pod.metadata.labels.as_ref()));
        matching_owners.for_each(|owner| enqueue.object(owner.metadata()));
    }
}

/// Makes `owner` the controller of an orphan, provided that the owner still exists and is not being
/// deleted.
pub fn adopt(
    owner_kind: Kind,
    owner: &ObjectMeta,
    kind: Kind,
    object: &ObjectMeta,
    finalizer: Option<&str>,
) -> Action {
    let mut owners = object.owner_references.clone().unwrap_or_default();
    owners.retain(|o| Some(&o.uid) != owner.uid.as_ref());
    owners.push(meta::owner_ref(owner_kind, owner));
    let mut metadata = meta::optimistic_lock(object);
    metadata["ownerReferences"] = json!(owners);
    if let Some(finalizer) = finalizer.filter(|f| !finalizers::contains(object, f)) {
        metadata["finalizers"] = json!(
            object
                .finalizers
                .iter()
                .flatten()
                .map(String::as_str)
                .chain([finalizer])
                .collect::<Vec<_>>()
        );
    }
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata }),
        subresource: "",
        preconditions: vec![Precondition::Alive {
            kind: owner_kind,
            key: meta::key(owner),
            uid: meta::uid(owner),
        }],
    }
}

/// Removes `owner` from the object's owner references.
pub fn release(owner: &ObjectMeta, kind: Kind, object: &ObjectMeta) -> Action {
    let mut owners = object.owner_references.clone().unwrap_or_default();
    owners.retain(|o| Some(&o.uid) != owner.uid.as_ref());
    let mut metadata = meta::optimistic_lock(object);
    metadata["ownerReferences"] = if owners.is_empty() {
        serde_json::Value::Null
    } else {
        json!(owners)
    };
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata }),
        subresource: "",
        preconditions: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classify_decides_adoption_and_release() {
        let meta = |uid: &str, owner: Option<&str>, deleting: bool| -> ObjectMeta {
            let owners = owner.map(|o| {
                json!([{
                    "apiVersion": "apps/v1",
                    "kind": "ReplicaSet",
                    "name": "o",
                    "uid": o,
                    "controller": true,
                }])
            });
            let deletion_timestamp = deleting.then_some("2024-01-01T00:00:00Z");
            serde_json::from_value(json!({
                "uid": uid,
                "ownerReferences": owners,
                "deletionTimestamp": deletion_timestamp,
            }))
            .unwrap()
        };
        let owner = meta("o", None, false);
        let deleting_owner = meta("o", None, true);
        let table = [
            (&owner, Some("o"), false, true, Ownership::Owned),
            (&owner, Some("o"), false, false, Ownership::Release),
            (&deleting_owner, Some("o"), false, false, Ownership::Owned),
            (&owner, Some("other"), false, true, Ownership::Foreign),
            (&owner, None, false, true, Ownership::Adopt),
            (&owner, None, true, true, Ownership::Foreign),
            (&deleting_owner, None, false, true, Ownership::Foreign),
            (&owner, None, false, false, Ownership::Foreign),
        ];
        for (i, (owner, object_owner, deleting, selected, expected)) in
            table.into_iter().enumerate()
        {
            assert_eq!(
                classify(owner, &meta("x", object_owner, deleting), selected),
                expected,
                "row {i}"
            );
        }
    }
}
