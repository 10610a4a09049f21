//! Pods bring claims of their own, which come and go with them (Kubernetes `pkg/controller/volume/ephemeral`). The garbage collector takes them
//! away: the pod owns them.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::words::tell;
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Guard, Plan};
use crate::world::{Pair, Seen, World};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "ephemeral-volume-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn brings_claims(pod: &Pod) -> bool {
    meta::active(pod) && pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()).any(|volume| volume.ephemeral.is_some())
}

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        // A pod does not change what it brings.
        Seen::Pod(Pair { old: None, new: Some(pod) }) if brings_claims(pod) => wake.object(&pod.metadata),
        Seen::PersistentVolumeClaim(Pair { old: Some(gone), new: None }) => {
            let pods = world.pods.such_in(meta::namespace(&gone.metadata), |pod| pod.claims).into_iter().filter(|pod| brings_claims(pod));
            let name = meta::name(&gone.metadata);
            pods.filter(|pod| name.starts_with(meta::name(&pod.metadata))).for_each(|pod| wake.object(&pod.metadata));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.claims).filter(|pod| brings_claims(pod)).for_each(|pod| wake.object(&pod.metadata));
}

/// One look at one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(pod) = input.world.pods.get(input.key).filter(|pod| brings_claims(pod)) else { return plan };
    let about = &pod.metadata;
    for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
        let Some(template) = volume.ephemeral.as_ref().and_then(|e| e.volume_claim_template.as_ref()) else { continue };
        let name = format!("{}-{}", meta::name(about), volume.name);
        match input.world.claims.get(&ObjectKey::new(&input.key.namespace, &name)) {
            Some(claim) if meta::controller_uid(&claim.metadata) == Some(meta::uid(about)) => {}
            Some(_) => {
                let message = format!("ephemeral volume {}: PVC {name:?} was not created for this pod", volume.name);
                plan.push(tell(Kind::Pod, about, EventType::Warning, "FailedBinding", message));
            }
            None => {
                let given = template.metadata.clone().unwrap_or_default();
                let object = json!({
                    "apiVersion": "v1",
                    "kind": "PersistentVolumeClaim",
                    "metadata": {
                        "name": name, "namespace": about.namespace, "labels": given.labels, "annotations": given.annotations,
                        "ownerReferences": [meta::owner_ref(Kind::Pod, about)],
                    },
                    "spec": template.spec,
                });
                let alive = Guard::Alive { kind: Kind::Pod, key: input.key.clone(), uid: meta::uid(about) };
                plan.push(Action::Create { kind: Kind::PersistentVolumeClaim, object, guards: vec![alive] });
            }
        }
    }
    plan
}
