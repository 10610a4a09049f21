//! The OpenAPI schemas of custom resources: the CRD's schema, plus `apiVersion`, `kind` and
//! `metadata`.

use kontiki_tree::{Value, json};

use super::descriptions::documented;
use super::schema_ref;
use crate::resource_type::ResourceType;
use crate::schema::keywords::field_schema;

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";
/// Keywords that a CRD may have and that are not part of a structural schema. Nothing validates
/// them, so they could break a client's parser.
const UNPUBLISHED_KEYWORDS: [&str; 3] = ["$schema", "example", "externalDocs"];

/// Returns the OpenAPI v3 schema of a custom resource.
pub(super) fn schema_v3(resource_type: &ResourceType) -> Value {
    let mut node = resource_type
        .custom_schema
        .as_ref()
        .map_or_else(|| json!({"type": "object"}), |custom| custom.root().clone());
    add_object_fields(&mut node, false);
    expand_extensions(&mut node, false);
    node
}

/// Returns the OpenAPI v2 schema of a custom resource. kubectl validates against it, so it omits
/// every constraint that would make kubectl reject a valid object.
pub(super) fn schema_v2(resource_type: &ResourceType) -> Value {
    let Some(custom) = resource_type
        .custom_schema
        .as_ref()
        .filter(|custom| custom.root()[PRESERVE_UNKNOWN] != true)
    else {
        return json!({"type": "object"});
    };
    let mut node = custom.root().clone();
    relax_for_v2(&mut node);
    add_object_fields(&mut node, false);
    expand_extensions(&mut node, true);
    node
}

/// Removes the constraints that kubectl would misread, because OpenAPI v2 can express neither
/// `null` nor unknown fields.
fn relax_for_v2(node: &mut Value) {
    let nullable = node["nullable"] == true;
    let preserves_unknown = node[PRESERVE_UNKNOWN] == true;
    let is_collection = node["type"] == "array" || node["type"] == "object";
    let lacks_items = node["type"] == "array" && node["items"].is_null();
    let mut required = node["required"].as_array().cloned().unwrap_or_default();
    // kubectl treats a null value as a missing field.
    required.retain(|name| {
        field_schema(node, name.as_str().unwrap_or_default())
            .is_none_or(|field| field["nullable"] != true)
    });
    let Some(keywords) = node.as_object_mut() else {
        return;
    };
    // kubectl cannot parse a document that has an array without `items`.
    if nullable || lacks_items || preserves_unknown && is_collection {
        keywords.remove("type");
    }
    if nullable || preserves_unknown {
        keywords.remove("items");
        keywords.remove("properties");
    }
    keywords.remove("required");
    if !required.is_empty() {
        keywords.insert("required".into(), required.into());
    }
    for_each_child(node, relax_for_v2);
}

fn for_each_child(node: &mut Value, mut visit: impl FnMut(&mut Value)) {
    if let Some(fields) = node.get_mut("properties").and_then(Value::as_object_mut) {
        fields.values_mut().for_each(&mut visit);
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(child) = node.get_mut(keyword).filter(|child| child.is_object()) {
            visit(child);
        }
    }
}

/// Adds `apiVersion`, `kind` and `metadata` to a schema, with the descriptions that built-in kinds
/// have.
fn add_object_fields(node: &mut Value, required: bool) {
    let description_of = |field: &str| {
        documented("io.k8s.api.core.v1.Pod")["properties"][field]["description"].clone()
    };
    for field in ["apiVersion", "kind"] {
        node["properties"][field] = json!({"type": "string", "description": description_of(field)});
    }
    node["properties"]["metadata"] =
        json!({"allOf": [schema_ref(OBJECT_META)], "description": description_of("metadata")});
    if required {
        let mut names = node["required"].as_array().cloned().unwrap_or_default();
        for field in ["kind", "apiVersion"] {
            if !names.iter().any(|name| name == field) {
                names.push(field.into());
            }
        }
        node["required"] = names.into();
    }
}

/// Recursively removes unpublished keywords, adds the object fields to embedded resources, and
/// spells out `x-kubernetes-int-or-string` as `anyOf`.
fn expand_extensions(node: &mut Value, is_v2: bool) {
    for_each_child(node, |child| expand_extensions(child, is_v2));
    if let Some(keywords) = node.as_object_mut() {
        keywords.retain(|keyword, _| !UNPUBLISHED_KEYWORDS.contains(&keyword.as_str()));
    }
    // In OpenAPI v2, an object that lists any properties allows no others.
    let stays_open = is_v2 && node[PRESERVE_UNKNOWN] == true;
    if node["x-kubernetes-embedded-resource"] == true && !stays_open {
        add_object_fields(node, true);
    }
    let types = json!([{"type": "integer"}, {"type": "string"}]);
    let has_types = |node: &Value| node["anyOf"] == types || node["allOf"][0]["anyOf"] == types;
    if node["x-kubernetes-int-or-string"] == true && !has_types(node) {
        if node["anyOf"].is_null() {
            node["anyOf"] = types;
        } else {
            let mut all_of = vec![json!({"anyOf": types})];
            all_of.extend(node["allOf"].as_array().cloned().unwrap_or_default());
            node["allOf"] = all_of.into();
        }
    }
}
