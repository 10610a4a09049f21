//! Tests of the Job controller: pod tracking in any order of events, completion, failure policies
//! and suspension.

use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::workload::job::CONTROLLER;
use kontiki_control::{Kind, meta};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::common::{Cluster, is_active};

fn job(spec: Value) -> Value {
    let labels = json!({ "job": "j" });
    let mut job = json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": "j" },
        "spec": {
            "parallelism": 1,
            "completions": 1,
            "backoffLimit": 6,
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": {
                    "restartPolicy": "Never",
                    "containers": [{ "name": "main", "image": "i" }],
                },
            },
        },
    });
    for (field, value) in spec.as_object().unwrap() {
        job["spec"][field] = value.clone();
    }
    job
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::Job, "j")
        .map(|job| job["status"].clone())
        .unwrap_or_default()
}

fn status_count(c: &Cluster, field: &str) -> i64 {
    status(c)[field].as_i64().unwrap_or(0)
}

/// Returns the type and reason of every condition whose status is `True`.
fn true_conditions(c: &Cluster) -> Vec<String> {
    let list = status(c)["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let text = |c: &Value, field: &str| c[field].as_str().unwrap().to_owned();
    list.iter()
        .filter(|c| c["status"] == "True")
        .map(|c| format!("{} {}", text(c, "type"), text(c, "reason")))
        .collect()
}

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

fn active_pods(c: &Cluster) -> Vec<String> {
    c.pods()
        .filter(|p| is_active(p))
        .map(|p| p["metadata"]["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Terminates a pod's only container with an exit code.
fn finish_pod(c: &mut Cluster, name: &str, exit_code: i32) {
    let mut pod = c.get(Kind::Pod, name).unwrap().clone();
    let terminated = json!({ "exitCode": exit_code, "finishedAt": meta::rfc3339(c.now) });
    let container = json!({
        "name": "main",
        "image": "i",
        "imageID": "",
        "ready": false,
        "restartCount": 0,
        "state": { "terminated": terminated },
    });
    pod["status"] = json!({
        "phase": if exit_code == 0 { "Succeeded" } else { "Failed" },
        "containerStatuses": [container],
    });
    c.set_status(Kind::Pod, pod);
}

/// Finishes every active pod with the given exit code, and advances the clock until no work is
/// left.
fn run_to_completion(c: &mut Cluster, exit_code: impl Fn(&Value) -> i32) {
    for _ in 0..200 {
        run_controllers(c);
        match active_pods(c).first() {
            Some(name) => {
                let exit_code = exit_code(c.get(Kind::Pod, name).unwrap());
                finish_pod(c, name, exit_code);
            }
            None => match c.requeue_times.values().min().copied() {
                Some(requeue_time) => c.now = requeue_time,
                None => return,
            },
        }
    }
    panic!("the Job did not finish: {:?}", status(c));
}

fn completion_index(pod: &Value) -> i32 {
    pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"]
        .as_str()
        .map_or(-1, |i| i.parse().unwrap())
}

#[test]
fn job_respects_completions_and_parallelism() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({ "completions": 5, "parallelism": 2 })));
    run_controllers(&mut c);
    assert_eq!((active_pods(&c).len(), status_count(&c, "active")), (2, 2));
    assert!(
        c.pods()
            .all(|p| p["metadata"]["finalizers"] == json!(["batch.kubernetes.io/job-tracking"]))
    );
    run_to_completion(&mut c, |_| 0);
    assert_eq!(
        (
            c.pods().count(),
            status_count(&c, "succeeded"),
            status_count(&c, "failed")
        ),
        (5, 5, 0)
    );
    assert_eq!(
        true_conditions(&c),
        [
            "SuccessCriteriaMet CompletionsReached",
            "Complete CompletionsReached"
        ]
    );
    assert!(
        status(&c)["completionTime"].is_string()
            && status(&c)["uncountedTerminatedPods"] == json!({})
    );
    assert!(
        c.pods().all(|p| p["metadata"]["finalizers"]
            .as_array()
            .is_none_or(Vec::is_empty)),
        "all tracking finalizers must be removed"
    );
    c.assert_idle();
}

#[test]
fn job_backs_off_and_fails_at_backoff_limit() {
    let mut c = Cluster::new(2);
    c.apply(job(json!({ "backoffLimit": 2 })));
    let start_ms = c.now.0;
    run_to_completion(&mut c, |_| 1);
    assert_eq!((c.pods().count(), status_count(&c, "failed")), (3, 3));
    assert_eq!(
        true_conditions(&c),
        [
            "FailureTarget BackoffLimitExceeded",
            "Failed BackoffLimitExceeded"
        ]
    );
    assert!(status(&c)["completionTime"].is_null());
    let elapsed = (c.now.0 - start_ms) / 1000;
    assert!(
        (30..40).contains(&elapsed),
        "expected backoffs of 10 s and 20 s, but the Job took {elapsed} s"
    );
}

#[test]
fn active_deadline_terminates_running_pods() {
    let mut c = Cluster::new(3);
    c.apply(job(
        json!({ "activeDeadlineSeconds": 30, "parallelism": 2, "completions": 2 }),
    ));
    run_controllers(&mut c);
    c.now.0 += 31_000;
    c.settle(|_| true, |_| {});
    assert_eq!(
        true_conditions(&c),
        ["FailureTarget DeadlineExceeded", "Failed DeadlineExceeded"]
    );
    assert_eq!((active_pods(&c).len(), status_count(&c, "failed")), (0, 2));
}

#[test]
fn job_without_completions_creates_no_pods_after_first_success() {
    let mut c = Cluster::new(4);
    c.apply(job(json!({ "completions": null, "parallelism": 3 })));
    run_controllers(&mut c);
    let names = active_pods(&c);
    finish_pod(&mut c, &names[0], 0);
    run_controllers(&mut c);
    assert_eq!(
        (active_pods(&c).len(), true_conditions(&c).len()),
        (2, 0),
        "no new pod is created, and the others keep running"
    );
    names[1..]
        .iter()
        .for_each(|name| finish_pod(&mut c, name, 0));
    run_controllers(&mut c);
    assert_eq!(
        (
            status_count(&c, "succeeded"),
            c.pods().count(),
            true_conditions(&c).len()
        ),
        (3, 3, 2)
    );
}

#[test]
fn indexed_job_completes_every_index_once() {
    let mut c = Cluster::new(5);
    c.apply(job(
        json!({ "completionMode": "Indexed", "completions": 4, "parallelism": 3 }),
    ));
    run_controllers(&mut c);
    let mut indexes: Vec<i32> = c.pods().map(completion_index).collect();
    indexes.sort_unstable();
    assert_eq!(indexes, [0, 1, 2]);
    let pod = c.pods().find(|p| completion_index(p) == 1).unwrap();
    assert!(
        pod["metadata"]["name"]
            .as_str()
            .unwrap()
            .starts_with("j-1-")
    );
    assert_eq!(
        (
            &pod["spec"]["hostname"],
            &pod["metadata"]["labels"]["batch.kubernetes.io/job-completion-index"]
        ),
        (&json!("j-1"), &json!("1"))
    );
    let variable = json!([{
        "name": "JOB_COMPLETION_INDEX",
        "valueFrom": {
            "fieldRef": {
                "fieldPath": "metadata.labels['batch.kubernetes.io/job-completion-index']",
            },
        },
    }]);
    assert_eq!(pod["spec"]["containers"][0]["env"], variable);
    // The first attempt of index 2 fails.
    let failing_pod =
        c.pods().find(|p| completion_index(p) == 2).unwrap()["metadata"]["name"].clone();
    run_to_completion(&mut c, |pod| {
        i32::from(pod["metadata"]["name"] == failing_pod)
    });
    assert_eq!(
        (
            status_count(&c, "succeeded"),
            status_count(&c, "failed"),
            status(&c)["completedIndexes"].clone()
        ),
        (4, 1, json!("0-3"))
    );
}

#[test]
fn backoff_limit_per_index_fails_indexes_independently() {
    let mut c = Cluster::new(6);
    c.apply(job(json!({
        "completionMode": "Indexed",
        "completions": 3,
        "parallelism": 3,
        "backoffLimitPerIndex": 1,
        "backoffLimit": i32::MAX,
    })));
    run_to_completion(&mut c, |pod| i32::from(completion_index(pod) == 1));
    assert_eq!(
        (status_count(&c, "succeeded"), status_count(&c, "failed")),
        (2, 2)
    );
    assert_eq!(
        (
            &status(&c)["completedIndexes"],
            &status(&c)["failedIndexes"]
        ),
        (&json!("0,2"), &json!("1"))
    );
    assert_eq!(
        true_conditions(&c),
        ["FailureTarget FailedIndexes", "Failed FailedIndexes"]
    );
    let counts: Vec<Value> = c
        .pods()
        .filter(|p| completion_index(p) == 1)
        .map(|p| {
            p["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"].clone()
        })
        .collect();
    assert!(
        counts.contains(&json!("0")) && counts.contains(&json!("1")),
        "{counts:?}"
    );
}

#[test]
fn pod_failure_policy_ignores_failures_or_fails_job() {
    let rules = json!({ "rules": [
        { "action": "FailJob", "onExitCodes": { "operator": "In", "values": [42] } },
        { "action": "Ignore", "onExitCodes": { "operator": "In", "values": [3] } },
    ] });
    let mut c = Cluster::new(7);
    c.apply(job(json!({ "podFailurePolicy": rules, "backoffLimit": 0 })));
    run_controllers(&mut c);
    let first = active_pods(&c).remove(0);
    finish_pod(&mut c, &first, 3);
    c.now.0 += 11_000;
    run_controllers(&mut c);
    assert_eq!(
        (active_pods(&c).len(), status_count(&c, "failed")),
        (1, 0),
        "the failure is ignored and the pod is replaced"
    );
    let second = active_pods(&c).remove(0);
    finish_pod(&mut c, &second, 42);
    run_controllers(&mut c);
    assert_eq!(
        true_conditions(&c),
        ["FailureTarget PodFailurePolicy", "Failed PodFailurePolicy"]
    );
}

#[test]
fn success_policy_terminates_remaining_pods() {
    let mut c = Cluster::new(8);
    let policy = json!({ "rules": [{ "succeededIndexes": "0" }] });
    c.apply(job(json!({
        "completionMode": "Indexed",
        "completions": 3,
        "parallelism": 3,
        "successPolicy": policy,
    })));
    run_controllers(&mut c);
    let leader = c.pods().find(|p| completion_index(p) == 0).unwrap()["metadata"]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    finish_pod(&mut c, &leader, 0);
    c.settle(|_| true, |_| {});
    assert_eq!(
        true_conditions(&c),
        ["SuccessCriteriaMet SuccessPolicy", "Complete SuccessPolicy"]
    );
    assert_eq!(
        (
            active_pods(&c).len(),
            status_count(&c, "succeeded"),
            status_count(&c, "failed")
        ),
        (0, 1, 0)
    );
}

#[test]
fn suspended_job_has_no_pods_until_resumed() {
    let mut c = Cluster::new(9);
    c.apply(job(json!({ "suspend": true })));
    run_controllers(&mut c);
    assert_eq!(
        (
            c.pods().count(),
            true_conditions(&c),
            status(&c)["startTime"].clone()
        ),
        (0, vec!["Suspended JobSuspended".to_owned()], Value::Null)
    );
    c.apply(job(json!({ "suspend": false })));
    run_controllers(&mut c);
    assert_eq!((active_pods(&c).len(), true_conditions(&c).len()), (1, 0));
    assert!(status(&c)["startTime"].is_string());
    c.apply(job(json!({ "suspend": true })));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (c.pods().count(), status_count(&c, "failed")),
        (0, 0),
        "pods deleted by the suspension must not count as failed"
    );
}

