//! What nodes may write (admission plugin `NodeRestriction`), and the taint of a fresh node (`TaintNodesByCondition`).

use std::collections::BTreeSet;

use kontiki_base::disk;
use serde_json::{Value, json};

use super::Request;
use crate::rbac::User;
use crate::roles::nodes::{self, Needed};
use crate::row::Row;
use crate::signing;
use crate::status::Status;
use crate::val::{go_quote, list_at, map_at, same, str_at, take, vec_mut};

/// Label keys under `kubernetes.io` and `k8s.io` that a node may set on itself.
const OWN_LABELS: &[&str] = &[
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
/// Prefixes of which every label is a node's own.
const OWN_PREFIXES: &[&str] = &["kubelet.kubernetes.io", "node.kubernetes.io"];
/// The taint of a node that has not reported yet.
const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// The namespace of node Leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Volume sources that refer to no API object. A mirror pod may use only these and projected volumes of the downward API.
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
/// The fields of a PVC that a node may change, as it expands the volume.
const PVC_NODE_FIELDS: [[&str; 2]; 6] = [
    ["status", "capacity"],
    ["status", "conditions"],
    ["status", "allocatedResources"],
    ["status", "allocatedResourceStatuses"],
    ["metadata", "resourceVersion"],
    ["metadata", "managedFields"],
];

/// The outcome of one rule. The error is the reason for a 403.
type Check = Result<(), String>;

fn require(holds: bool, reason: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(reason()) }
}

/// Applies `check` if the user is a node. A node identity without a node name may write nothing.
fn if_node(user: &User, row: &Row, name: &str, check: impl FnOnce(&str) -> Check) -> Result<(), Status> {
    let outcome = match user.node() {
        Some(node) => check(node),
        None => require(user.name != "system:node:" || !user.in_group("system:nodes"), || {
            format!("could not determine node from user {}", go_quote(&user.name))
        }),
    };
    outcome.map_err(|reason| Status::forbidden(row, name, &reason))
}

/// Restricts a node's creation of `obj`, or its update from `old`. The rules hold whatever RBAC grants the node.
pub fn restrict(req: &Request<'_>, obj: &Value, old: Option<&Value>) -> Result<(), Status> {
    let name = str_at(obj, &["metadata", "name"]);
    if_node(req.user, req.row, name, |node| match (req.row.group.as_str(), req.row.plural.as_str(), req.sub_name(), old) {
        ("", "nodes", ..) => check_node(node, obj, old),
        ("", "pods", "", None) => check_mirror_pod(node, obj),
        ("", "pods", "", Some(_)) => {
            Err(format!("unexpected operation \"UPDATE\", node \"{node}\" can only create and delete mirror pods"))
        }
        ("", "pods", "status", Some(old)) => check_pod_status(node, obj, old),
        // An eviction is checked against its pod, by `restrict_delete`.
        ("", "pods", "eviction", _) => Ok(()),
        ("", "pods", sub, _) => Err(format!("unexpected pod subresource \"{sub}\", only 'status' and 'eviction' are allowed")),
        ("", "persistentvolumeclaims", "status", Some(old)) => check_pvc_status(node, obj, old),
        ("", "persistentvolumes", ..) => check_local_volume(node, obj, old),
        _ => check_ownership(node, req.row, req.namespace, obj),
    })
}

/// Restricts a node's deletion of `object`, or its eviction if it is a pod.
pub fn restrict_delete(user: &User, row: &Row, object: &Value) -> Result<(), Status> {
    let name = str_at(object, &["metadata", "name"]);
    if_node(user, row, name, |node| check_ownership(node, row, str_at(object, &["metadata", "namespace"]), object))
}

/// Checks that a node's new mirror pod is owned by its current Node object. `node_uid`: that object's UID, `None` if there is none.
pub fn restrict_mirror_owner(req: &Request<'_>, pod: &Value, node_uid: Option<&str>) -> Result<(), Status> {
    if_node(req.user, req.row, str_at(pod, &["metadata", "name"]), |node| {
        let expected = node_uid.ok_or_else(|| format!("node \"{node}\" must register before it creates mirror pods"))?;
        let given = pod["metadata"]["ownerReferences"][0]["uid"].as_str().unwrap_or_default();
        require(given == expected, || format!("node {node} UID mismatch: expected {expected} got {given}"))
    })
}

