//! Cell formatting helpers shared by the table printers.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use crate::duration;
use crate::json::{at, list_at, str_at};
use crate::quantity::Quantity;
use crate::selector;

pub(super) const NONE: &str = "<none>";
pub(super) const UNSET: &str = "<unset>";
pub(super) const UNKNOWN: &str = "<unknown>";

pub(super) fn name(obj: &Value) -> &str {
    str_at(obj, &["metadata", "name"])
}

pub(super) fn creation_timestamp(obj: &Value) -> Value {
    at(obj, &["metadata", "creationTimestamp"]).clone()
}

pub(super) fn age(obj: &Value, now: i64) -> String {
    duration::format_age(str_at(obj, &["metadata", "creationTimestamp"]), now)
}

pub(super) fn int_or_zero(obj: &Value, path: &[&str]) -> i64 {
    at(obj, path).as_i64().unwrap_or(0)
}

pub(super) fn non_empty_or<'a>(text: &'a str, fallback: &'a str) -> &'a str {
    if text.is_empty() { fallback } else { text }
}

/// Returns the string at `path`, or `fallback` if it is empty.
pub(super) fn text_or<'a>(obj: &'a Value, path: &[&str], fallback: &'a str) -> &'a str {
    non_empty_or(str_at(obj, path), fallback)
}

/// Formats a scalar: a string without quotes, and null as the empty string.
pub(super) fn format_scalar(v: &Value) -> String {
    match v {
        Value::Null => String::new(),
        Value::String(s) => s.to_string(),
        other => other.to_string(),
    }
}

/// Formats a scalar, or returns `fallback` if it is null.
pub(super) fn format_scalar_or(v: &Value, fallback: &str) -> String {
    if v.is_null() {
        fallback.to_owned()
    } else {
        format_scalar(v)
    }
}

/// Formats a quantity in canonical form.
pub(super) fn format_quantity(v: &Value) -> String {
    let text = format_scalar(v);
    Quantity::parse(&text).map_or(text, |q| q.to_string())
}

pub(super) fn join<'a>(items: impl IntoIterator<Item = &'a str>, separator: &str) -> String {
    items.into_iter().collect::<Vec<_>>().join(separator)
}

pub(super) fn strings_at<'a>(obj: &'a Value, path: &[&str]) -> impl Iterator<Item = &'a str> {
    list_at(obj, path).iter().filter_map(Value::as_str)
}

/// Formats a map as sorted `key=value` pairs, separated by commas.
pub(super) fn format_labels(map: &Value) -> String {
    let mut pairs: Vec<_> = map
        .as_object()
        .into_iter()
        .flatten()
        .map(|(k, v)| format!("{k}={}", format_scalar(v)))
        .collect();
    if pairs.is_empty() {
        return NONE.into();
    }
    pairs.sort();
    pairs.join(",")
}

/// Formats a LabelSelector as a cell: `<none>` if it is empty, `<error>` if it is invalid.
pub(super) fn format_selector(selector: &Value) -> String {
    match selector::format_object(selector) {
        None => "<error>".into(),
        Some(text) if text.is_empty() => NONE.into(),
        Some(text) => text,
    }
}

pub(super) fn container_names(pod_spec: &Value) -> String {
    join(
        list_at(pod_spec, &["containers"])
            .iter()
            .map(|c| str_at(c, &["name"])),
        ",",
    )
}

pub(super) fn container_images(pod_spec: &Value) -> String {
    join(
        list_at(pod_spec, &["containers"])
            .iter()
            .map(|c| str_at(c, &["image"])),
        ",",
    )
}

pub(super) fn format_access_modes(modes: &Value) -> String {
    let has = |mode: &str| {
        modes
            .as_array()
            .is_some_and(|m| m.iter().any(|v| v == mode))
    };
    let abbreviations = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    join(
        abbreviations
            .into_iter()
            .filter(|(mode, _)| has(mode))
            .map(|(_, short)| short),
        ",",
    )
}

/// Joins the first `max` items and appends `+ N more...` for the rest.
pub(super) fn join_with_more(items: &[String], max: usize) -> String {
    let shown = items.iter().take(max).map(String::as_str);
    let text = join(shown, ",");
    if items.len() > max {
        format!("{text} + {} more...", items.len() - max)
    } else {
        text
    }
}

/// Like [`join_with_more`], but returns `<unset>` for an empty list.
pub(super) fn join_with_more_or_unset(items: &[String], max: usize) -> String {
    if items.is_empty() {
        UNSET.into()
    } else {
        join_with_more(items, max)
    }
}

/// Joins the load balancer's IPs or hostnames, sorted and deduplicated.
pub(super) fn load_balancer_addresses(obj: &Value) -> String {
    let addresses: BTreeSet<&str> = list_at(obj, &["status", "loadBalancer", "ingress"])
        .iter()
        .map(|ingress| non_empty_or(str_at(ingress, &["ip"]), str_at(ingress, &["hostname"])))
        .filter(|s| !s.is_empty())
        .collect();
    join(addresses, ",")
}

pub(super) fn find_condition<'a>(obj: &'a Value, condition_type: &str) -> Option<&'a Value> {
    list_at(obj, &["status", "conditions"])
        .iter()
        .find(|c| str_at(c, &["type"]) == condition_type)
}

pub(super) fn is_condition_true(obj: &Value, condition_type: &str) -> bool {
    find_condition(obj, condition_type).is_some_and(|c| str_at(c, &["status"]) == "True")
}

pub(super) fn is_being_deleted(obj: &Value) -> bool {
    !at(obj, &["metadata", "deletionTimestamp"]).is_null()
}

/// Returns the lowercase kind, followed by `.group` unless the API version is in the core group.
pub(super) fn kind_dot_group(kind: &str, api_version: &str) -> String {
    let kind = kind.to_lowercase();
    match api_version.split_once('/') {
        Some((group, _)) => format!("{kind}.{group}"),
        None => kind,
    }
}
