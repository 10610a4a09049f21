//! Sets of field paths for server-side apply (upstream's `fieldpath.Set`), and their `fieldsV1`
//! encoding, which is a trie in JSON.
//!
//! In `fieldsV1`, `f:<name>` is a field, `k:{…}` an element of an associative list, `v:<json>` an
//! element of a set, and `i:<n>` a list index. A `"."` key or an empty object means that the path
//! itself is a member.

use std::cmp::Ordering;
use std::fmt;

use kontiki_tree::{Map, Number, Text, Value};

use crate::field::MAX_PATH_BYTES;
use crate::json::{abbreviate, go_json};
use crate::schema::budget::Budget;
use crate::schema::json;

/// A JSON value with a total order. Types sort as numbers, strings, booleans, lists, objects, null.
#[derive(Clone, Debug)]
pub struct OrderedValue(pub Value);

fn type_rank(value: &Value) -> u8 {
    match value {
        Value::Number(_) => 0,
        Value::String(_) => 1,
        Value::Bool(_) => 2,
        Value::Array(_) => 3,
        Value::Object(_) => 4,
        Value::Null => 5,
    }
}

/// Compares integers and floats. Integers that round to the same float are compared by their exact
/// values.
fn compare_numbers(a: &Number, b: &Number) -> Ordering {
    let float = |n: &Number| n.as_f64().unwrap_or(0.0);
    let exact = |n: &Number| n.as_i128().unwrap_or(float(n) as i128);
    float(a)
        .total_cmp(&float(b))
        .then_with(|| exact(a).cmp(&exact(b)))
}

/// Compares two values. Stops at the first difference, so the smaller value bounds the work.
fn compare(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => compare_numbers(a, b),
        (Value::String(a), Value::String(b)) => a.cmp(b),
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::Array(a), Value::Array(b)) => {
            let mut items = a.iter().zip(b).map(|(a, b)| compare(a, b));
            items
                .find(|order| order.is_ne())
                .unwrap_or(a.len().cmp(&b.len()))
        }
        (Value::Object(a), Value::Object(b)) => {
            let mut entries = a
                .iter()
                .zip(b)
                .map(|((key_a, a), (key_b, b))| key_a.cmp(key_b).then_with(|| compare(a, b)));
            entries
                .find(|order| order.is_ne())
                .unwrap_or(a.len().cmp(&b.len()))
        }
        _ => type_rank(a).cmp(&type_rank(b)),
    }
}

impl PartialEq for OrderedValue {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for OrderedValue {}

impl PartialOrd for OrderedValue {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for OrderedValue {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(&self.0, &other.0)
    }
}

/// One element of a field path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathElement {
    /// A field of an object.
    Field(Text),
    /// An element of an associative list, identified by its key fields sorted by name.
    Key(Vec<(Text, OrderedValue)>),
    /// An element of a set.
    Item(OrderedValue),
    /// An element of a list by position.
    Index(i64),
}

impl PathElement {
    /// Returns the key of this element in `fieldsV1`.
    fn encode(&self) -> Text {
        match self {
            Self::Field(name) => ["f:", name].into_iter().collect(),
            Self::Key(keys) => {
                let keys = keys
                    .iter()
                    .map(|(name, value)| (name.clone(), value.0.clone()));
                format!("k:{}", go_json(&Value::Object(keys.collect()))).into()
            }
            Self::Item(value) => format!("v:{}", go_json(&value.0)).into(),
            Self::Index(i) => format!("i:{i}").into(),
        }
    }

    fn decode(text: &str, budget: &Budget) -> Option<Self> {
        let (tag, rest) = text.split_once(':')?;
        let value = || {
            json::parse_with_budget(rest.as_bytes(), budget)
                .ok()
                .map(|parsed| parsed.value)
        };
        Some(match tag {
            "f" => Self::Field(rest.into()),
            "k" => {
                let Value::Object(keys) = value()? else {
                    return None;
                };
                Self::Key(
                    keys.into_iter()
                        .map(|(k, v)| (k, OrderedValue(v)))
                        .collect(),
                )
            }
            "v" => Self::Item(OrderedValue(value()?)),
            "i" => Self::Index(rest.parse().ok()?),
            _ => return None,
        })
    }
}

