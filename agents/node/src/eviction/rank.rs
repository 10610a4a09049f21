//! Ranks pods for eviction, checks ephemeral storage limits, and rejects new pods under node
//! pressure.
//!
//! Does no I/O. Messages begin with the same text as the kubelet's.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Taint};
use kontiki_model::pending::priority;
use kontiki_model::quantity;
use kontiki_model::resources::{format_amount, limits, requests};
use kontiki_model::taint::tolerates;

use super::policy::{PressureCondition, Signal};
use super::stats::{DiskUsage, PodUsage};
use super::thresholds::MetThreshold;
use crate::pod_spec::resources::{QosClass, limit};
use crate::pod_spec::{containers, init_containers, is_sidecar, is_static_pod_uid, spec};

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";
/// The priority of `system-cluster-critical`.
const SYSTEM_CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// The start of the message of an eviction that was caused by node pressure, not by one of the
/// pod's limits.
pub(crate) const NODE_PRESSURE_PREFIX: &str = "The node was low on resource";

/// Returns whether the pod is critical or static. Such a pod is never evicted.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= SYSTEM_CRITICAL_PRIORITY
        || pod.metadata.uid.as_deref().is_some_and(is_static_pod_uid)
}

/// Returns how much of a signal's resource a pod uses. `dedicated_image_fs` is whether images are
/// on a separate file system.
fn signal_usage(usage: &PodUsage, signal: Signal, dedicated_image_fs: bool) -> i64 {
    let on_disk = |is_image_fs: bool, amount_of: fn(&DiskUsage) -> i64| {
        let files = usage
            .logs
            .values()
            .chain(usage.volumes.values())
            .chain([&usage.hosts_file])
            .filter(|_| !dedicated_image_fs || !is_image_fs);
        files
            .chain(
                usage
                    .writable_layers
                    .values()
                    .filter(|_| !dedicated_image_fs || is_image_fs),
            )
            .map(amount_of)
            .sum()
    };
    match signal {
        Signal::MemoryAvailable => usage.memory,
        Signal::PidAvailable => usage.pids,
        Signal::NodeFsAvailable | Signal::ImageFsAvailable => {
            on_disk(signal == Signal::ImageFsAvailable, |space| space.bytes)
        }
        Signal::NodeFsInodesFree | Signal::ImageFsInodesFree => {
            on_disk(signal == Signal::ImageFsInodesFree, |space| space.inodes)
        }
    }
}

/// Returns the pod to evict and the eviction message.
///
/// Pods that use more than they request come first, then those with lower priority, then those that
/// exceed their request the most. A pod whose eviction would free nothing is never selected.
pub(crate) fn select_victim<'a>(
    pods: &'a [(Arc<Pod>, PodUsage)],
    met: &MetThreshold,
    dedicated_image_fs: bool,
) -> Option<(&'a Pod, String)> {
    let resource = met.signal.resource();
    let candidates = pods.iter().map(|(pod, usage)| {
        (
            pod,
            signal_usage(usage, met.signal, dedicated_image_fs),
            requests(pod).get(resource),
        )
    });
    let candidates = candidates.filter(|(pod, used, _)| *used > 0 && !is_critical(pod));
    let (pod, used, requested) = candidates.min_by_key(|(pod, used, requested)| {
        (used <= requested, priority(pod), Reverse(used - requested))
    })?;
    let [threshold, available, used, requested] = [met.threshold, met.available, used, requested]
        .map(|amount| format_amount(resource, amount));
    let node_message = format!(
        "{NODE_PRESSURE_PREFIX}: {resource}. Threshold quantity: {threshold}, available: \
         {available}."
    );
    Some((
        pod,
        format!("{node_message} The pod was using {used}, request is {requested}."),
    ))
}

/// Returns whether the pod has an ephemeral storage limit or an emptyDir size limit.
pub(crate) fn has_storage_limit(pod: &Pod) -> bool {
    let mut dirs = spec(pod)
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.empty_dir.as_ref());
    limits(pod).get(EPHEMERAL_STORAGE) > 0 || dirs.any(|dir| dir.size_limit.is_some())
}

