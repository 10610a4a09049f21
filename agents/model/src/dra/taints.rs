//! Matches device taints with tolerations, and DeviceTaintRules with devices.

use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration,
};
use kontiki_base::mutant;

/// The effect that prevents new allocations of a device.
pub const NO_SCHEDULE: &str = "NoSchedule";
/// The effect that also evicts the pods that use a device.
pub const NO_EXECUTE: &str = "NoExecute";
/// The reason in the `DisruptionTarget` condition of a pod that a device taint evicts.
pub const EVICTION_REASON: &str = "DeletionByDeviceTaintManager";

/// The name of a device, which is unique in the cluster.
#[derive(Clone, Copy, Debug)]
pub struct DeviceId<'a> {
    pub driver: &'a str,
    pub pool: &'a str,
    pub device: &'a str,
}

impl<'a> From<&'a DeviceRequestAllocationResult> for DeviceId<'a> {
    fn from(result: &'a DeviceRequestAllocationResult) -> Self {
        Self {
            driver: &result.driver,
            pool: &result.pool,
            device: &result.device,
        }
    }
}

/// Returns whether a rule applies to a device. An empty selector selects every device, and a rule
/// without a selector selects none.
pub fn selects(rule: &DeviceTaintRule, id: DeviceId<'_>) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let is_selected = [
            (&selector.driver, id.driver),
            (&selector.pool, id.pool),
            (&selector.device, id.device),
        ]
        .into_iter()
        .all(|(wanted, actual)| wanted.as_deref().is_none_or(|wanted| wanted == actual));
        // Mutant M97: a DeviceTaintRule taints devices that it does not select.
        mutant!("M97", is_selected, true)
    })
}

/// Returns whether a toleration matches a taint. An empty key or effect matches any.
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let matches_field = |given: &Option<String>, actual: &str| {
        given
            .as_deref()
            .is_none_or(|given| given.is_empty() || given == actual)
    };
    let matches_value = toleration.operator.as_deref() == Some("Exists")
        || toleration.value.as_deref().unwrap_or("") == taint.value.as_deref().unwrap_or("");
    matches_value
        && matches_field(&toleration.key, &taint.key)
        && matches_field(&toleration.effect, &taint.effect)
}

/// Returns for how many milliseconds an allocated device may still be used after it got a
/// `NoExecute` taint, or `None` if there is no limit.
///
/// As upstream, only tolerations that name the effect `NoExecute` count. One without
/// `tolerationSeconds` overrides the others, and otherwise the shortest applies.
pub fn tolerated_ms(result: &DeviceRequestAllocationResult, taint: &DeviceTaint) -> Option<i64> {
    let seconds: Option<Vec<i64>> = result
        .tolerations
        .iter()
        .flatten()
        .filter(|toleration| toleration.effect.as_deref() == Some(NO_EXECUTE))
        .filter(|toleration| tolerates(toleration, taint))
        .map(|toleration| toleration.toleration_seconds)
        .collect();
    let shortest = seconds?.into_iter().min().unwrap_or(0);
    Some(shortest.max(0).saturating_mul(1000))
}
