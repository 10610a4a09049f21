//! Schema-aware operations on values for server-side apply: validation, field sets, comparison,
//! merging and removal of paths. The algorithms are those of
//! `sigs.k8s.io/structured-merge-diff/v6/typed`.

use std::collections::BTreeMap;

use kontiki_base::limits;
use kontiki_tree::{Map, Text, Value};

use super::field_set::{FieldSet, FieldSetNode, OrderedValue, PathElement, format_path};
use super::merge_schema::{MergeStrategy, TypeRef};
use crate::schema::messages::{FieldKind, ListType};

/// The paths that differ between two values.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub added: FieldSet,
    pub modified: FieldSet,
    pub removed: FieldSet,
}

/// Returns the merge strategy for a value. Without a schema, it is deduced from the value's JSON
/// type.
fn strategy_for(ty: TypeRef<'_>, value: &Value) -> MergeStrategy {
    match (ty.merge_strategy(), value) {
        (MergeStrategy::Dynamic, Value::Object(_)) => MergeStrategy::Object,
        (MergeStrategy::Dynamic, _) => MergeStrategy::Atomic,
        (strategy, _) => strategy,
    }
}

fn child_type<'s>(ty: TypeRef<'s>, name: &str) -> TypeRef<'s> {
    ty.child(name).unwrap_or(TypeRef::Schemaless)
}

fn entries(value: &Value) -> impl Iterator<Item = (&Text, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn is_empty_or_null(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(map)) => map.is_empty(),
        Some(Value::Array(list)) => list.is_empty(),
        Some(_) => false,
    }
}

/// Returns the path element that identifies a list item.
fn path_element(
    list_type: &ListType,
    element: TypeRef<'_>,
    item: &Value,
    index: usize,
) -> PathElement {
    match list_type {
        ListType::Atomic => PathElement::Index(index as i64),
        ListType::Set => PathElement::Item(OrderedValue(item.clone())),
        ListType::Map(names) => {
            let mut keys: Vec<(Text, OrderedValue)> = names
                .iter()
                .filter_map(|name| {
                    let given = item.get(name).filter(|v| !v.is_null()).cloned();
                    Some((
                        name.into(),
                        OrderedValue(given.or_else(|| element.key_default(name))?),
                    ))
                })
                .collect();
            keys.sort_by(|a, b| a.0.cmp(&b.0));
            PathElement::Key(keys)
        }
    }
}

/// Validates a value against its schema. Collects the first [`limits::MAX_FIELD_ERRORS`] errors, in
/// order.
pub(super) fn validate(
    ty: TypeRef<'_>,
    value: &Value,
    path: &mut Vec<PathElement>,
    errors: &mut Vec<String>,
) {
    match (strategy_for(ty, value), value) {
        (_, Value::Null) => {}
        (MergeStrategy::Atomic | MergeStrategy::Dynamic, _) => {
            if let Some(problem) = scalar_type_error(ty, value) {
                errors.push(format!("{}: {problem}", format_path(path)));
            }
        }
        (MergeStrategy::Object, Value::Object(map)) => {
            for (name, inner) in map {
                if errors.len() >= limits::MAX_FIELD_ERRORS {
                    return;
                }
                path.push(PathElement::Field(name.clone()));
                match ty.child(name) {
                    Some(child) => validate(child, inner, path, errors),
                    None => errors.push(format!(
                        "{}: field not declared in schema",
                        format_path(path)
                    )),
                }
                path.pop();
            }
        }
        (MergeStrategy::List(list_type), Value::Array(list)) => {
            let element = ty.element();
            let mut seen = std::collections::BTreeSet::new();
            for (i, item) in list.iter().enumerate() {
                if errors.len() >= limits::MAX_FIELD_ERRORS {
                    return;
                }
                let key = path_element(&list_type, element, item, i);
                if !seen.insert(key.clone()) {
                    errors.push(format!(
                        "{}: duplicate entries for key {key}",
                        format_path(path)
                    ));
                }
                path.push(key);
                validate(element, item, path, errors);
                path.pop();
            }
        }
        (MergeStrategy::Object, other) => errors.push(format!(
            "{}: expected map, got {}",
            format_path(path),
            go_type_name(other)
        )),
        (MergeStrategy::List(_), other) => errors.push(format!(
            "{}: expected list, got {}",
            format_path(path),
            go_type_name(other)
        )),
    }
}

fn go_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_f64() => "float",
        Value::Number(_) => "int",
        Value::String(_) => "string",
        Value::Array(_) => "list",
        Value::Object(_) => "map",
    }
}

fn scalar_type_error(ty: TypeRef<'_>, value: &Value) -> Option<String> {
    let TypeRef::Scalar(kind) = ty else {
        return None;
    };
    let (fits, expected) = match kind {
        FieldKind::Str | FieldKind::Bytes => (value.is_string(), "string"),
        FieldKind::Bool => (value.is_boolean(), "boolean"),
        FieldKind::I32 | FieldKind::I64 | FieldKind::F64 => {
            (value.is_number(), "numeric (int or float)")
        }
        FieldKind::Msg(_) => (true, ""),
    };
    (!fits).then(|| format!("expected {expected}, got {}", go_type_name(value)))
}

