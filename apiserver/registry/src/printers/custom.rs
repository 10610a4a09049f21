//! Table printing for custom resources, from the JSONPath expressions in a CRD's
//! `additionalPrinterColumns`.

use kontiki_tree::{Value, json};

use super::{IncludeObject, NAME, NAME_DESCRIPTION, build_table, partial_metadata};
use crate::printers::format::name;
use crate::{duration, time};

/// One entry of `additionalPrinterColumns`.
#[derive(Clone, Debug)]
struct CustomColumn {
    name: String,
    type_: String,
    format: String,
    description: String,
    priority: i64,
    path: Option<JsonPath>,
}

/// The columns of one version of a custom resource.
#[derive(Clone, Debug)]
pub struct CustomColumns(Vec<CustomColumn>);

impl CustomColumns {
    /// Builds the columns from an element of a CRD's `spec.versions`. Without
    /// `additionalPrinterColumns`, the only column is the object's age.
    pub fn from_crd_version(version: &Value) -> Self {
        let declared = version
            .get("additionalPrinterColumns")
            .and_then(Value::as_array)
            .filter(|c| !c.is_empty());
        let age = json!({
            "name": "Age",
            "type": "date",
            "jsonPath": ".metadata.creationTimestamp",
            "description": super::CREATED_DESCRIPTION,
        });
        let columns = declared.map_or_else(
            || vec![parse_column(&age)],
            |list| list.iter().map(parse_column).collect(),
        );
        Self(columns)
    }

    /// Returns the Table's `columnDefinitions`, starting with the name column.
    pub fn definitions(&self) -> Value {
        let name_column = json!({
            "name": NAME.name,
            "type": "string",
            "format": "name",
            "description": NAME_DESCRIPTION,
            "priority": 0,
        });
        let declared = self.0.iter().map(|c| {
            json!({
                "name": c.name,
                "type": c.type_,
                "format": c.format,
                "description": c.description,
                "priority": c.priority,
            })
        });
        std::iter::once(name_column).chain(declared).collect()
    }

    /// Returns an object's cells, starting with its name.
    pub fn cells(&self, object: &Value, now: i64) -> Vec<Value> {
        std::iter::once(name(object).into())
            .chain(self.0.iter().map(
                |c| match c.path.as_ref().and_then(|p| p.first_match(object)) {
                    None => Value::Null,
                    Some(value) => format_cell(value, &c.type_, now),
                },
            ))
            .collect()
    }

    /// Builds a Table with one row per item.
    pub fn table(
        &self,
        items: &[&Value],
        list_meta: Value,
        include: IncludeObject,
        now: i64,
    ) -> Value {
        let rows = items
            .iter()
            .map(|obj| self.row(obj, include, now))
            .collect();
        build_table(list_meta, self.definitions(), rows)
    }

    fn row(&self, object: &Value, include: IncludeObject, now: i64) -> Value {
        let embedded = match include {
            IncludeObject::None => Value::Null,
            IncludeObject::Metadata => partial_metadata(object),
            IncludeObject::Object => object.clone(),
        };
        json!({"cells": self.cells(object, now), "object": embedded})
    }
}

fn parse_column(column: &Value) -> CustomColumn {
    let text = |field: &str| {
        column
            .get(field)
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned()
    };
    let path = text("jsonPath");
    let description = match text("description") {
        description_text if description_text.is_empty() => {
            format!("Custom resource definition column (in JSONPath format): {path}")
        }
        description_text => description_text,
    };
    CustomColumn {
        name: text("name"),
        type_: text("type"),
        format: text("format"),
        description,
        priority: column.get("priority").and_then(Value::as_i64).unwrap_or(0),
        path: JsonPath::parse(&path),
    }
}

/// Converts a value to a cell of the declared column type, or to null if the value has another
/// type.
fn format_cell(value: &Value, type_: &str, now: i64) -> Value {
    match (type_, value) {
        ("integer", Value::Number(n)) => n
            .as_i64()
            .or_else(|| n.as_f64().map(|f| f as i64))
            .map_or(Value::Null, Value::from),
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
        ("string", Value::String(_)) => value.clone(),
        ("string", other) => other.to_string().into(),
        ("date", Value::String(text)) => match time::parse_instant(text) {
            Some(_) => duration::format_age(text, now).into(),
            None if text.is_empty() => "<unknown>".into(),
            None => "<invalid>".into(),
        },
        _ => Value::Null,
    }
}

