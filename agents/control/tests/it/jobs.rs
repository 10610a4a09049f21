//! Jobs: every pod is counted once, whatever the order of things, and the end comes when it should.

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
            "template": { "metadata": { "labels": labels }, "spec": { "restartPolicy": "Never", "containers": [{ "name": "main", "image": "i" }] } },
        },
    });
    for (field, value) in spec.as_object().unwrap() {
        job["spec"][field] = value.clone();
    }
    job
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::Job, "j").map(|job| job["status"].clone()).unwrap_or_default()
}

fn count(c: &Cluster, field: &str) -> i64 {
    status(c)[field].as_i64().unwrap_or(0)
}

/// Type and reason of all conditions that are true.
fn conditions(c: &Cluster) -> Vec<String> {
    let list = status(c)["conditions"].as_array().cloned().unwrap_or_default();
    let text = |c: &Value, field: &str| c[field].as_str().unwrap().to_owned();
    list.iter().filter(|c| c["status"] == "True").map(|c| format!("{} {}", text(c, "type"), text(c, "reason"))).collect()
}

fn rest(c: &mut Cluster) {
    while c.step() {}
}

fn active(c: &Cluster) -> Vec<String> {
    c.pods().filter(|p| is_active(p)).map(|p| p["metadata"]["name"].as_str().unwrap().to_owned()).collect()
}