/// Returns the set of paths that a configuration specifies.
///
/// The set is built from the leaves up. Inserting whole paths would copy and compare each key once
/// for every value below it.
pub(super) fn to_field_set(ty: TypeRef<'_>, value: &Value) -> FieldSet {
    let is_leaf = |ty: TypeRef<'_>, value: &Value| {
        matches!(
            strategy_for(ty, value),
            MergeStrategy::Atomic | MergeStrategy::Dynamic
        )
    };
    match strategy_for(ty, value) {
        MergeStrategy::Atomic | MergeStrategy::Dynamic => FieldSet::default(),
        MergeStrategy::Object => {
            let field = |(name, inner): (&Text, &Value)| {
                let child = child_type(ty, name);
                // Map keys are members in their own right, and so are fields without children.
                let is_member =
                    is_leaf(child, inner) || is_empty_or_null(Some(inner)) || !ty.declares(name);
                FieldSetNode::new(
                    &PathElement::Field(name.clone()),
                    is_member,
                    to_field_set(child, inner),
                )
            };
            entries(value).filter_map(field).collect()
        }
        MergeStrategy::List(list_type) => {
            let element = ty.element();
            let item = |(i, item): (usize, &Value)| {
                FieldSetNode::new(
                    &path_element(&list_type, element, item, i),
                    true,
                    to_field_set(element, item),
                )
            };
            items(Some(value))
                .iter()
                .enumerate()
                .filter_map(item)
                .collect()
        }
    }
}

/// Returns the paths that were added, modified or removed from `old` to `new`.
pub(super) fn compare(ty: TypeRef<'_>, old: &Value, new: &Value) -> Comparison {
    compare_children(ty, Some(old), Some(new)).unwrap_or_default()
}

/// Compares the children of two values. Returns `None` if the values must be compared as a whole.
fn compare_children(
    ty: TypeRef<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
) -> Option<Comparison> {
    let strategy = match (old, new) {
        (_, Some(new)) if !new.is_null() || old.is_none() => strategy_for(ty, new),
        _ => strategy_for(ty, old?),
    };
    // If the merge strategy of a value changes, the value is modified as a whole.
    let mismatch = matches!(
        (old, new),
        (Some(a), Some(b))
            if !a.is_null() && !b.is_null() && strategy_for(ty, a) != strategy_for(ty, b)
    );
    if mismatch || (is_empty_or_null(old) && is_empty_or_null(new)) {
        return None;
    }
    let mut out = ChangedChildren::default();
    match strategy {
        MergeStrategy::Atomic | MergeStrategy::Dynamic => return None,
        MergeStrategy::Object => {
            let mut add = |name: &Text, old, new| {
                let key = PathElement::Field(name.clone());
                out.add(&key, child_type(ty, name), old, new);
            };
            for (name, value) in new.into_iter().flat_map(entries) {
                add(name, old.and_then(|old| old.get(name)), Some(value));
            }
            for (name, value) in old.into_iter().flat_map(entries) {
                if new.is_none_or(|new| new.get(name).is_none()) {
                    add(name, Some(value), None);
                }
            }
        }
        MergeStrategy::List(list_type) => {
            let element = ty.element();
            let before = index_by_element(&list_type, element, items(old));
            let after = index_by_element(&list_type, element, items(new));
            let all: std::collections::BTreeSet<&PathElement> =
                before.keys().chain(after.keys()).collect();
            for key in all {
                out.add(
                    key,
                    element,
                    before.get(key).copied(),
                    after.get(key).copied(),
                );
            }
        }
    }
    Some(Comparison {
        added: FieldSet::from_iter(out.added),
        modified: FieldSet::from_iter(out.modified),
        removed: FieldSet::from_iter(out.removed),
    })
}

/// A [`Comparison`] that is being built.
#[derive(Default)]
struct ChangedChildren {
    added: Vec<FieldSetNode>,
    modified: Vec<FieldSetNode>,
    removed: Vec<FieldSetNode>,
}

impl ChangedChildren {
    /// Adds the changes at and below one field or list element.
    fn add(
        &mut self,
        key: &PathElement,
        ty: TypeRef<'_>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) {
        if old.zip(new).is_some_and(|(old, new)| old.is_same(new)) {
            return;
        }
        let children = compare_children(ty, old, new);
        let is_modified =
            children.is_none() && old.zip(new).is_some_and(|(a, b)| !values_equal(a, b));
        let children = children.unwrap_or_default();
        self.added
            .extend(FieldSetNode::new(key, old.is_none(), children.added));
        self.modified
            .extend(FieldSetNode::new(key, is_modified, children.modified));
        self.removed
            .extend(FieldSetNode::new(key, new.is_none(), children.removed));
    }
}

/// Compares JSON values, treating an integer and a float of the same value as equal.
fn values_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(_), Value::Number(_)) => OrderedValue(a.clone()) == OrderedValue(b.clone()),
        _ => a == b,
    }
}

