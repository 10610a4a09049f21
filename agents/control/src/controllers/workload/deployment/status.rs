//! Calculates and writes a Deployment's status: the replica counts, and the `Available`,
//! `Progressing` and `ReplicaFailure` conditions.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use kontiki_base::env::WallMs;
use serde_json::json;

use super::super::replicaset::desired_replicas;
use super::context::{DeploymentContext, REVISION_ANNOTATION};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan};

const NEW_RS_AVAILABLE_REASON: &str = "NewReplicaSetAvailable";
const TIMED_OUT_REASON: &str = "ProgressDeadlineExceeded";
const PAUSED_REASON: &str = "DeploymentPaused";
/// The reason of the condition and of the event when the API server rejects the new ReplicaSet.
pub(crate) const CREATE_ERROR_REASON: &str = "ReplicaSetCreateError";

/// The results of one reconcile that the status reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct SyncOutcome {
    /// The name of the new ReplicaSet, if it is being created.
    pub(crate) created_name: Option<String>,
    /// The error message, if the API server rejected the last attempt to create the new ReplicaSet.
    pub(crate) create_error: Option<String>,
    /// The name of the new ReplicaSet, if it already existed.
    pub(crate) found_name: Option<String>,
    /// Whether another object has the new ReplicaSet's name.
    pub(crate) has_collision: bool,
    /// The revision of the current template, which is also annotated on the Deployment.
    pub(crate) revision: Option<String>,
}

/// Returns whether the status reports that the API server rejected the new ReplicaSet.
pub(crate) fn has_create_error(deployment: &Deployment) -> bool {
    let mut conditions = deployment
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.reason.as_deref() == Some(CREATE_ERROR_REASON))
}

fn sum_replica_sets(ctx: &DeploymentContext<'_>, count: impl Fn(&ReplicaSet) -> i32) -> i32 {
    ctx.replica_sets.iter().map(|rs| count(rs)).sum()
}

fn status_count(
    rs: &ReplicaSet,
    field: impl Fn(&k8s_openapi::api::apps::v1::ReplicaSetStatus) -> Option<i32>,
) -> i32 {
    rs.status.as_ref().and_then(field).unwrap_or(0)
}

/// Returns the status with up-to-date counts and unchanged conditions. A zero count is `None`,
/// because the API server omits it.
fn calculate_counts(ctx: &DeploymentContext<'_>) -> DeploymentStatus {
    let available = sum_replica_sets(ctx, |rs| status_count(rs, |s| s.available_replicas));
    let desired = sum_replica_sets(ctx, desired_replicas);
    let terminating = sum_replica_sets(ctx, |rs| status_count(rs, |s| s.terminating_replicas));
    let non_zero = |n: i32| (n > 0).then_some(n);
    let old = ctx.deployment.status.as_ref();
    let old_terminating = old.and_then(|s| s.terminating_replicas);
    DeploymentStatus {
        observed_generation: ctx.deployment.metadata.generation,
        replicas: non_zero(sum_replica_sets(ctx, |rs| {
            status_count(rs, |s| Some(s.replicas))
        })),
        updated_replicas: non_zero(
            ctx.new_rs
                .map_or(0, |rs| status_count(rs, |s| Some(s.replicas))),
        ),
        ready_replicas: non_zero(sum_replica_sets(ctx, |rs| {
            status_count(rs, |s| s.ready_replicas)
        })),
        available_replicas: non_zero(available),
        unavailable_replicas: non_zero(desired - available),
        terminating_replicas: if old_terminating.unwrap_or(0) == terminating {
            old_terminating
        } else {
            Some(terminating)
        },
        collision_count: old.and_then(|s| s.collision_count),
        conditions: old.and_then(|s| s.conditions.clone()),
    }
}

/// Returns whether the rollout is complete: all pods have the current template and are available.
pub(crate) fn is_complete(ctx: &DeploymentContext<'_>) -> bool {
    is_status_complete(ctx, &calculate_counts(ctx))
}

fn is_status_complete(ctx: &DeploymentContext<'_>, status: &DeploymentStatus) -> bool {
    let desired = Some(ctx.bounds.replicas).filter(|n| *n > 0);
    status.updated_replicas == desired
        && status.replicas == desired
        && status.available_replicas == desired
        && {
            // The status was just calculated for the current generation, but the new ReplicaSet
            // must also exist.
            ctx.new_rs.is_some()
        }
}

