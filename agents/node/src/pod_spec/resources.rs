//! QoS classes, and the conversion of requests and limits to cgroup settings and OOM scores.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_model::quantity;
use kontiki_model::resources::{Resources, limits, requests};

use super::accessors::{containers, init_containers, is_sidecar, spec};

/// A pod's quality of service class, from highest to lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// Every container has limits for CPU and memory, and requests equal to them.
    Guaranteed,
    /// At least one CPU or memory request or limit is set.
    Burstable,
    /// No CPU or memory request or limit is set.
    BestEffort,
}

impl QosClass {
    /// Returns the value for `status.qosClass`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }

    /// Returns the pod's class. If the pod has pod-level resources, those of its containers are
    /// ignored.
    pub fn of(pod: &Pod) -> Self {
        let pod_level = spec(pod)
            .resources
            .as_ref()
            .filter(|r| r.requests.is_some() || r.limits.is_some());
        let of_containers = || {
            init_containers(pod)
                .iter()
                .chain(containers(pod))
                .map(|c| c.resources.as_ref())
                .collect()
        };
        let requirements: Vec<Option<&ResourceRequirements>> =
            pod_level.map_or_else(of_containers, |pod_level| vec![Some(pod_level)]);
        let names = ["cpu", "memory"];
        let has_resources = requirements.iter().any(|r| {
            names
                .iter()
                .any(|n| request_of(*r, n) > 0 || limit_of(*r, n) > 0)
        });
        if !has_resources {
            return Self::BestEffort;
        }
        let all_equal = requirements.iter().all(|r| {
            names
                .iter()
                .all(|n| limit_of(*r, n) > 0 && request_of(*r, n) == limit_of(*r, n))
        });
        if all_equal {
            Self::Guaranteed
        } else {
            Self::Burstable
        }
    }
}

fn parse_amount(map: Option<&BTreeMap<String, Quantity>>, name: &str) -> Option<i64> {
    let text = &map?.get(name)?.0;
    if name == "cpu" {
        quantity::parse_milli(text)
    } else {
        quantity::parse_units(text)
    }
}

/// Returns a limit, in millicores for `cpu` and in base units otherwise. 0 means no limit.
pub fn limit_of(resources: Option<&ResourceRequirements>, name: &str) -> i64 {
    parse_amount(resources.and_then(|r| r.limits.as_ref()), name).unwrap_or(0)
}

/// Returns a request, which defaults to the limit.
pub fn request_of(resources: Option<&ResourceRequirements>, name: &str) -> i64 {
    parse_amount(resources.and_then(|r| r.requests.as_ref()), name)
        .unwrap_or_else(|| limit_of(resources, name))
}

pub fn limit(container: &Container, name: &str) -> i64 {
    limit_of(container.resources.as_ref(), name)
}

pub fn request(container: &Container, name: &str) -> i64 {
    request_of(container.resources.as_ref(), name)
}

/// Returns the container's limit, or else the pod-level limit. 0 means no limit.
pub fn effective_limit(
    container_level: Option<&ResourceRequirements>,
    pod_level: Option<&ResourceRequirements>,
    name: &str,
) -> i64 {
    match limit_of(container_level, name) {
        0 => limit_of(pod_level, name),
        limit => limit,
    }
}

/// Returns the huge page limits as pairs of page size and limit, both in bytes.
pub fn huge_pages(resources: Option<&ResourceRequirements>) -> impl Iterator<Item = (i64, i64)> {
    let limits = resources
        .and_then(|r| r.limits.as_ref())
        .into_iter()
        .flatten();
    limits.filter_map(|(name, amount)| {
        Some((
            quantity::parse_units(name.strip_prefix("hugepages-")?)?,
            quantity::parse_units(&amount.0)?,
        ))
    })
}

/// Formats a page size as the kernel does, such as `2MB` or `1GB`.
pub fn page_size_name(bytes: i64) -> String {
    let units = [("GB", 30), ("MB", 20), ("KB", 10)];
    let (unit, shift) = units
        .into_iter()
        .find(|(_, shift)| bytes >> shift > 0)
        .unwrap_or(("B", 0));
    format!("{}{unit}", bytes >> shift)
}

