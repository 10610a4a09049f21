//! The `NodeRestriction` admission plugin, which limits the objects that a node may write, and
//! `TaintNodesByCondition`, which taints new Nodes as not ready.

use std::collections::BTreeSet;

use kontiki_base::local_storage;
use kontiki_tree::{Text, Value, json};

use super::Request;
use super::denial::Denial;
use crate::authz::User;
use crate::csr;
use crate::json::{ensure_list, go_quote, list_at, map_at, remove_at, semantic_eq, str_at};
use crate::rbac::node_access::{self, NodeResource};
use crate::resource_type::ResourceType;
use crate::status::Status;

/// Label keys under `kubernetes.io` and `k8s.io` that a node may set on itself.
const KUBELET_LABELS: &[&str] = &[
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "node.kubernetes.io/instance-type",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
];
/// Label namespaces, including their subdomains, in which a node may set any label on itself.
const KUBELET_LABEL_NAMESPACES: &[&str] = &["kubelet.kubernetes.io", "node.kubernetes.io"];
/// The taint of a node that has not reported its readiness yet.
const NOT_READY_TAINT: &str = "node.kubernetes.io/not-ready";

/// The namespace of node Leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Volume sources that refer to no API object. A mirror pod may use only these and projected
/// volumes of the downward API.
const SELF_CONTAINED_VOLUMES: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "cephfs",
    "cinder",
    "downwardAPI",
    "emptyDir",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];
/// The PVC fields that a node may change during volume expansion.
const PVC_NODE_FIELDS: [[&str; 2]; 6] = [
    ["status", "capacity"],
    ["status", "conditions"],
    ["status", "allocatedResources"],
    ["status", "allocatedResourceStatuses"],
    ["metadata", "resourceVersion"],
    ["metadata", "managedFields"],
];

/// The outcome of one rule.
type CheckResult = Result<(), Denial>;

fn require(condition: bool, reason: impl FnOnce() -> String) -> CheckResult {
    if condition {
        Ok(())
    } else {
        Err(Denial::new(reason()))
    }
}

/// Applies `check` if the user is a node. A node identity without a node name may write nothing.
fn check_if_node(
    user: &User,
    resource_type: &ResourceType,
    name: &str,
    check: impl FnOnce(&str) -> CheckResult,
) -> Result<(), Status> {
    let outcome = match user.node_name() {
        Some(node) => check(node),
        None => require(
            user.name != "system:node:" || !user.in_group("system:nodes"),
            || {
                format!(
                    "could not determine node from user {}",
                    go_quote(&user.name)
                )
            },
        ),
    };
    outcome.map_err(|denial| Status::forbidden(resource_type, name, &denial.to_string()))
}

/// Restricts a node's creation of `obj`, or its update from `old`. These rules apply regardless of
/// what RBAC grants the node.
pub fn restrict_write(req: &Request<'_>, obj: &Value, old: Option<&Value>) -> Result<(), Status> {
    let name = str_at(obj, &["metadata", "name"]);
    check_if_node(req.user, req.resource_type, name, |node| {
        match (
            req.resource_type.group.as_str(),
            req.resource_type.plural.as_str(),
            req.subresource_name(),
            old,
        ) {
            ("", "nodes", ..) => check_node(node, obj, old),
            ("", "pods", "", None) => check_mirror_pod(node, obj),
            ("", "pods", "", Some(_)) => Err(Denial::new(format!(
                "unexpected operation \"UPDATE\", node \"{node}\" can only create and delete \
                 mirror pods"
            ))),
            ("", "pods", "status", Some(old)) => check_pod_status(node, obj, old),
            // An eviction is checked against its pod, by `restrict_delete`.
            ("", "pods", "eviction", _) => Ok(()),
            ("", "pods", subresource, _) => Err(Denial::new(format!(
                "unexpected pod subresource \"{subresource}\", only 'status' and 'eviction' are \
                 allowed"
            ))),
            ("", "persistentvolumeclaims", "status", Some(old)) => check_pvc_status(node, obj, old),
            ("", "persistentvolumes", ..) => check_local_volume(node, obj, old),
            _ => check_ownership(node, req.resource_type, req.namespace, obj),
        }
    })
}

