//! The `ResourceQuota` admission plugin: checks the quota usage of an object against the hard
//! limits. The API server writes the new usage in the same transaction as the object, so
//! concurrent writes cannot exceed a quota together.
//!
//! Admission uses only a quota's status. The quota controller copies `hard` from the spec and
//! recalculates `used`.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::env::WallMs;
use kontiki_machinery::quota::{
    self, DEVICE_CLASS_SUFFIX, DeviceRequest, IMPLICIT_RESOURCE_PREFIX, STORAGE_CLASS_ANNOTATION,
    STORAGE_CLASS_INFIX, ScopeRequirement, Scopes,
};
use kontiki_tree::{Value, json};

use crate::json::{ensure_map, is_semantically_empty, list_at, str_at};
use crate::quantity::Quantity;
use crate::resource_type::ResourceType;
use crate::strategy::pod::qos_class;
use crate::time;
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources::{self, HUGE_PAGES_PREFIX, ResourceList};

/// Why a ResourceQuota rejects a write. The messages are upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    #[error("failed quota: {quota}: must specify {missing}")]
    MissingRequirements { quota: String, missing: String },
    #[error("status unknown for quota: {quota}, resources: {resources}")]
    UnknownUsage { quota: String, resources: String },
    #[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
    Exceeded {
        quota: String,
        requested: String,
        used: String,
        limited: String,
    },
}

/// Marks the ResourceClaim that the scheduler generates for a pod's extended resources.
const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// If a quota limits one of these resources, every container must specify it.
const REQUIRED_CONTAINER_RESOURCES: [&str; 6] = [
    "cpu",
    "limits.cpu",
    "limits.memory",
    "memory",
    "requests.cpu",
    "requests.memory",
];

/// Returns whether usage is tracked for a resource name in a quota's `hard`. Every `count/` name is
/// accepted, because its CRD may be created later.
pub fn is_tracked_resource(name: &str) -> bool {
    let is_extended = name
        .strip_prefix("requests.")
        .is_some_and(is_extended_resource);
    let is_storage_class = name
        .split_once(STORAGE_CLASS_INFIX)
        .is_some_and(|(_, resource)| {
            ["persistentvolumeclaims", "requests.storage"].contains(&resource)
        });
    let is_huge_pages = name
        .strip_prefix("requests.")
        .unwrap_or(name)
        .starts_with(HUGE_PAGES_PREFIX);
    resources::STANDARD_QUOTA_RESOURCES.contains(&name)
        || name.starts_with("count/")
        || name.ends_with(DEVICE_CLASS_SUFFIX)
        || is_extended
        || is_storage_class
        || is_huge_pages
}

fn is_extended_resource(name: &str) -> bool {
    resources::is_extended(name) || name.starts_with(IMPLICIT_RESOURCE_PREFIX)
}

/// The other objects that determine what a new ResourceClaim is charged under extended resource
/// names.
#[derive(Debug, Default)]
pub struct ClaimContext {
    /// The DeviceClasses that the claim requests, as far as they exist.
    pub classes: Vec<Value>,
    /// The pod for whose extended resources the claim was generated, and which has already been
    /// charged for them.
    pub owner: Option<Value>,
}

/// Returns the names of the DeviceClasses that a ResourceClaim requests.
pub fn device_classes(claim: &Value) -> Vec<String> {
    let used = device_usage(claim);
    quota::device_classes(&used)
        .map(|(class, _)| class.to_owned())
        .collect()
}