/// Checks that a node requests kubelet certificates only in its own name. `common_name`: that of the PKCS #10 request.
pub fn restrict_csr(req: &Request<'_>, csr: &Value, common_name: &str) -> Result<(), Status> {
    if_node(req.user, req.row, str_at(csr, &["metadata", "name"]), |node| {
        let for_kubelet = [signing::NODE_CLIENT, signing::NODE_SERVING].contains(&signing::signer(csr));
        require(!for_kubelet || common_name == req.user.name, || format!("can only create a node CSR with CN=system:node:{node}"))
    })
}

/// For the resources whose objects belong to one node: whether this one belongs to `node`.
fn check_ownership(node: &str, row: &Row, namespace: &str, object: &Value) -> Check {
    let name = str_at(object, &["metadata", "name"]);
    let is_bound_here = object["spec"]["nodeName"] == node;
    match (row.group.as_str(), row.plural.as_str()) {
        ("", "nodes") => check_node_name(node, object),
        ("", "pods") => require(is_bound_here, || format!("node \"{node}\" can only delete pods with spec.nodeName set to itself")),
        ("", "persistentvolumeclaims") => Err("may only update PVC status".into()),
        ("coordination.k8s.io", "leases") => {
            require(namespace == LEASE_NAMESPACE, || format!("can only access leases in the \"{LEASE_NAMESPACE}\" system namespace"))?;
            require(name == node, || "can only access node lease with the same name as the requesting node".into())
        }
        ("storage.k8s.io", "csinodes") => {
            require(name == node, || "can only access CSINode with the same name as the requesting node".into())
        }
        ("resource.k8s.io", "resourceslices") => {
            require(is_bound_here, || "can only access ResourceSlice with the same NodeName as the requesting node".into())
        }
        _ => Ok(()),
    }
}

/// A node may read whatever its pods refer to, so a pod that it creates must refer to nothing.
fn check_mirror_pod(node: &str, pod: &Value) -> Check {
    require(nodes::is_mirror_pod(pod), || {
        format!("pod does not have \"kubernetes.io/config.mirror\" annotation, node \"{node}\" can only create mirror pods")
    })?;
    require(pod["spec"]["nodeName"] == node, || format!("node \"{node}\" can only create pods with spec.nodeName set to itself"))?;
    let must_have = |what: &str| format!("node \"{node}\" can only create pods with {what} owner reference set to itself");
    let owner = match list_at(pod, &["metadata", "ownerReferences"]) {
        [] => return Err(must_have("an")),
        [owner] => owner,
        _ => return Err(must_have("a single")),
    };
    require(owner["apiVersion"] == "v1" && owner["kind"] == "Node" && owner["name"] == node, || must_have("an"))?;
    require(owner["controller"] == true, || must_have("a controller"))?;
    require(owner["blockOwnerDeletion"] != true, || format!("node \"{node}\" must not set blockOwnerDeletion on an owner reference"))?;
    referenced_resource(pod).map_or(Ok(()), |resource| Err(format!("node \"{node}\" can not create pods that reference {resource}")))
}

/// The first kind of API object that a pod refers to. A volume source that is not known counts as a reference.
fn referenced_resource(pod: &Value) -> Option<&'static str> {
    if let Some((kind, _)) = nodes::named_by(pod).first() {
        return Some(kind.resource().1);
    }
    if !list_at(pod, &["spec", "resourceClaims"]).is_empty() {
        return Some(Needed::Devices.resource().1);
    }
    list_at(pod, &["spec", "volumes"]).iter().find_map(|volume| {
        let mut sources = volume.as_object().into_iter().flatten().filter(|(name, source)| *name != "name" && !source.is_null());
        sources.find_map(|(name, source)| match name.as_str() {
            "projected" => list_at(source, &["sources"]).iter().find_map(projected_resource),
            "csi" => Some("csidrivers (via CSI volumes)"),
            "glusterfs" => Some("endpoints (via glusterFS volumes)"),
            other => (!SELF_CONTAINED_VOLUMES.contains(&other)).then_some("API objects (via volumes)"),
        })
    })
}

