//! The storage of an ordinal: claims that are made before its pod and outlive it, unless `persistentVolumeClaimRetentionPolicy` says
//! otherwise. They are never deleted here: a claim that is to go with its pod or with the StatefulSet is owned by it, and the garbage
//! collector does the rest. A claim stays if its pod was gone already when its ordinal was scaled away: there is nobody to own it.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::identity::{self, claim_name, templates};
use super::view::View;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan};

/// Whether a claim has a name that a StatefulSet gives.
pub(super) fn is_of(set: &StatefulSet, claim: &str) -> bool {
    let templates = set.spec.iter().flat_map(|s| s.volume_claim_templates.iter().flatten());
    let pod_of = |template: &PersistentVolumeClaim| claim.strip_prefix(meta::name(&template.metadata))?.strip_prefix('-');
    templates.filter_map(pod_of).any(|pod| identity::ordinal(meta::name(&set.metadata), pod).is_some())
}

fn find<'a>(view: &View<'a>, name: &str) -> Option<&'a PersistentVolumeClaim> {
    let key = ObjectKey::new(meta::namespace(&view.set.metadata), name);
    view.world.claims.get(&key).map(AsRef::as_ref)
}

/// Makes the claims that an ordinal lacks. False: one of an earlier pod is still on its way out, and no pod may start with it.
pub(super) fn provide(view: &View<'_>, ordinal: i64, pod: Option<&Pod>, plan: &mut Plan) -> bool {
    let pod_name = identity::pod_name(view, ordinal);
    let uid = pod.and_then(|pod| pod.metadata.uid.as_deref());
    let mut usable = true;
    for template in templates(view) {
        let name = claim_name(template, &pod_name);
        match find(view, &name) {
            Some(claim) => usable &= !meta::deleting(&claim.metadata) && !is_garbage(view, &claim.metadata, &pod_name, uid),
            None => {
                let set = meta::name(&view.set.metadata);
                let message = format!("create Claim {name} Pod {pod_name} in StatefulSet {set} success");
                plan.push(Action::Create { kind: Kind::PersistentVolumeClaim, object: claim(view, template, name), guards: Vec::new() });
                plan.push(view.event(EventType::Normal, "SuccessfulCreate", message));
            }
        }
    }
    usable
}

fn claim(view: &View<'_>, template: &PersistentVolumeClaim, name: String) -> Value {
    let mut labels = template.metadata.labels.clone().unwrap_or_default();
    labels.extend(view.spec.selector.match_labels.clone().unwrap_or_default());
    let metadata = ObjectMeta {
        name: Some(name),
        namespace: view.set.metadata.namespace.clone(),
        labels: Some(labels),
        annotations: template.metadata.annotations.clone(),
        finalizers: template.metadata.finalizers.clone(),
        owner_references: deleted_with(view).0.then(|| vec![meta::owner_ref(Kind::StatefulSet, &view.set.metadata)]),
        ..ObjectMeta::default()
    };
    meta::to_json(&PersistentVolumeClaim { metadata, spec: template.spec.clone(), status: None })
}

/// Whether claims go with the StatefulSet, and whether they go with a pod that is scaled away.
fn deleted_with(view: &View<'_>) -> (bool, bool) {
    let policy = view.spec.persistent_volume_claim_retention_policy.as_ref();
    let deletes = |word: Option<&String>| word.is_some_and(|word| word == "Delete");
    (deletes(policy.and_then(|p| p.when_deleted.as_ref())), deletes(policy.and_then(|p| p.when_scaled.as_ref())))
}

fn names_object(owner: &OwnerReference, kind: Kind, name: &str) -> bool {
    Kind::of(&owner.api_version, &owner.kind) == Some(kind) && owner.name == name
}

/// Whether the claim belongs to an earlier pod or StatefulSet of the same name: the garbage collector will see to it.
fn is_garbage(view: &View<'_>, claim: &ObjectMeta, pod: &str, pod_uid: Option<&str>) -> bool {
    let set = &view.set.metadata;
    claim.owner_references.iter().flatten().any(|owner| {
        (names_object(owner, Kind::Pod, pod) && Some(owner.uid.as_str()) != pod_uid)
            || (names_object(owner, Kind::StatefulSet, meta::name(set)) && Some(&owner.uid) != set.uid.as_ref())
    })
}

/// Makes the claims of a pod belong to whom they are to go with.
pub(super) fn assign(view: &View<'_>, ordinal: i64, pod: &Pod, plan: &mut Plan) {
    let (set, pod_name) = (&view.set.metadata, meta::name(&pod.metadata));
    for template in templates(view) {
        let Some(claim) = find(view, &claim_name(template, pod_name)).map(|claim| &claim.metadata) else { continue };
        if meta::deleting(claim) || is_garbage(view, claim, pod_name, pod.metadata.uid.as_deref()) {
            continue;
        }
        let is_ours = |o: &OwnerReference| names_object(o, Kind::Pod, pod_name) || names_object(o, Kind::StatefulSet, meta::name(set));
        let (ours, mut owners): (Vec<_>, Vec<_>) = claim.owner_references.iter().flatten().cloned().partition(is_ours);
        let wanted = match deleted_with(view) {
            // Another controller decides about this one.
            _ if owners.iter().any(|o| o.controller == Some(true)) => None,
            (_, true) if !view.ordinals().contains(&ordinal) => Some(meta::owner_ref(Kind::Pod, &pod.metadata)),
            (true, _) => Some(meta::owner_ref(Kind::StatefulSet, set)),
            (false, _) => None,
        };
        if ours.iter().ne(wanted.iter()) {
            owners.extend(wanted);
            let mut metadata = meta::pin(claim);
            metadata["ownerReferences"] = if owners.is_empty() { Value::Null } else { json!(owners) };
            plan.push(Action::Patch {
                kind: Kind::PersistentVolumeClaim,
                key: meta::key(claim),
                patch_type: PatchType::Merge,
                patch: json!({ "metadata": metadata }),
                subresource: "",
                guards: Vec::new(),
            });
        }
    }
}
