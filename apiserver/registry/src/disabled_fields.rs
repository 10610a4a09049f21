//! Fields behind feature gates that are off by default in Kubernetes and are not implemented here.
//!
//! As in Kubernetes, a write loses such a field unless the stored object already uses it. Unlike in
//! Kubernetes, the client is warned.

use std::sync::LazyLock;

use kontiki_tree::Value;

use crate::gaps::pod_spec_path;
use crate::json::{at, at_mut, bool_at, list_at, str_at};
use crate::resource_type::ResourceType;

/// The objects in which a field occurs.
#[derive(Clone, Copy)]
enum Scope {
    /// The spec of a pod or of a pod template.
    PodSpec,
    /// The objects of one API group and kind.
    Kind(&'static str, &'static str),
}

/// A field that is dropped from writes.
struct DisabledField {
    gate: &'static str,
    scope: Scope,
    /// Field names separated by dots. `*` stands for every element of a list or every value of a
    /// map, and `a|b` for either field.
    path: &'static str,
    /// Whether the object that holds the field is dropped with it, because the rest of it would
    /// mean something else or nothing.
    drops_parent: bool,
}

const fn field(gate: &'static str, scope: Scope, path: &'static str) -> DisabledField {
    DisabledField {
        gate,
        scope,
        path,
        drops_parent: false,
    }
}

const fn with_parent(gate: &'static str, scope: Scope, path: &'static str) -> DisabledField {
    DisabledField {
        gate,
        scope,
        path,
        drops_parent: true,
    }
}

const POD: Scope = Scope::Kind("", "Pod");
const LEASE: Scope = Scope::Kind("coordination.k8s.io", "Lease");
const RESOURCE_SLICE: Scope = Scope::Kind("resource.k8s.io", "ResourceSlice");

const CLAIM_TEMPLATE: Scope = Scope::Kind("resource.k8s.io", "ResourceClaimTemplate");
const RESOURCE_CLAIM: Scope = Scope::Kind("resource.k8s.io", "ResourceClaim");

/// Prefixes a path with that of every container of a pod spec.
macro_rules! in_containers {
    ($path:literal) => {
        concat!("containers|initContainers|ephemeralContainers.*.", $path)
    };
}

