//! Creates a pod's ResourceClaims from ResourceClaimTemplates, and records their names in
//! `status.resourceClaimStatuses`.
//!
//! The controller also reserves allocated claims for a pod that was bound to its node without a
//! scheduler.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::resource_claim;
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan, Precondition};
use crate::pv_helpers::patch_status;
use crate::{meta, name};

pub const CONTROLLER: Controller = Controller {
    name: "resource-claim-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

/// Returns whether a claim should have been generated for the pod, but belongs to something else.
/// A claim that the pod already uses is never replaced.
fn is_foreign(claim: &ResourceClaim, pod: &Pod, pod_claim: &PodResourceClaim) -> bool {
    pod_claim.resource_claim_template_name.is_some()
        && meta::controller_uid(&claim.metadata) != Some(meta::uid(&pod.metadata))
        && !resource_claim::is_reserved_for(claim, pod)
}

/// Returns whether an active pod has a claim that does not exist yet or, if the pod is bound, is
/// not reserved for it.
fn needs_reconcile(pod: &Pod, state: &ClusterState) -> bool {
    let is_settled = |pod_claim| match resource_claim::claim_key(pod, pod_claim)
        .and_then(|key| state.resource_claims.get(&key))
    {
        Some(claim) if is_foreign(claim, pod, pod_claim) => false,
        Some(claim) => {
            meta::node_name(pod).is_empty() || resource_claim::is_reserved_for(claim, pod)
        }
        None => false,
    };
    meta::is_active(pod) && !resource_claim::needed_claims(pod).all(is_settled)
}

fn can_be_reserved(claim: &ResourceClaim) -> bool {
    resource_claim::allocation(claim).is_some()
        && !meta::is_deleting(&claim.metadata)
        && resource_claim::consumers(claim).len() < resource_claim::MAX_CONSUMERS
}

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let namespace = match delta {
        Delta::Pod(OldNew { new: Some(pod), .. }) if needs_reconcile(pod, state) => {
            return enqueue.object(&pod.metadata);
        }
        Delta::ResourceClaimTemplate(OldNew {
            old: None,
            new: Some(template),
        }) => meta::namespace(&template.metadata),
        Delta::ResourceClaim(pair) => {
            let owners = pair.both().filter_map(|claim| {
                let owner = meta::controller_of(&claim.metadata)?;
                let namespace = meta::namespace(&claim.metadata);
                (owner.kind == Kind::Pod.name()).then(|| ObjectKey::new(namespace, &owner.name))
            });
            let mut is_generated = false;
            for owner in owners {
                is_generated = true;
                enqueue.key(owner);
            }
            match pair.latest() {
                Some(claim) if !is_generated && pair.changed(can_be_reserved) => {
                    meta::namespace(&claim.metadata)
                }
                _ => return,
            }
        }
        _ => return,
    };
    state
        .pods
        .matching_in(namespace, |pod| pod.has_resource_claims)
        .into_iter()
        .filter(|pod| needs_reconcile(pod, state))
        .for_each(|pod| enqueue.object(&pod.metadata));
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pods
        .matching(|pod| pod.has_resource_claims)
        .filter(|pod| needs_reconcile(pod, state))
        .for_each(|pod| enqueue.object(&pod.metadata));
}

/// Generates the claim's name deterministically, so that a new leader does not create a duplicate.
fn generate_claim_name(pod: &Pod, pod_claim: &PodResourceClaim) -> String {
    let base = format!("{}-{}-", meta::name(&pod.metadata), pod_claim.name);
    name::generate(
        &base,
        &name::suffix(&[&meta::uid(&pod.metadata).0, &pod_claim.name], 0),
    )
}