#[test]
fn externally_managed_job_is_ignored() {
    let mut c = Cluster::new(10);
    c.apply(job(json!({ "managedBy": "example.com/queue" })));
    run_controllers(&mut c);
    assert_eq!((c.pods().count(), status(&c)), (0, Value::Null));
}

#[test]
fn finished_job_and_its_pods_are_deleted_after_ttl() {
    let mut c = Cluster::new(11);
    c.apply(job(json!({ "ttlSecondsAfterFinished": 60 })));
    run_controllers(&mut c);
    let name = active_pods(&c).remove(0);
    finish_pod(&mut c, &name, 0);
    run_controllers(&mut c);
    assert_eq!(true_conditions(&c).len(), 2);
    c.settle(|_| true, |_| {});
    assert!(c.get(Kind::Job, "j").is_none());
    assert_eq!(c.pods().count(), 0);
}

#[test]
fn pods_of_deleted_job_lose_tracking_finalizer() {
    let mut c = Cluster::new(12);
    c.apply(job(json!({ "parallelism": 2, "completions": 2 })));
    run_controllers(&mut c);
    c.delete(Kind::Job, &ObjectKey::new("d", "j"), None, None);
    c.settle(|_| true, |_| {});
    assert_eq!(c.pods().count(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        max_shrink_iters: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Pods succeed, fail and are deleted at arbitrary moments. The counters must match what
    /// happened, and no pod may keep its finalizer.
    #[test]
    fn job_counts_every_pod_once(
        seed in any::<u64>(),
        completions in 1i64..6,
        parallelism in 1i64..4,
        indexed in any::<bool>(),
        operations in prop::collection::vec((0usize..4, 0u8..4, 0usize..6), 0..20)
    ) {
        let mut c = Cluster::new(seed);
        let mode = if indexed { "Indexed" } else { "NonIndexed" };
        c.apply(job(json!({
            "completions": completions,
            "parallelism": parallelism,
            "completionMode": mode,
            "backoffLimit": 100,
        })));
        let mut failed = 0;
        for (pick, operation, steps) in operations {
            for _ in 0..steps {
                c.step();
            }
            let Some(name) = active_pods(&c).into_iter().nth(pick) else {
                continue
            };
            match operation {
                0 => finish_pod(&mut c, &name, 0),
                1 | 2 => {
                    finish_pod(&mut c, &name, 1);
                    failed += 1;
                }
                _ => {
                    c.delete(Kind::Pod, &ObjectKey::new("d", name), Some(0), None);
                    failed += 1;
                }
            }
            c.now.0 += 1_000;
        }
        run_to_completion(&mut c, |_| 0);
        prop_assert_eq!(
            (status_count(&c, "succeeded"), status_count(&c, "failed")),
            (completions, failed)
        );
        prop_assert_eq!(true_conditions(&c).len(), 2);
        let is_released = |p: &Value| {
            p["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty)
        };
        prop_assert!(c.pods().all(is_released));
        prop_assert_eq!(status(&c)["uncountedTerminatedPods"].clone(), json!({}));
        c.assert_idle();
    }
}

/// Runs the cluster until the Job's pods are running, and returns the name of the first.
fn start_pods(c: &mut Cluster) -> String {
    c.settle(|_| true, |_| {});
    active_pods(c).remove(0)
}

#[test]
fn job_replaces_a_pod_that_was_deleted_before_it_was_scheduled() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({ "podReplacementPolicy": "Failed" })));
    run_controllers(&mut c);
    let first = active_pods(&c).remove(0);
    c.delete(Kind::Pod, &ObjectKey::new("d", &first), None, None);
    run_to_completion(&mut c, |_| 0);
    assert_eq!(
        (
            status_count(&c, "failed"),
            status_count(&c, "succeeded"),
            status_count(&c, "terminating")
        ),
        (1, 1, 0)
    );
}

