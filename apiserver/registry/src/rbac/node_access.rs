//! The rules of the Node authorizer: the objects that a node may read because one of its pods needs
//! them.
//!
//! Access follows the references from a pod to the objects in its spec, from a PVC to its PV, and
//! from the PV to the Secrets that are needed to mount it.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use crate::authz::Target;
use crate::json::{list_at, str_at};
use crate::validation::pod::MIRROR_POD_ANNOTATION;

/// A resource type of which a node may access only the objects that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeResource {
    Secret,
    ConfigMap,
    ServiceAccount,
    Pvc,
    Pv,
    VolumeAttachment,
    ResourceClaim,
    ResourceSlice,
    PodCertificateRequest,
    Pod,
}

const RESOURCES: [(NodeResource, &str, &str); 10] = [
    (NodeResource::Pod, "", "pods"),
    (NodeResource::Secret, "", "secrets"),
    (NodeResource::ConfigMap, "", "configmaps"),
    (NodeResource::ServiceAccount, "", "serviceaccounts"),
    (NodeResource::Pvc, "", "persistentvolumeclaims"),
    (NodeResource::Pv, "", "persistentvolumes"),
    (
        NodeResource::VolumeAttachment,
        "storage.k8s.io",
        "volumeattachments",
    ),
    (
        NodeResource::ResourceClaim,
        "resource.k8s.io",
        "resourceclaims",
    ),
    (
        NodeResource::ResourceSlice,
        "resource.k8s.io",
        "resourceslices",
    ),
    (
        NodeResource::PodCertificateRequest,
        "certificates.k8s.io",
        "podcertificaterequests",
    ),
];

impl NodeResource {
    /// Returns the resource type, namespace and name of a request, if a node may use this verb on
    /// an object that it needs.
    pub fn from_request<'a>(verb: &str, target: Target<'a>) -> Option<(Self, &'a str, &'a str)> {
        let Target::Resource {
            group,
            resource,
            subresource,
            namespace,
            name,
        } = target
        else {
            return None;
        };
        let (kind, ..) = RESOURCES
            .into_iter()
            .find(|(_, g, plural)| *g == group && *plural == resource)?;
        let is_permitted = matches!(
            (kind, subresource, verb),
            (_, "", "get" | "list" | "watch")
                | (Self::Pvc, "status", "update" | "patch")
                | (Self::ResourceSlice, "", "update" | "patch" | "delete")
        );
        is_permitted.then_some((kind, namespace, name))
    }

    /// Returns the API group and the plural resource name.
    pub fn group_resource(self) -> (&'static str, &'static str) {
        RESOURCES
            .into_iter()
            .find(|(kind, ..)| *kind == self)
            .map_or(("", ""), |(_, group, plural)| (group, plural))
    }
}

/// The field paths in a pod spec that reference objects. `*` matches every element of a list or
/// every value of an object.
const SPEC_REFERENCES: &[(NodeResource, &str)] = &[
    (NodeResource::ServiceAccount, "serviceAccountName"),
    (NodeResource::Secret, "imagePullSecrets.*.name"),
    (NodeResource::Secret, "volumes.*.*.secretName"),
    (NodeResource::Secret, "volumes.*.*.secretRef.name"),
    (
        NodeResource::Secret,
        "volumes.*.csi.nodePublishSecretRef.name",
    ),
    (
        NodeResource::Secret,
        "volumes.*.projected.sources.*.secret.name",
    ),
    (NodeResource::ConfigMap, "volumes.*.configMap.name"),
    (
        NodeResource::ConfigMap,
        "volumes.*.projected.sources.*.configMap.name",
    ),
    (
        NodeResource::Pvc,
        "volumes.*.persistentVolumeClaim.claimName",
    ),
    (
        NodeResource::ResourceClaim,
        "resourceClaims.*.resourceClaimName",
    ),
];
/// Like [`SPEC_REFERENCES`], for the pod status.
const STATUS_REFERENCES: &[(NodeResource, &str)] = &[
    (
        NodeResource::ResourceClaim,
        "resourceClaimStatuses.*.resourceClaimName",
    ),
    (
        NodeResource::ResourceClaim,
        "extendedResourceClaimStatus.resourceClaimName",
    ),
];
/// Like [`SPEC_REFERENCES`], for a list of containers.
const CONTAINER_REFERENCES: &[(NodeResource, &str)] = &[
    (NodeResource::Secret, "*.envFrom.*.secretRef.name"),
    (NodeResource::Secret, "*.env.*.valueFrom.secretKeyRef.name"),
    (NodeResource::ConfigMap, "*.envFrom.*.configMapRef.name"),
    (
        NodeResource::ConfigMap,
        "*.env.*.valueFrom.configMapKeyRef.name",
    ),
];
/// The Secret references of a CSI PV that the node uses. Those that only the driver's controller
/// uses are excluded.
const CSI_NODE_SECRET_FIELDS: &[&str] = &[
    "nodeStageSecretRef",
    "nodePublishSecretRef",
    "nodeExpandSecretRef",
];
/// In-tree sources of a PersistentVolume whose `secretRef` a kubelet reads.
const IN_TREE_SOURCES_WITH_SECRET: &[&str] = &[
    "cephfs",
    "cinder",
    "flexVolume",
    "iscsi",
    "rbd",
    "scaleIO",
    "storageos",
];

