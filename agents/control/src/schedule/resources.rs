//! What pods ask for and what nodes have: cpu in thousandths of a core, everything else in whole units.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Node, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::conditions::RESIZE_PENDING;
use crate::{meta, quantity};

/// What a container without a request counts as in scores (kube-scheduler's `DefaultMilliCPURequest`).
pub const DEFAULT_CPU_MILLI: i64 = 100;
/// The same for memory: 200 MiB.
pub const DEFAULT_MEMORY: i64 = 200 * 1024 * 1024;

/// Amounts by resource name; what is not there is zero. A sorted list: there are few, and two for every pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources(Vec<(String, i64)>);

impl Resources {
    /// Reads quantities. One that cannot be read counts as nothing: the API server has refused it.
    pub fn of(list: Option<&BTreeMap<String, Quantity>>) -> Self {
        let read = |(name, q): (&String, &Quantity)| {
            let amount = if name == "cpu" { quantity::milli(&q.0) } else { quantity::units(&q.0) };
            amount.map(|a| (name.clone(), a))
        };
        Self(list.into_iter().flatten().filter_map(read).collect())
    }

    /// The amount of a resource.
    pub fn get(&self, name: &str) -> i64 {
        self.iter().find(|(its, _)| *its == name).map_or(0, |(_, amount)| amount)
    }

    fn amount(&mut self, name: &str) -> &mut i64 {
        let place = self.0.binary_search_by(|(its, _)| its.as_str().cmp(name)).unwrap_or_else(|place| {
            self.0.reserve_exact(1);
            self.0.insert(place, (name.to_owned(), 0));
            place
        });
        &mut self.0[place].1
    }

    /// Sets an amount.
    pub fn set(&mut self, name: &str, amount: i64) {
        *self.amount(name) = amount;
    }

    /// Adds all of `other`.
    pub fn add(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let sum = self.amount(name);
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Takes all of `other` away.
    pub fn subtract(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let rest = self.amount(name);
            *rest = rest.saturating_sub(*amount);
        }
        self.0.retain(|(_, amount)| *amount != 0);
    }

    /// The larger of each amount.
    pub fn raise_to(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let mine = self.amount(name);
            *mine = (*mine).max(*amount);
        }
    }

    /// Name and amount, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.0.iter().map(|(name, amount)| (name.as_str(), *amount))
    }
}

/// Which amounts of a pod are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Which {
    Requests,
    /// Where there is none, the default of scoring.
    RequestsOrDefaults,
    Limits,
}

impl Which {
    fn of(self, r: Option<&ResourceRequirements>) -> Resources {
        Resources::of(r.and_then(|r| if self == Self::Limits { r.limits.as_ref() } else { r.requests.as_ref() }))
    }
}

/// Whether the requests in a pod's status count beside those in its spec. The two differ during an in-place resize.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Spec,
    SpecAndStatus,
}

/// The largest of the desired, allocated and actuated requests. The desired requests of an infeasible resize do not count.
fn during_resize(
    pod: &Pod,
    desired: Resources,
    actuated: &ResourceRequirements,
    allocated: Option<&BTreeMap<String, Quantity>>,
) -> Resources {
    let infeasible = meta::pod_condition(pod, RESIZE_PENDING).is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"));
    let mut amounts = if infeasible { Resources::default() } else { desired };
    amounts.raise_to(&Resources::of(actuated.requests.as_ref()));
    amounts.raise_to(&Resources::of(allocated));
    amounts
}

fn container(pod: &Pod, c: &Container, which: Which, source: Source) -> Resources {
    let mut r = which.of(c.resources.as_ref());
    let mut statuses = pod.status.iter().flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses).flatten());
    if source == Source::SpecAndStatus
        && let Some(status) = statuses.find(|status| status.name == c.name)
        && let Some(actuated) = &status.resources
    {
        r = during_resize(pod, r, actuated, status.allocated_resources.as_ref());
    }
    if which == Which::RequestsOrDefaults {
        for (name, amount) in [("cpu", DEFAULT_CPU_MILLI), ("memory", DEFAULT_MEMORY)] {
            if r.get(name) == 0 {
                r.set(name, amount);
            }
        }
    }
    r
}

fn effective(pod: &Pod, which: Which, source: Source) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let mut total = Resources::default();
    for c in &spec.containers {
        total.add(&container(pod, c, which, source));
    }
    // Init containers run one after the other, beside the sidecars that were started before them.
    let (mut sidecars, mut peak) = (Resources::default(), Resources::default());
    for c in spec.init_containers.iter().flatten() {
        let own = container(pod, c, which, source);
        if c.restart_policy.as_deref() == Some("Always") {
            sidecars.add(&own);
            peak.raise_to(&sidecars);
        } else {
            let mut at_once = sidecars.clone();
            at_once.add(&own);
            peak.raise_to(&at_once);
        }
    }
    total.add(&sidecars);
    total.raise_to(&peak);
    // What the pod asks for as a whole stands for what its containers do.
    let whole = which.of(spec.resources.as_ref());
    let status = pod.status.as_ref().filter(|_| source == Source::SpecAndStatus);
    let resized = status.and_then(|s| Some(during_resize(pod, whole.clone(), s.resources.as_ref()?, s.allocated_resources.as_ref())));
    for (name, amount) in whole.iter().filter(|(name, _)| ["cpu", "memory"].contains(name) || name.starts_with("hugepages-")) {
        total.set(name, resized.as_ref().map_or(amount, |resized| resized.get(name)));
    }
    let mut cost = Resources::of(spec.overhead.as_ref());
    if which == Which::Limits {
        // What has no limit gets none by what running the pod costs.
        cost.0.retain(|(name, _)| total.iter().any(|(limited, _)| limited == name));
    }
    total.add(&cost);
    total
}