/// Writes the status if it has changed, and requeues the Deployment for its progress deadline.
pub(crate) fn write_if_changed(
    ctx: &DeploymentContext<'_>,
    now: WallMs,
    outcome: &SyncOutcome,
    plan: &mut Plan,
) {
    let old = ctx.deployment.status.clone().unwrap_or_default();
    let mut status = calculate_counts(ctx);
    if outcome.has_collision {
        status.collision_count = Some(old.collision_count.unwrap_or(0) + 1);
    }
    let mut conditions = Conditions {
        list: status.conditions.take().unwrap_or_default(),
        now,
    };
    let is_available = status.available_replicas.unwrap_or(0) >= ctx.bounds.min_available();
    if is_available {
        conditions.set(
            "Available",
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.".into(),
        );
    } else {
        conditions.set(
            "Available",
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.".into(),
        );
    }
    if !meta::is_deleting(&ctx.deployment.metadata) {
        sync_progressing(ctx, &old, &status, outcome, &mut conditions, plan);
    }
    sync_replica_failure(ctx, &mut conditions);
    status.conditions = (!conditions.list.is_empty()).then_some(conditions.list);
    let stored_revision = meta::annotation(&ctx.deployment.metadata, REVISION_ANNOTATION);
    let revision = outcome.revision.as_deref().or(stored_revision);
    if Some(&status) == ctx.deployment.status.as_ref() && revision == stored_revision {
        return;
    }
    // To clients, an absent count means that it is unknown.
    status.terminating_replicas.get_or_insert(0);
    let mut object = meta::to_json(ctx.deployment);
    object["status"] = meta::to_json(&status);
    // The annotation is written with the status, because writing it any other way would increment
    // the Deployment's generation.
    if let Some(revision) = revision {
        object["metadata"]["annotations"][REVISION_ANNOTATION] = json!(revision);
    }
    let expected_revision = meta::revision(&ctx.deployment.metadata);
    // The status does not depend on the other writes and goes first, because one of them may change
    // the Deployment's resource version.
    plan.actions.insert(
        0,
        Action::Update {
            kind: Kind::Deployment,
            object,
            expected_revision,
            subresource: "status",
        },
    );
}

fn progress_deadline_ms(ctx: &DeploymentContext<'_>) -> Option<i64> {
    let seconds = ctx.deployment.spec.progress_deadline_seconds?;
    (seconds != i32::MAX).then_some(i64::from(seconds) * 1000)
}

fn sync_progressing(
    ctx: &DeploymentContext<'_>,
    old: &DeploymentStatus,
    status: &DeploymentStatus,
    outcome: &SyncOutcome,
    conditions: &mut Conditions,
    plan: &mut Plan,
) {
    let Some(deadline) = progress_deadline_ms(ctx) else {
        conditions.remove("Progressing");
        return;
    };
    let paused = ctx.deployment.spec.paused == Some(true);
    let reason = conditions.reason("Progressing").to_owned();
    if paused {
        if reason != PAUSED_REASON && reason != TIMED_OUT_REASON {
            conditions.set(
                "Progressing",
                "Unknown",
                PAUSED_REASON,
                "Deployment is paused".into(),
            );
        }
        return;
    }
    if reason == PAUSED_REASON {
        conditions.set(
            "Progressing",
            "Unknown",
            "DeploymentResumed",
            "Deployment is resumed".into(),
        );
    }
    if let Some(message) = &outcome.create_error {
        conditions.set("Progressing", "False", CREATE_ERROR_REASON, message.clone());
        return;
    }
    if let Some(created) = &outcome.created_name {
        conditions.set(
            "Progressing",
            "True",
            "NewReplicaSetCreated",
            format!("Created new replica set \"{created}\""),
        );
        plan.requeue_after(duration_from_ms(deadline + 1000));
        return;
    }
    if let Some(found) = outcome
        .found_name
        .as_ref()
        .filter(|_| conditions.get("Progressing").is_none() || reason == CREATE_ERROR_REASON)
    {
        conditions.set(
            "Progressing",
            "True",
            "FoundNewReplicaSet",
            format!("Found new replica set \"{found}\""),
        );
    }
    let was_complete = status.replicas == status.updated_replicas
        && conditions.reason("Progressing") == NEW_RS_AVAILABLE_REASON;
    if was_complete && ctx.new_rs.is_some() {
        return;
    }
    let subject = match ctx.new_rs {
        Some(rs) => format!("ReplicaSet \"{}\"", meta::name(&rs.metadata)),
        None => format!("Deployment \"{}\"", meta::name(&ctx.deployment.metadata)),
    };
    if is_status_complete(ctx, status) {
        conditions.set(
            "Progressing",
            "True",
            NEW_RS_AVAILABLE_REASON,
            format!("{subject} has successfully progressed."),
        );
        return;
    }
    if has_progressed(old, status) {
        conditions.touch(
            "Progressing",
            "True",
            "ReplicaSetUpdated",
            format!("{subject} is progressing."),
        );
    }
    let Some(current) = conditions.get("Progressing") else {
        return;
    };
    if matches!(
        current.reason.as_deref(),
        Some(NEW_RS_AVAILABLE_REASON | TIMED_OUT_REASON)
    ) {
        return;
    }
    let since = current
        .last_update_time
        .as_ref()
        .or(current.last_transition_time.as_ref())
        .map_or(conditions.now.0, meta::millis);
    let remaining_ms = since + deadline - conditions.now.0;
    if remaining_ms < 0 {
        conditions.set(
            "Progressing",
            "False",
            TIMED_OUT_REASON,
            format!("{subject} has timed out progressing."),
        );
    } else {
        plan.requeue_after(duration_from_ms(remaining_ms + 1000));
    }
}