/// Returns an eviction message if the pod exceeds an emptyDir, pod-level or container-level storage
/// limit. On a dedicated image file system, writable layers count only towards the pod's limit.
pub(crate) fn check_storage_limits(
    pod: &Pod,
    usage: &PodUsage,
    dedicated_image_fs: bool,
) -> Option<String> {
    let bytes = |space: Option<&DiskUsage>| space.map_or(0, |space| space.bytes);
    let exceeds = |used: i64, limit: i64| limit > 0 && used > limit;
    for volume in spec(pod).volumes.iter().flatten() {
        let Some(size) = volume
            .empty_dir
            .as_ref()
            .and_then(|dir| dir.size_limit.as_ref())
        else {
            continue;
        };
        if exceeds(
            bytes(usage.volumes.get(&volume.name)),
            quantity::parse_units(&size.0).unwrap_or(0),
        ) {
            return Some(format!(
                "Usage of EmptyDir volume {:?} exceeds the limit {:?}.",
                volume.name, size.0
            ));
        }
    }
    let pod_limit = limits(pod).get(EPHEMERAL_STORAGE);
    if exceeds(
        signal_usage(usage, Signal::NodeFsAvailable, false),
        pod_limit,
    ) {
        return Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {}.",
            format_amount(EPHEMERAL_STORAGE, pod_limit)
        ));
    }
    let sidecars = init_containers(pod).iter().filter(|c| is_sidecar(c));
    let c = sidecars.chain(containers(pod)).find(|c| {
        let layer = usage.writable_layers.get(&c.name);
        exceeds(
            bytes(layer.filter(|_| !dedicated_image_fs)) + bytes(usage.logs.get(&c.name)),
            limit(c, EPHEMERAL_STORAGE),
        )
    })?;
    Some(format!(
        "Container {} exceeded its local ephemeral storage limit {:?}.",
        c.name,
        format_amount(EPHEMERAL_STORAGE, limit(c, EPHEMERAL_STORAGE))
    ))
}

/// Returns the message of a rejection if the node's pressure conditions do not allow it to admit
/// the pod.
pub(crate) fn check_pressure_admission(
    pod: &Pod,
    conditions: &BTreeSet<PressureCondition>,
) -> Option<String> {
    let is_tolerated = |condition: &PressureCondition| {
        let taint = Taint {
            key: "node.kubernetes.io/memory-pressure".into(),
            effect: "NoSchedule".into(),
            ..Taint::default()
        };
        let tolerated = spec(pod)
            .tolerations
            .iter()
            .flatten()
            .any(|toleration| tolerates(toleration, &taint));
        *condition == PressureCondition::MemoryPressure
            && (tolerated || QosClass::of(pod) != QosClass::BestEffort)
    };
    let condition = conditions
        .iter()
        .find(|condition| !is_critical(pod) && !is_tolerated(condition))?;
    Some(format!(
        "Pod was rejected: The node had condition: [{condition:?}]."
    ))
}

