//! The quota usage and scopes of typed objects. The rules are in [`kontiki_machinery::quota`], which
//! admission uses too.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    Affinity, Container, PersistentVolumeClaim, Pod, PodAffinityTerm, PodSpec, ResourceQuota,
    ResourceRequirements, Service,
};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::quota::{
    self, DeviceRequest, STORAGE_CLASS_ANNOTATION, ScopeRequirement, Scopes,
};
use kontiki_machinery::resource_list::{self, ResourceList};

use crate::cluster_state::OldNew;
pub use crate::cluster_state::attributes_classes;
use crate::dra::extended_resources::explicit_name;
use crate::kind::Kind;
use crate::meta;
use crate::quantity::Quantity;
use crate::store::Store;

type Amounts = BTreeMap<String, QuantityText>;

/// Returns an amount, unless it is missing or invalid.
pub(super) fn amount(list: Option<&Amounts>, name: &str) -> Option<Quantity> {
    Quantity::parse(&list?.get(name)?.0).ok()
}

/// Skips invalid quantities, because the API server rejects them.
fn parse_amounts(list: Option<&Amounts>) -> ResourceList {
    let amounts = list.into_iter().flatten();
    amounts
        .filter_map(|(name, text)| Some((name.clone(), Quantity::parse(&text.0).ok()?)))
        .collect()
}

/// Returns the usage of `count` objects for object count quotas.
pub fn of_objects(kind: Kind, count: u64) -> ResourceList {
    quota::of_objects(kind.group(), kind.plural(), count)
}

/// Adds the count of one object to its usage.
fn with_count(kind: Kind, mut used: ResourceList) -> ResourceList {
    used.extend(of_objects(kind, 1));
    used
}

/// Returns how much longer a terminating pod counts against quota, or `None` if the pod is not
/// being deleted.
pub fn remaining_charge_time(pod: &Pod, now: WallMs) -> Option<Duration> {
    let deletion_ms = meta::millis(pod.metadata.deletion_timestamp.as_ref()?);
    let grace_seconds = pod.metadata.deletion_grace_period_seconds?;
    Some(quota::remaining_charge_time(
        deletion_ms,
        grace_seconds,
        now.0,
    ))
}

/// Returns a pod's usage. A terminal pod counts only toward `count/pods`, as does one for which
/// `is_charged` is false because its deletion is overdue.
pub fn of_pod(pod: &Pod, is_charged: bool) -> ResourceList {
    let spec = pod
        .spec
        .as_ref()
        .filter(|_| is_charged && !meta::is_terminal(pod));
    let used = spec.map(|spec| {
        quota::of_pod(
            effective(spec, |resources| resources.requests.as_ref()),
            effective(spec, |resources| resources.limits.as_ref()),
            &parse_amounts(spec.overhead.as_ref()),
        )
    });
    with_count(Kind::Pod, used.unwrap_or_default())
}

/// Unlike the scheduler's amounts, these are not rounded, so that they equal what was charged.
fn effective(spec: &PodSpec, list: fn(&ResourceRequirements) -> Option<&Amounts>) -> ResourceList {
    let amounts = |c: &Container| parse_amounts(c.resources.as_ref().and_then(list));
    let init_containers = spec.init_containers.iter().flatten();
    let aggregate = resource_list::aggregate(
        spec.containers.iter().map(amounts),
        init_containers.map(|c| (amounts(c), c.restart_policy.as_deref() == Some("Always"))),
    );
    resource_list::effective(
        aggregate,
        parse_amounts(spec.resources.as_ref().and_then(list)),
    )
}

/// Returns a Service's usage, including node ports and load balancers.
pub fn of_service(service: &Service) -> ResourceList {
    let used = service.spec.as_ref().map(|spec| {
        let ports = spec.ports.iter().flatten();
        quota::of_service(
            spec.type_.as_deref().unwrap_or_default(),
            spec.allocate_load_balancer_node_ports,
            ports.map(|port| port.node_port.map_or(0, i64::from)),
        )
    });
    with_count(Kind::Service, used.unwrap_or_default())
}

