//! The HPA's scaling `behavior`: tolerance, stabilization windows, rate-limiting policies and
//! replica bounds.

use std::collections::VecDeque;

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec as Spec,
};
use serde::{Deserialize, Serialize};

use crate::quantity;

/// Kubernetes' defaults: a tolerance of 10% and a scale-down stabilization window of five minutes.
const DEFAULT_TOLERANCE_MILLI: i64 = 100;
const DEFAULT_SCALE_DOWN_WINDOW_SECS: i32 = 300;
/// Without a `behavior`, Kubernetes at most doubles the replicas per sync, and syncs at this
/// period. Kontiki applies this as a rate limit.
const DOUBLING_PERIOD_SECS: i32 = 15;
/// The longest stabilization window or policy period that the API allows.
const MAX_WINDOW_SECS: i32 = 3_600;

fn scaling_rules(spec: &Spec, up: bool) -> Option<&HPAScalingRules> {
    spec.behavior.as_ref().and_then(|behavior| {
        if up {
            behavior.scale_up.as_ref()
        } else {
            behavior.scale_down.as_ref()
        }
    })
}

/// Returns whether a value is close enough to its target that no scaling is needed.
pub(super) fn is_within_tolerance(spec: &Spec, value: i128, target: i128) -> bool {
    let configured = scaling_rules(spec, value > target)
        .and_then(|rules| quantity::parse_milli(&rules.tolerance.as_ref()?.0));
    (value - target).abs() * 1_000
        <= target.saturating_mul(configured.unwrap_or(DEFAULT_TOLERANCE_MILLI).into())
}

/// Why the desired replica count differs from the metrics' recommendation. The variant names are
/// used as condition reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "`message` describes each variant")]
pub enum ScaleConstraint {
    ScaleUpStabilized,
    ScaleDownStabilized,
    ScaleUpLimit,
    ScaleDownLimit,
    TooManyReplicas,
    TooFewReplicas,
}

impl ScaleConstraint {
    /// Returns the human-readable condition message.
    pub const fn message(self) -> &'static str {
        match self {
            Self::ScaleUpStabilized => {
                "a lower recommendation within scaleUp.stabilizationWindowSeconds delays the \
                 scale-up"
            }
            Self::ScaleDownStabilized => {
                "a higher recommendation within scaleDown.stabilizationWindowSeconds delays the \
                 scale-down"
            }
            Self::ScaleUpLimit => "the scaleUp policies limit the rate of the scale-up",
            Self::ScaleDownLimit => "the scaleDown policies limit the rate of the scale-down",
            Self::TooManyReplicas => "the recommended replica count is above maxReplicas",
            Self::TooFewReplicas => "the recommended replica count is below minReplicas",
        }
    }
}

/// `(time in milliseconds, value)` pairs, oldest first.
type TimeSeries = VecDeque<(i64, i32)>;

fn recent_values(series: &TimeSeries, seconds: i32, now_ms: i64) -> impl Iterator<Item = i32> {
    series
        .iter()
        .rev()
        .take_while(move |(time_ms, _)| now_ms - time_ms < i64::from(seconds) * 1_000)
        .map(|(_, value)| *value)
}

fn push_sample(series: &mut TimeSeries, now_ms: i64, value: i32) {
    while series
        .front()
        .is_some_and(|(time_ms, _)| now_ms - time_ms > i64::from(MAX_WINDOW_SECS) * 1_000)
    {
        series.pop_front();
    }
    series.push_back((now_ms, value));
}

/// The recent recommendations and scale events of one HPA. Times are milliseconds on a monotonic
/// clock.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Each recommendation, with the last time at which it was in effect.
    recommendations: TimeSeries,
    /// The replica delta of each scale event.
    scale_events: TimeSeries,
    /// The metrics have failed since the last recommendation, which is no longer in effect.
    is_interrupted: bool,
}

impl History {
    /// Records that the replica count was changed.
    pub fn record_scale_event(&mut self, from: i32, to: i32, now_ms: i64) {
        push_sample(&mut self.scale_events, now_ms, to - from);
    }