#[cfg(test)]
mod tests {
    use kontiki_model::meta;
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: Value) -> Arc<Pod> {
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    fn pod_requesting(name: &str, priority: i32, memory: i64) -> Arc<Pod> {
        pod(
            name,
            json!({
                "priority": priority,
                "containers": [{
                    "name": "c",
                    "resources": { "requests": { "memory": memory.to_string() } },
                }],
            }),
        )
    }

    fn storage_usage(layer: i64, log: i64, volume: i64) -> PodUsage {
        let single = |name: &str, bytes| [(name.to_owned(), DiskUsage { bytes, inodes: 1 })].into();
        PodUsage {
            writable_layers: single("c", layer),
            logs: single("c", log),
            volumes: single("v", volume),
            ..PodUsage::default()
        }
    }

    fn eviction_order(
        mut pods: Vec<(Arc<Pod>, PodUsage)>,
        signal: Signal,
        dedicated_image_fs: bool,
    ) -> Vec<String> {
        let mut evicted = Vec::new();
        while let Some((pod, _)) = select_victim(
            &pods,
            &MetThreshold {
                signal,
                soft: false,
                threshold: 2,
                available: 1,
            },
            dedicated_image_fs,
        ) {
            evicted.push(meta::name(&pod.metadata).to_owned());
            pods.retain(|(pod, _)| pod.metadata.name.as_ref() != evicted.last());
        }
        evicted
    }

    #[test]
    fn pods_exceeding_requests_are_evicted_first_then_by_priority() {
        let rows = [
            ("modest", 0, 900, 800),
            ("critical", SYSTEM_CRITICAL_PRIORITY, 0, 999),
            ("important", 9, 0, 700),
            ("large", 0, 500, 600),
            ("greedy", 0, 10, 300),
            ("idle", -1, 0, 0),
        ];
        let pods = rows.map(|(name, priority, requested, memory)| {
            (
                pod_requesting(name, priority, requested),
                PodUsage {
                    memory,
                    ..PodUsage::default()
                },
            )
        });
        assert_eq!(
            eviction_order(pods.into(), Signal::MemoryAvailable, false),
            ["greedy", "large", "important", "modest"]
        );
        let pods = vec![
            (pod_requesting("layer", 0, 0), storage_usage(5, 0, 0)),
            (pod_requesting("volume", 0, 0), storage_usage(0, 0, 9)),
        ];
        assert_eq!(
            eviction_order(pods.clone(), Signal::ImageFsAvailable, false),
            ["volume", "layer"]
        );
        assert_eq!(
            eviction_order(pods, Signal::ImageFsAvailable, true),
            ["layer"]
        );
    }

    #[test]
    fn storage_limits_apply_to_volume_pod_and_container() {
        let c =
            |name: &str| json!({"name": name, "resources": {"limits": {EPHEMERAL_STORAGE: "100"}}});
        let pod = pod(
            "p",
            json!({
                "containers": [c("c"), c("d")],
                "volumes": [{ "name": "v", "emptyDir": { "sizeLimit": "150" } }],
            }),
        );
        assert_eq!(
            check_storage_limits(&pod, &storage_usage(25, 25, 150), false),
            None
        );
        assert_eq!(
            check_storage_limits(&pod, &storage_usage(50, 51, 0), true),
            None
        );
        for (usage, prefix) in [
            (storage_usage(0, 0, 151), "Usage of EmptyDir"),
            (storage_usage(51, 0, 150), "Pod ephemeral"),
            (storage_usage(50, 51, 0), "Container c"),
        ] {
            assert!(
                check_storage_limits(&pod, &usage, false)
                    .unwrap()
                    .starts_with(prefix),
                "{prefix}"
            );
        }
    }

    #[test]
    fn admission_under_pressure_depends_on_qos_and_priority() {
        let pods = [
            pod("best effort", json!({"containers": [{"name": "c"}]})),
            pod_requesting("burstable", 0, 1),
            pod_requesting("critical", SYSTEM_CRITICAL_PRIORITY, 0),
        ];
        let admitted = |condition| {
            pods.each_ref()
                .map(|pod| check_pressure_admission(pod, &[condition].into()).is_none())
        };
        assert_eq!(
            admitted(PressureCondition::MemoryPressure),
            [false, true, true]
        );
        assert_eq!(
            admitted(PressureCondition::DiskPressure),
            [false, false, true]
        );
    }

    #[test]
    fn storage_limit_of_a_regular_init_container_evicts_no_pod() {
        let container = |name: &str, limit: &str| {
            let limits = serde_json::json!({"ephemeral-storage": limit});
            serde_json::json!({"name": name, "resources": {"limits": limits}})
        };
        let pod = serde_json::json!({"spec": {
            "initContainers": [container("init", "1")],
            "containers": [container("app", "9")],
        }});
        let mut usage = PodUsage::default();
        usage.logs.entry("init".into()).or_default().bytes = 5;
        let pod = serde_json::from_value(pod).unwrap();
        assert_eq!(check_storage_limits(&pod, &usage, false), None);
    }

    #[test]
    fn hosts_file_counts_as_ephemeral_storage() {
        let dir = tempfile::tempdir().unwrap();
        let root = crate::host::paths::RootDir::new(None, dir.path());
        let pod_dir = crate::host::paths::pod_dir(&root, "u");
        std::fs::create_dir_all(&pod_dir).unwrap();
        std::fs::write(pod_dir.join("etc-hosts"), vec![1; 1 << 20]).unwrap();
        let mut pod = Pod::default();
        pod.metadata.uid = Some("u".into());
        let mut usage = PodUsage::default();
        usage.measure_logs_and_volumes(&pod, &root, dir.path());
        assert_eq!(signal_usage(&usage, Signal::NodeFsAvailable, true) >> 20, 1);
    }
}
