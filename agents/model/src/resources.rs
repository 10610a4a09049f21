//! Pod requests and limits, and node allocatable resources. CPU is in millicores, and all other
//! resources are in whole units.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Node, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::conditions::RESIZE_PENDING;
use crate::{meta, quantity};

/// The CPU request that scoring assumes for a container without one (kube-scheduler's
/// `DefaultMilliCPURequest`).
pub const DEFAULT_CPU_MILLI: i64 = 100;
/// The memory request that scoring assumes for a container without one: 200 MiB.
pub const DEFAULT_MEMORY: i64 = 200 * 1024 * 1024;

/// Amounts by resource name, where a missing resource is zero. This is a sorted list and not a map,
/// because it has few entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resources(Vec<(String, i64)>);

impl Resources {
    /// Parses a resource list. Invalid quantities are skipped, because the API server rejects them.
    pub fn from_quantities(list: Option<&BTreeMap<String, Quantity>>) -> Self {
        let parse = |(name, q): (&String, &Quantity)| {
            let amount = if name == "cpu" {
                quantity::parse_milli(&q.0)
            } else {
                quantity::parse_units(&q.0)
            };
            amount.map(|a| (name.clone(), a))
        };
        Self(list.into_iter().flatten().filter_map(parse).collect())
    }

    pub fn get(&self, name: &str) -> i64 {
        self.iter()
            .find(|(key, _)| *key == name)
            .map_or(0, |(_, amount)| amount)
    }

    fn amount_mut(&mut self, name: &str) -> &mut i64 {
        let index = self
            .0
            .binary_search_by(|(key, _)| key.as_str().cmp(name))
            .unwrap_or_else(|index| {
                self.0.reserve_exact(1);
                self.0.insert(index, (name.to_owned(), 0));
                index
            });
        &mut self.0[index].1
    }

    pub fn set(&mut self, name: &str, amount: i64) {
        *self.amount_mut(name) = amount;
    }

    /// Adds every amount in `other`.
    pub fn add(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let sum = self.amount_mut(name);
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Subtracts every amount in `other`.
    pub fn subtract(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let remaining = self.amount_mut(name);
            *remaining = remaining.saturating_sub(*amount);
        }
        self.0.retain(|(_, amount)| *amount != 0);
    }

    /// Raises each amount to at least the one in `other`.
    pub fn raise_to(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let current = self.amount_mut(name);
            *current = (*current).max(*amount);
        }
    }

    /// Returns `(name, amount)` pairs, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.0.iter().map(|(name, amount)| (name.as_str(), *amount))
    }
}

/// Which of a pod's amounts to read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AmountKind {
    Requests,
    /// Requests, with the scoring defaults for missing ones.
    RequestsOrDefaults,
    Limits,
}

impl AmountKind {
    fn read(self, requirements: Option<&ResourceRequirements>) -> Resources {
        Resources::from_quantities(requirements.and_then(|requirements| {
            if self == Self::Limits {
                requirements.limits.as_ref()
            } else {
                requirements.requests.as_ref()
            }
        }))
    }
}

/// Whether the requests in a pod's status count beside those in its spec. The two differ during an
/// in-place resize.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Spec,
    SpecAndStatus,
}

/// The largest of the desired, allocated and actuated requests. The desired requests of an
/// infeasible resize do not count.
fn requests_during_resize(
    pod: &Pod,
    desired: Resources,
    actuated: &ResourceRequirements,
    allocated: Option<&BTreeMap<String, Quantity>>,
) -> Resources {
    let infeasible = meta::pod_condition(pod, RESIZE_PENDING)
        .is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"));
    let mut amounts = if infeasible {
        Resources::default()
    } else {
        desired
    };
    amounts.raise_to(&Resources::from_quantities(actuated.requests.as_ref()));
    amounts.raise_to(&Resources::from_quantities(allocated));
    amounts
}

fn container_amounts(pod: &Pod, c: &Container, kind: AmountKind, source: Source) -> Resources {
    let mut amounts = kind.read(c.resources.as_ref());
    let mut statuses = pod.status.iter().flat_map(|s| {
        s.container_statuses
            .iter()
            .chain(&s.init_container_statuses)
            .flatten()
    });
    if source == Source::SpecAndStatus
        && let Some(status) = statuses.find(|status| status.name == c.name)
        && let Some(actuated) = &status.resources
    {
        amounts =
            requests_during_resize(pod, amounts, actuated, status.allocated_resources.as_ref());
    }
    if kind == AmountKind::RequestsOrDefaults {
        for (name, amount) in [("cpu", DEFAULT_CPU_MILLI), ("memory", DEFAULT_MEMORY)] {
            if amounts.get(name) == 0 {
                amounts.set(name, amount);
            }
        }
    }
    amounts
}

fn pod_amounts(pod: &Pod, kind: AmountKind, source: Source) -> Resources {
    let Some(spec) = &pod.spec else {
        return Resources::default();
    };
    let mut total = Resources::default();
    for c in &spec.containers {
        total.add(&container_amounts(pod, c, kind, source));
    }
    // Init containers run one at a time, alongside the sidecars that started before them.
    let mut sidecars = Resources::default();
    let mut peak = Resources::default();
    for c in spec.init_containers.iter().flatten() {
        let amounts = container_amounts(pod, c, kind, source);
        if c.restart_policy.as_deref() == Some("Always") {
            sidecars.add(&amounts);
            peak.raise_to(&sidecars);
        } else {
            let mut concurrent = sidecars.clone();
            concurrent.add(&amounts);
            peak.raise_to(&concurrent);
        }
    }
    total.add(&sidecars);
    total.raise_to(&peak);
    // Pod-level resources override the sum of the containers.
    let pod_level = kind.read(spec.resources.as_ref());
    let status = pod
        .status
        .as_ref()
        .filter(|_| source == Source::SpecAndStatus);
    let resized = status.and_then(|s| {
        Some(requests_during_resize(
            pod,
            pod_level.clone(),
            s.resources.as_ref()?,
            s.allocated_resources.as_ref(),
        ))
    });
    for (name, amount) in pod_level
        .iter()
        .filter(|(name, _)| ["cpu", "memory"].contains(name) || name.starts_with("hugepages-"))
    {
        total.set(
            name,
            resized.as_ref().map_or(amount, |resized| resized.get(name)),
        );
    }
    let mut overhead = Resources::from_quantities(spec.overhead.as_ref());
    if kind == AmountKind::Limits {
        // Overhead does not create a limit for a resource that has none.
        overhead.0.retain(|(name, _)| total.get(name) != 0);
    }
    total.add(&overhead);
    total
}

