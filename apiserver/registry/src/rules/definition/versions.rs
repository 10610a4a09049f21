//! The versions of a definition: their schemas, subresources, columns, and the fields that selectors may name.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::field::{Errors, Path, Reason};
use crate::structural;
use crate::structural::check::validations;
use crate::val::{list_at, str_at};
use crate::validate::names;

const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
/// Fields that selectors may name in one version.
const SELECTABLE: usize = 8;

pub(super) fn check(d: &Value, spec: &Path, e: &mut Errors) {
    let versions = list_at(d, &["spec", "versions"]);
    let all = spec.child("versions");
    for (i, version) in versions.iter().enumerate() {
        let at = all.index(i);
        if !version["schema"]["openAPIV3Schema"].is_object() {
            e.required(&at.child("schema").child("openAPIV3Schema"), "schemas are required");
        }
        let name = str_at(version, &["name"]);
        let wrong = names::dns1035_label(name);
        if !wrong.is_empty() {
            e.invalid(&at.child("name"), name, wrong.join(","));
        }
        deprecation(version, &at.child("deprecationWarning"), e);
    }
    parts(versions, spec, e);
    let distinct: BTreeSet<&str> = versions.iter().map(|v| str_at(v, &["name"])).collect();
    // The versions themselves are not shown: they can be as large as the definition.
    if distinct.len() < versions.len() {
        e.invalid(&all, "", "must contain unique version names");
    }
    if versions.iter().filter(|v| v["storage"] == true).count() != 1 {
        e.invalid(&all, "", "must have exactly one version marked as storage version");
    }
}

/// Checks the CEL rules of a CRD that is otherwise valid. `old` is the CRD before an update, or else null.
pub(super) fn check_rules(crd: &Value, old: &Value, e: &mut Errors) {
    fn schemas(crd: &Value) -> Vec<&Value> {
        list_at(crd, &["spec", "versions"]).iter().map(|version| &version["schema"]["openAPIV3Schema"]).collect()
    }
    let mut stored = schemas(old);
    stored.dedup();
    match schemas(crd).as_slice() {
        [first, others @ ..] if others.iter().all(|other| other == first) => {
            validations::check(first, &stored, &Path::new("spec.validation.openAPIV3Schema"), e);
        }
        schemas => {
            for (i, schema) in schemas.iter().enumerate() {
                validations::check(schema, &stored, &Path::new("spec.versions").index(i).child("schema.openAPIV3Schema"), e);
            }
        }
    }
}

/// What a version brings along. Where all versions bring the same it is checked once, at the place that it had when there was one version.
fn parts(versions: &[Value], spec: &Path, e: &mut Errors) {
    type Check = fn(&Value, &Path, &mut Errors);
    let table: [(&str, &str, Check); 4] = [
        ("schema", "validation", |version, at, e| {
            let schema = &version["schema"]["openAPIV3Schema"];
            if schema.is_object() {
                structural::check::check(schema, &at.child("openAPIV3Schema"), version["subresources"]["status"].is_object(), e);
            }
        }),
        ("subresources", "subresources", |version, at, e| scale(&version["subresources"]["scale"], at, e)),
        ("additionalPrinterColumns", "additionalPrinterColumns", |version, at, e| {
            let columns = list_at(version, &["additionalPrinterColumns"]).iter().enumerate();
            columns.for_each(|(i, column)| self::column(column, &at.index(i), e));
        }),
        ("selectableFields", "selectableFields", selectable),
    ];
    for (field, shared, check) in table {
        match versions {
            [first, others @ ..] if others.iter().all(|v| v[field] == first[field]) => check(first, &spec.child(shared), e),
            _ => {
                for (i, version) in versions.iter().enumerate() {
                    check(version, &spec.child("versions").index(i).child(field), e);
                }
            }
        }
    }
}

fn deprecation(version: &Value, at: &Path, e: &mut Errors) {
    let Some(text) = version["deprecationWarning"].as_str() else { return };
    if version["deprecated"] != true {
        e.invalid(at, text, "can only be set for deprecated versions");
    } else if text.is_empty() {
        e.invalid(at, text, "must not be an empty string");
    } else if text.len() > 256 {
        e.invalid(at, text, "must be <= 256 characters long");
    } else if let Some((i, _)) = text.char_indices().find(|(_, c)| c.is_control()) {
        e.invalid(at, text, format!("must only contain printable UTF-8 characters; non-printable character found at index {i}"));
    }
}

fn scale(scale: &Value, at: &Path, e: &mut Errors) {
    if !scale.is_object() {
        return;
    }
    for (field, roots, where_to) in [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."], "should be a json path under .status"),
        ("labelSelectorPath", &[".spec.", ".status."], "should be a json path under either .spec or .status"),
    ] {
        let (path, place) = (str_at(scale, &[field]), at.child("scale").child(field));
        if path.is_empty() {
            if field != "labelSelectorPath" {
                e.required(&place, "");
            }
        } else if !path.starts_with('.') {
            e.invalid(&place, path, "must be a simple json path starting with .");
        } else if !roots.iter().any(|root| path.starts_with(root)) {
            e.invalid(&place, path, where_to);
        }
    }
}

