//! Validation of a CRD's `spec.versions`: schemas, subresources, printer columns and selectable
//! fields.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use crate::field::{Errors, Path, Reason};
use crate::json::{list_at, str_at};
use crate::structural;
use crate::structural::check::validations;
use crate::validation::names;

const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &[
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];
/// Maximum number of selectable fields in one version.
const MAX_SELECTABLE_FIELDS: usize = 8;

pub(super) fn validate_versions(crd: &Value, spec_path: &Path, errors: &mut Errors) {
    let versions = list_at(crd, &["spec", "versions"]);
    let versions_path = spec_path.child("versions");
    for (i, version) in versions.iter().enumerate() {
        let path = versions_path.index(i);
        if !version["schema"]["openAPIV3Schema"].is_object() {
            errors.required(
                &path.child("schema").child("openAPIV3Schema"),
                "schemas are required",
            );
        }
        let name = str_at(version, &["name"]);
        let details = names::dns1035_label(name);
        if !details.is_empty() {
            errors.invalid(&path.child("name"), name, details.join(","));
        }
        validate_deprecation_warning(version, &path.child("deprecationWarning"), errors);
    }
    validate_per_version_fields(versions, spec_path, errors);
    let distinct: BTreeSet<&str> = versions.iter().map(|v| str_at(v, &["name"])).collect();
    // The errors omit the value, because the versions can be as large as the whole CRD.
    if distinct.len() < versions.len() {
        errors.invalid(&versions_path, "", "must contain unique version names");
    }
    if versions.iter().filter(|v| v["storage"] == true).count() != 1 {
        errors.invalid(
            &versions_path,
            "",
            "must have exactly one version marked as storage version",
        );
    }
}

/// Validates the CEL rules of an otherwise valid CRD. `old` is the CRD before an update, or null on
/// create.
pub(super) fn validate_cel_rules(crd: &Value, old: &Value, errors: &mut Errors) {
    fn schemas(crd: &Value) -> Vec<&Value> {
        list_at(crd, &["spec", "versions"])
            .iter()
            .map(|version| &version["schema"]["openAPIV3Schema"])
            .collect()
    }
    let mut stored = schemas(old);
    stored.dedup();
    match schemas(crd).as_slice() {
        [first, others @ ..] if others.iter().all(|other| other == first) => {
            validations::check(
                first,
                &stored,
                &Path::new("spec.validation.openAPIV3Schema"),
                errors,
            );
        }
        schemas => {
            for (i, schema) in schemas.iter().enumerate() {
                validations::check(
                    schema,
                    &stored,
                    &Path::new("spec.versions")
                        .index(i)
                        .child("schema.openAPIV3Schema"),
                    errors,
                );
            }
        }
    }
}

/// Validates each version's schema, subresources, printer columns and selectable fields. A field
/// that is identical in all versions is validated once, at the top-level path that it had when CRDs
/// had a single version.
fn validate_per_version_fields(versions: &[Value], spec_path: &Path, errors: &mut Errors) {
    type Validator = fn(&Value, &Path, &mut Errors);
    let validators: [(&str, &str, Validator); 4] = [
        ("schema", "validation", |version, path, errors| {
            let schema = &version["schema"]["openAPIV3Schema"];
            if schema.is_object() {
                structural::check::check(
                    schema,
                    &path.child("openAPIV3Schema"),
                    version["subresources"]["status"].is_object(),
                    errors,
                );
            }
        }),
        ("subresources", "subresources", |version, path, errors| {
            validate_scale_subresource(&version["subresources"]["scale"], path, errors)
        }),
        (
            "additionalPrinterColumns",
            "additionalPrinterColumns",
            |version, path, errors| {
                let columns = list_at(version, &["additionalPrinterColumns"])
                    .iter()
                    .enumerate();
                columns.for_each(|(i, column)| {
                    self::validate_printer_column(column, &path.index(i), errors)
                });
            },
        ),
        (
            "selectableFields",
            "selectableFields",
            validate_selectable_fields,
        ),
    ];
    for (field, top_level_field, validate) in validators {
        match versions {
            [first, others @ ..] if others.iter().all(|v| v[field] == first[field]) => {
                validate(first, &spec_path.child(top_level_field), errors)
            }
            _ => {
                for (i, version) in versions.iter().enumerate() {
                    validate(
                        version,
                        &spec_path.child("versions").index(i).child(field),
                        errors,
                    );
                }
            }
        }
    }
}