impl fmt::Display for PathElement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Key(keys) => {
                let text: Vec<_> = keys.iter().map(|(k, v)| format!("{k}={}", v.0)).collect();
                write!(f, "[{}]", text.join(","))
            }
            Self::Item(value) => write!(f, "[={}]", value.0),
            Self::Index(i) => write!(f, "[{i}]"),
        }
    }
}

/// Formats a path for error messages.
pub fn format_path(path: &[PathElement]) -> String {
    format_elements(path.iter())
}

fn format_elements<'a>(path: impl Iterator<Item = &'a PathElement>) -> String {
    abbreviate(
        &path.map(PathElement::to_string).collect::<String>(),
        MAX_PATH_BYTES,
    )
    .into_owned()
}

/// The maximum depth of a `fieldsV1` trie that is accepted. No object can be nested more deeply.
const MAX_DEPTH: u32 = 128;

/// A set of field paths, stored as a trie.
///
/// Most nodes have one or two children, and an apply holds several sets at once. For such a node, a
/// sorted vector takes a twentieth of the memory of a `BTreeMap`. To build a large set, collect
/// [`FieldSetNode`]s or sets instead of inserting paths one by one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Sorted by element, without duplicates. Every node is a member or has children.
    nodes: Vec<FieldSetNode>,
}

/// A trie node: the paths of a set that start with one element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldSetNode {
    element: PathElement,
    /// Whether the path that ends at this element is in the set.
    is_member: bool,
    children: FieldSet,
}

impl FieldSetNode {
    /// Returns `None` if the node would hold no path.
    pub(super) fn new(element: &PathElement, is_member: bool, children: FieldSet) -> Option<Self> {
        (is_member || !children.is_empty()).then(|| Self {
            element: element.clone(),
            is_member,
            children,
        })
    }
}

impl FromIterator<FieldSetNode> for FieldSet {
    /// Nodes may come in any order. Those with the same element are merged.
    fn from_iter<I: IntoIterator<Item = FieldSetNode>>(nodes: I) -> Self {
        let mut nodes: Vec<FieldSetNode> = nodes.into_iter().collect();
        if nodes.is_sorted_by(|a, b| a.element < b.element) {
            nodes.shrink_to_fit();
            return Self { nodes };
        }
        nodes.sort_by(|a, b| a.element.cmp(&b.element));
        for duplicates in nodes
            .chunk_by_mut(|a, b| a.element == b.element)
            .filter(|duplicates| duplicates.len() > 1)
        {
            let children: Vec<FieldSetNode> = duplicates
                .iter_mut()
                .flat_map(|node| std::mem::take(&mut node.children.nodes))
                .collect();
            duplicates[0].is_member = duplicates.iter().any(|node| node.is_member);
            duplicates[0].children = children.into_iter().collect();
        }
        nodes.dedup_by(|later, first| later.element == first.element);
        nodes.shrink_to_fit();
        Self { nodes }
    }
}

impl FromIterator<FieldSet> for FieldSet {
    /// Returns the union of any number of sets.
    fn from_iter<I: IntoIterator<Item = FieldSet>>(sets: I) -> Self {
        sets.into_iter().flat_map(|set| set.nodes).collect()
    }
}

impl FieldSet {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the number of paths.
    pub fn len(&self) -> usize {
        self.nodes
            .iter()
            .map(|node| usize::from(node.is_member) + node.children.len())
            .sum()
    }

    /// Adds a path. The empty path, the object itself, is never a member.
    pub fn insert(&mut self, path: &[PathElement]) {
        let wrap = |children: Self, element| {
            FieldSetNode::new(element, children.is_empty(), children)
                .into_iter()
                .collect()
        };
        let single = path.iter().rev().fold(Self::default(), wrap);
        *self = [std::mem::take(self), single].into_iter().collect();
    }

