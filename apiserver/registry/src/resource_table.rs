//! The [`Registry`] of served resource types. Built-in types come from `data/schema.txt`; custom
//! resources are added and removed at run time.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::object::Gvk;

use crate::resource_type::{Persistence, ResourceType, Subresource, VerbSet};
use crate::schema::source::{self, Entry};
use crate::strategy;

/// The order of groups in discovery (kube-aggregator priorities). Other groups follow, sorted by
/// name.
pub const GROUP_ORDER: &[&str] = &[
    "",
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "storagemigration.k8s.io",
];

/// An API group and its served versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Empty for the core group.
    pub name: String,
    /// The preferred version comes first.
    pub versions: Vec<String>,
}

/// The error for adding a resource type whose plural name or kind is already registered in its
/// group version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{gvk} ({plural}) is already served")]
pub struct AlreadyRegistered {
    pub gvk: Gvk,
    pub plural: String,
}

/// All served resource types. Cloning is cheap, so the server makes changes by replacing the whole
/// registry.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    /// Keyed by group, version and plural name. Apart from the order of groups, iteration order is
    /// discovery order.
    by_name: BTreeMap<(String, String, String), Arc<ResourceType>>,
    by_kind: BTreeMap<Gvk, Arc<ResourceType>>,
}

impl Registry {
    /// Creates a registry of the built-in resource types.
    pub fn builtin() -> Self {
        let mut registry = Self::default();
        for entry in source::entries("resource").filter(|entry| !entry.has("aggregated")) {
            registry
                .add(parse_resource(entry))
                .expect("the schema contains no duplicate resource types");
        }
        registry
    }

    /// Adds a resource type, such as one version of a custom resource.
    pub fn add(
        &mut self,
        resource_type: ResourceType,
    ) -> Result<Arc<ResourceType>, AlreadyRegistered> {
        let name = (
            resource_type.group.clone(),
            resource_type.version.clone(),
            resource_type.plural.clone(),
        );
        let gvk = resource_type.gvk();
        if self.by_name.contains_key(&name) || self.by_kind.contains_key(&gvk) {
            return Err(AlreadyRegistered {
                gvk,
                plural: resource_type.plural,
            });
        }
        let resource_type = Arc::new(resource_type);
        self.by_name.insert(name, resource_type.clone());
        self.by_kind.insert(gvk, resource_type.clone());
        Ok(resource_type)
    }

    pub fn remove(&mut self, gvk: &Gvk) -> Option<Arc<ResourceType>> {
        let resource_type = self.by_kind.remove(gvk)?;
        self.by_name.remove(&(
            resource_type.group.clone(),
            resource_type.version.clone(),
            resource_type.plural.clone(),
        ));
        Some(resource_type)
    }

