//! The OpenAPI v2 (Swagger) document: a single document for all resource types, converted from the
//! v3 paths and schemas.
//!
//! kubectl falls back to it when v3 does not describe a kind, such as `List` or a kind that does
//! not exist. Older kubectl releases always use it.

use kontiki_tree::{Map, Value, json};

use super::{KUBERNETES_VERSION, custom, paths, schema_name, schemas};
use crate::resource_table::Registry;
use crate::resource_type::ResourceType;

/// Builds the response to `GET /openapi/v2`.
pub fn document(registry: &Registry) -> Value {
    let resource_types: Vec<&ResourceType> = registry
        .resource_types()
        .map(|resource_type| &**resource_type)
        .collect();
    let mut v3_paths = Map::new();
    for resource_type in &resource_types {
        paths::add_resource_paths(&mut v3_paths, resource_type);
    }
    let paths: Map = v3_paths
        .into_iter()
        .map(|(path, item)| (path, convert_path_item(item)))
        .collect();
    let mut definitions = schemas::collect(&resource_types);
    for resource_type in resource_types
        .iter()
        .filter(|resource_type| resource_type.custom_schema.is_some())
    {
        const GVK: &str = "x-kubernetes-group-version-kind";
        let definition = &mut definitions[schema_name(resource_type)];
        let mut converted = custom::schema_v2(resource_type);
        converted[GVK] = definition[GVK].take();
        *definition = converted;
    }
    if let Some(definitions) = definitions.as_object_mut() {
        definitions
            .iter_mut()
            .for_each(|(name, schema)| self::convert_definition(name, schema));
    }
    json!({
        "swagger": "2.0",
        "info": { "title": "Kubernetes", "version": KUBERNETES_VERSION },
        "paths": paths,
        "definitions": definitions,
        "securityDefinitions": {
            "BearerToken": {
                "description": "Bearer Token authentication",
                "type": "apiKey",
                "name": "authorization",
                "in": "header",
            },
        },
        "security": [{ "BearerToken": [] }],
    })
}

fn convert_path_item(item: Value) -> Value {
    let Value::Object(item) = item else {
        return item;
    };
    let parts = item.into_iter().map(|(key, value)| {
        let value = if key == "parameters" {
            convert_parameters(&value)
        } else {
            convert_operation(value)
        };
        (key, value)
    });
    Value::Object(parts.collect())
}

/// Converts parameters. In v2 the type is part of the parameter, not of a nested `schema`.
fn convert_parameters(list: &Value) -> Value {
    let flatten = |parameter: &Value| {
        let mut out = parameter.as_object().cloned().unwrap_or_default();
        if let Some(Value::Object(schema)) = out.remove("schema") {
            out.extend(schema);
        }
        Value::Object(out)
    };
    list.as_array().into_iter().flatten().map(flatten).collect()
}

/// Converts an operation. In v2 the request body is a parameter, and the media types are listed in
/// `consumes` and `produces`.
fn convert_operation(mut op: Value) -> Value {
    let body = op
        .as_object_mut()
        .and_then(|op| op.remove("requestBody"))
        .unwrap_or_default();
    let mut list = convert_parameters(&op["parameters"]);
    let mut consumes = vec![json!("*/*")];
    if let Some(content) = body["content"].as_object() {
        consumes = content.keys().map(|media| media.as_str().into()).collect();
        let mut schema = content
            .values()
            .next()
            .map(|content| content["schema"].clone())
            .unwrap_or_default();
        convert_reference(&mut schema);
        let body = json!({
            "name": "body",
            "in": "body",
            "required": body["required"] == true,
            "schema": schema,
        });
        if let Some(list) = list.as_array_mut() {
            list.push(body);
        }
    }
    op["parameters"] = list;
    op["consumes"] = consumes.into();
    op["produces"] = json!([
        "application/json",
        "application/yaml",
        "application/vnd.kubernetes.protobuf"
    ]);
    op["schemes"] = json!(["https"]);
    for (_, response) in op["responses"].as_object_mut().into_iter().flatten() {
        let content = response
            .as_object_mut()
            .and_then(|r| r.remove("content"))
            .unwrap_or_default();
        let mut schema = content["application/json"]["schema"].clone();
        if !schema.is_null() {
            convert_reference(&mut schema);
            response["schema"] = schema;
        }
    }
    op
}

