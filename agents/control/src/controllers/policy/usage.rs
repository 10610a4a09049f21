//! Quota evaluators: the usage of each object, keyed by ResourceQuota resource name.
//!
//! CPU is in milli-units and everything else in whole units. The API server charges the same
//! amounts when an object is created.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    Affinity, PersistentVolumeClaim, Pod, PodAffinityTerm, ResourceQuota, Service,
};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;

use crate::cluster_state::OldNew;
pub use crate::cluster_state::attributes_classes;
use crate::dra::extended_resources::{IMPLICIT_PREFIX, explicit_name};
use crate::kind::Kind;
use crate::resources::{self, Resources};
use crate::store::Store;
use crate::{meta, quantity};

/// The standard compute resources of a pod.
const COMPUTE_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Resources that quotas also count under their plain name, without the `count/` prefix.
const LEGACY_COUNT_RESOURCES: [&str; 6] = [
    "configmaps",
    "persistentvolumeclaims",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

/// Follows the DeviceClass name in the quota resource name for its devices.
const DEVICE_CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// A request for all devices counts as the most that one ResourceClaim can be allocated.
const MAX_DEVICES_PER_CLAIM: i64 = 32;

/// Parses a quantity in the unit of the resource `name`. Returns `None` if it is invalid.
pub fn parse_amount(name: &str, amount: &Quantity) -> Option<i64> {
    if is_cpu(name) {
        quantity::parse_milli(&amount.0)
    } else {
        quantity::parse_units(&amount.0)
    }
}

/// Formats an amount as Kubernetes does, with the largest suffix that divides it evenly.
pub fn format_amount(name: &str, amount: i64) -> Quantity {
    let is_bytes = ["memory", "storage", "hugepages-"]
        .iter()
        .any(|part| name.contains(part));
    let amount = if is_cpu(name) {
        quantity::Quantity::from_milli(amount)
    } else if is_bytes && amount % 1_024 == 0 {
        quantity::Quantity::from_value(amount).with_format(quantity::Format::BinarySi)
    } else {
        quantity::Quantity::from_value(amount)
    };
    Quantity(amount.to_string())
}

fn is_cpu(name: &str) -> bool {
    ["cpu", "requests.cpu", "limits.cpu"].contains(&name)
}

/// Returns the usage of `count` objects for object count quotas.
pub fn of_objects(kind: Kind, count: u64) -> Resources {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    let mut used = Resources::default();
    used.set(&format!("count/{kind}"), count);
    if kind.group().is_empty() && LEGACY_COUNT_RESOURCES.contains(&kind.plural()) {
        used.set(kind.plural(), count);
    }
    used
}

/// Returns how much longer a terminating pod counts against quota, or `None` if the pod is not
/// being deleted. The time is limited because the pod may be stuck on a lost node.
pub fn remaining_charge_time(pod: &Pod, now: WallMs) -> Option<Duration> {
    let until = meta::millis(pod.metadata.deletion_timestamp.as_ref()?);
    let grace = pod
        .metadata
        .deletion_grace_period_seconds?
        .saturating_mul(1_000);
    Some(Duration::from_millis(
        u64::try_from(until.saturating_add(grace).saturating_sub(now.0)).unwrap_or(0),
    ))
}

/// Returns a pod's usage. A terminal pod counts only toward `count/pods`, as does one for which
/// `is_charged` is false because its deletion is overdue.
pub fn of_pod(pod: &Pod, is_charged: bool) -> Resources {
    let mut used = of_objects(Kind::Pod, 1);
    if meta::is_terminal(pod) || !is_charged {
        return used;
    }
    used.set("pods", 1);
    for (name, amount) in resources::requests(pod).iter() {
        let is_compute = COMPUTE_RESOURCES.contains(&name) || name.starts_with("hugepages-");
        let is_extended = name.contains('/') && !name.contains("kubernetes.io/")
            || name.starts_with(IMPLICIT_PREFIX);
        if is_compute || is_extended {
            used.set(&format!("requests.{name}"), amount);
        }
        if is_compute {
            used.set(name, amount);
        }
    }
    for (name, amount) in resources::limits(pod)
        .iter()
        .filter(|(name, _)| COMPUTE_RESOURCES.contains(name))
    {
        used.set(&format!("limits.{name}"), amount);
    }
    used
}

/// Returns a Service's usage, including node ports and load balancers.
pub fn of_service(service: &Service) -> Resources {
    let mut used = of_objects(Kind::Service, 1);
    let Some(spec) = &service.spec else {
        return used;
    };
    let ports = spec.ports.iter().flatten();
    let node_ports = match spec.type_.as_deref() {
        Some("NodePort") => ports.count(),
        Some("LoadBalancer") if spec.allocate_load_balancer_node_ports != Some(false) => {
            ports.count()
        }
        Some("LoadBalancer") => ports
            .filter(|port| port.node_port.is_some_and(|n| n != 0))
            .count(),
        _ => 0,
    };
    used.set(
        "services.nodeports",
        i64::try_from(node_ports).unwrap_or(i64::MAX),
    );
    used.set(
        "services.loadbalancers",
        i64::from(spec.type_.as_deref() == Some("LoadBalancer")),
    );
    used
}

/// Returns a PVC's usage, in total and for its StorageClass.
pub fn of_pvc(pvc: &PersistentVolumeClaim) -> Resources {
    let mut used = of_objects(Kind::PersistentVolumeClaim, 1);
    let spec = pvc.spec.as_ref();
    let requested = spec.and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let allocated = pvc
        .status
        .as_ref()
        .and_then(|s| s.allocated_resources.as_ref()?.get("storage"));
    let storage = requested
        .into_iter()
        .chain(allocated)
        .filter_map(|amount| quantity::parse_units(&amount.0))
        .max();
    let beta_class = meta::annotation(&pvc.metadata, "volume.beta.kubernetes.io/storage-class");
    let class = beta_class
        .or_else(|| spec?.storage_class_name.as_deref())
        .filter(|class| !class.is_empty());
    if let Some(class) = class {
        used.set(
            &format!("{class}.storageclass.storage.k8s.io/persistentvolumeclaims"),
            1,
        );
    }
    if let Some(storage) = storage {
        used.set("requests.storage", storage);
        if let Some(class) = class {
            used.set(
                &format!("{class}.storageclass.storage.k8s.io/requests.storage"),
                storage,
            );
        }
    }
    used
}

/// Returns a ResourceClaim's device usage by DeviceClass. A request with alternatives counts as the
/// most that any alternative would take.
pub fn of_resource_claim(claim: &ResourceClaim) -> Resources {
    let mut used = Resources::default();
    for request in claim
        .spec
        .iter()
        .flat_map(|spec| &spec.devices)
        .flat_map(|devices| devices.requests.iter().flatten())
    {
        let exact = request
            .exactly
            .iter()
            .map(|r| (&r.device_class_name, &r.allocation_mode, r.count));
        let alternatives = request
            .first_available
            .iter()
            .flatten()
            .map(|r| (&r.device_class_name, &r.allocation_mode, r.count));
        let mut max_usage = Resources::default();
        for (class, mode, count) in exact.chain(alternatives) {
            let name = format!("{class}{DEVICE_CLASS_SUFFIX}");
            let count = if mode.as_deref() == Some("All") {
                MAX_DEVICES_PER_CLAIM
            } else {
                count.unwrap_or(1)
            };
            max_usage.set(&name, max_usage.get(&name).max(count));
        }
        used.add(&max_usage);
    }
    used
}

/// Returns a ResourceClaim's usage under the extended resource names of its DeviceClasses.
/// `owner_usage` is the usage of the pod for whose extended resources the claim was generated, which
/// is not counted again.
pub fn of_claim_as_extended_resources(
    claim: &ResourceClaim,
    classes: &Store<DeviceClass>,
    owner_usage: &Resources,
) -> Resources {
    let mut used = Resources::default();
    for (name, count) in of_resource_claim(claim).iter() {
        let class = name.trim_end_matches(DEVICE_CLASS_SUFFIX);
        let explicit = classes
            .get(&ObjectKey::new("", class))
            .and_then(|class| explicit_name(class).map(str::to_owned));
        for resource in explicit
            .into_iter()
            .chain([format!("{IMPLICIT_PREFIX}{class}")])
        {
            let name = format!("requests.{resource}");
            used.set(&name, used.get(&name).saturating_add(count));
        }
    }
    let mut remaining = Resources::default();
    for (name, count) in used.iter() {
        remaining.set(name, count.saturating_sub(owner_usage.get(name)).max(0));
    }
    remaining
}

/// Returns the quota's namespace if the change has increased its headroom or removed a limit.
/// Creations that the quota rejected may then succeed.
pub fn namespace_with_freed_quota(pair: &OldNew<ResourceQuota>) -> Option<&str> {
    let headroom = |quota: &ResourceQuota, name: &String| {
        let status = quota.status.as_ref()?;
        let amount = |list: &Option<BTreeMap<String, Quantity>>| {
            list.as_ref()?
                .get(name)
                .and_then(|amount| parse_amount(name, amount))
        };
        Some(amount(&status.hard)?.saturating_sub(amount(&status.used)?))
    };
    let old = pair.old.as_deref()?;
    let hard_limits = old
        .status
        .as_ref()
        .and_then(|s| s.hard.as_ref())
        .into_iter()
        .flatten();
    let has_more_headroom = |name: &String| {
        pair.new.as_deref().is_none_or(|new| {
            headroom(new, name).is_none_or(|new_headroom| Some(new_headroom) > headroom(old, name))
        })
    };
    hard_limits
        .map(|(name, _)| name)
        .any(has_more_headroom)
        .then(|| meta::namespace(&old.metadata))
}

/// Returns the quota's scope requirements as (scope, operator, values).
fn scopes(quota: &ResourceQuota) -> impl Iterator<Item = (&str, &str, &[String])> {
    let spec = quota.spec.as_ref();
    let plain = spec
        .and_then(|s| s.scopes.as_ref())
        .into_iter()
        .flatten()
        .map(|scope| (scope.as_str(), "Exists", [].as_slice()));
    let selected = spec
        .and_then(|s| s.scope_selector.as_ref()?.match_expressions.as_ref())
        .into_iter()
        .flatten();
    plain.chain(selected.map(|e| {
        (
            e.scope_name.as_str(),
            e.operator.as_str(),
            e.values.as_deref().unwrap_or_default(),
        )
    }))
}

/// Returns whether scopes restrict the quota to some objects.
pub fn has_scopes(quota: &ResourceQuota) -> bool {
    scopes(quota).next().is_some()
}

/// Returns whether an object with these class names satisfies a PriorityClass or
/// VolumeAttributesClass scope requirement.
fn matches_class_scope(names: &[&str], operator: &str, values: &[String]) -> bool {
    let is_listed = |name: &&str| values.iter().any(|value| value == name);
    match operator {
        "Exists" => !names.is_empty(),
        "DoesNotExist" => names.is_empty(),
        "In" => names.iter().any(is_listed),
        _ => names.is_empty() || !names.iter().all(is_listed),
    }
}

/// Returns whether the pod is in all of the quota's scopes.
pub fn matches_pod(quota: &ResourceQuota, pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else {
        return !has_scopes(quota);
    };
    let is_best_effort =
        pod.status.as_ref().and_then(|s| s.qos_class.as_deref()) == Some("BestEffort");
    let class: Vec<&str> = spec
        .priority_class_name
        .as_deref()
        .into_iter()
        .filter(|name| !name.is_empty())
        .collect();
    scopes(quota).all(|(scope, operator, values)| match scope {
        "Terminating" => spec.active_deadline_seconds.is_some(),
        "NotTerminating" => spec.active_deadline_seconds.is_none(),
        "BestEffort" => is_best_effort,
        "NotBestEffort" => !is_best_effort,
        "PriorityClass" => matches_class_scope(&class, operator, values),
        "CrossNamespacePodAffinity" => spec
            .affinity
            .as_ref()
            .is_some_and(has_cross_namespace_affinity),
        _ => false,
    })
}

/// Returns whether the PVC is in all of the quota's scopes.
pub fn matches_pvc(quota: &ResourceQuota, pvc: &PersistentVolumeClaim) -> bool {
    let classes = attributes_classes(pvc);
    scopes(quota).all(|(scope, operator, values)| {
        scope == "VolumeAttributesClass" && matches_class_scope(&classes, operator, values)
    })
}

/// Returns whether any pod affinity or anti-affinity term sets `namespaces` or `namespaceSelector`.
fn has_cross_namespace_affinity(affinity: &Affinity) -> bool {
    let is_cross_namespace = |term: &PodAffinityTerm| {
        term.namespaces.as_ref().is_some_and(|n| !n.is_empty()) || term.namespace_selector.is_some()
    };
    let affinity_terms = affinity.pod_affinity.as_ref().map(|a| {
        (
            &a.required_during_scheduling_ignored_during_execution,
            &a.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let anti_affinity_terms = affinity.pod_anti_affinity.as_ref().map(|a| {
        (
            &a.required_during_scheduling_ignored_during_execution,
            &a.preferred_during_scheduling_ignored_during_execution,
        )
    });
    affinity_terms
        .into_iter()
        .chain(anti_affinity_terms)
        .any(|(required, preferred)| {
            required.iter().flatten().any(is_cross_namespace)
                || preferred
                    .iter()
                    .flatten()
                    .any(|p| is_cross_namespace(&p.pod_affinity_term))
        })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    #[test]
    fn freed_quota_is_detected() {
        let quota = |pods: &str, used: &str| -> Option<Arc<ResourceQuota>> {
            let status = json!({
                "hard": { "pods": pods, "cpu": "2" },
                "used": { "pods": used, "cpu": "1500m" },
            });
            Some(Arc::new(
                serde_json::from_value(
                    json!({ "metadata": { "namespace": "d" }, "status": status }),
                )
                .unwrap(),
            ))
        };
        for (old, new, expected) in [
            (quota("5", "5"), quota("5", "4"), Some("d")),
            (quota("5", "5"), quota("6", "5"), Some("d")),
            (quota("5", "5"), None, Some("d")),
            (quota("5", "4"), quota("5", "5"), None),
            (quota("5", "4"), quota("5", "4"), None),
            (None, quota("5", "4"), None),
        ] {
            assert_eq!(namespace_with_freed_quota(&OldNew { old, new }), expected);
        }
    }

    #[test]
    fn amounts_round_trip_in_canonical_form() {
        for (name, amount, expected) in [
            ("cpu", 1_500, "1500m"),
            ("limits.cpu", 2_000, "2"),
            ("requests.memory", 1 << 30, "1Gi"),
            ("memory", 1_536 << 20, "1536Mi"),
            ("memory", 200_000_000, "200M"),
            ("requests.storage", 0, "0"),
            ("pods", 2_048, "2048"),
            ("count/secrets", 3_000, "3k"),
        ] {
            let text = format_amount(name, amount);
            assert_eq!(
                (text.0.as_str(), parse_amount(name, &text)),
                (expected, Some(amount)),
                "{name}"
            );
        }
    }
}