/// Formats an amount (millicores for `cpu`) as a canonical quantity, with a binary suffix where
/// that is shorter.
pub fn to_quantity(name: &str, amount: i64) -> Quantity {
    if name == "cpu" {
        return Quantity(quantity::Quantity::from_milli(amount).to_string());
    }
    let decimal = quantity::Quantity::from_value(amount);
    let binary = decimal.with_format(quantity::Format::BinarySi).to_string();
    let number = |text: &String| {
        text.trim_end_matches(char::is_alphabetic)
            .parse::<i64>()
            .ok()
    };
    Quantity(std::cmp::min_by_key(decimal.to_string(), binary, number))
}

/// Returns the pod's total requests and limits, including overhead: its pod-level resources, or
/// else the totals of its containers.
pub fn pod_resources(pod: &Pod) -> ResourceRequirements {
    let list = |totals: Resources, pod_level: Option<&BTreeMap<String, Quantity>>| {
        // Totals are rounded up to whole bytes. If a total equals the pod-level amount, report that
        // amount as written in the spec.
        let written = |name: &str, total| {
            pod_level?
                .get(name)
                .filter(|_| parse_amount(pod_level, name) == Some(total))
                .cloned()
        };
        let entry = |(name, total): (&str, i64)| {
            (
                name.to_owned(),
                written(name, total).unwrap_or_else(|| to_quantity(name, total)),
            )
        };
        Some(totals.iter().map(entry).collect::<BTreeMap<_, _>>()).filter(|list| !list.is_empty())
    };
    let pod_level = spec(pod).resources.as_ref();
    ResourceRequirements {
        requests: list(requests(pod), pod_level.and_then(|r| r.requests.as_ref())),
        limits: list(limits(pod), pod_level.and_then(|r| r.limits.as_ref())),
        claims: None,
    }
}

/// Returns each container's share of the part of the pod-level memory request that no container
/// requests itself.
fn unclaimed_memory_share(pod: &Pod) -> i64 {
    let Some(pod_level) = parse_amount(
        spec(pod)
            .resources
            .as_ref()
            .and_then(|r| r.requests.as_ref()),
        "memory",
    ) else {
        return 0;
    };
    let mut only_containers = pod.clone();
    let spec = only_containers.spec.get_or_insert_default();
    spec.resources = None;
    spec.overhead = None;
    let count =
        i64::try_from(init_containers(pod).len() + containers(pod).len()).unwrap_or(i64::MAX);
    (pod_level - requests(&only_containers).get("memory")).max(0) / count.max(1)
}

/// The kernel's CFS period, in microseconds.
pub const CPU_PERIOD_US: i64 = 100_000;

/// Converts millicores to `cpu.shares`.
pub fn cpu_shares(milli: i64) -> i64 {
    (milli.saturating_mul(1_024) / 1_000).clamp(2, 262_144)
}

/// Converts millicores to `cpu.cfs_quota_us`. 0 means unlimited.
pub fn cpu_quota(milli: i64) -> i64 {
    if milli <= 0 {
        0
    } else {
        (milli.saturating_mul(CPU_PERIOD_US) / 1_000).max(1_000)
    }
}

/// Returns a container's `oom_score_adj`, from -997 (killed last when the node runs out of memory)
/// to 1000 (killed first).
pub fn oom_score_adj(pod: &Pod, container: &Container, capacity_bytes: i64) -> i64 {
    if spec(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match QosClass::of(pod) {
        QosClass::Guaranteed => -997,
        QosClass::BestEffort => 1_000,
        QosClass::Burstable => {
            let container_request = request(container, "memory");
            let is_sidecar_container = init_containers(pod)
                .iter()
                .any(|c| c.name == container.name && is_sidecar(c));
            // A sidecar must not be killed before the containers that depend on it.
            let min_regular_request = containers(pod)
                .iter()
                .map(|c| request(c, "memory"))
                .min()
                .filter(|_| is_sidecar_container)
                .unwrap_or(0);
            let requested = container_request
                .max(min_regular_request)
                .saturating_add(unclaimed_memory_share(pod));
            let score = 1_000
                - i64::try_from(1_000 * i128::from(requested) / i128::from(capacity_bytes.max(1)))
                    .unwrap_or(1_000);
            score.clamp(3, 999)
        }
    }
}

/// The limits of a pod's cgroup, which all of its containers share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodLimits {
    /// `cpu.shares`: the pod's weight under CPU contention.
    pub cpu_shares: i64,
    /// `cpu.cfs_quota_us`; 0 is unlimited.
    pub cpu_quota: i64,
    /// 0 is unlimited.
    pub memory_bytes: i64,
}

