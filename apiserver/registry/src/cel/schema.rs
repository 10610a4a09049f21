//! What CEL knows about the values that a structural schema describes: their types and their maximum sizes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::types::{DURATION, TIMESTAMP};
use crate::val::{NULL, list_at, str_at};

/// The request size that Kubernetes assumes where a schema sets no limit.
const REQUEST_BYTES: u64 = 3 << 20;
/// The longest string or list content in a request, without its quotes or brackets.
const CONTENT_BYTES: u64 = REQUEST_BYTES - 2;

/// The declaration of a value.
#[derive(Debug)]
pub struct Decl {
    pub(super) kind: Kind,
    /// The maximum number of elements or bytes; 0 for a value that has no size.
    pub(super) max_size: u64,
    /// The minimum length of its JSON.
    min_bytes: u64,
}

#[derive(Debug)]
pub(super) enum Kind {
    Dyn,
    Scalar(&'static str),
    List(Box<Decl>),
    Map(Box<Decl>),
    /// The name of the property that holds the object, and its fields.
    Object(String, BTreeMap<String, Decl>),
    /// All of an object's metadata.
    ObjectMeta,
}

/// Who looks at the values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum View {
    /// A validation rule sees only what the schema declares.
    Rule,
    /// A policy sees the whole JSON, so what the schema leaves open is `dyn`.
    Policy,
}

/// The keys of a map. Kubernetes estimates their length as 0.
pub(super) static MAP_KEY: Decl = Decl::new(Kind::Scalar("string"), 0, 2);

impl Decl {
    const fn new(kind: Kind, max_size: u64, min_bytes: u64) -> Self {
        Self { kind, max_size, min_bytes }
    }

    /// The value that a validation rule on this node sees; `None` if the node has no type. `is_root`: the node describes a whole resource.
    pub fn for_rule(node: &Value, is_root: bool) -> Option<Self> {
        Self::of(node, "self", is_root, View::Rule)
    }

    /// The value that a policy or a device selector sees.
    pub fn for_policy(node: &Value, is_root: bool) -> Self {
        Self::of(node, "object", is_root, View::Policy).unwrap_or(Self::new(Kind::Dyn, 0, 1))
    }

    /// A field of an object.
    pub fn field(&self, name: &str) -> Option<&Self> {
        if let Kind::Object(_, fields) = &self.kind { fields.get(name) } else { None }
    }

    /// The elements of a list, or the values of a map.
    pub fn element(&self) -> Option<&Self> {
        if let Kind::List(element) | Kind::Map(element) = &self.kind { Some(element) } else { None }
    }

    /// How many such values fit into one request.
    pub fn max_occurrences(&self) -> u64 {
        REQUEST_BYTES / (self.min_bytes + 1)
    }

    fn of(node: &Value, name: &str, is_root: bool, view: View) -> Option<Self> {
        let dynamic = || (view == View::Policy).then(|| Self::new(Kind::Dyn, 0, 1));
        if node["x-kubernetes-int-or-string"] == true {
            return Some(Self::new(Kind::Dyn, max_string_bytes(node).unwrap_or(CONTENT_BYTES), 1));
        }
        match str_at(node, &["type"]) {
            "boolean" => Some(Self::new(Kind::Scalar("bool"), 0, 4)),
            "integer" => Some(Self::new(Kind::Scalar("int"), 0, 1)),
            "number" if view == View::Rule => Some(Self::new(Kind::Scalar("double"), 0, 1)),
            "string" => Some(Self::string(node, view)),
            "array" => {
                let items = Self::of(&node["items"], name, false, view)?;
                let max_items = limit(node, "maxItems").unwrap_or(CONTENT_BYTES / (items.min_bytes + 1));
                Some(Self::new(Kind::List(Box::new(items)), max_items, 2))
            }
            "object" if node["additionalProperties"].is_object() => {
                let values = Self::of(&node["additionalProperties"], name, false, view)?;
                // An entry also has two quotes, a key of about two bytes, a colon and a comma.
                let max_entries = limit(node, "maxProperties").unwrap_or(CONTENT_BYTES / (values.min_bytes + 6));
                Some(Self::new(Kind::Map(Box::new(values)), max_entries, 2))
            }
            "object" if view == View::Policy && (node["x-kubernetes-preserve-unknown-fields"] == true || node["properties"].is_null()) => {
                dynamic()
            }
            "object" => Some(Self::object(node, name, is_root || node["x-kubernetes-embedded-resource"] == true, view)),
            _ => dynamic(),
        }
    }

    fn string(node: &Value, view: View) -> Self {
        match str_at(node, &["format"]) {
            "byte" if view == View::Rule => Self::new(Kind::Scalar("bytes"), limit(node, "maxLength").unwrap_or(CONTENT_BYTES), 2),
            "duration" if view == View::Rule => Self::new(Kind::Scalar(DURATION), 32, 3),
            "date" if view == View::Rule => Self::new(Kind::Scalar(TIMESTAMP), 12, 12),
            "date-time" if view == View::Rule => Self::new(Kind::Scalar(TIMESTAMP), 32, 21),
            _ => {
                let longest_enum = || list_at(node, &["enum"]).iter().map(|value| value.as_str().map_or(0, str::len) as u64).max();
                Self::new(Kind::Scalar("string"), max_string_bytes(node).or_else(longest_enum).unwrap_or(CONTENT_BYTES), 2)
            }
        }
    }

    fn object(node: &Value, name: &str, is_resource: bool, view: View) -> Self {
        let required: BTreeSet<&str> = list_at(node, &["required"]).iter().filter_map(Value::as_str).collect();
        let mut fields = BTreeMap::new();
        let mut min_bytes = 2;
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            let Some(field) = Self::of(property, name, false, view) else { continue };
            if required.contains(name.as_str()) && property["default"].is_null() {
                min_bytes += name.len() as u64 + field.min_bytes + 4;
            }
            fields.insert(name.clone(), field);
        }
        if is_resource {
            add_strings(&mut fields, ["apiVersion", "kind"]);
            let mut metadata = match fields.remove("metadata") {
                Some(Self { kind: Kind::Object(_, declared), .. }) => declared,
                _ => BTreeMap::new(),
            };
            add_strings(&mut metadata, ["name", "generateName"]);
            let kind = if view == View::Rule { Kind::Object("metadata".into(), metadata) } else { Kind::ObjectMeta };
            fields.insert("metadata".into(), Self::new(kind, 0, 2));
        }
        Self::new(Kind::Object(name.to_owned(), fields), 0, min_bytes)
    }
}

fn add_strings(fields: &mut BTreeMap<String, Decl>, names: [&str; 2]) {
    for name in names {
        fields.entry(name.to_owned()).or_insert_with(|| Decl::string(&NULL, View::Rule));
    }
}

/// The value of `maxItems`, `maxProperties` or `maxLength`. A negative one counts as 0.
pub fn limit(node: &Value, keyword: &str) -> Option<u64> {
    node[keyword].as_i64().map(|limit| u64::try_from(limit).unwrap_or(0))
}

/// `maxLength` counts characters, and one takes up to four bytes.
fn max_string_bytes(node: &Value) -> Option<u64> {
    limit(node, "maxLength").map(|length| length.saturating_mul(4))
}
