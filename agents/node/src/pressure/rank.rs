//! Which pod goes when the node is short or a limit is passed, and which is not taken meanwhile. Pure; messages begin as the kubelet's.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Taint};
use kontiki_control::quantity;
use kontiki_control::schedule::priority;
use kontiki_control::schedule::resources::{limits, requests, show};
use kontiki_control::taint::tolerates;

use super::alarm::Shortage;
use super::gauge::{Space, Usage};
use super::policy::{Condition, Signal};
use crate::lifecycle::memory::{EVICTED, Verdict};
use crate::lifecycle::resources::{Qos, limit};
use crate::lifecycle::{containers, init_containers, spec};
use crate::statics::manifest::is_static;

const STORAGE: &str = "ephemeral-storage";
/// The priority of `system-cluster-critical`.
const CRITICAL: i32 = 2_000_000_000;

/// How the message of an eviction begins that the node caused, and not a limit of the pod.
pub(crate) const NODE_PRESSURE: &str = "The node was low on resource";

/// Whether the pod is never evicted.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= CRITICAL || pod.metadata.uid.as_deref().is_some_and(is_static)
}

/// What a pod uses of a signal. `apart`: images have a disk of their own.
fn used(usage: &Usage, signal: Signal, apart: bool) -> i64 {
    let on_disk = |images: bool, of: fn(&Space) -> i64| {
        let files = usage.logs.values().chain(usage.volumes.values()).filter(|_| !apart || !images);
        files.chain(usage.layers.values().filter(|_| !apart || images)).map(of).sum()
    };
    match signal {
        Signal::Memory => usage.memory,
        Signal::Pids => usage.pids,
        Signal::NodeBytes | Signal::ImageBytes => on_disk(signal == Signal::ImageBytes, |space| space.bytes),
        Signal::NodeInodes | Signal::ImageInodes => on_disk(signal == Signal::ImageInodes, |space| space.inodes),
    }
}

/// Who goes, and why: of those that use more than they asked for, the least important; among equals, who is furthest beyond. Never one
/// whose end would free nothing.
pub(crate) fn victim<'a>(pods: &'a [(Arc<Pod>, Usage)], short: &Shortage, apart: bool) -> Option<(&'a Pod, String)> {
    let resource = short.signal.resource();
    let rows = pods.iter().map(|(pod, usage)| (pod, used(usage, short.signal, apart), requests(pod).get(resource)));
    let rows = rows.filter(|(pod, used, _)| *used > 0 && !is_critical(pod));
    let (pod, used, asked) = rows.min_by_key(|(pod, used, asked)| (used <= asked, priority(pod), Reverse(used - asked)))?;
    let [threshold, available, used, asked] = [short.threshold, short.available, used, asked].map(|amount| show(resource, amount));
    let node = format!("{NODE_PRESSURE}: {resource}. Threshold quantity: {threshold}, available: {available}.");
    Some((pod, format!("{node} The pod was using {used}, request is {asked}.")))
}

/// Whether the pod limits what it writes to the node's disk.
pub(crate) fn has_storage_limit(pod: &Pod) -> bool {
    let mut dirs = spec(pod).volumes.iter().flatten().filter_map(|volume| volume.empty_dir.as_ref());
    limits(pod).get(STORAGE) > 0 || dirs.any(|dir| dir.size_limit.is_some())
}

/// The limit of its own that a pod has passed.
pub(crate) fn over_limit(pod: &Pod, usage: &Usage) -> Option<String> {
    let bytes = |space: Option<&Space>| space.map_or(0, |space| space.bytes);
    let passes = |used: i64, limit: i64| limit > 0 && used > limit;
    for volume in spec(pod).volumes.iter().flatten() {
        let Some(size) = volume.empty_dir.as_ref().and_then(|dir| dir.size_limit.as_ref()) else { continue };
        if passes(bytes(usage.volumes.get(&volume.name)), quantity::units(&size.0).unwrap_or(0)) {
            return Some(format!("Usage of EmptyDir volume {:?} exceeds the limit {:?}.", volume.name, size.0));
        }
    }
    let whole = limits(pod).get(STORAGE);
    if passes(used(usage, Signal::NodeBytes, false), whole) {
        return Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {}.", show(STORAGE, whole)));
    }
    let mut all = init_containers(pod).iter().chain(containers(pod));
    let c = all.find(|c| passes(bytes(usage.layers.get(&c.name)) + bytes(usage.logs.get(&c.name)), limit(c, STORAGE)))?;
    Some(format!("Container {} exceeded its local ephemeral storage limit {:?}.", c.name, show(STORAGE, limit(c, STORAGE))))
}

