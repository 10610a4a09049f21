//! The ReplicationController controller. It converts each object to a ReplicaSet, from which it
//! differs mainly in having a plain label map as its selector.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{
    ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus,
};
use k8s_openapi::api::core::v1::{
    ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::replicas::{self, ReplicaOwner};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::controller_ref;
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::Plan;
use crate::selector;

pub const CONTROLLER: Controller = Controller {
    name: "replication-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::ReplicationController(pair) => {
            pair.new.iter().for_each(|rc| enqueue.object(&rc.metadata))
        }
        Delta::Pod(pair) => {
            let selects = |rc: &ReplicationController, labels: Option<&Labels>| {
                selector::matches(&selector_of(rc), labels)
            };
            controller_ref::enqueue_owners(
                Kind::ReplicationController,
                pair,
                &state.replication_controllers,
                selects,
                enqueue,
            );
        }
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => {
            state
                .replication_controllers
                .in_namespace(meta::name(&ns.metadata))
                .for_each(|rc| enqueue.object(&rc.metadata));
        }
        Delta::ResourceQuota(pair) => {
            let controllers = usage::namespace_with_freed_quota(pair)
                .into_iter()
                .flat_map(|namespace| state.replication_controllers.in_namespace(namespace));
            let lacks_replicas = |rc: &&Arc<ReplicationController>| {
                rc.status.as_ref().map_or(0, |s| s.replicas)
                    < rc.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
            };
            controllers
                .filter(lacks_replicas)
                .for_each(|rc| enqueue.object(&rc.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .replication_controllers
        .all()
        .for_each(|rc| enqueue.object(&rc.metadata));
}

/// Reconciles one ReplicationController.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let Some(rc) = input.state.replication_controllers.get(input.key) else {
        return Plan::empty();
    };
    let replica_set = as_replica_set(rc);
    // The API server defaults the selector from the template's labels. If both are empty, the
    // selector would match every pod.
    if selector::is_everything(&replica_set.spec.selector) {
        return Plan::empty();
    }
    replicas::reconcile(
        ReplicaOwner {
            kind: Kind::ReplicationController,
            replica_set: &replica_set,
        },
        || meta::to_json(rc.as_ref()),
        input,
    )
}

fn selector_of(rc: &ReplicationController) -> LabelSelector {
    LabelSelector {
        match_labels: rc.spec.as_ref().and_then(|s| s.selector.clone()),
        match_expressions: None,
    }
}

fn as_replica_set(rc: &ReplicationController) -> ReplicaSet {
    let spec = rc.spec.as_ref().map(|s| ReplicaSetSpec {
        min_ready_seconds: s.min_ready_seconds,
        replicas: s.replicas,
        selector: selector_of(rc),
        template: s.template.clone(),
    });
    ReplicaSet {
        metadata: rc.metadata.clone(),
        spec: spec.unwrap_or_default(),
        status: rc.status.as_ref().map(as_replica_set_status),
    }
}

fn as_replica_set_status(status: &ReplicationControllerStatus) -> ReplicaSetStatus {
    let condition = |c: &ReplicationControllerCondition| ReplicaSetCondition {
        last_transition_time: c.last_transition_time.clone(),
        message: c.message.clone(),
        reason: c.reason.clone(),
        status: Some(c.status.clone()),
        type_: Some(c.type_.clone()),
    };
    ReplicaSetStatus {
        available_replicas: status.available_replicas,
        conditions: status
            .conditions
            .as_ref()
            .map(|list| list.iter().map(condition).collect()),
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
        terminating_replicas: None,
    }
}
