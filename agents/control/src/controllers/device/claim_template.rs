//! Creates a pod's ResourceClaims from ResourceClaimTemplates, and records their names in
//! `status.resourceClaimStatuses`.
//!
//! The controller also reserves allocated claims for a pod that was bound to its node without a
//! scheduler.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::resource_claim;
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::storage::pv_helpers::{event_action, patch_status};
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan, Precondition};
use crate::{meta, name};

pub const CONTROLLER: Controller = Controller {
    name: "resource-claim-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

/// Returns whether an active pod has a claim that does not exist yet or, if the pod is bound, is
/// not reserved for it.
fn needs_reconcile(pod: &Pod, state: &ClusterState) -> bool {
    let is_settled = |pod_claim| match resource_claim::claim_key(pod, pod_claim)
        .and_then(|key| state.resource_claims.get(&key))
    {
        Some(claim) => {
            meta::node_name(pod).is_empty() || resource_claim::is_reserved_for(claim, pod)
        }
        None => false,
    };
    meta::is_active(pod) && !resource_claim::pod_claims(pod).iter().all(is_settled)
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
        Delta::ResourceClaim(pair) => match pair
            .latest()
            .map(|claim| (claim, meta::controller_of(&claim.metadata)))
        {
            Some((claim, Some(owner))) if owner.kind == Kind::Pod.name() => {
                return enqueue.key(ObjectKey::new(
                    meta::namespace(&claim.metadata),
                    &owner.name,
                ));
            }
            Some((claim, _))
                if pair.changed(|claim| resource_claim::allocation(claim).is_some()) =>
            {
                meta::namespace(&claim.metadata)
            }
            _ => return,
        },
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
        event_action(
            Kind::Pod,
            pod_meta,
            EventType::Warning,
            "FailedResourceClaimCreation",
            message,
        )
    };
    for pod_claim in resource_claim::pod_claims(pod) {
        let key = resource_claim::claim_key(pod, pod_claim).unwrap_or_else(|| {
            ObjectKey::new(&input.key.namespace, generate_claim_name(pod, pod_claim))
        });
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
            (Some(claim), Some(_))
                if meta::controller_uid(&claim.metadata) != Some(meta::uid(pod_meta)) =>
            {
                plan.push(warn(format!(
                    "claim {}: ResourceClaim {key} was not created for this pod",
                    pod_claim.name
                )));
                continue;
            }
            (Some(claim), _) => {
                let can_reserve = resource_claim::allocation(claim).is_some()
                    && !meta::is_deleting(&claim.metadata)
                    && resource_claim::consumers(claim).len() < resource_claim::MAX_CONSUMERS;
                if can_reserve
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
