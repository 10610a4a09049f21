//! Sets of field paths, as server-side apply keeps them, and their `fieldsV1` form: a trie in JSON.
//!
//! `f:<name>` is a field, `k:{…}` an element of a keyed list, `v:<json>` an element of a set, `i:<n>` an index; `"."` says that the place itself is a
//! member, as does an empty object.

use std::cmp::Ordering;
use std::fmt;

use serde_json::{Map, Number, Value};

use crate::field::MAX_PATH_BYTES;
use crate::schema::budget::Budget;
use crate::schema::json;
use crate::val::abbreviate;

/// A JSON value with an order: numbers, strings, booleans, lists, objects, null.
#[derive(Clone, Debug)]
pub struct Scalar(pub Value);

fn rank(value: &Value) -> u8 {
    match value {
        Value::Number(_) => 0,
        Value::String(_) => 1,
        Value::Bool(_) => 2,
        Value::Array(_) => 3,
        Value::Object(_) => 4,
        Value::Null => 5,
    }
}

/// Orders integers and floats together. Integers that round to the same float are told apart by their exact values.
fn compare_numbers(a: &Number, b: &Number) -> Ordering {
    let float = |n: &Number| n.as_f64().unwrap_or(0.0);
    let exact = |n: &Number| n.as_i128().unwrap_or(float(n) as i128);
    float(a).total_cmp(&float(b)).then_with(|| exact(a).cmp(&exact(b)))
}

/// Stops at the first difference, so the smaller value bounds the work.
fn compare(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => compare_numbers(a, b),
        (Value::String(a), Value::String(b)) => a.cmp(b),
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::Array(a), Value::Array(b)) => {
            let mut items = a.iter().zip(b).map(|(a, b)| compare(a, b));
            items.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
        }
        (Value::Object(a), Value::Object(b)) => {
            let mut entries = a.iter().zip(b).map(|((key_a, a), (key_b, b))| key_a.cmp(key_b).then_with(|| compare(a, b)));
            entries.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
        }
        _ => rank(a).cmp(&rank(b)),
    }
}

impl PartialEq for Scalar {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Scalar {}

impl PartialOrd for Scalar {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scalar {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(&self.0, &other.0)
    }
}

/// One step of a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// A field of an object.
    Field(String),
    /// An element of a keyed list: the key fields, sorted by name.
    Key(Vec<(String, Scalar)>),
    /// An element of a set.
    Item(Scalar),
    /// An element of a list by position.
    Index(i64),
}

impl Element {
    /// The `fieldsV1` form.
    fn encode(&self) -> String {
        match self {
            Self::Field(name) => format!("f:{name}"),
            Self::Key(keys) => {
                let fields: Vec<_> = keys.iter().map(|(k, v)| format!("{}:{}", Value::from(k.as_str()), v.0)).collect();
                format!("k:{{{}}}", fields.join(","))
            }
            Self::Item(value) => format!("v:{}", value.0),
            Self::Index(i) => format!("i:{i}"),
        }
    }

    fn decode(text: &str, budget: &Budget) -> Option<Self> {
        let (tag, rest) = text.split_once(':')?;
        let value = || json::parse_within(rest.as_bytes(), budget).ok().map(|parsed| parsed.value);
        Some(match tag {
            "f" => Self::Field(rest.to_owned()),
            "k" => {
                let Value::Object(keys) = value()? else { return None };
                Self::Key(keys.into_iter().map(|(k, v)| (k, Scalar(v))).collect())
            }
            "v" => Self::Item(Scalar(value()?)),
            "i" => Self::Index(rest.parse().ok()?),
            _ => return None,
        })
    }
}

impl fmt::Display for Element {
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

/// A path as error texts print it.
pub fn path_text(path: &[Element]) -> String {
    text_of(path.iter())
}

fn text_of<'a>(path: impl Iterator<Item = &'a Element>) -> String {
    abbreviate(&path.map(Element::to_string).collect::<String>(), MAX_PATH_BYTES).into_owned()
}

/// Tries deeper than this are refused when they are read: an object cannot be.
const MAX_DEPTH: u32 = 128;

/// A set of paths.
///
/// Most nodes of the trie have one or two children, and an apply holds several sets at once. A sorted vector takes a twentieth of the memory
/// that a `BTreeMap` takes for such a node. To build a large set, collect [`Node`]s or sets rather than adding to it one by one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    /// Sorted by element, without duplicates. Every node is a member or has paths below it.
    nodes: Vec<Node>,
}