/// Returns a pod's effective (peak) requests, which are compared with a node's free resources.
pub fn requests(pod: &Pod) -> Resources {
    pod_amounts(pod, AmountKind::Requests, Source::Spec)
}

/// The requests that a pod holds on its node. During an in-place resize they are the larger of the
/// old and the new ones.
pub fn reserved_requests(pod: &Pod) -> Resources {
    pod_amounts(pod, AmountKind::Requests, Source::SpecAndStatus)
}

/// Returns a pod's effective (peak) limits, for the resources that have a limit.
pub fn limits(pod: &Pod) -> Resources {
    pod_amounts(pod, AmountKind::Limits, Source::Spec)
}

/// The reserved requests with defaults for containers that request nothing. Scores use these.
pub fn requests_for_scoring(pod: &Pod) -> Resources {
    pod_amounts(pod, AmountKind::RequestsOrDefaults, Source::SpecAndStatus)
}

/// Returns a node's allocatable resources, falling back to its capacity.
pub fn allocatable(node: &Node) -> Resources {
    let status = node.status.as_ref();
    Resources::from_quantities(status.and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref())))
}

/// Formats an amount as a quantity, such as `1500m`, `512Mi` or `3`.
pub fn format_amount(name: &str, amount: i64) -> String {
    if name == "cpu" {
        return match amount % 1_000 {
            0 => (amount / 1_000).to_string(),
            _ => format!("{amount}m"),
        };
    }
    if name == "memory" || name == "ephemeral-storage" || name.starts_with("hugepages-") {
        return quantity::format_bytes(amount);
    }
    amount.to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(json!({ "metadata": {}, "spec": spec })).unwrap()
    }

    fn cpu(amount: &str) -> serde_json::Value {
        json!({ "name": "c", "resources": { "requests": { "cpu": amount } } })
    }

    #[test]
    fn overhead_does_not_turn_a_limit_of_zero_into_a_limit() {
        let pod = pod(json!({
            "containers": [{"name": "c", "resources": {"limits": {"cpu": "0", "memory": "1"}}}],
            "overhead": {"cpu": "50m", "memory": "2"},
        }));
        assert_eq!(limits(&pod).get("cpu"), 0);
        assert_eq!(limits(&pod).get("memory"), 3);
    }

    #[test]
    fn init_containers_count_at_their_peak() {
        let sidecar = |amount: &str| {
            let mut c = cpu(amount);
            c["restartPolicy"] = json!("Always");
            c
        };
        let p = pod(json!({
            "containers": [cpu("200m"), cpu("300m")],
            "initContainers": [cpu("1"), sidecar("100m"), cpu("450m")],
        }));
        // max(1000, 100 + 450, 500 + 100)
        assert_eq!(requests(&p).get("cpu"), 1000);
        let p = pod(json!({
            "containers": [cpu("500m")],
            "initContainers": [sidecar("100m"), cpu("450m")],
            "overhead": { "cpu": "50m" },
        }));
        assert_eq!(requests(&p).get("cpu"), 650);
    }

    #[test]
    fn pod_level_requests_override_container_requests() {
        let pod_level = json!({ "requests": { "cpu": "4" } });
        let p = pod(json!({
            "containers": [cpu("1"), { "name": "b" }],
            "resources": pod_level,
            "overhead": { "cpu": "50m" },
        }));
        assert_eq!(
            (requests(&p).get("cpu"), requests_for_scoring(&p).get("cpu")),
            (4_050, 4_050)
        );
    }

    #[test]
    fn reserved_requests_hold_the_larger_amount_during_a_resize() {
        let reserved = |desired: &str, conditions: serde_json::Value| {
            let mut resized = pod(json!({ "containers": [cpu(desired)] }));
            resized.status = serde_json::from_value(
                json!({ "containerStatuses": [cpu("1")], "conditions": conditions }),
            )
            .unwrap();
            reserved_requests(&resized).get("cpu")
        };
        assert_eq!(reserved("500m", json!([])), 1000);
        assert_eq!(reserved("2", json!([])), 2000);
        assert_eq!(
            reserved(
                "2",
                json!([{ "type": RESIZE_PENDING, "status": "True", "reason": "Infeasible" }])
            ),
            1000
        );
    }

    #[test]
    fn default_requests_apply_only_to_scoring() {
        let p = pod(json!({ "containers": [{ "name": "a" }] }));
        assert_eq!(requests(&p), Resources::default());
        let s = requests_for_scoring(&p);
        assert_eq!((s.get("cpu"), s.get("memory")), (100, 209_715_200));
    }

    #[test]
    fn amounts_are_formatted_with_units() {
        assert_eq!(format_amount("cpu", 1500), "1500m");
        assert_eq!(format_amount("memory", 512 << 20), "512Mi");
        assert_eq!(format_amount("memory", 1000), "1000");
        assert_eq!(format_amount("pods", 110), "110");
    }
}
