//! Tests of the CronJob controller: scheduling, missed runs, concurrency policies and history
//! limits.

use kontiki_base::env::WallMs;
use kontiki_control::{Kind, controllers, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};

/// Returns the given UTC time of day on 2024-03-01.
fn wall_time(time: &str) -> WallMs {
    let time: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time =
        serde_json::from_value(json!(format!("2024-03-01T{time}Z"))).unwrap();
    WallMs(meta::millis(&time))
}

/// Returns a cluster at 10:00 with a new CronJob that runs every ten minutes, unless `spec`
/// overrides that.
fn cluster_with_cron_job(seed: u64, spec: Value) -> Cluster {
    let mut c = Cluster::new(seed);
    c.now = wall_time("10:00:00");
    let template = json!({
        "metadata": { "labels": { "a": "b" }, "annotations": { "x": "y" } },
        "spec": { "template": { "spec": { "containers": [] } } },
    });
    let mut cron_job = json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": { "name": "c" },
        "spec": {
            "schedule": "*/10 * * * *",
            "successfulJobsHistoryLimit": 3,
            "failedJobsHistoryLimit": 1,
            "jobTemplate": template,
        },
    });
    merge(&mut cron_job["spec"], &spec);
    c.apply(cron_job);
    run_controllers(&mut c);
    c
}

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

fn advance_to(c: &mut Cluster, time: &str) {
    c.now = wall_time(time);
    run_controllers(c);
}

/// Returns the name of the Job scheduled for a time.
fn job_name(time: &str) -> String {
    format!("c-{}", wall_time(time).0 / 60_000)
}

fn job_names(c: &Cluster) -> Vec<String> {
    c.objects
        .keys()
        .filter(|(kind, _)| *kind == Kind::Job)
        .map(|(_, key)| key.name.clone())
        .collect()
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::CronJob, "c").unwrap()["status"].clone()
}