    /// A recommendation is in effect until the next one, or until the metrics fail. With an empty
    /// history, the current replica count is taken as the last recommendation.
    fn record_recommendation(&mut self, current: i32, recommended: Option<i32>, now_ms: i64) {
        let series = &mut self.recommendations;
        let was_interrupted = std::mem::replace(&mut self.is_interrupted, recommended.is_none());
        let last = (!was_interrupted).then(|| series.pop_back().map_or(current, |(_, last)| last));
        for value in last
            .into_iter()
            .chain(recommended.filter(|_| recommended != last))
        {
            push_sample(series, now_ms, value);
        }
    }

    /// Records the metrics' recommendation and applies stabilization, policies and bounds to it.
    /// Without a recommendation, only the bounds apply. Returns the desired replica count and the
    /// constraints that changed it.
    pub fn normalize_replicas(
        &mut self,
        spec: &Spec,
        current: i32,
        recommended: Option<i32>,
        now_ms: i64,
    ) -> (i32, Vec<ScaleConstraint>) {
        self.record_recommendation(current, recommended, now_ms);
        let recommended = recommended.unwrap_or(current);
        let up = recommended > current;
        let window = scaling_rules(spec, up)
            .and_then(|rules| rules.stabilization_window_seconds)
            .unwrap_or(if up {
                0
            } else {
                DEFAULT_SCALE_DOWN_WINDOW_SECS
            });
        let recent = recent_values(&self.recommendations, window, now_ms);
        let stabilized_replicas = if up {
            recent.fold(recommended, i32::min).max(current)
        } else {
            recent.fold(recommended, i32::max).min(current)
        };
        let limit = self.policy_limit(spec, current, up, now_ms);
        let rate_limited = if up {
            stabilized_replicas.min(limit.max(current))
        } else {
            stabilized_replicas.max(limit.min(current))
        };
        let min = spec.min_replicas.unwrap_or(1);
        let max = spec.max_replicas;
        let desired = rate_limited.min(max).max(min);
        let stabilized = (stabilized_replicas != recommended).then_some(if up {
            ScaleConstraint::ScaleUpStabilized
        } else {
            ScaleConstraint::ScaleDownStabilized
        });
        let limited =
            (desired != stabilized_replicas).then_some(match desired < stabilized_replicas {
                true if desired == max => ScaleConstraint::TooManyReplicas,
                true => ScaleConstraint::ScaleUpLimit,
                false if desired == min => ScaleConstraint::TooFewReplicas,
                false => ScaleConstraint::ScaleDownLimit,
            });
        (desired, stabilized.into_iter().chain(limited).collect())
    }

    /// Returns the highest (if `up`) or lowest replica count that the scaling policies allow.
    fn policy_limit(&self, spec: &Spec, current: i32, up: bool, now_ms: i64) -> i32 {
        let period_start_replicas = |seconds| {
            i64::from(current)
                - recent_values(&self.scale_events, seconds, now_ms)
                    .map(i64::from)
                    .sum::<i64>()
        };
        let limit_for = |policy: &HPAScalingPolicy| {
            let start = period_start_replicas(policy.period_seconds).max(0);
            let value = i64::from(policy.value);
            // Percentages are rounded in favour of the change, and never keep a workload at zero.
            let step = if policy.type_ == "Pods" {
                value
            } else {
                (start.max(1).saturating_mul(value) - 1) / 100 + 1
            };
            if up { start + step } else { start - step }
        };
        let limits = scaling_rules(spec, up)
            .into_iter()
            .flat_map(|rules| rules.policies.iter().flatten())
            .map(limit_for);
        let limit = match scaling_rules(spec, up).and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => return current,
            select if (select == Some("Min")) == up => limits.min(),
            _ => limits.max(),
        };
        i32::try_from(
            limit
                .unwrap_or_else(|| {
                    if up {
                        (2 * period_start_replicas(DOUBLING_PERIOD_SECS)).max(4)
                    } else {
                        0
                    }
                })
                .max(0),
        )
        .unwrap_or(i32::MAX)
    }
}
