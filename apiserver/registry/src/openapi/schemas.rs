//! The `components.schemas` section of an OpenAPI document: the schemas of its kinds and all
//! schemas that they reference, with their `x-kubernetes-*` extensions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use serde_json::{Map, Value, json};

use super::{schema_name, schema_ref};
use crate::resource_type::ResourceType;
use crate::schema;

/// A TSV table with the list type, list map keys, merge key and patch strategy of each field, and
/// the map type and unions of each type.
const MERGE_KEYS: &str = include_str!("../../data/merge-keys.tsv");
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";
const INT_OR_STRING: &str = "io.k8s.apimachinery.pkg.util.intstr.IntOrString";
const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
/// The core types that embed `LocalObjectReference`, whose `name` is optional.
const LOCAL_REFERENCES: [&str; 8] = [
    "ConfigMapEnvSource",
    "ConfigMapKeySelector",
    "ConfigMapProjection",
    "ConfigMapVolumeSource",
    "LocalObjectReference",
    "SecretEnvSource",
    "SecretKeySelector",
    "SecretProjection",
];

type Extensions = BTreeMap<(&'static str, &'static str), Vec<(&'static str, Value)>>;

/// Returns the `x-kubernetes-*` extensions, keyed by schema name and field name. The field name `.`
/// stands for the type itself.
fn extensions() -> &'static Extensions {
    static EXTENSIONS: OnceLock<Extensions> = OnceLock::new();
    EXTENSIONS.get_or_init(|| {
        let mut by_field = Extensions::new();
        for line in MERGE_KEYS.lines().skip(1) {
            let cells: Vec<&'static str> = line.split('\t').collect();
            let cell = |i: usize| cells.get(i).copied().unwrap_or("");
            let mut out = Vec::new();
            for (i, name) in [
                (3, "x-kubernetes-list-type"),
                (5, "x-kubernetes-patch-merge-key"),
                (6, "x-kubernetes-patch-strategy"),
                (7, "x-kubernetes-map-type"),
            ] {
                if !cell(i).is_empty() {
                    out.push((name, json!(cell(i))));
                }
            }
            if !cell(4).is_empty() {
                out.push((
                    "x-kubernetes-list-map-keys",
                    json!(cell(4).split(',').collect::<Vec<_>>()),
                ));
            }
            if let Some(unions) = cell(8)
                .strip_prefix("unions=")
                .and_then(|u| serde_json::from_str(u).ok())
            {
                out.push(("x-kubernetes-unions", unions));
            }
            by_field.insert((cell(0), cell(1)), out);
        }
        by_field
    })
}

/// Returns the schemas for a document that covers these resource types.
pub(super) fn collect(resource_types: &[&ResourceType]) -> Value {
    let mut out: Map<String, Value> = Map::new();
    let mut pending: Vec<String> = [DELETE_OPTIONS, STATUS, LIST_META, OBJECT_META]
        .map(String::from)
        .to_vec();
    for resource_type in resource_types {
        let name = schema_name(resource_type);
        if resource_type.schema_name.is_empty() {
            out.insert(name.clone(), super::custom::schema_v3(resource_type));
        } else {
            pending.push(name.clone());
        }
        out.insert(format!("{name}List"), list_schema(resource_type, &name));
        for subresource in &resource_type.subresources {
            pending.extend(schema::schema_name(&subresource.gvk).map(String::from));
        }
    }
    let mut seen: BTreeSet<String> = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !seen.insert(name.clone()) {
            continue;
        }
        if let Some(raw) = schema::json_schema(&name) {
            pending.extend(schema::references(raw).into_iter().map(String::from));
            out.insert(name.clone(), published_schema(&name, raw));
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

fn set_gvk_extension(
    out: &mut Map<String, Value>,
    name: &str,
    group: &str,
    version: &str,
    kind: &str,
) {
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

/// Adds the extensions to a built-in schema, and wraps its references in `allOf` where needed:
/// OpenAPI 3.0 allows no other keys next to `$ref`.
fn published_schema(name: &str, raw: &Value) -> Value {
    let mut node = raw.clone();
    match name {
        QUANTITY => {
            node["oneOf"] = json!([{"type": "string"}, {"type": "number"}]);
            remove_key(&mut node, "x-kubernetes-int-or-string");
        }
        INT_OR_STRING => {
            node["format"] = json!("int-or-string");
            node["oneOf"] = json!([{"type": "integer"}, {"type": "string"}]);
            remove_key(&mut node, "x-kubernetes-int-or-string");
        }
        _ => {}
    }
    correct_required_fields(name, &mut node);
    super::enums::add(name, &mut node);
    wrap_references(&mut node);
    for (key, value) in extensions().get(&(name, ".")).into_iter().flatten() {
        node[*key] = value.clone();
    }
    let Some(properties) = node.get_mut("properties").and_then(Value::as_object_mut) else {
        return node;
    };
    for (field, property) in properties.iter_mut() {
        for (key, value) in extensions()
            .get(&(name, field.as_str()))
            .into_iter()
            .flatten()
        {
            property[*key] = value.clone();
        }
        // `protocol` is the only key of an associative list that may be omitted.
        if field == "protocol"
            && (name.ends_with(".v1.ContainerPort") || name.ends_with(".v1.ServicePort"))
        {
            property["default"] = json!("TCP");
        }
    }
    node
}

/// Makes `required` equal upstream's. The schemas of `k8s-openapi` list every field that is not an
/// `Option` in Rust, and kubectl would reject a manifest that omits one.
fn correct_required_fields(name: &str, node: &mut Value) {
    let Some(required) = node.get_mut("required").and_then(Value::as_array_mut) else {
        return;
    };
    let core_type = name.strip_prefix("io.k8s.api.core.v1.").unwrap_or_default();
    required.retain(|field| match field.as_str() {
        Some("metadata") => core_type == "Event",
        Some("name") => !LOCAL_REFERENCES.contains(&core_type),
        _ => true,
    });
    if name == "io.k8s.api.events.v1.Event" {
        required.push("eventTime".into());
    }
    if required.is_empty() {
        remove_key(node, "required");
    }
}

fn remove_key(node: &mut Value, key: &str) {
    if let Some(map) = node.as_object_mut() {
        map.remove(key);
    }
}

fn wrap_references(node: &mut Value) {
    match node {
        Value::Object(map) => {
            // `JSONSchemaProps` has a property named `$ref`, which is not a reference.
            if map.len() > 1
                && map.get("$ref").is_some_and(Value::is_string)
                && let Some(target) = map.remove("$ref")
            {
                map.insert("allOf".into(), json!([{"$ref": target}]));
                return;
            }
            map.values_mut().for_each(wrap_references);
        }
        Value::Array(items) => items.iter_mut().for_each(wrap_references),
        _ => {}
    }
}
