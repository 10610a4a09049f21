//! The Deployment controller: keeps one ReplicaSet per pod template and rolls out template changes
//! (Kubernetes `pkg/controller/deployment`).
//!
//! A reconcile first adopts and releases ReplicaSets. It then either scales them (if the Deployment
//! is paused or its replica count changed) or advances the rollout, deletes old ReplicaSets, and
//! updates the status.

pub mod bounds;
pub mod context;
pub mod revision;
mod rollback;
pub mod rolling;
pub mod status;

use std::time::Duration;

use bounds::RolloutBounds;
use context::{DESIRED_REPLICAS_ANNOTATION, DeploymentContext};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;

use super::replicaset::desired_replicas;
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::controller_ref::{self, Ownership};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::{meta, selector};

pub const CONTROLLER: Controller = Controller {
    name: "deployment-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Deployment(pair) => pair
            .new
            .iter()
            .for_each(|deployment| enqueue.object(&deployment.metadata)),
        Delta::ReplicaSet(pair) => pair.both().for_each(|rs| enqueue_owner(state, rs, enqueue)),
        // With the Recreate strategy, new pods wait for the last old pod to terminate.
        Delta::Pod(pair) if pair.new.as_ref().is_none_or(|pod| meta::is_terminal(pod)) => {
            let Some(pod) = pair.latest() else { return };
            let Some(owner) =
                meta::controller_of(&pod.metadata).filter(|o| o.kind == Kind::ReplicaSet.name())
            else {
                return;
            };
            let rs = state.replica_sets.get(&ObjectKey::new(
                meta::namespace(&pod.metadata),
                owner.name.clone(),
            ));
            rs.into_iter()
                .filter(|rs| meta::controller_of(&rs.metadata).is_some())
                .for_each(|rs| enqueue_owner(state, rs, enqueue));
        }
        Delta::ResourceQuota(pair) => {
            let deployments = usage::namespace_with_freed_quota(pair)
                .into_iter()
                .flat_map(|namespace| state.deployments.in_namespace(namespace));
            deployments
                .filter(|deployment| status::has_create_error(deployment))
                .for_each(|deployment| enqueue.object(&deployment.metadata));
        }
        _ => {}
    }
}

/// Enqueues the Deployment that owns the ReplicaSet or, for an orphan, the Deployments that may
/// adopt it.
fn enqueue_owner(state: &ClusterState, rs: &ReplicaSet, enqueue: &mut Enqueue<'_>) {
    let namespace = meta::namespace(&rs.metadata);
    if let Some(owner) = meta::controller_of(&rs.metadata) {
        if owner.kind == Kind::Deployment.name() {
            enqueue.key(ObjectKey::new(namespace, owner.name.clone()));
        }
        return;
    }
    for deployment in state.deployments.in_namespace(namespace) {
        if selector::matches(&deployment.spec.selector, rs.metadata.labels.as_ref()) {
            enqueue.object(&deployment.metadata);
        }
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    enqueue.keys(state.deployments.keys());
}

/// Reconciles one Deployment.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(deployment) = input.state.deployments.get(input.key) else {
        return plan;
    };
    let spec = &deployment.spec;
    let ctx = build_context(deployment, input, &mut plan);
    if selector::is_everything(&spec.selector) {
        let message =
            "This deployment is selecting all pods. A non-empty selector is required.".to_owned();
        plan.push(ctx.event(EventType::Warning, "SelectingAll", message));
        return plan;
    }
    if !plan.is_noop() {
        // A ReplicaSet is being adopted or released. Deciding without it would create a second one
        // for its template.
        return plan;
    }
    if let Some(revision) = rollback::requested_revision(deployment) {
        return rollback::plan(&ctx, revision);
    }
    let mut outcome = status::SyncOutcome {
        has_collision: has_hash_collision(&ctx, input),
        ..status::SyncOutcome::default()
    };
    if !meta::is_deleting(&deployment.metadata) {
        if spec.paused == Some(true) || is_scaling_event(&ctx) {
            if !revision::sync_new_replica_set(&ctx, &mut outcome, &mut plan) {
                scale_proportionally(&ctx, &mut plan);
            }
        } else {
            roll_out(&ctx, input, &mut outcome, &mut plan);
        }
        if spec.paused == Some(true) || status::is_complete(&ctx) {
            clean_up_history(&ctx, &mut plan);
        }
    }
    status::write_if_changed(&ctx, input.now, &outcome, &mut plan);
    plan
}