/// The subset of JSONPath that printer columns can use.
#[derive(Clone, Debug, PartialEq)]
struct JsonPath(Vec<Step>);

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Field(String),
    Index(i64),
    Wildcard,
    /// `[?(@.path==literal)]`. Without a literal, the filter tests that the path exists.
    Filter {
        path: JsonPath,
        equals: bool,
        literal: Option<Value>,
    },
}

impl JsonPath {
    /// Returns `None` if `text` is outside the supported subset.
    fn parse(text: &str) -> Option<Self> {
        let mut steps = Vec::new();
        let mut rest = text.trim();
        while !rest.is_empty() {
            let (step, next) = if let Some(inner) = rest.strip_prefix('[') {
                let end = find_closing_bracket(inner)?;
                (parse_bracket(&inner[..end])?, &inner[end + 1..])
            } else {
                let inner = rest.strip_prefix('.').unwrap_or(rest);
                let (field, next) = parse_field_name(inner);
                if field.is_empty() {
                    return None;
                }
                (
                    if field == "*" {
                        Step::Wildcard
                    } else {
                        Step::Field(field)
                    },
                    next,
                )
            };
            steps.push(step);
            rest = next;
        }
        (!steps.is_empty()).then_some(Self(steps))
    }

    /// Returns the first non-null value that the path selects.
    fn first_match<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        evaluate(&self.0, value)
    }
}

fn evaluate<'a>(steps: &[Step], value: &'a Value) -> Option<&'a Value> {
    let Some((step, rest)) = steps.split_first() else {
        return (!value.is_null()).then_some(value);
    };
    match step {
        Step::Field(name) => evaluate(rest, value.get(name)?),
        Step::Index(i) => {
            let list = value.as_array()?;
            let index = if *i < 0 {
                list.len().checked_sub(i.unsigned_abs() as usize)?
            } else {
                *i as usize
            };
            evaluate(rest, list.get(index)?)
        }
        Step::Wildcard => children(value).find_map(|v| evaluate(rest, v)),
        Step::Filter {
            path,
            equals,
            literal,
        } => children(value)
            .filter(|v| match (path.first_match(v), literal) {
                (found, None) => found.is_some(),
                (found, Some(literal)) => (found == Some(literal)) == *equals,
            })
            .find_map(|v| evaluate(rest, v)),
    }
}

fn children(value: &Value) -> Box<dyn Iterator<Item = &Value> + '_> {
    match value {
        Value::Array(list) => Box::new(list.iter()),
        Value::Object(map) => Box::new(map.values()),
        _ => Box::new(std::iter::empty()),
    }
}

/// Splits off a field name, which ends at the next `.` or `[`. A backslash escapes the next
/// character.
fn parse_field_name(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((i, c)) = chars.next() {
        match c {
            '\\' => name.extend(chars.next().map(|(_, c)| c)),
            '.' | '[' => return (name, &text[i..]),
            _ => name.push(c),
        }
    }
    (name, "")
}

/// Returns the position of the closing bracket, skipping nested brackets and quoted text.
fn find_closing_bracket(text: &str) -> Option<usize> {
    let mut depth = 0;
    let mut quote = None;
    for (i, c) in text.char_indices() {
        match (quote, c) {
            (Some(q), _) if c == q => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(c),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(i),
            (None, ']') => depth -= 1,
            _ => {}
        }
    }
    None
}

fn parse_bracket(text: &str) -> Option<Step> {
    let text = text.trim();
    if text == "*" {
        return Some(Step::Wildcard);
    }
    if let Some(inner) = text.strip_prefix("?(").and_then(|t| t.strip_suffix(')')) {
        return parse_filter(inner);
    }
    if let Some(name) = unquote(text) {
        return Some(Step::Field(name));
    }
    text.parse().ok().map(Step::Index)
}

fn unquote(text: &str) -> Option<String> {
    ['\'', '"']
        .into_iter()
        .find_map(|q| text.strip_prefix(q)?.strip_suffix(q))
        .map(str::to_owned)
}