#[test]
fn pods_terminated_by_suspension_do_not_count_as_failed() {
    let on_any_error = json!({
        "rules": [{ "action": "FailJob", "onExitCodes": { "operator": "NotIn", "values": [0] } }],
    });
    for spec in [
        json!({}),
        json!({ "podFailurePolicy": on_any_error }),
        json!({ "completionMode": "Indexed", "backoffLimitPerIndex": 1 }),
    ] {
        let mut c = Cluster::new(1);
        c.apply(job(spec.clone()));
        let first = start_pods(&mut c);
        let mut suspended = job(spec.clone());
        suspended["spec"]["suspend"] = json!(true);
        c.apply(suspended);
        run_controllers(&mut c);
        finish_pod(&mut c, &first, 143);
        run_controllers(&mut c);
        assert_eq!(true_conditions(&c), ["Suspended JobSuspended"], "{spec}");

        c.apply(job(spec.clone()));
        run_controllers(&mut c);
        let [second] = &active_pods(&c)[..] else {
            panic!("{spec}: the Job must resume without a backoff")
        };
        let failures = &c.get(Kind::Pod, second).unwrap()["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"];
        assert!(failures.is_null() || failures == "0", "{spec}: {failures}");
    }
}

#[test]
fn deleted_pod_that_was_recorded_as_failed_does_not_also_count_as_succeeded() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({})));
    let first = start_pods(&mut c);
    c.delete(Kind::Pod, &ObjectKey::new("d", &first), None, None);
    // The status is written, and the pod exits before its finalizer is removed.
    let plan = c.run_controller(&CONTROLLER, &ObjectKey::new("d", "j"));
    assert!(c.execute(&plan.actions[0]));
    assert_eq!(
        status(&c)["uncountedTerminatedPods"]["failed"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    finish_pod(&mut c, &first, 0);
    run_to_completion(&mut c, |_| 0);
    assert_eq!(
        (status_count(&c, "failed"), status_count(&c, "succeeded")),
        (1, 1),
        "{}",
        status(&c)
    );
}

/// The API server rejects a finished Job whose start time is missing or after its completion time,
/// so such a Job would never finish.
#[test]
fn finished_job_has_a_start_time_that_is_not_after_its_completion_time() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({})));
    run_controllers(&mut c);
    let mut started_by_a_fast_clock = c.get(Kind::Job, "j").unwrap().clone();
    started_by_a_fast_clock["status"]["startTime"] = json!("2100-01-01T00:00:00Z");
    c.set_status(Kind::Job, started_by_a_fast_clock);
    run_to_completion(&mut c, |_| 0);
    assert_eq!(status(&c)["completionTime"], "2100-01-01T00:00:00Z");

    let mut c = Cluster::new(1);
    c.apply(job(json!({ "suspend": true, "completions": 0 })));
    run_controllers(&mut c);
    assert!(status(&c)["completionTime"].is_string(), "{}", status(&c));
    assert_eq!(status(&c)["startTime"], status(&c)["completionTime"]);
}

