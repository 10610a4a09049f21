//! The OpenAPI v3 documents: an index, and one document per group version. The single OpenAPI v2
//! document is in [`v2`].
//!
//! kubectl reads them to learn whether the server validates fields (the kind has a PATCH operation
//! with a `fieldValidation` parameter), to find merge keys, and for `kubectl explain`. The hashes
//! in the index are computed without building the documents.

mod builtin;
mod custom;
mod descriptions;
pub mod gnostic;
mod paths;
mod schemas;
pub mod v2;

use kontiki_machinery::hash::Fnv64;
use kontiki_tree::{Map, Value, json};

use crate::resource_table::Registry;
use crate::resource_type::ResourceType;

/// The Kubernetes version in the `info` section of the documents.
pub const KUBERNETES_VERSION: &str = "v1.37.0";

/// Returns the path of a group version below `/openapi/v3/`, which is also its key in the index.
pub fn group_version_path(group: &str, version: &str) -> String {
    if group.is_empty() {
        format!("api/{version}")
    } else {
        format!("apis/{group}/{version}")
    }
}

/// Builds the response to `GET /openapi/v3`.
pub fn index(registry: &Registry) -> Value {
    let mut paths = Map::new();
    for group in registry.groups() {
        for version in &group.versions {
            let key = group_version_path(&group.name, version);
            let hash = hash(registry, &group.name, version);
            paths.insert(
                key.as_str().into(),
                json!({"serverRelativeURL": format!("/openapi/v3/{key}?hash={hash}")}),
            );
        }
    }
    json!({"paths": paths})
}

/// Returns a hexadecimal hash that changes whenever the document of a group version does. It
/// consists of two FNV-1a hashes of the document's inputs.
pub fn hash(registry: &Registry, group: &str, version: &str) -> String {
    let mut input = format!(
        "{KUBERNETES_VERSION} {} {group}/{version}",
        env!("CARGO_PKG_VERSION")
    );
    for resource_type in registry.resource_types_in(group, version) {
        input.push_str(&format!(
            " {} {} {:?} {:?} {}",
            resource_type.plural,
            resource_type.kind,
            resource_type.verbs,
            resource_type.subresources,
            resource_type.schema_name
        ));
        // Clients cache a document until its hash changes, so the hash must cover CRD schemas.
        input.push_str(
            &resource_type
                .custom_schema
                .as_ref()
                .map_or_else(String::new, |custom| format!(" {:016X}", custom.hash())),
        );
    }
    format!(
        "{:016X}{:016X}",
        Fnv64::new().chain(&input).finish(),
        Fnv64::with_seed(0x6c62_272e_07bb_0142)
            .chain(&input)
            .finish()
    )
}

/// Builds the document of a group version, for `GET /openapi/v3/api/v1` and
/// `GET /openapi/v3/apis/{group}/{version}`.
pub fn document(registry: &Registry, group: &str, version: &str) -> Option<Value> {
    let resource_types: Vec<&ResourceType> = registry
        .resource_types_in(group, version)
        .map(|r| &**r)
        .collect();
    if resource_types.is_empty() {
        return None;
    }
    let mut path_items = Map::new();
    for resource_type in &resource_types {
        paths::add_resource_paths(&mut path_items, resource_type);
    }
    Some(json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": KUBERNETES_VERSION},
        "paths": path_items,
        "components": {"schemas": schemas::collect(&resource_types)},
    }))
}

/// Returns the schema name of a resource type. A custom resource gets a name in the built-in style,
/// such as `com.example.v1.CronTab`.
fn schema_name(resource_type: &ResourceType) -> String {
    if resource_type.schema_name.is_empty() {
        let group: Vec<&str> = resource_type.group.rsplit('.').collect();
        format!(
            "{}.{}.{}",
            group.join("."),
            resource_type.version,
            resource_type.kind
        )
    } else {
        resource_type.schema_name.clone()
    }
}