/// The paths of a set that start with one element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    element: Element,
    /// Whether the one-step path itself is in the set.
    is_member: bool,
    below: Set,
}

impl Node {
    /// `None` if the node would hold no path.
    pub(super) fn new(element: &Element, is_member: bool, below: Set) -> Option<Self> {
        (is_member || !below.is_empty()).then(|| Self { element: element.clone(), is_member, below })
    }
}

impl FromIterator<Node> for Set {
    /// Nodes may come in any order. Those with the same element are merged.
    fn from_iter<I: IntoIterator<Item = Node>>(nodes: I) -> Self {
        let mut nodes: Vec<Node> = nodes.into_iter().collect();
        nodes.sort_by(|a, b| a.element.cmp(&b.element));
        for same in nodes.chunk_by_mut(|a, b| a.element == b.element).filter(|same| same.len() > 1) {
            let below: Vec<Node> = same.iter_mut().flat_map(|node| std::mem::take(&mut node.below.nodes)).collect();
            same[0].is_member = same.iter().any(|node| node.is_member);
            same[0].below = below.into_iter().collect();
        }
        nodes.dedup_by(|later, first| later.element == first.element);
        nodes.shrink_to_fit();
        Self { nodes }
    }
}

impl FromIterator<Set> for Set {
    /// The union of any number of sets.
    fn from_iter<I: IntoIterator<Item = Set>>(sets: I) -> Self {
        sets.into_iter().flat_map(|set| set.nodes).collect()
    }
}

impl Set {
    /// True if there is no path in it.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The number of paths.
    pub fn len(&self) -> usize {
        self.nodes.iter().map(|node| usize::from(node.is_member) + node.below.len()).sum()
    }

    /// Adds a path. The empty path, the object itself, is never a member.
    pub fn insert(&mut self, path: &[Element]) {
        let wrap = |below: Self, element| Node::new(element, below.is_empty(), below).into_iter().collect();
        let single = path.iter().rev().fold(Self::default(), wrap);
        *self = [std::mem::take(self), single].into_iter().collect();
    }

    fn node(&self, element: &Element) -> Option<&Node> {
        self.nodes.binary_search_by(|node| node.element.cmp(element)).ok().map(|index| &self.nodes[index])
    }

    /// True if the one-step path is a member.
    pub fn has(&self, element: &Element) -> bool {
        self.node(element).is_some_and(|node| node.is_member)
    }

    /// The paths below a step.
    pub fn below(&self, element: &Element) -> Option<&Self> {
        self.node(element).map(|node| &node.below).filter(|below| !below.is_empty())
    }

