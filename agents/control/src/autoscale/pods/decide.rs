//! All metrics of an autoscaler together: the one that asks for most has its way.

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerSpec as Spec;
use serde::{Deserialize, Serialize};

use super::behavior::{History, Hold};
use super::replicas::{Fault, Reading};

/// One look at a workload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Decision {
    /// The replicas that it had.
    pub current: i32,
    /// What each metric says, in the order of the spec.
    pub readings: Vec<Result<Reading, Fault>>,
    /// What they want together; `None`: that cannot be told.
    pub wanted: Option<i32>,
    /// The replicas that it is to have.
    pub desired: i32,
    /// Why these are not the wanted ones.
    pub holds: Vec<Hold>,
}

/// Decides. While a metric fails, the others may add replicas and take none away.
pub fn decide(spec: &Spec, current: i32, readings: Vec<Result<Reading, Fault>>, history: &mut History, now_ms: i64) -> Decision {
    let most = readings.iter().flatten().map(|reading| reading.replicas).max();
    let wanted = most.filter(|most| *most >= current || readings.iter().all(Result::is_ok));
    let (desired, holds) = history.settle(spec, current, wanted.unwrap_or(current), now_ms);
    Decision { current, readings, wanted, desired, holds }
}

impl Decision {
    /// Nothing is done, for this reason.
    pub fn none(current: i32, why: Fault) -> Self {
        Self { current, desired: current, readings: vec![Err(why)], ..Self::default() }
    }

    /// The first thing that is wrong.
    pub fn fault(&self) -> Option<&Fault> {
        self.readings.iter().find_map(|reading| reading.as_ref().err())
    }

    /// The name of the metric that has its way.
    pub(super) fn metric(&self) -> &str {
        self.readings.iter().flatten().find(|reading| Some(reading.replicas) == self.wanted).map_or("", |reading| &reading.metric)
    }

    /// The event that tells of the change, as Kubernetes words it.
    pub fn event(&self) -> String {
        let wanted = self.wanted.unwrap_or(self.current);
        let reason = match self.desired > self.current {
            true if wanted > self.current => format!("{} above target", self.metric()),
            true => "Current number of replicas below Spec.MinReplicas".into(),
            false if wanted < self.current => "All metrics below target".into(),
            false => "Current number of replicas above Spec.MaxReplicas".into(),
        };
        format!("New size: {}; reason: {reason}", self.desired)
    }
}
