//! Tests of the HorizontalPodAutoscaler (HPA): the replica calculation, which matches Kubernetes,
//! and the scaling behavior over time.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec as Spec,
};
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;
use kontiki_control::autoscale::hpa::{
    self, Failure, History, Journal, Metric, MetricValues, PodMetric, Reading, ScaleConstraint,
    Workload,
};
use kontiki_control::meta;
use serde_json::{Value, json};

use crate::common::merge;

const NOW: WallMs = WallMs(1_000_000);

fn hpa_spec(overrides: Value) -> Spec {
    let mut spec =
        json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}, "maxReplicas": 100});
    merge(&mut spec, &overrides);
    serde_json::from_value(spec).unwrap()
}

/// Builds pods and their metric values from a description with one token per pod,
/// `[FLAG]USAGE[/REQUEST]`.
///
/// `USAGE` is in millis, or `-` for a missing metric. `REQUEST` defaults to 1000. `FLAG` is `u`
/// (unready), `w` (warming up), `f` (failed), `d` (deleted) or `x` (a metric value without a pod).
fn parse_pods(description: &str) -> (Vec<Arc<Pod>>, MetricValues) {
    let mut pods = Vec::new();
    let mut samples = Vec::new();
    let ago = |seconds: i64| meta::rfc3339(WallMs(NOW.0 - seconds * 1_000));
    for (index, token) in description.split_whitespace().enumerate() {
        let has_flag = |c| token.starts_with(c);
        let numbers = token.trim_start_matches(char::is_alphabetic);
        let (usage, request) = numbers.split_once('/').unwrap_or((numbers, "1000"));
        samples.extend(usage.parse().map(|milli| {
            (
                index.to_string(),
                PodMetric {
                    milli,
                    window_start: WallMs(NOW.0 - 5_000),
                },
            )
        }));
        let requests = (request != "-").then(|| json!({"cpu": format!("{request}m")}));
        let ready = json!({
            "type": "Ready",
            "status": if has_flag('u') { "False" } else { "True" },
            "lastTransitionTime": ago(if has_flag('w') { 2 } else { 50 }),
        });
        let pod = json!({
            "metadata": {
                "name": index.to_string(),
                "deletionTimestamp": has_flag('d').then(|| ago(0)),
            },
            "spec": { "containers": [{ "name": "c", "resources": { "requests": requests } }] },
            "status": {
                "phase": if has_flag('f') { "Failed" } else { "Running" },
                "startTime": ago(60),
                "conditions": [ready],
            },
        });
        pods.extend((!has_flag('x')).then(|| Arc::new(serde_json::from_value(pod).unwrap())));
    }
    (pods, MetricValues::PerPod(samples.into_iter().collect()))
}

fn calculate_replicas(
    spec: &Spec,
    current: i32,
    description: &str,
    total: Option<i64>,
) -> Result<(i32, Value), Failure> {
    let (pods, values) = parse_pods(description);
    let metric = Metric::from_spec(&spec.metrics.as_ref().unwrap()[0]).unwrap();
    let workload = Workload {
        spec,
        current,
        observed: current,
        pods: &pods,
        now: NOW,
    };
    hpa::compute_replicas(
        &metric,
        total.map_or(values, MetricValues::Total),
        &workload,
    )
    .map(|reading| (reading.replicas, json!(reading.status)))
}

fn cpu_spec(percent: i32) -> Spec {
    hpa_spec(json!({
        "metrics": [{
            "type": "Resource",
            "resource": {
                "name": "cpu",
                "target": { "type": "Utilization", "averageUtilization": percent },
            },
        }],
    }))
}

#[test]
fn replica_calculation_uses_cpu_utilization() {
    // Current replicas, pods, target utilization, expected reported utilization, expected replicas.
    for (current, pods, target, expected_current, expected) in [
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
        // Right after scaling, before the pod count has caught up.
        (8, "1000", 50, 100, 8),
        (2, "400 400 400 400 400", 50, 40, 2),
    ] {
        let (replicas, status) =
            calculate_replicas(&cpu_spec(target), current, pods, None).unwrap();
        assert_eq!(
            (
                replicas,
                &status["resource"]["current"]["averageUtilization"]
            ),
            (expected, &json!(expected_current)),
            "{pods}"
        );
    }
    for (pods, expected_message) in [
        ("200/-", "missing request for cpu"),
        ("200/0", "zero request"),
        ("u200 -", "no ready pod"),
        ("", "no ready pod"),
    ] {
        let error = calculate_replicas(&cpu_spec(100), 1, pods, None).unwrap_err();
        assert!(
            error.reason == "FailedGetResourceMetric" && error.message.contains(expected_message),
            "{error:?}"
        );
    }
}