/// Restricts a node's deletion of `object`, or its eviction if it is a pod.
pub fn restrict_delete(
    user: &User,
    resource_type: &ResourceType,
    object: &Value,
) -> Result<(), Status> {
    let name = str_at(object, &["metadata", "name"]);
    check_if_node(user, resource_type, name, |node| {
        check_ownership(
            node,
            resource_type,
            str_at(object, &["metadata", "namespace"]),
            object,
        )
    })
}

/// Checks that a node's new mirror pod is owned by its current Node object. `node_uid` is that
/// object's UID, or `None` if the Node does not exist.
pub fn restrict_mirror_owner(
    req: &Request<'_>,
    pod: &Value,
    node_uid: Option<&str>,
) -> Result<(), Status> {
    check_if_node(
        req.user,
        req.resource_type,
        str_at(pod, &["metadata", "name"]),
        |node| {
            let expected = node_uid.ok_or_else(|| {
                Denial::new(format!(
                    "node \"{node}\" must register before it creates mirror pods"
                ))
            })?;
            let actual = pod["metadata"]["ownerReferences"][0]["uid"]
                .as_str()
                .unwrap_or_default();
            require(actual == expected, || {
                format!("node {node} UID mismatch: expected {expected} got {actual}")
            })
        },
    )
}

/// Checks that a node requests kubelet certificates only in its own name. `common_name` is the CN
/// of the PKCS #10 request.
pub fn restrict_csr(req: &Request<'_>, csr: &Value, common_name: &str) -> Result<(), Status> {
    check_if_node(
        req.user,
        req.resource_type,
        str_at(csr, &["metadata", "name"]),
        |node| {
            let for_kubelet = [csr::KUBELET_CLIENT_SIGNER, csr::KUBELET_SERVING_SIGNER]
                .contains(&csr::signer_name(csr));
            require(!for_kubelet || common_name == req.user.name, || {
                format!("can only create a node CSR with CN=system:node:{node}")
            })
        },
    )
}

/// Checks that an object belongs to `node`, if its resource type has per-node objects.
fn check_ownership(
    node: &str,
    resource_type: &ResourceType,
    namespace: &str,
    object: &Value,
) -> CheckResult {
    let name = str_at(object, &["metadata", "name"]);
    let is_on_node = object["spec"]["nodeName"] == node;
    match (resource_type.group.as_str(), resource_type.plural.as_str()) {
        ("", "nodes") => check_node_name(node, object),
        ("", "pods") => require(is_on_node, || {
            format!("node \"{node}\" can only delete pods with spec.nodeName set to itself")
        }),
        ("", "persistentvolumeclaims") => Err(Denial::new("may only update PVC status")),
        ("coordination.k8s.io", "leases") => {
            require(namespace == LEASE_NAMESPACE, || {
                format!("can only access leases in the \"{LEASE_NAMESPACE}\" system namespace")
            })?;
            require(name == node, || {
                "can only access node lease with the same name as the requesting node".into()
            })
        }
        ("storage.k8s.io", "csinodes") => require(name == node, || {
            "can only access CSINode with the same name as the requesting node".into()
        }),
        (csr::GROUP, "podcertificaterequests") => require(is_on_node, || {
            format!(
                "PodCertificateRequest.Spec.NodeName={}, which is not the requesting node \"{node}\"",
                go_quote(str_at(object, &["spec", "nodeName"]))
            )
        }),
        ("resource.k8s.io", "resourceslices") => require(is_on_node, || {
            "can only access ResourceSlice with the same NodeName as the requesting node".into()
        }),
        _ => Ok(()),
    }
}

