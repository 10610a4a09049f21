//! The DaemonSet controller: runs one pod on every eligible node (Kubernetes
//! `pkg/controller/daemon`).

mod backoff;
mod context;
mod nodes;
mod status;
mod update;

use std::sync::Arc;
use std::time::Duration;

use context::{DaemonSetContext, event};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::controller_ref::{self, Claimant};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::controllers::revisions::{self, REVISION_HASH_LABEL, hash_of};
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{EventType, Plan};
use crate::selector;

pub const CONTROLLER: Controller = Controller {
    name: "daemonset-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::DaemonSet(OldNew { new: Some(set), .. }) => enqueue.object(&set.metadata),
        Delta::ControllerRevision(pair) => revisions::enqueue_owners(
            Kind::DaemonSet,
            pair,
            &state.daemon_sets,
            |set| &set.spec.selector,
            enqueue,
        ),
        Delta::Pod(pair) => {
            let selects = |set: &DaemonSet, labels: Option<&Labels>| {
                selector::matches(&set.spec.selector, labels)
            };
            controller_ref::enqueue_owners(
                Kind::DaemonSet,
                pair,
                &state.daemon_sets,
                selects,
                enqueue,
            );
        }
        Delta::Node(pair)
            if pair.changed(|node: &Node| (node.metadata.labels.clone(), node.spec.clone())) =>
        {
            enqueue_all(state, enqueue)
        }
        // A DaemonSet may have been observed before its namespace, in which case no pods were
        // created for it.
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => {
            state
                .daemon_sets
                .in_namespace(meta::name(&ns.metadata))
                .for_each(|set| enqueue.object(&set.metadata));
        }
        Delta::ResourceQuota(pair) => {
            let sets = usage::namespace_with_freed_quota(pair)
                .into_iter()
                .flat_map(|namespace| state.daemon_sets.in_namespace(namespace));
            let lacks_pods = |set: &&Arc<DaemonSet>| {
                set.status
                    .as_ref()
                    .is_none_or(|s| s.current_number_scheduled < s.desired_number_scheduled)
            };
            sets.filter(lacks_pods)
                .for_each(|set| enqueue.object(&set.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .daemon_sets
        .all()
        .for_each(|set| enqueue.object(&set.metadata));
}

/// Reconciles one DaemonSet.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    // While a DaemonSet is being deleted, the garbage collector decides whether and in which order
    // its pods and revisions are deleted, so no meaningful status can be calculated.
    let Some(set) = input
        .state
        .daemon_sets
        .get(input.key)
        .filter(|set| !meta::is_deleting(&set.metadata))
    else {
        return plan;
    };
    let spec = &set.spec;
    if selector::is_everything(&spec.selector) {
        let message =
            "This daemon set is selecting all pods. A non-empty selector is required.".to_owned();
        plan.push(event(set, EventType::Warning, "SelectingAll", message));
        return plan;
    }
    if let Some((reason, message)) = input.failure.and_then(|failure| failure.event("")) {
        plan.push(event(set, EventType::Warning, reason, message));
    }
    let claimant = Claimant {
        kind: Kind::DaemonSet,
        owner: &set.metadata,
        selector: &spec.selector,
        finalizer: None,
    };
    let collision_count = set.status.as_ref().and_then(|s| s.collision_count);
    let history = revisions::sync_history(
        &claimant,
        &spec.template,
        collision_count,
        input.state,
        &mut plan,
    );
    let Some(current) = history.current else {
        if history.collision_count != collision_count {
            let status = set.status.clone().unwrap_or_default();
            status::write_if_changed(
                set,
                DaemonSetStatus {
                    collision_count: history.collision_count,
                    ..status
                },
                &mut plan,
            );
        }
        return plan;
    };
    let pods = controller_ref::claim_pods(&claimant, input.state, &mut plan);
    let prototype = Pod {
        spec: Some(context::prototype_spec(spec)),
        ..Pod::default()
    };
    let ctx = DaemonSetContext {
        set,
        spec,
        hashes: std::iter::once(current)
            .chain(history.duplicates.iter().copied())
            .filter_map(|r| hash_of(r))
            .collect(),
        nodes: input
            .state
            .nodes
            .all()
            .map(|node| {
                (
                    meta::name(&node.metadata),
                    context::node_eligibility(&prototype, node),
                )
            })
            .collect(),
        pods: context::group_by_node(&pods),
        now: input.now,
    };
    status::write_if_changed(set, status::calculate(&ctx, &mut plan), &mut plan);
    nodes::manage(&ctx, &prototype, input, &mut plan);
    let is_in_use = |revision: &ControllerRevision| {
        pods.iter()
            .any(|pod| meta::label(&pod.metadata, REVISION_HASH_LABEL) == hash_of(revision))
    };
    revisions::truncate_history(
        &history.old,
        spec.revision_history_limit,
        is_in_use,
        &mut plan,
    );
    revisions::truncate_history(&history.duplicates, Some(0), is_in_use, &mut plan);
    input.continue_past_refusal(&mut plan);
    plan
}