#[test]
fn index_that_was_recorded_as_failed_does_not_also_complete() {
    let mut c = Cluster::new(1);
    c.apply(job(
        json!({ "completionMode": "Indexed", "backoffLimitPerIndex": 0 }),
    ));
    let pod = start_pods(&mut c);
    let mut recorded = c.get(Kind::Job, "j").unwrap().clone();
    recorded["status"]["failedIndexes"] = json!("0");
    c.set_status(Kind::Job, recorded);
    finish_pod(&mut c, &pod, 0);
    run_controllers(&mut c);
    assert_eq!(
        (
            &status(&c)["completedIndexes"],
            &status(&c)["failedIndexes"]
        ),
        (&Value::Null, &json!("0"))
    );
}

#[test]
fn deleted_pods_count_towards_the_backoff() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({})));
    run_controllers(&mut c);
    for backoff_ms in [10_000, 20_000, 40_000] {
        let key = ObjectKey::new("d", &active_pods(&c)[0]);
        c.delete(Kind::Pod, &key, Some(0), None);
        run_controllers(&mut c);
        c.now.0 += backoff_ms - 1_000;
        run_controllers(&mut c);
        assert_eq!(c.pods().count(), 0, "before {backoff_ms} ms");
        c.now.0 += 1_000;
        run_controllers(&mut c);
        assert_eq!(active_pods(&c).len(), 1, "after {backoff_ms} ms");
    }
}