/// Returns the key of the claim that the pod uses, or of the one to create. A claim can exist
/// without being in the pod's status, for example after a migration from Kubernetes.
fn choose_claim(pod: &Pod, pod_claim: &PodResourceClaim, state: &ClusterState) -> ObjectKey {
    let claims = &state.resource_claims;
    let namespace = meta::namespace(&pod.metadata);
    let recorded = resource_claim::claim_key(pod, pod_claim).filter(|key| {
        !claims
            .get(key)
            .is_some_and(|claim| is_foreign(claim, pod, pod_claim))
    });
    let unrecorded = || {
        let uid = meta::uid(&pod.metadata);
        let claim = claims.owned_by(&uid).find(|claim| {
            meta::namespace(&claim.metadata) == namespace
                && meta::annotation(&claim.metadata, resource_claim::POD_CLAIM_NAME_ANNOTATION)
                    == Some(pod_claim.name.as_str())
        })?;
        Some(meta::key(&claim.metadata))
    };
    recorded
        .or_else(unrecorded)
        .unwrap_or_else(|| ObjectKey::new(namespace, generate_claim_name(pod, pod_claim)))
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let Some(pod) = state
        .pods
        .get(input.key)
        .filter(|pod| needs_reconcile(pod, state))
    else {
        return plan;
    };
    let pod_meta = &pod.metadata;
    let mut claim_statuses = Vec::new();
    let warn = |message: String| {
        Action::event(
            Kind::Pod,
            pod_meta,
            EventType::Warning,
            "FailedResourceClaimCreation",
            message,
        )
    };
    for pod_claim in resource_claim::pod_claims(pod) {
        if !resource_claim::is_needed(pod, pod_claim) {
            claim_statuses.push(json!({"name": pod_claim.name}));
            continue;
        }
        let key = choose_claim(pod, pod_claim, state);
        let claim = state.resource_claims.get(&key);
        let template = pod_claim.resource_claim_template_name.as_ref();
        match (
            claim,
            template.map(|name| {
                (
                    name,
                    state
                        .resource_claim_templates
                        .get(&ObjectKey::new(&key.namespace, name)),
                )
            }),
        ) {
            (Some(claim), Some(_)) if is_foreign(claim, pod, pod_claim) => {
                plan.push(warn(format!(
                    "claim {}: ResourceClaim {key} was not created for this pod",
                    pod_claim.name
                )));
                continue;
            }
            (Some(claim), _) => {
                if can_be_reserved(claim)
                    && !meta::node_name(pod).is_empty()
                    && !resource_claim::is_reserved_for(claim, pod)
                {
                    plan.push(resource_claim::reserve(claim, pod, None));
                }
            }
            (None, Some((_, Some(template)))) => {
                let template = template.spec.clone().unwrap_or_default();
                let template_meta = template.metadata.unwrap_or_default();
                let mut annotations = template_meta.annotations.unwrap_or_default();
                annotations.insert(
                    resource_claim::POD_CLAIM_NAME_ANNOTATION.into(),
                    pod_claim.name.clone(),
                );
                let metadata = json!({
                    "name": key.name,
                    "namespace": key.namespace,
                    "labels": template_meta.labels,
                    "annotations": annotations,
                    "ownerReferences": [meta::owner_ref(Kind::Pod, pod_meta)],
                });
                let object = json!({
                    "apiVersion": Kind::ResourceClaim.api_version(),
                    "kind": "ResourceClaim",
                    "metadata": metadata,
                    "spec": template.spec.unwrap_or_default(),
                });
                let pod_alive = Precondition::Alive {
                    kind: Kind::Pod,
                    key: input.key.clone(),
                    uid: meta::uid(pod_meta),
                };
                plan.push(Action::Create {
                    kind: Kind::ResourceClaim,
                    object,
                    preconditions: vec![pod_alive],
                });
            }
            (None, Some((name, None))) => {
                plan.push(warn(format!(
                    "claim {}: ResourceClaimTemplate {name:?} not found",
                    pod_claim.name
                )));
                if resource_claim::claim_key(pod, pod_claim).is_none() {
                    continue;
                }
            }
            (None, None) => {}
        }
        claim_statuses.extend(
            template.map(|_| json!({"name": pod_claim.name, "resourceClaimName": key.name})),
        );
    }
    let current_statuses = pod
        .status
        .as_ref()
        .and_then(|status| status.resource_claim_statuses.as_ref());
    if !claim_statuses.is_empty()
        && meta::to_json(&current_statuses) != Value::from(claim_statuses.clone())
    {
        plan.push(patch_status(
            Kind::Pod,
            pod_meta,
            json!({"resourceClaimStatuses": claim_statuses}),
            Vec::new(),
        ));
    }
    if let Some(failure) = input.failure {
        plan.actions.insert(0, warn(failure.message.clone()));
    }
    plan
}