/// Indexes list items by their path elements. The first of several duplicates wins.
fn index_by_element<'a>(
    list_type: &ListType,
    element: TypeRef<'_>,
    list: &'a [Value],
) -> BTreeMap<PathElement, &'a Value> {
    let mut out = BTreeMap::new();
    for (i, item) in list.iter().enumerate() {
        out.entry(path_element(list_type, element, item, i))
            .or_insert(item);
    }
    out
}

/// Merges a configuration into a live value; the configuration wins.
pub(super) fn merge(ty: TypeRef<'_>, live: &Value, config: &Value) -> Value {
    let strategy = strategy_for(ty, if config.is_null() { live } else { config });
    let both_empty = is_empty_or_null(Some(live)) && is_empty_or_null(Some(config));
    let live_fits = live.is_null() || strategy_for(ty, live) == strategy;
    match strategy {
        _ if both_empty || !live_fits => config.clone(),
        MergeStrategy::Atomic | MergeStrategy::Dynamic => config.clone(),
        MergeStrategy::Object => {
            let untouched = entries(live).filter(|(name, _)| config.get(name).is_none());
            let mut out: Map = untouched
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
            for (name, value) in entries(config) {
                let merged = match live.get(name) {
                    Some(old) => merge(child_type(ty, name), old, value),
                    None => value.clone(),
                };
                out.insert(name.clone(), merged);
            }
            Value::Object(out)
        }
        MergeStrategy::List(list_type) => Value::Array(
            merge_lists(
                &list_type,
                ty.element(),
                items(Some(live)),
                items(Some(config)),
            )
            .into(),
        ),
    }
}

/// Merges two associative lists or sets. The configuration's items keep their order, and items that
/// are only in the live list keep their position relative to them.
fn merge_lists(
    list_type: &ListType,
    element: TypeRef<'_>,
    live: &[Value],
    config: &[Value],
) -> Vec<Value> {
    let path_elements = |list: &[Value]| {
        list.iter()
            .enumerate()
            .map(|(i, v)| path_element(list_type, element, v, i))
            .collect::<Vec<_>>()
    };
    let live_keys = path_elements(live);
    let config_keys = path_elements(config);
    let in_live = index_by_element(list_type, element, live);
    let in_config = index_by_element(list_type, element, config);
    let merge_element = |key: &PathElement| match (in_live.get(key), in_config.get(key)) {
        (Some(l), Some(r)) => merge(element, l, r),
        (None, Some(v)) | (Some(v), None) => (*v).clone(),
        (None, None) => Value::Null,
    };
    let mut shared = config_keys.iter().filter(|key| in_live.contains_key(*key));
    let mut next_shared = shared.next();
    let mut merged = std::collections::BTreeSet::new();
    let mut out = Vec::new();
    let mut l = 0;
    let mut r = 0;
    while l < live_keys.len() || r < config_keys.len() {
        if let (Some(a), Some(b)) = (live_keys.get(l), config_keys.get(r)) {
            if a == b {
                merged.insert(a);
                out.push(merge_element(a));
                (l, r) = (l + 1, r + 1);
                next_shared = shared.next();
                continue;
            }
            if in_config.contains_key(a) && next_shared.is_some_and(|s| s != a) {
                // The item is in both lists, but the configuration puts it later.
                l += 1;
                continue;
            }
        }
        if let Some(a) = live_keys.get(l) {
            if !in_config.contains_key(a) {
                out.push(live[l].clone());
                l += 1;
                continue;
            }
            if merged.contains(a) {
                l += 1;
            }
        }
        if let Some(b) = config_keys.get(r) {
            merged.insert(b);
            out.push(merge_element(b));
            r += 1;
            if next_shared == Some(b) {
                next_shared = shared.next();
            }
        }
    }
    out
}

/// Returns a copy of a value without the given paths. A map or list that becomes empty is kept,
/// unless its own path is removed.
pub(super) fn remove(ty: TypeRef<'_>, value: &Value, paths: &FieldSet) -> Value {
    match (strategy_for(ty, value), value) {
        (MergeStrategy::Object, Value::Object(map)) => {
            let mut out = Map::new();
            for (name, inner) in map {
                let key = PathElement::Field(name.clone());
                if paths.contains(&key) {
                    continue;
                }
                let kept = match paths.children(&key) {
                    Some(children) => remove(child_type(ty, name), inner, children),
                    None => inner.clone(),
                };
                out.insert(name.clone(), kept);
            }
            Value::Object(out)
        }
        (MergeStrategy::List(list_type), Value::Array(list)) => {
            let element = ty.element();
            let mut out = Vec::new();
            for (i, item) in list.iter().enumerate() {
                let key = path_element(&list_type, element, item, i);
                if paths.contains(&key) {
                    continue;
                }
                out.push(match paths.children(&key) {
                    Some(children) => remove(element, item, children),
                    None => item.clone(),
                });
            }
            Value::Array(out.into())
        }
        _ => value.clone(),
    }
}
