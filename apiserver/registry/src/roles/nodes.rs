//! What a node may read because one of its pods needs it. The way goes from the pod to what its spec names, from a claim to its volume, and from
//! there to the secrets that mount it.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::rbac::Target;
use crate::val::{list_at, str_at};
use crate::validate::pod::MIRROR;

/// A kind of which nodes read only what they need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needed {
    /// `secrets`
    Secret,
    /// `configmaps`
    ConfigMap,
    /// `serviceaccounts`
    Account,
    /// `persistentvolumeclaims`
    Claim,
    /// `persistentvolumes`
    Volume,
    /// `volumeattachments`
    Attachment,
    /// `resourceclaims`
    Devices,
    /// `resourceslices`
    ResourceSlice,
}

const KINDS: [(Needed, &str, &str); 8] = [
    (Needed::Secret, "", "secrets"),
    (Needed::ConfigMap, "", "configmaps"),
    (Needed::Account, "", "serviceaccounts"),
    (Needed::Claim, "", "persistentvolumeclaims"),
    (Needed::Volume, "", "persistentvolumes"),
    (Needed::Attachment, "storage.k8s.io", "volumeattachments"),
    (Needed::Devices, "resource.k8s.io", "resourceclaims"),
    (Needed::ResourceSlice, "resource.k8s.io", "resourceslices"),
];

impl Needed {
    /// Kind, namespace and name of what a request asks for, if a node may ask that of an object which it needs.
    pub fn asked<'a>(verb: &str, target: Target<'a>) -> Option<(Self, &'a str, &'a str)> {
        let Target::Resource { group, resource, subresource, namespace, name } = target else { return None };
        let (kind, ..) = KINDS.into_iter().find(|(_, g, plural)| *g == group && *plural == resource)?;
        let fits = matches!(
            (kind, subresource, verb),
            (_, "", "get" | "list" | "watch")
                | (Self::Claim, "status", "update" | "patch")
                | (Self::ResourceSlice, "", "update" | "patch" | "delete")
        );
        fits.then_some((kind, namespace, name))
    }

    /// API group and plural name.
    pub fn resource(self) -> (&'static str, &'static str) {
        KINDS.into_iter().find(|(kind, ..)| *kind == self).map_or(("", ""), |(_, group, plural)| (group, plural))
    }
}

/// Where the spec of a pod names objects. `*` is every element of a list, or every member of an object.
const OF_SPEC: &[(Needed, &str)] = &[
    (Needed::Account, "serviceAccountName"),
    (Needed::Secret, "imagePullSecrets.*.name"),
    (Needed::Secret, "volumes.*.*.secretName"),
    (Needed::Secret, "volumes.*.*.secretRef.name"),
    (Needed::Secret, "volumes.*.csi.nodePublishSecretRef.name"),
    (Needed::Secret, "volumes.*.projected.sources.*.secret.name"),
    (Needed::ConfigMap, "volumes.*.configMap.name"),
    (Needed::ConfigMap, "volumes.*.projected.sources.*.configMap.name"),
    (Needed::Claim, "volumes.*.persistentVolumeClaim.claimName"),
    (Needed::Devices, "resourceClaims.*.resourceClaimName"),
];
/// The same of its status.
const OF_STATUS: &[(Needed, &str)] =
    &[(Needed::Devices, "resourceClaimStatuses.*.resourceClaimName"), (Needed::Devices, "extendedResourceClaimStatus.resourceClaimName")];
/// The same of a list of containers.
const OF_CONTAINERS: &[(Needed, &str)] = &[
    (Needed::Secret, "*.envFrom.*.secretRef.name"),
    (Needed::Secret, "*.env.*.valueFrom.secretKeyRef.name"),
    (Needed::ConfigMap, "*.envFrom.*.configMapRef.name"),
    (Needed::ConfigMap, "*.env.*.valueFrom.configMapKeyRef.name"),
];
/// Secrets of a volume that its node uses. Those of the driver's controller are not among them.
const OF_VOLUME: &[&str] = &["nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"];
/// In-tree sources of a PersistentVolume whose `secretRef` a kubelet reads.
const IN_TREE_SOURCES_WITH_SECRET: &[&str] = &["cephfs", "cinder", "flexVolume", "iscsi", "rbd", "scaleIO", "storageos"];

fn names_at<'a>(from: &'a Value, path: &str) -> impl Iterator<Item = &'a str> {
    let step = |value: &'a Value, word: &str| match (value, word) {
        (Value::Array(all), "*") => all.iter().collect(),
        (Value::Object(all), "*") => all.values().collect(),
        _ => Vec::from_iter(value.get(word)),
    };
    let found = path.split('.').fold(vec![from], |values, word| values.into_iter().flat_map(|value| step(value, word)).collect());
    found.into_iter().filter_map(Value::as_str).filter(|name| !name.is_empty())
}

/// Whether a pod mirrors a static pod. Nodes create such pods themselves.
pub fn is_mirror_pod(pod: &Value) -> bool {
    !pod["metadata"]["annotations"][MIRROR].is_null()
}

