//! The HPA replica calculator: computes a replica count from the values of one metric.
//!
//! Pods without a usable sample are assumed to oppose the change that the other pods suggest, which
//! dampens scaling.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscalerSpec, MetricStatus};
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use kontiki_base::env::WallMs;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::behavior::is_within_tolerance;
use super::metric::{Metric, Source, Target};
use crate::plural::counted;
use crate::{meta, quantity, resources};

/// For this long after a pod starts, its CPU sample counts only if the pod was ready during the
/// whole sample window.
const CPU_INITIALIZATION_PERIOD_MS: i64 = 300_000;
/// An unready pod whose last readiness transition was within this time of its start is considered
/// never to have been ready.
const INITIAL_READINESS_DELAY_MS: i64 = 30_000;

/// The scale target of an HPA.
#[derive(Clone, Copy, Debug)]
pub struct Workload<'a> {
    /// The HPA's spec.
    pub spec: &'a HorizontalPodAutoscalerSpec,
    /// The target's `spec.replicas`.
    pub current: i32,
    /// The target's `status.replicas`.
    pub observed: i32,
    /// The pods that the target selects.
    pub pods: &'a [Arc<Pod>],
    pub now: WallMs,
}

/// One pod's sample of a metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodMetric {
    /// The value in milli-units.
    pub milli: i64,
    pub window_start: WallMs,
}

/// The measured values of one metric.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetricValues {
    /// One sample per pod, by pod name.
    PerPod(BTreeMap<String, PodMetric>),
    /// One value for the whole workload, in milli-units.
    Total(i64),
}

/// The replica count that one metric proposes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// The metric's name.
    pub metric: String,
    /// The proposed replica count.
    pub replicas: i32,
    /// A human-readable explanation of the calculation.
    pub arithmetic: String,
    /// The metric's entry in the HPA's `status.currentMetrics`.
    #[serde(skip)]
    pub status: MetricStatus,
}

/// Why a metric could not be evaluated or the target could not be scaled, in the form of a
/// condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The machine-readable condition reason.
    pub reason: String,
    /// The human-readable condition message.
    pub message: String,
}

impl Failure {
    pub fn new(reason: &str, message: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            message: message.into(),
        }
    }

    /// Returns the failure for a metric that cannot be fetched or evaluated.
    pub fn of_metric(metric: &Metric<'_>, error: &dyn std::error::Error) -> Self {
        Self::new(
            &format!("FailedGet{}Metric", metric.spec.type_),
            format!("{}: {error}", metric.name()),
        )
    }
}

/// Why the values of a metric do not yield a replica count.
#[derive(Debug, thiserror::Error)]
enum CalculationError {
    #[error("no ready pod has reported metrics yet")]
    NoSamples,
    #[error(
        "the pods have a zero request for this resource; set a request, or use a target of type \
         AverageValue"
    )]
    ZeroRequest,
    #[error("container {container} not found in Pod {pod}")]
    MissingContainer { container: String, pod: String },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest {
        resource: String,
        container: String,
        pod: String,
    },
}

/// Computes the replica count for one metric.
pub fn compute_replicas(
    metric: &Metric<'_>,
    values: MetricValues,
    workload: &Workload<'_>,
) -> Result<Reading, Failure> {
    let (replicas, arithmetic, current) = match values {
        MetricValues::PerPod(samples) => replicas_for_pods(metric, &samples, workload)
            .map_err(|error| Failure::of_metric(metric, &error))?,
        MetricValues::Total(milli) => replicas_for_total(metric.target, milli, workload),
    };
    Ok(Reading {
        metric: metric.name(),
        replicas,
        arithmetic,
        status: metric.status(&current),
    })
}

/// The replica count, its explanation, and the `current` field of the metric status.
type Calculation = (i32, String, Value);

fn format_milli(milli: i128) -> String {
    if milli % 1_000 == 0 {
        (milli / 1_000).to_string()
    } else {
        format!("{milli}m")
    }
}

/// Returns `value / target × pods`, rounded up. Uses integers, because 0.28 × 25 rounds up to 8 in
/// floating point.
fn scale_by_ratio(value: i128, target: i128, pods: usize) -> i32 {
    i32::try_from((value.max(0) * pods as i128 + target - 1) / target).unwrap_or(i32::MAX)
}