fn projected_resource(source: &Value) -> Option<&'static str> {
    source.as_object().into_iter().flatten().find_map(|(name, _)| match name.as_str() {
        "downwardAPI" => None,
        "serviceAccountToken" => Some("serviceaccounts (via projected volumes)"),
        "clusterTrustBundle" => Some("clustertrustbundles"),
        "podCertificate" => Some("podcertificates"),
        _ => Some("API objects (via projected volumes)"),
    })
}

fn check_pod_status(node: &str, pod: &Value, old: &Value) -> Check {
    let unchanged = |part: &str, field: &str| same(&pod[part][field], &old[part][field]);
    require(old["spec"]["nodeName"] == node, || {
        format!("node \"{node}\" can only update pod status for pods with spec.nodeName set to itself")
    })?;
    require(unchanged("metadata", "labels"), || format!("node \"{node}\" cannot update labels through pod status"))?;
    // The node may read the ResourceClaims that these two name.
    require(unchanged("status", "resourceClaimStatuses"), || format!("node \"{node}\" cannot update resource claim statuses"))?;
    require(unchanged("status", "extendedResourceClaimStatus"), || format!("node \"{node}\" cannot update extended resource claim status"))
}

/// The status subresource also writes metadata, and with an owner reference a node could have the PVC garbage-collected.
fn check_pvc_status(node: &str, pvc: &Value, old: &Value) -> Check {
    let protected = |pvc: &Value| {
        let mut rest = pvc.clone();
        for field in &PVC_NODE_FIELDS {
            take(&mut rest, field);
        }
        rest
    };
    require(same(&protected(pvc), &protected(old)), || {
        format!("node \"{node}\" is not allowed to update fields other than status.capacity, status.conditions and allocated resources")
    })
}

/// Not a rule of Kubernetes: the agent provisions local volumes, and marks those that hold data with a finalizer.
fn check_local_volume(node: &str, volume: &Value, old: Option<&Value>) -> Check {
    let is_local = |old: &Value| str_at(old, &["metadata", "labels", disk::NODE]) == disk::label(node);
    require(old.is_some_and(|old| is_local(old) && same(&without_data(volume), &without_data(old))), || {
        format!("node \"{node}\" can only change the {} finalizer of a volume on its own disk", disk::DATA)
    })
}

/// A volume without what its node may change: the finalizer that says that there is data.
fn without_data(volume: &Value) -> Value {
    let mut rest = volume.clone();
    let finalizers: Vec<&Value> = list_at(volume, &["metadata", "finalizers"]).iter().filter(|f| **f != disk::DATA).collect();
    rest["metadata"]["finalizers"] = json!(finalizers);
    for own in ["resourceVersion", "managedFields", "generation"] {
        rest["metadata"][own] = Value::Null;
    }
    rest
}

fn check_node_name(node: &str, object: &Value) -> Check {
    let name = str_at(object, &["metadata", "name"]);
    require(name == node, || format!("node \"{node}\" is not allowed to modify node \"{name}\""))
}

/// A node must not attract pods that are meant for other nodes, by its labels or by shedding taints.
fn check_node(node: &str, object: &Value, old: Option<&Value>) -> Check {
    check_node_name(node, object)?;
    let before = old.unwrap_or(&Value::Null);
    let unchanged = |part: &str, field: &str| same(&object[part][field], &before[part][field]);
    let not_allowed = |what: &str| format!("node \"{node}\" is not allowed to {what}");
    require(object["spec"]["configSource"].is_null() || unchanged("spec", "configSource"), || not_allowed("set a non-nil configSource"))?;
    if old.is_some() {
        require(unchanged("spec", "taints"), || not_allowed("modify taints"))?;
        // With an owner that does not exist, the garbage collector would delete the node, which could then register without its taints.
        require(unchanged("metadata", "ownerReferences"), || not_allowed("modify ownerReferences"))?;
    }
    let keys = [object, before].into_iter().filter_map(|one| map_at(one, &["metadata", "labels"])).flat_map(|labels| labels.keys());
    let is_modified = |key: &&str| object["metadata"]["labels"][*key] != before["metadata"]["labels"][*key];
    let forbidden: BTreeSet<&str> = keys.map(String::as_str).filter(is_modified).filter(|key| is_reserved(key)).collect();
    require(forbidden.is_empty(), || {
        let action = if old.is_some() { "modify labels" } else { "set the following labels" };
        not_allowed(&format!("{action}: {}", Vec::from_iter(forbidden.iter().copied()).join(", ")))
    })
}

