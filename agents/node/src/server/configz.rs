//! `/configz`: the agent's settings, in the form of the kubelet's configuration.

use std::time::Duration;

use kontiki_machinery::duration;
use serde_json::{Value, json};

use crate::context::NodeContext;
use crate::eviction::policy::{BySignal, ThresholdValue};

fn format_duration(value: Duration) -> String {
    duration::format(i64::try_from(value.as_nanos()).unwrap_or(i64::MAX))
}

fn format_threshold(value: &ThresholdValue) -> String {
    match value {
        ThresholdValue::Absolute(amount) => amount.to_string(),
        ThresholdValue::MilliPercent(milli) => {
            let percent = format!("{}.{:03}", milli / 1_000, milli % 1_000);
            format!("{}%", percent.trim_end_matches('0').trim_end_matches('.'))
        }
    }
}

fn by_signal<T>(values: &BySignal<T>, format: impl Fn(&T) -> String) -> Value {
    let entries = values.0.iter();
    entries
        .map(|(signal, value)| (signal.name(), format(value)))
        .collect()
}

/// Returns the settings that the agent has in common with the kubelet.
pub(super) fn kubelet_config(ctx: &NodeContext) -> Value {
    let policy = &ctx.policy;
    let eviction = &policy.eviction;
    let shutdown = policy.shutdown.unwrap_or_default();
    let parallel_pulls = policy.max_parallel_image_pulls.map(u16::from);
    let cgroup_driver = ctx.cgroup_driver.get().copied().or(policy.cgroup_driver);
    let reserved = policy.system_reserved.iter().map(|(name, amount)| {
        (
            name,
            format!("{amount}{}", if name == "cpu" { "m" } else { "" }),
        )
    });
    let image_gc = policy.image_gc.as_ref();
    let mut config = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "allowedUnsafeSysctls": policy.unsafe_sysctls,
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}},
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": cgroup_driver.map(|driver| format!("{driver:?}").to_lowercase()),
        "containerLogMaxFiles": policy.log_rotation.max_files,
        "containerLogMaxSize": policy.log_rotation.max_bytes.to_string(),
        "evictionHard": by_signal(&eviction.hard, format_threshold),
        "evictionMaxPodGracePeriod": eviction.max_pod_grace_seconds,
        "evictionMinimumReclaim": by_signal(&eviction.minimum_reclaim, format_threshold),
        "evictionPressureTransitionPeriod": format_duration(eviction.pressure_transition_period),
        "evictionSoft": by_signal(&eviction.soft, format_threshold),
        "evictionSoftGracePeriod":
            by_signal(&eviction.soft_grace_period, |period| format_duration(period.0)),
        "imageGCHighThresholdPercent": image_gc.map_or(100, |gc| gc.high_threshold_percent),
        "imageGCLowThresholdPercent": image_gc.map(|gc| gc.low_threshold_percent),
        "imageMinimumGCAge": image_gc.map(|gc| format_duration(gc.minimum_age)),
        "maxParallelImagePulls": parallel_pulls,
        "maxPods": ctx.allocatable.get("pods"),
        "podLogsDir": ctx.log_dir.to_string_lossy(),
        "podPidsLimit": policy.pod_max_pids.map_or(-1, i64::from),
        "providerID": policy.registration.provider_id,
        "registerWithTaints": policy.registration.taints,
        "seccompDefault": policy.seccomp_default,
        "serializeImagePulls": parallel_pulls == Some(1),
        "shutdownGracePeriod": format_duration(shutdown.grace_period),
        "shutdownGracePeriodCriticalPods": format_duration(shutdown.critical_pods_grace_period),
        "staticPodPath": policy.static_pod_path.as_ref().map(|path| path.to_string_lossy()),
        "systemReserved": reserved.collect::<Value>(),
    });
    if let Some(fields) = config.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    json!({ "kubeletconfig": config })
}
