//! When a Job is over, and why. It is decided once: the condition that says so comes first, the end itself when all pods have ended and have
//! been counted.

use std::time::Duration;

use k8s_openapi::api::batch::v1::JobCondition;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;

use super::indexes::Indexes;
use super::policy::{self, Verdict};
use super::view::View;
use crate::meta;
use crate::plan::Plan;

/// Set as soon as the Job is going to fail.
pub(super) const FAILURE: &str = "FailureTarget";
/// Set as soon as the Job is going to succeed.
pub(super) const SUCCESS: &str = "SuccessCriteriaMet";

/// What has been achieved so far, what is not counted yet included.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    /// Of an indexed Job.
    pub(super) completed: Indexes,
    /// Of a Job that limits the failures of each index.
    pub(super) failed_indexes: Option<Indexes>,
}

/// How a Job is going to end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// [`FAILURE`] or [`SUCCESS`].
    pub(super) type_: &'static str,
    pub(super) reason: String,
    pub(super) message: String,
}

impl Target {
    fn new(type_: &'static str, reason: &str, message: impl Into<String>) -> Option<Self> {
        Some(Self { type_, reason: reason.to_owned(), message: message.into() })
    }

    fn failure(reason: &str, message: impl Into<String>) -> Option<Self> {
        Self::new(FAILURE, reason, message)
    }

    fn of(type_: &'static str, condition: &JobCondition) -> Option<Self> {
        Self::new(type_, condition.reason.as_deref().unwrap_or_default(), condition.message.clone().unwrap_or_default())
    }
}

/// How the Job is going to end, if that is known. What was decided stays decided; failure is looked for before success.
pub(super) fn target(view: &View<'_>, tally: &Tally, now: WallMs, plan: &mut Plan) -> Option<Target> {
    let decided = [SUCCESS, FAILURE].into_iter().find_map(|type_| Target::of(type_, view.condition(type_)?));
    decided
        .or_else(|| by_policy(view))
        .or_else(|| by_limits(view, tally, now, plan))
        .or_else(|| by_indexes(view, tally))
        .or_else(|| by_completions(view, tally))
}

fn by_policy(view: &View<'_>) -> Option<Target> {
    let policy = view.spec.pod_failure_policy.as_ref()?;
    let fatal = |pod: &Pod| if let Verdict::FailsJob(why) = policy::judge(Some(policy), pod) { Some(why) } else { None };
    let why = view.pods.iter().filter(|pod| view.failed_undismissed(pod)).find_map(|pod| fatal(pod))?;
    Target::failure("PodFailurePolicy", why)
}

fn by_limits(view: &View<'_>, tally: &Tally, now: WallMs, plan: &mut Plan) -> Option<Target> {
    let limit = view.spec.backoff_limit.unwrap_or(6);
    if tally.failed > limit || restarted_too_often(view, limit) {
        return Target::failure("BackoffLimitExceeded", "Job has reached the specified backoff limit");
    }
    let started = view.status.start_time.as_ref().filter(|_| !view.suspended()).map(meta::millis)?;
    let left = started.saturating_add(view.spec.active_deadline_seconds?.saturating_mul(1000)) - now.0;
    if left <= 0 {
        return Target::failure("DeadlineExceeded", "Job was active longer than specified deadline");
    }
    plan.recheck_in(Duration::from_millis(u64::try_from(left).unwrap_or(0)));
    None
}

/// Containers that are restarted in place fail without their pod: their restarts count.
fn restarted_too_often(view: &View<'_>, limit: i32) -> bool {
    let policy = view.spec.template.spec.as_ref().and_then(|s| s.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return false;
    }
    let alive = view.pods.iter().filter(|pod| matches!(meta::phase(pod), "Running" | "Pending"));
    let containers = alive
        .filter_map(|pod| pod.status.as_ref())
        .flat_map(|status| status.init_container_statuses.iter().flatten().chain(status.container_statuses.iter().flatten()));
    let restarts: i32 = containers.map(|container| container.restart_count).fold(0, i32::saturating_add);
    if limit == 0 { restarts > 0 } else { restarts >= limit }
}

fn by_indexes(view: &View<'_>, tally: &Tally) -> Option<Target> {
    if !view.indexed() {
        return None;
    }
    if let Some(failed) = &tally.failed_indexes {
        if view.spec.max_failed_indexes.is_some_and(|most| failed.len() > most) {
            return Target::failure("MaxFailedIndexesExceeded", "Job has exceeded the specified maximal number of failed indexes");
        }
        if !failed.is_empty() && failed.len() + tally.completed.len() >= view.completions() {
            return Target::failure("FailedIndexes", "Job has failed indexes");
        }
    }
    let rule = policy::enough(view.spec.success_policy.as_ref(), &tally.completed, view.completions())?;
    Target::new(SUCCESS, "SuccessPolicy", format!("Matched rules at index {rule}"))
}

/// Without a number of completions one success is enough, once nobody works any more.
fn by_completions(view: &View<'_>, tally: &Tally) -> Option<Target> {
    let enough = match view.spec.completions {
        Some(completions) => tally.succeeded >= completions,
        None => tally.succeeded > 0,
    };
    if enough && view.active().is_empty() {
        return Target::new(SUCCESS, "CompletionsReached", "Reached expected number of succeeded pods");
    }
    None
}