/// The objects that a pod entitles its node to read. A mirror pod entitles it to none, however it got past admission.
pub fn readable_through(pod: &Value) -> BTreeSet<(Needed, String)> {
    if is_mirror_pod(pod) { BTreeSet::new() } else { named_by(pod) }
}

/// The objects of its own namespace that a pod names.
pub fn named_by(pod: &Value) -> BTreeSet<(Needed, String)> {
    let spec = &pod["spec"];
    let containers = ["containers", "initContainers", "ephemeralContainers"].map(|list| (&spec[list], OF_CONTAINERS));
    let mut named = BTreeSet::new();
    for (from, places) in containers.into_iter().chain([(spec, OF_SPEC), (&pod["status"], OF_STATUS)]) {
        for (kind, path) in places {
            named.extend(names_at(from, path).map(|name| (*kind, name.to_owned())));
        }
    }
    for volume in list_at(spec, &["volumes"]).iter().filter(|volume| volume["ephemeral"].is_object()) {
        named.insert((Needed::Claim, format!("{}-{}", str_at(pod, &["metadata", "name"]), str_at(volume, &["name"]))));
    }
    named
}

/// Namespace and name of the claim that a volume is bound to. What a claim says of its volume is only its author's wish.
pub fn claim_of(volume: &Value) -> (&str, &str) {
    (str_at(volume, &["spec", "claimRef", "namespace"]), str_at(volume, &["spec", "claimRef", "name"]))
}

/// Whether a node needs this secret to mount a volume.
pub fn mounts_with(volume: &Value, namespace: &str, name: &str) -> bool {
    let spec = &volume["spec"];
    // Old in-tree volumes name no namespace: their Secret is next to the PVC.
    let is_meant = |secret_namespace: &Value, secret_name: &Value| {
        *secret_name == name && secret_namespace.as_str().filter(|given| !given.is_empty()).unwrap_or(claim_of(volume).0) == namespace
    };
    let of_csi = OF_VOLUME.iter().map(|field| &spec["csi"][field]);
    let in_tree = IN_TREE_SOURCES_WITH_SECRET.iter().map(|source| &spec[source]["secretRef"]);
    of_csi.chain(in_tree).any(|secret| is_meant(&secret["namespace"], &secret["name"]))
        || is_meant(&spec["azureFile"]["secretNamespace"], &spec["azureFile"]["secretName"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_place_that_names_an_object_is_found() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "serviceAccountName": "a",
            "imagePullSecrets": [{"name": "s1"}, {"name": ""}],
            "containers": [{"name": "no", "envFrom": [{"secretRef": {"name": "s2"}}, {"configMapRef": {"name": "c1"}}]}],
            "initContainers": [{"env": [{"name": "no", "valueFrom": {"secretKeyRef": {"name": "s3"}}}]}],
            "ephemeralContainers": [{"env": [{"valueFrom": {"configMapKeyRef": {"name": "c2"}}}]}],
            "volumes": [
                {"name": "no", "secret": {"secretName": "s4"}},
                {"csi": {"nodePublishSecretRef": {"name": "s5"}, "volumeAttributes": {"secretName": "no"}}},
                {"projected": {"sources": [{"secret": {"name": "s6"}}, {"configMap": {"name": "c3"}}]}},
                {"configMap": {"name": "c4"}},
                {"persistentVolumeClaim": {"claimName": "data"}},
                {"name": "scratch", "ephemeral": {}},
            ],
        }});
        let of = |kind| named_by(&pod).into_iter().filter(|(k, _)| *k == kind).map(|(_, name)| name).collect::<Vec<_>>().join(" ");
        let found = [Needed::Secret, Needed::ConfigMap, Needed::Account, Needed::Claim].map(of);
        assert_eq!(found, ["s1 s2 s3 s4 s5 s6", "c1 c2 c3 c4", "a", "data p-scratch"]);
    }

    #[test]
    fn pod_grants_its_extended_resource_claim_unless_it_is_a_mirror() {
        let mut pod = json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "gpus"}}});
        assert_eq!(readable_through(&pod), [(Needed::Devices, "gpus".to_owned())].into());
        pod["metadata"] = json!({"annotations": {MIRROR: ""}});
        assert_eq!(readable_through(&pod), BTreeSet::new());
    }

    #[test]
    fn in_tree_volume_grants_its_secret() {
        let volume = |source: &str, fields: Value| json!({"spec": {"claimRef": {"namespace": "app"}, source: fields}});
        for (volume, namespace) in [
            (volume("iscsi", json!({"secretRef": {"name": "s", "namespace": "storage"}})), "storage"),
            (volume("flexVolume", json!({"secretRef": {"name": "s"}})), "app"),
            (volume("azureFile", json!({"secretName": "s"})), "app"),
        ] {
            assert!(mounts_with(&volume, namespace, "s"), "{volume}");
            assert!(!mounts_with(&volume, "other", "s") && !mounts_with(&volume, namespace, "other"), "{volume}");
        }
    }
}