const FIELDS: &[DisabledField] = &[
    field(
        "AtomicWriteVolumeUserFields",
        Scope::PodSpec,
        "volumes.*.configMap|secret|downwardAPI|projected.defaultUser",
    ),
    field(
        "AtomicWriteVolumeUserFields",
        Scope::PodSpec,
        "volumes.*.configMap|secret|downwardAPI.items.*.user",
    ),
    field(
        "AtomicWriteVolumeUserFields",
        Scope::PodSpec,
        "volumes.*.projected.sources.*.configMap|secret|downwardAPI.items.*.user",
    ),
    field(
        "AtomicWriteVolumeUserFields",
        Scope::PodSpec,
        "volumes.*.projected.sources.*.serviceAccountToken|clusterTrustBundle|podCertificate.user",
    ),
    field("CoordinatedLeaderElection", LEASE, "spec.strategy"),
    field("CoordinatedLeaderElection", LEASE, "spec.preferredHolder"),
    with_parent(
        "CrossNamespaceVolumeDataSource",
        Scope::Kind("", "PersistentVolumeClaim"),
        "spec.dataSourceRef.namespace",
    ),
    field("CSIVolumeHealth", POD, "status.volumeHealth"),
    field(
        "CSIVolumeHealth",
        Scope::Kind("", "PersistentVolumeClaim"),
        "status.healthStatus",
    ),
    field(
        "CSIVolumeHealth",
        Scope::Kind("storage.k8s.io", "CSINode"),
        "status.storageHealth",
    ),
    field(
        "DRADerivedAttributes",
        RESOURCE_CLAIM,
        "spec.devices.requests.*.exactly.derivedAttributes",
    ),
    field(
        "DRADerivedAttributes",
        RESOURCE_CLAIM,
        "spec.devices.requests.*.firstAvailable.*.derivedAttributes",
    ),
    field(
        "DRADerivedAttributes",
        CLAIM_TEMPLATE,
        "spec.spec.devices.requests.*.exactly.derivedAttributes",
    ),
    field(
        "DRADerivedAttributes",
        CLAIM_TEMPLATE,
        "spec.spec.devices.requests.*.firstAvailable.*.derivedAttributes",
    ),
    field(
        "DRADeviceCompatibilityGroups",
        RESOURCE_SLICE,
        "spec.devices.*.consumesCounters.*.compatibilityGroups",
    ),
    field(
        "DRAListTypeAttributes",
        RESOURCE_SLICE,
        "spec.devices.*.attributes.*.bools|ints|strings|versions",
    ),
    field(
        "DRANodeAllocatableResources",
        RESOURCE_SLICE,
        "spec.devices.*.nodeAllocatableResources",
    ),
    field(
        "DRANodeAllocatableResources",
        POD,
        "status.nodeAllocatableResourceClaimStatuses",
    ),
    field(
        "DRAOptionalNodeOperations",
        RESOURCE_SLICE,
        "spec.skipNodeOperations",
    ),
    field(
        "DRAOptionalNodeOperations",
        RESOURCE_CLAIM,
        "status.allocation.devices.results.*.skipNodeOperations",
    ),
    field(
        "DRAPartitionableDevicesType",
        RESOURCE_SLICE,
        "spec.partitionTypeAttribute",
    ),
    field(
        "DynamicKubeletConfig",
        Scope::Kind("", "Node"),
        "spec.configSource",
    ),
    field(
        "EmptyDirVolumeMode",
        Scope::PodSpec,
        "volumes.*.emptyDir.mode",
    ),
    field("EvictionRequestAPI", Scope::PodSpec, "evictionResponders"),
    field("GenericWorkload", Scope::PodSpec, "schedulingGroup"),
    field(
        "GRPCContainerProbeTLS",
        Scope::PodSpec,
        in_containers!("livenessProbe|readinessProbe|startupProbe.grpc.mode"),
    ),
    field(
        "H2CContainerProbe",
        Scope::PodSpec,
        in_containers!("livenessProbe|readinessProbe|startupProbe.httpGet.protocol"),
    ),
    field(
        "H2CContainerProbe",
        Scope::PodSpec,
        in_containers!("lifecycle.postStart|preStop.httpGet.protocol"),
    ),
    field(
        "ImageVolumeWithDigest",
        POD,
        "status.containerStatuses|initContainerStatuses|ephemeralContainerStatuses.*.volumeMounts.*.\
         volumeStatus",
    ),
    field(
        "InPlacePodVerticalScalingSchedulerPreemption",
        Scope::Kind("", "Node"),
        "spec.podPreemptionPolicy",
    ),
    field(
        "VolumeBindMountOptions",
        Scope::PodSpec,
        in_containers!("volumeMounts.*.bindMountOptions"),
    ),
    field(
        "WorkloadWithJob",
        Scope::Kind("batch", "Job"),
        "spec.scheduling",
    ),
    field(
        "WorkloadWithJob",
        Scope::Kind("batch", "CronJob"),
        "spec.jobTemplate.spec.scheduling",
    ),
];

/// The alternative names at one level of a path.
type Segment = Vec<&'static str>;

/// The path of each of [`FIELDS`], split once instead of for every write.
static PATTERNS: LazyLock<Vec<Vec<Segment>>> = LazyLock::new(|| {
    let segments = |field: &DisabledField| {
        let segments = field.path.split('.');
        segments.map(|names| names.split('|').collect()).collect()
    };
    FIELDS.iter().map(segments).collect()
});

/// The stored data whose disabled fields a write may keep.
#[derive(Clone, Copy, Debug)]
pub enum Precedent<'a> {
    /// A client creates the object.
    None,
    /// A built-in controller creates the object, and has copied its pod spec from a stored template.
    ///
    /// A template that an earlier version stored may use a disabled field. Its pods must still be
    /// created, and its ReplicaSets must equal it: otherwise the Deployment controller sees a hash
    /// collision and creates ReplicaSets without end.
    Template,
    /// The write replaces this object.
    Object(&'a Value),
}

impl Precedent<'_> {
    /// Anyone can write an owner reference, so only that of a built-in controller counts.
    pub fn of_new(object: &Value, is_by_controller: bool) -> Self {
        let is_workload = |owner: &Value| {
            matches!(str_at(owner, &["apiVersion"]), "apps/v1" | "batch/v1")
                || str_at(owner, &["kind"]) == "ReplicationController"
        };
        let mut owners = list_at(object, &["metadata", "ownerReferences"]).iter();
        if is_by_controller && owners.any(|o| bool_at(o, &["controller"]) && is_workload(o)) {
            Self::Template
        } else {
            Self::None
        }
    }
}