fn replicas_for_total(target: Target, milli: i64, workload: &Workload<'_>) -> Calculation {
    let (Target::Utilization(target_value)
    | Target::Average(target_value)
    | Target::Value(target_value)) = target;
    let value = i128::from(milli);
    let target_value = i128::from(target_value);
    let (total_target, replicas, explanation, current) = if let Target::Average(_) = target {
        let pods = i128::from(workload.observed.max(1));
        let explanation = format!(
            "{} / {} per pod",
            format_milli(value),
            format_milli(target_value)
        );
        (
            target_value * pods,
            scale_by_ratio(value, target_value, 1),
            explanation,
            json!({"averageValue": format_milli((value + pods - 1) / pods)}),
        )
    } else {
        let ready = workload
            .pods
            .iter()
            .filter(|pod| meta::phase(pod) == "Running" && meta::is_pod_ready(pod))
            .count();
        // Count at least one pod, so that a metric above its target does not propose zero replicas
        // when no pod is ready.
        let explanation = format!(
            "{} / {} × {}",
            format_milli(value),
            format_milli(target_value),
            counted(ready.max(1), "pod")
        );
        (
            target_value,
            scale_by_ratio(value, target_value, ready.max(1)),
            explanation,
            json!({"value": format_milli(value)}),
        )
    };
    if workload.current > 0 && is_within_tolerance(workload.spec, value, total_target) {
        return (
            workload.current,
            format!("{explanation}: within tolerance"),
            current,
        );
    }
    (replicas, explanation, current)
}

/// The count, total usage and total requests of a set of pods.
#[derive(Clone, Copy, Default)]
struct PodTotals {
    pods: usize,
    used: i128,
    requested: i128,
}

impl PodTotals {
    fn add(&mut self, other: PodTotals) {
        *self = PodTotals {
            pods: self.pods + other.pods,
            used: self.used + other.used,
            requested: self.requested + other.requested,
        };
    }
}

fn replicas_for_pods(
    metric: &Metric<'_>,
    samples: &BTreeMap<String, PodMetric>,
    workload: &Workload<'_>,
) -> Result<Calculation, CalculationError> {
    let (Target::Utilization(target_value)
    | Target::Average(target_value)
    | Target::Value(target_value)) = metric.target;
    let target_value = i128::from(target_value);
    let is_utilization = matches!(metric.target, Target::Utilization(_));
    let [ready, unready, missing] = group_pods(metric, samples, workload)?;
    if ready.pods == 0 {
        return Err(CalculationError::NoSamples);
    }
    if is_utilization && ready.requested <= 0 {
        return Err(CalculationError::ZeroRequest);
    }
    let mean = |totals: PodTotals| totals.used / totals.pods as i128;
    let usage = |totals: PodTotals| {
        if is_utilization {
            totals.used * 100 / totals.requested
        } else {
            mean(totals)
        }
    };
    let format_usage = |value: i128| {
        if is_utilization {
            format!("{value}%")
        } else {
            format_milli(value)
        }
    };
    let utilization = is_utilization.then(|| i32::try_from(usage(ready)).unwrap_or(i32::MAX));
    let average = match (metric.source, i64::try_from(mean(ready) / 1_000)) {
        (Source::Resource("memory", _), Ok(bytes)) => quantity::format_bytes(bytes),
        _ => format_milli(mean(ready)),
    };
    let current = json!({"averageValue": average, "averageUtilization": utilization});
    let direction = usage(ready).cmp(&target_value);
    let mut adjusted = ready;
    let mut explanation = String::new();
    if direction.is_gt() {
        adjusted.add(unready);
        adjusted.add(missing);
    } else if direction.is_lt() {
        adjusted.add(PodTotals {
            used: if is_utilization {
                missing.requested * target_value.max(100) / 100
            } else {
                target_value * missing.pods as i128
            },
            ..missing
        });
    }
    let unmeasured = adjusted.pods - ready.pods;
    if unmeasured > 0 {
        let assumption = if direction.is_gt() { "idle" } else { "busy" };
        explanation = format!(
            "{} on {}, {unmeasured} without metrics assumed {assumption}: ",
            format_usage(usage(ready)),
            counted(ready.pods, "pod")
        );
    }
    explanation.push_str(&format!(
        "{} / {} × {}",
        format_usage(usage(adjusted)),
        format_usage(target_value),
        counted(adjusted.pods, "pod")
    ));
    let replicas = scale_by_ratio(usage(adjusted), target_value, adjusted.pods);
    // This check also applies when all pods have samples: just after a rescale, the set of pods
    // does not match the new replica count yet.
    let reverses_direction = usage(adjusted).cmp(&target_value) != direction
        || replicas.cmp(&workload.current) == direction.reverse();
    Ok(
        match (
            is_within_tolerance(workload.spec, usage(adjusted), target_value),
            reverses_direction,
        ) {
            (true, _) => (
                workload.current,
                format!("{explanation}: within tolerance"),
                current,
            ),
            (_, true) => (
                workload.current,
                format!(
                    "{explanation}: not scaling in the opposite direction to the measured usage"
                ),
                current,
            ),
            _ => (replicas, explanation, current),
        },
    )
}

