//! [`ResourceType`]: the names, scope, verbs, subresources and storage layout of one served API
//! resource.
//!
//! - [`strategy`]: the hooks and policies through which a kind customizes writes.

pub mod strategy;

use std::fmt;
use std::sync::Arc;

use kontiki_base::object::{Gvk, ObjectKey};

use self::strategy::Strategy;
use crate::structural;
use crate::validation::meta::MetaRules;

macro_rules! verbs {
    ($($name:ident = $text:literal;)*) => {
        /// An API verb.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[allow(missing_docs)]
        pub enum Verb { $($name,)* }

        impl Verb {
            /// All verbs, in the order used in discovery documents.
            pub const ALL: &'static [Verb] = &[$(Verb::$name,)*];

            /// Returns the name used in discovery and authorization.
            pub const fn as_str(self) -> &'static str {
                match self { $(Verb::$name => $text,)* }
            }

            pub fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Verb::$name),)* _ => None }
            }
        }
    };
}

verbs! {
    Create = "create";
    Delete = "delete";
    DeleteCollection = "deletecollection";
    Get = "get";
    List = "list";
    Patch = "patch";
    Update = "update";
    Watch = "watch";
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerbSet(u8);

impl VerbSet {
    /// Returns this set with `verb` added.
    #[must_use]
    pub const fn with(self, verb: Verb) -> Self {
        Self(self.0 | 1 << verb as u8)
    }

    pub const fn contains(self, verb: Verb) -> bool {
        self.0 & (1 << verb as u8) != 0
    }

    /// Iterates over the verbs in the order used in discovery documents.
    pub fn iter(self) -> impl Iterator<Item = Verb> {
        Verb::ALL.iter().copied().filter(move |v| self.contains(*v))
    }

    /// Parses a list of verb names delimited by `separator`. Returns `None` if a verb is unknown.
    pub fn parse(text: &str, separator: char) -> Option<Self> {
        text.split(separator)
            .filter(|t| !t.is_empty())
            .try_fold(Self::default(), |set, t| Some(set.with(Verb::parse(t)?)))
    }
}

/// Whether objects of a resource type are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// Stored and served.
    Stored,
    /// Served but never stored, such as reviews and bindings.
    Virtual,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The last segment of the URL path, such as `status`.
    pub name: String,
    /// The kind of the request and response bodies. For `status`, this is the parent's kind.
    pub gvk: Gvk,
    /// The supported verbs. Connect subresources (`exec`, `proxy`) list the verbs that correspond
    /// to their HTTP methods.
    pub verbs: VerbSet,
}

/// An API resource as served in one group version.
#[derive(Clone, Debug)]
pub struct ResourceType {
    /// API group; empty for the core group.
    pub group: String,
    pub version: String,
    pub kind: String,
    /// The kind of list responses, such as `PodList`.
    pub list_kind: String,
    /// The resource name used in URL paths.
    pub plural: String,
    pub singular: String,
    /// Short names that kubectl accepts.
    pub short_names: Vec<String>,
    pub namespaced: bool,
    pub verbs: VerbSet,
    pub subresources: Vec<Subresource>,
    /// The categories that the resource belongs to, such as `all`.
    pub categories: Vec<String>,
    /// The prefix of the storage keys, without a trailing slash: `/registry/pods`. Virtual
    /// resources get an unused prefix, because an empty one would match every object in the
    /// cluster.
    pub key_prefix: String,
    /// The `storageVersionHash` shown in discovery. Empty for virtual resources.
    pub storage_version_hash: String,
    pub persistence: Persistence,
    /// The kind and version in which objects are stored. Differs from [`ResourceType::gvk`] when
    /// several resource types share storage.
    pub storage_gvk: Gvk,
    /// The kind-specific defaulting, validation and deletion behaviour.
    pub strategy: &'static Strategy,
    /// For custom resources, the JSON paths that field selectors may use. `None` for built-in
    /// kinds, whose strategy lists the selectable fields.
    pub custom_selectable_fields: Option<Vec<String>>,
    /// For custom resources, the structural schema from the CRD. It is also applied to objects when
    /// they are read, regardless of when they were stored.
    pub custom_schema: Option<Arc<structural::StructuralSchema>>,
    /// For custom resources, whether a webhook converts between versions. Otherwise versions differ
    /// only in `apiVersion`.
    pub has_conversion_webhook: bool,
    /// The name of the schema in OpenAPI documents, such as `io.k8s.api.core.v1.Pod`. Empty if
    /// there is no built-in schema.
    pub schema_name: String,
}

