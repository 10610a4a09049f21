//! Builds a `ResourceType` from each version of a CRD.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_registry::discovery::storage_version_hash;
use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::printers::custom::CustomColumns;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::{Persistence, ResourceType, Subresource, Verb, VerbSet};
use kontiki_registry::strategy::CUSTOM_RESOURCE_STRATEGY;
use kontiki_registry::strategy::crd::storage_version;
use kontiki_registry::structural::StructuralSchema;
use kontiki_tree::Value;

use super::naming;
use crate::storage::resources::conversion_webhook::ConversionWebhook;
use crate::storage::resources::custom::CustomResourceInfo;
use crate::storage::resources::served::ServedResources;

/// Builds a resource type for each served version. `names` are the accepted names, and `previous`
/// looks up a version's earlier data for reuse.
pub(crate) fn served_types(
    crd: &Value,
    names: &Value,
    previous: impl Fn(&Gvk) -> Option<Arc<CustomResourceInfo>>,
) -> Vec<(ResourceType, CustomResourceInfo)> {
    let Some(storage) = storage_version(crd) else {
        return Vec::new();
    };
    let served = list_at(crd, &["spec", "versions"])
        .iter()
        .filter(|v| v["served"] == true);
    let mut types: Vec<_> = served
        .map(|version| build_version(crd, names, version, str_at(storage, &["name"]), &previous))
        .collect();
    let previous_conversion = types
        .iter()
        .find_map(|(resource_type, _)| previous(&resource_type.gvk())?.conversion.clone());
    let conversion = ConversionWebhook::for_crd(crd, storage_type(crd), previous_conversion);
    for (resource_type, custom) in &mut types {
        resource_type.has_conversion_webhook = conversion.is_some();
        custom.conversion.clone_from(&conversion);
    }
    types
}

/// Builds the resource type of the storage version, even if that version is not served. It has no
/// schema, so objects are returned exactly as stored.
pub(crate) fn storage_type(crd: &Value) -> Option<Arc<ResourceType>> {
    let storage = storage_version(crd)?;
    let (resource_type, _) = build_version(
        crd,
        &crd["spec"]["names"],
        storage,
        str_at(storage, &["name"]),
        &|_| None,
    );
    Some(Arc::new(ResourceType {
        custom_schema: None,
        ..resource_type
    }))
}