/// Returns a PVC's usage, in total and for its StorageClass.
pub fn of_pvc(pvc: &PersistentVolumeClaim) -> ResourceList {
    let spec = pvc.spec.as_ref();
    let class = meta::annotation(&pvc.metadata, STORAGE_CLASS_ANNOTATION)
        .or_else(|| spec?.storage_class_name.as_deref());
    let requested = spec.and_then(|s| s.resources.as_ref()?.requests.as_ref());
    let allocated = pvc
        .status
        .as_ref()
        .and_then(|s| s.allocated_resources.as_ref());
    let used = quota::of_pvc(
        class.unwrap_or_default(),
        amount(requested, "storage"),
        amount(allocated, "storage"),
    );
    with_count(Kind::PersistentVolumeClaim, used)
}

/// Returns a ResourceClaim's usage by DeviceClass and by extended resource, without its count.
/// `owner_usage` is the usage of the pod for whose extended resources the claim was generated.
pub fn of_resource_claim(
    claim: &ResourceClaim,
    classes: &Store<DeviceClass>,
    owner_usage: &ResourceList,
) -> ResourceList {
    let requests = claim.spec.iter().flat_map(|spec| &spec.devices);
    let requests = requests.flat_map(|devices| devices.requests.iter().flatten());
    let mut used = quota::of_devices(requests.map(|request| {
        let exact = request.exactly.iter();
        let exact = exact.map(|r| (&r.device_class_name, &r.allocation_mode, r.count));
        let alternatives = request.first_available.iter().flatten();
        let alternatives =
            alternatives.map(|r| (&r.device_class_name, &r.allocation_mode, r.count));
        exact
            .chain(alternatives)
            .map(|(class, mode, count)| DeviceRequest {
                class,
                allocation_mode: mode.as_deref(),
                count,
            })
    }));
    let name_of = |class: &str| explicit_name(classes.get(&ObjectKey::new("", class))?);
    used.extend(quota::of_devices_as_extended_resources(
        &used,
        name_of,
        owner_usage,
    ));
    used
}

/// Returns the quota's namespace if the change has increased its headroom or removed a limit.
/// Creations that the quota rejected may then succeed.
pub fn namespace_with_freed_quota(pair: &OldNew<ResourceQuota>) -> Option<&str> {
    let headroom = |quota: &ResourceQuota, name: &String| {
        let status = quota.status.as_ref()?;
        Some(amount(status.hard.as_ref(), name)?.sub(&amount(status.used.as_ref(), name)?))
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

/// Returns what an object must match to count against the quota.
pub fn scope_requirements(quota: &ResourceQuota) -> Vec<ScopeRequirement<'_>> {
    let spec = quota.spec.as_ref();
    let plain = spec.and_then(|s| s.scopes.as_ref()).into_iter().flatten();
    let plain = plain.map(|scope| ScopeRequirement::exists(scope));
    let selected = spec.and_then(|s| s.scope_selector.as_ref()?.match_expressions.as_ref());
    let selected = selected.into_iter().flatten().map(|e| ScopeRequirement {
        scope: &e.scope_name,
        operator: &e.operator,
        values: e.values.iter().flatten().map(String::as_str).collect(),
    });
    plain.chain(selected).collect()
}

pub fn scopes_of_pod(pod: &Pod) -> Scopes<'_> {
    let qos_class = pod.status.as_ref().and_then(|s| s.qos_class.as_deref());
    pod.spec.as_ref().map_or(Scopes::None, |spec| Scopes::Pod {
        has_active_deadline: spec.active_deadline_seconds.is_some(),
        is_best_effort: qos_class == Some("BestEffort"),
        has_cross_namespace_affinity: spec
            .affinity
            .as_ref()
            .is_some_and(has_cross_namespace_affinity),
        priority_class: spec.priority_class_name.as_deref().unwrap_or_default(),
    })
}

pub fn scopes_of_pvc(pvc: &PersistentVolumeClaim) -> Scopes<'_> {
    Scopes::Pvc {
        attributes_classes: attributes_classes(pvc),
    }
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
}
