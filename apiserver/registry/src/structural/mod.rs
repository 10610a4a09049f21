//! Structural schemas of CRDs: pruning, defaulting and validation of custom resources. Error
//! messages match those of kube-apiserver.
//!
//! - `pruning`: pruning of unknown fields, defaulting, and coercion of embedded metadata.
//! - `validate`: OpenAPI value validation, with ratcheting.
//! - `cel_rules`, `field_path`: CEL validation rules, and the paths at which their errors are
//!   reported.
//! - [`check`]: validation of the schema itself when a CRD is written.
//!
//! Schemas and objects are user input, so every traversal counts its steps against a limit.

mod cel_rules;
pub mod check;
mod field_path;
mod pruning;
mod validate;

use std::collections::BTreeMap;
use std::sync::OnceLock;

use kontiki_base::limits;
use kontiki_machinery::hash::fnv64;
use kontiki_tree::{Map, Value, json};

pub use self::pruning::PruneError;
use crate::field::Errors;
use crate::json::NULL;
use crate::schema::keywords::{field_schema, list_map_keys};
use crate::schema::pattern::{self, Pattern};

/// Fields that every object has, whatever its schema says.
const RESOURCE_META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The cost of parsing one byte of a rule, in the steps of
/// [`StructuralSchema::try_validate_within`].
const PARSING_STEPS_PER_BYTE: usize = 50;

/// The schema of one version of a custom resource.
#[derive(Debug)]
pub struct StructuralSchema {
    hash: u64,
    root: Value,
    patterns: BTreeMap<String, Pattern>,
    /// The rules are parsed when the first object is validated, because a schema is built whenever
    /// any CRD changes.
    programs: OnceLock<cel_rules::Programs>,
    /// The total length of the expressions in the rules.
    expression_bytes: usize,
}

impl StructuralSchema {
    /// Builds the schema from the `openAPIV3Schema` of a version. Invalid patterns, which old CRDs
    /// may contain, are ignored.
    pub fn new(openapi: &Value) -> Self {
        let hash = Self::compute_hash(openapi);
        let mut node = openapi.clone();
        if node["properties"].is_object() {
            for (field, kind) in RESOURCE_META_FIELDS
                .into_iter()
                .zip(["string", "string", "object"])
            {
                if node["properties"][field].is_null() {
                    node["properties"][field] = json!({"type": kind});
                }
            }
        }
        let mut patterns = BTreeMap::new();
        let mut expression_bytes = 0;
        visit_schemas(&node, &mut |node| {
            expression_bytes += cel_rules::expressions(node).map(str::len).sum::<usize>();
            if let Some(text) = node["pattern"]
                .as_str()
                .filter(|text| !patterns.contains_key(*text))
                && let Ok(compiled) = pattern::compile(text)
            {
                patterns.insert(text.to_owned(), compiled);
            }
        });
        Self {
            hash,
            root: node,
            patterns,
            programs: OnceLock::new(),
            expression_bytes,
        }
    }

    /// Returns the FNV-1a hash of the schema's JSON text.
    pub fn compute_hash(openapi: &Value) -> u64 {
        fnv64(openapi.to_string().as_bytes())
    }

    /// Returns the hash of the `openAPIV3Schema` that this schema was built from.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the schema as JSON. If it has `properties`, they include `apiVersion`, `kind` and
    /// `metadata`.
    pub fn root(&self) -> &Value {
        &self.root
    }

    /// Prunes and defaults an object, and coerces the metadata of embedded resources to
    /// `ObjectMeta`. Returns the paths of the unknown fields.
    ///
    /// An error says why the object is not valid for its kind. The object is still pruned and
    /// defaulted as far as possible.
    pub fn prune_and_default(&self, object: &mut Value) -> Result<Vec<String>, PruneError> {
        pruning::prune_and_default(object, &self.root)
    }

    /// Like [`Self::prune_and_default`], without the defaults.
    pub(crate) fn prune(&self, object: &mut Value) -> Result<Vec<String>, PruneError> {
        pruning::prune_object(object, &self.root)
    }

    /// Calls `visit` with the name and value of each field that defaulting would add to an object.
    pub fn for_each_default(
        &self,
        object: &Value,
        mut visit: impl FnMut(&str, &Value),
    ) -> Result<(), PruneError> {
        let mut remaining_bytes = limits::MAX_DEFAULTING_BYTES;
        pruning::for_each_default(object, &self.root, &mut remaining_bytes, &mut visit)
    }

    /// Validates an object, and stops after about
    /// [`MAX_REPORTED_FIELDS`](crate::schema::json::MAX_REPORTED_FIELDS) errors. `old` is the
    /// object being replaced. Errors in values that are unchanged from `old` are not reported
    /// (validation ratcheting).
    pub fn validate(&self, object: &Value, old: Option<&Value>, errors: &mut Errors) {
        errors.0.append(
            &mut self
                .validate_with_limits(
                    (limits::MAX_SCHEMA_STEPS, limits::MAX_CEL_STEPS),
                    object,
                    old,
                )
                .0
                .0,
        );
    }

