//! Object kinds: a static table of the built-in kinds that controllers know, and a runtime registry
//! of all others, including custom resources.
//!
//! The table gives each kind's API names, its scope, and whether
//! [`ClusterState`](crate::ClusterState) caches its objects.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};

use kontiki_base::limits;
use parking_lot::Mutex;

/// Which objects of a kind the cluster state caches in full, in addition to their metadata in the
/// [owner graph](crate::cluster_state::OwnerGraph).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachePolicy {
    /// Every object, as a typed struct.
    Full,
    /// Only the objects with this name.
    Named(&'static str),
    /// No objects.
    Uncached,
}

/// The names and scope of a kind that is not in the built-in table. All API versions count as one
/// kind.
///
/// Only the group and the plural identify a kind, as in storage keys. An object is therefore still
/// found in the caches after its CRD was created again with another scope or kind name.
#[derive(Debug)]
pub struct KindInfo {
    pub group: String,
    /// The plural resource name used in URLs, such as `foos`.
    pub plural: String,
    /// The value of an object's `kind` field, such as `Foo`.
    pub kind: String,
    pub namespaced: bool,
    /// Whether an extension API server stores the objects. Their revisions are then its own.
    pub is_aggregated: bool,
}

impl KindInfo {
    fn resource(&self) -> (&str, &str) {
        (&self.group, &self.plural)
    }
}

impl PartialEq for KindInfo {
    fn eq(&self, other: &Self) -> bool {
        self.resource() == other.resource()
    }
}

impl Eq for KindInfo {}

impl PartialOrd for KindInfo {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for KindInfo {
    fn cmp(&self, other: &Self) -> Ordering {
        self.resource().cmp(&other.resource())
    }
}

impl Hash for KindInfo {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.resource().hash(state);
    }
}

/// Every kind outside the built-in table that this process has registered. Entries are never freed,
/// so that [`Kind`] can be `Copy`.
static REGISTRY: Mutex<Registry> = Mutex::new(Registry {
    count: 0,
    by_plural: BTreeMap::new(),
    by_kind: BTreeMap::new(),
});

/// Registered kinds by API group and either plural or kind name, the latest registration last.
type NameIndex = BTreeMap<(&'static str, &'static str), Vec<&'static KindInfo>>;

struct Registry {
    count: usize,
    by_plural: NameIndex,
    by_kind: NameIndex,
}

macro_rules! kinds {
    ($($name:ident $group:literal $version:literal $plural:literal $scope:ident $cache:ident;)*) => {
        /// A kind of object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[allow(missing_docs, reason = "the variants are Kubernetes' own kinds")]
        pub enum Kind {
            $($name,)*
            /// A kind that was registered at runtime. No controller refers to it by name.
            Other(&'static KindInfo),
        }

        #[derive(Clone, Copy)]
        enum Ordinal { $($name,)* }

        impl Kind {
            /// Every built-in kind, in table order. [`Kind::index`] is a position in this slice.
            pub const ALL: &'static [Kind] = &[$(Kind::$name,)*];

            /// Returns the position in [`Kind::ALL`], or its length for a kind that is not built
            /// in.
            pub const fn index(self) -> usize {
                match self {
                    $(Kind::$name => Ordinal::$name as usize,)*
                    Kind::Other(_) => Kind::ALL.len(),
                }
            }

            /// Returns the API group, which is empty for the core group.
            pub fn group(self) -> &'static str {
                match self {
                    $(Kind::$name => $group,)*
                    Kind::Other(info) => &info.group,
                }
            }

            /// Returns the API version within the group. It is empty for a registered kind, for
            /// which the server's preferred version is used.
            pub const fn version(self) -> &'static str {
                match self {
                    $(Kind::$name => $version,)*
                    Kind::Other(_) => "",
                }
            }

            /// Returns the plural resource name used in URLs, such as `pods`.
            pub fn plural(self) -> &'static str {
                match self {
                    $(Kind::$name => $plural,)*
                    Kind::Other(info) => &info.plural,
                }
            }

            /// Returns the value of an object's `kind` field, such as `Pod`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Kind::$name => stringify!($name),)*
                    Kind::Other(info) => &info.kind,
                }
            }

            /// Returns whether the kind is namespace-scoped.
            pub const fn namespaced(self) -> bool {
                match self {
                    $(Kind::$name => matches!(Scope::$scope, Scope::Ns),)*
                    Kind::Other(info) => info.namespaced,
                }
            }

            /// Returns which objects of this kind the cluster state caches.
            pub const fn cache_policy(self) -> CachePolicy {
                match self {
                    $(Kind::$name => CachePolicy::$cache,)*
                    Kind::Other(_) => CachePolicy::Uncached,
                }
            }
        }
    };
}