/// Checks a pod that a node creates. A node may read every object that its pods reference, so the
/// pod must be a mirror pod without references.
fn check_mirror_pod(node: &str, pod: &Value) -> CheckResult {
    require(node_access::is_mirror_pod(pod), || {
        format!(
            "pod does not have \"kubernetes.io/config.mirror\" annotation, node \"{node}\" can \
             only create mirror pods"
        )
    })?;
    require(pod["spec"]["nodeName"] == node, || {
        format!("node \"{node}\" can only create pods with spec.nodeName set to itself")
    })?;
    let must_have = |qualifier: &str| {
        format!(
            "node \"{node}\" can only create pods with {qualifier} owner reference set to itself"
        )
    };
    let owner = match list_at(pod, &["metadata", "ownerReferences"]) {
        [] => return Err(Denial::new(must_have("an"))),
        [owner] => owner,
        _ => return Err(Denial::new(must_have("a single"))),
    };
    require(
        owner["apiVersion"] == "v1" && owner["kind"] == "Node" && owner["name"] == node,
        || must_have("an"),
    )?;
    require(owner["controller"] == true, || must_have("a controller"))?;
    require(owner["blockOwnerDeletion"] != true, || {
        format!("node \"{node}\" must not set blockOwnerDeletion on an owner reference")
    })?;
    referenced_resource(pod).map_or(Ok(()), |resource| {
        Err(Denial::new(format!(
            "node \"{node}\" can not create pods that reference {resource}"
        )))
    })
}

/// Returns the first resource type that a pod references. An unknown volume source counts as a
/// reference.
fn referenced_resource(pod: &Value) -> Option<&'static str> {
    if let Some((kind, _)) = node_access::referenced_objects(pod).first() {
        return Some(kind.group_resource().1);
    }
    if !list_at(pod, &["spec", "resourceClaims"]).is_empty() {
        return Some(NodeResource::ResourceClaim.group_resource().1);
    }
    list_at(pod, &["spec", "volumes"])
        .iter()
        .find_map(|volume| {
            let mut sources = volume
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(name, source)| *name != "name" && !source.is_null());
            sources.find_map(|(name, source)| match name.as_str() {
                "projected" => list_at(source, &["sources"])
                    .iter()
                    .find_map(projected_resource),
                "csi" => Some("csidrivers (via CSI volumes)"),
                "glusterfs" => Some("endpoints (via glusterFS volumes)"),
                other => (!SELF_CONTAINED_VOLUMES.contains(&other))
                    .then_some("API objects (via volumes)"),
            })
        })
}

fn projected_resource(source: &Value) -> Option<&'static str> {
    source
        .as_object()
        .into_iter()
        .flatten()
        .find_map(|(name, _)| match name.as_str() {
            "downwardAPI" => None,
            "serviceAccountToken" => Some("serviceaccounts (via projected volumes)"),
            "clusterTrustBundle" => Some("clustertrustbundles"),
            "podCertificate" => Some("podcertificates"),
            _ => Some("API objects (via projected volumes)"),
        })
}

fn check_pod_status(node: &str, pod: &Value, old: &Value) -> CheckResult {
    let unchanged = |part: &str, field: &str| semantic_eq(&pod[part][field], &old[part][field]);
    require(old["spec"]["nodeName"] == node, || {
        format!(
            "node \"{node}\" can only update pod status for pods with spec.nodeName set to itself"
        )
    })?;
    require(unchanged("metadata", "labels"), || {
        format!("node \"{node}\" cannot update labels through pod status")
    })?;
    // These two fields would give the node read access to the ResourceClaims that they name.
    require(unchanged("status", "resourceClaimStatuses"), || {
        format!("node \"{node}\" cannot update resource claim statuses")
    })?;
    require(unchanged("status", "extendedResourceClaimStatus"), || {
        format!("node \"{node}\" cannot update extended resource claim status")
    })
}

/// Checks that a node changes only [`PVC_NODE_FIELDS`]. The status subresource also writes
/// metadata, and by adding an owner reference a node could have the PVC garbage-collected.
fn check_pvc_status(node: &str, pvc: &Value, old: &Value) -> CheckResult {
    let protected_fields = |pvc: &Value| {
        let mut stripped = pvc.clone();
        for field in &PVC_NODE_FIELDS {
            remove_at(&mut stripped, field);
        }
        stripped
    };
    require(
        semantic_eq(&protected_fields(pvc), &protected_fields(old)),
        || {
            format!(
                "node \"{node}\" is not allowed to update fields other than status.capacity, \
                 status.conditions and allocated resources"
            )
        },
    )
}

