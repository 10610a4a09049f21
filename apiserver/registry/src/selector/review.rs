//! Selectors in the form that a SubjectAccessReview gives them.
//!
//! A requirement that cannot be converted is left out. That is safe, because the authorizer then
//! decides on a broader request.

use kontiki_machinery::selector::Op;
use kontiki_tree::{Value, json};

use super::{LabelSelector, check_length, format_object, parse_terms};
use crate::json::{list_at, str_at};

/// Converts the text of a label selector.
pub fn label_requirements(text: &str) -> Vec<Value> {
    let selector = LabelSelector::parse(text).unwrap_or_default();
    let requirements = selector.requirements.iter().filter_map(|requirement| {
        let operator = match requirement.op {
            Op::In | Op::Equals | Op::DoubleEquals => "In",
            Op::NotIn | Op::NotEquals => "NotIn",
            Op::Exists => "Exists",
            Op::DoesNotExist => "DoesNotExist",
            Op::GreaterThan | Op::LessThan => return None,
        };
        Some(json!({"key": requirement.key, "operator": operator, "values": requirement.values}))
    });
    requirements.collect()
}

/// Converts the text of a field selector.
pub fn field_requirements(text: &str) -> Vec<Value> {
    let terms = check_length("field", text)
        .ok()
        .and_then(|()| parse_terms(text).ok());
    let requirements = terms.into_iter().flatten().map(|term| {
        let operator = if term.must_equal { "In" } else { "NotIn" };
        json!({"key": term.field, "operator": operator, "values": [term.value]})
    });
    requirements.collect()
}

/// Returns the text of a review's `labelSelector`.
pub fn label_text(selector: &Value) -> String {
    to_text(selector, |requirement| {
        format_object(&json!({"matchExpressions": [requirement]}))
    })
}

/// Returns the text of a review's `fieldSelector`.
pub fn field_text(selector: &Value) -> String {
    to_text(selector, |requirement| {
        let operator = match str_at(requirement, &["operator"]) {
            "In" => "=",
            "NotIn" => "!=",
            _ => return None,
        };
        let [Value::String(value)] = list_at(requirement, &["values"]) else {
            return None;
        };
        Some(format!(
            "{}{operator}{value}",
            str_at(requirement, &["key"])
        ))
    })
}

fn to_text(selector: &Value, format: impl Fn(&Value) -> Option<String>) -> String {
    // A key or value with syntax in it must not become a requirement of its own.
    let is_plain = |requirement: &&Value| {
        let mut words = list_at(requirement, &["values"])
            .iter()
            .chain([&requirement["key"]]);
        words.all(|word| !str_at(word, &[]).contains([',', '=', '!', '\\', '(', ')', ' ']))
    };
    match list_at(selector, &["requirements"]) {
        [] => str_at(selector, &["rawSelector"]).into(),
        all => Vec::from_iter(all.iter().filter(is_plain).filter_map(format)).join(","),
    }
}
