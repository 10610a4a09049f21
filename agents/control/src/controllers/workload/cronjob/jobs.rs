//! The Jobs of a CronJob: status tracking, history limits, and building the next Job.

use std::sync::Arc;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;

use crate::controllers::workload::job::context::is_finished;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Propagation};

/// Job annotation with the time that the Job was scheduled for.
const SCHEDULED_TIME_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// A recorded time that is further in the future than this was taken from a wrong clock.
const MAX_CLOCK_SKEW_MS: i64 = 300_000;

/// An event to record for a CronJob: type, reason and message.
pub(super) type PendingEvent = (EventType, &'static str, String);

/// Returns the time that the Job was scheduled for, in seconds since the epoch, or `None` if this
/// controller did not create it.
fn scheduled_time(job: &Job) -> Option<i64> {
    meta::annotation(&job.metadata, SCHEDULED_TIME_ANNOTATION)?
        .parse::<Timestamp>()
        .ok()
        .map(Timestamp::as_second)
}

pub(super) fn is_in_future(time: &Time, now: WallMs) -> bool {
    meta::millis(time).saturating_sub(now.0) > MAX_CLOCK_SKEW_MS
}

/// Returns `Complete` or `Failed` for a finished Job.
fn finished_condition(job: &Job) -> Option<&str> {
    let conditions = job
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    let mut finished = conditions
        .filter(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True");
    finished.next().map(|c| c.type_.as_str())
}

/// Calculates the CronJob's status from its Jobs.
///
/// A run is recorded when its Job is observed, not when the Job is requested. An interrupted
/// controller therefore neither loses a run nor records one that never started.
pub(super) fn calculate_status(
    cron_job: &CronJob,
    jobs: &[&Arc<Job>],
    now: WallMs,
    events: &mut Vec<PendingEvent>,
) -> CronJobStatus {
    let mut status = cron_job.status.clone().unwrap_or_default();
    status
        .last_successful_time
        .take_if(|time| is_in_future(time, now));
    let mut active = status.active.take().unwrap_or_default();
    active.retain(|reference| {
        let Some(job) = jobs.iter().find(|job| job.metadata.uid == reference.uid) else {
            let name = reference.name.as_deref().unwrap_or_default();
            events.push((
                EventType::Normal,
                "MissingJob",
                format!("Active job went missing: {name}"),
            ));
            return false;
        };
        if let Some(condition_type) = finished_condition(job) {
            let message = format!(
                "Saw completed job: {}, condition: {condition_type}",
                meta::name(&job.metadata)
            );
            events.push((EventType::Normal, "SawCompletedJob", message));
        }
        !is_finished(job)
    });
    for job in jobs {
        let name = meta::name(&job.metadata);
        let is_running = !is_finished(job) && !meta::is_deleting(&job.metadata);
        if is_running && scheduled_time(job).is_none() {
            let message = format!("Saw a job that the controller did not create or forgot: {name}");
            events.push((EventType::Warning, "UnexpectedJob", message));
        } else if is_running
            && active
                .iter()
                .all(|reference| reference.uid != job.metadata.uid)
        {
            active.push(job_reference(job));
        }
        let scheduled_at = scheduled_time(job).filter(|time| *time <= now.0.div_euclid(1000));
        let scheduled_at = scheduled_at
            .and_then(|time| Timestamp::from_second(time).ok())
            .map(Time);
        status.last_schedule_time = status.last_schedule_time.take().max(scheduled_at);
        if finished_condition(job) == Some("Complete") {
            let completion_time = job.status.as_ref().and_then(|s| s.completion_time.clone());
            let completion_time = completion_time.filter(|time| !is_in_future(time, now));
            status.last_successful_time = status.last_successful_time.take().max(completion_time);
        }
    }
    status.active = (!active.is_empty()).then_some(active);
    status
}

fn job_reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some(Kind::Job.api_version()),
        kind: Some(Kind::Job.name().to_owned()),
        namespace: job.metadata.namespace.clone(),
        name: job.metadata.name.clone(),
        uid: job.metadata.uid.clone(),
        resource_version: job.metadata.resource_version.clone(),
        field_path: None,
    }
}

/// Returns the finished Jobs that exceed the history limits, oldest first.
pub(super) fn beyond_history_limit<'a>(
    spec: &CronJobSpec,
    jobs: &[&'a Arc<Job>],
) -> Vec<&'a Arc<Job>> {
    let mut excess = Vec::new();
    for (condition_type, limit) in [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ] {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
            continue;
        };
        let finished = |job: &&&Arc<Job>| {
            finished_condition(job) == Some(condition_type) && !meta::is_deleting(&job.metadata)
        };
        let mut finished: Vec<&Arc<Job>> = jobs.iter().filter(finished).copied().collect();
        let start_millis = |job: &Job| {
            job.status
                .as_ref()
                .and_then(|s| s.start_time.as_ref())
                .map_or(i64::MAX, meta::millis)
        };
        finished.sort_by(|a, b| {
            (start_millis(a), &a.metadata.name).cmp(&(start_millis(b), &b.metadata.name))
        });
        finished.truncate(finished.len().saturating_sub(limit));
        excess.extend(finished);
    }
    excess
}

/// Deletes a Job and its pods. The API's default propagation policy would orphan the pods.
pub(super) fn delete(job: &Job, plan: &mut Plan, events: &mut Vec<PendingEvent>) {
    let meta = &job.metadata;
    plan.push(Action::Delete {
        kind: Kind::Job,
        key: meta::key(meta),
        uid: meta::uid(meta),
        expected_revision: None,
        grace_period_seconds: None,
        propagation: Some(Propagation::Background),
        preconditions: Vec::new(),
    });
    events.push((
        EventType::Normal,
        "SuccessfulDelete",
        format!("Deleted job {}", meta::name(meta)),
    ));
}

/// Returns the name of the Job for a scheduled time. The name is deterministic, so a repeated
/// request creates only one Job.
pub(super) fn job_name(cron_job: &CronJob, time: i64) -> String {
    format!("{}-{}", meta::name(&cron_job.metadata), time.div_euclid(60))
}

/// Returns the key of the CronJob for which [`job_name`] could return this Job's name.
pub(super) fn cron_job_named_by(job: &Job) -> Option<ObjectKey> {
    let (name, _) = meta::name(&job.metadata).rsplit_once('-')?;
    Some(ObjectKey::new(meta::namespace(&job.metadata), name))
}

/// Builds the Job for a scheduled time.
pub(super) fn job_from_template(cron_job: &CronJob, time: i64, zone: &TimeZone) -> Job {
    let template = cron_job
        .spec
        .job_template
        .metadata
        .clone()
        .unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    annotations.insert(
        SCHEDULED_TIME_ANNOTATION.to_owned(),
        format_rfc3339(time, zone),
    );
    let metadata = ObjectMeta {
        name: Some(job_name(cron_job, time)),
        namespace: cron_job.metadata.namespace.clone(),
        labels: template.labels,
        annotations: Some(annotations),
        owner_references: Some(vec![meta::owner_ref(Kind::CronJob, &cron_job.metadata)]),
        ..ObjectMeta::default()
    };
    Job {
        metadata,
        spec: cron_job.spec.job_template.spec.clone(),
        status: None,
    }
}

/// Formats a time as RFC 3339 with the zone's offset, as Go does.
fn format_rfc3339(time: i64, zone: &TimeZone) -> String {
    let time = Timestamp::from_second(time).unwrap_or_default();
    let offset = zone.to_offset(time);
    if offset == Offset::UTC {
        time.to_string()
    } else {
        time.display_with_offset(offset).to_string()
    }
}