/// What a pod needs at its peak: all that is compared with what a node has free.
pub fn requests(pod: &Pod) -> Resources {
    effective(pod, Which::Requests, Source::Spec)
}

/// The requests that a pod holds on its node. During an in-place resize they are the larger of the old and the new ones.
pub fn reserved_requests(pod: &Pod) -> Resources {
    effective(pod, Which::Requests, Source::SpecAndStatus)
}

/// What a pod may take at its peak, as far as there is a limit.
pub fn limits(pod: &Pod) -> Resources {
    effective(pod, Which::Limits, Source::Spec)
}

/// The reserved requests with defaults for containers that request nothing. Scores use these.
pub fn requests_for_scoring(pod: &Pod) -> Resources {
    effective(pod, Which::RequestsOrDefaults, Source::SpecAndStatus)
}

/// What a node has for pods.
pub fn allocatable(node: &Node) -> Resources {
    let status = node.status.as_ref();
    Resources::of(status.and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref())))
}

/// An amount as people write it: `1500m`, `512Mi`, `3`.
pub fn show(name: &str, amount: i64) -> String {
    if name == "cpu" {
        return format!("{amount}m");
    }
    if name == "memory" || name == "ephemeral-storage" || name.starts_with("hugepages-") {
        for (unit, shift) in [("Gi", 30), ("Mi", 20), ("Ki", 10)] {
            if amount != 0 && amount % (1 << shift) == 0 {
                return format!("{}{unit}", amount >> shift);
            }
        }
    }
    amount.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(json!({ "metadata": {}, "spec": spec })).unwrap()
    }

    fn cpu(amount: &str) -> serde_json::Value {
        json!({ "name": "c", "resources": { "requests": { "cpu": amount } } })
    }

    #[test]
    fn init_containers_count_at_their_peak() {
        let always = |amount: &str| {
            let mut c = cpu(amount);
            c["restartPolicy"] = json!("Always");
            c
        };
        let p = pod(json!({ "containers": [cpu("200m"), cpu("300m")], "initContainers": [cpu("1"), always("100m"), cpu("450m")] }));
        // max(1000, 100 + 450, 500 + 100)
        assert_eq!(requests(&p).get("cpu"), 1000);
        let p = pod(json!({ "containers": [cpu("500m")], "initContainers": [always("100m"), cpu("450m")], "overhead": { "cpu": "50m" } }));
        assert_eq!(requests(&p).get("cpu"), 650);
    }

    #[test]
    fn what_the_pod_asks_for_as_a_whole_counts() {
        let whole = json!({ "requests": { "cpu": "4" } });
        let p = pod(json!({ "containers": [cpu("1"), { "name": "b" }], "resources": whole, "overhead": { "cpu": "50m" } }));
        assert_eq!((requests(&p).get("cpu"), requests_for_scoring(&p).get("cpu")), (4_050, 4_050));
    }

    #[test]
    fn reserved_requests_hold_the_larger_amount_during_a_resize() {
        let reserved = |desired: &str, conditions: serde_json::Value| {
            let mut resized = pod(json!({ "containers": [cpu(desired)] }));
            resized.status = serde_json::from_value(json!({ "containerStatuses": [cpu("1")], "conditions": conditions })).unwrap();
            reserved_requests(&resized).get("cpu")
        };
        assert_eq!(reserved("500m", json!([])), 1000);
        assert_eq!(reserved("2", json!([])), 2000);
        assert_eq!(reserved("2", json!([{ "type": RESIZE_PENDING, "status": "True", "reason": "Infeasible" }])), 1000);
    }

    #[test]
    fn nothing_asked_counts_only_in_scores() {
        let p = pod(json!({ "containers": [{ "name": "a" }] }));
        assert_eq!(requests(&p), Resources::default());
        let s = requests_for_scoring(&p);
        assert_eq!((s.get("cpu"), s.get("memory")), (100, 209_715_200));
    }

    #[test]
    fn amounts_for_people() {
        assert_eq!(show("cpu", 1500), "1500m");
        assert_eq!(show("memory", 512 << 20), "512Mi");
        assert_eq!(show("memory", 1000), "1000");
        assert_eq!(show("pods", 110), "110");
    }
}
