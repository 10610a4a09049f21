//! Kinds of objects. Those that controllers know by name have a row here: their words, their scope, and how much of an object is kept in
//! the [`World`](crate::World). All others, custom ones too, are learned while the process runs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};

use kontiki_base::limits;

/// How much of an object the world keeps, besides its place in the [graph](crate::world::Graph).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// The whole object, typed.
    Whole,
    /// The same, but only of objects with this name.
    Named(&'static str),
    /// Nothing.
    Nothing,
}

/// The words of a kind that has no row here. Its versions are one kind.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Words {
    /// API group.
    pub group: String,
    /// The plural in URLs: `foos`.
    pub plural: String,
    /// The word in `kind`: `Foo`.
    pub word: String,
    /// Whether its objects live in namespaces.
    pub namespaced: bool,
}

/// Every kind without a row that this process has heard of. They are never forgotten, so that a [`Kind`] can be copied.
static LEARNED: Mutex<Learned> = Mutex::new(Learned { count: 0, by_plural: BTreeMap::new(), by_word: BTreeMap::new() });

/// By group and name.
type Names = BTreeMap<(&'static str, &'static str), &'static Words>;

struct Learned {
    count: usize,
    by_plural: Names,
    by_word: Names,
}

macro_rules! kinds {
    ($($name:ident $group:literal $version:literal $plural:literal $scope:ident $keep:ident;)*) => {
        /// A kind of object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[allow(missing_docs, reason = "the variants are Kubernetes' own kinds")]
        pub enum Kind {
            $($name,)*
            /// One that no controller knows by name.
            Other(&'static Words),
        }

        #[derive(Clone, Copy)]
        enum Row { $($name,)* }

        impl Kind {
            /// Every kind that has a row, in the order of the table: [`Kind::index`] is the position here.
            pub const ALL: &'static [Kind] = &[$(Kind::$name,)*];

            /// Position in [`Kind::ALL`]; the end of it for kinds that are not there.
            pub const fn index(self) -> usize {
                match self {
                    $(Kind::$name => Row::$name as usize,)*
                    Kind::Other(_) => Kind::ALL.len(),
                }
            }

            /// API group; empty for the core group.
            pub fn group(self) -> &'static str {
                match self {
                    $(Kind::$name => $group,)*
                    Kind::Other(words) => &words.group,
                }
            }

            /// Version within the group; empty where it does not matter which: the server prefers one.
            pub const fn version(self) -> &'static str {
                match self {
                    $(Kind::$name => $version,)*
                    Kind::Other(_) => "",
                }
            }

            /// The plural in URLs: `pods`.
            pub fn plural(self) -> &'static str {
                match self {
                    $(Kind::$name => $plural,)*
                    Kind::Other(words) => &words.plural,
                }
            }

            /// The word in `kind`: `Pod`.
            pub fn word(self) -> &'static str {
                match self {
                    $(Kind::$name => stringify!($name),)*
                    Kind::Other(words) => &words.word,
                }
            }

            /// Whether its objects live in namespaces.
            pub const fn namespaced(self) -> bool {
                match self {
                    $(Kind::$name => matches!(Scope::$scope, Scope::Ns),)*
                    Kind::Other(words) => words.namespaced,
                }
            }

            /// How much of it the world keeps.
            pub const fn keep(self) -> Keep {
                match self {
                    $(Kind::$name => Keep::$keep,)*
                    Kind::Other(_) => Keep::Nothing,
                }
            }
        }
    };
}

enum Scope {
    Ns,
    Cluster,
}

/// The name of the config map that carries the cluster's certificate authority in every namespace.
pub const ROOT_CA_NAME: &str = "kube-root-ca.crt";

impl Keep {
    #[allow(non_upper_case_globals, reason = "stands in the table like a variant")]
    const RootCa: Keep = Keep::Named(ROOT_CA_NAME);
}

