//! Resolves a Deployment's `maxSurge` and `maxUnavailable` into pod counts.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::intstr::scaled_value;

/// The limits on a Deployment's pod count during a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolloutBounds {
    /// The desired number of pods.
    pub replicas: i32,
    /// How many pods may exist above `replicas`.
    pub max_surge: i32,
    /// How many fewer pods than `replicas` may be available.
    pub max_unavailable: i32,
}

impl RolloutBounds {
    /// Resolves the bounds from the spec. A `maxSurge` percentage rounds up and a `maxUnavailable`
    /// percentage rounds down. If both are zero, one pod may be unavailable, because otherwise the
    /// rollout could not progress.
    pub fn from_deployment(deployment: &Deployment) -> RolloutBounds {
        let spec = &deployment.spec;
        let replicas = spec.replicas.unwrap_or(1).max(0);
        let strategy = spec.strategy.as_ref();
        if strategy.is_some_and(|s| s.type_.as_deref() == Some("Recreate")) {
            return RolloutBounds {
                replicas,
                max_surge: 0,
                max_unavailable: 0,
            };
        }
        let rolling_update = strategy.and_then(|s| s.rolling_update.as_ref());
        let default_percent = IntOrString::String("25%".into());
        let max_surge = rolling_update
            .and_then(|r| r.max_surge.as_ref())
            .unwrap_or(&default_percent);
        let max_unavailable = rolling_update
            .and_then(|r| r.max_unavailable.as_ref())
            .unwrap_or(&default_percent);
        Self::resolve(replicas, max_surge, max_unavailable)
    }

    /// Resolves the bounds from raw values (upstream's `ResolveFenceposts`).
    pub fn resolve(
        replicas: i32,
        max_surge: &IntOrString,
        max_unavailable: &IntOrString,
    ) -> RolloutBounds {
        let max_surge = scaled_value(max_surge, replicas, true);
        let mut max_unavailable = scaled_value(max_unavailable, replicas, false);
        if max_surge == 0 && max_unavailable == 0 {
            max_unavailable = 1;
        }
        RolloutBounds {
            replicas,
            max_surge,
            max_unavailable: max_unavailable.min(replicas),
        }
    }

    /// Returns the maximum number of pods that may exist at once.
    pub fn max_pods(&self) -> i32 {
        self.replicas.saturating_add(self.max_surge)
    }

    /// Returns the minimum number of pods that must be available.
    pub fn min_available(&self) -> i32 {
        (self.replicas - self.max_unavailable).max(0)
    }
}
