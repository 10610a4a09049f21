//! Name formats and list checks shared by ResourceSlice and ResourceClaim validation.

use std::collections::BTreeSet;

use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// Validates that a list has at most `max_items` elements, each with a unique DNS label in its
/// `key` field.
pub(super) fn validate_named_list(
    list: &FieldValue<'_>,
    key: &str,
    max_items: usize,
    errors: &mut Errors,
) {
    list.check_max_items(errors, max_items);
    let mut seen = BTreeSet::new();
    for name in list.items().map(|item| item.get(key)) {
        name.check_required_format(errors, names::dns1123_label);
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
    }
}

/// Returns which of `fields` is set. Reports an error and returns `None` unless exactly one is.
pub(super) fn validate_exactly_one_of<'f>(
    parent: &FieldValue<'_>,
    fields: &[&'f str],
    errors: &mut Errors,
) -> Option<&'f str> {
    let set_fields: Vec<&str> = fields
        .iter()
        .copied()
        .filter(|field| {
            parent.get(field).is_set() && *parent.get(field).value != kontiki_tree::json!([])
        })
        .collect();
    let detail = format!("exactly one of `{}` is required", fields.join("`, `"));
    match set_fields[..] {
        [only] => return Some(only),
        [] => parent.required(errors, &detail),
        _ => errors.invalid(&parent.path, set_fields.join(", "), detail),
    }
    None
}

pub(super) fn driver_name(name: &str) -> Vec<String> {
    if name.len() > 63 {
        vec!["must be no more than 63 characters".into()]
    } else {
        names::dns1123_subdomain(&name.to_lowercase())
    }
}

pub(super) fn pool_name(name: &str) -> Vec<String> {
    if name.len() > 253 {
        vec!["must be no more than 253 characters".into()]
    } else {
        name.split('/').flat_map(names::dns1123_subdomain).collect()
    }
}

/// Checks the name of an attribute or capacity: a C identifier with an optional domain prefix.
/// Returns the error details.
pub(super) fn attribute_name(name: &str) -> Vec<String> {
    let (mut details, name) = name
        .split_once('/')
        .map_or((Vec::new(), name), |(domain, name)| {
            (driver_name(domain), name)
        });
    let is_identifier = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !is_identifier || name.len() > 32 {
        details.push(
            "must be a C identifier of at most 32 characters, such as 'my_name', with or \
            without a domain and '/' before it"
                .into(),
        );
    }
    details
}

pub(super) fn validate_map_keys(
    map: &FieldValue<'_>,
    validator: fn(&str) -> Vec<String>,
    errors: &mut Errors,
) {
    for (name, entry) in map.entries() {
        validator(name)
            .into_iter()
            .for_each(|detail| errors.invalid(&entry.path, name, detail));
    }
}