impl ResourceType {
    pub fn gvk(&self) -> Gvk {
        Gvk {
            group: self.group.clone(),
            version: self.version.clone(),
            kind: self.kind.clone(),
        }
    }

    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the resource name used in messages, such as `pods` or `deployments.apps`.
    pub fn group_resource(&self) -> String {
        if self.group.is_empty() {
            self.plural.clone()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// Returns the kind name used in messages, such as `Pod` or `Deployment.apps`.
    pub fn group_kind(&self) -> String {
        if self.group.is_empty() {
            self.kind.clone()
        } else {
            format!("{}.{}", self.kind, self.group)
        }
    }

    /// Returns what metadata validation needs to know about this resource type.
    pub fn meta_rules(&self) -> MetaRules {
        MetaRules {
            name_rule: self.strategy.name_rule,
            namespaced: self.namespaced,
            needs_finalizer_domain: !self.schema_name.is_empty()
                && self.kind != "Event"
                && !matches!(
                    &*self.group,
                    "admissionregistration.k8s.io"
                        | "apiextensions.k8s.io"
                        | "apiregistration.k8s.io"
                        | "coordination.k8s.io"
                        | "node.k8s.io"
                        | "policy"
                ),
        }
    }

    pub fn is_stored(&self) -> bool {
        self.persistence != Persistence::Virtual
    }

    /// Returns the storage key of an object. `ns` is ignored for cluster-scoped resources.
    pub fn storage_key(&self, ns: &str, name: &str) -> String {
        if self.namespaced {
            format!("{}/{ns}/{name}", self.key_prefix)
        } else {
            format!("{}/{name}", self.key_prefix)
        }
    }

    /// Returns the key prefix of all objects, or of those in namespace `ns`. The prefix ends with a
    /// slash.
    pub fn storage_prefix(&self, ns: Option<&str>) -> String {
        match ns {
            Some(ns) if self.namespaced && !ns.is_empty() => {
                [&self.key_prefix, "/", ns, "/"].concat()
            }
            _ => [&self.key_prefix, "/"].concat(),
        }
    }

    /// Extracts the namespace and name from a storage key. Returns `None` if the key does not
    /// belong to this resource type.
    pub fn parse_storage_key(&self, storage_key: &[u8]) -> Option<ObjectKey> {
        let rest = std::str::from_utf8(storage_key)
            .ok()?
            .strip_prefix(self.key_prefix.as_str())?
            .strip_prefix('/')?;
        let key = if self.namespaced {
            let (ns, name) = rest.split_once('/')?;
            ObjectKey::new(ns, name)
        } else {
            ObjectKey::new("", rest)
        };
        (!key.name.is_empty()
            && !key.name.contains('/')
            && (key.namespace.is_empty() != self.namespaced))
            .then_some(key)
    }

    /// Returns whether the main resource supports `verb`.
    pub fn has_verb(&self, verb: Verb) -> bool {
        self.verbs.contains(verb)
    }

    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|s| s.name == name)
    }

    /// Returns whether the resource has a `status` subresource, in which case the status can be
    /// updated only through it.
    pub fn has_status(&self) -> bool {
        self.subresource("status").is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verb_set_parses_and_iterates_in_discovery_order() {
        let set = VerbSet::parse("get,watch,create", ',').unwrap();
        assert_eq!(
            set.iter().map(Verb::as_str).collect::<Vec<_>>(),
            ["create", "get", "watch"]
        );
        assert!(!set.contains(Verb::Delete));
        assert_eq!(VerbSet::parse("get,fly", ','), None);
    }
}