/// Returns the name and the UID of the pod for whose extended resources a ResourceClaim says that
/// it was generated.
pub fn extended_claim_owner(claim: &Value) -> Option<(&str, &str)> {
    let is_generated = claim["metadata"]["annotations"][EXTENDED_CLAIM_ANNOTATION] == "true";
    list_at(claim, &["metadata", "ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)
        .filter(|owner| is_generated && owner["apiVersion"] == "v1" && owner["kind"] == "Pod")
        .map(|owner| (str_at(owner, &["name"]), str_at(owner, &["uid"])))
}

/// Returns a ResourceClaim's usage under the extended resource names of its DeviceClasses, less
/// what its owner has been charged.
pub fn extended_resource_usage(claim: &Value, context: &ClaimContext) -> ResourceList {
    let explicit_name = |name: &str| {
        let mut classes = context.classes.iter();
        let class = classes.find(|class| class["metadata"]["name"] == name)?;
        class["spec"]["extendedResourceName"].as_str()
    };
    let charged = context.owner.as_ref().map(pod_usage).unwrap_or_default();
    quota::of_devices_as_extended_resources(&device_usage(claim), explicit_name, &charged)
}

/// Returns whether a pod has been terminating for so long that only `count/pods` counts it.
pub fn is_deletion_overdue(pod: &Value, now: WallMs) -> bool {
    let deletion = time::parse(str_at(pod, &["metadata", "deletionTimestamp"]));
    let grace = pod["metadata"]["deletionGracePeriodSeconds"].as_i64();
    deletion.zip(grace).is_some_and(|(deletion, grace)| {
        quota::remaining_charge_time(deletion.saturating_mul(1_000), grace, now.0).is_zero()
    })
}

/// Returns whether quotas apply to objects of a resource type. Events are exempt, because they are
/// created and expired automatically.
pub fn applies_to(resource_type: &ResourceType) -> bool {
    let is_event = resource_type.kind == "Event"
        && ["", "events.k8s.io"].contains(&resource_type.group.as_str());
    resource_type.namespaced && resource_type.is_stored() && !is_event
}

/// Returns whether an update can change an object's usage or a quota's limits.
pub fn handles_update(resource_type: &ResourceType, subresource: Option<&str>) -> bool {
    let is_core = resource_type.group.is_empty();
    is_core
        && match resource_type.kind.as_str() {
            "Pod" => matches!(subresource, None | Some("resize")),
            "PersistentVolumeClaim" => matches!(subresource, None | Some("status")),
            "ResourceQuota" | "Service" => subresource.is_none(),
            _ => false,
        }
}

/// The usage that one write adds to the quotas of its namespace.
#[derive(Debug)]
pub struct Charge<'a> {
    object: &'a Value,
    scopes: Scopes<'a>,
    /// `None` for a create.
    old_scopes: Option<Scopes<'a>>,
    /// The object's total usage. A quota is charged this when the object enters its scope.
    usage: ResourceList,
    /// The change in usage from the old object; may be negative.
    delta: ResourceList,
}

impl<'a> Charge<'a> {
    /// Computes the charge for creating `new`, or for updating `old` to `new`.
    pub fn new(resource_type: &ResourceType, new: &'a Value, old: Option<&'a Value>) -> Self {
        let mut total = usage(resource_type, new);
        let mut delta = total.clone();
        total.retain(|_, amount| !amount.is_zero());
        for (name, before) in old
            .map(|old| usage(resource_type, old))
            .into_iter()
            .flatten()
        {
            let amount_now = delta
                .remove(&name)
                .unwrap_or_else(|| Quantity::from_value(0));
            delta.insert(name, amount_now.sub(&before));
        }
        delta.retain(|_, amount| !amount.is_zero());
        Self {
            object: new,
            scopes: scopes(resource_type, new),
            old_scopes: old.map(|old| scopes(resource_type, old)),
            usage: total,
            delta,
        }
    }

    /// Drops what a pod is no longer charged if [its deletion is overdue](is_deletion_overdue).
    pub fn exempt_overdue_pod(&mut self, now: WallMs) {
        if self.is_pod() && is_deletion_overdue(self.object, now) {
            self.usage.retain(|name, _| name == "count/pods");
            self.delta.retain(|name, _| name == "count/pods");
        }
    }

    fn is_pod(&self) -> bool {
        matches!(self.scopes, Scopes::Pod { .. })
    }

    /// Adds what a new ResourceClaim is charged under extended resource names.
    pub fn add_extended_resources(&mut self, context: &ClaimContext) {
        let amounts = extended_resource_usage(self.object, context);
        self.usage.extend(amounts.clone());
        self.delta.extend(amounts);
    }

    /// Returns whether the write is an update that no quota can be charged for, regardless of its
    /// scopes.
    pub fn is_free(&self) -> bool {
        self.delta.is_empty() && self.old_scopes.as_ref() == Some(&self.scopes)
    }

    /// Returns the amounts that the write adds to a quota. If the object leaves the quota's scope,
    /// the controller subtracts its usage.
    fn amounts_for(&self, quota: &Value) -> Option<&ResourceList> {
        let requirements = scope_requirements(quota);
        let was_in_scope = self
            .old_scopes
            .as_ref()
            .is_some_and(|old| old.matches(&requirements));
        let amounts = if was_in_scope {
            &self.delta
        } else {
            &self.usage
        };
        (self.scopes.matches(&requirements) && !amounts.is_empty()).then_some(amounts)
    }

    /// Returns whether the write is charged for a resource whose limit in the quota's status does
    /// not yet match the spec.
    pub fn needs_status_sync(&self, quota: &Value) -> bool {
        let limit = |part: &str, name: &str| {
            quota[part]["hard"]
                .get(name)
                .and_then(Value::as_str)
                .map(Quantity::parse)
        };
        self.amounts_for(quota).is_some_and(|amounts| {
            amounts
                .keys()
                .any(|name| limit("spec", name) != limit("status", name))
        })
    }

    /// Adds the charge to the quota's `status.used`. Returns whether the quota must be written
    /// together with the object: either its usage changed, or the controller is about to
    /// recalculate it and must not miss the object.
    ///
    /// # Errors
    /// Fails if the quota is exceeded, its usage is unknown, or a container omits a required
    /// resource.
    pub fn apply_to(&self, quota: &mut Value) -> Result<bool, QuotaError> {
        let Some(amounts) = self.amounts_for(quota) else {
            return Ok(false);
        };
        let name = str_at(quota, &["metadata", "name"]);
        if let Some(missing) = self.missing_requirements(quota) {
            return Err(QuotaError::MissingRequirements {
                quota: name.into(),
                missing,
            });
        }
        let status_amounts = |list: &str| {
            resources::parse_resource_list(&FieldValue::from_field(quota, "status").get(list))
        };
        let hard = status_amounts("hard");
        let used = status_amounts("used");
        let limited_amounts: Vec<(&String, &Quantity)> = amounts
            .iter()
            .filter(|(name, _)| hard.contains_key(*name))
            .collect();
        let unknown: Vec<&str> = limited_amounts
            .iter()
            .filter(|(name, _)| !used.contains_key(*name))
            .map(|(name, _)| name.as_str())
            .collect();
        if !unknown.is_empty() {
            return Err(QuotaError::UnknownUsage {
                quota: name.into(),
                resources: unknown.join(","),
            });
        }
        let used_after = |name: &String, increase: &Quantity| used[name].add(increase);
        // A decrease in usage is always allowed, even if the quota is exceeded.
        let exceeded: Vec<&String> = limited_amounts
            .iter()
            .filter(|(name, increase)| {
                increase.nanos() > 0 && used_after(name, increase) > hard[*name]
            })
            .map(|(name, _)| *name)
            .collect();
        if !exceeded.is_empty() {
            let format_exceeded = |list: &ResourceList| {
                exceeded
                    .iter()
                    .map(|name| format!("{name}={}", list[*name]))
                    .collect::<Vec<_>>()
                    .join(",")
            };
            return Err(QuotaError::Exceeded {
                quota: name.into(),
                requested: format_exceeded(amounts),
                used: format_exceeded(&used),
                limited: format_exceeded(&hard),
            });
        }
        let new_usage: Vec<(String, Value)> = limited_amounts
            .iter()
            .map(|(name, increase)| {
                (
                    (*name).clone(),
                    json!(used_after(name, increase).to_string()),
                )
            })
            .collect();
        let must_write = !new_usage.is_empty() || self.needs_status_sync(quota);
        if !new_usage.is_empty() {
            ensure_map(quota, &["status", "used"]).extend(new_usage);
        }
        Ok(must_write)
    }

    /// Describes the resources that the quota limits and that a pod's containers do not specify,
    /// such as `limits.cpu for: a,b`.
    fn missing_requirements(&self, quota: &Value) -> Option<String> {
        let spec = FieldValue::from_field(self.object, "spec");
        let has_pod_level_resources = ["requests", "limits"]
            .iter()
            .any(|list| !is_semantically_empty(spec.get("resources").get(list).value));
        if !self.is_pod() || has_pod_level_resources {
            return None;
        }
        let is_limited = |name: &str| quota["status"]["hard"].get(name).is_some();
        let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for container in ["containers", "initContainers"]
            .iter()
            .flat_map(|list| spec.get(list).items())
        {
            for name in REQUIRED_CONTAINER_RESOURCES
                .into_iter()
                .filter(|name| is_limited(name))
            {
                let (list, resource) = name.split_once('.').unwrap_or(("requests", name));
                if !container.get("resources").get(list).get(resource).is_set() {
                    missing
                        .entry(name)
                        .or_default()
                        .insert(container.get("name").text());
                }
            }
        }
        let messages = missing.iter().map(|(name, containers)| {
            format!(
                "{name} for: {}",
                containers.iter().copied().collect::<Vec<_>>().join(",")
            )
        });
        let messages: Vec<String> = messages.collect();
        (!messages.is_empty()).then(|| messages.join("; "))
    }
}

fn scope_requirements(quota: &Value) -> Vec<ScopeRequirement<'_>> {
    let plain = list_at(quota, &["spec", "scopes"])
        .iter()
        .filter_map(Value::as_str);
    let selected = list_at(quota, &["spec", "scopeSelector", "matchExpressions"]).iter();
    let selected = selected.map(|expression| ScopeRequirement {
        scope: str_at(expression, &["scopeName"]),
        operator: str_at(expression, &["operator"]),
        values: list_at(expression, &["values"])
            .iter()
            .filter_map(Value::as_str)
            .collect(),
    });
    plain
        .map(ScopeRequirement::exists)
        .chain(selected)
        .collect()
}

