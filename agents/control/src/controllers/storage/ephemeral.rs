//! The ephemeral volume controller: creates the PVCs of a pod's generic ephemeral volumes
//! (Kubernetes `pkg/controller/volume/ephemeral`).
//!
//! The pod owns these PVCs, so the garbage collector deletes them with the pod.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Precondition};

pub const CONTROLLER: Controller = Controller {
    name: "ephemeral-volume-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn needs_ephemeral_pvcs(pod: &Pod) -> bool {
    meta::is_active(pod)
        && pod
            .spec
            .iter()
            .flat_map(|s| s.volumes.iter().flatten())
            .any(|volume| volume.ephemeral.is_some())
}

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        // A pod's volumes are immutable, so only its creation matters.
        Delta::Pod(OldNew {
            old: None,
            new: Some(pod),
        }) if needs_ephemeral_pvcs(pod) => enqueue.object(&pod.metadata),
        Delta::PersistentVolumeClaim(OldNew {
            old: Some(deleted_pvc),
            new: None,
        }) => {
            let pods = state
                .pods
                .matching_in(meta::namespace(&deleted_pvc.metadata), |pod| pod.has_pvcs)
                .into_iter()
                .filter(|pod| needs_ephemeral_pvcs(pod));
            let name = meta::name(&deleted_pvc.metadata);
            pods.filter(|pod| name.starts_with(meta::name(&pod.metadata)))
                .for_each(|pod| enqueue.object(&pod.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pods
        .matching(|pod| pod.has_pvcs)
        .filter(|pod| needs_ephemeral_pvcs(pod))
        .for_each(|pod| enqueue.object(&pod.metadata));
}

/// Creates the missing ephemeral PVCs of one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pod) = input
        .state
        .pods
        .get(input.key)
        .filter(|pod| needs_ephemeral_pvcs(pod))
    else {
        return plan;
    };
    let pod_meta = &pod.metadata;
    for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
        let Some(template) = volume
            .ephemeral
            .as_ref()
            .and_then(|e| e.volume_claim_template.as_ref())
        else {
            continue;
        };
        let name = format!("{}-{}", meta::name(pod_meta), volume.name);
        match input
            .state
            .pvcs
            .get(&ObjectKey::new(&input.key.namespace, &name))
        {
            Some(pvc) if meta::controller_uid(&pvc.metadata) == Some(meta::uid(pod_meta)) => {}
            Some(_) => {
                let message = format!(
                    "ephemeral volume {}: PVC {name:?} was not created for this pod",
                    volume.name
                );
                plan.push(Action::event(
                    Kind::Pod,
                    pod_meta,
                    EventType::Warning,
                    "FailedBinding",
                    message,
                ));
            }
            None => {
                if let Some(failure) = input.failure.filter(|f| f.object.name == name) {
                    let message = format!("ephemeral volume {}: {}", volume.name, failure.message);
                    plan.push(Action::event(
                        Kind::Pod,
                        pod_meta,
                        EventType::Warning,
                        "FailedBinding",
                        message,
                    ));
                }
                let template_meta = template.metadata.clone().unwrap_or_default();
                let object = json!({
                    "apiVersion": "v1",
                    "kind": "PersistentVolumeClaim",
                    "metadata": {
                        "name": name,
                        "namespace": pod_meta.namespace,
                        "labels": template_meta.labels,
                        "annotations": template_meta.annotations,
                        "ownerReferences": [meta::owner_ref(Kind::Pod, pod_meta)],
                    },
                    "spec": template.spec,
                });
                let pod_alive = Precondition::Alive {
                    kind: Kind::Pod,
                    key: input.key.clone(),
                    uid: meta::uid(pod_meta),
                };
                plan.push(Action::Create {
                    kind: Kind::PersistentVolumeClaim,
                    object,
                    preconditions: vec![pod_alive],
                });
            }
        }
    }
    plan
}