    /// Looks up a resource type by the group, version and plural name in a URL path.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<Arc<ResourceType>> {
        self.by_name
            .get(&(group.into(), version.into(), plural.into()))
            .cloned()
    }

    /// Looks up a resource type by kind.
    pub fn kind(&self, gvk: &Gvk) -> Option<Arc<ResourceType>> {
        self.by_kind.get(gvk).cloned()
    }

    /// Iterates over all resource types, sorted by group, version and plural name.
    pub fn resource_types(&self) -> impl Iterator<Item = &Arc<ResourceType>> {
        self.by_name.values()
    }

    /// Iterates over the resource types of one group version, sorted by plural name.
    pub fn resource_types_in<'a>(
        &'a self,
        group: &'a str,
        version: &'a str,
    ) -> impl Iterator<Item = &'a Arc<ResourceType>> {
        self.resource_types()
            .filter(move |r| r.group == group && r.version == version)
    }

    /// Iterates over one resource type per storage prefix, which is enough to read the whole store.
    /// If several versions share storage, yields the storage version.
    pub fn storage_types(&self) -> impl Iterator<Item = &Arc<ResourceType>> {
        self.resource_types()
            .filter(|r| r.is_stored() && r.gvk() == r.storage_gvk)
    }

    /// Returns the resource type that a storage key belongs to.
    pub fn resource_type_for_key(&self, key: &[u8]) -> Option<&Arc<ResourceType>> {
        self.storage_types()
            .find(|r| r.parse_storage_key(key).is_some())
    }

    /// Returns the groups in discovery order, starting with the core group.
    pub fn groups(&self) -> Vec<Group> {
        let mut groups: BTreeMap<(usize, &str), Vec<&str>> = BTreeMap::new();
        for resource_type in self.resource_types() {
            let priority = GROUP_ORDER
                .iter()
                .position(|g| *g == resource_type.group)
                .unwrap_or(GROUP_ORDER.len());
            let versions = groups.entry((priority, &resource_type.group)).or_default();
            if !versions.contains(&resource_type.version.as_str()) {
                versions.push(&resource_type.version);
            }
        }
        let to_group = |((_, name), mut versions): ((usize, &str), Vec<&str>)| {
            versions.sort_by_key(|v| std::cmp::Reverse(version_rank(v)));
            Group {
                name: name.into(),
                versions: versions.into_iter().map(Into::into).collect(),
            }
        };
        groups.into_iter().map(to_group).collect()
    }

    /// Returns whether any resource type of the group is served.
    pub fn has_group(&self, group: &str) -> bool {
        self.resource_types().any(|r| r.group == group)
    }

    /// Returns whether any resource type of the group version is served.
    pub fn has_version(&self, group: &str, version: &str) -> bool {
        self.resource_types_in(group, version).next().is_some()
    }
}

/// Returns a sort key for API versions (apimachinery `version.CompareKubeAwareVersionStrings`). GA
/// ranks above beta, beta above alpha, and higher numbers above lower ones.
pub fn version_rank(version: &str) -> (u8, u32, u32) {
    let parse = || {
        let rest = version.strip_prefix('v')?;
        let digits = rest
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len());
        let major: u32 = rest[..digits].parse().ok()?;
        let (stage, minor) = match &rest[digits..] {
            "" => (3, 0),
            s if s.starts_with("beta") => (2, s[4..].parse().ok()?),
            s if s.starts_with("alpha") => (1, s[5..].parse().ok()?),
            _ => return None,
        };
        Some((stage, major, minor))
    };
    parse().unwrap_or((0, 0, 0))
}

/// Returns the resource types of `metrics.k8s.io`. They are in no registry, because the aggregation
/// layer serves them.
pub fn metrics_resource_types() -> Vec<ResourceType> {
    let entries = source::entries("resource").filter(|entry| entry.has("aggregated"));
    entries.map(parse_resource).collect()
}

fn parse_resource(entry: &Entry) -> ResourceType {
    let gvk = entry.kind_in(entry);
    let (_, plural) = entry.split_name('/');
    let (persistence, key_prefix) = match entry.get("key") {
        Some(key) => (Persistence::Stored, key.into()),
        None => (
            Persistence::Virtual,
            format!("/virtual/{plural}.{}", gvk.group),
        ),
    };
    let subresources = entry.children.iter().map(|subresource| Subresource {
        name: subresource.name.into(),
        gvk: subresource.kind_in(entry),
        verbs: parse_verbs(subresource),
    });
    ResourceType {
        list_kind: format!("{}List", gvk.kind),
        plural: plural.into(),
        singular: entry.get("singular").unwrap_or_default().into(),
        short_names: entry.list("shortNames"),
        namespaced: entry.has("namespaced"),
        verbs: parse_verbs(entry),
        subresources: subresources.collect(),
        categories: entry.list("categories"),
        key_prefix,
        storage_version_hash: entry.get("storageVersionHash").unwrap_or_default().into(),
        persistence,
        storage_gvk: strategy::table::storage_gvk_for(&gvk),
        strategy: strategy::table::strategy_for(&gvk),
        custom_selectable_fields: None,
        custom_schema: None,
        has_conversion_webhook: false,
        schema_name: crate::schema::schema_name(&gvk).unwrap_or_default().into(),
        group: gvk.group,
        version: gvk.version,
        kind: gvk.kind,
    }
}

fn parse_verbs(entry: &Entry) -> VerbSet {
    VerbSet::parse(entry.require("verbs"), ',').expect("the schema names only known verbs")
}