fn parse_filter(text: &str) -> Option<Step> {
    let operator = ["==", "!="]
        .into_iter()
        .filter_map(|op| text.find(op).map(|position| (position, op)))
        .min();
    let (path, equals, literal) = match operator {
        None => (text, true, None),
        Some((position, op)) => (
            &text[..position],
            op == "==",
            Some(parse_literal(text[position + 2..].trim())?),
        ),
    };
    let path = JsonPath::parse(path.trim().strip_prefix('@')?)?;
    Some(Step::Filter {
        path,
        equals,
        literal,
    })
}

fn parse_literal(text: &str) -> Option<Value> {
    match unquote(text) {
        Some(text) => Some(text.into()),
        None => serde_json::from_str(text)
            .ok()
            .filter(|v: &Value| !v.is_object() && !v.is_array()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(path: &str, value: &Value) -> Value {
        JsonPath::parse(path)
            .and_then(|p| p.first_match(value).cloned())
            .unwrap_or(Value::Null)
    }

    #[test]
    fn json_path_supports_common_printer_column_expressions() {
        let obj = json!({
            "metadata": { "annotations": { "a.b/c": "x" } },
            "status": {
                "conditions": [
                    { "type": "Synced", "status": "False" },
                    { "type": "Ready", "status": "True", "n": 3 },
                ],
                "list": [[1], [2]],
            },
        });
        for (path, expected) in [
            (
                ".status.conditions[?(@.type==\"Ready\")].status",
                json!("True"),
            ),
            (
                ".status.conditions[?(@.type=='Ready')].status",
                json!("True"),
            ),
            (
                ".status.conditions[?(@.type!=\"Ready\")].status",
                json!("False"),
            ),
            (".status.conditions[?(@.n==3)].type", json!("Ready")),
            (".status.conditions[?(@.n)].type", json!("Ready")),
            (".status.conditions[0].type", json!("Synced")),
            (".status.conditions[-1].type", json!("Ready")),
            (".status.conditions[*].status", json!("False")),
            (".status.list[1][0]", json!(2)),
            (".metadata.annotations.a\\.b/c", json!("x")),
            (".metadata.annotations['a.b/c']", json!("x")),
            ("metadata.annotations[\"a.b/c\"]", json!("x")),
            (".status.nope.x", Value::Null),
            (
                ".status.conditions[?(@.type==\"Ready\"].status",
                Value::Null,
            ),
            ("", Value::Null),
            ("[", Value::Null),
        ] {
            assert_eq!(find(path, &obj), expected, "{path}");
        }
    }

    #[test]
    fn custom_column_cells_have_their_declared_type() {
        let version = json!({"additionalPrinterColumns": [
            {"name": "Replicas", "type": "integer", "jsonPath": ".spec.replicas"},
            {"name": "Spec", "type": "string", "jsonPath": ".spec", "priority": 1},
            {"name": "Ok", "type": "boolean", "jsonPath": ".spec.replicas"},
            {"name": "Since", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
            {"name": "When", "type": "date", "jsonPath": ".spec.when"},
            {"name": "None", "type": "string", "jsonPath": ".spec.none"},
        ]});
        let columns = CustomColumns::from_crd_version(&version);
        let obj = json!({
            "metadata": { "name": "n", "creationTimestamp": "1970-01-01T00:00:00Z" },
            "spec": { "replicas": 2.7, "when": "soon" },
        });
        let expected = json!([
            "n",
            2,
            "{\"replicas\":2.7,\"when\":\"soon\"}",
            null,
            "90s",
            "<invalid>",
            null
        ]);
        assert_eq!(json!(columns.cells(&obj, 90)), expected);
        let table = columns.table(&[&obj], json!({}), IncludeObject::None, 90);
        assert_eq!(table["columnDefinitions"][2]["priority"], 1);
        assert_eq!(
            table["columnDefinitions"][1]["description"],
            "Custom resource definition column (in JSONPath format): .spec.replicas"
        );
        let default_columns = CustomColumns::from_crd_version(&json!({}));
        assert_eq!(json!(default_columns.cells(&obj, 90)), json!(["n", "90s"]));
    }
}