fn duration_from_ms(ms: i64) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}

fn has_progressed(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let or_zero = |count: Option<i32>| count.unwrap_or(0);
    or_zero(new.updated_replicas) > or_zero(old.updated_replicas)
        || or_zero(new.replicas) - or_zero(new.updated_replicas)
            < or_zero(old.replicas) - or_zero(old.updated_replicas)
        || or_zero(new.ready_replicas) > or_zero(old.ready_replicas)
        || or_zero(new.available_replicas) > or_zero(old.available_replicas)
}

fn sync_replica_failure(ctx: &DeploymentContext<'_>, conditions: &mut Conditions) {
    let find_failure = |rs: &ReplicaSet| {
        let list = rs.status.as_ref()?.conditions.as_ref()?;
        list.iter()
            .find(|c| c.type_.as_deref() == Some("ReplicaFailure"))
            .cloned()
    };
    let found = ctx
        .new_rs
        .and_then(|rs| find_failure(rs))
        .or_else(|| ctx.old_replica_sets().find_map(|rs| find_failure(rs)));
    match found {
        Some(c) => {
            let reason = c.reason.unwrap_or_default();
            let message = c.message.unwrap_or_default();
            conditions.set_owned(
                "ReplicaFailure",
                c.status.unwrap_or_default(),
                reason,
                message,
            );
        }
        None => conditions.remove("ReplicaFailure"),
    }
}

/// A condition list that preserves a condition's timestamps while its status and reason are
/// unchanged.
struct Conditions {
    list: Vec<DeploymentCondition>,
    now: WallMs,
}

impl Conditions {
    fn get(&self, type_: &str) -> Option<&DeploymentCondition> {
        self.list.iter().find(|c| c.type_.as_deref() == Some(type_))
    }

    fn reason(&self, type_: &str) -> &str {
        self.get(type_)
            .and_then(|c| c.reason.as_deref())
            .unwrap_or_default()
    }

    fn remove(&mut self, type_: &str) {
        self.list.retain(|c| c.type_.as_deref() != Some(type_));
    }

    /// Sets a condition unless it already has this status and reason.
    fn set(&mut self, type_: &str, status: &str, reason: &str, message: String) {
        self.set_owned(type_, status.to_owned(), reason.to_owned(), message);
    }

    fn set_owned(&mut self, type_: &str, status: String, reason: String, message: String) {
        let is_unchanged = self.get(type_).is_some_and(|c| {
            c.status.as_ref() == Some(&status) && c.reason.as_deref() == Some(&reason)
        });
        if !is_unchanged {
            self.replace(type_, status, reason, message);
        }
    }

    /// Sets a condition and refreshes its `lastUpdateTime`, even if it already has this status and
    /// reason.
    fn touch(&mut self, type_: &str, status: &str, reason: &str, message: String) {
        self.replace(type_, status.to_owned(), reason.to_owned(), message);
    }

    fn replace(&mut self, type_: &str, status: String, reason: String, message: String) {
        let time = meta::time(self.now);
        let transition_time = self
            .get(type_)
            .filter(|c| c.status.as_ref() == Some(&status))
            .and_then(|c| c.last_transition_time.clone());
        self.remove(type_);
        self.list.push(DeploymentCondition {
            type_: Some(type_.to_owned()),
            status: Some(status),
            reason: Some(reason),
            message: Some(message),
            last_update_time: Some(time.clone()),
            last_transition_time: Some(transition_time.unwrap_or(time)),
        });
    }
}
