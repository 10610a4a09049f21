//! The `components.schemas` section of an OpenAPI document: the schemas of its kinds and all
//! schemas that they reference, with their `x-kubernetes-*` extensions.

use std::collections::BTreeSet;

use kontiki_tree::{Map, Value, json};

use super::{schema_name, schema_ref};
use crate::resource_type::ResourceType;
use crate::schema;

const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";

/// Returns the schemas for a document that covers these resource types.
pub(super) fn collect(resource_types: &[&ResourceType]) -> Value {
    let mut out: Map = Map::new();
    let mut pending: Vec<String> = [DELETE_OPTIONS, STATUS, LIST_META, OBJECT_META]
        .map(String::from)
        .to_vec();
    for resource_type in resource_types {
        let name = schema_name(resource_type);
        if resource_type.schema_name.is_empty() {
            out.insert(
                name.as_str().into(),
                super::custom::schema_v3(resource_type),
            );
        } else {
            pending.push(name.clone());
        }
        out.insert(
            format!("{name}List").into(),
            list_schema(resource_type, &name),
        );
        for subresource in &resource_type.subresources {
            pending.extend(schema::schema_name(&subresource.gvk).map(String::from));
        }
    }
    let mut seen: BTreeSet<String> = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !seen.insert(name.clone()) {
            continue;
        }
        if let Some(node) = super::builtin::schema(&name) {
            pending.extend(schema::references(&node).into_iter().map(String::from));
            out.insert(name.into(), node);
        }
    }
    for resource_type in resource_types {
        set_gvk_extension(
            &mut out,
            &schema_name(resource_type),
            &resource_type.group,
            &resource_type.version,
            &resource_type.kind,
        );
        for subresource in &resource_type.subresources {
            if let Some(name) = schema::schema_name(&subresource.gvk) {
                set_gvk_extension(
                    &mut out,
                    name,
                    &subresource.gvk.group,
                    &subresource.gvk.version,
                    &subresource.gvk.kind,
                );
            }
        }
    }
    Value::Object(out)
}

fn set_gvk_extension(out: &mut Map, name: &str, group: &str, version: &str, kind: &str) {
    if let Some(Value::Object(map)) = out.get_mut(name) {
        map.insert(
            "x-kubernetes-group-version-kind".into(),
            json!([{"group": group, "version": version, "kind": kind}]),
        );
    }
}

fn list_schema(resource_type: &ResourceType, item_name: &str) -> Value {
    json!({
        "description": format!("{} is a list of {}.", resource_type.list_kind, resource_type.kind),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": { "type": "string" },
            "kind": { "type": "string" },
            "metadata": { "allOf": [schema_ref(LIST_META)] },
            "items": { "type": "array", "items": { "allOf": [schema_ref(item_name)] } },
        },
        "x-kubernetes-group-version-kind": [{
            "group": resource_type.group,
            "version": resource_type.version,
            "kind": resource_type.list_kind,
        }],
    })
}