fn is_reserved(key: &str) -> bool {
    let Some((prefix, _)) = key.split_once('/') else { return false };
    let under = |domain: &str| prefix == domain || prefix.strip_suffix(domain).is_some_and(|p| p.ends_with('.'));
    (under("kubernetes.io") || under("k8s.io"))
        && !OWN_LABELS.contains(&key)
        && !OWN_PREFIXES.iter().any(|p| prefix == *p || prefix.strip_suffix(p).is_some_and(|x| x.ends_with('.')))
}

/// A node that has just been created gets no pods until it is known to be ready.
pub fn taint_not_ready(obj: &mut Value) {
    let there = list_at(obj, &["spec", "taints"]).iter().any(|t| t["key"] == NOT_READY && t["effect"] == "NoSchedule");
    if !there {
        vec_mut(obj, &["spec", "taints"]).push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Registry;
    use crate::val::put;

    fn user(name: &str) -> User {
        User { name: name.into(), groups: vec!["system:nodes".into()], ..User::default() }
    }

    /// Runs a rule for a request of node n1. `resource` may name a subresource after a slash.
    fn outcome(group: &str, resource: &str, namespace: &str, rule: impl FnOnce(&Request<'_>) -> Result<(), Status>) -> Check {
        let (plural, sub) = resource.split_once('/').unwrap_or((resource, ""));
        let row = Registry::builtin().resource(group, "v1", plural).unwrap();
        let request = Request { user: &user("system:node:n1"), row: &row, sub: row.subresource(sub), namespace, suffix: "x" };
        rule(&request).map_err(|status| status.message.clone())
    }

    fn check(group: &str, resource: &str, namespace: &str, obj: &Value, old: Option<&Value>) -> bool {
        outcome(group, resource, namespace, |request| restrict(request, obj, old)).is_ok()
    }

    #[track_caller]
    fn assert_refused(resource: &str, obj: &Value, old: Option<&Value>, reason: &str) {
        let message = outcome("", resource, "ns", |request| restrict(request, obj, old)).unwrap_err();
        assert!(message.contains(reason), "{message}");
    }

    fn with(object: &Value, path: &str, value: Value) -> Value {
        let mut changed = object.clone();
        put(&mut changed, &Vec::from_iter(path.split('.')), value);
        changed
    }

    fn mirror_pod() -> Value {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u1", "controller": true});
        let metadata = json!({"name": "p", "annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]});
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
            let labelled = with(&plain, "metadata.labels", json!({label: ""}));
            let create_add_remove = [(&labelled, None), (&labelled, Some(&plain)), (&plain, Some(&labelled))];
            for (new, old) in create_add_remove {
                assert_eq!(check("", "nodes", "", new, old), allowed, "{label}");
            }
            assert!(check("", "nodes/status", "", &labelled, Some(&labelled)), "{label} may stay");
        }
    }

    #[test]
    fn node_cannot_change_its_taints_owners_or_config_source() {
        let plain = json!({"metadata": {"name": "n1"}});
        assert_refused("nodes", &json!({"metadata": {"name": "n2"}}), None, "is not allowed to modify node \"n2\"");
        for (path, value, at_creation, reason) in [
            ("spec.taints", json!([{"key": "k", "effect": "NoSchedule"}]), true, "modify taints"),
            ("metadata.ownerReferences", json!([{"kind": "Pod", "name": "gone"}]), true, "modify ownerReferences"),
            ("spec.configSource", json!({"configMap": {"name": "c"}}), false, "configSource"),
        ] {
            let changed = with(&plain, path, value);
            assert_eq!(check("", "nodes", "", &changed, None), at_creation, "{path}");
            assert_refused("nodes", &changed, Some(&plain), reason);
            assert_refused("nodes/status", &changed, Some(&plain), reason);
            assert!(check("", "nodes", "", &changed, Some(&changed)), "{path} may stay");
            assert_eq!(check("", "nodes", "", &plain, Some(&changed)), !at_creation, "removing {path}");
        }
    }

    #[test]
    fn mirror_pod_must_be_controlled_by_its_node() {
        let pod = mirror_pod();
        assert!(check("", "pods", "ns", &pod, None));
        assert_refused("pods", &with(&pod, "metadata.annotations", Value::Null), None, "can only create mirror pods");
        assert_refused("pods", &with(&pod, "spec.nodeName", json!("n2")), None, "spec.nodeName set to itself");
        let owner = &pod["metadata"]["ownerReferences"][0];
        for (owners, reason) in [
            (json!([]), "an owner reference"),
            (json!([owner, owner]), "a single owner reference"),
            (json!([with(owner, "kind", json!("ReplicaSet"))]), "an owner reference"),
            (json!([with(owner, "apiVersion", json!("example.com/v1"))]), "an owner reference"),
            (json!([with(owner, "name", json!("n2"))]), "an owner reference"),
            (json!([with(owner, "controller", Value::Null)]), "a controller owner reference"),
            (json!([with(owner, "blockOwnerDeletion", json!(true))]), "blockOwnerDeletion"),
        ] {
            assert_refused("pods", &with(&pod, "metadata.ownerReferences", owners), None, reason);
        }
        let owned_by = |uid| outcome("", "pods", "ns", |request| restrict_mirror_owner(request, &pod, uid)).is_ok();
        assert_eq!([Some("u1"), Some("u2"), None].map(owned_by), [true, false, false]);
    }

    #[test]
    fn mirror_pod_must_not_reference_api_objects() {
        let pod = mirror_pod();
        let projected = |source: Value| json!([{"name": "v", "projected": {"sources": [{"downwardAPI": {}}, source]}}]);
        for (field, value, resource) in [
            ("serviceAccountName", json!("a"), "serviceaccounts"),
            ("imagePullSecrets", json!([{"name": "s"}]), "secrets"),
            ("resourceClaims", json!([{"name": "c", "resourceClaimTemplateName": "t"}]), "resourceclaims"),
            ("volumes", json!([{"name": "v", "configMap": {"name": "c"}}]), "configmaps"),
            ("volumes", json!([{"name": "v", "iscsi": {"secretRef": {"name": "s"}}}]), "secrets"),
            ("volumes", json!([{"name": "v", "ephemeral": {}}]), "persistentvolumeclaims"),
            ("volumes", json!([{"name": "v", "csi": {"driver": "d"}}]), "csidrivers"),
            ("volumes", json!([{"name": "v", "glusterfs": {"endpoints": "e"}}]), "endpoints"),
            ("volumes", json!([{"name": "v", "future": {}}]), "API objects"),
            ("volumes", projected(json!({"serviceAccountToken": {}})), "serviceaccounts"),
            ("volumes", projected(json!({"clusterTrustBundle": {}})), "clustertrustbundles"),
            ("volumes", projected(json!({"podCertificate": {}})), "podcertificates"),
        ] {
            assert_refused("pods", &with(&pod, &format!("spec.{field}"), value), None, &format!("that reference {resource}"));
        }
        for volumes in
            [json!([{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "emptyDir": {}}]), projected(json!({"downwardAPI": {}}))]
        {
            assert!(check("", "pods", "ns", &with(&pod, "spec.volumes", volumes), None));
        }
    }

    #[test]
    fn node_updates_only_the_status_of_its_own_pods() {
        let pod = mirror_pod();
        assert!(check("", "pods/status", "ns", &with(&pod, "status.phase", json!("Running")), Some(&pod)));
        assert_refused("pods/status", &pod, Some(&with(&pod, "spec.nodeName", json!("n2"))), "spec.nodeName set to itself");
        for (path, value, reason) in [
            ("metadata.labels", json!({"a": "b"}), "labels"),
            ("status.resourceClaimStatuses", json!([{"name": "a", "resourceClaimName": "theirs"}]), "resource claim statuses"),
            ("status.extendedResourceClaimStatus", json!({"resourceClaimName": "theirs"}), "extended resource claim status"),
        ] {
            assert_refused("pods/status", &with(&pod, path, value), Some(&pod), reason);
        }
        assert_refused("pods", &pod, Some(&pod), "unexpected operation");
        for resource in ["pods/resize", "pods/ephemeralcontainers", "pods/binding"] {
            assert_refused(resource, &pod, Some(&pod), "unexpected pod subresource");
        }
    }

    #[test]
    fn pvc_status_update_changes_only_expansion_fields() {
        let pvc = json!({"metadata": {"name": "c", "finalizers": ["kubernetes.io/pvc-protection"]}, "status": {"phase": "Bound"}});
        for field in ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"] {
            let expanded = with(&pvc, &format!("status.{field}"), json!({"storage": "2Gi"}));
            assert!(check("", "persistentvolumeclaims/status", "ns", &expanded, Some(&pvc)), "{field}");
        }
        for (path, value) in [
            ("metadata.labels", json!({"a": "b"})),
            ("metadata.annotations", json!({"a": "b"})),
            ("metadata.finalizers", Value::Null),
            ("metadata.ownerReferences", json!([{"name": "gone"}])),
            ("status.phase", json!("Lost")),
        ] {
            assert_refused("persistentvolumeclaims/status", &with(&pvc, path, value), Some(&pvc), "not allowed to update fields");
        }
        assert_refused("persistentvolumeclaims", &pvc, Some(&pvc), "may only update PVC status");
        assert_refused("persistentvolumeclaims", &pvc, None, "may only update PVC status");
    }

    #[test]
    fn node_writes_and_deletes_only_its_own_objects() {
        let object = |namespace: &str, node: &str| json!({"metadata": {"namespace": namespace, "name": node}, "spec": {"nodeName": node}});
        let may_delete = |group, plural, object: &Value| outcome(group, plural, "", |r| restrict_delete(r.user, r.row, object)).is_ok();
        for (group, plural, namespace, node, allowed) in [
            ("coordination.k8s.io", "leases", LEASE_NAMESPACE, "n1", true),
            ("coordination.k8s.io", "leases", LEASE_NAMESPACE, "n2", false),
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
            assert_eq!(check(group, plural, namespace, &object, None), allowed, "create {plural} {namespace}/{node}");
            assert_eq!(may_delete(group, plural, &object), allowed, "delete {plural} {namespace}/{node}");
        }
        assert_eq!(["n1", "n2", ""].map(|node| may_delete("", "pods", &object("ns", node))), [true, false, false]);
    }

    #[test]
    fn kubelet_csr_must_name_the_requesting_node() {
        for (signer, common_name, allowed) in [
            (signing::NODE_CLIENT, "system:node:n1", true),
            (signing::NODE_CLIENT, "system:node:n2", false),
            (signing::NODE_SERVING, "system:node:n2", false),
            (signing::CLIENT, "system:node:n2", true),
        ] {
            let csr = json!({"spec": {"signerName": signer}});
            let checked = outcome(signing::GROUP, signing::REQUESTS, "", |request| restrict_csr(request, &csr, common_name));
            assert_eq!(checked.is_ok(), allowed, "{signer} {common_name}");
        }
    }

    #[test]
    fn node_identity_without_a_name_is_refused_and_other_users_are_not_restricted() {
        let row = Registry::builtin().resource("", "v1", "pods").unwrap();
        assert!(restrict_delete(&user("system:node:"), &row, &mirror_pod()).is_err());
        assert!(restrict_delete(&user("alice"), &row, &mirror_pod()).is_ok());
    }

    #[test]
    fn a_node_says_of_a_volume_only_that_it_has_data() {
        let volume = |on: &str, finalizers: Value, size: &str| {
            let metadata = json!({"name": "v", "labels": {disk::NODE: on}, "finalizers": finalizers, "resourceVersion": size});
            json!({"metadata": metadata, "spec": {"s": size}})
        };
        let plain = volume("n1", json!(["a"]), "1");
        let may = |new: &Value, old: &Value| check("", "persistentvolumes", "", new, Some(old));
        let with = volume("n1", json!(["a", disk::DATA]), "1");
        assert!(may(&with, &plain) && may(&plain, &with));
        assert!(!may(&volume("n1", json!([]), "1"), &with), "a finalizer of others");
        assert!(!may(&volume("n1", json!(["a", disk::DATA]), "2"), &plain));
        assert!(!may(&volume("n2", json!(["a", disk::DATA]), "1"), &volume("n2", json!(["a"]), "1")));
        assert!(!check("", "persistentvolumes", "", &plain, None));
    }

    #[test]
    fn a_fresh_node_is_tainted_once() {
        let mut node = json!({"metadata": {"name": "n"}});
        taint_not_ready(&mut node);
        taint_not_ready(&mut node);
        assert_eq!(node["spec"]["taints"], json!([{"key": NOT_READY, "effect": "NoSchedule"}]));
    }
}