fn scopes<'a>(resource_type: &ResourceType, object: &'a Value) -> Scopes<'a> {
    let spec = &object["spec"];
    let status = &object["status"];
    match (resource_type.group.as_str(), resource_type.kind.as_str()) {
        ("", "Pod") => {
            let qos_class = status["qosClass"]
                .as_str()
                .unwrap_or_else(|| qos_class(object));
            Scopes::Pod {
                has_active_deadline: spec["activeDeadlineSeconds"].is_i64(),
                is_best_effort: qos_class == "BestEffort",
                has_cross_namespace_affinity: uses_cross_namespace_affinity(spec),
                priority_class: str_at(spec, &["priorityClassName"]),
            }
        }
        ("", "PersistentVolumeClaim") => Scopes::Pvc {
            attributes_classes: vec![
                str_at(spec, &["volumeAttributesClassName"]),
                str_at(status, &["currentVolumeAttributesClassName"]),
                str_at(
                    status,
                    &["modifyVolumeStatus", "targetVolumeAttributesClassName"],
                ),
            ],
        },
        _ => Scopes::None,
    }
}

/// Returns whether a pod has affinity or anti-affinity terms that select pods in other namespaces.
fn uses_cross_namespace_affinity(spec: &Value) -> bool {
    let is_cross_namespace = |term: &Value| {
        !list_at(term, &["namespaces"]).is_empty() || term["namespaceSelector"].is_object()
    };
    ["podAffinity", "podAntiAffinity"]
        .iter()
        .map(|kind| &spec["affinity"][kind])
        .any(|rules| {
            list_at(rules, &["requiredDuringSchedulingIgnoredDuringExecution"])
                .iter()
                .any(is_cross_namespace)
                || list_at(rules, &["preferredDuringSchedulingIgnoredDuringExecution"])
                    .iter()
                    .any(|p| is_cross_namespace(&p["podAffinityTerm"]))
        })
}