fn names_at<'a>(root: &'a Value, path: &str) -> impl Iterator<Item = &'a str> {
    let step = |value: &'a Value, segment: &str| match (value, segment) {
        (Value::Array(children), "*") => children.iter().collect(),
        (Value::Object(children), "*") => children.values().collect(),
        _ => Vec::from_iter(value.get(segment)),
    };
    let found = path.split('.').fold(vec![root], |values, segment| {
        values
            .into_iter()
            .flat_map(|value| step(value, segment))
            .collect()
    });
    found
        .into_iter()
        .filter_map(Value::as_str)
        .filter(|name| !name.is_empty())
}

/// Returns whether a pod mirrors a static pod. Nodes create such pods themselves.
pub fn is_mirror_pod(pod: &Value) -> bool {
    !pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION].is_null()
}

/// Returns the objects that a pod entitles its node to read. A mirror pod entitles it to none, even
/// if one with references got past admission.
pub fn readable_through(pod: &Value) -> BTreeSet<(NodeResource, String)> {
    if is_mirror_pod(pod) {
        BTreeSet::new()
    } else {
        referenced_objects(pod)
    }
}

/// Returns the objects in its own namespace that a pod references.
pub fn referenced_objects(pod: &Value) -> BTreeSet<(NodeResource, String)> {
    let spec = &pod["spec"];
    let containers = ["containers", "initContainers", "ephemeralContainers"]
        .map(|list| (&spec[list], CONTAINER_REFERENCES));
    let mut references = BTreeSet::new();
    for (root, paths) in containers
        .into_iter()
        .chain([(spec, SPEC_REFERENCES), (&pod["status"], STATUS_REFERENCES)])
    {
        for (kind, path) in paths {
            references.extend(names_at(root, path).map(|name| (*kind, name.to_owned())));
        }
    }
    for volume in list_at(spec, &["volumes"])
        .iter()
        .filter(|volume| volume["ephemeral"].is_object())
    {
        references.insert((
            NodeResource::Pvc,
            format!(
                "{}-{}",
                str_at(pod, &["metadata", "name"]),
                str_at(volume, &["name"])
            ),
        ));
    }
    references
}

/// Returns the namespace and name of the PVC that a PV is bound to. A PVC's `volumeName` is not
/// proof of a binding, because its author can set it freely.
pub fn claim_ref(volume: &Value) -> (&str, &str) {
    (
        str_at(volume, &["spec", "claimRef", "namespace"]),
        str_at(volume, &["spec", "claimRef", "name"]),
    )
}

