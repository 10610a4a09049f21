//! Releases ResourceClaims: removes finished pods from `status.reservedFor`, and deallocates a
//! claim when its last consumer is removed.
//!
//! A claim that a pod owns is deleted once that pod is terminal.

use std::time::Duration;

use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, mutant};

use super::resource_claim::{self, FINALIZER};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Plan, Precondition};
use crate::{finalizers, meta};

pub const CONTROLLER: Controller = Controller {
    name: "resource-claim-release-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::ResourceClaim(OldNew {
            new: Some(claim), ..
        }) => enqueue.object(&claim.metadata),
        Delta::Pod(pair) if pair.new.as_deref().is_none_or(resource_claim::is_pod_done) => {
            for pod in pair.both() {
                resource_claim::claim_keys(pod).for_each(|key| enqueue.key(key));
                for claim in state.resource_claims.owned_by(&meta::uid(&pod.metadata)) {
                    enqueue.object(&claim.metadata);
                }
            }
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .resource_claims
        .all()
        .for_each(|claim| enqueue.object(&claim.metadata));
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let Some(claim) = state.resource_claims.get(input.key) else {
        return plan;
    };
    let pod = |name: &str, uid: &str| {
        state
            .pods
            .get(&ObjectKey::new(&input.key.namespace, name))
            .filter(|pod| meta::uid(&pod.metadata).0 == uid)
    };
    let mut remaining = Vec::new();
    let mut preconditions = Vec::new();
    for consumer in resource_claim::consumers(claim) {
        match pod(&consumer.name, &consumer.uid) {
            // Consumers other than pods remove their own reservations.
            _ if consumer.resource != "pods"
                || consumer
                    .api_group
                    .as_ref()
                    .is_some_and(|group| !group.is_empty()) =>
            {
                remaining.push(consumer)
            }
            // Mutant M88: releases the claim while its pod is still terminating.
            Some(pod)
                if mutant!(
                    "M88",
                    resource_claim::is_pod_done(pod),
                    !meta::is_active(pod)
                ) => {}
            Some(_) => remaining.push(consumer),
            // The pod may be missing only because this cache lags behind the scheduler that
            // reserved the claim, so make the write conditional on the pod's absence.
            None => preconditions.push(Precondition::Absent {
                kind: Kind::Pod,
                key: ObjectKey::new(&input.key.namespace, &consumer.name),
                uid: Uid(consumer.uid.clone()),
            }),
        }
    }
    let claim_meta = &claim.metadata;
    let has_finalizer = finalizers::contains(&claim.metadata, FINALIZER);
    let should_deallocate = remaining.is_empty()
        && has_finalizer
        && meta::is_deleting(claim_meta)
        && resource_claim::allocation(claim).is_some();
    let owner_pod = meta::controller_of(claim_meta);
    if remaining.len() < resource_claim::consumers(claim).len() || should_deallocate {
        plan.push(resource_claim::retain_consumers(
            claim,
            &remaining,
            preconditions,
        ));
    } else if has_finalizer
        && resource_claim::allocation(claim).is_none()
        && meta::is_deleting(claim_meta)
    {
        // Remove the finalizer only from a claim that is being deleted: other schedulers add it
        // first, and write the allocation in a second request.
        plan.push(finalizers::remove(
            Kind::ResourceClaim,
            claim_meta,
            FINALIZER,
            Vec::new(),
        ));
    } else if !meta::is_deleting(claim_meta)
        && remaining.is_empty()
        && owner_pod
            .and_then(|owner| pod(&owner.name, &owner.uid))
            .is_some_and(|pod| meta::is_terminal(pod))
    {
        plan.push(resource_claim::delete(claim));
    }
    plan
}