/// Returns an object's usage, keyed by quota resource name.
pub fn usage(resource_type: &ResourceType, object: &Value) -> ResourceList {
    let mut used = quota::of_objects(&resource_type.group, &resource_type.plural, 1);
    used.extend(
        match (resource_type.group.as_str(), resource_type.kind.as_str()) {
            ("", "Pod") => pod_usage(object),
            ("", "Service") => service_usage(object),
            ("", "PersistentVolumeClaim") => pvc_usage(object),
            ("resource.k8s.io", "ResourceClaim") => device_usage(object),
            _ => ResourceList::new(),
        },
    );
    used
}

fn pod_usage(pod: &Value) -> ResourceList {
    if matches!(str_at(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return ResourceList::new();
    }
    let spec = FieldValue::from_field(pod, "spec");
    quota::of_pod(
        resources::effective_pod_resources(&spec, "requests"),
        resources::effective_pod_resources(&spec, "limits"),
        &resources::parse_resource_list(&spec.get("overhead")),
    )
}

fn device_usage(claim: &Value) -> ResourceList {
    let requests = list_at(claim, &["spec", "devices", "requests"]).iter();
    quota::of_devices(requests.map(|request| {
        let alternatives = list_at(request, &["firstAvailable"]).iter();
        alternatives
            .chain(request.get("exactly"))
            .map(|it| DeviceRequest {
                class: str_at(it, &["deviceClassName"]),
                allocation_mode: it["allocationMode"].as_str(),
                count: it["count"].as_i64(),
            })
    }))
}

fn service_usage(service: &Value) -> ResourceList {
    let spec = &service["spec"];
    let ports = list_at(spec, &["ports"]).iter();
    quota::of_service(
        str_at(spec, &["type"]),
        spec["allocateLoadBalancerNodePorts"].as_bool(),
        ports.map(|port| port["nodePort"].as_i64().unwrap_or(0)),
    )
}

fn pvc_usage(pvc: &Value) -> ResourceList {
    let annotated_class = pvc["metadata"]["annotations"][STORAGE_CLASS_ANNOTATION].as_str();
    let storage = |list: &Value| Quantity::parse(list["storage"].as_str()?).ok();
    quota::of_pvc(
        annotated_class.unwrap_or_else(|| str_at(pvc, &["spec", "storageClassName"])),
        storage(&pvc["spec"]["resources"]["requests"]),
        storage(&pvc["status"]["allocatedResources"]),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource_table::Registry;

    fn core_type(plural: &str) -> std::sync::Arc<ResourceType> {
        Registry::builtin().resource("", "v1", plural).unwrap()
    }

    fn format_amounts(used: &ResourceList) -> String {
        used.iter()
            .map(|(name, amount)| format!("{name}={amount}"))
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn quota(spec: Value, used: Value) -> Value {
        json!({
            "metadata": { "name": "q" },
            "status": { "hard": spec["hard"], "used": used },
            "spec": spec,
        })
    }

    fn pod(resources: Value) -> Value {
        json!({
            "metadata": { "name": "p" },
            "spec": { "containers": [{ "name": "c", "resources": resources }] },
        })
    }

    #[test]
    fn usage_is_computed_per_kind() {
        let requirements = json!({
            "requests": { "cpu": "500m", "memory": "1Gi", "x.io/gpu": "2" },
            "limits": { "cpu": "1", "x.io/gpu": "2" },
        });
        let mut succeeded = pod(requirements.clone());
        succeeded["status"]["phase"] = json!("Succeeded");
        let mut with_overhead = pod(json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}));
        with_overhead["spec"]["overhead"] = json!({"cpu": "250m", "memory": "10Mi"});
        let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30001}]);
        for (plural, object, expected) in [
            (
                "pods",
                pod(requirements),
                "count/pods=1 cpu=500m limits.cpu=1 memory=1Gi pods=1 requests.cpu=500m \
                 requests.memory=1Gi requests.x.io/gpu=2",
            ),
            ("pods", succeeded, "count/pods=1"),
            (
                "pods",
                with_overhead,
                "count/pods=1 cpu=1250m limits.cpu=1250m memory=10Mi pods=1 requests.cpu=1250m \
                 requests.memory=10Mi",
            ),
            ("configmaps", json!({}), "configmaps=1 count/configmaps=1"),
            ("endpoints", json!({}), "count/endpoints=1"),
            (
                "services",
                json!({"spec": {"type": "NodePort", "ports": ports}}),
                "count/services=1 services=1 services.loadbalancers=0 services.nodeports=2",
            ),
            (
                "services",
                json!({
                    "spec": {
                        "type": "LoadBalancer",
                        "allocateLoadBalancerNodePorts": false,
                        "ports": ports,
                    },
                }),
                "count/services=1 services=1 services.loadbalancers=1 services.nodeports=1",
            ),
            (
                "persistentvolumeclaims",
                json!({
                    "spec": {
                        "storageClassName": "fast",
                        "resources": { "requests": { "storage": "5Gi" } },
                    },
                }),
                "count/persistentvolumeclaims=1 \
                 fast.storageclass.storage.k8s.io/persistentvolumeclaims=1 \
                 fast.storageclass.storage.k8s.io/requests.storage=5Gi persistentvolumeclaims=1 \
                 requests.storage=5Gi",
            ),
        ] {
            assert_eq!(
                format_amounts(&usage(&core_type(plural), &object)),
                expected
            );
        }
    }

    #[test]
    fn tracked_resource_names_are_recognized() {
        let gold = "gold.storageclass.storage.k8s.io/requests.storage";
        assert!(is_tracked_resource(
            "gold.deviceclass.resource.k8s.io/devices"
        ));
        for name in [
            "pods",
            "limits.cpu",
            "count/foos.ex.com",
            "requests.x.io/gpu",
            gold,
            "hugepages-2Mi",
            "requests.hugepages-1Gi",
        ] {
            assert!(is_tracked_resource(name), "{name}");
        }
        for name in [
            "limits.x.io/gpu",
            "x.io/gpu",
            "gold.storageclass.storage.k8s.io/pods",
            "gold.deviceclass.resource.k8s.io/pods",
        ] {
            assert!(!is_tracked_resource(name), "{name}");
        }
    }

    #[test]
    fn quota_admits_up_to_its_hard_limit() {
        let mut q = quota(
            json!({"hard": {"pods": "2", "limits.cpu": "3", "secrets": "1"}}),
            json!({"pods": "0", "limits.cpu": "0", "secrets": "0"}),
        );
        let limited_pod = pod(json!({"limits": {"cpu": "1500m"}}));
        let pods = core_type("pods");
        let charge = Charge::new(&pods, &limited_pod, None);
        assert_eq!(
            (charge.apply_to(&mut q), charge.apply_to(&mut q)),
            (Ok(true), Ok(true))
        );
        assert_eq!(
            q["status"]["used"],
            json!({"pods": "2", "limits.cpu": "3", "secrets": "0"})
        );
        let message = "exceeded quota: q, requested: limits.cpu=1500m,pods=1, used: \
            limits.cpu=3,pods=2, limited: limits.cpu=3,pods=2";
        assert_eq!(
            charge.apply_to(&mut q).map_err(|e| e.to_string()),
            Err(message.into())
        );
        let plain = pod(json!({}));
        let result = Charge::new(&pods, &plain, None).apply_to(&mut q);
        assert_eq!(
            result.map_err(|e| e.to_string()),
            Err("failed quota: q: must specify limits.cpu for: c".into())
        );
        let config = json!({});
        assert_eq!(
            Charge::new(&core_type("configmaps"), &config, None).apply_to(&mut q),
            Ok(false),
            "the quota does not limit ConfigMaps"
        );
    }

    #[test]
    fn updates_are_charged_the_difference() {
        let mut q = quota(
            json!({"hard": {"limits.cpu": "2"}}),
            json!({"limits.cpu": "3"}),
        );
        let small = pod(json!({"limits": {"cpu": "1"}}));
        let large = pod(json!({"limits": {"cpu": "2"}}));
        let pods = core_type("pods");
        assert_eq!(
            Charge::new(&pods, &large, Some(&large)).apply_to(&mut q),
            Ok(false)
        );
        assert_eq!(
            Charge::new(&pods, &small, Some(&large)).apply_to(&mut q),
            Ok(true),
            "a decrease is allowed even over quota"
        );
        assert_eq!(q["status"]["used"]["limits.cpu"], "2");
        let message =
            "exceeded quota: q, requested: limits.cpu=1, used: limits.cpu=2, limited: limits.cpu=2";
        assert_eq!(
            Charge::new(&pods, &large, Some(&small))
                .apply_to(&mut q)
                .map_err(|e| e.to_string()),
            Err(message.into())
        );
    }

    #[test]
    fn pod_that_an_update_moves_into_a_scope_is_charged_in_full() {
        let pods = core_type("pods");
        let old = pod(json!({"limits": {"cpu": "1"}}));
        let mut new = old.clone();
        new["spec"]["activeDeadlineSeconds"] = json!(60);
        let charge = Charge::new(&pods, &new, Some(&old));
        assert!(handles_update(&pods, None) && !charge.is_free());
        let mut terminating = quota(
            json!({"scopes": ["Terminating"], "hard": {"pods": "1"}}),
            json!({"pods": "0"}),
        );
        assert_eq!(charge.apply_to(&mut terminating), Ok(true));
        assert_eq!(
            charge.apply_to(&mut terminating).map_err(|e| e.to_string()),
            Err("exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1".into())
        );

        // The pod is older than this quota, and lacks the memory limit that the quota demands of
        // new pods.
        let mut unscoped = quota(
            json!({"hard": {"pods": "1", "limits.memory": "1Gi"}}),
            json!({"pods": "1", "limits.memory": "0"}),
        );
        assert_eq!(charge.apply_to(&mut unscoped), Ok(false));
        assert!(Charge::new(&pods, &new, Some(&new)).is_free());
    }

    #[test]
    fn pvc_that_changes_its_attributes_class_is_charged_to_the_new_class() {
        let pvc = |class: &str| {
            json!({
                "spec": { "volumeAttributesClassName": class },
                "status": { "currentVolumeAttributesClassName": "gold" },
            })
        };
        let old = pvc("gold");
        let new = pvc("silver");
        let charge = Charge::new(&core_type("persistentvolumeclaims"), &new, Some(&old));
        assert!(!charge.is_free());
        for (operator, class, charged) in [
            ("In", "gold", false),
            ("In", "silver", true),
            ("NotIn", "gold", true),
        ] {
            let selector = json!({
                "matchExpressions": [{
                    "scopeName": "VolumeAttributesClass",
                    "operator": operator,
                    "values": [class],
                }],
            });
            let spec = json!({"scopeSelector": selector, "hard": {"persistentvolumeclaims": "1"}});
            assert_eq!(
                charge.apply_to(&mut quota(spec, json!({"persistentvolumeclaims": "0"}))),
                Ok(charged),
                "{operator} {class}"
            );
        }
    }

    #[test]
    fn scopes_select_matching_pods() {
        let pod_with = |change: fn(&mut Value)| {
            let mut pod = pod(json!({}));
            change(&mut pod["spec"]);
            pod
        };
        let plain = pod_with(|_| {});
        let terminating = pod_with(|s| s["activeDeadlineSeconds"] = json!(5));
        let high = pod_with(|s| s["priorityClassName"] = json!("high"));
        let sized =
            pod_with(|s| s["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}}));
        let cross_namespace = pod_with(|s| {
            s["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                json!([{"namespaces": ["x"], "topologyKey": "k"}]);
        });
        let all = [&plain, &terminating, &high, &sized, &cross_namespace];
        let select = |operator: &str, values: &[&str]| {
            json!({
                "scopeSelector": {
                    "matchExpressions": [{
                        "scopeName": "PriorityClass",
                        "operator": operator,
                        "values": values,
                    }],
                },
            })
        };
        for (spec, expected) in [
            (json!({}), [true; 5]),
            (
                json!({"scopes": ["Terminating"]}),
                [false, true, false, false, false],
            ),
            (
                json!({"scopes": ["NotTerminating"]}),
                [true, false, true, true, true],
            ),
            (
                json!({"scopes": ["BestEffort"]}),
                [true, true, true, false, true],
            ),
            (
                json!({"scopes": ["NotBestEffort"]}),
                [false, false, false, true, false],
            ),
            (
                json!({"scopes": ["CrossNamespacePodAffinity"]}),
                [false, false, false, false, true],
            ),
            (
                json!({"scopes": ["BestEffort", "Terminating"]}),
                [false, true, false, false, false],
            ),
            (select("In", &["high"]), [false, false, true, false, false]),
            (select("In", &["low"]), [false; 5]),
            (select("NotIn", &["high"]), [true, true, false, true, true]),
            (select("Exists", &[]), [false, false, true, false, false]),
            (select("DoesNotExist", &[]), [true, true, false, true, true]),
        ] {
            let mut spec = spec;
            spec["hard"] = json!({"pods": "9"});
            let counted = all.map(|pod| {
                Charge::new(&core_type("pods"), pod, None)
                    .apply_to(&mut quota(spec.clone(), json!({"pods": "0"})))
                    .unwrap()
            });
            assert_eq!(counted, expected, "{spec}");
        }
    }

    #[test]
    fn quota_with_stale_status_is_awaited_and_rewritten() {
        let pods = core_type("pods");
        let new_pod = pod(json!({}));
        let charge = Charge::new(&pods, &new_pod, None);
        let mut new_quota =
            json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1"}}, "status": {}});
        assert!(charge.needs_status_sync(&new_quota));
        assert_eq!(
            charge.apply_to(&mut new_quota),
            Ok(true),
            "a concurrent recalculation must conflict and retry"
        );
        let mut raised = quota(json!({"hard": {"pods": "1"}}), json!({"pods": "1"}));
        raised["spec"]["hard"]["pods"] = json!("2");
        assert!(charge.needs_status_sync(&raised) && charge.apply_to(&mut raised).is_err());
        let other = quota(json!({"hard": {"secrets": "1"}}), json!({"secrets": "0"}));
        assert!(!charge.needs_status_sync(&other));
    }
}