fn custom_metric(kind: &str, field: &str, milli: i64) -> Value {
    let target = json!({
        "type": if field == "value" { "Value" } else { "AverageValue" },
        field: format!("{milli}m"),
    });
    let source = json!({
        "metric": { "name": "m" },
        "describedObject": { "kind": "Service", "name": "s" },
        "target": target,
    });
    json!({"metrics": [{"type": kind, kind.to_lowercase(): source}]})
}

#[test]
fn replica_calculation_uses_custom_and_external_metrics() {
    for (kind, field, target, current, pods, total, expected_current, expected) in [
        (
            "Pods",
            "averageValue",
            15_000,
            3,
            "20000 10000 30000",
            None,
            "20",
            4,
        ),
        (
            "Pods",
            "averageValue",
            15_000,
            3,
            "50000 10000 u30000",
            None,
            "30",
            6,
        ),
        (
            "Pods",
            "averageValue",
            15_000,
            3,
            "50000 15000 30000",
            None,
            "31666m",
            7,
        ),
        ("Object", "value", 15_000, 3, "- - -", Some(20_000), "20", 4),
        (
            "Object",
            "value",
            10_000,
            3,
            "- u- u-",
            Some(50_000),
            "50",
            5,
        ),
        (
            "Object",
            "value",
            20_000,
            3,
            "- - -",
            Some(20_666),
            "20666m",
            3,
        ),
        (
            "Object",
            "averageValue",
            5_000,
            3,
            "- - -",
            Some(20_000),
            "6667m",
            4,
        ),
        (
            "External",
            "averageValue",
            2_150,
            3,
            "- - -",
            Some(8_600),
            "2867m",
            4,
        ),
        ("External", "value", 4_400, 1, "-", Some(8_600), "8600m", 2),
        (
            "External",
            "value",
            4_400,
            3,
            "- u- u-",
            Some(8_600),
            "8600m",
            2,
        ),
        ("External", "value", 4_400, 0, "", Some(4_400), "4400m", 1),
        ("External", "averageValue", 1_000, 1, "-", Some(0), "0", 0),
        (
            "External",
            "value",
            1,
            2,
            "- -",
            Some(i64::MAX),
            "9223372036854775807m",
            i32::MAX,
        ),
    ] {
        let (replicas, status) = calculate_replicas(
            &hpa_spec(custom_metric(kind, field, target)),
            current,
            pods,
            total,
        )
        .unwrap();
        assert_eq!(
            (replicas, &status[kind.to_lowercase()]["current"][field]),
            (expected, &json!(expected_current)),
            "{kind} {total:?} {pods}"
        );
    }
    let mut low_tolerance = custom_metric("Object", "value", 20_000);
    low_tolerance["behavior"] = json!({"scaleUp": {"tolerance": "0.01"}});
    assert_eq!(
        calculate_replicas(&hpa_spec(low_tolerance), 3, "- - -", Some(20_666))
            .unwrap()
            .0,
        4
    );
}

fn recommendation(replicas: i32) -> Result<Reading, Failure> {
    Ok(Reading {
        replicas,
        ..Reading::default()
    })
}

/// Runs one HPA decision per second, with `recommended` giving the metric's recommendation for each
/// second.
fn simulate(
    spec: &Spec,
    mut current: i32,
    seconds: i64,
    recommended: impl Fn(i64) -> i32,
) -> Journal {
    let mut history = History::default();
    let mut journal = Journal::default();
    for second in 0..seconds {
        let decision = hpa::decide(
            spec,
            current,
            vec![recommendation(recommended(second))],
            &mut history,
            second * 1_000,
        );
        history.record_scale_event(current, decision.desired, second * 1_000);
        current = decision.desired;
        journal.record(decision, second * 1_000);
    }
    journal
}

fn scale_events(timeline: &[(i64, i32)]) -> Vec<(i64, i32)> {
    timeline[1..]
        .iter()
        .map(|(ms, replicas)| (ms / 1_000, *replicas))
        .collect()
}

