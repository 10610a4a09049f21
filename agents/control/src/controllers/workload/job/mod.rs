//! The Job controller: runs pods to completion until enough have succeeded or too many have failed
//! (Kubernetes `pkg/controller/job`).
//!
//! A reconcile counts the finished pods, decides whether the Job has succeeded or failed, writes
//! the status, removes tracking finalizers, and then deletes or creates pods.

mod backoff;
pub(crate) mod context;
mod finish;
mod indexes;
pub mod orphans;
mod pods;
mod policy;
mod tracking;

use std::time::Duration;

use context::{JobContext, TRACKING_FINALIZER};
use finish::{FAILURE_TARGET, JobOutcome};
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use kontiki_base::env::WallMs;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::controller_ref::{self, Claimant};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, EventType, Plan};
use crate::selector;

pub const CONTROLLER: Controller = Controller {
    name: "job-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(50),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Job(OldNew { new: Some(job), .. }) => enqueue.object(&job.metadata),
        Delta::Pod(pair) => {
            let selects = |job: &Job, labels: Option<&Labels>| {
                job.spec
                    .as_ref()
                    .and_then(|s| s.selector.as_ref())
                    .is_some_and(|s| selector::matches(s, labels))
            };
            controller_ref::enqueue_owners(Kind::Job, pair, &state.jobs, selects, enqueue);
        }
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => {
            state
                .jobs
                .in_namespace(meta::name(&ns.metadata))
                .for_each(|job| enqueue.object(&job.metadata));
        }
        Delta::ResourceQuota(pair) => {
            let jobs = usage::namespace_with_freed_quota(pair)
                .into_iter()
                .flat_map(|namespace| state.jobs.in_namespace(namespace));
            jobs.filter(|job| !context::is_finished(job))
                .for_each(|job| enqueue.object(&job.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .jobs
        .all()
        .for_each(|job| enqueue.object(&job.metadata));
}

/// Reconciles one Job.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(job) = input
        .state
        .jobs
        .get(input.key)
        .filter(|job| !context::is_managed_externally(job) && !context::is_finished(job))
    else {
        return plan;
    };
    let Some(spec) = &job.spec else { return plan };
    let Some(selector) = spec
        .selector
        .as_ref()
        .filter(|s| !selector::is_everything(s))
    else {
        return plan;
    };
    let claimant = Claimant {
        kind: Kind::Job,
        owner: &job.metadata,
        selector,
        finalizer: Some(TRACKING_FINALIZER),
    };
    let pods = controller_ref::claim_pods(&claimant, input.state, &mut plan);
    let ctx = JobContext {
        job,
        spec,
        status: job.status.clone().unwrap_or_default(),
        pods,
    };
    let progress = tracking::calculate_progress(&ctx);
    let outcome = finish::decide_outcome(&ctx, &progress, input.now, &mut plan);
    let mut status = ctx.status.clone();
    let mut pods_to_untrack =
        tracking::update_counters(&ctx, &progress, outcome.as_ref(), &mut status);
    let mut events = Vec::new();
    update_status(&ctx, outcome.as_ref(), input.now, &mut status, &mut events);
    // A pod is recorded in the status before its finalizer is removed.
    if Some(&status) != job.status.as_ref() {
        let mut object = meta::to_json(job.as_ref());
        object["status"] = meta::to_json(&status);
        plan.push(Action::Update {
            kind: Kind::Job,
            object,
            expected_revision: meta::revision(&job.metadata),
            subresource: "status",
        });
    }
    plan.actions.extend(
        events
            .into_iter()
            .map(|(event_type, reason, message)| pods::event(&ctx, event_type, reason, message)),
    );
    if let Some((reason, message)) = input.failure.and_then(|failure| failure.event("")) {
        plan.push(pods::event(&ctx, EventType::Warning, reason, message));
    }
    let is_failing = outcome.as_ref().is_some_and(|o| o.type_ == FAILURE_TARGET);
    if is_failing && input.was_refused() {
        // These pods count as failed in either order, so they are deleted first.
        pods_to_untrack.retain(|pod| !meta::is_active(pod));
    }
    plan.actions.extend(
        pods_to_untrack
            .iter()
            .map(|pod| pods::remove_tracking_finalizer(pod)),
    );
    if is_failing {
        pods::delete(&ctx, &ctx.active_pods(), &mut plan);
    } else if outcome.is_some() {
        pods::delete_once_untracked(&ctx, &ctx.active_pods(), input, &mut plan);
    } else if !meta::is_deleting(&job.metadata) {
        pods::manage(&ctx, &progress, input, &mut plan);
    }
    input.continue_past_refusal(&mut plan);
    plan
}

/// An event to record for a Job: type, reason and message.
type PendingEvent = (EventType, &'static str, String);

/// Updates the rest of the status: the active, ready and terminating counts, the start and
/// completion times, and the conditions.
fn update_status(
    ctx: &JobContext<'_>,
    outcome: Option<&JobOutcome>,
    now: WallMs,
    status: &mut JobStatus,
    events: &mut Vec<PendingEvent>,
) {
    let count = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    let active = ctx.active_pods();
    let terminating = ctx.terminating_pods();
    status.active = Some(count(active.len())).filter(|n| *n > 0);
    status.ready = Some(count(
        active.iter().filter(|pod| meta::is_pod_ready(pod)).count(),
    ));
    status.terminating = Some(count(terminating.len()));
    if status.start_time.is_none() && !ctx.is_suspended() {
        status.start_time = Some(meta::time(now));
    }
    let Some(outcome) = outcome else {
        return sync_suspended_condition(ctx, now, status, events);
    };
    set_condition(
        status,
        outcome.type_,
        "True",
        &outcome.reason,
        &outcome.message,
        now,
    );
    let has_uncounted = status
        .uncounted_terminated_pods
        .iter()
        .any(|u| u.succeeded.is_some() || u.failed.is_some());
    if has_uncounted || !active.is_empty() || !terminating.is_empty() {
        return;
    }
    // The API requires a start time of every finished Job, also of one that finishes while it is
    // suspended.
    let start_time = status
        .start_time
        .get_or_insert_with(|| meta::time(now))
        .clone();
    let (type_, event) = if outcome.type_ == FAILURE_TARGET {
        (
            "Failed",
            (
                EventType::Warning,
                failure_reason(&outcome.reason),
                outcome.message.clone(),
            ),
        )
    } else {
        // The start time may come from an earlier leader whose clock is ahead of this one.
        status.completion_time = Some(meta::time(now).max(start_time));
        (
            "Complete",
            (EventType::Normal, "Completed", "Job completed".to_owned()),
        )
    };
    set_condition(
        status,
        type_,
        "True",
        &outcome.reason,
        &outcome.message,
        now,
    );
    events.push(event);
}

/// Maps the reason of a failure condition to an event reason.
fn failure_reason(reason: &str) -> &'static str {
    let known = [
        "BackoffLimitExceeded",
        "DeadlineExceeded",
        "PodFailurePolicy",
        "MaxFailedIndexesExceeded",
        "FailedIndexes",
    ];
    known
        .into_iter()
        .find(|known| *known == reason)
        .unwrap_or("Failed")
}

fn sync_suspended_condition(
    ctx: &JobContext<'_>,
    now: WallMs,
    status: &mut JobStatus,
    events: &mut Vec<PendingEvent>,
) {
    if meta::is_deleting(&ctx.job.metadata) {
        return;
    }
    let was_suspended = ctx.condition("Suspended").is_some();
    if ctx.is_suspended() && !was_suspended {
        set_condition(
            status,
            "Suspended",
            "True",
            "JobSuspended",
            "Job suspended",
            now,
        );
        status.start_time = None;
        events.push((EventType::Normal, "Suspended", "Job suspended".to_owned()));
    } else if !ctx.is_suspended() && was_suspended {
        set_condition(
            status,
            "Suspended",
            "False",
            "JobResumed",
            "Job resumed",
            now,
        );
        // `activeDeadlineSeconds` counts from the time of resumption.
        status.start_time = Some(meta::time(now));
        events.push((EventType::Normal, "Resumed", "Job resumed".to_owned()));
    }
}

fn set_condition(
    status: &mut JobStatus,
    type_: &str,
    condition_status: &str,
    reason: &str,
    message: &str,
    now: WallMs,
) {
    let conditions = status.conditions.get_or_insert_default();
    let is_unchanged = |c: &JobCondition| {
        c.status == condition_status
            && c.reason.as_deref() == Some(reason)
            && c.message.as_deref() == Some(message)
    };
    let condition = JobCondition {
        type_: type_.to_owned(),
        status: condition_status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(meta::time(now)),
        last_transition_time: Some(meta::time(now)),
    };
    match conditions.iter_mut().find(|c| c.type_ == type_) {
        Some(old) if is_unchanged(old) => {}
        Some(old) => *old = condition,
        None => conditions.push(condition),
    }
}
