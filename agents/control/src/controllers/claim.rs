//! Adoption and release: which objects a controller may call its own (Kubernetes `controller_ref_manager.go`). A selector alone
//! never claims an object that another controller owns.

use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::controller::Wake;
use super::finalizers;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, Guard, PatchType, Plan};
use crate::selector;
use crate::store::Store;
use crate::world::{Pair, World};

/// What an object is to a controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// Owned and selected.
    Mine,
    /// Nobody's, selected, and both sides are here to stay.
    Adopt,
    /// Owned, but no longer selected.
    Release,
    /// None of its business.
    Foreign,
}

/// Decides; `selected` says whether the controller's selector matches the object.
pub fn claim(owner: &ObjectMeta, object: &ObjectMeta, selected: bool) -> Claim {
    match meta::controller_of(object) {
        Some(reference) if Some(&reference.uid) == owner.uid.as_ref() => {
            // An owner that is going lets nothing go: the garbage collector decides about its dependents.
            if selected || meta::deleting(owner) { Claim::Mine } else { Claim::Release }
        }
        Some(_) => Claim::Foreign,
        None if selected && !meta::deleting(owner) && !meta::deleting(object) => Claim::Adopt,
        None => Claim::Foreign,
    }
}

/// A controller that claims pods.
#[derive(Clone, Copy, Debug)]
pub struct Claimant<'a> {
    /// Its kind.
    pub kind: Kind,
    /// Its metadata.
    pub owner: &'a ObjectMeta,
    /// Which pods it wants.
    pub selector: &'a LabelSelector,
    /// A finalizer that its pods have.
    pub finalizer: Option<&'a str>,
}

/// The pods that a controller owns, and those of nobody that it selects.
pub fn candidates<'a>(owner: &ObjectMeta, selector: &LabelSelector, world: &'a World) -> Vec<&'a Arc<Pod>> {
    let uid = meta::uid(owner);
    world.pods.such_in(meta::namespace(owner), |pod| pod.controller.as_ref().map_or_else(|| pod.matches(selector), |its| *its == uid))
}

/// The pods of a controller. Those that it takes in count already, those that it lets go no longer.
pub fn pods<'a>(claimant: &Claimant<'_>, world: &'a World, plan: &mut Plan) -> Vec<&'a Arc<Pod>> {
    let owner = claimant.owner;
    let mut mine = Vec::new();
    for pod in candidates(owner, claimant.selector, world) {
        let selected = selector::matches(claimant.selector, pod.metadata.labels.as_ref());
        match claim(owner, &pod.metadata, selected) {
            Claim::Mine => mine.push(pod),
            Claim::Adopt if !meta::terminal(pod) => {
                plan.push(adopt(claimant.kind, owner, Kind::Pod, &pod.metadata, claimant.finalizer));
                mine.push(pod);
            }
            Claim::Release => plan.push(release(owner, Kind::Pod, &pod.metadata)),
            Claim::Adopt | Claim::Foreign => {}
        }
    }
    mine
}

/// Wakes the controller of a pod that has changed; if it has none, those of the kind that may take it in.
pub fn wake_owners<T: Metadata<Ty = ObjectMeta>>(
    kind: Kind,
    pair: &Pair<Pod>,
    owners: &Store<T>,
    selects: impl Fn(&T, Option<&Labels>) -> bool,
    wake: &mut Wake<'_>,
) {
    for pod in pair.both() {
        let namespace = meta::namespace(&pod.metadata);
        if let Some(owner) = meta::controller_of(&pod.metadata) {
            if owner.kind == kind.word() {
                wake.key(ObjectKey::new(namespace, owner.name.clone()));
            }
            continue;
        }
        let selecting = owners.in_namespace(namespace).filter(|owner| selects(owner, pod.metadata.labels.as_ref()));
        selecting.for_each(|owner| wake.object(owner.metadata()));
    }
}

/// Makes `owner` the controller of an object that has none, provided that the owner still lives.
pub fn adopt(owner_kind: Kind, owner: &ObjectMeta, kind: Kind, object: &ObjectMeta, finalizer: Option<&str>) -> Action {
    let mut owners = object.owner_references.clone().unwrap_or_default();
    owners.retain(|o| Some(&o.uid) != owner.uid.as_ref());
    owners.push(meta::owner_ref(owner_kind, owner));
    let mut metadata = meta::pin(object);
    metadata["ownerReferences"] = json!(owners);
    if let Some(finalizer) = finalizer.filter(|f| !finalizers::holds(object, f)) {
        metadata["finalizers"] = json!(object.finalizers.iter().flatten().map(String::as_str).chain([finalizer]).collect::<Vec<_>>());
    }
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata }),
        subresource: "",
        guards: vec![Guard::Alive { kind: owner_kind, key: meta::key(owner), uid: meta::uid(owner) }],
    }
}

/// Takes `owner` out of an object's owners.
pub fn release(owner: &ObjectMeta, kind: Kind, object: &ObjectMeta) -> Action {
    let mut owners = object.owner_references.clone().unwrap_or_default();
    owners.retain(|o| Some(&o.uid) != owner.uid.as_ref());
    let mut metadata = meta::pin(object);
    metadata["ownerReferences"] = if owners.is_empty() { serde_json::Value::Null } else { json!(owners) };
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata }),
        subresource: "",
        guards: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claim_table() {
        let meta = |uid: &str, owner: Option<&str>, deleting: bool| -> ObjectMeta {
            let owners =
                owner.map(|o| json!([{ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "o", "uid": o, "controller": true }]));
            let gone = deleting.then_some("2024-01-01T00:00:00Z");
            serde_json::from_value(json!({ "uid": uid, "ownerReferences": owners, "deletionTimestamp": gone })).unwrap()
        };
        let (owner, dying) = (meta("o", None, false), meta("o", None, true));
        let table = [
            (&owner, Some("o"), false, true, Claim::Mine),
            (&owner, Some("o"), false, false, Claim::Release),
            (&dying, Some("o"), false, false, Claim::Mine),
            (&owner, Some("other"), false, true, Claim::Foreign),
            (&owner, None, false, true, Claim::Adopt),
            (&owner, None, true, true, Claim::Foreign),
            (&dying, None, false, true, Claim::Foreign),
            (&owner, None, false, false, Claim::Foreign),
        ];
        for (i, (owner, object_owner, deleting, selected, want)) in table.into_iter().enumerate() {
            assert_eq!(claim(owner, &meta("x", object_owner, deleting), selected), want, "row {i}");
        }
    }
}
