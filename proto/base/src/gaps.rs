//! Feature gaps: fields and kinds that the API accepts but that no component implements yet.
//!
//! A client that writes such an object gets a warning, so nothing is silently ignored. When you
//! implement a feature, remove its entry here. Tests of the controllers and the node agent enforce
//! this.

/// A field or kind that is stored but has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// The kind, or [`POD_SPEC`] for a pod spec embedded in any kind.
    pub kind: &'static str,
    /// The field path. `*` matches every list element, and `name*` matches every key with that
    /// prefix. An empty path means the whole object.
    pub path: &'static [&'static str],
    /// The value that has no effect. Empty matches any value.
    pub value: &'static str,
    /// The warning that is returned to the client.
    pub warning: &'static str,
}

/// Pseudo-kind for the spec of a pod or a pod template.
pub const POD_SPEC: &str = "PodSpec";

macro_rules! gaps {
    ($($group:literal $kind:literal [$($path:literal)*] $value:literal => $warning:literal;)*) => {
        /// All known gaps.
        pub const ALL: &[Gap] = &[$(Gap {
            group: $group,
            kind: $kind,
            path: &[$($path),*],
            value: $value,
            warning: $warning,
        },)*];
    };
}

gaps! {
    // Networking
    "" "Service" ["metadata" "annotations" "service.kubernetes.io/topology-*"] "" =>
        "topology annotations have no effect on routing; set spec.trafficDistribution instead";
    // Storage
    "" "PodSpec" ["securityContext" "seLinuxChangePolicy"] "MountOption" =>
        "seLinuxChangePolicy: the node agent does not mount volumes with an SELinux context \
        option; the container runtime relabels their files";
    "storage.k8s.io" "CSIDriver" ["spec" "seLinuxMount"] "true" =>
        "spec.seLinuxMount: the node agent does not mount volumes with an SELinux context option; \
        the container runtime relabels their files";
    "storage.k8s.io" "VolumeAttributesClass" ["parameters"] "" =>
        "a VolumeAttributesClass takes effect only through a CSI driver's own sidecars";
}
