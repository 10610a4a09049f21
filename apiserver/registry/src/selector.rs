//! Label and field selectors: parsing and matching, with the error messages of apimachinery
//! `pkg/labels` and `pkg/fields`.

pub mod review;
mod validation;

use std::collections::BTreeSet;
use std::fmt;

use kontiki_base::limits;
use kontiki_machinery::selector::Op;
pub use kontiki_machinery::selector::Requirement;
use kontiki_tree::{Text, Value};

use crate::json::{list_at, map_at, str_at};
use crate::resource_type::ResourceType;
use crate::resource_type::strategy::SelectableField;
use crate::status::Status;

/// A label selector. An object matches if it satisfies all requirements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    matches_nothing: bool,
}

impl LabelSelector {
    /// Returns a selector that matches no object.
    pub fn nothing() -> Self {
        Self {
            requirements: Vec::new(),
            matches_nothing: true,
        }
    }

    /// Parses a selector such as `a=b,c in (d,e),!f`. An empty string matches everything. Errors
    /// are 400 Bad Request.
    pub fn parse(text: &str) -> Result<Self, Status> {
        check_length("label", text)?;
        let mut requirements = validation::parse(text)?;
        check_term_count("label", requirements.len())?;
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Self {
            requirements,
            matches_nothing: false,
        })
    }

    /// Converts a `metav1.LabelSelector` object. `Null` matches nothing, and `{}` matches
    /// everything.
    pub fn from_object(selector: &Value) -> Result<Self, Status> {
        if selector.is_null() {
            return Ok(Self::nothing());
        }
        let mut requirements = Vec::new();
        for (key, value) in map_at(selector, &["matchLabels"]).into_iter().flatten() {
            let values = BTreeSet::from([value.as_str().unwrap_or("").to_string()]);
            requirements.push(validation::new_requirement(key, Op::In, values)?);
        }
        for expression in list_at(selector, &["matchExpressions"]) {
            let values: BTreeSet<String> = list_at(expression, &["values"])
                .iter()
                .filter_map(Value::as_str)
                .map(Into::into)
                .collect();
            let operator = str_at(expression, &["operator"]);
            let op = Op::from_label_operator(operator).ok_or_else(|| {
                Status::bad_request(format!(
                    "{operator:?} is not a valid label selector operator"
                ))
            })?;
            requirements.push(validation::new_requirement(
                str_at(expression, &["key"]),
                op,
                values,
            )?);
        }
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Self {
            requirements,
            matches_nothing: false,
        })
    }

    /// Converts a map of labels, as in the selector of a Service or ReplicationController. An empty
    /// map matches nothing.
    pub fn from_map(v: &Value) -> Self {
        let pairs = v.as_object().into_iter().flatten();
        let to_requirement = |(k, v): (&Text, &Value)| Requirement {
            key: k.to_string(),
            op: Op::Equals,
            values: BTreeSet::from([v.as_str().unwrap_or("").to_string()]),
        };
        let requirements: Vec<Requirement> = pairs.map(to_requirement).collect();
        Self {
            matches_nothing: requirements.is_empty(),
            requirements,
        }
    }

    /// Returns whether the object's `metadata.labels` match.
    pub fn matches(&self, obj: &Value) -> bool {
        self.matches_labels(&obj["metadata"]["labels"])
    }

    /// Returns whether the labels that `get_label` looks up match.
    pub fn matches_with<'a>(&self, get_label: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.matches_nothing && self.requirements.iter().all(|r| r.matches(&get_label))
    }

    /// Returns whether a map of labels matches. A value that is not a map is treated as an empty
    /// one.
    pub fn matches_labels(&self, labels: &Value) -> bool {
        self.matches_with(|k| labels.get(k).and_then(Value::as_str))
    }

    /// Returns whether the selector matches every object.
    pub fn is_everything(&self) -> bool {
        !self.matches_nothing && self.requirements.is_empty()
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = self.requirements.iter().map(ToString::to_string).collect();
        f.write_str(&texts.join(","))
    }
}