    fn node(&self, element: &PathElement) -> Option<&FieldSetNode> {
        self.nodes
            .binary_search_by(|node| node.element.cmp(element))
            .ok()
            .map(|index| &self.nodes[index])
    }

    /// Returns whether the path that consists of only this element is a member.
    pub fn contains(&self, element: &PathElement) -> bool {
        self.node(element).is_some_and(|node| node.is_member)
    }

    /// Returns the paths below an element, or `None` if there are none.
    pub fn children(&self, element: &PathElement) -> Option<&Self> {
        self.node(element)
            .map(|node| &node.children)
            .filter(|children| !children.is_empty())
    }

    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.nodes.iter().chain(&other.nodes).cloned().collect()
    }

    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let intersect_node = |node: &FieldSetNode| {
            let other = other.node(&node.element)?;
            FieldSetNode::new(
                &node.element,
                node.is_member && other.is_member,
                node.children.intersection(&other.children),
            )
        };
        self.nodes.iter().filter_map(intersect_node).collect()
    }

    /// Returns the paths that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut set = self.clone();
        set.remove(other);
        set
    }

    /// Returns the paths that are neither in `other` nor below a path in `other`.
    #[must_use]
    pub fn recursive_difference(&self, other: &Self) -> Self {
        let mut set = self.clone();
        set.remove_recursively(other);
        set
    }

    /// Like [`Self::difference`], in place.
    pub(super) fn remove(&mut self, other: &Self) {
        self.subtract(other, false);
    }

    /// Like [`Self::recursive_difference`], in place.
    pub(super) fn remove_recursively(&mut self, other: &Self) {
        self.subtract(other, true);
    }

    fn subtract(&mut self, other: &Self, recursive: bool) {
        if other.is_empty() {
            return;
        }
        self.nodes
            .retain_mut(|node| match other.node(&node.element) {
                None => true,
                Some(other) if other.is_member && recursive => false,
                Some(other) => {
                    node.is_member &= !other.is_member;
                    node.children.subtract(&other.children, recursive);
                    node.is_member || !node.children.is_empty()
                }
            });
    }

    /// Returns a copy in which every schema-declared field with children is also a member
    /// (upstream's `EnsureNamedFieldsAreMembers`).
    #[must_use]
    pub fn with_named_parents(&self, ty: super::merge_schema::TypeRef<'_>) -> Self {
        let with_parents = |node: &FieldSetNode| {
            let (is_declared, child) = match &node.element {
                PathElement::Field(name) => (ty.declares(name), ty.child(name)),
                _ => (false, Some(ty.element())),
            };
            let children = child.map_or_else(
                || node.children.clone(),
                |child| node.children.with_named_parents(child),
            );
            FieldSetNode::new(&node.element, node.is_member || is_declared, children)
        };
        self.nodes.iter().filter_map(with_parents).collect()
    }

    /// Returns all paths in sorted order.
    pub fn paths(&self) -> Vec<Vec<PathElement>> {
        self.first_paths(usize::MAX)
            .into_iter()
            .map(|path| path.into_iter().cloned().collect())
            .collect()
    }

    /// Formats the first `limit` paths for error messages.
    pub(super) fn format_paths(&self, limit: usize) -> Vec<String> {
        self.first_paths(limit)
            .into_iter()
            .map(|path| format_elements(path.into_iter()))
            .collect()
    }

    fn first_paths(&self, limit: usize) -> Vec<Vec<&PathElement>> {
        let mut out = Vec::new();
        self.collect_paths(&mut Vec::new(), limit, &mut out);
        out
    }

    fn collect_paths<'a>(
        &'a self,
        prefix: &mut Vec<&'a PathElement>,
        limit: usize,
        out: &mut Vec<Vec<&'a PathElement>>,
    ) {
        for node in &self.nodes {
            if out.len() >= limit {
                return;
            }
            prefix.push(&node.element);
            if node.is_member {
                out.push(prefix.clone());
            }
            node.children.collect_paths(prefix, limit, out);
            prefix.pop();
        }
    }

    /// Encodes the set as `fieldsV1`.
    pub fn to_json(&self) -> Value {
        let entry = |node: &FieldSetNode| {
            let mut inner = node.children.to_json();
            if node.is_member && !node.children.is_empty() {
                inner["."] = Value::Object(Map::new());
            }
            (node.element.encode(), inner)
        };
        Value::Object(self.nodes.iter().map(entry).collect())
    }

    /// Decodes `fieldsV1`. Returns `None` if the value is malformed.
    pub fn from_json(value: &Value) -> Option<Self> {
        Self::from_json_with_budget(value, &Budget::default())
    }

    /// Like [`Self::from_json`], but charges the JSON inside the keys to `budget`.
    pub(super) fn from_json_with_budget(value: &Value, budget: &Budget) -> Option<Self> {
        Self::parse(value, 0, budget)
    }

    fn parse(value: &Value, depth: u32, budget: &Budget) -> Option<Self> {
        if depth > MAX_DEPTH {
            return None;
        }
        let mut nodes = Vec::new();
        for (key, inner) in value.as_object()?.iter().filter(|(key, _)| *key != ".") {
            let fields = inner.as_object()?;
            let is_member = fields.is_empty() || fields.contains_key(".");
            nodes.extend(FieldSetNode::new(
                &PathElement::decode(key, budget)?,
                is_member,
                Self::parse(inner, depth + 1, budget)?,
            ));
        }
        Some(nodes.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kontiki_tree::json;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn fields_v1_round_trips() {
        let trie = json!({
            "f:metadata": { "f:finalizers": { "v:\"x/a\"": {} } },
            "f:spec": {
                ".": {},
                "f:ports": { "k:{\"port\":80,\"protocol\":\"TCP\"}": { ".": {}, "f:port": {} } },
                "f:list": { "i:3": {} },
            },
        });
        let set = FieldSet::from_json(&trie).unwrap();
        assert_eq!(set.to_json(), trie);
        let paths: Vec<_> = set.paths().iter().map(|p| format_path(p)).collect();
        assert_eq!(
            paths,
            [
                ".metadata.finalizers[=\"x/a\"]",
                ".spec",
                ".spec.list[3]",
                ".spec.ports[port=80,protocol=\"TCP\"]",
                ".spec.ports[port=80,protocol=\"TCP\"].port"
            ]
        );
        for bad in [
            json!([]),
            json!({"x": {}}),
            json!({"f:a": 1}),
            json!({"k:1": {}}),
            json!({"v:": {}}),
        ] {
            assert_eq!(FieldSet::from_json(&bad), None, "{bad}");
        }
    }

    #[test]
    fn scalar_order_is_transitive_for_large_numbers() {
        let [integer, float, next] = [
            json!(1_i64 << 53),
            json!(2_f64.powi(53)),
            json!((1_i64 << 53) + 1),
        ]
        .map(OrderedValue);
        assert!(integer == float && integer < next && float < next);
    }

    fn arb_field_set() -> impl Strategy<Value = FieldSet> {
        let element = prop_oneof![
            "[a-c]".prop_map(|name| PathElement::Field(name.into())),
            (0..3i64).prop_map(|n| PathElement::Key(vec![("k".into(), OrderedValue(n.into()))])),
        ];
        proptest::collection::vec(proptest::collection::vec(element, 1..4), 0..8).prop_map(
            |paths| {
                let mut set = FieldSet::default();
                paths.iter().for_each(|p| set.insert(p));
                set
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn set_operations_match_btree_set(a in arb_field_set(), b in arb_field_set()) {
            let paths = |s: &FieldSet| s.paths().into_iter().collect::<BTreeSet<_>>();
            prop_assert_eq!(paths(&a.union(&b)), &paths(&a) | &paths(&b));
            prop_assert_eq!(paths(&a.intersection(&b)), &paths(&a) & &paths(&b));
            prop_assert_eq!(paths(&a.difference(&b)), &paths(&a) - &paths(&b));
            prop_assert_eq!(
                FieldSet::from_json(&a.to_json()).map(|s| paths(&s)),
                Some(paths(&a))
            );
        }
    }
}
