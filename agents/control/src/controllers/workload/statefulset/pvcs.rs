//! Manages a StatefulSet's PVCs, which are created before their pod and outlive it unless
//! `persistentVolumeClaimRetentionPolicy` says otherwise.
//!
//! This module never deletes a PVC. It makes the pod or the StatefulSet the PVC's owner, and the
//! garbage collector deletes the PVC with that owner. If a pod was already gone when its ordinal
//! was scaled down, its PVCs have no pod to own them and are retained.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::context::StatefulSetContext;
use super::identity::{self, pvc_name_for, pvc_templates};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan};

/// Returns whether the PVC name has the form that the StatefulSet generates.
pub(super) fn is_pvc_of_set(set: &StatefulSet, pvc_name: &str) -> bool {
    let templates = set.spec.volume_claim_templates.iter().flatten();
    let pod_name_of = |template: &PersistentVolumeClaim| {
        pvc_name
            .strip_prefix(meta::name(&template.metadata))?
            .strip_prefix('-')
    };
    templates
        .filter_map(pod_name_of)
        .any(|pod| identity::parse_ordinal(meta::name(&set.metadata), pod).is_some())
}

fn get_pvc<'a>(ctx: &StatefulSetContext<'a>, name: &str) -> Option<&'a PersistentVolumeClaim> {
    let key = ObjectKey::new(meta::namespace(&ctx.set.metadata), name);
    ctx.state.pvcs.get(&key).map(AsRef::as_ref)
}

/// Creates the missing PVCs of an ordinal. Returns false if a PVC of an earlier pod is being
/// deleted or awaits garbage collection, in which case no pod may start with it.
pub(super) fn create_missing(
    ctx: &StatefulSetContext<'_>,
    ordinal: i64,
    pod: Option<&Pod>,
    plan: &mut Plan,
) -> bool {
    let pod_name = identity::pod_name(ctx, ordinal);
    let uid = pod.and_then(|pod| pod.metadata.uid.as_deref());
    let set_name = meta::name(&ctx.set.metadata);
    let mut is_usable = true;
    for template in pvc_templates(ctx) {
        let name = pvc_name_for(template, &pod_name);
        match get_pvc(ctx, &name) {
            Some(pvc) if meta::is_deleting(&pvc.metadata) => {
                is_usable = false;
                let message = format!(
                    "Create Pod {pod_name} in StatefulSet {set_name} failed error: pvc {name} is \
                     being deleted"
                );
                let event = ctx.event(EventType::Warning, "FailedCreate", message);
                plan.actions.extend(pod.is_none().then_some(event));
            }
            Some(pvc) => is_usable &= !has_stale_owner(ctx, &pvc.metadata, &pod_name, uid),
            None => {
                let message =
                    format!("Create Claim {name} Pod {pod_name} in StatefulSet {set_name} success");
                plan.push(Action::Create {
                    kind: Kind::PersistentVolumeClaim,
                    object: build_pvc(ctx, template, name),
                    preconditions: Vec::new(),
                });
                plan.push(ctx.event(EventType::Normal, "SuccessfulCreate", message));
            }
        }
    }
    is_usable
}

fn build_pvc(
    ctx: &StatefulSetContext<'_>,
    template: &PersistentVolumeClaim,
    name: String,
) -> Value {
    let mut labels = template.metadata.labels.clone().unwrap_or_default();
    labels.extend(ctx.spec.selector.match_labels.clone().unwrap_or_default());
    let mut owners = template.metadata.owner_references.clone();
    if retention_policy_deletes(ctx).0 && meta::controller_of(&template.metadata).is_none() {
        owners
            .get_or_insert_default()
            .push(meta::owner_ref(Kind::StatefulSet, &ctx.set.metadata));
    }
    let metadata = ObjectMeta {
        name: Some(name),
        namespace: ctx.set.metadata.namespace.clone(),
        labels: Some(labels),
        annotations: template.metadata.annotations.clone(),
        finalizers: template.metadata.finalizers.clone(),
        owner_references: owners,
        ..ObjectMeta::default()
    };
    meta::to_json(&PersistentVolumeClaim {
        metadata,
        spec: template.spec.clone(),
        status: None,
    })
}