/// Formats a `metav1.LabelSelector` object with its requirements sorted by key. Returns `None` if
/// an operator is unknown or does not suit its values.
pub fn format_object(selector: &Value) -> Option<String> {
    let mut parts: Vec<(&str, String)> = Vec::new();
    for (key, value) in map_at(selector, &["matchLabels"]).into_iter().flatten() {
        parts.push((key, Op::Equals.format(key, value.as_str())));
    }
    for expression in list_at(selector, &["matchExpressions"]) {
        let key = str_at(expression, &["key"]);
        let op = Op::from_label_operator(str_at(expression, &["operator"]))?;
        let values: BTreeSet<&str> = list_at(expression, &["values"])
            .iter()
            .filter_map(Value::as_str)
            .collect();
        if values.is_empty() == matches!(op, Op::In | Op::NotIn) {
            return None;
        }
        parts.push((key, op.format(key, values)));
    }
    parts.sort_by_key(|(key, _)| *key);
    let texts: Vec<String> = parts.into_iter().map(|(_, text)| text).collect();
    Some(texts.join(","))
}

/// One condition on one field.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    field: String,
    value: String,
    must_equal: bool,
}

/// A field selector. An object matches if it satisfies all terms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector(Vec<Term>);

impl FieldSelector {
    /// Parses a selector such as `a=b,c!=d` and checks that the resource type supports its fields.
    /// An empty string matches everything. Errors are 400 Bad Request.
    pub fn parse(resource_type: &ResourceType, text: &str) -> Result<Self, Status> {
        check_length("field", text)?;
        let mut terms = parse_terms(text).map_err(|e| Status::bad_request(e.to_string()))?;
        check_term_count("field", terms.len())?;
        for term in &mut terms {
            if resource_type.group.is_empty()
                && resource_type.kind == "Pod"
                && term.field == "spec.host"
            {
                term.field = "spec.nodeName".into();
            }
            check_field_is_selectable(resource_type, &term.field)?;
        }
        Ok(Self(terms))
    }

    /// Returns whether an object matches. `resource_type` must be the one that the selector was
    /// parsed for.
    pub fn matches(&self, resource_type: &ResourceType, obj: &Value) -> bool {
        self.0.iter().all(|term| {
            (extract_field(resource_type, obj, &term.field) == term.value) == term.must_equal
        })
    }

    /// Returns whether the fields that `get_field` looks up match, or `None` if it cannot provide a
    /// field that is needed.
    pub fn matches_with<'a>(&self, get_field: impl Fn(&str) -> Option<&'a str>) -> Option<bool> {
        self.0.iter().try_fold(true, |all_match, term| {
            Some(all_match && (get_field(&term.field)? == term.value) == term.must_equal)
        })
    }

    pub fn uses_only_name_and_namespace(&self) -> bool {
        self.0
            .iter()
            .all(|term| matches!(term.field.as_str(), "metadata.name" | "metadata.namespace"))
    }

    /// Returns the name if the selector requires an exact `metadata.name`.
    pub fn exact_name(&self) -> Option<&str> {
        self.0
            .iter()
            .find(|term| term.must_equal && term.field == "metadata.name")
            .map(|term| term.value.as_str())
    }

    /// Returns the value that `field` must equal, if any (upstream's `RequiresExactMatch`).
    pub fn exact_match(&self, field: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|term| term.must_equal && term.field == field)
            .map(|term| term.value.as_str())
    }

    /// Returns whether the selector matches every object.
    pub fn is_everything(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escape = |v: &str| {
            v.replace('\\', "\\\\")
                .replace(',', "\\,")
                .replace('=', "\\=")
        };
        let text = |term: &Term| {
            format!(
                "{}{}{}",
                term.field,
                if term.must_equal { "=" } else { "!=" },
                escape(&term.value)
            )
        };
        let texts: Vec<String> = self.0.iter().map(text).collect();
        f.write_str(&texts.join(","))
    }
}

fn check_length(kind: &str, text: &str) -> Result<(), Status> {
    if text.len() > limits::MAX_SELECTOR_BYTES {
        return Err(Status::bad_request(format!(
            "the {kind} selector is longer than {} bytes",
            limits::MAX_SELECTOR_BYTES
        )));
    }
    Ok(())
}