/// Collects the Deployment's ReplicaSets, and plans adoptions and releases.
fn build_context<'a>(
    deployment: &'a Deployment,
    input: &Input<'a>,
    plan: &mut Plan,
) -> DeploymentContext<'a> {
    let mut replica_sets = Vec::new();
    let spec = &deployment.spec;
    for rs in input.state.replica_sets.claimable_by(&deployment.metadata) {
        let selected = selector::matches(&spec.selector, rs.metadata.labels.as_ref());
        match controller_ref::classify(&deployment.metadata, &rs.metadata, selected) {
            Ownership::Owned => replica_sets.push(rs),
            Ownership::Adopt if !selector::is_everything(&spec.selector) => {
                // The ReplicaSet counts from the next reconcile on, once its owner reference is
                // written.
                plan.push(controller_ref::adopt(
                    Kind::Deployment,
                    &deployment.metadata,
                    Kind::ReplicaSet,
                    &rs.metadata,
                    None,
                ));
            }
            Ownership::Release => plan.push(controller_ref::release(
                &deployment.metadata,
                Kind::ReplicaSet,
                &rs.metadata,
            )),
            Ownership::Adopt | Ownership::Foreign => {}
        }
    }
    replica_sets.sort_by_key(|rs| {
        (
            rs.metadata.creation_timestamp.as_ref().map(meta::millis),
            meta::name(&rs.metadata).to_owned(),
        )
    });
    let new_rs = revision::find_new_replica_set(deployment, &replica_sets);
    DeploymentContext {
        deployment,
        replica_sets,
        new_rs,
        bounds: RolloutBounds::from_deployment(deployment),
    }
}

/// Returns whether another object already has the name of the new ReplicaSet.
fn has_hash_collision(ctx: &DeploymentContext<'_>, input: &Input<'_>) -> bool {
    let new_rs_name = revision::new_replica_set_name(ctx.deployment);
    let create_conflicted = input
        .failure
        .is_some_and(|f| f.code == Code::AlreadyExists && f.object.name == new_rs_name);
    let key = ObjectKey::new(meta::namespace(&ctx.deployment.metadata), new_rs_name);
    let exists = input.state.replica_sets.get(&key).is_some();
    ctx.new_rs.is_none() && (create_conflicted || exists)
}

fn is_recreate(ctx: &DeploymentContext<'_>) -> bool {
    ctx.deployment
        .spec
        .strategy
        .as_ref()
        .is_some_and(|s| s.type_.as_deref() == Some("Recreate"))
}

/// Returns whether `spec.replicas` has changed since the ReplicaSets were last scaled. With the
/// Recreate strategy, several active ReplicaSets are never resized, because the old ones must be
/// scaled down first.
fn is_scaling_event(ctx: &DeploymentContext<'_>) -> bool {
    let active = || {
        ctx.replica_sets
            .iter()
            .filter(|rs| desired_replicas(rs) > 0)
    };
    if is_recreate(ctx) && active().count() > 1 {
        return false;
    }
    active().any(|rs| {
        let desired = meta::annotation(&rs.metadata, DESIRED_REPLICAS_ANNOTATION)
            .and_then(|d| d.parse::<i32>().ok());
        desired.is_some_and(|d| d != ctx.bounds.replicas)
    })
}

/// Scales the active ReplicaSets in proportion to their sizes, without advancing the rollout.
fn scale_proportionally(ctx: &DeploymentContext<'_>, plan: &mut Plan) {
    for (rs, size) in rolling::proportional_sizes(ctx) {
        ctx.scale(rs, size, plan);
    }
}