fn validate_deprecation_warning(version: &Value, path: &Path, errors: &mut Errors) {
    let Some(text) = version["deprecationWarning"].as_str() else {
        return;
    };
    if version["deprecated"] != true {
        errors.invalid(path, text, "can only be set for deprecated versions");
    } else if text.is_empty() {
        errors.invalid(path, text, "must not be an empty string");
    } else if text.len() > 256 {
        errors.invalid(path, text, "must be <= 256 characters long");
    } else if let Some((i, _)) = text.char_indices().find(|(_, c)| c.is_control()) {
        errors.invalid(
            path,
            text,
            format!(
                "must only contain printable UTF-8 characters; \
            non-printable character found at index {i}"
            ),
        );
    }
}

fn validate_scale_subresource(scale: &Value, base_path: &Path, errors: &mut Errors) {
    if !scale.is_object() {
        return;
    }
    for (field, roots, detail) in [
        (
            "specReplicasPath",
            &[".spec."][..],
            "should be a json path under .spec",
        ),
        (
            "statusReplicasPath",
            &[".status."],
            "should be a json path under .status",
        ),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "should be a json path under either .spec or .status",
        ),
    ] {
        let json_path = str_at(scale, &[field]);
        let field_path = base_path.child("scale").child(field);
        if json_path.is_empty() {
            if field != "labelSelectorPath" {
                errors.required(&field_path, "");
            }
        } else if !json_path.starts_with('.') {
            errors.invalid(
                &field_path,
                json_path,
                "must be a simple json path starting with .",
            );
        } else if !roots.iter().any(|root| json_path.starts_with(root)) {
            errors.invalid(&field_path, json_path, detail);
        }
    }
}

fn validate_printer_column(column: &Value, base_path: &Path, errors: &mut Errors) {
    let text = |field: &str| str_at(column, &[field]);
    if text("name").is_empty() {
        errors.required(&base_path.child("name"), "");
    }
    let type_detail = format!("must be one of {}", COLUMN_TYPES.join(","));
    match text("type") {
        "" => errors.required(&base_path.child("type"), &type_detail),
        known if COLUMN_TYPES.contains(&known) => {}
        other => errors.invalid(&base_path.child("type"), other, type_detail),
    }
    let format = text("format");
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        errors.invalid(
            &base_path.child("format"),
            format,
            format!("must be one of {}", COLUMN_FORMATS.join(",")),
        );
    }
    match text("jsonPath") {
        "" => errors.required(&base_path.child("JSONPath"), ""),
        json_path if !json_path.starts_with('.') => errors.invalid(
            &base_path.child("JSONPath"),
            json_path,
            "must be a simple json path starting with .",
        ),
        _ => {}
    }
}

fn validate_selectable_fields(version: &Value, base_path: &Path, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (i, field) in list_at(version, &["selectableFields"]).iter().enumerate() {
        let json_path = str_at(field, &["jsonPath"]);
        let field_path = base_path.index(i).child("jsonPath");
        if json_path.is_empty() {
            errors.required(&field_path, "");
            continue;
        }
        let field_schema = match schema_at_path(&version["schema"]["openAPIV3Schema"], json_path) {
            Ok(field_schema) => field_schema,
            Err(detail) => {
                errors.invalid(
                    &field_path,
                    json_path,
                    format!("is an invalid path: {detail}"),
                );
                continue;
            }
        };
        if json_path.starts_with(".metadata") {
            errors.invalid(
                &field_path,
                json_path,
                "must not point to fields in metadata",
            );
        }
        if !matches!(
            str_at(field_schema, &["type"]),
            "string" | "boolean" | "integer"
        ) {
            let detail = "must point to a field of type string, boolean or integer. Enum string \
                fields and strings with formats are allowed.";
            errors.invalid(&field_path, json_path, detail);
        }
        if !seen.insert(json_path) {
            errors.duplicate(&field_path, json_path);
        }
    }
    if seen.len() > MAX_SELECTABLE_FIELDS {
        errors.push(
            Reason::TooMany,
            base_path,
            seen.len(),
            format!("must have at most {MAX_SELECTABLE_FIELDS} items"),
        );
    }
}