fn column(column: &Value, at: &Path, e: &mut Errors) {
    let text = |field: &str| str_at(column, &[field]);
    if text("name").is_empty() {
        e.required(&at.child("name"), "");
    }
    let types = format!("must be one of {}", COLUMN_TYPES.join(","));
    match text("type") {
        "" => e.required(&at.child("type"), &types),
        known if COLUMN_TYPES.contains(&known) => {}
        other => e.invalid(&at.child("type"), other, types),
    }
    let format = text("format");
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        e.invalid(&at.child("format"), format, format!("must be one of {}", COLUMN_FORMATS.join(",")));
    }
    match text("jsonPath") {
        "" => e.required(&at.child("JSONPath"), ""),
        path if !path.starts_with('.') => e.invalid(&at.child("JSONPath"), path, "must be a simple json path starting with ."),
        _ => {}
    }
}

fn selectable(version: &Value, at: &Path, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (i, field) in list_at(version, &["selectableFields"]).iter().enumerate() {
        let (path, place) = (str_at(field, &["jsonPath"]), at.index(i).child("jsonPath"));
        if path.is_empty() {
            e.required(&place, "");
            continue;
        }
        let found = match field_at(&version["schema"]["openAPIV3Schema"], path) {
            Ok(found) => found,
            Err(why) => {
                e.invalid(&place, path, format!("is an invalid path: {why}"));
                continue;
            }
        };
        if path.starts_with(".metadata") {
            e.invalid(&place, path, "must not point to fields in metadata");
        }
        if !matches!(str_at(found, &["type"]), "string" | "boolean" | "integer") {
            let why = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            e.invalid(&place, path, why);
        }
        if !seen.insert(path) {
            e.duplicate(&place, path);
        }
    }
    if seen.len() > SELECTABLE {
        e.push(Reason::TooMany, at, seen.len(), format!("must have at most {SELECTABLE} items"));
    }
}

/// The schema of the field that a path in dots leads to.
fn field_at<'s>(schema: &'s Value, path: &str) -> Result<&'s Value, String> {
    let Some(steps) = path.strip_prefix('.') else {
        return Err(format!("expected [ or . but got: {}", path.split('.').next().unwrap_or_default()));
    };
    if path.contains('[') {
        return Err("array notation is not allowed".into());
    }
    steps.split('.').try_fold(schema, |node, step| {
        let more = Some(&node["additionalProperties"]).filter(|more| more.is_object());
        node["properties"].get(step).or(more).ok_or_else(|| "does not refer to a valid field".into())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(extra: Value) -> Vec<String> {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {"n": {"type": "integer"}, "o": {"type": "object"}}}}});
        let mut version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        version.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let mut errors = Errors::default();
        check(&json!({"spec": {"versions": [version]}}), &Path::new("spec"), &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn columns_paths_and_selectors_are_checked() {
        let scale = |spec: &str| json!({"subresources": {"scale": {"specReplicasPath": spec, "statusReplicasPath": ".status.n"}}});
        let column = |column: Value| json!({"additionalPrinterColumns": [column]});
        let select = |path: &str| json!({"selectableFields": [{"jsonPath": path}]});
        let table = [
            (json!({"deprecated": true, "deprecationWarning": "old"}), ""),
            (
                json!({"deprecationWarning": "old"}),
                "spec.versions[0].deprecationWarning: Invalid value: \"old\": can only be set for deprecated versions",
            ),
            (scale(".spec.n"), ""),
            (
                scale(".status.n"),
                "spec.subresources.scale.specReplicasPath: Invalid value: \".status.n\": should be a json path under .spec",
            ),
            (scale(""), "spec.subresources.scale.specReplicasPath: Required value"),
            (column(json!({"name": "N", "type": "integer", "jsonPath": ".spec.n"})), ""),
            (
                column(json!({"name": "N", "type": "int", "jsonPath": ".spec.n"})),
                "spec.additionalPrinterColumns[0].type: Invalid value: \"int\": must be one of boolean,date,integer,number,string",
            ),
            (
                column(json!({"name": "N", "type": "string", "jsonPath": "spec.n"})),
                "spec.additionalPrinterColumns[0].JSONPath: Invalid value: \"spec.n\": must be a simple json path starting with .",
            ),
            (select(".spec.n"), ""),
            (
                select(".spec.x"),
                "spec.selectableFields[0].jsonPath: Invalid value: \".spec.x\": is an invalid path: does not refer to a valid field",
            ),
            (
                select(".spec.o"),
                "spec.selectableFields[0].jsonPath: Invalid value: \".spec.o\": must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.",
            ),
        ];
        for (extra, expected) in table {
            let expected: Vec<&str> = Some(expected).filter(|e| !e.is_empty()).into_iter().collect();
            assert_eq!(texts(extra.clone()), expected, "{extra}");
        }
    }
}