/// Returns the warnings for the fields that [`drop_fields`] removes from this write.
pub fn warnings(
    resource_type: &ResourceType,
    object: &Value,
    precedent: Precedent<'_>,
) -> Vec<String> {
    let describe = |(field, path): (&DisabledField, Vec<&str>)| {
        let display_path = path.join(".").replace(".*", "[*]");
        let dropped = if field.drops_parent {
            "the entry that contains this field"
        } else {
            "this field"
        };
        format!(
            "{display_path}: {dropped} was dropped because the feature gate {} is off",
            field.gate
        )
    };
    fields_to_drop(resource_type, object, precedent)
        .into_iter()
        .map(describe)
        .collect()
}

/// Removes the disabled fields that the stored object does not already use.
pub fn drop_fields(resource_type: &ResourceType, object: &mut Value, precedent: Precedent<'_>) {
    for (field, path) in fields_to_drop(resource_type, object, precedent) {
        let depth = if field.drops_parent {
            path.len() - 1
        } else {
            path.len()
        };
        let (target, condition) = path.split_at(depth);
        remove(object, target, condition);
    }
}

/// Returns the disabled fields that this write newly sets, each with its path from the root of the
/// object.
fn fields_to_drop(
    resource_type: &ResourceType,
    object: &Value,
    precedent: Precedent<'_>,
) -> Vec<(&'static DisabledField, Vec<&'static str>)> {
    let old = match precedent {
        Precedent::Object(old) => Some(old),
        Precedent::None | Precedent::Template => None,
    };
    let spec_path = pod_spec_path(resource_type);
    let pod_spec = at(object, spec_path);
    let checks_pod_spec = pod_spec.is_object()
        && !old.is_some_and(|old| at(old, spec_path).is_same(pod_spec))
        && !matches!(precedent, Precedent::Template);
    let mut found: Vec<(_, Vec<&str>)> = Vec::new();
    let mut trail = Vec::new();
    for (field, pattern) in FIELDS.iter().zip(&*PATTERNS) {
        let prefix: &[&str] = match field.scope {
            Scope::PodSpec if checks_pod_spec => spec_path,
            Scope::Kind(group, kind)
                if group == resource_type.group && kind == resource_type.kind =>
            {
                &[]
            }
            _ => continue,
        };
        let mut on_match = |suffix: &[&'static str]| {
            let path = [prefix, suffix].concat();
            if !found.iter().any(|(_, known)| *known == path)
                && !old.is_some_and(|old| is_set(old, &path))
            {
                found.push((field, path));
            }
        };
        trail.clear();
        visit(at(object, prefix), pattern, &mut trail, &mut on_match);
    }
    found
}