/// Limits the number of requirements, because a list evaluates each one for every object, and a
/// watch for every event.
fn check_term_count(kind: &str, count: usize) -> Result<(), Status> {
    if count > limits::MAX_SELECTOR_TERMS {
        return Err(Status::bad_request(format!(
            "the {kind} selector has more than {} requirements",
            limits::MAX_SELECTOR_TERMS
        )));
    }
    Ok(())
}

fn check_field_is_selectable(resource_type: &ResourceType, field: &str) -> Result<(), Status> {
    let builtin: &[SelectableField] = resource_type.strategy.selectable_fields;
    let custom = resource_type.custom_selectable_fields.as_ref();
    let is_selectable = match field {
        "metadata.name" => true,
        // Cluster-scoped kinds that define their own selectable fields do not support
        // `metadata.namespace`.
        "metadata.namespace" => {
            resource_type.namespaced || (builtin.is_empty() && custom.is_none())
        }
        _ => {
            builtin.iter().any(|(f, _)| *f == field)
                || custom.is_some_and(|c| c.iter().any(|p| p.trim_start_matches('.') == field))
        }
    };
    if is_selectable {
        Ok(())
    } else if builtin.is_empty() && custom.is_none() {
        let message = format!(
            "\"{field}\" is not a known field selector: only \"metadata.name\", \
             \"metadata.namespace\""
        );
        Err(Status::bad_request(message))
    } else {
        Err(Status::bad_request(format!(
            "field label not supported: {field}"
        )))
    }
}

fn extract_field(resource_type: &ResourceType, obj: &Value, field: &str) -> String {
    match field {
        "metadata.name" => str_at(obj, &["metadata", "name"]).into(),
        "metadata.namespace" => str_at(obj, &["metadata", "namespace"]).into(),
        _ => match resource_type
            .strategy
            .selectable_fields
            .iter()
            .find(|(f, _)| *f == field)
        {
            Some((_, extract)) => extract(obj),
            None => {
                let path: Vec<&str> = field.split('.').collect();
                match crate::json::at(obj, &path) {
                    Value::String(s) => s.to_string(),
                    v @ (Value::Bool(_) | Value::Number(_)) => v.to_string(),
                    _ => String::new(),
                }
            }
        },
    }
}

/// Why the text of a field selector cannot be parsed. The messages are upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum FieldSyntaxError {
    #[error("invalid selector: '{selector}'; can't understand '{term}'")]
    Term { selector: String, term: String },
    #[error("invalid field selector: invalid escape sequence: \\{0}")]
    Escape(char),
    #[error("invalid field selector: invalid escape sequence: \\")]
    TrailingBackslash,
    #[error("invalid field selector: unescaped character in value: {}", u32::from(*.0))]
    Unescaped(char),
}

fn parse_terms(text: &str) -> Result<Vec<Term>, FieldSyntaxError> {
    let mut terms = Vec::new();
    for part in split_terms(text).into_iter().filter(|p| !p.is_empty()) {
        let Some((field, op, value)) = split_term(part) else {
            return Err(FieldSyntaxError::Term {
                selector: text.into(),
                term: part.into(),
            });
        };
        terms.push(Term {
            field: field.into(),
            value: unescape(value)?,
            must_equal: op != "!=",
        });
    }
    terms.sort_by(|a, b| a.field.cmp(&b.field));
    Ok(terms)
}

/// Splits at commas that are not escaped with a backslash.
fn split_terms(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (i, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                parts.push(&text[start..i]);
                start = i + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn split_term(term: &str) -> Option<(&str, &str, &str)> {
    term.char_indices().find_map(|(i, _)| {
        let op = ["!=", "==", "="]
            .into_iter()
            .find(|op| term[i..].starts_with(op))?;
        Some((&term[..i], op, &term[i + op.len()..]))
    })
}

fn unescape(value: &str) -> Result<String, FieldSyntaxError> {
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                Some(c) => return Err(FieldSyntaxError::Escape(c)),
                None => return Err(FieldSyntaxError::TrailingBackslash),
            },
            ',' | '=' => return Err(FieldSyntaxError::Unescaped(c)),
            c => out.push(c),
        }
    }
    Ok(out)
}