/// Why a path does not lead to a field. The messages are upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum PathError {
    #[error("expected [ or . but got: {0}")]
    NoLeadingDot(String),
    #[error("array notation is not allowed")]
    ArrayNotation,
    #[error("does not refer to a valid field")]
    UnknownField,
}

/// Returns the schema of the field at a dotted path such as `.spec.name`.
fn schema_at_path<'s>(schema: &'s Value, path: &str) -> Result<&'s Value, PathError> {
    let Some(segments) = path.strip_prefix('.') else {
        let first = path.split('.').next().unwrap_or_default();
        return Err(PathError::NoLeadingDot(first.into()));
    };
    if path.contains('[') {
        return Err(PathError::ArrayNotation);
    }
    segments.split('.').try_fold(schema, |node, segment| {
        let additional =
            Some(&node["additionalProperties"]).filter(|additional| additional.is_object());
        node["properties"]
            .get(segment)
            .or(additional)
            .ok_or(PathError::UnknownField)
    })
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn error_messages(extra: Value) -> Vec<String> {
        let schema = json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "properties": { "n": { "type": "integer" }, "o": { "type": "object" } },
                },
            },
        });
        let mut version = json!({
            "name": "v1",
            "served": true,
            "storage": true,
            "schema": { "openAPIV3Schema": schema },
        });
        version
            .as_object_mut()
            .unwrap()
            .extend(extra.as_object().unwrap().clone());
        let mut errors = Errors::default();
        validate_versions(
            &json!({"spec": {"versions": [version]}}),
            &Path::new("spec"),
            &mut errors,
        );
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn version_columns_scale_paths_and_selectable_fields_are_validated() {
        let scale = |spec: &str| {
            json!({
                "subresources": {
                    "scale": { "specReplicasPath": spec, "statusReplicasPath": ".status.n" },
                },
            })
        };
        let column = |column: Value| json!({"additionalPrinterColumns": [column]});
        let select = |path: &str| json!({"selectableFields": [{"jsonPath": path}]});
        let cases = [
            (json!({"deprecated": true, "deprecationWarning": "old"}), ""),
            (
                json!({"deprecationWarning": "old"}),
                "spec.versions[0].deprecationWarning: Invalid value: \"old\": can only be set for \
                 deprecated versions",
            ),
            (scale(".spec.n"), ""),
            (
                scale(".status.n"),
                "spec.subresources.scale.specReplicasPath: Invalid value: \".status.n\": should \
                 be a json path under .spec",
            ),
            (
                scale(""),
                "spec.subresources.scale.specReplicasPath: Required value",
            ),
            (
                column(json!({"name": "N", "type": "integer", "jsonPath": ".spec.n"})),
                "",
            ),
            (
                column(json!({"name": "N", "type": "int", "jsonPath": ".spec.n"})),
                "spec.additionalPrinterColumns[0].type: Invalid value: \"int\": must be one of \
                 boolean,date,integer,number,string",
            ),
            (
                column(json!({"name": "N", "type": "string", "jsonPath": "spec.n"})),
                "spec.additionalPrinterColumns[0].JSONPath: Invalid value: \"spec.n\": must be a \
                 simple json path starting with .",
            ),
            (select(".spec.n"), ""),
            (
                select(".spec.x"),
                "spec.selectableFields[0].jsonPath: Invalid value: \".spec.x\": is an invalid \
                 path: does not refer to a valid field",
            ),
            (
                select(".spec.o"),
                "spec.selectableFields[0].jsonPath: Invalid value: \".spec.o\": must point to a \
                 field of type string, boolean or integer. Enum string fields and strings with \
                 formats are allowed.",
            ),
        ];
        for (extra, expected) in cases {
            let expected: Vec<&str> = Some(expected)
                .filter(|e| !e.is_empty())
                .into_iter()
                .collect();
            assert_eq!(error_messages(extra.clone()), expected, "{extra}");
        }
    }
}