enum Scope {
    Ns,
    Cluster,
}

/// Name of the ConfigMap that publishes the cluster's CA bundle in every namespace.
pub const ROOT_CA_NAME: &str = "kube-root-ca.crt";

impl CachePolicy {
    #[allow(
        non_upper_case_globals,
        reason = "used like an enum variant in the `kinds!` table"
    )]
    const RootCa: CachePolicy = CachePolicy::Named(ROOT_CA_NAME);
}

kinds! {
    // kind                    group                        version plural                     scope
    // cache
    Namespace                  ""                           "v1"    "namespaces"               Cluster Full;
    Node                       ""                           "v1"    "nodes"                    Cluster Full;
    Pod                        ""                           "v1"    "pods"                     Ns      Full;
    Service                    ""                           "v1"    "services"                 Ns      Full;
    Endpoints                  ""                           "v1"    "endpoints"                Ns      Full;
    ServiceAccount             ""                           "v1"    "serviceaccounts"          Ns      Full;
    ConfigMap                  ""                           "v1"    "configmaps"               Ns      RootCa;
    Secret                     ""                           "v1"    "secrets"                  Ns      Uncached;
    PersistentVolumeClaim      ""                           "v1"    "persistentvolumeclaims"   Ns      Full;
    PersistentVolume           ""                           "v1"    "persistentvolumes"        Cluster Full;
    PodTemplate                ""                           "v1"    "podtemplates"             Ns      Uncached;
    ReplicationController      ""                           "v1"    "replicationcontrollers"   Ns      Full;
    ResourceQuota              ""                           "v1"    "resourcequotas"           Ns      Full;
    LimitRange                 ""                           "v1"    "limitranges"              Ns      Uncached;
    Event                      ""                           "v1"    "events"                   Ns      Uncached;
    Deployment                 "apps"                       "v1"    "deployments"              Ns      Full;
    ReplicaSet                 "apps"                       "v1"    "replicasets"              Ns      Full;
    StatefulSet                "apps"                       "v1"    "statefulsets"             Ns      Full;
    DaemonSet                  "apps"                       "v1"    "daemonsets"               Ns      Full;
    ControllerRevision         "apps"                       "v1"    "controllerrevisions"      Ns      Full;
    Job                        "batch"                      "v1"    "jobs"                     Ns      Full;
    CronJob                    "batch"                      "v1"    "cronjobs"                 Ns      Full;
    HorizontalPodAutoscaler    "autoscaling"                "v2"    "horizontalpodautoscalers" Ns      Full;
    PodDisruptionBudget        "policy"                     "v1"    "poddisruptionbudgets"     Ns      Full;
    EndpointSlice              "discovery.k8s.io"           "v1"    "endpointslices"           Ns      Full;
    Ingress                    "networking.k8s.io"          "v1"    "ingresses"                Ns      Uncached;
    NetworkPolicy              "networking.k8s.io"          "v1"    "networkpolicies"          Ns      Full;
    Role                       "rbac.authorization.k8s.io"  "v1"    "roles"                    Ns      Uncached;
    RoleBinding                "rbac.authorization.k8s.io"  "v1"    "rolebindings"             Ns      Uncached;
    ClusterRole                "rbac.authorization.k8s.io"  "v1"    "clusterroles"             Cluster Uncached;
    ClusterRoleBinding         "rbac.authorization.k8s.io"  "v1"    "clusterrolebindings"      Cluster Uncached;
    StorageClass               "storage.k8s.io"             "v1"    "storageclasses"           Cluster Full;
    VolumeAttachment           "storage.k8s.io"             "v1"    "volumeattachments"        Cluster Full;
    CSIDriver                  "storage.k8s.io"             "v1"    "csidrivers"               Cluster Full;
    CSINode                    "storage.k8s.io"             "v1"    "csinodes"                 Cluster Full;
    CSIStorageCapacity         "storage.k8s.io"             "v1"    "csistoragecapacities"     Ns      Full;
    VolumeAttributesClass      "storage.k8s.io"             "v1"    "volumeattributesclasses"  Cluster Full;
    DeviceClass                "resource.k8s.io"            "v1"    "deviceclasses"            Cluster Full;
    DeviceTaintRule            "resource.k8s.io"            "v1"    "devicetaintrules"         Cluster Full;
    ResourceSlice              "resource.k8s.io"            "v1"    "resourceslices"           Cluster Full;
    ResourceClaim              "resource.k8s.io"            "v1"    "resourceclaims"           Ns      Full;
    ResourceClaimTemplate      "resource.k8s.io"            "v1"    "resourceclaimtemplates"   Ns      Full;
    RuntimeClass               "node.k8s.io"                "v1"    "runtimeclasses"           Cluster Uncached;
    ClusterTrustBundle         "certificates.k8s.io"        "v1"    "clustertrustbundles"      Cluster Uncached;
    PodCertificateRequest      "certificates.k8s.io"        "v1"    "podcertificaterequests"   Ns      Uncached;
    Lease                      "coordination.k8s.io"        "v1"    "leases"                   Ns      Uncached;
}

