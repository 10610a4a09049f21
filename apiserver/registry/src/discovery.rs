//! API discovery documents, in the legacy format and in the aggregated discovery format.

use base64::Engine as _;
use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::resource_table::{Group, Registry};
use crate::resource_type::{ResourceType, Subresource, VerbSet};

/// The content type of aggregated discovery responses.
pub const AGGREGATED_CONTENT_TYPE: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Builds the response to `GET /api`. `server_addr` is the `host:port` that clients connect to.
pub fn api_versions(server_addr: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": server_addr}],
    })
}

/// Builds the response to `GET /apis`.
pub fn api_groups(registry: &Registry) -> Value {
    let groups: Vec<Value> = registry
        .groups()
        .iter()
        .filter(|g| !g.name.is_empty())
        .map(|g| Value::Object(group_fields(g)))
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// Builds the response to `GET /apis/{group}`. Returns `None` if the group is not served.
pub fn api_group(registry: &Registry, group: &str) -> Option<Value> {
    let group = registry
        .groups()
        .into_iter()
        .find(|g| g.name == group && !g.name.is_empty())?;
    let mut fields = group_fields(&group);
    fields.insert("kind".into(), json!("APIGroup"));
    fields.insert("apiVersion".into(), json!("v1"));
    Some(Value::Object(fields))
}

fn group_fields(group: &Group) -> Map {
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|v| json!({"groupVersion": format!("{}/{v}", group.name), "version": v}))
        .collect();
    let mut fields = Map::new();
    fields.insert("name".into(), json!(group.name));
    fields.insert(
        "preferredVersion".into(),
        versions.first().cloned().unwrap_or_default(),
    );
    fields.insert("versions".into(), Value::Array(versions.into()));
    fields
}

/// Builds the response to `GET /api/v1` or `GET /apis/{group}/{version}`. Returns `None` if the
/// group version is not served.
pub fn resource_list(registry: &Registry, group: &str, version: &str) -> Option<Value> {
    let mut resources = Vec::new();
    for resource_type in registry.resource_types_in(group, version) {
        resources.push(api_resource(resource_type));
        resources.extend(
            resource_type
                .subresources
                .iter()
                .map(|s| api_subresource(resource_type, s)),
        );
    }
    if resources.is_empty() {
        return None;
    }
    let mut list =
        json!({"kind": "APIResourceList", "groupVersion": version, "resources": resources});
    if !group.is_empty() {
        // Upstream has never set `apiVersion` on the core group's list, so only the other groups
        // get one.
        list["apiVersion"] = json!("v1");
        list["groupVersion"] = json!(format!("{group}/{version}"));
    }
    Some(list)
}

/// Returns the `storageVersionHash` of a resource that is stored as `gvk`. Storage version
/// migrators watch it for changes.
pub fn storage_version_hash(gvk: &Gvk) -> String {
    let digest = Sha256::digest(format!("{}/{}/{}", gvk.group, gvk.version, gvk.kind));
    base64::engine::general_purpose::STANDARD.encode(&digest[..8])
}

fn verb_names(set: VerbSet) -> Vec<&'static str> {
    set.iter().map(|v| v.as_str()).collect()
}

fn api_resource(resource_type: &ResourceType) -> Value {
    let mut entry = json!({
        "name": resource_type.plural,
        "singularName": resource_type.singular,
        "namespaced": resource_type.namespaced,
        "kind": resource_type.kind,
        "verbs": verb_names(resource_type.verbs),
    });
    add_short_names_and_categories(&mut entry, resource_type);
    if !resource_type.storage_version_hash.is_empty() {
        entry["storageVersionHash"] = json!(resource_type.storage_version_hash);
    }
    entry
}

fn add_short_names_and_categories(entry: &mut Value, resource_type: &ResourceType) {
    if !resource_type.short_names.is_empty() {
        entry["shortNames"] = json!(resource_type.short_names);
    }
    if !resource_type.categories.is_empty() {
        entry["categories"] = json!(resource_type.categories);
    }
}

fn api_subresource(resource_type: &ResourceType, sub: &Subresource) -> Value {
    let mut entry = json!({
        "name": format!("{}/{}", resource_type.plural, sub.name),
        "singularName": "",
        "namespaced": resource_type.namespaced,
        "kind": sub.gvk.kind,
        "verbs": verb_names(sub.verbs),
    });
    if sub.gvk.group != resource_type.group || sub.gvk.version != resource_type.version {
        entry["group"] = json!(sub.gvk.group);
        entry["version"] = json!(sub.gvk.version);
    }
    entry
}

/// Builds the aggregated discovery response (`apidiscovery.k8s.io/v2` `APIGroupDiscoveryList`) for
/// `GET /api` if `is_core`, otherwise for `GET /apis`.
pub fn aggregated(registry: &Registry, is_core: bool) -> Value {
    let groups = registry.groups();
    let items: Vec<Value> = groups
        .iter()
        .filter(|g| g.name.is_empty() == is_core)
        .map(|g| group_discovery(registry, g))
        .collect();
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    })
}

fn group_discovery(registry: &Registry, group: &Group) -> Value {
    let version = |v: &String| {
        let resources: Vec<Value> = registry
            .resource_types_in(&group.name, v)
            .map(|r| resource_discovery(r))
            .collect();
        json!({"version": v, "freshness": "Current", "resources": resources})
    };
    let versions: Vec<Value> = group.versions.iter().map(version).collect();
    let mut metadata = json!({"creationTimestamp": null});
    if !group.name.is_empty() {
        metadata["name"] = json!(group.name);
    }
    json!({"metadata": metadata, "versions": versions})
}

fn resource_discovery(resource_type: &ResourceType) -> Value {
    let mut entry = json!({
        "resource": resource_type.plural,
        "responseKind": {
            "group": resource_type.group,
            "version": resource_type.version,
            "kind": resource_type.kind,
        },
        "scope": if resource_type.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": resource_type.singular,
        "verbs": verb_names(resource_type.verbs),
    });
    add_short_names_and_categories(&mut entry, resource_type);
    if !resource_type.subresources.is_empty() {
        let sub = |s: &Subresource| {
            json!({
                "subresource": s.name,
                "responseKind": {
                    "group": s.gvk.group,
                    "version": s.gvk.version,
                    "kind": s.gvk.kind,
                },
                "verbs": verb_names(s.verbs),
            })
        };
        entry["subresources"] = resource_type.subresources.iter().map(sub).collect();
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_version_hash_matches_upstream() {
        assert_eq!(
            storage_version_hash(&Gvk::from_api_version("v1", "Pod")),
            "xPOwRZ+Yhw8="
        );
        assert_eq!(
            storage_version_hash(&Gvk::from_api_version("apps/v1", "Deployment")),
            "8aSe+NMegvE="
        );
    }
}
