//! How much of what the metrics want happens now: tolerance, stabilization windows, rates, bounds.

use std::collections::VecDeque;

use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec as Spec};
use serde::{Deserialize, Serialize};

use crate::quantity;

/// Kubernetes' defaults: a tenth, and five minutes.
const TOLERANCE_MILLI: i64 = 100;
const DOWN_WINDOW_S: i32 = 300;
/// Without a `behavior`, Kubernetes doubles at most once for each look, and looks this often. Here it is a rate.
const DOUBLING_S: i32 = 15;
/// The longest window or period that the API allows.
const KEPT_S: i32 = 3_600;

fn rules(spec: &Spec, up: bool) -> Option<&HPAScalingRules> {
    spec.behavior.as_ref().and_then(|behavior| if up { behavior.scale_up.as_ref() } else { behavior.scale_down.as_ref() })
}

/// Whether a value is so near its target that nothing is to change.
pub(super) fn tolerates(spec: &Spec, value: i128, target: i128) -> bool {
    let own = rules(spec, value > target).and_then(|rules| quantity::milli(&rules.tolerance.as_ref()?.0));
    (value - target).abs() * 1_000 <= target.saturating_mul(own.unwrap_or(TOLERANCE_MILLI).into())
}

/// Why there are not as many replicas as the metrics want. The names are the reasons of conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "`words` says it")]
pub enum Hold {
    ScaleUpStabilized,
    ScaleDownStabilized,
    ScaleUpLimit,
    ScaleDownLimit,
    TooManyReplicas,
    TooFewReplicas,
}

impl Hold {
    /// For people.
    pub const fn words(self) -> &'static str {
        match self {
            Self::ScaleUpStabilized => "fewer were wanted within scaleUp.stabilizationWindowSeconds",
            Self::ScaleDownStabilized => "more were wanted within scaleDown.stabilizationWindowSeconds",
            Self::ScaleUpLimit => "the policies of scaleUp allow no more for now",
            Self::ScaleDownLimit => "the policies of scaleDown allow no fewer for now",
            Self::TooManyReplicas => "maxReplicas allows no more",
            Self::TooFewReplicas => "minReplicas allows no fewer",
        }
    }
}

/// Numbers with their time, oldest first.
type Series = VecDeque<(i64, i32)>;

fn within(series: &Series, seconds: i32, now_ms: i64) -> impl Iterator<Item = i32> {
    series.iter().rev().take_while(move |(at, _)| now_ms - at < i64::from(seconds) * 1_000).map(|(_, number)| *number)
}

fn push(series: &mut Series, now_ms: i64, number: i32) {
    while series.front().is_some_and(|(at, _)| now_ms - at > i64::from(KEPT_S) * 1_000) {
        series.pop_front();
    }
    series.push_back((now_ms, number));
}

/// What an autoscaler remembers. Times are milliseconds of a clock that does not jump.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// What was wanted, and until when.
    wanted: Series,
    /// By how much it has scaled.
    changes: Series,
}

impl History {
    /// The replicas have been changed.
    pub fn scaled(&mut self, from: i32, to: i32, now_ms: i64) {
        push(&mut self.changes, now_ms, to - from);
    }

    /// Notes what the metrics want; says how many replicas there are to be, and why not those.
    pub fn settle(&mut self, spec: &Spec, current: i32, wanted: i32, now_ms: i64) -> (i32, Vec<Hold>) {
        // A wish holds until the next one. Who remembers nothing takes what is there for the last wish.
        let last = self.wanted.pop_back().map_or(current, |(_, last)| last);
        push(&mut self.wanted, now_ms, last);
        if last != wanted {
            push(&mut self.wanted, now_ms, wanted);
        }
        let up = wanted > current;
        let window = rules(spec, up).and_then(|rules| rules.stabilization_window_seconds).unwrap_or(if up { 0 } else { DOWN_WINDOW_S });
        let recent = within(&self.wanted, window, now_ms);
        let stable = if up { recent.fold(wanted, i32::min).max(current) } else { recent.fold(wanted, i32::max).min(current) };
        let limit = self.limit(spec, current, up, now_ms);
        let paced = if up { stable.min(limit.max(current)) } else { stable.max(limit.min(current)) };
        let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
        let desired = paced.min(max).max(min);
        let stabilized = (stable != wanted).then_some(if up { Hold::ScaleUpStabilized } else { Hold::ScaleDownStabilized });
        let limited = (desired != stable).then_some(match desired < stable {
            true if desired == max => Hold::TooManyReplicas,
            true => Hold::ScaleUpLimit,
            false if desired == min => Hold::TooFewReplicas,
            false => Hold::ScaleDownLimit,
        });
        (desired, stabilized.into_iter().chain(limited).collect())
    }

    /// How far the policies let it go.
    fn limit(&self, spec: &Spec, current: i32, up: bool, now_ms: i64) -> i32 {
        let before = |seconds| i64::from(current) - within(&self.changes, seconds, now_ms).map(i64::from).sum::<i64>();
        let reach = |policy: &HPAScalingPolicy| {
            let (from, value) = (before(policy.period_seconds).max(0), i64::from(policy.value));
            // Percents are rounded in favour of the change, and never keep a workload at zero.
            let step = if policy.type_ == "Pods" { value } else { (from.max(1).saturating_mul(value) - 1) / 100 + 1 };
            if up { from + step } else { from - step }
        };
        let reaches = rules(spec, up).into_iter().flat_map(|rules| rules.policies.iter().flatten()).map(reach);
        let limit = match rules(spec, up).and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => return current,
            select if (select == Some("Min")) == up => reaches.min(),
            _ => reaches.max(),
        };
        i32::try_from(limit.unwrap_or_else(|| if up { (2 * before(DOUBLING_S)).max(4) } else { 0 }).max(0)).unwrap_or(i32::MAX)
    }
}
