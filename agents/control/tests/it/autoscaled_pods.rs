//! HorizontalPodAutoscalers: the arithmetic as Kubernetes has it, and behavior over time.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec as Spec};
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;
use kontiki_control::autoscale::pods::{self, Fault, History, Hold, Journal, Level, Metric, Reading, Values, Workload};
use kontiki_control::meta;
use serde_json::{Value, json};

use crate::common::merge;

const NOW: WallMs = WallMs(1_000_000);

fn spec(more: Value) -> Spec {
    let mut spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}, "maxReplicas": 100});
    merge(&mut spec, &more);
    serde_json::from_value(spec).unwrap()
}

/// Pods as words: a level or `-`, `/` and a request if that is not 1000; before it `u`nready, `w`arming up, `f`ailed, `d`eleted, or `x`:
/// a value without a pod.
fn pods_of(words: &str) -> (Vec<Arc<Pod>>, Values) {
    let (mut pods, mut levels) = (Vec::new(), Vec::new());
    let ago = |seconds: i64| meta::rfc3339(WallMs(NOW.0 - seconds * 1_000));
    for (index, word) in words.split_whitespace().enumerate() {
        let (is, rest) = (|c| word.starts_with(c), word.trim_start_matches(char::is_alphabetic));
        let (level, request) = rest.split_once('/').unwrap_or((rest, "1000"));
        levels.extend(level.parse().map(|milli| (index.to_string(), Level { milli, since: WallMs(NOW.0 - 5_000) })));
        let requests = (request != "-").then(|| json!({"cpu": format!("{request}m")}));
        let ready = json!({"type": "Ready", "status": if is('u') { "False" } else { "True" }, "lastTransitionTime": ago(if is('w') { 2 } else { 50 })});
        let pod = json!({
            "metadata": {"name": index.to_string(), "deletionTimestamp": is('d').then(|| ago(0))},
            "spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]},
            "status": {"phase": if is('f') { "Failed" } else { "Running" }, "startTime": ago(60), "conditions": [ready]},
        });
        pods.extend((!is('x')).then(|| Arc::new(serde_json::from_value(pod).unwrap())));
    }
    (pods, Values::PerPod(levels.into_iter().collect()))
}

fn read(spec: &Spec, current: i32, words: &str, total: Option<i64>) -> Result<(i32, Value), Fault> {
    let (pods, values) = pods_of(words);
    let metric = Metric::of(&spec.metrics.as_ref().unwrap()[0]).unwrap();
    let workload = Workload { spec, current, observed: current, pods: &pods, now: NOW };
    pods::read(&metric, Ok(total.map_or(values, Values::Total)), &workload).map(|reading| (reading.replicas, json!(reading.status)))
}

