//! Accessors for the keywords of an OpenAPI schema node that both structural schemas and CEL read.

use kontiki_tree::Value;

/// Returns the schema of a field: its entry in `properties`, or else `additionalProperties`.
pub(crate) fn field_schema<'a>(node: &'a Value, key: &str) -> Option<&'a Value> {
    node["properties"]
        .get(key)
        .or_else(|| Some(&node["additionalProperties"]).filter(|additional| additional.is_object()))
}

/// Returns the names of the key fields of a map list.
pub(crate) fn list_map_keys(node: &Value) -> impl Iterator<Item = &str> {
    node["x-kubernetes-list-map-keys"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}
