//! The ReplicaSet controller. The reconcile logic is in the `replicas` module.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::ReplicaSet;
use serde_json::{Value, json};

pub use super::replicas::desired_replicas;
use super::replicas::{self, ReplicaOwner};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::controller_ref;
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, PatchType, Plan};
use crate::selector;

pub const CONTROLLER: Controller = Controller {
    name: "replicaset-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::ReplicaSet(pair) => pair.new.iter().for_each(|rs| enqueue.object(&rs.metadata)),
        Delta::Pod(pair) => {
            let selects = |rs: &ReplicaSet, labels: Option<&Labels>| {
                selector::matches(&rs.spec.selector, labels)
            };
            controller_ref::enqueue_owners(
                Kind::ReplicaSet,
                pair,
                &state.replica_sets,
                selects,
                enqueue,
            );
        }
        // A ReplicaSet may have been observed before its namespace, in which case no pods were
        // created for it.
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => {
            state
                .replica_sets
                .in_namespace(meta::name(&ns.metadata))
                .for_each(|rs| enqueue.object(&rs.metadata));
        }
        // The strategy decides whether a pod on a silent node gets a spare.
        Delta::Deployment(pair) if pair.changed(|d| d.spec.strategy.clone()) => {
            let Some(deployment) = pair.latest() else {
                return;
            };
            let uid = meta::uid(&deployment.metadata);
            state
                .replica_sets
                .owned_by(&uid)
                .for_each(|rs| enqueue.object(&rs.metadata));
        }
        Delta::PersistentVolumeClaim(pair) => {
            replicas::enqueue_owners_with_pvc(pair, state, enqueue)
        }
        Delta::Node(pair) => replicas::enqueue_owners_on_node(pair, state, enqueue),
        Delta::Tick { missing_nodes } => {
            let pods = missing_nodes
                .iter()
                .flat_map(|node| state.pods_on_node(node));
            replicas::enqueue_owners(pods, enqueue)
        }
        Delta::ResourceQuota(pair) => {
            let lacks_replicas = |rs: &&Arc<ReplicaSet>| {
                rs.status.as_ref().map_or(0, |s| s.replicas) < desired_replicas(rs)
            };
            let waiting = usage::namespace_with_freed_quota(pair)
                .into_iter()
                .flat_map(|namespace| state.replica_sets.in_namespace(namespace))
                .filter(lacks_replicas);
            waiting.for_each(|rs| enqueue.object(&rs.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    enqueue.keys(state.replica_sets.keys());
}

/// Reconciles one ReplicaSet.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let Some(replica_set) = input.state.replica_sets.get(input.key) else {
        return Plan::empty();
    };
    replicas::reconcile(
        ReplicaOwner {
            kind: Kind::ReplicaSet,
            replica_set,
        },
        || meta::to_json(replica_set.as_ref()),
        input,
    )
}

/// Returns a patch that sets `spec.replicas` and the annotations, and applies only to this version
/// of the ReplicaSet.
pub fn scale_patch(rs: &ReplicaSet, replicas: i32, annotations: Value) -> Action {
    let mut metadata = meta::optimistic_lock(&rs.metadata);
    metadata["annotations"] = annotations;
    Action::Patch {
        kind: Kind::ReplicaSet,
        key: meta::key(&rs.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata, "spec": { "replicas": replicas } }),
        subresource: "",
        preconditions: Vec::new(),
    }
}
