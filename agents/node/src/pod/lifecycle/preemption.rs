//! Selects the pods that must stop so that a critical pod fits on the node.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;
use kontiki_model::pending::priority;
use kontiki_model::resources::{Resources, requests};

use super::admission::{NodeAllocation, shortages};
use crate::pod_spec::is_static_pod_uid;
use crate::pod_spec::resources::QosClass;

struct Candidate<'a> {
    pod: &'a Arc<Pod>,
    frees: Resources,
}

/// The missing amount of each resource. All amounts are positive.
type Deficit = Vec<(String, i64)>;

fn remaining<'a>(deficit: &Deficit, freed: impl IntoIterator<Item = &'a Resources>) -> Deficit {
    let mut deficit = deficit.clone();
    for resources in freed {
        for (name, missing) in &mut deficit {
            *missing = missing.saturating_sub(resources.get(name));
        }
    }
    deficit.retain(|(_, missing)| *missing > 0);
    deficit
}

/// Ranks first the pod that leaves the least of the deficit, and then the smallest.
fn rank(frees: &Resources, deficit: &Deficit) -> (i128, i64, i64) {
    let squared_share_left = |(name, missing): &(String, i64)| {
        let left = missing.saturating_sub(frees.get(name)).max(0);
        ((i128::from(left) << 40) / i128::from(*missing)).pow(2)
    };
    let distance = deficit.iter().map(squared_share_left).sum();
    (distance, frees.get("memory"), frees.get("cpu"))
}

fn candidates<'a>(preemptor: &Pod, pods: &'a [Arc<Pod>]) -> Vec<Candidate<'a>> {
    // Nothing would replace a static pod.
    let is_preemptible = |pod: &&Arc<Pod>| {
        priority(pod) < priority(preemptor) && !is_static_pod_uid(&meta::uid(&pod.metadata).0)
    };
    let to_candidate = |pod: &'a Arc<Pod>| {
        let mut frees = requests(pod);
        frees.set("pods", 1);
        Candidate { pod, frees }
    };
    pods.iter()
        .filter(is_preemptible)
        .map(to_candidate)
        .collect()
}

/// Returns the pods to stop, or `None` if stopping all pods of lower priority is not enough. A QoS
/// class gives up only what the classes below it cannot free.
pub fn select_victims(preemptor: &Pod, allocation: &NodeAllocation) -> Option<Vec<Arc<Pod>>> {
    let shortages = shortages(preemptor, allocation).into_iter();
    let total: Deficit = shortages.map(|s| (s.name, s.missing)).collect();
    let mut lower = candidates(preemptor, &allocation.other_pods);
    let mut victims = Vec::new();
    for class in [
        QosClass::Guaranteed,
        QosClass::Burstable,
        QosClass::BestEffort,
    ] {
        let mut members = Vec::from_iter(lower.extract_if(.., |c| QosClass::of(c.pod) == class));
        let mut deficit = remaining(&total, lower.iter().chain(&victims).map(|c| &c.frees));
        while !deficit.is_empty() {
            let best = (0..members.len()).min_by_key(|i| rank(&members[*i].frees, &deficit))?;
            deficit = remaining(&deficit, [&members[best].frees]);
            victims.push(members.remove(best));
        }
    }
    Some(victims.iter().map(|c| Arc::clone(c.pod)).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, bound: &str, cpu: i32, priority: i32) -> Arc<Pod> {
        let amounts = json!({"cpu": cpu.to_string(), "memory": cpu.to_string()});
        let container = json!({"name": "c", "resources": {"requests": amounts, bound: amounts}});
        let spec = json!({"priority": priority, "containers": [container]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    #[test]
    fn victims_are_few_small_and_of_a_low_qos_class() {
        let mut allocation = NodeAllocation {
            allocatable: Resources::default(),
            other_pods: vec![
                pod("idle", "requests", 0, 0),
                pod("large", "requests", 4, 0),
                pod("small", "requests", 2, 0),
                pod("guaranteed", "limits", 5, 0),
                pod("peer", "requests", 9, 1),
            ],
        };
        allocation.allocatable.set("cpu", 20_000);
        allocation.allocatable.set("pods", 5);
        for (cpu, expected) in [
            (0, Some(vec!["idle"])),
            (1, Some(vec!["small"])),
            (3, Some(vec!["large"])),
            (5, Some(vec!["large", "small"])),
            (7, Some(vec!["guaranteed", "small"])),
            (12, None),
        ] {
            let victims = select_victims(&pod("new", "requests", cpu, 1), &allocation);
            let names = victims
                .as_ref()
                .map(|v| Vec::from_iter(v.iter().map(|p| meta::name(&p.metadata))));
            assert_eq!(names, expected, "{cpu}");
        }
    }
}