fn active_jobs(c: &Cluster) -> Vec<String> {
    let active = status(c)["active"].as_array().cloned().unwrap_or_default();
    active
        .iter()
        .map(|reference| reference["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Finishes a Job with the condition `Complete` or `Failed`.
fn finish_job(c: &mut Cluster, name: &str, type_: &str) {
    let now = meta::rfc3339(c.now);
    let mut job = c.get(Kind::Job, name).unwrap().clone();
    job["status"] = json!({
        "startTime": now,
        "conditions": [{ "type": type_, "status": "True", "lastTransitionTime": now }],
    });
    if type_ == "Complete" {
        job["status"]["completionTime"] = json!(now);
    }
    c.set_status(Kind::Job, job);
    run_controllers(c);
}

#[test]
fn cronjob_starts_only_latest_missed_run() {
    let mut c = cluster_with_cron_job(1, json!({}));
    assert_eq!(
        job_names(&c).len(),
        0,
        "the creation time must not count as a scheduled time"
    );
    advance_to(&mut c, "10:35:00");
    assert_eq!(
        (job_names(&c), active_jobs(&c)),
        (vec![job_name("10:30:00")], vec![job_name("10:30:00")])
    );
    assert_eq!(status(&c)["lastScheduleTime"], "2024-03-01T10:30:00Z");
    assert_eq!(
        c.events,
        [format!(
            "SuccessfulCreate: Created job {}",
            job_name("10:30:00")
        )]
    );
    let meta = c.get(Kind::Job, &job_name("10:30:00")).unwrap()["metadata"].clone();
    let annotations = json!({
        "x": "y",
        "batch.kubernetes.io/cronjob-scheduled-timestamp": "2024-03-01T10:30:00Z",
    });
    assert_eq!(
        (&meta["labels"], &meta["annotations"]),
        (&json!({ "a": "b" }), &annotations)
    );
    assert_eq!(
        (
            &meta["ownerReferences"][0]["name"],
            &meta["ownerReferences"][0]["controller"]
        ),
        (&json!("c"), &json!(true))
    );
    assert_eq!(
        c.requeue_times.values().min(),
        Some(&WallMs(wall_time("10:40:00").0 + 100)),
        "the CronJob is requeued for its next scheduled time"
    );
    c.assert_idle();
    advance_to(&mut c, "10:40:01");
    assert_eq!(
        active_jobs(&c),
        [job_name("10:30:00"), job_name("10:40:00")],
        "concurrent Jobs are allowed by default"
    );
}

#[test]
fn cronjob_skips_runs_past_starting_deadline() {
    let mut c = cluster_with_cron_job(2, json!({ "startingDeadlineSeconds": 120 }));
    advance_to(&mut c, "10:35:00");
    assert_eq!((job_names(&c).len(), c.events.len()), (0, 0));
    advance_to(&mut c, "10:41:00");
    assert_eq!(job_names(&c), [job_name("10:40:00")]);
}

#[test]
fn cronjob_warns_about_more_than_100_missed_runs() {
    let mut c = cluster_with_cron_job(3, json!({ "schedule": "* * * * *" }));
    advance_to(&mut c, "12:00:30");
    assert_eq!(job_names(&c), [job_name("12:00:00")]);
    let warning = "TooManyMissedTimes: too many missed start times. Set or decrease \
        .spec.startingDeadlineSeconds or check clock skew";
    assert_eq!(c.events[0], warning);
}

#[test]
fn forbid_policy_waits_for_active_job() {
    let mut c = cluster_with_cron_job(4, json!({ "concurrencyPolicy": "Forbid" }));
    advance_to(&mut c, "10:10:01");
    advance_to(&mut c, "10:20:01");
    assert_eq!(
        (job_names(&c), &status(&c)["lastScheduleTime"]),
        (vec![job_name("10:10:00")], &json!("2024-03-01T10:10:00Z"))
    );
    assert!(
        c.events
            .last()
            .unwrap()
            .starts_with("JobAlreadyActive: Not starting job because prior execution is running")
    );
    c.now = wall_time("10:24:00");
    finish_job(&mut c, &job_name("10:10:00"), "Complete");
    assert_eq!(
        (active_jobs(&c), &status(&c)["lastSuccessfulTime"]),
        (vec![job_name("10:20:00")], &json!("2024-03-01T10:24:00Z"))
    );
    assert!(c.events.contains(&format!(
        "SawCompletedJob: Saw completed job: {}, condition: Complete",
        job_name("10:10:00")
    )));
}

#[test]
fn replace_policy_deletes_active_job() {
    let mut c = cluster_with_cron_job(5, json!({ "concurrencyPolicy": "Replace" }));
    advance_to(&mut c, "10:10:01");
    advance_to(&mut c, "10:20:01");
    assert_eq!(
        (job_names(&c), active_jobs(&c)),
        (vec![job_name("10:20:00")], vec![job_name("10:20:00")])
    );
    assert!(c.events.contains(&format!(
        "SuccessfulDelete: Deleted job {}",
        job_name("10:10:00")
    )));
    assert!(
        c.events
            .iter()
            .all(|event| !event.starts_with("MissingJob")),
        "{:?}",
        c.events
    );
    assert!(
        c.action_log
            .iter()
            .any(|action| action.contains("Delete") && action.contains("Some(Background)")),
        "the Job's pods must be deleted with it"
    );
}

#[test]
fn suspended_cronjob_creates_no_jobs() {
    let mut c = cluster_with_cron_job(6, json!({ "suspend": true }));
    advance_to(&mut c, "10:15:00");
    assert_eq!((job_names(&c).len(), c.requeue_times.len()), (0, 0));
    let mut cron_job = c.get(Kind::CronJob, "c").unwrap().clone();
    cron_job["spec"]["suspend"] = json!(false);
    c.apply(cron_job);
    run_controllers(&mut c);
    assert_eq!(
        job_names(&c),
        [job_name("10:10:00")],
        "a run that was due during the suspension counts as missed"
    );
}

#[test]
fn cronjob_enforces_history_limits() {
    let mut c = cluster_with_cron_job(7, json!({ "successfulJobsHistoryLimit": 2 }));
    for (time, condition_type) in [
        ("10:10", "Complete"),
        ("10:20", "Failed"),
        ("10:30", "Complete"),
        ("10:40", "Failed"),
        ("10:50", "Complete"),
    ] {
        advance_to(&mut c, &format!("{time}:01"));
        finish_job(&mut c, &job_name(&format!("{time}:00")), condition_type);
    }
    assert_eq!(
        job_names(&c),
        [
            job_name("10:30:00"),
            job_name("10:40:00"),
            job_name("10:50:00")
        ]
    );
    assert_eq!(
        (active_jobs(&c).len(), &status(&c)["lastSuccessfulTime"]),
        (0, &json!("2024-03-01T10:50:01Z"))
    );
    c.assert_idle();
}

#[test]
fn zero_history_limit_does_not_repeat_run() {
    let mut c = cluster_with_cron_job(8, json!({ "successfulJobsHistoryLimit": 0 }));
    advance_to(&mut c, "10:10:01");
    finish_job(&mut c, &job_name("10:10:00"), "Complete");
    assert_eq!(
        (job_names(&c).len(), &status(&c)["lastScheduleTime"]),
        (0, &json!("2024-03-01T10:10:00Z"))
    );
}

#[test]
fn cronjob_schedules_in_its_time_zone() {
    let mut c = cluster_with_cron_job(
        9,
        json!({ "schedule": "30 5 * * *", "timeZone": "America/New_York" }),
    );
    advance_to(&mut c, "10:30:01");
    let job = c.get(Kind::Job, &job_name("10:30:00")).unwrap();
    let annotation =
        &job["metadata"]["annotations"]["batch.kubernetes.io/cronjob-scheduled-timestamp"];
    assert_eq!(
        (annotation, &status(&c)["lastScheduleTime"]),
        (
            &json!("2024-03-01T05:30:00-05:00"),
            &json!("2024-03-01T10:30:00Z")
        )
    );
}

#[test]
fn invalid_schedule_or_time_zone_records_event() {
    for (spec, event) in [
        (
            json!({ "timeZone": "Mars/Base" }),
            "UnknownTimeZone: invalid timeZone: \"Mars/Base\": unknown time zone Mars/Base",
        ),
        (
            json!({ "schedule": "* * *" }),
            "UnparseableSchedule: unparseable schedule: \"* * *\" : expected exactly 5 fields, \
             found 3: [* * *]",
        ),
        (
            json!({ "schedule": "0 0 31 2 *" }),
            "InvalidSchedule: invalid schedule: 0 0 31 2 * : no matching time in the next several \
             years",
        ),
    ] {
        let mut c = cluster_with_cron_job(10, spec);
        advance_to(&mut c, "11:00:00");
        assert_eq!(
            (job_names(&c).len(), c.events.as_slice()),
            (0, [event.to_owned()].as_slice())
        );
    }
}

#[test]
fn cronjob_ignores_unexpected_jobs_and_reports_missing_ones() {
    let mut c = cluster_with_cron_job(11, json!({ "concurrencyPolicy": "Forbid" }));
    let cron_job_uid = c.get(Kind::CronJob, "c").unwrap()["metadata"]["uid"].clone();
    let owner = json!([{
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "name": "c",
        "uid": cron_job_uid,
        "controller": true,
    }]);
    c.apply(json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": "manual", "ownerReferences": owner },
        "spec": { "template": {} },
    }));
    advance_to(&mut c, "10:10:01");
    assert_eq!(active_jobs(&c), [job_name("10:10:00")]);
    assert!(c.events[0].starts_with(
        "UnexpectedJob: Saw a job that the controller did not create or forgot: manual"
    ));
    let key = kontiki_base::object::ObjectKey::new("d", job_name("10:10:00"));
    c.delete(Kind::Job, &key, None, None);
    run_controllers(&mut c);
    assert_eq!(
        (active_jobs(&c).len(), job_names(&c)),
        (0, vec!["manual".to_owned()]),
        "a deleted Job must not be recreated"
    );
    assert!(c.events.contains(&format!(
        "MissingJob: Active job went missing: {}",
        job_name("10:10:00")
    )));
}

#[test]
fn cronjob_resumes_after_a_clock_that_was_ahead_is_corrected() {
    let mut c = cluster_with_cron_job(1, json!({}));
    advance_to(&mut c, "20:00:01");
    finish_job(&mut c, &job_name("20:00:00"), "Complete");
    c.now = wall_time("10:05:00");
    c.queue.extend(controllers::all_requests(&c.state));
    run_controllers(&mut c);
    assert_eq!(
        job_names(&c),
        [job_name("20:00:00")],
        "nothing is caught up"
    );
    advance_to(&mut c, "10:10:01");
    assert_eq!(active_jobs(&c), [job_name("10:10:00")]);
    finish_job(&mut c, &job_name("10:10:00"), "Complete");
    assert_eq!(status(&c)["lastScheduleTime"], "2024-03-01T10:10:00Z");
    assert_eq!(status(&c)["lastSuccessfulTime"], "2024-03-01T10:10:01Z");
}

#[test]
fn new_schedule_does_not_apply_to_the_past() {
    let mut c = cluster_with_cron_job(1, json!({ "schedule": "0 3 * * *" }));
    advance_to(&mut c, "14:00:00");
    c.state.tick(c.now, Default::default());
    c.patch(
        Kind::CronJob,
        "c",
        json!({ "spec": { "schedule": "0 12,15 * * *" } }),
    );
    c.settle_now();
    advance_to(&mut c, "15:00:01");
    assert_eq!(job_names(&c), [job_name("15:00:00")]);
}

/// The API refuses such schedules now, but a migrated cluster can have them.
#[test]
fn time_zone_in_the_schedule_is_honored() {
    for schedule in ["TZ=Asia/Tokyo 0 20 * * *", "CRON_TZ=Asia/Tokyo 0 20 * * *"] {
        let mut c = cluster_with_cron_job(1, json!({ "schedule": schedule, "timeZone": "UTC" }));
        advance_to(&mut c, "11:00:01");
        assert_eq!(job_names(&c), [job_name("11:00:00")]);
    }
}

#[test]
fn cronjob_ignores_jobs_in_other_namespaces() {
    let mut c = cluster_with_cron_job(1, json!({}));
    advance_to(&mut c, "10:10:01");
    let mut copy = c.get(Kind::Job, &job_name("10:10:00")).unwrap().clone();
    copy["metadata"]["namespace"] = json!("other");
    c.apply(copy);
    let key = c.state.cron_jobs.keys().next().unwrap().clone();
    let plan = c.run_controller(&controllers::workload::cronjob::CONTROLLER, &key);
    assert!(plan.is_noop(), "{plan:?}");
}
