//! Jobs: pods that run to their end, until enough have succeeded or too many have failed (Kubernetes `pkg/controller/job`).
//!
//! | file | what it holds |
//! |---|---|
//! | `mod.rs` | the order of things: count, decide, write, let go, delete or create |
//! | `view.rs` | a Job and its pods, taken apart |
//! | `track.rs` | counts every pod once |
//! | `finish.rs` | when a Job is over, and why |
//! | `policy.rs` | what the Job itself says about failure and success |
//! | `pods.rs` | which pods go, and which come |
//! | `backoff.rs` | how long failed pods are not replaced |
//! | `indexes.rs` | sets of completion indexes |
//! | `orphans.rs` | pods that their Job no longer counts |

mod backoff;
mod finish;
mod indexes;
pub mod orphans;
mod pods;
mod policy;
mod track;
pub(crate) mod view;

use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use kontiki_base::Code;
use kontiki_base::env::WallMs;

use crate::controllers::claim::{self, Claimant};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, EventType, Plan};
use crate::selector;
use crate::world::{Pair, Seen, World};
use finish::{FAILURE, Target};
use view::{TRACKING, View};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "job-controller", reconcile, wakes, all, pace: Duration::from_millis(50) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Job(Pair { new: Some(job), .. }) => wake.object(&job.metadata),
        Seen::Pod(pair) => {
            let selects = |job: &Job, labels: Option<&Labels>| {
                job.spec.as_ref().and_then(|s| s.selector.as_ref()).is_some_and(|s| selector::matches(s, labels))
            };
            claim::wake_owners(Kind::Job, pair, &world.jobs, selects, wake);
        }
        Seen::Namespace(Pair { old: None, new: Some(ns) }) => {
            world.jobs.in_namespace(meta::name(&ns.metadata)).for_each(|job| wake.object(&job.metadata));
        }
        Seen::ResourceQuota(pair) => {
            let jobs = usage::opens(pair).into_iter().flat_map(|namespace| world.jobs.in_namespace(namespace));
            jobs.filter(|job| !view::is_finished(job)).for_each(|job| wake.object(&job.metadata));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.jobs.all().for_each(|job| wake.object(&job.metadata));
}

/// One look at one Job.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(job) = input.world.jobs.get(input.key).filter(|job| !view::is_foreign(job) && !view::is_finished(job)) else { return plan };
    let Some(spec) = &job.spec else { return plan };
    let Some(selector) = spec.selector.as_ref().filter(|s| !selector::is_everything(s)) else { return plan };
    let claimant = Claimant { kind: Kind::Job, owner: &job.metadata, selector, finalizer: Some(TRACKING) };
    let pods = claim::pods(&claimant, input.world, &mut plan);
    let view = View { job, spec, status: job.status.clone().unwrap_or_default(), pods };
    let tally = track::tally(&view);
    let target = finish::target(&view, &tally, input.now, &mut plan);
    let mut status = view.status.clone();
    let released = track::count(&view, &tally, target.as_ref(), &mut status);
    let mut events = Vec::new();
    describe(&view, target.as_ref(), input.now, &mut status, &mut events);
    // What is counted is written before anything lets go of it.
    if Some(&status) != job.status.as_ref() {
        let mut object = meta::to_json(job.as_ref());
        object["status"] = meta::to_json(&status);
        plan.push(Action::Update { kind: Kind::Job, object, expect: meta::revision(&job.metadata), subresource: "status" });
    }
    plan.actions.extend(events.into_iter().map(|(event_type, reason, message)| pods::event(&view, event_type, reason, message)));
    if let Some(failure) = input.failure.filter(|f| f.code != Code::AlreadyExists) {
        plan.push(pods::event(&view, EventType::Warning, "FailedCreate", format!("Error creating: {}", failure.message)));
    }
    plan.actions.extend(released.iter().map(|pod| pods::release(pod)));
    if target.is_some() {
        pods::delete(&view, &view.active(), &mut plan);
    } else if !meta::deleting(&job.metadata) {
        pods::manage(&view, &tally, input, &mut plan);
    }
    plan
}

type Told = (EventType, &'static str, String);

/// The rest of the status: how many pods there are, since when, and what is to be said of the Job.
fn describe(view: &View<'_>, target: Option<&Target>, now: WallMs, status: &mut JobStatus, events: &mut Vec<Told>) {
    let count = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    let (active, ending) = (view.active(), view.terminating());
    status.active = Some(count(active.len())).filter(|n| *n > 0);
    status.ready = Some(count(active.iter().filter(|pod| meta::pod_ready(pod)).count()));
    status.terminating = Some(count(ending.len()));
    if status.start_time.is_none() && !view.suspended() {
        status.start_time = Some(meta::time(now));
    }
    let Some(target) = target else { return suspend(view, now, status, events) };
    set(status, target.type_, "True", &target.reason, &target.message, now);
    let uncounted = status.uncounted_terminated_pods.iter().any(|u| u.succeeded.is_some() || u.failed.is_some());
    if uncounted || !active.is_empty() || !ending.is_empty() {
        return;
    }
    // The API requires a start time of every finished Job, also of one that finishes while it is suspended.
    let start_time = status.start_time.get_or_insert_with(|| meta::time(now)).clone();
    let (type_, event) = if target.type_ == FAILURE {
        ("Failed", (EventType::Warning, failure_reason(&target.reason), target.message.clone()))
    } else {
        // The start time may come from an earlier leader whose clock is ahead of this one.
        status.completion_time = Some(meta::time(now).max(start_time));
        ("Complete", (EventType::Normal, "Completed", "Job completed".to_owned()))
    };
    set(status, type_, "True", &target.reason, &target.message, now);
    events.push(event);
}

/// The reason of a failure as an event has it.
fn failure_reason(reason: &str) -> &'static str {
    let known = ["BackoffLimitExceeded", "DeadlineExceeded", "PodFailurePolicy", "MaxFailedIndexesExceeded", "FailedIndexes"];
    known.into_iter().find(|known| *known == reason).unwrap_or("Failed")
}

fn suspend(view: &View<'_>, now: WallMs, status: &mut JobStatus, events: &mut Vec<Told>) {
    if meta::deleting(&view.job.metadata) {
        return;
    }
    let was = view.condition("Suspended").is_some();
    if view.suspended() && !was {
        set(status, "Suspended", "True", "JobSuspended", "Job suspended", now);
        status.start_time = None;
        events.push((EventType::Normal, "Suspended", "Job suspended".to_owned()));
    } else if !view.suspended() && was {
        set(status, "Suspended", "False", "JobResumed", "Job resumed", now);
        // A deadline counts from here on.
        status.start_time = Some(meta::time(now));
        events.push((EventType::Normal, "Resumed", "Job resumed".to_owned()));
    }
}

fn set(status: &mut JobStatus, type_: &str, word: &str, reason: &str, message: &str, now: WallMs) {
    let list = status.conditions.get_or_insert_default();
    let same = |c: &JobCondition| c.status == word && c.reason.as_deref() == Some(reason) && c.message.as_deref() == Some(message);
    let condition = JobCondition {
        type_: type_.to_owned(),
        status: word.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(meta::time(now)),
        last_transition_time: Some(meta::time(now)),
    };
    match list.iter_mut().find(|c| c.type_ == type_) {
        Some(old) if same(old) => {}
        Some(old) => *old = condition,
        None => list.push(condition),
    }
}