/// Checks that a node changes only the data finalizer of its own local PVs. This rule is specific
/// to Kontiki: the node agent provisions local volumes, and adds the finalizer to those that hold
/// data.
fn check_local_volume(node: &str, volume: &Value, old: Option<&Value>) -> CheckResult {
    let is_local = |old: &Value| {
        str_at(old, &["metadata", "labels", local_storage::NODE_LABEL])
            == local_storage::node_label_value(node)
    };
    require(
        old.is_some_and(|old| {
            is_local(old)
                && semantic_eq(
                    &without_data_finalizer(volume),
                    &without_data_finalizer(old),
                )
        }),
        || {
            format!(
                "node \"{node}\" can only change the {} finalizer of a volume on its own disk",
                local_storage::DATA_FINALIZER
            )
        },
    )
}

/// Returns a copy of a PV without the data finalizer and without the metadata that the server
/// changes on a write.
fn without_data_finalizer(volume: &Value) -> Value {
    let mut stripped = volume.clone();
    let finalizers: Vec<&Value> = list_at(volume, &["metadata", "finalizers"])
        .iter()
        .filter(|f| **f != local_storage::DATA_FINALIZER)
        .collect();
    stripped["metadata"]["finalizers"] = json!(finalizers);
    for field in ["resourceVersion", "managedFields", "generation"] {
        stripped["metadata"][field] = Value::Null;
    }
    stripped
}

fn check_node_name(node: &str, object: &Value) -> CheckResult {
    let name = str_at(object, &["metadata", "name"]);
    require(name == node, || {
        format!("node \"{node}\" is not allowed to modify node \"{name}\"")
    })
}

/// Checks a node's write of its Node object. A node must not attract pods that are meant for other
/// nodes by changing its labels or removing its taints.
fn check_node(node: &str, object: &Value, old: Option<&Value>) -> CheckResult {
    check_node_name(node, object)?;
    let before = old.unwrap_or(&Value::Null);
    let unchanged =
        |part: &str, field: &str| semantic_eq(&object[part][field], &before[part][field]);
    let not_allowed = |operation: &str| format!("node \"{node}\" is not allowed to {operation}");
    require(
        object["spec"]["configSource"].is_null() || unchanged("spec", "configSource"),
        || not_allowed("set a non-nil configSource"),
    )?;
    if old.is_some() {
        require(unchanged("spec", "taints"), || not_allowed("modify taints"))?;
        // With an owner that does not exist, the garbage collector would delete the node, which
        // could then register without its taints.
        require(unchanged("metadata", "ownerReferences"), || {
            not_allowed("modify ownerReferences")
        })?;
    }
    let keys = [object, before]
        .into_iter()
        .filter_map(|node_object| map_at(node_object, &["metadata", "labels"]))
        .flat_map(|labels| labels.keys());
    let is_modified =
        |key: &&str| object["metadata"]["labels"][*key] != before["metadata"]["labels"][*key];
    let forbidden: BTreeSet<&str> = keys
        .map(Text::as_str)
        .filter(is_modified)
        .filter(|key| is_reserved_label(key))
        .collect();
    require(forbidden.is_empty(), || {
        let action = if old.is_some() {
            "modify labels"
        } else {
            "set the following labels"
        };
        not_allowed(&format!(
            "{action}: {}",
            Vec::from_iter(forbidden.iter().copied()).join(", ")
        ))
    })
}

/// Returns whether a label key is under `kubernetes.io` or `k8s.io` and is not one that a node may
/// set.
pub fn is_reserved_label(key: &str) -> bool {
    let Some((prefix, _)) = key.split_once('/') else {
        return false;
    };
    let is_in_domain = |domain: &str| {
        prefix == domain
            || prefix
                .strip_suffix(domain)
                .is_some_and(|candidate| candidate.ends_with('.'))
    };
    (is_in_domain("kubernetes.io") || is_in_domain("k8s.io"))
        && !KUBELET_LABELS.contains(&key)
        && !KUBELET_LABEL_NAMESPACES.iter().any(|candidate| {
            prefix == *candidate
                || prefix
                    .strip_suffix(candidate)
                    .is_some_and(|subdomain| subdomain.ends_with('.'))
        })
}