fn build_version(
    crd: &Value,
    names: &Value,
    version: &Value,
    storage: &str,
    previous: &impl Fn(&Gvk) -> Option<Arc<CustomResourceInfo>>,
) -> (ResourceType, CustomResourceInfo) {
    let group = str_at(crd, &["spec", "group"]).to_owned();
    let gvk = |version: &str| Gvk {
        group: group.clone(),
        version: version.into(),
        kind: str_at(names, &["kind"]).into(),
    };
    let version_gvk = gvk(str_at(version, &["name"]));
    let openapi = &version["schema"]["openAPIV3Schema"];
    let unchanged = previous(&version_gvk)
        .map(|custom| custom.schema.clone())
        .filter(|schema| schema.hash() == StructuralSchema::compute_hash(openapi));
    let schema = unchanged.unwrap_or_else(|| Arc::new(StructuralSchema::new(openapi)));
    let custom = build_info(crd, version, &version_gvk, schema.clone());
    let list = |field: &str| {
        list_at(names, &[field])
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let name_or = |field: &str, default: String| match str_at(names, &[field]) {
        "" => default,
        name => name.to_owned(),
    };
    let selectable = list_at(version, &["selectableFields"])
        .iter()
        .filter_map(|f| f["jsonPath"].as_str());
    let plural = str_at(names, &["plural"]).to_owned();
    let resource_type = ResourceType {
        version: version_gvk.version.clone(),
        kind: version_gvk.kind.clone(),
        list_kind: name_or("listKind", format!("{}List", version_gvk.kind)),
        singular: name_or("singular", version_gvk.kind.to_lowercase()),
        short_names: list("shortNames"),
        namespaced: crd["spec"]["scope"] == "Namespaced",
        verbs: Verb::ALL
            .iter()
            .fold(VerbSet::default(), |set, verb| set.with(*verb)),
        subresources: build_subresources(version, &version_gvk),
        categories: list("categories"),
        key_prefix: format!("/registry/{group}/{plural}"),
        storage_version_hash: storage_version_hash(&gvk(storage)),
        persistence: Persistence::Stored,
        storage_gvk: gvk(storage),
        strategy: &CUSTOM_RESOURCE_STRATEGY,
        schema_name: String::new(),
        custom_selectable_fields: Some(selectable.map(str::to_owned).collect()),
        custom_schema: Some(schema),
        has_conversion_webhook: false,
        group,
        plural,
    };
    (resource_type, custom)
}

fn build_subresources(version: &Value, version_gvk: &Gvk) -> Vec<Subresource> {
    let verbs = VerbSet::default()
        .with(Verb::Get)
        .with(Verb::Patch)
        .with(Verb::Update);
    let scale = Gvk {
        group: "autoscaling".into(),
        version: "v1".into(),
        kind: "Scale".into(),
    };
    let candidates = [("status", version_gvk.clone()), ("scale", scale)];
    let enabled = candidates
        .into_iter()
        .filter(|(name, _)| version["subresources"][*name].is_object());
    enabled
        .map(|(name, gvk)| Subresource {
            name: name.into(),
            gvk,
            verbs,
        })
        .collect()
}

fn build_info(
    crd: &Value,
    version: &Value,
    version_gvk: &Gvk,
    schema: Arc<StructuralSchema>,
) -> CustomResourceInfo {
    let scale = &version["subresources"]["scale"];
    let path = |field: &str| str_at(scale, &[field]).trim_start_matches('.').to_owned();
    let warning = || {
        version["deprecationWarning"].as_str().map_or_else(
            || {
                format!(
                    "{} {} is deprecated",
                    version_gvk.api_version(),
                    version_gvk.kind
                )
            },
            str::to_owned,
        )
    };
    CustomResourceInfo {
        columns: CustomColumns::from_crd_version(version),
        schema,
        scale_paths: scale.is_object().then(|| {
            [
                "specReplicasPath",
                "statusReplicasPath",
                "labelSelectorPath",
            ]
            .map(path)
        }),
        deprecation_warning: (version["deprecated"] == true).then(warning),
        conversion: None,
        terminating: crd["metadata"]["deletionTimestamp"].is_string(),
    }
}

/// Returns the built-in resources plus those of the CRDs whose names are accepted. Unchanged
/// schemas are reused from `previous`.
pub(crate) fn served_resources(crds: &[Value], previous: &ServedResources) -> ServedResources {
    let mut registry = Registry::builtin();
    let mut custom_resources = BTreeMap::new();
    for (crd, naming) in crds.iter().zip(naming::decide_names(crds)) {
        if !naming.is_served(crd) {
            continue;
        }
        for (resource_type, custom) in served_types(crd, &naming.accepted, |gvk| {
            previous.custom_resources.get(gvk).cloned()
        }) {
            let gvk = resource_type.gvk();
            if registry.add(resource_type).is_ok() {
                custom_resources.insert(gvk, Arc::new(custom));
            }
        }
    }
    ServedResources::new(registry, custom_resources)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_tree::json;

    fn test_crd(plural: &str, kind: &str) -> Value {
        let version = |name: &str, storage: bool| {
            json!({
                "name": name,
                "served": true,
                "storage": storage,
                "subresources": { "status": {} },
                "schema": { "openAPIV3Schema": { "type": "object" } },
            })
        };
        let names = json!({"plural": plural, "kind": kind, "listKind": format!("{kind}List")});
        json!({
            "metadata": { "name": format!("{plural}.ex.com") },
            "spec": {
                "group": "ex.com",
                "scope": "Namespaced",
                "names": names,
                "versions": [version("v1", true), version("v2", false)],
            },
        })
    }

    #[test]
    fn crd_adds_one_resource_type_per_version() {
        let served = served_resources(&[test_crd("foos", "Foo")], &ServedResources::builtin());
        for version in ["v1", "v2"] {
            let resource_type = served.registry.resource("ex.com", version, "foos").unwrap();
            assert_eq!(
                (
                    resource_type.list_kind.as_str(),
                    resource_type.singular.as_str(),
                    resource_type.key_prefix.as_str()
                ),
                ("FooList", "foo", "/registry/ex.com/foos")
            );
            assert_eq!(resource_type.storage_gvk.version, "v1");
            assert!(resource_type.has_status() && resource_type.subresource("scale").is_none());
            assert!(served.custom_resource(&resource_type).is_some());
        }
        let pods = served.registry.resource("", "v1", "pods").unwrap();
        assert!(served.custom_resource(&pods).is_none());
        let rebuilt =
            served_resources(&[test_crd("foos", "Foo"), test_crd("bars", "Bar")], &served);
        let schema = |served: &ServedResources| {
            served
                .custom_resource(&served.registry.resource("ex.com", "v1", "foos").unwrap())
                .unwrap()
                .schema
                .clone()
        };
        assert!(
            Arc::ptr_eq(&schema(&served), &schema(&rebuilt)),
            "an unchanged schema should be reused"
        );
    }

    #[test]
    fn crd_versions_share_one_conversion_cache() {
        let mut crd = test_crd("foos", "Foo");
        crd["spec"]["conversion"] = json!({"strategy": "Webhook"});
        let served = served_resources(&[crd.clone()], &ServedResources::builtin());
        let conversion = |served: &ServedResources, version: &str| {
            let resource_type = served.registry.resource("ex.com", version, "foos").unwrap();
            assert!(resource_type.has_conversion_webhook);
            served
                .custom_resource(&resource_type)
                .unwrap()
                .conversion
                .clone()
                .unwrap()
        };
        let first = conversion(&served, "v1");
        assert!(Arc::ptr_eq(&first, &conversion(&served, "v2")));
        assert!(
            Arc::ptr_eq(
                &first,
                &conversion(&served_resources(&[crd.clone()], &served), "v2")
            ),
            "an unchanged conversion webhook should be reused"
        );
        crd["spec"]["conversion"]["webhook"] = json!({"clientConfig": {"url": "https://a"}});
        assert!(!Arc::ptr_eq(
            &first,
            &conversion(&served_resources(&[crd], &served), "v2")
        ));
    }
}
