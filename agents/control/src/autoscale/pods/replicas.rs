//! From the values of one metric to a number of replicas. Pods of which nothing is known count against the change that the others ask for.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscalerSpec, MetricStatus};
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use kontiki_base::env::WallMs;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::behavior::tolerates;
use super::metric::{Metric, Source, Target};
use crate::{meta, quantity};

/// For so long after its start, a pod's CPU counts only if all of it was used while the pod was ready.
const WARM_UP_MS: i64 = 300_000;
/// A pod that is not ready, and has not changed in that since so long after its start, has never been ready.
const FIRST_READY_MS: i64 = 30_000;

/// What is scaled.
#[derive(Clone, Copy, Debug)]
pub struct Workload<'a> {
    /// Of its autoscaler.
    pub spec: &'a HorizontalPodAutoscalerSpec,
    /// How many replicas it is set to.
    pub current: i32,
    /// How many it says that it has.
    pub observed: i32,
    /// The pods that it selects.
    pub pods: &'a [Arc<Pod>],
    /// What time it is.
    pub now: WallMs,
}

/// One pod's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Level {
    /// Thousandths.
    pub milli: i64,
    /// When its window began.
    pub since: WallMs,
}

/// What was measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Values {
    /// By the names of pods.
    PerPod(BTreeMap<String, Level>),
    /// Thousandths, for all together.
    Total(i64),
}

/// What one metric asks for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// Its name.
    pub metric: String,
    /// So many replicas.
    pub replicas: i32,
    /// How that comes about, for people.
    pub arithmetic: String,
    /// What the autoscaler's status says of it.
    #[serde(skip)]
    pub status: MetricStatus,
}

/// Why nothing can be said or done, as a condition tells it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// For machines.
    pub reason: String,
    /// For people.
    pub message: String,
}

impl Fault {
    /// From its parts.
    pub fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into() }
    }
}

/// Reads a metric. `values`: or why there are none.
pub fn read(metric: &Metric<'_>, values: Result<Values, String>, workload: &Workload<'_>) -> Result<Reading, Fault> {
    let found = values.and_then(|values| match values {
        Values::PerPod(levels) => of_pods(metric, &levels, workload),
        Values::Total(milli) => Ok(of_total(metric.target, milli, workload)),
    });
    match found {
        Ok((replicas, arithmetic, current)) => Ok(Reading { metric: metric.name(), replicas, arithmetic, status: metric.status(&current) }),
        Err(why) => Err(Fault::new(&format!("FailedGet{}Metric", metric.spec.type_), format!("{}: {why}", metric.name()))),
    }
}

/// Replicas, arithmetic, and the `current` of the status.
type Found = (i32, String, Value);

fn amount(milli: i128) -> String {
    if milli % 1_000 == 0 { (milli / 1_000).to_string() } else { format!("{milli}m") }
}

/// `value / target × pods`, rounded up. In whole numbers: floats make 8 of 0.28 × 25.
fn scaled(value: i128, target: i128, pods: usize) -> i32 {
    i32::try_from((value.max(0) * pods as i128 + target - 1) / target).unwrap_or(i32::MAX)
}

fn of_total(target: Target, milli: i64, workload: &Workload<'_>) -> Found {
    let (Target::Utilization(goal) | Target::Average(goal) | Target::Value(goal)) = target;
    let (value, goal) = (i128::from(milli), i128::from(goal));
    let (whole, replicas, text, current) = if let Target::Average(_) = target {
        let pods = i128::from(workload.observed.max(1));
        let text = format!("{} / {} for each pod", amount(value), amount(goal));
        (goal * pods, scaled(value, goal, 1), text, json!({"averageValue": amount((value + pods - 1) / pods)}))
    } else {
        let ready = workload.pods.iter().filter(|pod| meta::phase(pod) == "Running" && meta::pod_ready(pod)).count();
        // With no pod ready, a metric above its target must not ask for none.
        let text = format!("{} / {} × {} pods", amount(value), amount(goal), ready.max(1));
        (goal, scaled(value, goal, ready.max(1)), text, json!({"value": amount(value)}))
    };
    if workload.current > 0 && tolerates(workload.spec, value, whole) {
        return (workload.current, format!("{text}: within tolerance"), current);
    }
    (replicas, text, current)
}

/// Pods, what they use, and what they request.
#[derive(Clone, Copy, Default)]
struct Sum {
    pods: usize,
    used: i128,
    requested: i128,
}

impl Sum {
    fn add(&mut self, other: Sum) {
        *self = Sum { pods: self.pods + other.pods, used: self.used + other.used, requested: self.requested + other.requested };
    }
}