    /// Like [`StructuralSchema::validate`], but limited to `steps`. Returns `None` if validation
    /// needs more steps, in which case the result is unknown.
    pub fn try_validate_within(
        &self,
        steps: usize,
        object: &Value,
        old: Option<&Value>,
    ) -> Option<Errors> {
        if self.programs.get().is_none()
            && self.expression_bytes.saturating_mul(PARSING_STEPS_PER_BYTE) > steps
        {
            return None;
        }
        let (errors, completed) = self.validate_with_limits((steps, steps), object, old);
        completed.then_some(errors)
    }

    /// Returns the errors, and whether both schema validation and the CEL rules completed within
    /// their step limits.
    fn validate_with_limits(
        &self,
        (steps, rule_steps): (usize, usize),
        object: &Value,
        old: Option<&Value>,
    ) -> (Errors, bool) {
        let (mut errors, schema_completed) = validate::validate_object(steps, self, object, old);
        let rules_completed = cel_rules::validate(self, object, old, rule_steps, &mut errors);
        (errors, schema_completed && rules_completed)
    }
}

/// The keywords that hold subschemas: as a map by name, as a list, and as a single schema.
const SCHEMA_MAP_KEYWORDS: [&str; 4] = [
    "properties",
    "patternProperties",
    "definitions",
    "dependencies",
];
const SCHEMA_LIST_KEYWORDS: [&str; 3] = ["allOf", "anyOf", "oneOf"];
const SINGLE_SCHEMA_KEYWORDS: [&str; 4] =
    ["items", "additionalProperties", "additionalItems", "not"];

/// Visits a schema and all its subschemas, recursively.
fn visit_schemas<'s>(node: &'s Value, visit: &mut impl FnMut(&'s Value)) {
    visit(node);
    let named = SCHEMA_MAP_KEYWORDS
        .iter()
        .filter_map(|keyword| node[keyword].as_object())
        .flat_map(Map::values);
    let listed = SCHEMA_LIST_KEYWORDS
        .iter()
        .filter_map(|keyword| node[keyword].as_array())
        .flatten();
    let single = SINGLE_SCHEMA_KEYWORDS
        .iter()
        .filter_map(|keyword| node.get(keyword));
    named
        .chain(listed)
        .chain(single)
        .filter(|subschema| subschema.is_object())
        .for_each(|subschema| visit_schemas(subschema, visit));
}

fn preserves_unknown_fields(node: &Value) -> bool {
    node["x-kubernetes-preserve-unknown-fields"] == true
}

/// Returns the key that identifies a list element: the element itself in a set, and its key fields
/// in a map list. Returns `None` for any other list type.
pub(crate) fn list_item_key(node: &Value, item: &Value) -> Option<Value> {
    match node["x-kubernetes-list-type"].as_str()? {
        "set" => Some(item.clone()),
        "map" => {
            let fields = list_map_keys(node)
                .filter(|k| !item[*k].is_null())
                .map(|k| (k.to_owned(), item[k].clone()));
            Some(fields.collect::<Map>().into())
        }
        _ => None,
    }
}

/// Returns whether an update leaves a value unchanged. The order of the elements of a map list does
/// not matter.
fn is_unchanged(value: &Value, old: &Value, node: &Value) -> bool {
    match (value, old) {
        (Value::Array(items), Value::Array(old_items))
            if node["x-kubernetes-list-type"] == "map" && items.len() == old_items.len() =>
        {
            let mut old_by_key = OldListItems::new(node, Some(old));
            if old_by_key.by_key.len() < old_items.len() {
                // The old list has duplicate keys.
                return items == old_items;
            }
            items.iter().all(|item| {
                old_by_key
                    .take(item)
                    .is_some_and(|old| is_unchanged(item, old, &node["items"]))
            })
        }
        (Value::Object(map), Value::Object(old_map)) if map.len() == old_map.len() => {
            map.iter().all(|(key, value)| {
                old_map.get(key).is_some_and(|old| {
                    is_unchanged(value, old, field_schema(node, key).unwrap_or(&NULL))
                })
            })
        }
        _ => value == old,
    }
}

/// The elements of a list before an update. Only the elements of a map list can be correlated with
/// the new ones, by key.
struct OldListItems<'a> {
    schema: &'a Value,
    items: &'a [Value],
    by_key: BTreeMap<String, &'a Value>,
}

impl<'a> OldListItems<'a> {
    fn new(schema: &'a Value, old: Option<&'a Value>) -> Self {
        let items = old
            .and_then(Value::as_array)
            .map(Vec::as_slice)
            .unwrap_or_default();
        let is_map_list = schema["x-kubernetes-list-type"] == "map";
        let by_key = items
            .iter()
            .filter(|_| is_map_list)
            .filter_map(|item| Some((list_item_key(schema, item)?.to_string(), item)))
            .collect();
        Self {
            schema,
            items,
            by_key,
        }
    }

    fn key(&self, item: &Value) -> Option<String> {
        if self.by_key.is_empty() {
            None
        } else {
            list_item_key(self.schema, item).map(|key| key.to_string())
        }
    }

    fn get(&self, item: &Value) -> Option<&'a Value> {
        self.by_key.get(&self.key(item)?).copied()
    }

    /// Like [`OldListItems::get`], but removes the old element so that it is correlated at most
    /// once.
    fn take(&mut self, item: &Value) -> Option<&'a Value> {
        self.by_key.remove(&self.key(item)?)
    }
}