kinds! {
    // kind                    group                        version plural                     scope   kept
    Namespace                  ""                           "v1"    "namespaces"               Cluster Whole;
    Node                       ""                           "v1"    "nodes"                    Cluster Whole;
    Pod                        ""                           "v1"    "pods"                     Ns      Whole;
    Service                    ""                           "v1"    "services"                 Ns      Whole;
    Endpoints                  ""                           "v1"    "endpoints"                Ns      Whole;
    ServiceAccount             ""                           "v1"    "serviceaccounts"          Ns      Whole;
    ConfigMap                  ""                           "v1"    "configmaps"               Ns      RootCa;
    Secret                     ""                           "v1"    "secrets"                  Ns      Nothing;
    PersistentVolumeClaim      ""                           "v1"    "persistentvolumeclaims"   Ns      Whole;
    PersistentVolume           ""                           "v1"    "persistentvolumes"        Cluster Whole;
    PodTemplate                ""                           "v1"    "podtemplates"             Ns      Nothing;
    ReplicationController      ""                           "v1"    "replicationcontrollers"   Ns      Whole;
    ResourceQuota              ""                           "v1"    "resourcequotas"           Ns      Whole;
    LimitRange                 ""                           "v1"    "limitranges"              Ns      Nothing;
    Event                      ""                           "v1"    "events"                   Ns      Nothing;
    Deployment                 "apps"                       "v1"    "deployments"              Ns      Whole;
    ReplicaSet                 "apps"                       "v1"    "replicasets"              Ns      Whole;
    StatefulSet                "apps"                       "v1"    "statefulsets"             Ns      Whole;
    DaemonSet                  "apps"                       "v1"    "daemonsets"               Ns      Whole;
    ControllerRevision         "apps"                       "v1"    "controllerrevisions"      Ns      Whole;
    Job                        "batch"                      "v1"    "jobs"                     Ns      Whole;
    CronJob                    "batch"                      "v1"    "cronjobs"                 Ns      Whole;
    HorizontalPodAutoscaler    "autoscaling"                "v2"    "horizontalpodautoscalers" Ns      Whole;
    PodDisruptionBudget        "policy"                     "v1"    "poddisruptionbudgets"     Ns      Whole;
    EndpointSlice              "discovery.k8s.io"           "v1"    "endpointslices"           Ns      Whole;
    Ingress                    "networking.k8s.io"          "v1"    "ingresses"                Ns      Nothing;
    NetworkPolicy              "networking.k8s.io"          "v1"    "networkpolicies"          Ns      Nothing;
    Role                       "rbac.authorization.k8s.io"  "v1"    "roles"                    Ns      Nothing;
    RoleBinding                "rbac.authorization.k8s.io"  "v1"    "rolebindings"             Ns      Nothing;
    ClusterRole                "rbac.authorization.k8s.io"  "v1"    "clusterroles"             Cluster Nothing;
    ClusterRoleBinding         "rbac.authorization.k8s.io"  "v1"    "clusterrolebindings"      Cluster Nothing;
    StorageClass               "storage.k8s.io"             "v1"    "storageclasses"           Cluster Whole;
    VolumeAttachment           "storage.k8s.io"             "v1"    "volumeattachments"        Cluster Whole;
    CSIDriver                  "storage.k8s.io"             "v1"    "csidrivers"               Cluster Whole;
    CSINode                    "storage.k8s.io"             "v1"    "csinodes"                 Cluster Whole;
    CSIStorageCapacity         "storage.k8s.io"             "v1"    "csistoragecapacities"     Ns      Whole;
    DeviceClass                "resource.k8s.io"            "v1"    "deviceclasses"            Cluster Whole;
    ResourceSlice              "resource.k8s.io"            "v1"    "resourceslices"           Cluster Whole;
    ResourceClaim              "resource.k8s.io"            "v1"    "resourceclaims"           Ns      Whole;
    ResourceClaimTemplate      "resource.k8s.io"            "v1"    "resourceclaimtemplates"   Ns      Whole;
    RuntimeClass               "node.k8s.io"                "v1"    "runtimeclasses"           Cluster Nothing;
    Lease                      "coordination.k8s.io"        "v1"    "leases"                   Ns      Nothing;
}

