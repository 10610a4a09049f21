//! Combines all metrics of an HPA into one decision: the highest proposed replica count wins.

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerSpec as Spec;
use serde::{Deserialize, Serialize};

use super::behavior::{History, ScaleConstraint};
use super::replicas::{Failure, Reading};

/// The result of one HPA reconcile.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Decision {
    /// The replica count before the decision.
    pub current: i32,
    /// The result for each metric, in the order of the spec.
    pub readings: Vec<Result<Reading, Failure>>,
    /// The combined recommendation of all metrics, or `None` if it cannot be computed.
    pub wanted: Option<i32>,
    /// The replica count to scale to.
    pub desired: i32,
    /// Why `desired` differs from `wanted`.
    pub holds: Vec<ScaleConstraint>,
}

/// Computes the desired replica count. While any metric fails, the others can cause a scale-up but
/// not a scale-down.
pub fn decide(
    spec: &Spec,
    current: i32,
    readings: Vec<Result<Reading, Failure>>,
    history: &mut History,
    now_ms: i64,
) -> Decision {
    let highest = readings
        .iter()
        .flatten()
        .map(|reading| reading.replicas)
        .max();
    let recommended =
        highest.filter(|highest| *highest >= current || readings.iter().all(Result::is_ok));
    let (desired, constraints) = history.normalize_replicas(spec, current, recommended, now_ms);
    Decision {
        current,
        readings,
        wanted: recommended,
        desired,
        holds: constraints,
    }
}

impl Decision {
    /// Returns a decision that leaves the replica count unchanged because of `failure`.
    pub fn failed(current: i32, failure: Failure) -> Self {
        Self {
            current,
            desired: current,
            readings: vec![Err(failure)],
            ..Self::default()
        }
    }

    pub fn first_failure(&self) -> Option<&Failure> {
        self.readings
            .iter()
            .find_map(|reading| reading.as_ref().err())
    }

    /// Returns the Warning events for this decision, with Kubernetes' reasons.
    pub fn warnings(&self) -> Vec<Failure> {
        let Some(first) = self.first_failure() else {
            return Vec::new();
        };
        match first.reason.as_str() {
            // Scaling a workload to zero is the documented way to pause its HPA.
            "ScalingDisabled" => Vec::new(),
            "FailedGetScale" => vec![first.clone()],
            "FailedUpdateScale" => vec![Failure::new("FailedRescale", &first.message)],
            _ => {
                let failures = self.readings.iter().filter_map(|r| r.as_ref().err());
                let summary = self
                    .wanted
                    .is_none()
                    .then(|| Failure::new("FailedComputeMetricsReplicas", &first.message));
                failures.cloned().chain(summary).collect()
            }
        }
    }

    /// Returns the name of the metric that determined the recommendation.
    pub(super) fn deciding_metric(&self) -> &str {
        self.readings
            .iter()
            .flatten()
            .find(|reading| Some(reading.replicas) == self.wanted)
            .map_or("", |reading| &reading.metric)
    }

    /// Returns the message of the rescale event, in Kubernetes' wording.
    pub fn event_message(&self) -> String {
        let recommended = self.wanted.unwrap_or(self.current);
        let reason = match self.desired > self.current {
            true if recommended > self.current => {
                format!("{} above target", self.deciding_metric())
            }
            true => "Current number of replicas below Spec.MinReplicas".into(),
            false if recommended < self.current => "All metrics below target".into(),
            false => "Current number of replicas above Spec.MaxReplicas".into(),
        };
        format!("New size: {}; reason: {reason}", self.desired)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failing_metric_is_reported_and_a_paused_hpa_is_not() {
        let failures =
            ["FailedGetPodsMetric", "FailedGetObjectMetric"].map(|reason| Failure::new(reason, ""));
        let decision = Decision {
            readings: failures.clone().map(Err).into(),
            wanted: Some(3),
            ..Decision::default()
        };
        assert_eq!(decision.warnings(), failures);
        assert_eq!(
            Decision::failed(0, Failure::new("ScalingDisabled", "")).warnings(),
            []
        );
    }
}