impl PodLimits {
    /// Computes a pod's limits. A resource is limited only if the pod has a pod-level limit for it,
    /// or every container has a limit.
    pub fn of(pod: &Pod) -> Self {
        let mut limited = pod.clone();
        let spec = limited.spec.get_or_insert_default();
        let pod_level_resources = spec.resources.iter_mut();
        let pod_containers = spec
            .containers
            .iter_mut()
            .chain(spec.init_containers.iter_mut().flatten());
        // Init containers and overhead count towards limits as they do towards requests, so reuse
        // the calculation for requests.
        for resources in
            pod_level_resources.chain(pod_containers.filter_map(|c| c.resources.as_mut()))
        {
            resources.requests.clone_from(&resources.limits);
        }
        let total_requests = requests(pod);
        let total_limits = requests(&limited);
        let pod_level = self::spec(pod).resources.as_ref();
        let all_containers = || init_containers(pod).iter().chain(containers(pod));
        let limit = |name: &str| {
            let limited =
                limit_of(pod_level, name) > 0 || all_containers().all(|c| limit(c, name) > 0);
            if limited { total_limits.get(name) } else { 0 }
        };
        let cpu = total_requests
            .get("cpu")
            .max(if total_requests.get("cpu") == 0 {
                limit("cpu")
            } else {
                0
            });
        Self {
            cpu_shares: cpu_shares(cpu),
            cpu_quota: cpu_quota(limit("cpu")),
            memory_bytes: limit("memory"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(resources: &str) -> Pod {
        let text = format!(
            r#"{{"metadata":{{"uid":"u"}},
                "spec":{{"containers":[{{"name":"a","resources":{resources}}}]}}}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn qos_class_follows_requests_and_limits() {
        let table = [
            ("{}", QosClass::BestEffort),
            (
                r#"{"limits":{"cpu":"1","memory":"1Gi"}}"#,
                QosClass::Guaranteed,
            ),
            (
                r#"{"limits":{"cpu":"1","memory":"1Gi"},
                    "requests":{"cpu":"1000m","memory":"1Gi"}}"#,
                QosClass::Guaranteed,
            ),
            (
                r#"{"limits":{"cpu":"1","memory":"1Gi"},"requests":{"cpu":"500m"}}"#,
                QosClass::Burstable,
            ),
            (r#"{"limits":{"cpu":"1"}}"#, QosClass::Burstable),
            (r#"{"requests":{"memory":"1Mi"}}"#, QosClass::Burstable),
        ];
        for (resources, class) in table {
            assert_eq!(QosClass::of(&pod(resources)), class, "{resources}");
        }
    }

    #[test]
    fn pod_level_amounts_are_reported_as_written() {
        let mut pod = pod(r#"{"requests":{"cpu":"250m"}}"#);
        pod.spec.as_mut().unwrap().resources =
            serde_json::from_str(r#"{"requests":{"memory":"10m"}}"#).unwrap();
        let requests = serde_json::to_string(&pod_resources(&pod).requests).unwrap();
        assert_eq!(requests, r#"{"cpu":"250m","memory":"10m"}"#);
    }

    #[test]
    fn millicores_convert_to_cpu_shares_and_quota() {
        assert_eq!(
            [0, 1, 1_000, 500, 1_000_000_000].map(cpu_shares),
            [2, 2, 1_024, 512, 262_144]
        );
        assert_eq!(
            [0, 5, 200, 1_500].map(cpu_quota),
            [0, 1_000, 20_000, 150_000]
        );
    }

    #[test]
    fn oom_score_follows_qos_class_and_memory_request() {
        let capacity = 4 << 30;
        let score = |resources: &str| {
            let pod = pod(resources);
            oom_score_adj(&pod, &containers(&pod)[0], capacity)
        };
        assert_eq!(score("{}"), 1_000);
        assert_eq!(score(r#"{"limits":{"cpu":"1","memory":"1Gi"}}"#), -997);
        assert_eq!(score(r#"{"requests":{"memory":"1Gi"}}"#), 750);
        assert_eq!(score(r#"{"requests":{"memory":"4Gi"}}"#), 3);
        assert_eq!(score(r#"{"requests":{"memory":"1"}}"#), 999);
        let text = r#"{"spec":{"initContainers":[{"name":"s","restartPolicy":"Always"}],
            "containers":[{"name":"a","resources":{"requests":{"memory":"1Gi"}}}]}}"#;
        let pod: Pod = serde_json::from_str(text).unwrap();
        assert_eq!(
            oom_score_adj(&pod, &init_containers(&pod)[0], capacity),
            750,
            "a sidecar gets the score of the containers that it serves"
        );
    }

    #[test]
    fn pod_level_resources_determine_qos_class() {
        let text = r#"{"spec":{"resources":{"limits":{"cpu":"1","memory":"1Gi"}},
            "containers":[{"name":"a"}]}}"#;
        assert_eq!(
            QosClass::of(&serde_json::from_str(text).unwrap()),
            QosClass::Guaranteed
        );
    }

    #[test]
    fn oom_score_counts_a_share_of_the_pod_level_request() {
        let containers = serde_json::json!([
            { "name": "a", "resources": { "requests": { "memory": "1Gi" } } },
            { "name": "b" },
        ]);
        let spec = serde_json::json!({
            "resources": { "requests": { "memory": "3Gi" } },
            "containers": containers,
        });
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
        let scores: Vec<i64> = super::containers(&pod)
            .iter()
            .map(|c| oom_score_adj(&pod, c, 4 << 30))
            .collect();
        assert_eq!(scores, [500, 750]);
    }

    #[test]
    fn quantities_are_written_in_canonical_form() {
        assert_eq!(
            [0, 35, 1_000, 1_500, 2_000_000].map(|milli| to_quantity("cpu", milli).0),
            ["0", "35m", "1", "1500m", "2k"]
        );
        assert_eq!(
            [0, 1_001, 20 << 20, 512_000_000].map(|bytes| to_quantity("memory", bytes).0),
            ["0", "1001", "20Mi", "512M"]
        );
    }

    #[test]
    fn pod_limit_requires_pod_level_limit_or_limits_on_all_containers() {
        let limits_for = |spec: serde_json::Value| {
            let limits =
                PodLimits::of(&serde_json::from_value(serde_json::json!({"spec": spec})).unwrap());
            (limits.cpu_shares, limits.cpu_quota, limits.memory_bytes)
        };
        let c =
            |resources: serde_json::Value| serde_json::json!({"name": "c", "resources": resources});
        let limited_container = || {
            c(serde_json::json!({
                "requests": { "cpu": "1" },
                "limits": { "cpu": "2", "memory": "1Mi" },
            }))
        };
        assert_eq!(
            limits_for(serde_json::json!({"containers": [c(serde_json::json!({}))]})),
            (2, 0, 0)
        );
        assert_eq!(
            limits_for(
                serde_json::json!({"containers": [limited_container(), limited_container()]})
            ),
            (2_048, 400_000, 2 << 20)
        );
        assert_eq!(
            limits_for(
                serde_json::json!({"containers": [limited_container(), c(serde_json::json!({}))]})
            ),
            (1_024, 0, 0)
        );
        let pod_level = serde_json::json!({"limits": {"memory": "5Mi"}});
        assert_eq!(
            limits_for(serde_json::json!({
                "resources": pod_level,
                "containers": [c(serde_json::json!({}))],
            })),
            (2, 0, 5 << 20)
        );
    }

    #[test]
    fn empty_pod_level_resources_leave_the_qos_class_to_the_containers() {
        let text = r#"{"spec":{"resources":{},
            "containers":[{"name":"a","resources":{"requests":{"cpu":"1"}}}]}}"#;
        assert_eq!(
            QosClass::of(&serde_json::from_str(text).unwrap()),
            QosClass::Burstable
        );
    }
}