/// Why a node under pressure does not take a pod.
pub(crate) fn unwelcome(pod: &Pod, conditions: &BTreeSet<Condition>) -> Option<Verdict> {
    let bears_it = |condition: &Condition| {
        let taint = Taint { key: "node.kubernetes.io/memory-pressure".into(), effect: "NoSchedule".into(), ..Taint::default() };
        let tolerated = spec(pod).tolerations.iter().flatten().any(|toleration| tolerates(toleration, &taint));
        *condition == Condition::MemoryPressure && (tolerated || Qos::of(pod) != Qos::BestEffort)
    };
    let condition = conditions.iter().find(|condition| !is_critical(pod) && !bears_it(condition))?;
    Some(Verdict { reason: EVICTED.into(), message: format!("Pod was rejected: The node had condition: [{condition:?}].") })
}

#[cfg(test)]
mod tests {
    use kontiki_control::meta;
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: Value) -> Arc<Pod> {
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    fn asking(name: &str, priority: i32, memory: i64) -> Arc<Pod> {
        pod(name, json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"memory": memory.to_string()}}}]}))
    }

    fn files(layer: i64, log: i64, volume: i64) -> Usage {
        let one = |name: &str, bytes| [(name.to_owned(), Space { bytes, inodes: 1 })].into();
        Usage { layers: one("c", layer), logs: one("c", log), volumes: one("v", volume), ..Usage::default() }
    }

    fn order(mut pods: Vec<(Arc<Pod>, Usage)>, signal: Signal, apart: bool) -> Vec<String> {
        let mut gone = Vec::new();
        while let Some((pod, _)) = victim(&pods, &Shortage { signal, soft: false, threshold: 2, available: 1 }, apart) {
            gone.push(meta::name(&pod.metadata).to_owned());
            pods.retain(|(pod, _)| pod.metadata.name.as_ref() != gone.last());
        }
        gone
    }

    #[test]
    fn who_uses_more_than_he_asked_for_goes_first_then_priority_decides() {
        let rows = [
            ("modest", 0, 900, 800),
            ("critical", CRITICAL, 0, 999),
            ("important", 9, 0, 700),
            ("large", 0, 500, 600),
            ("greedy", 0, 10, 300),
            ("idle", -1, 0, 0),
        ];
        let pods = rows.map(|(name, priority, asked, memory)| (asking(name, priority, asked), Usage { memory, ..Usage::default() }));
        assert_eq!(order(pods.into(), Signal::Memory, false), ["greedy", "large", "important", "modest"]);
        let pods = vec![(asking("layer", 0, 0), files(5, 0, 0)), (asking("volume", 0, 0), files(0, 0, 9))];
        assert_eq!(order(pods.clone(), Signal::ImageBytes, false), ["volume", "layer"]);
        assert_eq!(order(pods, Signal::ImageBytes, true), ["layer"]);
    }

    #[test]
    fn limits_of_volume_pod_and_container_hold() {
        let c = |name: &str| json!({"name": name, "resources": {"limits": {STORAGE: "100"}}});
        let pod = pod("p", json!({"containers": [c("c"), c("d")], "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "150"}}]}));
        assert_eq!(over_limit(&pod, &files(25, 25, 150)), None);
        for (usage, begins) in
            [(files(0, 0, 151), "Usage of EmptyDir"), (files(51, 0, 150), "Pod ephemeral"), (files(50, 51, 0), "Container c")]
        {
            assert!(over_limit(&pod, &usage).unwrap().starts_with(begins), "{begins}");
        }
    }

    #[test]
    fn under_pressure_few_are_taken() {
        let pods = [pod("best effort", json!({"containers": [{"name": "c"}]})), asking("burstable", 0, 1), asking("critical", CRITICAL, 0)];
        let taken = |condition| pods.each_ref().map(|pod| unwelcome(pod, &[condition].into()).is_none());
        assert_eq!(taken(Condition::MemoryPressure), [false, true, true]);
        assert_eq!(taken(Condition::DiskPressure), [false, false, true]);
    }
}