/// Returns the totals of ready pods, unready pods, and pods without a sample.
fn group_pods(
    metric: &Metric<'_>,
    samples: &BTreeMap<String, PodMetric>,
    workload: &Workload<'_>,
) -> Result<[PodTotals; 3], CalculationError> {
    let [mut ready, mut unready, mut missing] = [PodTotals::default(); 3];
    for pod in workload
        .pods
        .iter()
        .filter(|pod| !meta::is_deleting(&pod.metadata) && meta::phase(pod) != "Failed")
    {
        let requested = match (metric.source, metric.target) {
            (Source::Resource(resource, container), Target::Utilization(_)) => {
                pod_request(pod, resource, container)?
            }
            _ => 0,
        };
        let pod_totals = PodTotals {
            pods: 1,
            used: 0,
            requested,
        };
        match samples.get(meta::name(&pod.metadata)) {
            _ if meta::phase(pod) == "Pending" => unready.add(pod_totals),
            None => missing.add(pod_totals),
            Some(sample)
                if matches!(metric.source, Source::Resource("cpu", _))
                    && is_cpu_initializing(pod, sample, workload.now) =>
            {
                unready.add(pod_totals)
            }
            Some(sample) => ready.add(PodTotals {
                used: sample.milli.into(),
                ..pod_totals
            }),
        }
    }
    Ok([ready, unready, missing])
}

/// Returns whether the pod's CPU sample may reflect its start-up rather than its load.
fn is_cpu_initializing(pod: &Pod, sample: &PodMetric, now: WallMs) -> bool {
    let started = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref())
        .map(meta::millis);
    let (Some(started), Some(ready)) = (started, meta::pod_condition(pod, "Ready")) else {
        return true;
    };
    let unready = ready.status == "False";
    let transition_ms = ready.last_transition_time.as_ref().map_or(0, meta::millis);
    if now.0 < started + CPU_INITIALIZATION_PERIOD_MS {
        unready || sample.window_start.0 < transition_ms
    } else {
        unready && transition_ms < started + INITIAL_READINESS_DELAY_MS
    }
}

/// Returns the request of a pod, or of the named container, in milli-units.
fn pod_request(
    pod: &Pod,
    resource: &str,
    container_name: Option<&str>,
) -> Result<i128, CalculationError> {
    let request_in = |r: &Option<ResourceRequirements>| {
        quantity::parse_milli(&r.as_ref()?.requests.as_ref()?.get(resource)?.0).map(i128::from)
    };
    let Some(spec) = &pod.spec else { return Ok(0) };
    let pod_level = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
    if container_name.is_none() && pod_level.is_some_and(|requests| !requests.is_empty()) {
        let amount = i128::from(resources::requests(pod).get(resource));
        if amount > 0 {
            return Ok(if resource == "cpu" {
                amount
            } else {
                amount * 1_000
            });
        }
    }
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let containers = spec
        .containers
        .iter()
        .chain(sidecars)
        .filter(|c| container_name.is_none_or(|name| name == c.name));
    if let Some(name) = container_name
        && containers.clone().next().is_none()
    {
        return Err(CalculationError::MissingContainer {
            container: name.to_owned(),
            pod: meta::name(&pod.metadata).to_owned(),
        });
    }
    let missing_request = |container: &str| CalculationError::MissingRequest {
        resource: resource.to_owned(),
        container: container.to_owned(),
        pod: meta::name(&pod.metadata).to_owned(),
    };
    containers
        .map(|c| request_in(&c.resources).ok_or_else(|| missing_request(&c.name)))
        .sum()
}