fn schema_ref(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

#[cfg(test)]
mod tests {
    use kontiki_base::object::Gvk;

    use super::*;

    #[test]
    fn enum_fields_list_their_values() {
        let doc = document(&Registry::builtin(), "", "v1").unwrap();
        let port = &doc["components"]["schemas"]["io.k8s.api.core.v1.ContainerPort"];
        assert_eq!(
            port["properties"]["protocol"]["enum"],
            json!(["SCTP", "TCP", "UDP"])
        );
    }

    #[test]
    fn every_group_version_has_a_document_that_kubectl_can_use() {
        let registry = Registry::builtin();
        for resource_type in registry.resource_types() {
            let doc = document(&registry, &resource_type.group, &resource_type.version).unwrap();
            let schemas = &doc["components"]["schemas"];
            for name in crate::schema::references(&doc) {
                assert!(
                    schemas.get(name).is_some(),
                    "{name} is referenced in {} but not defined",
                    resource_type.api_version()
                );
            }
            let has_patch_operation = |gvk: &Gvk| {
                doc["paths"]
                    .as_object()
                    .unwrap()
                    .values()
                    .filter_map(|p| p.get("patch"))
                    .any(|op| {
                        op["x-kubernetes-group-version-kind"]
                            == json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})
                            && op["parameters"]
                                .as_array()
                                .unwrap()
                                .iter()
                                .any(|p| p["name"] == "fieldValidation")
                    })
            };
            assert_eq!(
                has_patch_operation(&resource_type.gvk()),
                resource_type.has_verb(crate::resource_type::Verb::Patch),
                "{}",
                resource_type.gvk()
            );
            let schema = &schemas[schema_name(resource_type)];
            assert_eq!(
                schema["x-kubernetes-group-version-kind"][0]["kind"],
                resource_type.kind.as_str()
            );
        }
    }

    #[test]
    fn v3_schemas_have_merge_keys() {
        let doc = document(&Registry::builtin(), "", "v1").unwrap();
        let spec = &doc["components"]["schemas"]["io.k8s.api.core.v1.PodSpec"]["properties"];
        assert_eq!(spec["containers"]["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(
            spec["containers"]["x-kubernetes-list-map-keys"],
            json!(["name"])
        );
        assert_eq!(
            spec["volumes"]["x-kubernetes-patch-strategy"],
            "merge,retainKeys"
        );
        let port = &doc["components"]["schemas"]["io.k8s.api.core.v1.ContainerPort"]["properties"]
            ["protocol"];
        assert_eq!(port["default"], "TCP");
        let pod = &doc["components"]["schemas"]["io.k8s.api.core.v1.Pod"]["properties"]["spec"];
        assert_eq!(
            pod["allOf"][0]["$ref"],
            "#/components/schemas/io.k8s.api.core.v1.PodSpec"
        );
        assert!(
            pod["description"]
                .as_str()
                .unwrap()
                .starts_with("Specification of the desired behavior")
        );
    }

    #[test]
    fn required_fields_match_upstream() {
        let registry = Registry::builtin();
        for (group, name, required) in [
            (
                "authentication.k8s.io",
                "authentication.v1.TokenReview",
                json!(["spec"]),
            ),
            ("", "core.v1.Pod", Value::Null),
            ("", "core.v1.SecretKeySelector", json!(["key"])),
            ("", "core.v1.Container", json!(["name"])),
            ("", "core.v1.Event", json!(["involvedObject", "metadata"])),
            ("events.k8s.io", "events.v1.Event", json!(["eventTime"])),
        ] {
            let doc = document(&registry, group, "v1").unwrap();
            let schema = &doc["components"]["schemas"][format!("io.k8s.api.{name}")];
            assert!(schema.is_object(), "{name}");
            assert_eq!(schema["required"], required, "{name}");
        }
    }

    #[test]
    fn hash_changes_only_with_its_resource_types() {
        let mut registry = Registry::builtin();
        let before = (hash(&registry, "apps", "v1"), hash(&registry, "", "v1"));
        registry.remove(&Gvk::from_api_version("apps/v1", "ReplicaSet"));
        assert_ne!(hash(&registry, "apps", "v1"), before.0);
        assert_eq!(hash(&registry, "", "v1"), before.1);
    }

    /// Collects the paths of the empty lists and maps, which a Go client omits when it re-encodes
    /// the document.
    fn empty_collections(value: &Value, path: &str, found: &mut Vec<String>) {
        let is_map_keyword = ["/properties", "/content", "/responses"]
            .iter()
            .any(|keyword| path.ends_with(keyword));
        match value {
            Value::Array(items) if items.is_empty() => found.push(path.to_owned()),
            Value::Object(map) if map.is_empty() && is_map_keyword => found.push(path.to_owned()),
            Value::Array(items) => items
                .iter()
                .for_each(|item| empty_collections(item, path, found)),
            Value::Object(map) => map
                .iter()
                .for_each(|(key, item)| empty_collections(item, &format!("{path}/{key}"), found)),
            _ => {}
        }
    }

    #[test]
    fn v3_documents_have_no_empty_collections() {
        let registry = Registry::builtin();
        let mut found = Vec::new();
        for group in registry.groups() {
            for version in &group.versions {
                empty_collections(
                    &document(&registry, &group.name, version).unwrap(),
                    "",
                    &mut found,
                );
            }
        }
        assert_eq!(found, [""; 0]);
    }
}