fn roll_out(
    ctx: &DeploymentContext<'_>,
    input: &Input<'_>,
    outcome: &mut status::SyncOutcome,
    plan: &mut Plan,
) {
    let recreate = is_recreate(ctx);
    if recreate {
        let mut scaled = false;
        for rs in ctx.old_replica_sets().filter(|rs| desired_replicas(rs) > 0) {
            ctx.scale(rs, 0, plan);
            scaled = true;
        }
        if scaled || has_old_pods_running(ctx, input) {
            return;
        }
    }
    if outcome.has_collision {
        return;
    }
    let Some(new_rs) = ctx.new_rs else {
        let size = if recreate {
            ctx.bounds.replicas
        } else {
            rolling::initial_size(ctx)
        };
        let name = revision::new_replica_set_name(ctx.deployment);
        if let Some(failure) = input.failure.filter(|failure| failure.object.name == name) {
            let message = format!(
                "Failed to create new replica set {name:?}: {}",
                failure.message
            );
            plan.push(ctx.event(
                EventType::Warning,
                status::CREATE_ERROR_REASON,
                message.clone(),
            ));
            outcome.create_error = Some(message);
        }
        revision::create_new_replica_set(ctx, size, outcome, plan);
        return;
    };
    if revision::sync_new_replica_set(ctx, outcome, plan) {
        // The next reconcile continues from the result of that write.
        return;
    }
    if recreate {
        if desired_replicas(new_rs) != ctx.bounds.replicas {
            ctx.scale(new_rs, ctx.bounds.replicas, plan);
        }
        return;
    }
    let new_size = rolling::new_replica_set_size(ctx);
    if new_size != desired_replicas(new_rs) {
        ctx.scale(new_rs, new_size, plan);
        return;
    }
    for (rs, size) in rolling::old_replica_set_sizes(ctx) {
        ctx.scale(rs, size, plan);
    }
}

/// Returns whether pods of an old template, including terminating ones, still block a Recreate
/// rollout. Until a ReplicaSet has observed that it was scaled down, it may be creating pods that
/// the cache does not show yet.
fn has_old_pods_running(ctx: &DeploymentContext<'_>, input: &Input<'_>) -> bool {
    ctx.old_replica_sets().any(|rs| {
        let observed =
            rs.status.as_ref().and_then(|s| s.observed_generation) >= rs.metadata.generation;
        !observed
            || rs.status.as_ref().is_some_and(|status| status.replicas > 0)
            || input
                .state
                .pods
                .owned_by(&meta::uid(&rs.metadata))
                .any(|p| !meta::is_terminal(p))
    })
}

/// Deletes the oldest ReplicaSets beyond the history limit.
fn clean_up_history(ctx: &DeploymentContext<'_>, plan: &mut Plan) {
    let limit = ctx.deployment.spec.revision_history_limit.unwrap_or(10);
    let Ok(limit) = usize::try_from(limit) else {
        return;
    };
    if limit == usize::try_from(i32::MAX).unwrap_or(usize::MAX) {
        return;
    }
    let mut old: Vec<_> = ctx
        .old_replica_sets()
        .filter(|rs| !meta::is_deleting(&rs.metadata))
        .collect();
    if old.len() <= limit {
        return;
    }
    old.sort_by_key(|rs| {
        (
            revision::revision_number(&rs.metadata),
            rs.metadata.creation_timestamp.as_ref().map(meta::millis),
        )
    });
    let excess = old.len() - limit;
    for rs in &old[..excess] {
        let status = rs.status.as_ref();
        let observed = status.and_then(|s| s.observed_generation) >= rs.metadata.generation;
        if status.map_or(0, |s| s.replicas) == 0 && desired_replicas(rs) == 0 && observed {
            plan.push(Action::Delete {
                kind: Kind::ReplicaSet,
                key: meta::key(&rs.metadata),
                uid: meta::uid(&rs.metadata),
                expected_revision: Some(meta::revision(&rs.metadata)),
                grace_period_seconds: None,
                propagation: None,
                preconditions: Vec::new(),
            });
        }
    }
}