impl Kind {
    /// See [`KindInfo::is_aggregated`].
    pub const fn is_aggregated(self) -> bool {
        matches!(self, Self::Other(info) if info.is_aggregated)
    }

    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    pub fn api_version(self) -> String {
        if self.group().is_empty() {
            self.version().to_owned()
        } else {
            format!("{}/{}", self.group(), self.version())
        }
    }

    /// Looks up a kind by the `apiVersion` and `kind` of an object or owner reference. Returns
    /// `None` if it is neither built in nor registered.
    ///
    /// The version is ignored, because all versions of a kind serve the same objects.
    pub fn from_gvk(api_version: &str, kind_name: &str) -> Option<Kind> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let builtin = Kind::ALL
            .iter()
            .copied()
            .find(|k| k.name() == kind_name && k.group() == group);
        builtin.or_else(|| lookup(&lock_registry().by_kind, group, kind_name))
    }

    /// Like [`Self::from_gvk`], but also accepts a kind name in lowercase, as Kubernetes'
    /// garbage collector and autoscalers do.
    pub fn from_reference(api_version: &str, kind_name: &str) -> Option<Kind> {
        Self::from_gvk(api_version, kind_name).or_else(|| {
            if kind_name.contains(|c: char| c.is_ascii_uppercase()) {
                return None;
            }
            let custom: Vec<&str> = lock_registry().by_kind.keys().map(|key| key.1).collect();
            let names = Kind::ALL.iter().map(|kind| kind.name()).chain(custom);
            names
                .filter(|name| name.to_ascii_lowercase() == kind_name)
                .find_map(|name| Self::from_gvk(api_version, name))
        })
    }

    /// Looks up a kind by API group and plural resource name. Returns `None` if it is neither built
    /// in nor registered.
    pub fn from_resource(group: &str, plural: &str) -> Option<Kind> {
        let builtin = Kind::ALL
            .iter()
            .copied()
            .find(|k| k.plural() == plural && k.group() == group);
        builtin.or_else(|| lookup(&lock_registry().by_plural, group, plural))
    }

    /// Returns every registered kind with this one's group and kind name. There are several if a
    /// CRD was created again with other names, or asks for the kind name of another CRD.
    pub fn namesakes(self) -> Vec<Kind> {
        let Kind::Other(info) = self else {
            return Vec::new();
        };
        let registry = lock_registry();
        let all = registrations(&registry.by_kind, &info.group, &info.kind);
        all.iter().rev().map(|info| Kind::Other(info)).collect()
    }

    /// Registers a kind. Lookups of its names return it from then on. Returns `info` as the error
    /// if it is new and the registry is full.
    pub fn register(info: KindInfo) -> Result<Kind, KindInfo> {
        let is_builtin = |k: &&Kind| (k.group(), k.plural()) == info.resource();
        if let Some(builtin) = Kind::ALL.iter().find(is_builtin) {
            return Ok(*builtin);
        }
        let registry = &mut *lock_registry();
        let known = registrations(&registry.by_plural, &info.group, &info.plural)
            .iter()
            .copied()
            .find(|known| {
                known.kind == info.kind
                    && known.namespaced == info.namespaced
                    && known.is_aggregated == info.is_aggregated
            });
        let info: &'static KindInfo = match known {
            Some(known) => known,
            None if registry.count >= limits::MAX_CUSTOM_KINDS => return Err(info),
            None => {
                registry.count += 1;
                Box::leak(Box::new(info))
            }
        };
        for (index, name) in [
            (&mut registry.by_plural, &info.plural),
            (&mut registry.by_kind, &info.kind),
        ] {
            let all = index.entry((&info.group, name)).or_default();
            all.retain(|other| !std::ptr::eq(*other, info));
            all.push(info);
        }
        Ok(Kind::Other(info))
    }

    /// Returns the kinds that have an informer.
    pub fn watched() -> impl Iterator<Item = Kind> {
        Kind::ALL
            .iter()
            .copied()
            .filter(|k| k.cache_policy() != CachePolicy::Uncached)
    }
}