    /// Paths in either.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.nodes.iter().chain(&other.nodes).cloned().collect()
    }

    /// Paths in both.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let common = |node: &Node| {
            let other = other.node(&node.element)?;
            Node::new(&node.element, node.is_member && other.is_member, node.below.intersection(&other.below))
        };
        self.nodes.iter().filter_map(common).collect()
    }

    /// Paths here and not there.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        self.without(other, false)
    }

    /// Paths here that are not there and not below a path there.
    #[must_use]
    pub fn recursive_difference(&self, other: &Self) -> Self {
        self.without(other, true)
    }

    fn without(&self, other: &Self, below_too: bool) -> Self {
        let rest = |node: &Node| match other.node(&node.element) {
            None => Some(node.clone()),
            Some(other) if other.is_member && below_too => None,
            Some(other) => Node::new(&node.element, node.is_member && !other.is_member, node.below.without(&other.below, below_too)),
        };
        self.nodes.iter().filter_map(rest).collect()
    }

    /// Adds declared fields that have paths below them, as members.
    #[must_use]
    pub fn with_named_parents(&self, ty: super::keys::Type<'_>) -> Self {
        let with_parents = |node: &Node| {
            let (is_declared, child) = match &node.element {
                Element::Field(name) => (ty.declares(name), ty.child(name)),
                _ => (false, Some(ty.element())),
            };
            let below = child.map_or_else(|| node.below.clone(), |child| node.below.with_named_parents(child));
            Node::new(&node.element, node.is_member || is_declared, below)
        };
        self.nodes.iter().filter_map(with_parents).collect()
    }

    /// Every path, in order.
    pub fn paths(&self) -> Vec<Vec<Element>> {
        self.first_paths(usize::MAX).into_iter().map(|path| path.into_iter().cloned().collect()).collect()
    }

    /// The first `limit` paths, as error texts print them.
    pub(super) fn path_texts(&self, limit: usize) -> Vec<String> {
        self.first_paths(limit).into_iter().map(|path| text_of(path.into_iter())).collect()
    }

    fn first_paths(&self, limit: usize) -> Vec<Vec<&Element>> {
        let mut out = Vec::new();
        self.collect(&mut Vec::new(), limit, &mut out);
        out
    }

    fn collect<'a>(&'a self, prefix: &mut Vec<&'a Element>, limit: usize, out: &mut Vec<Vec<&'a Element>>) {
        for node in &self.nodes {
            if out.len() >= limit {
                return;
            }
            prefix.push(&node.element);
            if node.is_member {
                out.push(prefix.clone());
            }
            node.below.collect(prefix, limit, out);
            prefix.pop();
        }
    }

    /// The `fieldsV1` form.
    pub fn to_json(&self) -> Value {
        let entry = |node: &Node| {
            let mut inner = node.below.to_json();
            if node.is_member && !node.below.is_empty() {
                inner["."] = Value::Object(Map::new());
            }
            (node.element.encode(), inner)
        };
        Value::Object(self.nodes.iter().map(entry).collect())
    }

    /// Reads the `fieldsV1` form; `None` if it is none.
    pub fn from_json(value: &Value) -> Option<Self> {
        Self::from_json_within(value, &Budget::default())
    }

    /// As [`Self::from_json`]. The JSON inside of keys is charged to `budget`.
    pub(super) fn from_json_within(value: &Value, budget: &Budget) -> Option<Self> {
        Self::read(value, 0, budget)
    }

    fn read(value: &Value, depth: u32, budget: &Budget) -> Option<Self> {
        if depth > MAX_DEPTH {
            return None;
        }
        let mut nodes = Vec::new();
        for (key, inner) in value.as_object()?.iter().filter(|(key, _)| *key != ".") {
            let fields = inner.as_object()?;
            let is_member = fields.is_empty() || fields.contains_key(".");
            nodes.extend(Node::new(&Element::decode(key, budget)?, is_member, Self::read(inner, depth + 1, budget)?));
        }
        Some(nodes.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_trie_reads_back() {
        let trie = json!({
            "f:metadata": {"f:finalizers": {"v:\"x/a\"": {}}},
            "f:spec": {".": {}, "f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}, "f:list": {"i:3": {}}},
        });
        let set = Set::from_json(&trie).unwrap();
        assert_eq!(set.to_json(), trie);
        let paths: Vec<_> = set.paths().iter().map(|p| path_text(p)).collect();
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
        for bad in [json!([]), json!({"x": {}}), json!({"f:a": 1}), json!({"k:1": {}}), json!({"v:": {}})] {
            assert_eq!(Set::from_json(&bad), None, "{bad}");
        }
    }

    #[test]
    fn scalar_order_is_transitive_for_large_numbers() {
        let [integer, float, next] = [json!(1_i64 << 53), json!(2_f64.powi(53)), json!((1_i64 << 53) + 1)].map(Scalar);
        assert!(integer == float && integer < next && float < next);
    }

    fn set() -> impl Strategy<Value = Set> {
        let element =
            prop_oneof!["[a-c]".prop_map(Element::Field), (0..3i64).prop_map(|n| Element::Key(vec![("k".into(), Scalar(n.into()))])),];
        proptest::collection::vec(proptest::collection::vec(element, 1..4), 0..8).prop_map(|paths| {
            let mut set = Set::default();
            paths.iter().for_each(|p| set.insert(p));
            set
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn sets_are_sets(a in set(), b in set()) {
            let paths = |s: &Set| s.paths().into_iter().collect::<BTreeSet<_>>();
            prop_assert_eq!(paths(&a.union(&b)), &paths(&a) | &paths(&b));
            prop_assert_eq!(paths(&a.intersection(&b)), &paths(&a) & &paths(&b));
            prop_assert_eq!(paths(&a.difference(&b)), &paths(&a) - &paths(&b));
            prop_assert_eq!(Set::from_json(&a.to_json()).map(|s| paths(&s)), Some(paths(&a)));
        }
    }
}