#[test]
fn failed_pods_keep_their_finalizers_during_the_backoff_of_their_indexes() {
    const INDEXES: usize = 20;
    let mut c = Cluster::new(1);
    c.apply(job(json!({
        "completionMode": "Indexed",
        "completions": INDEXES,
        "parallelism": INDEXES,
        "backoffLimit": i32::MAX,
        "backoffLimitPerIndex": 1,
    })));
    let key = ObjectKey::new("d", "j");
    while c.pods().count() < INDEXES {
        let plan = c.run_controller(&CONTROLLER, &key);
        assert!(!plan.is_noop() && plan.actions.iter().all(|action| c.execute(action)));
    }
    for name in c.names(Kind::Pod) {
        c.patch(Kind::Pod, &name, json!({ "status": { "phase": "Failed" } }));
    }
    let plan = c.run_controller(&CONTROLLER, &key);
    assert!(plan.actions.iter().all(|a| a.kind() != Some(Kind::Pod)));
    assert!(plan.requeue_delay.is_some());
}

#[test]
fn replacement_policy_decides_whether_a_terminating_pod_is_replaced() {
    for (policy, replacements) in [("TerminatingOrFailed", 1), ("Failed", 0)] {
        let mut c = Cluster::new(1);
        c.apply(job(json!({ "podReplacementPolicy": policy })));
        let first = start_pods(&mut c);
        c.delete(Kind::Pod, &ObjectKey::new("d", &first), None, None);
        run_controllers(&mut c);
        // Past the backoff.
        c.now.0 += 20_000;
        run_controllers(&mut c);
        assert_eq!(status_count(&c, "terminating"), 1, "{policy}");
        assert_eq!(active_pods(&c).len(), replacements, "{policy}");
    }
}