impl Kind {
    /// `v1`, `apps/v1`.
    pub fn api_version(self) -> String {
        if self.group().is_empty() { self.version().to_owned() } else { format!("{}/{}", self.group(), self.version()) }
    }

    /// The kind that an owner reference or an object names; `None`: nobody has heard of it. The version is not compared: two versions are
    /// the same object.
    pub fn of(api_version: &str, word: &str) -> Option<Kind> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let row = Kind::ALL.iter().copied().find(|k| k.word() == word && k.group() == group);
        row.or_else(|| find(&learned().by_word, group, word))
    }

    /// The kind behind a group and a plural; `None`: nobody has heard of it.
    pub fn named(group: &str, plural: &str) -> Option<Kind> {
        let row = Kind::ALL.iter().copied().find(|k| k.plural() == plural && k.group() == group);
        row.or_else(|| find(&learned().by_plural, group, plural))
    }

    /// Takes notice of a kind. The error: there are too many.
    pub fn learn(words: Words) -> Result<Kind, Words> {
        if let Some(known) = Kind::named(&words.group, &words.plural).filter(|kind| kind.word() == words.word) {
            return Ok(known);
        }
        let mut learned = learned();
        if learned.count >= limits::KINDS_LEARNED {
            return Err(words);
        }
        let words: &'static Words = Box::leak(Box::new(words));
        learned.count += 1;
        learned.by_plural.insert((&words.group, &words.plural), words);
        learned.by_word.insert((&words.group, &words.word), words);
        Ok(Kind::Other(words))
    }

    /// The kinds whose objects the informers follow.
    pub fn watched() -> impl Iterator<Item = Kind> {
        Kind::ALL.iter().copied().filter(|k| k.keep() != Keep::Nothing)
    }
}

fn find(names: &Names, group: &str, name: &str) -> Option<Kind> {
    names.get(&(group, name)).map(|words| Kind::Other(words))
}

fn learned() -> std::sync::MutexGuard<'static, Learned> {
    // Nothing that changes it can panic.
    LEARNED.lock().unwrap_or_else(PoisonError::into_inner)
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group().is_empty() { f.write_str(self.plural()) } else { write!(f, "{}.{}", self.plural(), self.group()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_its_own_index() {
        for (i, kind) in Kind::ALL.iter().enumerate() {
            assert_eq!(kind.index(), i);
            assert_eq!(Kind::of(&kind.api_version(), kind.word()), Some(*kind));
        }
        assert_eq!(Kind::of("example.com/v1", "Pod"), None, "a kind of another group is another kind");
        assert_eq!(Kind::of("apps/v1beta1", "Deployment"), Some(Kind::Deployment));
    }

    #[test]
    fn a_kind_that_a_controller_reads_is_no_gap() {
        for gap in kontiki_base::gaps::ALL.iter().filter(|gap| gap.at.is_empty()) {
            let read = Kind::ALL.iter().find(|k| k.word() == gap.kind && k.group() == gap.group && k.keep() == Keep::Whole);
            assert_eq!(read, None, "take its row out of proto/base/src/gaps.rs, or say there which field has no effect");
        }
    }

    #[test]
    fn kinds_are_learned_once() {
        let foo = || Words { group: "kind.test".into(), plural: "foos".into(), word: "Foo".into(), namespaced: true };
        assert_eq!((Kind::named("kind.test", "foos"), Kind::of("kind.test/v1", "Foo")), (None, None));
        let kind = Kind::learn(foo()).unwrap();
        assert_eq!(
            (Kind::learn(foo()).ok(), Kind::named("kind.test", "foos"), Kind::of("kind.test/v2", "Foo")),
            (Some(kind), Some(kind), Some(kind))
        );
        assert_eq!((kind.to_string().as_str(), kind.index(), kind.namespaced()), ("foos.kind.test", Kind::ALL.len(), true));
        let pods = Words { group: String::new(), plural: "pods".into(), word: "Pod".into(), namespaced: true };
        assert_eq!(Kind::learn(pods).unwrap(), Kind::Pod);
    }
}
