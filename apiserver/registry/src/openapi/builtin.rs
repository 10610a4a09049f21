//! The OpenAPI schemas of the built-in types.

use kontiki_tree::{Value, json};

use super::descriptions::documented;
use super::schema_ref;
use crate::schema::messages::{Cardinality, Field, FieldKind, JsonShape, Message, MessageTable};

/// The attributes in `schema.txt` that are published as they are, and their extensions.
const EXTENSIONS: [(&str, &str); 4] = [
    ("listType", "x-kubernetes-list-type"),
    ("mapType", "x-kubernetes-map-type"),
    ("patchMergeKey", "x-kubernetes-patch-merge-key"),
    ("patchStrategy", "x-kubernetes-patch-strategy"),
];

/// Returns the schema with a name such as `io.k8s.api.core.v1.PodSpec`.
pub(super) fn schema(name: &str) -> Option<Value> {
    let (_, message) = MessageTable::get()
        .iter()
        .find(|(_, m)| m.openapi_name == name)?;
    let mut node = match message.shape {
        JsonShape::Object => object(message),
        JsonShape::Quantity => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
        JsonShape::IntOrString => {
            json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
        }
        JsonShape::Time | JsonShape::MicroTime => json!({"type": "string", "format": "date-time"}),
        JsonShape::Duration => json!({"type": "string"}),
        JsonShape::RawJson => json!({"type": "object"}),
        JsonShape::List => field_type(&message.fields[0]),
        JsonShape::SchemaOrBool => {
            json!({"oneOf": [field_type(&message.fields[1]), {"type": "boolean"}]})
        }
        JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings => {
            json!({"oneOf": Value::from_iter(message.fields.iter().map(field_type))})
        }
    };
    describe(&mut node, documented(name));
    Some(node)
}

fn object(message: &Message) -> Value {
    let documented = &documented(&message.openapi_name)["properties"];
    let mut node = json!({"type": "object"});
    for name in message.type_meta_fields() {
        node["properties"][name] = json!({"type": "string"});
        describe(&mut node["properties"][name], &documented[name]);
    }
    let mut required = Vec::new();
    for field in message.json_fields() {
        node["properties"][field.json_name] = property(field, &documented[field.json_name]);
        if field.source.has("required") {
            required.push(field.json_name);
        }
    }
    if !required.is_empty() {
        required.sort_unstable();
        node["required"] = json!(required);
    }
    if let Some(map_type) = message.source.get("mapType") {
        node["x-kubernetes-map-type"] = json!(map_type);
    }
    if let Some(unions) = message.source.json("unions") {
        node["x-kubernetes-unions"] = unions;
    }
    node
}

fn property(field: &Field, documented: &Value) -> Value {
    let mut node = field_type(field);
    describe(&mut node, documented);
    for (attribute, extension) in EXTENSIONS {
        if let Some(value) = field.source.get(attribute) {
            node[extension] = json!(value);
        }
    }
    if field.source.has("listMapKeys") {
        node["x-kubernetes-list-map-keys"] = json!(field.source.list("listMapKeys"));
    }
    if let Some(default) = field.source.json("default") {
        node["default"] = default;
    }
    // OpenAPI 3.0 allows no other keys next to `$ref`.
    if let Some(keys) = node.as_object_mut().filter(|keys| keys.len() > 1)
        && let Some(target) = keys.remove("$ref")
    {
        keys.insert("allOf".into(), json!([{"$ref": target}]));
    }
    node
}

fn field_type(field: &Field) -> Value {
    let mut element = match field.kind {
        FieldKind::Str => json!({"type": "string"}),
        FieldKind::Bool => json!({"type": "boolean"}),
        FieldKind::I32 => json!({"type": "integer", "format": "int32"}),
        FieldKind::I64 => json!({"type": "integer", "format": "int64"}),
        FieldKind::F64 => json!({"type": "number", "format": "double"}),
        FieldKind::Bytes => json!({"type": "string", "format": "byte"}),
        FieldKind::Msg(id) => match MessageTable::get().message(id) {
            list if list.shape == JsonShape::List => field_type(&list.fields[0]),
            message => schema_ref(&message.openapi_name),
        },
    };
    if field.source.has("enum") {
        element["enum"] = json!(field.source.list("enum"));
    }
    match field.cardinality {
        Cardinality::Singular => element,
        Cardinality::Repeated => json!({"type": "array", "items": element}),
        Cardinality::Map => json!({"type": "object", "additionalProperties": element}),
    }
}

fn describe(node: &mut Value, documented: &Value) {
    if let Some(description) = documented.get("description") {
        node["description"] = description.clone();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reduces a schema to its fields and their types.
    fn outline(node: &Value) -> Value {
        let node = node.pointer("/allOf/0").unwrap_or(node);
        let properties = node["properties"].as_object().into_iter().flatten();
        let fields =
            Value::from_iter(properties.map(|(name, field)| (name.clone(), outline(field))));
        let elements = ["items", "additionalProperties"].map(|key| node.get(key).map(outline));
        json!([node["type"], node["format"], node["$ref"], fields, elements])
    }

    /// Controllers and agents use the types of k8s-openapi, and would drop a field that those lack.
    #[test]
    fn schema_and_k8s_openapi_have_the_same_fields() {
        let served = crate::schema::struct_schemas();
        assert!(served.len() > 400);
        for name in served.map(|served| served.name) {
            assert_eq!(
                outline(&schema(name).unwrap()),
                outline(documented(name)),
                "{name}: update k8s-openapi and schema.txt together, and add new kinds to \
                 descriptions.rs"
            );
        }
    }
}