/// Adds the not-ready taint to a new Node, so that no pods are scheduled to it until it is ready.
pub fn taint_not_ready(obj: &mut Value) {
    let has_taint = list_at(obj, &["spec", "taints"])
        .iter()
        .any(|taint| taint["key"] == NOT_READY_TAINT && taint["effect"] == "NoSchedule");
    if !has_taint {
        ensure_list(obj, &["spec", "taints"])
            .push(json!({"key": NOT_READY_TAINT, "effect": "NoSchedule"}));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::set_at;
    use crate::resource_table::Registry;

    fn user(name: &str) -> User {
        User {
            name: name.into(),
            groups: vec!["system:nodes".into()],
            ..User::default()
        }
    }

    /// Runs a rule for a request of node n1. `resource` may name a subresource after a slash.
    fn run_rule(
        group: &str,
        resource: &str,
        namespace: &str,
        rule: impl FnOnce(&Request<'_>) -> Result<(), Status>,
    ) -> Result<(), String> {
        let (plural, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let resource_type = Registry::builtin().resource(group, "v1", plural).unwrap();
        let request = Request {
            user: &user("system:node:n1"),
            resource_type: &resource_type,
            subresource: resource_type.subresource(subresource),
            namespace,
            name_suffix: "x",
        };
        rule(&request).map_err(|status| status.message.clone())
    }

    fn is_allowed(
        group: &str,
        resource: &str,
        namespace: &str,
        obj: &Value,
        old: Option<&Value>,
    ) -> bool {
        run_rule(group, resource, namespace, |request| {
            restrict_write(request, obj, old)
        })
        .is_ok()
    }

    #[track_caller]
    fn assert_refused(resource: &str, obj: &Value, old: Option<&Value>, reason: &str) {
        let message = run_rule("", resource, "ns", |request| {
            restrict_write(request, obj, old)
        })
        .unwrap_err();
        assert!(message.contains(reason), "{message}");
    }

    fn with_field(object: &Value, path: &str, value: Value) -> Value {
        let mut changed = object.clone();
        set_at(&mut changed, &Vec::from_iter(path.split('.')), value);
        changed
    }

    fn mirror_pod() -> Value {
        let owner = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "name": "n1",
            "uid": "u1",
            "controller": true,
        });
        let metadata = json!({
            "name": "p",
            "annotations": { "kubernetes.io/config.mirror": "x" },
            "ownerReferences": [owner],
        });
        json!({"metadata": metadata, "spec": {"nodeName": "n1"}})
    }

    #[test]
    fn node_labels_are_limited_to_those_of_a_kubelet() {
        let plain = json!({"metadata": {"name": "n1"}});
        for (label, allowed) in [
            ("kubernetes.io/hostname", true),
            ("topology.kubernetes.io/zone", true),
            ("a.node.kubernetes.io/x", true),
            ("kubelet.kubernetes.io/x", true),
            ("example.com/x", true),
            ("notkubernetes.io/x", true),
            ("plain", true),
            ("node-restriction.kubernetes.io/x", false),
            ("a.node-restriction.kubernetes.io/x", false),
            ("node-role.kubernetes.io/worker", false),
            ("kubernetes.io/other", false),
            ("a.k8s.io/x", false),
        ] {
            let labelled = with_field(&plain, "metadata.labels", json!({label: ""}));
            let create_add_remove = [
                (&labelled, None),
                (&labelled, Some(&plain)),
                (&plain, Some(&labelled)),
            ];
            for (new, old) in create_add_remove {
                assert_eq!(is_allowed("", "nodes", "", new, old), allowed, "{label}");
            }
            assert!(
                is_allowed("", "nodes/status", "", &labelled, Some(&labelled)),
                "an unchanged {label} is allowed"
            );
        }
    }

    #[test]
    fn node_cannot_change_its_taints_owners_or_config_source() {
        let plain = json!({"metadata": {"name": "n1"}});
        assert_refused(
            "nodes",
            &json!({"metadata": {"name": "n2"}}),
            None,
            "is not allowed to modify node \"n2\"",
        );
        for (path, value, at_creation, reason) in [
            (
                "spec.taints",
                json!([{"key": "k", "effect": "NoSchedule"}]),
                true,
                "modify taints",
            ),
            (
                "metadata.ownerReferences",
                json!([{"kind": "Pod", "name": "gone"}]),
                true,
                "modify ownerReferences",
            ),
            (
                "spec.configSource",
                json!({"configMap": {"name": "c"}}),
                false,
                "configSource",
            ),
        ] {
            let changed = with_field(&plain, path, value);
            assert_eq!(
                is_allowed("", "nodes", "", &changed, None),
                at_creation,
                "{path}"
            );
            assert_refused("nodes", &changed, Some(&plain), reason);
            assert_refused("nodes/status", &changed, Some(&plain), reason);
            assert!(
                is_allowed("", "nodes", "", &changed, Some(&changed)),
                "an unchanged {path} is allowed"
            );
            assert_eq!(
                is_allowed("", "nodes", "", &plain, Some(&changed)),
                !at_creation,
                "removing {path}"
            );
        }
    }

    #[test]
    fn mirror_pod_must_be_controlled_by_its_node() {
        let pod = mirror_pod();
        assert!(is_allowed("", "pods", "ns", &pod, None));
        assert_refused(
            "pods",
            &with_field(&pod, "metadata.annotations", Value::Null),
            None,
            "can only create mirror pods",
        );
        assert_refused(
            "pods",
            &with_field(&pod, "spec.nodeName", json!("n2")),
            None,
            "spec.nodeName set to itself",
        );
        let owner = &pod["metadata"]["ownerReferences"][0];
        for (owners, reason) in [
            (json!([]), "an owner reference"),
            (json!([owner, owner]), "a single owner reference"),
            (
                json!([with_field(owner, "kind", json!("ReplicaSet"))]),
                "an owner reference",
            ),
            (
                json!([with_field(owner, "apiVersion", json!("example.com/v1"))]),
                "an owner reference",
            ),
            (
                json!([with_field(owner, "name", json!("n2"))]),
                "an owner reference",
            ),
            (
                json!([with_field(owner, "controller", Value::Null)]),
                "a controller owner reference",
            ),
            (
                json!([with_field(owner, "blockOwnerDeletion", json!(true))]),
                "blockOwnerDeletion",
            ),
        ] {
            assert_refused(
                "pods",
                &with_field(&pod, "metadata.ownerReferences", owners),
                None,
                reason,
            );
        }
        let owned_by = |uid| {
            run_rule("", "pods", "ns", |request| {
                restrict_mirror_owner(request, &pod, uid)
            })
            .is_ok()
        };
        assert_eq!(
            [Some("u1"), Some("u2"), None].map(owned_by),
            [true, false, false]
        );
    }

    #[test]
    fn mirror_pod_must_not_reference_api_objects() {
        let pod = mirror_pod();
        let projected = |source: Value| {
            json!([{
                "name": "v",
                "projected": { "sources": [{ "downwardAPI": {} }, source] },
            }])
        };
        for (field, value, resource) in [
            ("serviceAccountName", json!("a"), "serviceaccounts"),
            ("imagePullSecrets", json!([{"name": "s"}]), "secrets"),
            (
                "resourceClaims",
                json!([{"name": "c", "resourceClaimTemplateName": "t"}]),
                "resourceclaims",
            ),
            (
                "volumes",
                json!([{"name": "v", "configMap": {"name": "c"}}]),
                "configmaps",
            ),
            (
                "volumes",
                json!([{"name": "v", "iscsi": {"secretRef": {"name": "s"}}}]),
                "secrets",
            ),
            (
                "volumes",
                json!([{"name": "v", "ephemeral": {}}]),
                "persistentvolumeclaims",
            ),
            (
                "volumes",
                json!([{"name": "v", "csi": {"driver": "d"}}]),
                "csidrivers",
            ),
            (
                "volumes",
                json!([{"name": "v", "glusterfs": {"endpoints": "e"}}]),
                "endpoints",
            ),
            (
                "volumes",
                json!([{"name": "v", "future": {}}]),
                "API objects",
            ),
            (
                "volumes",
                projected(json!({"serviceAccountToken": {}})),
                "serviceaccounts",
            ),
            (
                "volumes",
                projected(json!({"clusterTrustBundle": {}})),
                "clustertrustbundles",
            ),
            (
                "volumes",
                projected(json!({"podCertificate": {}})),
                "podcertificates",
            ),
        ] {
            assert_refused(
                "pods",
                &with_field(&pod, &format!("spec.{field}"), value),
                None,
                &format!("that reference {resource}"),
            );
        }
        for volumes in [
            json!([{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "emptyDir": {}}]),
            projected(json!({"downwardAPI": {}})),
        ] {
            assert!(is_allowed(
                "",
                "pods",
                "ns",
                &with_field(&pod, "spec.volumes", volumes),
                None
            ));
        }
    }

    #[test]
    fn node_updates_only_the_status_of_its_own_pods() {
        let pod = mirror_pod();
        assert!(is_allowed(
            "",
            "pods/status",
            "ns",
            &with_field(&pod, "status.phase", json!("Running")),
            Some(&pod)
        ));
        assert_refused(
            "pods/status",
            &pod,
            Some(&with_field(&pod, "spec.nodeName", json!("n2"))),
            "spec.nodeName set to itself",
        );
        for (path, value, reason) in [
            ("metadata.labels", json!({"a": "b"}), "labels"),
            (
                "status.resourceClaimStatuses",
                json!([{"name": "a", "resourceClaimName": "theirs"}]),
                "resource claim statuses",
            ),
            (
                "status.extendedResourceClaimStatus",
                json!({"resourceClaimName": "theirs"}),
                "extended resource claim status",
            ),
        ] {
            assert_refused(
                "pods/status",
                &with_field(&pod, path, value),
                Some(&pod),
                reason,
            );
        }
        assert_refused("pods", &pod, Some(&pod), "unexpected operation");
        for resource in ["pods/resize", "pods/ephemeralcontainers", "pods/binding"] {
            assert_refused(resource, &pod, Some(&pod), "unexpected pod subresource");
        }
    }

    #[test]
    fn pvc_status_update_changes_only_expansion_fields() {
        let pvc = json!({
            "metadata": { "name": "c", "finalizers": ["kubernetes.io/pvc-protection"] },
            "status": { "phase": "Bound" },
        });
        for field in [
            "capacity",
            "conditions",
            "allocatedResources",
            "allocatedResourceStatuses",
        ] {
            let expanded = with_field(&pvc, &format!("status.{field}"), json!({"storage": "2Gi"}));
            assert!(
                is_allowed(
                    "",
                    "persistentvolumeclaims/status",
                    "ns",
                    &expanded,
                    Some(&pvc)
                ),
                "{field}"
            );
        }
        for (path, value) in [
            ("metadata.labels", json!({"a": "b"})),
            ("metadata.annotations", json!({"a": "b"})),
            ("metadata.finalizers", Value::Null),
            ("metadata.ownerReferences", json!([{"name": "gone"}])),
            ("status.phase", json!("Lost")),
        ] {
            assert_refused(
                "persistentvolumeclaims/status",
                &with_field(&pvc, path, value),
                Some(&pvc),
                "not allowed to update fields",
            );
        }
        assert_refused(
            "persistentvolumeclaims",
            &pvc,
            Some(&pvc),
            "may only update PVC status",
        );
        assert_refused(
            "persistentvolumeclaims",
            &pvc,
            None,
            "may only update PVC status",
        );
    }

    #[test]
    fn node_writes_and_deletes_only_its_own_objects() {
        let object = |namespace: &str, node: &str| {
            json!({
                "metadata": { "namespace": namespace, "name": node },
                "spec": { "nodeName": node },
            })
        };
        let may_delete = |group, plural, object: &Value| {
            run_rule(group, plural, "", |r| {
                restrict_delete(r.user, r.resource_type, object)
            })
            .is_ok()
        };
        for (group, plural, namespace, node, allowed) in [
            ("coordination.k8s.io", "leases", LEASE_NAMESPACE, "n1", true),
            (
                "coordination.k8s.io",
                "leases",
                LEASE_NAMESPACE,
                "n2",
                false,
            ),
            ("coordination.k8s.io", "leases", "kube-system", "n1", false),
            ("storage.k8s.io", "csinodes", "", "n1", true),
            ("storage.k8s.io", "csinodes", "", "n2", false),
            ("resource.k8s.io", "resourceslices", "", "n1", true),
            ("resource.k8s.io", "resourceslices", "", "n2", false),
            ("", "nodes", "", "n2", false),
            ("", "persistentvolumeclaims", "ns", "n1", false),
            ("", "configmaps", "ns", "n2", true),
        ] {
            let object = object(namespace, node);
            assert_eq!(
                is_allowed(group, plural, namespace, &object, None),
                allowed,
                "create {plural} {namespace}/{node}"
            );
            assert_eq!(
                may_delete(group, plural, &object),
                allowed,
                "delete {plural} {namespace}/{node}"
            );
        }
        assert_eq!(
            ["n1", "n2", ""].map(|node| may_delete("", "pods", &object("ns", node))),
            [true, false, false]
        );
    }

    #[test]
    fn kubelet_csr_must_name_the_requesting_node() {
        for (signer, common_name, allowed) in [
            (csr::KUBELET_CLIENT_SIGNER, "system:node:n1", true),
            (csr::KUBELET_CLIENT_SIGNER, "system:node:n2", false),
            (csr::KUBELET_SERVING_SIGNER, "system:node:n2", false),
            (csr::API_CLIENT_SIGNER, "system:node:n2", true),
        ] {
            let csr = json!({"spec": {"signerName": signer}});
            let checked = run_rule(csr::GROUP, csr::CSR_RESOURCE, "", |request| {
                restrict_csr(request, &csr, common_name)
            });
            assert_eq!(checked.is_ok(), allowed, "{signer} {common_name}");
        }
    }

    #[test]
    fn node_identity_without_a_name_is_refused_and_other_users_are_not_restricted() {
        let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
        assert!(restrict_delete(&user("system:node:"), &resource_type, &mirror_pod()).is_err());
        assert!(restrict_delete(&user("alice"), &resource_type, &mirror_pod()).is_ok());
    }

    #[test]
    fn node_changes_only_the_data_finalizer_of_its_local_pvs() {
        let volume = |node_name: &str, finalizers: Value, size: &str| {
            let metadata = json!({
                "name": "v",
                "labels": { local_storage::NODE_LABEL: node_name },
                "finalizers": finalizers,
                "resourceVersion": size,
            });
            json!({"metadata": metadata, "spec": {"s": size}})
        };
        let plain = volume("n1", json!(["a"]), "1");
        let may_update =
            |new: &Value, old: &Value| is_allowed("", "persistentvolumes", "", new, Some(old));
        let with_finalizer = volume("n1", json!(["a", local_storage::DATA_FINALIZER]), "1");
        assert!(may_update(&with_finalizer, &plain) && may_update(&plain, &with_finalizer));
        assert!(
            !may_update(&volume("n1", json!([]), "1"), &with_finalizer),
            "removing another finalizer is forbidden"
        );
        assert!(!may_update(
            &volume("n1", json!(["a", local_storage::DATA_FINALIZER]), "2"),
            &plain
        ));
        assert!(!may_update(
            &volume("n2", json!(["a", local_storage::DATA_FINALIZER]), "1"),
            &volume("n2", json!(["a"]), "1")
        ));
        assert!(!is_allowed("", "persistentvolumes", "", &plain, None));
    }

    #[test]
    fn new_node_gets_the_not_ready_taint_once() {
        let mut node = json!({"metadata": {"name": "n"}});
        taint_not_ready(&mut node);
        taint_not_ready(&mut node);
        assert_eq!(
            node["spec"]["taints"],
            json!([{"key": NOT_READY_TAINT, "effect": "NoSchedule"}])
        );
    }
}
