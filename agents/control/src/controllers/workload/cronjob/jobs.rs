//! The Jobs of a CronJob: which run, which are over, which are kept, and how the next one looks.

use std::sync::Arc;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kontiki_base::env::WallMs;

use crate::controllers::workload::job::view::is_finished;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Propagation};

/// Carries the time for which a Job was made.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// What is to be said of a CronJob.
pub(super) type Told = (EventType, &'static str, String);

/// The time for which the controller made the Job, in seconds; `None`: somebody else made it.
fn scheduled(job: &Job) -> Option<i64> {
    meta::annotation(&job.metadata, SCHEDULED)?.parse::<Timestamp>().ok().map(Timestamp::as_second)
}

/// How a Job ended.
fn ending(job: &Job) -> Option<&str> {
    let conditions = job.status.iter().flat_map(|s| s.conditions.iter().flatten());
    let mut ends = conditions.filter(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True");
    ends.next().map(|c| c.type_.as_str())
}

/// The status as the Jobs have it. A start is taken down here, when its Job is seen, and not when it is ordered: so it is neither
/// forgotten nor made up, whenever the controller is interrupted.
pub(super) fn status(cron: &CronJob, jobs: &[&Arc<Job>], now: WallMs, told: &mut Vec<Told>) -> CronJobStatus {
    let mut status = cron.status.clone().unwrap_or_default();
    let mut active = status.active.take().unwrap_or_default();
    active.retain(|reference| {
        let Some(job) = jobs.iter().find(|job| job.metadata.uid == reference.uid) else {
            let name = reference.name.as_deref().unwrap_or_default();
            told.push((EventType::Normal, "MissingJob", format!("Active job went missing: {name}")));
            return false;
        };
        if let Some(end) = ending(job) {
            let message = format!("Saw completed job: {}, condition: {end}", meta::name(&job.metadata));
            told.push((EventType::Normal, "SawCompletedJob", message));
        }
        !is_finished(job)
    });
    for job in jobs {
        let (name, running) = (meta::name(&job.metadata), !is_finished(job) && !meta::deleting(&job.metadata));
        if running && scheduled(job).is_none() {
            let message = format!("Saw a job that the controller did not create or forgot: {name}");
            told.push((EventType::Warning, "UnexpectedJob", message));
        } else if running && active.iter().all(|reference| reference.uid != job.metadata.uid) {
            active.push(reference(job));
        }
        let start = scheduled(job).filter(|at| *at <= now.0.div_euclid(1000));
        let start = start.and_then(|at| Timestamp::from_second(at).ok()).map(Time);
        status.last_schedule_time = status.last_schedule_time.take().max(start);
        if ending(job) == Some("Complete") {
            let done = job.status.as_ref().and_then(|s| s.completion_time.clone());
            status.last_successful_time = status.last_successful_time.take().max(done);
        }
    }
    status.active = (!active.is_empty()).then_some(active);
    status
}

fn reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some(Kind::Job.api_version()),
        kind: Some(Kind::Job.word().to_owned()),
        namespace: job.metadata.namespace.clone(),
        name: job.metadata.name.clone(),
        uid: job.metadata.uid.clone(),
        resource_version: job.metadata.resource_version.clone(),
        field_path: None,
    }
}

/// The Jobs that are over and more than are to be kept, oldest first.
pub(super) fn outdated<'a>(spec: &CronJobSpec, jobs: &[&'a Arc<Job>]) -> Vec<&'a Arc<Job>> {
    let mut outdated = Vec::new();
    for (end, limit) in [("Complete", spec.successful_jobs_history_limit), ("Failed", spec.failed_jobs_history_limit)] {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { continue };
        let ended = |job: &&&Arc<Job>| ending(job) == Some(end) && !meta::deleting(&job.metadata);
        let mut ended: Vec<&Arc<Job>> = jobs.iter().filter(ended).copied().collect();
        let started = |job: &Job| job.status.as_ref().and_then(|s| s.start_time.as_ref()).map_or(i64::MAX, meta::millis);
        ended.sort_by(|a, b| (started(a), &a.metadata.name).cmp(&(started(b), &b.metadata.name)));
        ended.truncate(ended.len().saturating_sub(limit));
        outdated.extend(ended);
    }
    outdated
}

/// Deletes a Job and its pods. The API would leave the pods.
pub(super) fn delete(job: &Job, plan: &mut Plan, told: &mut Vec<Told>) {
    let meta = &job.metadata;
    plan.push(Action::Delete {
        kind: Kind::Job,
        key: meta::key(meta),
        uid: meta::uid(meta),
        expect: None,
        grace: None,
        propagation: Some(Propagation::Background),
        guards: Vec::new(),
    });
    told.push((EventType::Normal, "SuccessfulDelete", format!("Deleted job {}", meta::name(meta))));
}

/// The name of the Job that starts at a time. Whoever orders it twice gets one.
pub(super) fn name(cron: &CronJob, at: i64) -> String {
    format!("{}-{}", meta::name(&cron.metadata), at.div_euclid(60))
}

/// The Job that starts at a time.
pub(super) fn make(cron: &CronJob, at: i64, zone: &TimeZone) -> Job {
    let template = cron.spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    annotations.insert(SCHEDULED.to_owned(), written(at, zone));
    let metadata = ObjectMeta {
        name: Some(name(cron, at)),
        namespace: cron.metadata.namespace.clone(),
        labels: template.labels,
        annotations: Some(annotations),
        owner_references: Some(vec![meta::owner_ref(Kind::CronJob, &cron.metadata)]),
        ..ObjectMeta::default()
    };
    Job { metadata, spec: cron.spec.job_template.spec.clone(), status: None }
}

/// RFC 3339 with the offset of the zone, as Go writes it.
fn written(at: i64, zone: &TimeZone) -> String {
    let at = Timestamp::from_second(at).unwrap_or_default();
    let offset = zone.to_offset(at);
    if offset == Offset::UTC { at.to_string() } else { at.display_with_offset(offset).to_string() }
}