fn of_pods(metric: &Metric<'_>, levels: &BTreeMap<String, Level>, workload: &Workload<'_>) -> Result<Found, String> {
    let (Target::Utilization(goal) | Target::Average(goal) | Target::Value(goal)) = metric.target;
    let (goal, percent) = (i128::from(goal), matches!(metric.target, Target::Utilization(_)));
    let [ready, unready, missing] = sort(metric, levels, workload)?;
    if ready.pods == 0 {
        return Err("no ready pod has been measured yet".into());
    }
    if percent && ready.requested <= 0 {
        return Err("the pods request nothing of it: give them a request, or use a target of type AverageValue".into());
    }
    let mean = |sum: Sum| sum.used / sum.pods as i128;
    let level = |sum: Sum| if percent { sum.used * 100 / sum.requested } else { mean(sum) };
    let show = |value: i128| if percent { format!("{value}%") } else { amount(value) };
    let utilization = percent.then(|| i32::try_from(level(ready)).unwrap_or(i32::MAX));
    let current = json!({"averageValue": amount(mean(ready)), "averageUtilization": utilization});
    let (way, mut all, mut text) = (level(ready).cmp(&goal), ready, String::new());
    if way.is_gt() {
        all.add(unready);
        all.add(missing);
    } else if way.is_lt() {
        all.add(Sum { used: if percent { missing.requested * goal.max(100) / 100 } else { goal * missing.pods as i128 }, ..missing });
    }
    let guessed = all.pods - ready.pods;
    if guessed > 0 {
        let taken = if way.is_gt() { "idle" } else { "busy" };
        text = format!("{} on {} pods, {guessed} not measured and taken as {taken}: ", show(level(ready)), ready.pods);
    }
    text.push_str(&format!("{} / {} × {} pods", show(level(all)), show(goal), all.pods));
    let replicas = scaled(level(all), goal, all.pods);
    // Also where nothing was guessed: a moment after a change of scale, the pods are still those of before.
    let against = level(all).cmp(&goal) != way || replicas.cmp(&workload.current) == way.reverse();
    Ok(match (tolerates(workload.spec, level(all), goal), against) {
        (true, _) => (workload.current, format!("{text}: within tolerance"), current),
        (_, true) => (workload.current, format!("{text}: no change against what was measured"), current),
        _ => (replicas, text, current),
    })
}

/// The pods that count, those that are not ready, and those without a value.
fn sort(metric: &Metric<'_>, levels: &BTreeMap<String, Level>, workload: &Workload<'_>) -> Result<[Sum; 3], String> {
    let [mut ready, mut unready, mut missing] = [Sum::default(); 3];
    for pod in workload.pods.iter().filter(|pod| !meta::deleting(&pod.metadata) && meta::phase(pod) != "Failed") {
        let requested = match (metric.source, metric.target) {
            (Source::Resource(resource, container), Target::Utilization(_)) => request(pod, resource, container)?,
            _ => 0,
        };
        let one = Sum { pods: 1, used: 0, requested };
        match levels.get(meta::name(&pod.metadata)) {
            _ if meta::phase(pod) == "Pending" => unready.add(one),
            None => missing.add(one),
            Some(level) if matches!(metric.source, Source::Resource("cpu", _)) && warms_up(pod, level, workload.now) => unready.add(one),
            Some(level) => ready.add(Sum { used: level.milli.into(), ..one }),
        }
    }
    Ok([ready, unready, missing])
}

/// Whether what the pod has used may have been the cost of its start.
fn warms_up(pod: &Pod, level: &Level, now: WallMs) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(meta::millis);
    let (Some(started), Some(ready)) = (started, meta::pod_condition(pod, "Ready")) else { return true };
    let (unready, changed) = (ready.status == "False", ready.last_transition_time.as_ref().map_or(0, meta::millis));
    if now.0 < started + WARM_UP_MS { unready || level.since.0 < changed } else { unready && changed < started + FIRST_READY_MS }
}

/// What a pod requests, or one container of it, in thousandths.
fn request(pod: &Pod, resource: &str, only: Option<&str>) -> Result<i128, String> {
    let of = |r: &Option<ResourceRequirements>| quantity::milli(&r.as_ref()?.requests.as_ref()?.get(resource)?.0).map(i128::from);
    let Some(spec) = &pod.spec else { return Ok(0) };
    if let (None, Some(whole)) = (only, of(&spec.resources)) {
        return Ok(whole);
    }
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let containers = spec.containers.iter().chain(sidecars).filter(|c| only.is_none_or(|name| name == c.name));
    let lacks = |container: &str| format!("missing request for {resource} in container {container} of Pod {}", meta::name(&pod.metadata));
    containers.map(|c| of(&c.resources).ok_or_else(|| lacks(&c.name))).sum()
}