/// Returns whether a node needs this Secret to mount a PV.
pub fn pv_uses_secret(volume: &Value, namespace: &str, name: &str) -> bool {
    let spec = &volume["spec"];
    // Older in-tree volume sources have no Secret namespace: their Secret is in the namespace of
    // the PVC.
    let is_match = |secret_namespace: &Value, secret_name: &Value| {
        *secret_name == name
            && secret_namespace
                .as_str()
                .filter(|given| !given.is_empty())
                .unwrap_or(claim_ref(volume).0)
                == namespace
    };
    let csi = CSI_NODE_SECRET_FIELDS
        .iter()
        .map(|field| &spec["csi"][field]);
    let in_tree = IN_TREE_SOURCES_WITH_SECRET
        .iter()
        .map(|source| &spec[source]["secretRef"]);
    csi.chain(in_tree)
        .any(|secret| is_match(&secret["namespace"], &secret["name"]))
        || is_match(
            &spec["azureFile"]["secretNamespace"],
            &spec["azureFile"]["secretName"],
        )
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn all_object_references_of_a_pod_are_found() {
        let pod = json!({
            "metadata": { "name": "p" },
            "spec": {
                "serviceAccountName": "a",
                "imagePullSecrets": [{ "name": "s1" }, { "name": "" }],
                "containers": [{
                    "name": "no",
                    "envFrom": [
                        { "secretRef": { "name": "s2" } },
                        { "configMapRef": { "name": "c1" } },
                    ],
                }],
                "initContainers": [{
                    "env": [{ "name": "no", "valueFrom": { "secretKeyRef": { "name": "s3" } } }],
                }],
                "ephemeralContainers": [{
                    "env": [{ "valueFrom": { "configMapKeyRef": { "name": "c2" } } }],
                }],
                "volumes": [
                    { "name": "no", "secret": { "secretName": "s4" } },
                    {
                        "csi": {
                            "nodePublishSecretRef": { "name": "s5" },
                            "volumeAttributes": { "secretName": "no" },
                        },
                    },
                    {
                        "projected": {
                            "sources": [
                                { "secret": { "name": "s6" } },
                                { "configMap": { "name": "c3" } },
                            ],
                        },
                    },
                    { "configMap": { "name": "c4" } },
                    { "persistentVolumeClaim": { "claimName": "data" } },
                    { "name": "scratch", "ephemeral": {} },
                ],
            },
        });
        let names_of = |kind| {
            referenced_objects(&pod)
                .into_iter()
                .filter(|(k, _)| *k == kind)
                .map(|(_, name)| name)
                .collect::<Vec<_>>()
                .join(" ")
        };
        let found = [
            NodeResource::Secret,
            NodeResource::ConfigMap,
            NodeResource::ServiceAccount,
            NodeResource::Pvc,
        ]
        .map(names_of);
        assert_eq!(
            found,
            ["s1 s2 s3 s4 s5 s6", "c1 c2 c3 c4", "a", "data p-scratch"]
        );
    }

    #[test]
    fn pod_grants_its_extended_resource_claim_unless_it_is_a_mirror() {
        let mut pod =
            json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "gpus"}}});
        assert_eq!(
            readable_through(&pod),
            [(NodeResource::ResourceClaim, "gpus".to_owned())].into()
        );
        pod["metadata"] = json!({"annotations": {MIRROR_POD_ANNOTATION: ""}});
        assert_eq!(readable_through(&pod), BTreeSet::new());
    }

    #[test]
    fn in_tree_volume_grants_its_secret() {
        let volume = |source: &str, fields: Value| {
            json!({
                "spec": { "claimRef": { "namespace": "app" }, source: fields },
            })
        };
        for (volume, namespace) in [
            (
                volume(
                    "iscsi",
                    json!({"secretRef": {"name": "s", "namespace": "storage"}}),
                ),
                "storage",
            ),
            (
                volume("flexVolume", json!({"secretRef": {"name": "s"}})),
                "app",
            ),
            (volume("azureFile", json!({"secretName": "s"})), "app"),
        ] {
            assert!(pv_uses_secret(&volume, namespace, "s"), "{volume}");
            assert!(
                !pv_uses_secret(&volume, "other", "s")
                    && !pv_uses_secret(&volume, namespace, "other"),
                "{volume}"
            );
        }
    }
}