/// Returns whether the retention policy is `Delete` for `whenDeleted` and for `whenScaled`, in that
/// order.
fn retention_policy_deletes(ctx: &StatefulSetContext<'_>) -> (bool, bool) {
    let policy = ctx.spec.persistent_volume_claim_retention_policy.as_ref();
    let is_delete = |policy_value: Option<&String>| {
        policy_value.is_some_and(|policy_value| policy_value == "Delete")
    };
    (
        is_delete(policy.and_then(|p| p.when_deleted.as_ref())),
        is_delete(policy.and_then(|p| p.when_scaled.as_ref())),
    )
}

fn refers_to(owner: &OwnerReference, kind: Kind, name: &str) -> bool {
    Kind::from_gvk(&owner.api_version, &owner.kind) == Some(kind) && owner.name == name
}

/// Returns whether the PVC is owned by an earlier pod or StatefulSet of the same name. The garbage
/// collector will delete such a PVC.
fn has_stale_owner(
    ctx: &StatefulSetContext<'_>,
    pvc_meta: &ObjectMeta,
    pod_name: &str,
    pod_uid: Option<&str>,
) -> bool {
    let set = &ctx.set.metadata;
    pvc_meta.owner_references.iter().flatten().any(|owner| {
        (refers_to(owner, Kind::Pod, pod_name) && Some(owner.uid.as_str()) != pod_uid)
            || (refers_to(owner, Kind::StatefulSet, meta::name(set))
                && Some(&owner.uid) != set.uid.as_ref())
    })
}

/// Reports only the first such PVC of a plan, because every change of a pod causes a reconcile.
fn report_conflicting_controller(ctx: &StatefulSetContext<'_>, pvc: &ObjectMeta, plan: &mut Plan) {
    const REASON: &str = "ConflictingController";
    let is_report = |action: &Action| matches!(action, Action::Event { reason: REASON, .. });
    if !plan.actions.iter().any(is_report) {
        let message = format!(
            "The retention policy does not apply to PVC {}, which has another controller",
            meta::name(pvc)
        );
        plan.push(ctx.event(EventType::Warning, REASON, message));
    }
}

/// Updates the owner references of a pod's PVCs to match the retention policy.
pub(super) fn sync_owner_refs(
    ctx: &StatefulSetContext<'_>,
    ordinal: i64,
    pod: &Pod,
    plan: &mut Plan,
) {
    let set = &ctx.set.metadata;
    let pod_name = meta::name(&pod.metadata);
    for template in pvc_templates(ctx) {
        let Some(pvc) = get_pvc(ctx, &pvc_name_for(template, pod_name)).map(|pvc| &pvc.metadata)
        else {
            continue;
        };
        if meta::is_deleting(pvc)
            || has_stale_owner(ctx, pvc, pod_name, pod.metadata.uid.as_deref())
        {
            continue;
        }
        let is_managed_ref = |o: &OwnerReference| {
            refers_to(o, Kind::Pod, pod_name) || refers_to(o, Kind::StatefulSet, meta::name(set))
        };
        let (managed_refs, mut owners): (Vec<_>, Vec<_>) = pvc
            .owner_references
            .iter()
            .flatten()
            .cloned()
            .partition(is_managed_ref);
        let desired_ref = match retention_policy_deletes(ctx) {
            (false, false) => None,
            _ if owners.iter().any(|o| o.controller == Some(true)) => {
                report_conflicting_controller(ctx, pvc, plan);
                None
            }
            (_, true) if !ctx.ordinals().contains(&ordinal) => {
                Some(meta::owner_ref(Kind::Pod, &pod.metadata))
            }
            (true, _) => Some(meta::owner_ref(Kind::StatefulSet, set)),
            (false, true) => None,
        };
        if managed_refs.iter().ne(desired_ref.iter()) {
            owners.extend(desired_ref);
            let mut metadata = meta::optimistic_lock(pvc);
            metadata["ownerReferences"] = if owners.is_empty() {
                Value::Null
            } else {
                json!(owners)
            };
            plan.push(Action::Patch {
                kind: Kind::PersistentVolumeClaim,
                key: meta::key(pvc),
                patch_type: PatchType::Merge,
                patch: json!({ "metadata": metadata }),
                subresource: "",
                preconditions: Vec::new(),
            });
        }
    }
}
