//! Which pod comes or goes next. Missing pods come first, then surplus ones go, then outdated ones are replaced. Under `OrderedReady` every
//! step waits until all that went before is available; under `Parallel` only updates do.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::view::{Templates, View, going, revision_of};
use super::{claims, identity};
use crate::intstr;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// At most so many pods are created or scaled away by one plan.
const BURST: usize = 500;

/// Does what is next.
pub(super) fn act(view: &View<'_>, templates: &Templates, plan: &mut Plan) {
    // Before anything waits: a pod that is lost meanwhile must not take storage along that is wanted again.
    view.pods.iter().for_each(|(ordinal, pod)| claims::assign(view, *ordinal, pod, plan));
    if fill(view, templates, plan) && shrink(view, plan) && !view.updates_on_delete() {
        update(view, templates, plan);
    }
}

/// Makes every ordinal have its pod, the lowest first. False: there is something to wait for.
fn fill(view: &View<'_>, templates: &Templates, plan: &mut Plan) -> bool {
    let mut missing = 0;
    for ordinal in view.ordinals() {
        let Some(pod) = view.pods.get(&ordinal) else {
            missing += 1;
            create(view, templates, ordinal, plan);
            if view.ordered() || missing == BURST {
                return false;
            }
            continue;
        };
        if meta::terminal(pod) {
            // Whatever its exit code: a pod that was evicted, or whose node was shut down, may have succeeded.
            if !meta::deleting(&pod.metadata) {
                delete(view, pod, plan);
            }
        } else if !meta::deleting(&pod.metadata) {
            if meta::phase(pod) != "Running" {
                claims::provide(view, ordinal, Some(pod), plan);
            }
            identity::mend(pod, ordinal, plan);
        }
        if view.ordered() && !view.available(pod) {
            return false;
        }
    }
    true
}

fn create(view: &View<'_>, templates: &Templates, ordinal: i64, plan: &mut Plan) {
    if !view.world.namespace_active(meta::namespace(&view.set.metadata)) || !claims::provide(view, ordinal, None, plan) {
        return;
    }
    let template = if ordinal < view.first_updated() { &templates.current } else { &templates.update };
    let pod = identity::pod(view, template, ordinal);
    let message = format!("create Pod {} in StatefulSet {} successful", meta::name(&pod.metadata), meta::name(&view.set.metadata));
    plan.push(Action::Create { kind: Kind::Pod, object: meta::to_json(&pod), guards: Vec::new() });
    plan.push(view.event(EventType::Normal, "SuccessfulCreate", message));
}

fn delete(view: &View<'_>, pod: &Pod, plan: &mut Plan) {
    let (key, uid) = (meta::key(&pod.metadata), meta::uid(&pod.metadata));
    let message = format!("delete Pod {} in StatefulSet {} successful", key.name, meta::name(&view.set.metadata));
    plan.push(Action::Delete { kind: Kind::Pod, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
    plan.push(view.event(EventType::Normal, "SuccessfulDelete", message));
}

/// Lets the pods go that are too many, the highest ordinal first. False: there is something to wait for.
fn shrink(view: &View<'_>, plan: &mut Plan) -> bool {
    let wanted = view.ordinals();
    let surplus: Vec<(i64, &Arc<Pod>)> = view.pods.iter().rev().filter(|(o, _)| !wanted.contains(o)).map(|(o, pod)| (*o, *pod)).collect();
    // A pod that does not work holds up the ones above it, but not itself.
    let broken = surplus.iter().rev().find(|(_, pod)| !view.available(pod)).map(|(ordinal, _)| *ordinal);
    for (ordinal, pod) in surplus.into_iter().take(BURST) {
        let leaving = meta::deleting(&pod.metadata);
        // A pod in a terminal phase will never become available, so waiting for it would never end.
        let may_recover = !view.available(pod) && !meta::terminal(pod);
        if view.ordered() && (leaving || (may_recover && broken != Some(ordinal))) {
            return false;
        }
        if !leaving {
            delete(view, pod, plan);
        }
        if view.ordered() {
            return false;
        }
    }
    true
}

/// Replaces outdated pods, the highest ordinal first, as long as no more than `maxUnavailable` are down. Replacing one that is down already
/// costs nothing, but no more than so many are replaced at once.
fn update(view: &View<'_>, templates: &Templates, plan: &mut Plan) {
    let count = |n: i32| usize::try_from(n).unwrap_or(0);
    let most = view.rolling().and_then(|r| r.max_unavailable.as_ref()).map_or(1, |most| intstr::share(most, view.replicas(), false));
    let most = count(most.max(1));
    let wanted = || view.pods.range(view.ordinals()).rev();
    let outdated = |pod: &Pod| !going(pod) && revision_of(pod) != templates.update.name;
    let down = count(view.replicas()).saturating_sub(wanted().filter(|(_, pod)| view.available(pod)).count());
    let outdated_down = wanted().filter(|(_, pod)| outdated(pod) && !view.available(pod)).count();
    let (mut places, mut spare) = (most.saturating_sub(down - outdated_down), most.saturating_sub(down));
    for (_, pod) in wanted().filter(|(ordinal, pod)| {
        kontiki_base::mutant!("M86", **ordinal >= view.first_updated(), **ordinal > view.first_updated()) && outdated(pod)
    }) {
        let works = view.available(pod);
        if places == 0 || (works && spare == 0) {
            continue;
        }
        places -= 1;
        spare -= usize::from(works);
        delete(view, pod, plan);
    }
}