#[test]
fn scaling_policies_limit_rate_regardless_of_sync_frequency() {
    let rules = |direction: &str, select: &str, pods: i32, percent: i32| {
        let policies = [("Pods", pods), ("Percent", percent)]
            .map(|(kind, value)| json!({"type": kind, "value": value, "periodSeconds": 15}));
        json!({
            "behavior": {
                direction: {
                    "selectPolicy": select,
                    "policies": policies,
                    "stabilizationWindowSeconds": 0,
                },
            },
        })
    };
    for (overrides, from, recommended, expected) in [
        (json!({}), 1, 50, vec![(0, 4), (15, 8), (30, 16)]),
        (
            rules("scaleUp", "Max", 4, 100),
            1,
            50,
            vec![(0, 5), (15, 10), (30, 20)],
        ),
        (
            rules("scaleUp", "Min", 4, 10),
            10,
            50,
            vec![(0, 11), (15, 13), (30, 15)],
        ),
        (rules("scaleUp", "Disabled", 4, 100), 1, 50, vec![]),
        (
            rules("scaleDown", "Min", 3, 10),
            5,
            1,
            vec![(0, 4), (15, 3), (30, 2)],
        ),
        (
            rules("scaleDown", "Max", 3, 10),
            5,
            0,
            vec![(0, 2), (15, 1)],
        ),
        (json!({"maxReplicas": 3}), 9, 9, vec![(0, 3)]),
        (json!({"minReplicas": 7}), 1, 1, vec![(0, 7)]),
    ] {
        assert_eq!(
            scale_events(
                &simulate(&hpa_spec(overrides.clone()), from, 40, |_| recommended)
                    .replica_timeline()
            ),
            expected,
            "{overrides}"
        );
    }
}

#[test]
fn stabilization_windows_delay_scaling_and_replay_predicts_other_specs() {
    let recommended = |second| if (10..20).contains(&second) { 4 } else { 1 };
    let default_spec = hpa_spec(json!({}));
    let journal = simulate(&default_spec, 1, 400, recommended);
    assert_eq!(
        scale_events(&journal.replica_timeline()),
        [(10, 4), (320, 1)]
    );
    assert_eq!(
        journal.0[3].decision.holds,
        [ScaleConstraint::ScaleDownStabilized]
    );
    assert_eq!(
        journal.replay(&default_spec),
        journal.replica_timeline(),
        "a replay with the same spec must give the same decisions"
    );
    let window = |direction: &str| {
        hpa_spec(json!({"behavior": {direction: {"stabilizationWindowSeconds": 30}}}))
    };
    assert_eq!(
        scale_events(&journal.replay(&window("scaleDown"))),
        [(10, 4), (50, 1)]
    );
    assert_eq!(scale_events(&journal.replay(&window("scaleUp"))), []);
    assert_eq!(
        scale_events(&simulate(&default_spec, 6, 400, |_| 1).replica_timeline()),
        [(300, 1)],
        "a new leader waits for a full stabilization window"
    );
}