fn lookup(index: &NameIndex, group: &str, name: &str) -> Option<Kind> {
    registrations(index, group, name)
        .last()
        .map(|info| Kind::Other(info))
}

fn registrations<'a>(
    index: &'a NameIndex,
    group: &'a str,
    name: &'a str,
) -> &'a [&'static KindInfo] {
    index.get(&(group, name)).map_or(&[], Vec::as_slice)
}

fn lock_registry() -> parking_lot::MutexGuard<'static, Registry> {
    REGISTRY.lock()
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group().is_empty() {
            f.write_str(self.plural())
        } else {
            write!(f, "{}.{}", self.plural(), self.group())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builtin_kinds_round_trip_by_index_and_gvk() {
        for (i, kind) in Kind::ALL.iter().enumerate() {
            assert_eq!(kind.index(), i);
            assert_eq!(
                Kind::from_gvk(&kind.api_version(), kind.name()),
                Some(*kind)
            );
        }
        assert_eq!(
            Kind::from_gvk("example.com/v1", "Pod"),
            None,
            "the same kind name in another group is a different kind"
        );
        assert_eq!(
            Kind::from_gvk("apps/v1beta1", "Deployment"),
            Some(Kind::Deployment)
        );
    }

    #[test]
    fn cached_kinds_are_not_listed_as_gaps() {
        for gap in kontiki_base::gaps::ALL
            .iter()
            .filter(|gap| gap.path.is_empty())
        {
            let cached = Kind::ALL.iter().find(|k| {
                k.name() == gap.kind
                    && k.group() == gap.group
                    && k.cache_policy() == CachePolicy::Full
            });
            assert_eq!(
                cached, None,
                "a controller reads this kind: remove its entry from proto/base/src/gaps.rs, or \
                 name the field that has no effect there"
            );
        }
    }

    #[test]
    fn register_is_idempotent() {
        let foo = || KindInfo {
            group: "kind.test".into(),
            plural: "foos".into(),
            kind: "Foo".into(),
            namespaced: true,
            is_aggregated: false,
        };
        assert_eq!(
            (
                Kind::from_resource("kind.test", "foos"),
                Kind::from_gvk("kind.test/v1", "Foo")
            ),
            (None, None)
        );
        let kind = Kind::register(foo()).unwrap();
        assert_eq!(
            (
                Kind::register(foo()).ok(),
                Kind::from_resource("kind.test", "foos"),
                Kind::from_gvk("kind.test/v2", "Foo")
            ),
            (Some(kind), Some(kind), Some(kind))
        );
        assert_eq!(
            (kind.to_string().as_str(), kind.index(), kind.namespaced()),
            ("foos.kind.test", Kind::ALL.len(), true)
        );
        let pods = KindInfo {
            group: String::new(),
            plural: "pods".into(),
            kind: "Pod".into(),
            namespaced: true,
            is_aggregated: false,
        };
        assert_eq!(Kind::register(pods).unwrap(), Kind::Pod);
    }
}