fn cpu(percent: i32) -> Spec {
    spec(
        json!({"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}}]}),
    )
}

#[test]
fn utilization() {
    // Replicas, pods, target; utilization as it is shown, result.
    for (current, pods, target, shown, want) in [
        (3, "300 500 700", 30, 50, 5),
        (3, "u300 500 700", 30, 60, 4),
        (3, "400 u500 u700", 30, 40, 3),
        (3, "w300 500 700", 30, 60, 4),
        (2, "500 700 f900 d900", 30, 60, 4),
        (5, "100 300 500 250 250", 50, 28, 3),
        (5, "100 300 500 u250 u250", 50, 30, 2),
        (3, "1010/900 1030 1020/1100", 100, 102, 3),
        (4, "4000 9500 3000 7000 x3200 x2000", 100, 587, 24),
        (4, "400 95 - -", 100, 24, 3),
        (2, "1000 -", 100, 100, 2),
        (2, "1900 -", 100, 190, 2),
        (2, "600 -", 100, 60, 2),
        (3, "u100 450 -", 50, 45, 3),
        (3, "u100 2000 -", 50, 200, 4),
        (4, "u200 100 100/2000 -/2000", 300, 6, 2),
        (2, "100 100 -", 50, 10, 2),
        // Right after a change of scale, before the pods have followed.
        (8, "1000", 50, 100, 8),
        (2, "400 400 400 400 400", 50, 40, 2),
    ] {
        let (replicas, status) = read(&cpu(target), current, pods, None).unwrap();
        assert_eq!((replicas, &status["resource"]["current"]["averageUtilization"]), (want, &json!(shown)), "{pods}");
    }
    for (pods, said) in
        [("200/-", "missing request for cpu"), ("200/0", "request nothing"), ("u200 -", "no ready pod"), ("", "no ready pod")]
    {
        let fault = read(&cpu(100), 1, pods, None).unwrap_err();
        assert!(fault.reason == "FailedGetResourceMetric" && fault.message.contains(said), "{fault:?}");
    }
}

fn custom(kind: &str, field: &str, milli: i64) -> Value {
    let target = json!({"type": if field == "value" { "Value" } else { "AverageValue" }, field: format!("{milli}m")});
    let source = json!({"metric": {"name": "m"}, "describedObject": {"kind": "Service", "name": "s"}, "target": target});
    json!({"metrics": [{"type": kind, kind.to_lowercase(): source}]})
}

#[test]
fn custom_and_external_metrics() {
    for (kind, field, target, current, pods, total, shown, want) in [
        ("Pods", "averageValue", 15_000, 3, "20000 10000 30000", None, "20", 4),
        ("Pods", "averageValue", 15_000, 3, "50000 10000 u30000", None, "30", 6),
        ("Pods", "averageValue", 15_000, 3, "50000 15000 30000", None, "31666m", 7),
        ("Object", "value", 15_000, 3, "- - -", Some(20_000), "20", 4),
        ("Object", "value", 10_000, 3, "- u- u-", Some(50_000), "50", 5),
        ("Object", "value", 20_000, 3, "- - -", Some(20_666), "20666m", 3),
        ("Object", "averageValue", 5_000, 3, "- - -", Some(20_000), "6667m", 4),
        ("External", "averageValue", 2_150, 3, "- - -", Some(8_600), "2867m", 4),
        ("External", "value", 4_400, 1, "-", Some(8_600), "8600m", 2),
        ("External", "value", 4_400, 3, "- u- u-", Some(8_600), "8600m", 2),
        ("External", "value", 4_400, 0, "", Some(4_400), "4400m", 1),
        ("External", "averageValue", 1_000, 1, "-", Some(0), "0", 0),
        ("External", "value", 1, 2, "- -", Some(i64::MAX), "9223372036854775807m", i32::MAX),
    ] {
        let (replicas, status) = read(&spec(custom(kind, field, target)), current, pods, total).unwrap();
        assert_eq!((replicas, &status[kind.to_lowercase()]["current"][field]), (want, &json!(shown)), "{kind} {total:?} {pods}");
    }
    let mut keen = custom("Object", "value", 20_000);
    keen["behavior"] = json!({"scaleUp": {"tolerance": "0.01"}});
    assert_eq!(read(&spec(keen), 3, "- - -", Some(20_666)).unwrap().0, 4);
}

fn wish(replicas: i32) -> Result<Reading, Fault> {
    Ok(Reading { replicas, ..Reading::default() })
}

/// Looks every second.
fn play(spec: &Spec, mut current: i32, seconds: i64, wanted: impl Fn(i64) -> i32) -> Journal {
    let (mut history, mut journal) = (History::default(), Journal::default());
    for second in 0..seconds {
        let decision = pods::decide(spec, current, vec![wish(wanted(second))], &mut history, second * 1_000);
        history.scaled(current, decision.desired, second * 1_000);
        current = decision.desired;
        journal.note(decision, second * 1_000);
    }
    journal
}

fn changes(course: &[(i64, i32)]) -> Vec<(i64, i32)> {
    course[1..].iter().map(|(ms, replicas)| (ms / 1_000, *replicas)).collect()
}

#[test]
fn rates_are_kept_however_often_it_looks() {
    let rules = |way: &str, select: &str, pods: i32, percent: i32| {
        let policies =
            [("Pods", pods), ("Percent", percent)].map(|(kind, value)| json!({"type": kind, "value": value, "periodSeconds": 15}));
        json!({"behavior": {way: {"selectPolicy": select, "policies": policies, "stabilizationWindowSeconds": 0}}})
    };
    for (more, from, wanted, want) in [
        (json!({}), 1, 50, vec![(0, 4), (15, 8), (30, 16)]),
        (rules("scaleUp", "Max", 4, 100), 1, 50, vec![(0, 5), (15, 10), (30, 20)]),
        (rules("scaleUp", "Min", 4, 10), 10, 50, vec![(0, 11), (15, 13), (30, 15)]),
        (rules("scaleUp", "Disabled", 4, 100), 1, 50, vec![]),
        (rules("scaleDown", "Min", 3, 10), 5, 1, vec![(0, 4), (15, 3), (30, 2)]),
        (rules("scaleDown", "Max", 3, 10), 5, 0, vec![(0, 2), (15, 1)]),
        (json!({"maxReplicas": 3}), 9, 9, vec![(0, 3)]),
        (json!({"minReplicas": 7}), 1, 1, vec![(0, 7)]),
    ] {
        assert_eq!(changes(&play(&spec(more.clone()), from, 40, |_| wanted).course()), want, "{more}");
    }
}

#[test]
fn windows_hold_and_a_replay_says_what_others_would_have_done() {
    let wanted = |second| if (10..20).contains(&second) { 4 } else { 1 };
    let usual = spec(json!({}));
    let journal = play(&usual, 1, 400, wanted);
    assert_eq!(changes(&journal.course()), [(10, 4), (320, 1)]);
    assert_eq!(journal.0[3].decision.holds, [Hold::ScaleDownStabilized]);
    assert_eq!(journal.replay(&usual), journal.course(), "decided twice, it is the same");
    let window = |way: &str| spec(json!({"behavior": {way: {"stabilizationWindowSeconds": 30}}}));
    assert_eq!(changes(&journal.replay(&window("scaleDown"))), [(10, 4), (50, 1)]);
    assert_eq!(changes(&journal.replay(&window("scaleUp"))), []);
    assert_eq!(changes(&play(&usual, 6, 400, |_| 1).course()), [(300, 1)], "a new leader waits a whole window");
}

#[test]
fn a_failing_metric_lets_replicas_come_and_not_go() {
    let spec = spec(json!({"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}));
    let desired = |readings| pods::decide(&spec, 3, readings, &mut History::default(), 0).desired;
    let broken = || Err(Fault::new("FailedGetPodsMetric", ""));
    assert_eq!([vec![wish(1), wish(2)], vec![wish(1), broken()], vec![broken(), wish(5)], vec![broken()]].map(desired), [2, 3, 5, 3]);
}

#[test]
fn only_its_own_zero_is_left_again() {
    let spec = spec(json!({"minReplicas": 0, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}));
    let mut status = Default::default();
    for (current, wanted, paused_at_zero) in [(1, 1, true), (1, 0, false), (0, 0, false), (0, 2, true)] {
        let decision = pods::decide(&spec, current, vec![wish(wanted)], &mut History::default(), 0);
        status = pods::status(&HorizontalPodAutoscaler::default(), &status, &decision, None, NOW);
        assert_eq!((status.desired_replicas, pods::is_paused(&status, 0)), (wanted, paused_at_zero));
    }
}
