//! Names and lists that slices and claims have in common.

use std::collections::BTreeSet;

use crate::field::Errors;
use crate::validate::names;
use crate::validate::part::Part;

/// A list that is not too long, of elements that each have a label of their own in `key`.
pub(super) fn named(all: &Part<'_>, key: &str, most: usize, e: &mut Errors) {
    all.at_most(e, most);
    let mut seen = BTreeSet::new();
    for name in all.items().map(|one| one.get(key)) {
        name.need_form(e, names::dns1123_label);
        if !seen.insert(name.text()) {
            name.duplicate(e);
        }
    }
}

/// Which of these fields is set; an error unless it is exactly one.
pub(super) fn one_of<'f>(of: &Part<'_>, fields: &[&'f str], e: &mut Errors) -> Option<&'f str> {
    let set: Vec<&str> =
        fields.iter().copied().filter(|field| of.get(field).is_set() && *of.get(field).v != serde_json::json!([])).collect();
    let why = format!("exactly one of `{}` is required", fields.join("`, `"));
    match set[..] {
        [only] => return Some(only),
        [] => of.required(e, &why),
        _ => e.invalid(&of.path, set.join(", "), why),
    }
    None
}

pub(super) fn driver(name: &str) -> Vec<String> {
    if name.len() > 63 { vec!["must be no more than 63 characters".into()] } else { names::dns1123_subdomain(&name.to_lowercase()) }
}

pub(super) fn pool(name: &str) -> Vec<String> {
    if name.len() > 253 {
        vec!["must be no more than 253 characters".into()]
    } else {
        name.split('/').flat_map(names::dns1123_subdomain).collect()
    }
}

/// Of an attribute or a capacity: a name as C has them, maybe behind a domain.
pub(super) fn qualified(name: &str) -> Vec<String> {
    let (mut wrong, name) = name.split_once('/').map_or((Vec::new(), name), |(domain, name)| (driver(domain), name));
    let is_word = name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !is_word || name.len() > 32 {
        wrong.push("must be a C identifier of at most 32 characters, such as 'my_name', with or without a domain and '/' before it".into());
    }
    wrong
}

/// The keys of a map.
pub(super) fn keys(of: &Part<'_>, check: fn(&str) -> Vec<String>, e: &mut Errors) {
    for (name, entry) in of.entries() {
        check(name).into_iter().for_each(|why| e.invalid(&entry.path, name, why));
    }
}