/// Points a reference to `#/definitions`, and lifts it out of `allOf`, because v2 allows other
/// keywords next to `$ref`.
fn convert_reference(node: &mut Value) {
    if let [only] = node["allOf"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default()
        && only["$ref"].is_string()
    {
        node["$ref"] = only["$ref"].clone();
    }
    if let Some(name) = node["$ref"].as_str().and_then(|r| r.rsplit('/').next()) {
        node["$ref"] = format!("#/definitions/{name}").into();
    }
}

/// Keywords that are removed from v2 schemas.
const V3_ONLY_KEYWORDS: [&str; 6] = ["allOf", "anyOf", "oneOf", "not", "nullable", "default"];

fn convert_definition(name: &str, schema: &mut Value) {
    match name {
        "io.k8s.apimachinery.pkg.api.resource.Quantity" => schema["type"] = json!("string"),
        "io.k8s.apimachinery.pkg.util.intstr.IntOrString" => schema["type"] = json!("string"),
        _ => {}
    }
    convert_schema(schema);
}

fn convert_schema(node: &mut Value) {
    convert_reference(node);
    let Some(keywords) = node.as_object_mut() else {
        return;
    };
    V3_ONLY_KEYWORDS
        .iter()
        .for_each(|keyword| drop(keywords.remove(*keyword)));
    for (_, field) in keywords
        .get_mut("properties")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
    {
        convert_schema(field);
    }
    for keyword in ["items", "additionalProperties"] {
        keywords
            .get_mut(keyword)
            .into_iter()
            .for_each(convert_schema);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::structural;

    #[test]
    fn v2_references_resolve_to_definitions() {
        let doc = document(&Registry::builtin());
        let definitions = &doc["definitions"];
        for name in crate::schema::references(&doc) {
            assert!(definitions.get(name).is_some(), "{name}");
        }
        let spec = &definitions["io.k8s.api.core.v1.Pod"]["properties"]["spec"];
        assert_eq!(spec["$ref"], "#/definitions/io.k8s.api.core.v1.PodSpec");
        assert!(spec["description"].is_string() && spec["allOf"].is_null());
        assert_eq!(
            definitions["io.k8s.apimachinery.pkg.util.intstr.IntOrString"]["format"],
            "int-or-string"
        );
        // `JSONSchemaProps` has properties that are named like schema keywords.
        let props = &definitions["io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps"]
            ["properties"];
        assert!(props["default"].is_object() && props["allOf"].is_object());
        let patch =
            &doc["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        let names: Vec<&str> = patch["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|p| p["name"].as_str())
            .collect();
        assert_eq!(
            names,
            ["dryRun", "fieldManager", "fieldValidation", "force", "body"]
        );
        assert!(
            patch["consumes"]
                .as_array()
                .unwrap()
                .contains(&json!("application/strategic-merge-patch+json"))
        );
    }

    fn published_definition(schema: Value) -> Value {
        let mut registry = Registry::builtin();
        let pods = registry.resource("", "v1", "pods").unwrap();
        let custom_schema = Some(Arc::new(structural::StructuralSchema::new(&schema)));
        let resource_type = ResourceType {
            group: "ex.com".into(),
            kind: "Foo".into(),
            plural: "foos".into(),
            schema_name: String::new(),
            custom_schema,
            ..(*pods).clone()
        };
        registry.add(resource_type).unwrap();
        document(&registry)["definitions"]["com.ex.v1.Foo"].clone()
    }

    #[test]
    fn v2_schema_of_a_crd_lists_properties_only_if_closed() {
        let spec = json!({
            "type": "object",
            "description": "S",
            "properties": {
                "a": { "type": "array", "items": { "type": "string", "pattern": "a|b" } },
            },
        });
        let closed = published_definition(
            json!({"type": "object", "description": "F", "properties": {"spec": spec}}),
        );
        assert_eq!(
            (&closed["properties"]["spec"], &closed["description"]),
            (&spec, &json!("F"))
        );
        assert_eq!(
            closed["properties"]["metadata"]["$ref"],
            "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
        );
        assert_eq!(
            closed["x-kubernetes-group-version-kind"],
            json!([{"group": "ex.com", "version": "v1", "kind": "Foo"}])
        );
        let open = published_definition(
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
        );
        assert_eq!(
            open["properties"],
            Value::Null,
            "kubectl rejects unknown fields if any properties are listed"
        );
        let nullable = json!({
            "type": "object",
            "properties": {
                "n": {
                    "type": "object",
                    "nullable": true,
                    "properties": { "x": { "type": "string" } },
                },
            },
        });
        assert_eq!(published_definition(nullable)["properties"]["n"], json!({}));
    }

    #[test]
    fn v2_schema_of_a_crd_has_nothing_that_kubectl_rejects() {
        const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
        const EMBEDDED: &str = "x-kubernetes-embedded-resource";
        let string = json!({"type": "string"});
        let nullable = json!({"type": "string", "nullable": true});
        let cases = [
            (
                json!({"type": "array", "items": string, PRESERVE: true}),
                json!({PRESERVE: true}),
            ),
            (
                json!({"type": "object", "properties": {"a": string}, PRESERVE: true}),
                json!({PRESERVE: true}),
            ),
            (
                json!({"type": "object", EMBEDDED: true, PRESERVE: true}),
                json!({EMBEDDED: true, PRESERVE: true}),
            ),
            (
                json!({
                    "type": "object",
                    "required": ["a", "b"],
                    "properties": { "a": nullable, "b": string },
                }),
                json!({"type": "object", "required": ["b"], "properties": {"a": {}, "b": string}}),
            ),
            (
                json!({"type": "object", "required": ["a"], "additionalProperties": nullable}),
                json!({"type": "object", "additionalProperties": {}}),
            ),
            (
                json!({
                    "type": "array",
                    "items": { "type": "array", "items": string, PRESERVE: true },
                }),
                json!({"type": "array", "items": {PRESERVE: true}}),
            ),
            (
                json!({
                    "type": "string",
                    "not": { "enum": ["a"] },
                    "default": "b",
                    "externalDocs": { "description": "no URL" },
                }),
                string.clone(),
            ),
        ];
        let fields: Map = cases
            .iter()
            .enumerate()
            .map(|(i, (schema, _))| (format!("f{i}"), schema.clone()))
            .collect();
        let definition = published_definition(json!({"type": "object", "properties": fields}));
        for (i, (schema, expected)) in cases.iter().enumerate() {
            assert_eq!(
                &definition["properties"][format!("f{i}")],
                expected,
                "{schema}"
            );
        }
    }
}