/// Calls `on_match` with the path of each field that matches `pattern` and is set. `trail` is the
/// path to `value`.
fn visit(
    value: &Value,
    pattern: &[Segment],
    trail: &mut Vec<&'static str>,
    on_match: &mut impl FnMut(&[&'static str]),
) {
    let Some((names, rest)) = pattern.split_first() else {
        if is_set(value, &[]) {
            on_match(trail);
        }
        return;
    };
    for &name in names {
        trail.push(name);
        let mut descend = |child| visit(child, rest, trail, on_match);
        match (name, value) {
            ("*", Value::Array(list)) => list.iter().for_each(descend),
            ("*", Value::Object(map)) => map.values().for_each(descend),
            _ => value.get(name).into_iter().for_each(&mut descend),
        }
        trail.pop();
    }
}

/// Whether the path leads to a value other than the empty string.
fn is_set(value: &Value, path: &[&str]) -> bool {
    match (path, value) {
        ([], _) => !value.is_null() && value.as_str() != Some(""),
        (["*", rest @ ..], Value::Array(list)) => list.iter().any(|element| is_set(element, rest)),
        (["*", rest @ ..], Value::Object(map)) => map.values().any(|member| is_set(member, rest)),
        ([name, rest @ ..], _) => value.get(*name).is_some_and(|member| is_set(member, rest)),
    }
}

/// Removes each value at `path` in which the path `condition` is set.
fn remove(value: &mut Value, path: &[&str], condition: &[&str]) {
    match (path, value) {
        ([name], Value::Object(map)) => {
            map.retain(|key, member| key != name || !is_set(member, condition))
        }
        (["*", rest @ ..], Value::Array(list)) => list
            .iter_mut()
            .for_each(|element| remove(element, rest, condition)),
        (["*", rest @ ..], Value::Object(map)) => map
            .values_mut()
            .for_each(|member| remove(member, rest, condition)),
        ([name, rest @ ..], parent) => {
            if let Some(member) = at_mut(parent, &[*name]) {
                remove(member, rest, condition);
            }
        }
        ([], _) => {}
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::resource_table::Registry;

    fn after_drop(resource_type: &ResourceType, object: &Value, precedent: Precedent<'_>) -> Value {
        let mut object = object.clone();
        drop_fields(resource_type, &mut object, precedent);
        object
    }

    #[test]
    fn disabled_fields_exist_in_the_schema_and_are_dropped() {
        let registry = Registry::builtin();
        for field in FIELDS {
            let (group, kind, prefix) = match field.scope {
                Scope::PodSpec => ("batch", "CronJob", "spec.jobTemplate.spec.template.spec."),
                Scope::Kind(group, kind) => (group, kind, ""),
            };
            let resource_type = registry
                .resource_types()
                .find(|resource_type| resource_type.group == group && resource_type.kind == kind)
                .unwrap();
            let pattern =
                format!("{prefix}{}", field.path).replace("attributes.*", "attributes.model");
            for path in expand(&pattern) {
                let wrap = |inner: Value, name: &&str| match *name {
                    "*" => json!([inner]),
                    name => json!({ name: inner }),
                };
                let object = path.iter().rev().fold(json!({}), wrap);
                let unknown = crate::decode::unknown_fields(resource_type, &object);
                assert!(unknown.is_empty(), "{path:?}");
                assert_eq!(
                    warnings(resource_type, &object, Precedent::None).len(),
                    1,
                    "{path:?}"
                );
                assert!(is_set(&object, &path), "{path:?}");
                assert!(
                    !is_set(&after_drop(resource_type, &object, Precedent::None), &path),
                    "{path:?}"
                );
            }
        }
    }

    /// Returns every path that a pattern with alternatives stands for.
    fn expand(pattern: &str) -> Vec<Vec<&str>> {
        let mut paths = vec![Vec::new()];
        for segment in pattern.split('.') {
            let mut longer = Vec::new();
            for name in segment.split('|') {
                longer.extend(paths.iter().map(|path| [&path[..], &[name]].concat()));
            }
            paths = longer;
        }
        paths
    }

    #[test]
    fn disabled_field_is_kept_if_the_stored_object_uses_it() {
        let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
        let pod = json!({
            "spec": {
                "schedulingGroup": { "podGroupName": "g" },
            },
        });
        assert_eq!(after_drop(&pods, &pod, Precedent::Object(&pod)), pod);
        assert!(warnings(&pods, &pod, Precedent::Object(&pod)).is_empty());
        assert!(
            after_drop(&pods, &pod, Precedent::Object(&json!({"spec": {}})))["spec"]["schedulingGroup"]
                .is_null()
        );
    }

    #[test]
    fn replica_set_of_a_deployment_keeps_its_template() {
        let replica_sets = Registry::builtin()
            .resource("apps", "v1", "replicasets")
            .unwrap();
        let spec = json!({
            "schedulingGroup": { "podGroupName": "g" },
        });
        for (api_version, is_by_controller, is_kept) in [
            ("apps/v1", true, true),
            ("apps/v1", false, false),
            ("example.com/v1", true, false),
        ] {
            let owner =
                json!({"apiVersion": api_version, "kind": "Deployment", "controller": true});
            let replica_set = json!({
                "metadata": { "ownerReferences": [owner] },
                "spec": { "template": { "spec": spec } },
            });
            let precedent = Precedent::of_new(&replica_set, is_by_controller);
            assert_eq!(
                after_drop(&replica_sets, &replica_set, precedent) == replica_set,
                is_kept,
                "{api_version}"
            );
        }
    }

    #[test]
    fn data_source_with_an_empty_namespace_is_kept() {
        let pvcs = Registry::builtin()
            .resource("", "v1", "persistentvolumeclaims")
            .unwrap();
        let pvc = json!({
            "spec": {
                "dataSourceRef": { "kind": "PersistentVolumeClaim", "name": "c", "namespace": "" },
            },
        });
        assert_eq!(after_drop(&pvcs, &pvc, Precedent::None), pvc);
    }
}
