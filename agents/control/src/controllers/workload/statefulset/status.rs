//! What is said of a StatefulSet: how many pods there are, in which state, and from which template.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSetStatus;

use super::view::{View, revision_of};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan};

/// Writes the status if it is not what it should be, and asks to be woken when the next pod has been ready for long enough.
pub(super) fn write(view: &View<'_>, collisions: Option<i32>, plan: &mut Plan) {
    let old = view.set.status.as_ref();
    let status = status_of(view, old, collisions, plan);
    if Some(&status) != old {
        let mut object = meta::to_json(view.set);
        object["status"] = meta::to_json(&status);
        let expect = meta::revision(&view.set.metadata);
        plan.push(Action::Update { kind: Kind::StatefulSet, object, expect, subresource: "status" });
    }
}

fn status_of(view: &View<'_>, old: Option<&StatefulSetStatus>, collisions: Option<i32>, plan: &mut Plan) -> StatefulSetStatus {
    let (mut current, update) = match &view.templates {
        Some(templates) => (Some(templates.current.name.clone()), Some(templates.update.name.clone())),
        None => (old.and_then(|s| s.current_revision.clone()), old.and_then(|s| s.update_revision.clone())),
    };
    let min_ready = view.spec.min_ready_seconds.unwrap_or(0);
    let (mut ready, mut available, mut of_current, mut of_update) = (0, 0, 0, 0);
    for pod in view.pods.values() {
        if meta::phase(pod) == "Running" && meta::pod_ready(pod) {
            ready += 1;
            match meta::available(pod, min_ready, view.now) {
                Ok(()) => available += 1,
                Err(Some(left)) => plan.recheck_in(Duration::from_millis(u64::try_from(left).unwrap_or(0))),
                Err(None) => {}
            }
        }
        if !meta::deleting(&pod.metadata) {
            of_current += i32::from(current.as_deref() == Some(revision_of(pod)));
            of_update += i32::from(update.as_deref() == Some(revision_of(pod)));
        }
    }
    let (replicas, wanted) = (i32::try_from(view.pods.len()).unwrap_or(i32::MAX), view.replicas());
    if view.templates.is_some() && !view.updates_on_delete() && [replicas, ready, of_update] == [wanted; 3] {
        // The update is over.
        (current, of_current) = (update.clone(), of_update);
    }
    let positive = |n: i32| (n != 0).then_some(n);
    StatefulSetStatus {
        replicas,
        ready_replicas: positive(ready),
        available_replicas: Some(available),
        current_replicas: positive(of_current),
        updated_replicas: positive(of_update),
        current_revision: current,
        update_revision: update,
        collision_count: Some(collisions.unwrap_or(0)),
        // Clients take the revisions for those of the observed generation, so it advances only when its revision exists.
        observed_generation: if view.templates.is_some() { view.set.metadata.generation } else { old.and_then(|s| s.observed_generation) },
        conditions: old.and_then(|s| s.conditions.clone()),
    }
}
