//! Pods get claims from the templates that they name, and learn their names. A pod that came to its node without a scheduler is added to the users
//! of claims that have devices.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::words;
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::storage::words::{status, tell};
use crate::kind::Kind;
use crate::plan::{Action, EventType, Guard, Plan};
use crate::world::{Pair, Seen, World};
use crate::{meta, name};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "resource-claim-controller", reconcile, wakes, all, pace: Duration::ZERO };

/// Whether there may be something to do for a pod.
fn lacks(pod: &Pod, world: &World) -> bool {
    let settled = |wish| match words::key(pod, wish).and_then(|key| world.device_claims.get(&key)) {
        Some(claim) => meta::node_of(pod).is_empty() || words::is_reserved_for(claim, pod),
        None => false,
    };
    meta::active(pod) && !words::wishes(pod).iter().all(settled)
}

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    let namespace = match seen {
        Seen::Pod(Pair { new: Some(pod), .. }) if lacks(pod, world) => return wake.object(&pod.metadata),
        Seen::ResourceClaimTemplate(Pair { old: None, new: Some(template) }) => meta::namespace(&template.metadata),
        Seen::ResourceClaim(pair) => match pair.any().map(|claim| (claim, meta::controller_of(&claim.metadata))) {
            Some((claim, Some(owner))) if owner.kind == Kind::Pod.word() => {
                return wake.key(ObjectKey::new(meta::namespace(&claim.metadata), &owner.name));
            }
            Some((claim, _)) if pair.changed(|claim| words::allocation(claim).is_some()) => meta::namespace(&claim.metadata),
            _ => return,
        },
        _ => return,
    };
    world.pods.such_in(namespace, |pod| pod.devices).into_iter().filter(|pod| lacks(pod, world)).for_each(|pod| wake.object(&pod.metadata));
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.devices).filter(|pod| lacks(pod, world)).for_each(|pod| wake.object(&pod.metadata));
}

/// The same for every leader, so that none makes a second one.
fn name_for(pod: &Pod, wish: &PodResourceClaim) -> String {
    let base = format!("{}-{}-", meta::name(&pod.metadata), wish.name);
    name::generated(&base, &name::suffix(&[&meta::uid(&pod.metadata).0, &wish.name], 0))
}

/// One look at one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let (mut plan, world) = (Plan::nothing(), input.world);
    let Some(pod) = world.pods.get(input.key).filter(|pod| lacks(pod, world)) else { return plan };
    let (about, mut made) = (&pod.metadata, Vec::new());
    let warn = |message: String| tell(Kind::Pod, about, EventType::Warning, "FailedResourceClaimCreation", message);
    for wish in words::wishes(pod) {
        let key = words::key(pod, wish).unwrap_or_else(|| ObjectKey::new(&input.key.namespace, name_for(pod, wish)));
        let (claim, template) = (world.device_claims.get(&key), wish.resource_claim_template_name.as_ref());
        match (claim, template.map(|name| (name, world.device_templates.get(&ObjectKey::new(&key.namespace, name))))) {
            (Some(claim), Some(_)) if meta::controller_uid(&claim.metadata) != Some(meta::uid(about)) => {
                plan.push(warn(format!("claim {}: ResourceClaim {key} was not created for this pod", wish.name)));
                continue;
            }
            (Some(claim), _) => {
                let takes_more =
                    words::allocation(claim).is_some() && !meta::deleting(&claim.metadata) && words::users(claim).len() < words::USERS;
                if takes_more && !meta::node_of(pod).is_empty() && !words::is_reserved_for(claim, pod) {
                    plan.push(words::reserve(claim, pod, None));
                }
            }
            (None, Some((_, Some(template)))) => {
                let given = template.spec.metadata.clone().unwrap_or_default();
                let mut annotations = given.annotations.unwrap_or_default();
                annotations.insert(words::POD_CLAIM_NAME.into(), wish.name.clone());
                let metadata = json!({
                    "name": key.name, "namespace": key.namespace, "labels": given.labels, "annotations": annotations,
                    "ownerReferences": [meta::owner_ref(Kind::Pod, about)],
                });
                let object = json!({"apiVersion": Kind::ResourceClaim.api_version(), "kind": "ResourceClaim", "metadata": metadata, "spec": template.spec.spec});
                let alive = Guard::Alive { kind: Kind::Pod, key: input.key.clone(), uid: meta::uid(about) };
                plan.push(Action::Create { kind: Kind::ResourceClaim, object, guards: vec![alive] });
            }
            (None, Some((name, None))) => {
                plan.push(warn(format!("claim {}: ResourceClaimTemplate {name:?} not found", wish.name)));
                if words::key(pod, wish).is_none() {
                    continue;
                }
            }
            (None, None) => {}
        }
        made.extend(template.map(|_| json!({"name": wish.name, "resourceClaimName": key.name})));
    }
    let known = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_ref());
    if !made.is_empty() && meta::to_json(&known) != Value::from(made.clone()) {
        plan.push(status(Kind::Pod, about, json!({"resourceClaimStatuses": made}), Vec::new()));
    }
    if let Some(failure) = input.failure {
        plan.actions.insert(0, warn(failure.message.clone()));
    }
    plan
}