#[test]
fn failing_metric_allows_scale_up_but_not_scale_down() {
    let spec = hpa_spec(json!({"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}));
    let desired = |readings| hpa::decide(&spec, 3, readings, &mut History::default(), 0).desired;
    let failed_metric = || Err(Failure::new("FailedGetPodsMetric", ""));
    assert_eq!(
        [
            vec![recommendation(1), recommendation(2)],
            vec![recommendation(1), failed_metric()],
            vec![failed_metric(), recommendation(5)],
            vec![failed_metric()]
        ]
        .map(desired),
        [2, 3, 5, 3]
    );
}

#[test]
fn hpa_scales_up_from_zero_only_if_it_scaled_to_zero_itself() {
    let spec = hpa_spec(
        json!({"minReplicas": 0, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}),
    );
    let mut status = Default::default();
    for (current, recommended, paused_at_zero) in
        [(1, 1, true), (1, 0, false), (0, 0, false), (0, 2, true)]
    {
        let decision = hpa::decide(
            &spec,
            current,
            vec![recommendation(recommended)],
            &mut History::default(),
            0,
        );
        status = hpa::compute_status(
            &HorizontalPodAutoscaler::default(),
            &status,
            &decision,
            None,
            NOW,
        );
        assert_eq!(
            (
                status.desired_replicas,
                hpa::is_scaling_disabled(&status, 0)
            ),
            (recommended, paused_at_zero)
        );
    }
}

#[test]
fn failing_metric_does_not_restart_the_stabilization_window() {
    let spec = hpa_spec(json!({}));
    let outages: [fn(i64) -> bool; 2] = [|second| second % 120 == 60, |second| second < 200];
    for fails_at in outages {
        let mut history = History::default();
        let mut journal = Journal::default();
        let scaled_at = (0..900).step_by(15).find(|second| {
            let reading = match fails_at(*second) {
                true => Err(Failure::new("FailedGetExternalMetric", "")),
                false => recommendation(2),
            };
            let decision = hpa::decide(&spec, 10, vec![reading], &mut history, second * 1_000);
            journal.record(decision.clone(), second * 1_000);
            decision.desired == 2
        });
        assert!(matches!(scaled_at, Some(300 | 315)), "{scaled_at:?}");
        assert_eq!(journal.replay(&spec), journal.replica_timeline());
    }
}

#[test]
fn target_selector_can_use_the_label_index() {
    let selector = hpa::labels::parse("app=web,tier in (a,b)").unwrap();
    assert_eq!(json!(selector.match_labels), json!({ "app": "web" }));
}

/// Returns the replicas for two pods that each use one CPU, after `change` to the second one.
fn replicas_with_changed_pod(spec: &Spec, change: &Value) -> Result<i32, String> {
    let (mut pods, values) = parse_pods("1000 1000");
    let mut pod = json!(*pods[1]);
    merge(&mut pod["spec"], change);
    pods[1] = Arc::new(serde_json::from_value(pod).unwrap());
    let metric = Metric::from_spec(&spec.metrics.as_ref().unwrap()[0]).unwrap();
    let workload = Workload {
        spec,
        current: 2,
        observed: 2,
        pods: &pods,
        now: NOW,
    };
    let reading = hpa::compute_replicas(&metric, values, &workload);
    reading
        .map(|reading| reading.replicas)
        .map_err(|failure| failure.message)
}

#[test]
fn container_metric_fails_while_a_pod_lacks_the_container() {
    let target = json!({ "type": "Utilization", "averageUtilization": 50 });
    let source = json!({ "name": "cpu", "container": "c", "target": target });
    let metric = json!({ "type": "ContainerResource", "containerResource": source });
    let spec = hpa_spec(json!({ "metrics": [metric] }));
    let renamed = json!({ "containers": [{ "name": "renamed" }] });
    let error = replicas_with_changed_pod(&spec, &renamed).unwrap_err();
    assert!(error.ends_with("container c not found in Pod 1"), "{error}");
}

#[test]
fn pod_level_requests_include_overhead_and_allow_containers_without_requests() {
    let large = json!({ "name": "a", "resources": { "requests": { "cpu": "3" } } });
    for change in [
        json!({ "resources": { "requests": { "cpu": "2" } }, "overhead": { "cpu": "1" } }),
        json!({
            "resources": { "requests": { "memory": "1Gi" } },
            "containers": [large, { "name": "b" }],
        }),
    ] {
        assert_eq!(
            replicas_with_changed_pod(&cpu_spec(10), &change),
            Ok(10),
            "{change}"
        );
    }
}

#[test]
fn memory_usage_is_reported_in_whole_bytes_with_binary_suffixes() {
    let target = json!({ "type": "AverageValue", "averageValue": "1Mi" });
    let metric = json!({ "type": "Resource", "resource": { "name": "memory", "target": target } });
    let spec = hpa_spec(json!({ "metrics": [metric] }));
    for (pods, expected) in [("1024000 3072000", "2Ki"), ("1000 2000", "1")] {
        let (_, status) = calculate_replicas(&spec, 2, pods, None).unwrap();
        assert_eq!(status["resource"]["current"]["averageValue"], expected);
    }
}

#[test]
fn hpa_without_a_recommendation_reports_only_that_it_read_the_scale() {
    let decision = hpa::Decision::failed(3, Failure::new("FailedGetPodsMetric", ""));
    let autoscaler = HorizontalPodAutoscaler::default();
    let status = hpa::compute_status(&autoscaler, &Default::default(), &decision, None, NOW);
    assert_eq!(json!(status.conditions)[0]["reason"], "SucceededGetScale");
}

#[test]
fn status_and_conditions_report_the_observed_generation() {
    let mut autoscaler = HorizontalPodAutoscaler::default();
    autoscaler.metadata.generation = Some(7);
    let decision = hpa::decide(
        &hpa_spec(json!({})),
        1,
        vec![recommendation(1)],
        &mut History::default(),
        0,
    );
    let status = hpa::compute_status(&autoscaler, &Default::default(), &decision, None, NOW);
    assert_eq!(status.observed_generation, Some(7));
    assert_eq!(status.conditions.unwrap()[0].observed_generation, Some(7));
}
