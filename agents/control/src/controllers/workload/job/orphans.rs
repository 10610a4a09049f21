//! Removes the Job tracking finalizer from orphaned pods, whose Job is deleted or finished and will
//! never count them.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use super::context::{TRACKING_FINALIZER, is_finished, is_managed_externally, is_tracked};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Plan, Precondition};
use crate::{finalizers, meta};

pub const CONTROLLER: Controller = Controller {
    name: "job-orphan-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Pod(OldNew { new: Some(pod), .. })
            if is_tracked(pod) && check_has_tracking_owner(state, pod).is_err() =>
        {
            enqueue.object(&pod.metadata)
        }
        Delta::Job(pair) if pair.new.as_ref().is_none_or(|job| is_finished(job)) => {
            let Some(job) = pair.latest() else { return };
            let uid = meta::uid(&job.metadata);
            state
                .pods
                .owned_by(&uid)
                .filter(|pod| is_tracked(pod))
                .for_each(|pod| enqueue.object(&pod.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pods
        .matching(|pod| pod.has_finalizer_or_extra_condition)
        .filter(|pod| is_tracked(pod))
        .for_each(|pod| enqueue.object(&pod.metadata));
}

/// Returns `Ok` if a controller is still responsible for the pod's finalizer. `Err(None)` means
/// that the pod is an orphan. `Err(Some(p))` means that its Job is missing from the cache, so the
/// write must confirm the absence with `p`.
fn check_has_tracking_owner(state: &ClusterState, pod: &Pod) -> Result<(), Option<Precondition>> {
    let Some(owner) = meta::controller_of(&pod.metadata) else {
        return Err(None);
    };
    if Kind::from_gvk(&owner.api_version, &owner.kind) != Some(Kind::Job) {
        return Ok(());
    }
    let key = ObjectKey::new(meta::namespace(&pod.metadata), owner.name.clone());
    match state
        .jobs
        .get(&key)
        .filter(|job| job.metadata.uid.as_ref() == Some(&owner.uid))
    {
        Some(job) if is_finished(job) && !is_managed_externally(job) => Err(None),
        Some(_) => Ok(()),
        None => Err(Some(Precondition::Absent {
            kind: Kind::Job,
            key,
            uid: Uid(owner.uid.clone()),
        })),
    }
}

/// Removes the tracking finalizer from one pod if it is an orphan.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pod) = input
        .state
        .pods
        .get(input.key)
        .filter(|pod| is_tracked(pod))
    else {
        return plan;
    };
    if let Err(precondition) = check_has_tracking_owner(input.state, pod) {
        plan.push(finalizers::remove(
            Kind::Pod,
            &pod.metadata,
            TRACKING_FINALIZER,
            precondition.into_iter().collect(),
        ));
    }
    plan
}
