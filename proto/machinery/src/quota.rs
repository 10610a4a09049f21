//! What an object counts against a ResourceQuota, and which scopes it is in (Kubernetes
//! `pkg/quota/v1/evaluator/core`).
//!
//! Admission charges these amounts and the quota controller recalculates them, so the two must
//! agree. They hold objects in different forms, and each passes in the fields that matter.

use std::time::Duration;

use crate::quantity::Quantity;
use crate::resource_list::{self, HUGE_PAGES_PREFIX, ResourceList};

/// Separates the StorageClass name from the limited resource in a quota resource name.
pub const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";
/// Names a PVC's StorageClass, and takes precedence over `spec.storageClassName`.
pub const STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// Follows the DeviceClass name in the quota resource name for its devices.
pub const DEVICE_CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// Precedes the DeviceClass name in the extended resource that every class provides.
pub const IMPLICIT_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// A request for all devices counts as the most that one ResourceClaim can be allocated.
const MAX_DEVICES_PER_CLAIM: i64 = 32;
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

fn count(count: impl TryInto<i64>) -> Quantity {
    Quantity::from_value(count.try_into().unwrap_or(i64::MAX))
}

/// Returns the usage of a number of objects of any resource. The other functions return what an
/// object uses in addition.
pub fn of_objects(group: &str, plural: &str, objects: u64) -> ResourceList {
    let dot = if group.is_empty() { "" } else { "." };
    let mut used = ResourceList::from([(format!("count/{plural}{dot}{group}"), count(objects))]);
    if group.is_empty() && LEGACY_COUNT_RESOURCES.contains(&plural) {
        used.insert(plural.into(), count(objects));
    }
    used
}

/// Returns how much longer a pod that is being deleted is charged. The time is limited because the
/// pod may be stuck on a lost node.
pub fn remaining_charge_time(deletion_ms: i64, grace_seconds: i64, now_ms: i64) -> Duration {
    let until_ms = deletion_ms.saturating_add(grace_seconds.saturating_mul(1_000));
    Duration::from_millis(u64::try_from(until_ms.saturating_sub(now_ms)).unwrap_or(0))
}

/// Returns the usage of a pod that is not terminal and has [`remaining_charge_time`]. `requests`
/// and `limits` are the [`resource_list::effective`] ones.
pub fn of_pod(
    mut requests: ResourceList,
    limits: ResourceList,
    overhead: &ResourceList,
) -> ResourceList {
    let mut used = ResourceList::from([("pods".to_owned(), count(1))]);
    resource_list::add(&mut requests, overhead);
    for (name, amount) in requests {
        let is_extended = name.contains('/') && !name.contains("kubernetes.io/")
            || name.starts_with(IMPLICIT_RESOURCE_PREFIX);
        if COMPUTE_RESOURCES.contains(&name.as_str()) || name.starts_with(HUGE_PAGES_PREFIX) {
            used.insert(format!("requests.{name}"), amount.clone());
            used.insert(name, amount);
        } else if is_extended {
            used.insert(format!("requests.{name}"), amount);
        }
    }
    for (name, limit) in limits {
        if COMPUTE_RESOURCES.contains(&name.as_str()) {
            // A limit of zero is no limit, and overhead does not create one.
            let overhead = overhead.get(&name).filter(|_| !limit.is_zero());
            let limit = overhead.map(|amount| limit.add(amount)).unwrap_or(limit);
            used.insert(format!("limits.{name}"), limit);
        }
    }
    used
}

/// Returns a Service's usage. `node_ports` has the `nodePort` of each port, or zero.
pub fn of_service(
    service_type: &str,
    allocates_load_balancer_node_ports: Option<bool>,
    node_ports: impl Iterator<Item = i64>,
) -> ResourceList {
    let node_ports = match (service_type, allocates_load_balancer_node_ports) {
        ("LoadBalancer", Some(false)) => node_ports.filter(|port| *port != 0).count(),
        ("LoadBalancer" | "NodePort", _) => node_ports.count(),
        _ => 0,
    };
    ResourceList::from([
        (
            "services.loadbalancers".to_owned(),
            count(service_type == "LoadBalancer"),
        ),
        ("services.nodeports".to_owned(), count(node_ports)),
    ])
}

/// Returns a PVC's usage, in total and for its StorageClass, which may be empty. During an
/// expansion, the larger of the requested and the allocated size counts.
pub fn of_pvc(
    class: &str,
    requested: Option<Quantity>,
    allocated: Option<Quantity>,
) -> ResourceList {
    // A quota's usage of a StorageClass is valid only as a whole number.
    let storage = requested.max(allocated).map(|size| {
        let bytes = Quantity::from_value(size.value()).with_format(size.format());
        bytes.max(size)
    });
    let mut used = ResourceList::new();
    if !class.is_empty() {
        let name = |resource| format!("{class}{STORAGE_CLASS_INFIX}{resource}");
        used.insert(name("persistentvolumeclaims"), count(1));
        used.extend(storage.clone().map(|size| (name("requests.storage"), size)));
    }
    used.extend(storage.map(|size| ("requests.storage".to_owned(), size)));
    used
}