/// A pod's only container ends.
fn end(c: &mut Cluster, name: &str, code: i32) {
    let mut pod = c.get(Kind::Pod, name).unwrap().clone();
    let terminated = json!({ "exitCode": code, "finishedAt": meta::rfc3339(c.now) });
    let container =
        json!({ "name": "main", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": { "terminated": terminated } });
    pod["status"] = json!({ "phase": if code == 0 { "Succeeded" } else { "Failed" }, "containerStatuses": [container] });
    c.set_status(Kind::Pod, pod);
}

/// Lets every active pod end, and time pass until there is nothing left to do.
fn run(c: &mut Cluster, code: impl Fn(&Value) -> i32) {
    for _ in 0..200 {
        rest(c);
        match active(c).first() {
            Some(name) => {
                let code = code(c.get(Kind::Pod, name).unwrap());
                end(c, name, code);
            }
            None => match c.alarms.values().min().copied() {
                Some(at) => c.now = at,
                None => return,
            },
        }
    }
    panic!("the job does not end: {:?}", status(c));
}

fn index(pod: &Value) -> i32 {
    pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"].as_str().map_or(-1, |i| i.parse().unwrap())
}

#[test]
fn as_many_as_asked_for_and_never_too_many_at_once() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({ "completions": 5, "parallelism": 2 })));
    rest(&mut c);
    assert_eq!((active(&c).len(), count(&c, "active")), (2, 2));
    assert!(c.pods().all(|p| p["metadata"]["finalizers"] == json!(["batch.kubernetes.io/job-tracking"])));
    run(&mut c, |_| 0);
    assert_eq!((c.pods().count(), count(&c, "succeeded"), count(&c, "failed")), (5, 5, 0));
    assert_eq!(conditions(&c), ["SuccessCriteriaMet CompletionsReached", "Complete CompletionsReached"]);
    assert!(status(&c)["completionTime"].is_string() && status(&c)["uncountedTerminatedPods"] == json!({}));
    assert!(c.pods().all(|p| p["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty)), "nothing holds them any more");
    c.assert_idle();
}

#[test]
fn failures_are_replaced_later_and_later_and_then_no_more() {
    let mut c = Cluster::new(2);
    c.apply(job(json!({ "backoffLimit": 2 })));
    let begun = c.now.0;
    run(&mut c, |_| 1);
    assert_eq!((c.pods().count(), count(&c, "failed")), (3, 3));
    assert_eq!(conditions(&c), ["FailureTarget BackoffLimitExceeded", "Failed BackoffLimitExceeded"]);
    assert!(status(&c)["completionTime"].is_null());
    let took = (c.now.0 - begun) / 1000;
    assert!((30..40).contains(&took), "10 s and 20 s, not {took} s");
}

#[test]
fn a_deadline_ends_what_still_runs() {
    let mut c = Cluster::new(3);
    c.apply(job(json!({ "activeDeadlineSeconds": 30, "parallelism": 2, "completions": 2 })));
    rest(&mut c);
    c.now.0 += 31_000;
    c.settle(|_| true, |_| {});
    assert_eq!(conditions(&c), ["FailureTarget DeadlineExceeded", "Failed DeadlineExceeded"]);
    assert_eq!((active(&c).len(), count(&c, "failed")), (0, 2));
}

#[test]
fn without_completions_the_first_success_decides() {
    let mut c = Cluster::new(4);
    c.apply(job(json!({ "completions": null, "parallelism": 3 })));
    rest(&mut c);
    let names = active(&c);
    end(&mut c, &names[0], 0);
    rest(&mut c);
    assert_eq!((active(&c).len(), conditions(&c).len()), (2, 0), "nobody new, and the others may finish");
    names[1..].iter().for_each(|name| end(&mut c, name, 0));
    rest(&mut c);
    assert_eq!((count(&c, "succeeded"), c.pods().count(), conditions(&c).len()), (3, 3, 2));
}

#[test]
fn every_index_succeeds_once() {
    let mut c = Cluster::new(5);
    c.apply(job(json!({ "completionMode": "Indexed", "completions": 4, "parallelism": 3 })));
    rest(&mut c);
    let mut indexes: Vec<i32> = c.pods().map(index).collect();
    indexes.sort_unstable();
    assert_eq!(indexes, [0, 1, 2]);
    let pod = c.pods().find(|p| index(p) == 1).unwrap();
    assert!(pod["metadata"]["name"].as_str().unwrap().starts_with("j-1-"));
    assert_eq!(
        (&pod["spec"]["hostname"], &pod["metadata"]["labels"]["batch.kubernetes.io/job-completion-index"]),
        (&json!("j-1"), &json!("1"))
    );
    let variable = json!([{ "name": "JOB_COMPLETION_INDEX", "valueFrom": { "fieldRef": { "fieldPath": "metadata.labels['batch.kubernetes.io/job-completion-index']" } } }]);
    assert_eq!(pod["spec"]["containers"][0]["env"], variable);
    // The first try of index 2 fails.
    let unlucky = c.pods().find(|p| index(p) == 2).unwrap()["metadata"]["name"].clone();
    run(&mut c, |pod| i32::from(pod["metadata"]["name"] == unlucky));
    assert_eq!((count(&c, "succeeded"), count(&c, "failed"), status(&c)["completedIndexes"].clone()), (4, 1, json!("0-3")));
}

#[test]
fn indexes_fail_by_themselves() {
    let mut c = Cluster::new(6);
    c.apply(job(
        json!({ "completionMode": "Indexed", "completions": 3, "parallelism": 3, "backoffLimitPerIndex": 1, "backoffLimit": i32::MAX }),
    ));
    run(&mut c, |pod| i32::from(index(pod) == 1));
    assert_eq!((count(&c, "succeeded"), count(&c, "failed")), (2, 2));
    assert_eq!((&status(&c)["completedIndexes"], &status(&c)["failedIndexes"]), (&json!("0,2"), &json!("1")));
    assert_eq!(conditions(&c), ["FailureTarget FailedIndexes", "Failed FailedIndexes"]);
    let counts: Vec<Value> = c
        .pods()
        .filter(|p| index(p) == 1)
        .map(|p| p["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"].clone())
        .collect();
    assert!(counts.contains(&json!("0")) && counts.contains(&json!("1")), "{counts:?}");
}

#[test]
fn a_policy_ignores_some_failures_and_ends_the_job_for_others() {
    let rules = json!({ "rules": [
        { "action": "FailJob", "onExitCodes": { "operator": "In", "values": [42] } },
        { "action": "Ignore", "onExitCodes": { "operator": "In", "values": [3] } },
    ] });
    let mut c = Cluster::new(7);
    c.apply(job(json!({ "podFailurePolicy": rules, "backoffLimit": 0 })));
    rest(&mut c);
    let first = active(&c).remove(0);
    end(&mut c, &first, 3);
    c.now.0 += 11_000;
    rest(&mut c);
    assert_eq!((active(&c).len(), count(&c, "failed")), (1, 0), "ignored and replaced");
    let second = active(&c).remove(0);
    end(&mut c, &second, 42);
    rest(&mut c);
    assert_eq!(conditions(&c), ["FailureTarget PodFailurePolicy", "Failed PodFailurePolicy"]);
}

#[test]
fn enough_successes_end_the_rest() {
    let mut c = Cluster::new(8);
    let policy = json!({ "rules": [{ "succeededIndexes": "0" }] });
    c.apply(job(json!({ "completionMode": "Indexed", "completions": 3, "parallelism": 3, "successPolicy": policy })));
    rest(&mut c);
    let leader = c.pods().find(|p| index(p) == 0).unwrap()["metadata"]["name"].as_str().unwrap().to_owned();
    end(&mut c, &leader, 0);
    c.settle(|_| true, |_| {});
    assert_eq!(conditions(&c), ["SuccessCriteriaMet SuccessPolicy", "Complete SuccessPolicy"]);
    assert_eq!((active(&c).len(), count(&c, "succeeded"), count(&c, "failed")), (0, 1, 0));
}

#[test]
fn a_suspended_job_has_no_pods_and_starts_again() {
    let mut c = Cluster::new(9);
    c.apply(job(json!({ "suspend": true })));
    rest(&mut c);
    assert_eq!(
        (c.pods().count(), conditions(&c), status(&c)["startTime"].clone()),
        (0, vec!["Suspended JobSuspended".to_owned()], Value::Null)
    );
    c.apply(job(json!({ "suspend": false })));
    rest(&mut c);
    assert_eq!((active(&c).len(), conditions(&c).len()), (1, 0));
    assert!(status(&c)["startTime"].is_string());
    c.apply(job(json!({ "suspend": true })));
    c.settle(|_| true, |_| {});
    assert_eq!((c.pods().count(), count(&c, "failed")), (0, 0), "what is dismissed has not failed");
}

#[test]
fn a_job_of_somebody_else_is_left_alone() {
    let mut c = Cluster::new(10);
    c.apply(job(json!({ "managedBy": "example.com/queue" })));
    rest(&mut c);
    assert_eq!((c.pods().count(), status(&c)), (0, Value::Null));
}

#[test]
fn a_finished_job_goes_when_its_time_is_over_and_takes_its_pods_along() {
    let mut c = Cluster::new(11);
    c.apply(job(json!({ "ttlSecondsAfterFinished": 60 })));
    rest(&mut c);
    let name = active(&c).remove(0);
    end(&mut c, &name, 0);
    rest(&mut c);
    assert_eq!(conditions(&c).len(), 2);
    c.settle(|_| true, |_| {});
    assert!(c.get(Kind::Job, "j").is_none());
    assert_eq!(c.pods().count(), 0);
}

#[test]
fn pods_of_a_job_that_is_gone_are_not_held() {
    let mut c = Cluster::new(12);
    c.apply(job(json!({ "parallelism": 2, "completions": 2 })));
    rest(&mut c);
    c.delete(Kind::Job, &ObjectKey::new("d", "j"), None, None);
    c.settle(|_| true, |_| {});
    assert_eq!(c.pods().count(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Pods end, fail and are deleted at any moment: the counters agree with what happened, and nobody is held for ever.
    #[test]
    fn every_pod_is_counted_once(seed in any::<u64>(), completions in 1i64..6, parallelism in 1i64..4, indexed in any::<bool>(), ends in prop::collection::vec((0usize..4, 0u8..4, 0usize..6), 0..20)) {
        let mut c = Cluster::new(seed);
        let mode = if indexed { "Indexed" } else { "NonIndexed" };
        c.apply(job(json!({ "completions": completions, "parallelism": parallelism, "completionMode": mode, "backoffLimit": 100 })));
        let mut failed = 0;
        for (pick, what, steps) in ends {
            for _ in 0..steps {
                c.step();
            }
            let Some(name) = active(&c).into_iter().nth(pick) else { continue };
            match what {
                0 => end(&mut c, &name, 0),
                1 | 2 => {
                    end(&mut c, &name, 1);
                    failed += 1;
                }
                _ => {
                    c.delete(Kind::Pod, &ObjectKey::new("d", name), Some(0), None);
                    failed += 1;
                }
            }
            c.now.0 += 1_000;
        }
        run(&mut c, |_| 0);
        prop_assert_eq!((count(&c, "succeeded"), count(&c, "failed")), (completions, failed));
        prop_assert_eq!(conditions(&c).len(), 2);
        prop_assert!(c.pods().all(|p| p["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty)));
        prop_assert_eq!(status(&c)["uncountedTerminatedPods"].clone(), json!({}));
        c.assert_idle();
    }
}

/// Lets the Job's pods start, and returns the name of the first.
fn start(c: &mut Cluster) -> String {
    c.settle(|_| true, |_| {});
    active(c).remove(0)
}

#[test]
fn job_replaces_a_pod_that_was_deleted_before_it_was_scheduled() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({ "podReplacementPolicy": "Failed" })));
    rest(&mut c);
    let first = active(&c).remove(0);
    c.delete(Kind::Pod, &ObjectKey::new("d", &first), None, None);
    run(&mut c, |_| 0);
    assert_eq!((count(&c, "failed"), count(&c, "succeeded"), count(&c, "terminating")), (1, 1, 0));
}

#[test]
fn pods_that_end_because_the_job_is_suspended_are_no_failures() {
    let on_any_error = json!({ "rules": [{ "action": "FailJob", "onExitCodes": { "operator": "NotIn", "values": [0] } }] });
    for spec in [json!({}), json!({ "podFailurePolicy": on_any_error }), json!({ "completionMode": "Indexed", "backoffLimitPerIndex": 1 })]
    {
        let mut c = Cluster::new(1);
        c.apply(job(spec.clone()));
        let first = start(&mut c);
        let mut suspended = job(spec.clone());
        suspended["spec"]["suspend"] = json!(true);
        c.apply(suspended);
        rest(&mut c);
        end(&mut c, &first, 143);
        rest(&mut c);
        assert_eq!(conditions(&c), ["Suspended JobSuspended"], "{spec}");

        c.apply(job(spec.clone()));
        rest(&mut c);
        let [second] = &active(&c)[..] else { panic!("{spec}: the Job resumes without a back-off") };
        let failures = &c.get(Kind::Pod, second).unwrap()["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"];
        assert!(failures.is_null() || failures == "0", "{spec}: {failures}");
    }
}

#[test]
fn deleted_pod_that_was_recorded_as_failed_does_not_also_count_as_succeeded() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({})));
    let first = start(&mut c);
    c.delete(Kind::Pod, &ObjectKey::new("d", &first), None, None);
    // The status is written, and the pod exits before its finalizer is removed.
    let plan = c.run(&CONTROLLER, &ObjectKey::new("d", "j"));
    assert!(c.act(&plan.actions[0]));
    assert_eq!(status(&c)["uncountedTerminatedPods"]["failed"].as_array().map(Vec::len), Some(1));
    end(&mut c, &first, 0);
    run(&mut c, |_| 0);
    assert_eq!((count(&c, "failed"), count(&c, "succeeded")), (1, 1), "{}", status(&c));
}

/// The API server refuses a status that breaks either rule, and the Job would never finish.
#[test]
fn finished_job_has_a_start_time_that_is_not_after_its_completion_time() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({})));
    rest(&mut c);
    let mut started_by_a_fast_clock = c.get(Kind::Job, "j").unwrap().clone();
    started_by_a_fast_clock["status"]["startTime"] = json!("2100-01-01T00:00:00Z");
    c.set_status(Kind::Job, started_by_a_fast_clock);
    run(&mut c, |_| 0);
    assert_eq!(status(&c)["completionTime"], "2100-01-01T00:00:00Z");

    let mut c = Cluster::new(1);
    c.apply(job(json!({ "suspend": true, "completions": 0 })));
    rest(&mut c);
    assert!(status(&c)["completionTime"].is_string(), "{}", status(&c));
    assert_eq!(status(&c)["startTime"], status(&c)["completionTime"]);
}

#[test]
fn index_that_was_recorded_as_failed_does_not_also_complete() {
    let mut c = Cluster::new(1);
    c.apply(job(json!({ "completionMode": "Indexed", "backoffLimitPerIndex": 0 })));
    let pod = start(&mut c);
    let mut recorded = c.get(Kind::Job, "j").unwrap().clone();
    recorded["status"]["failedIndexes"] = json!("0");
    c.set_status(Kind::Job, recorded);
    end(&mut c, &pod, 0);
    rest(&mut c);
    assert_eq!((&status(&c)["completedIndexes"], &status(&c)["failedIndexes"]), (&Value::Null, &json!("0")));
}
