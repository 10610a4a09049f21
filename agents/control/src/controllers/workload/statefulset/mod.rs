//! The StatefulSet controller: manages pods with stable names, ordered creation and deletion, and
//! their own PVCs (Kubernetes `pkg/controller/statefulset`).

mod context;
mod identity;
mod pods;
mod pvcs;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use context::{SetRevisions, StatefulSetContext};
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Code;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::controller_ref::{self, Claimant, Ownership};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::controllers::revisions;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{EventType, Plan, Verb};
use crate::selector;

pub const CONTROLLER: Controller = Controller {
    name: "statefulset-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::StatefulSet(pair) => pair
            .new
            .iter()
            .for_each(|set| enqueue.object(&set.metadata)),
        Delta::Pod(pair) => {
            let selects = |set: &StatefulSet, labels: Option<&Labels>| {
                selector::matches(&set.spec.selector, labels)
            };
            controller_ref::enqueue_owners(
                Kind::StatefulSet,
                pair,
                &state.stateful_sets,
                selects,
                enqueue,
            );
        }
        Delta::ControllerRevision(pair) => revisions::enqueue_owners(
            Kind::StatefulSet,
            pair,
            &state.stateful_sets,
            |set| &set.spec.selector,
            enqueue,
        ),
        // A pod may be waiting for its predecessor's PVC to be deleted, and a PVC that was deleted
        // must be recreated.
        Delta::PersistentVolumeClaim(pair)
            if pair.changed(|c| {
                (
                    meta::is_deleting(&c.metadata),
                    c.metadata.owner_references.clone(),
                )
            }) =>
        {
            let Some(pvc) = pair.latest() else { return };
            let sets = state
                .stateful_sets
                .in_namespace(meta::namespace(&pvc.metadata));
            sets.filter(|set| pvcs::is_pvc_of_set(set, meta::name(&pvc.metadata)))
                .for_each(|set| enqueue.object(&set.metadata));
        }
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => {
            state
                .stateful_sets
                .in_namespace(meta::name(&ns.metadata))
                .for_each(|set| enqueue.object(&set.metadata));
        }
        Delta::ResourceQuota(pair) => {
            let sets = usage::namespace_with_freed_quota(pair)
                .into_iter()
                .flat_map(|namespace| state.stateful_sets.in_namespace(namespace));
            let lacks_replicas = |set: &&Arc<StatefulSet>| {
                set.status.as_ref().map_or(0, |s| s.replicas) < set.spec.replicas.unwrap_or(1)
            };
            sets.filter(lacks_replicas)
                .for_each(|set| enqueue.object(&set.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .stateful_sets
        .all()
        .for_each(|set| enqueue.object(&set.metadata));
}

/// Reconciles one StatefulSet.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(set) = input.state.stateful_sets.get(input.key) else {
        return plan;
    };
    let spec = &set.spec;
    if selector::is_everything(&spec.selector) {
        return plan;
    }
    let claimant = Claimant {
        kind: Kind::StatefulSet,
        owner: &set.metadata,
        selector: &spec.selector,
        finalizer: None,
    };
    let pods = claim_pods(set, spec, input.state, &mut plan);
    let collision_count = set.status.as_ref().and_then(|s| s.collision_count);
    let history = revisions::sync_history(
        &claimant,
        &spec.template,
        collision_count,
        input.state,
        &mut plan,
    );
    let ctx = StatefulSetContext {
        set,
        spec,
        pods,
        revisions: SetRevisions::from_history(set, &history),
        state: input.state,
        now: input.now,
    };
    status::write_if_changed(&ctx, history.collision_count, &mut plan);
    report_plan_failure(&ctx, input, &mut plan);
    if meta::is_deleting(&set.metadata) {
        // The garbage collector handles the pods of a deleted StatefulSet.
        return plan;
    }
    if let Some(set_revisions) = &ctx.revisions {
        pods::sync(&ctx, set_revisions, &mut plan);
        let is_in_use = |name: &str| {
            name == set_revisions.current.name
                || ctx
                    .pods
                    .values()
                    .any(|pod| context::revision_of(pod) == name)
        };
        // Unlike for a DaemonSet, revisions in use do not count toward the limit.
        let mut unused = [history.old, history.duplicates].concat();
        unused.retain(|revision| !is_in_use(meta::name(&revision.metadata)));
        unused.sort_by_key(|revision| revision.revision);
        revisions::truncate_history(&unused, spec.revision_history_limit, |_| false, &mut plan);
    }
    plan
}

/// Returns the StatefulSet's pods by ordinal, and plans adoptions and releases. Only pods named
/// `SET-ORDINAL` can be members. A terminated pod is adopted too, because it blocks the creation of
/// the next pod with its name.
fn claim_pods<'a>(
    set: &StatefulSet,
    spec: &StatefulSetSpec,
    state: &'a ClusterState,
    plan: &mut Plan,
) -> BTreeMap<i64, &'a Arc<Pod>> {
    let owner = &set.metadata;
    let mut owned = BTreeMap::new();
    for pod in controller_ref::candidate_pods(owner, &spec.selector, state) {
        let ordinal = identity::parse_ordinal(meta::name(owner), meta::name(&pod.metadata));
        let selected =
            ordinal.is_some() && selector::matches(&spec.selector, pod.metadata.labels.as_ref());
        match controller_ref::classify(owner, &pod.metadata, selected) {
            Ownership::Owned => owned.extend(ordinal.map(|ordinal| (ordinal, pod))),
            Ownership::Adopt => {
                plan.push(controller_ref::adopt(
                    Kind::StatefulSet,
                    owner,
                    Kind::Pod,
                    &pod.metadata,
                    None,
                ));
                owned.extend(ordinal.map(|ordinal| (ordinal, pod)));
            }
            Ownership::Release => {
                plan.push(controller_ref::release(owner, Kind::Pod, &pod.metadata))
            }
            Ownership::Foreign => {}
        }
    }
    owned
}

/// Records an event if the last plan failed. A name conflict of a ControllerRevision is resolved
/// automatically and not reported, but one of a pod needs a user's attention.
fn report_plan_failure(ctx: &StatefulSetContext<'_>, input: &Input<'_>, plan: &mut Plan) {
    let set_name = meta::name(&ctx.set.metadata);
    let Some(failure) = input.failure else { return };
    let name = &failure.object.name;
    let is_pod = identity::parse_ordinal(set_name, name).is_some();
    let (verb, reason) = match failure.verb {
        Verb::Create if is_pod || failure.code != Code::AlreadyExists => ("Create", "FailedCreate"),
        Verb::Delete => ("Delete", "FailedDelete"),
        Verb::Update | Verb::Patch if name != set_name => ("Update", "FailedUpdate"),
        _ => return,
    };
    let noun = if is_pod { "Pod " } else { "" };
    let message = format!(
        "{verb} {noun}{name} in StatefulSet {set_name} failed error: {}",
        failure.message
    );
    plan.push(ctx.event(EventType::Warning, reason, message));
}