/// The `exactly` of a ResourceClaim's request, or one entry of its `firstAvailable`.
#[derive(Clone, Copy, Debug)]
pub struct DeviceRequest<'a> {
    pub class: &'a str,
    pub allocation_mode: Option<&'a str>,
    pub count: Option<i64>,
}

/// Returns a ResourceClaim's usage by DeviceClass. Each request is given as its alternatives, and
/// counts for each class as the most that one of them would take.
pub fn of_devices<'a>(
    requests: impl Iterator<Item = impl Iterator<Item = DeviceRequest<'a>>>,
) -> ResourceList {
    let mut used = ResourceList::new();
    for alternatives in requests {
        let mut worst_case = ResourceList::new();
        for request in alternatives {
            let devices = match request.allocation_mode {
                Some("All") => MAX_DEVICES_PER_CLAIM,
                _ => request.count.unwrap_or(1),
            };
            let name = format!("{}{DEVICE_CLASS_SUFFIX}", request.class);
            resource_list::raise(&mut worst_case, name, count(devices));
        }
        resource_list::add(&mut used, &worst_case);
    }
    used
}

/// Returns the DeviceClasses in a usage, each with its number of devices.
pub fn device_classes(used: &ResourceList) -> impl Iterator<Item = (&str, &Quantity)> {
    used.iter()
        .filter_map(|(name, devices)| Some((name.strip_suffix(DEVICE_CLASS_SUFFIX)?, devices)))
}

/// Returns what the result of [`of_devices`] counts under the extended resource names of its
/// classes. `explicit_name` returns a class's `extendedResourceName`. `owner_usage` is the usage of
/// the pod for whose extended resources the claim was generated, which is not counted again.
pub fn of_devices_as_extended_resources<'a>(
    devices: &ResourceList,
    explicit_name: impl Fn(&str) -> Option<&'a str>,
    owner_usage: &ResourceList,
) -> ResourceList {
    let mut used = ResourceList::new();
    for (class, devices) in device_classes(devices) {
        let implicit = format!("requests.{IMPLICIT_RESOURCE_PREFIX}{class}");
        let explicit = explicit_name(class).map(|name| format!("requests.{name}"));
        let names = explicit.into_iter().chain([implicit]);
        resource_list::add(
            &mut used,
            &names.map(|name| (name, devices.clone())).collect(),
        );
    }
    used.retain(|name, devices| {
        if let Some(charged) = owner_usage.get(name) {
            *devices = devices.sub(charged);
        }
        devices.nanos() > 0
    });
    used
}

/// An entry of a quota's `scopeSelector`. An entry of its `scopes` has the operator `Exists`.
#[derive(Clone, Debug)]
pub struct ScopeRequirement<'a> {
    pub scope: &'a str,
    pub operator: &'a str,
    pub values: Vec<&'a str>,
}

impl<'a> ScopeRequirement<'a> {
    /// Returns the requirement for an entry of `scopes`.
    pub fn exists(scope: &'a str) -> Self {
        Self {
            scope,
            operator: "Exists",
            values: Vec::new(),
        }
    }

    /// Returns whether one of the class names matches. Empty names are ignored.
    fn matches_class(&self, names: &[&str]) -> bool {
        let mut names = names.iter().filter(|name| !name.is_empty()).peekable();
        let has_class = names.peek().is_some();
        match self.operator {
            "Exists" => has_class,
            "DoesNotExist" => !has_class,
            "In" => names.any(|name| self.values.contains(name)),
            _ => !has_class || names.any(|name| !self.values.contains(name)),
        }
    }
}

/// The properties of an object that scopes select.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scopes<'a> {
    Pod {
        has_active_deadline: bool,
        is_best_effort: bool,
        /// Whether a pod affinity or anti-affinity term has `namespaces` or a `namespaceSelector`.
        has_cross_namespace_affinity: bool,
        priority_class: &'a str,
    },
    Pvc {
        /// The desired VolumeAttributesClass, the current one, and the target of a modification.
        attributes_classes: Vec<&'a str>,
    },
    /// The object counts only against quotas without scopes.
    None,
}

impl Scopes<'_> {
    /// Returns whether the object counts against a quota with these requirements.
    pub fn matches(&self, requirements: &[ScopeRequirement<'_>]) -> bool {
        requirements.iter().all(|requirement| match self {
            Self::Pod {
                has_active_deadline,
                is_best_effort,
                has_cross_namespace_affinity,
                priority_class,
            } => match requirement.scope {
                "Terminating" => *has_active_deadline,
                "NotTerminating" => !has_active_deadline,
                "BestEffort" => *is_best_effort,
                "NotBestEffort" => !is_best_effort,
                "CrossNamespacePodAffinity" => *has_cross_namespace_affinity,
                "PriorityClass" => requirement.matches_class(&[priority_class]),
                _ => false,
            },
            Self::Pvc { attributes_classes } => {
                requirement.scope == "VolumeAttributesClass"
                    && requirement.matches_class(attributes_classes)
            }
            Self::None => false,
        })
    }
}
