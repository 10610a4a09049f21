//! The values of the enum fields of built-in kinds, which the schemas of `k8s-openapi` lack.

use serde_json::{Value, json};

/// The schema, field and comma-separated values that Kubernetes 1.36 publishes for each enum.
const ENUMS: &str = include_str!("../../data/enums.tsv");

/// Adds `enum` to the fields of the schema with this name, or to their items.
pub(super) fn add(name: &str, schema: &mut Value) {
    let rows = ENUMS
        .lines()
        .filter_map(|row| row.strip_prefix(name)?.strip_prefix('\t'));
    for (field, values) in rows.filter_map(|row| row.split_once('\t')) {
        for suffix in ["", "/items", "/additionalProperties"] {
            let node = schema.pointer_mut(&format!("/properties/{field}{suffix}"));
            if let Some(node) = node.filter(|node| node["type"] == "string") {
                node["enum"] = json!(Vec::from_iter(values.split(',')));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_names_a_field_of_strings() {
        for row in ENUMS.lines().skip(1) {
            let cells = Vec::from_iter(row.split('\t'));
            let mut schema = crate::schema::json_schema(cells[0]).expect(row).clone();
            add(cells[0], &mut schema);
            assert!(
                schema["properties"][cells[1]]
                    .to_string()
                    .contains("\"enum\":["),
                "{row}"
            );
        }
    }
}
