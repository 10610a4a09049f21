//! CEL type declarations derived from a structural schema: the type and the maximum size of each
//! value (upstream's `SchemaDeclType`).

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;

use super::type_names::{DURATION, TIMESTAMP};
use crate::json::{NULL, list_at, str_at};

/// The request size that Kubernetes assumes where a schema sets no limit.
const MAX_REQUEST_BYTES: u64 = 3 << 20;
/// The longest string or list content in a request, without its quotes or brackets.
const MAX_CONTENT_BYTES: u64 = MAX_REQUEST_BYTES - 2;

/// The declared type of a value, with the size bounds that cost estimation needs.
#[derive(Debug)]
pub struct DeclType {
    pub(super) kind: DeclKind,
    /// The maximum number of elements or bytes; 0 for a value that has no size.
    pub(super) max_size: u64,
    /// The minimum length of the value as JSON.
    min_serialized_bytes: u64,
}

#[derive(Debug)]
pub(super) enum DeclKind {
    Dyn,
    Scalar(&'static str),
    List(Box<DeclType>),
    Map(Box<DeclType>),
    /// The name of the property that holds the object, and its fields.
    Object(String, BTreeMap<String, DeclType>),
    /// All of an object's metadata.
    ObjectMeta,
}

/// The kind of expression that a declaration is built for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consumer {
    /// A validation rule sees only what the schema declares.
    Rule,
    /// A policy sees the whole JSON, so values that the schema does not type are `dyn`.
    Policy,
}

/// The keys of a map. Kubernetes estimates their length as 0.
pub(super) static MAP_KEY: DeclType = DeclType::new(DeclKind::Scalar("string"), 0, 2);

impl DeclType {
    const fn new(kind: DeclKind, max_size: u64, min_bytes: u64) -> Self {
        Self {
            kind,
            max_size,
            min_serialized_bytes: min_bytes,
        }
    }

    /// Returns the declaration of `self` for a validation rule on this schema node, or `None` if
    /// the node has no type. `is_root` is true if the node describes a whole resource.
    pub fn for_rule(schema: &Value, is_root: bool) -> Option<Self> {
        Self::from_schema(schema, "self", is_root, Consumer::Rule)
    }

    /// Returns the declaration of a variable of an admission policy or a device selector.
    pub fn for_policy(schema: &Value, is_root: bool) -> Self {
        Self::from_schema(schema, "object", is_root, Consumer::Policy).unwrap_or(Self::new(
            DeclKind::Dyn,
            0,
            1,
        ))
    }

    /// Returns the declaration of a field of an object.
    pub fn field(&self, name: &str) -> Option<&Self> {
        if let DeclKind::Object(_, fields) = &self.kind {
            fields.get(name)
        } else {
            None
        }
    }

    /// Returns the declaration of a list's elements or a map's values.
    pub fn element(&self) -> Option<&Self> {
        if let DeclKind::List(element) | DeclKind::Map(element) = &self.kind {
            Some(element)
        } else {
            None
        }
    }

    /// Returns how many values of this type fit into one request.
    pub fn max_occurrences(&self) -> u64 {
        MAX_REQUEST_BYTES / (self.min_serialized_bytes + 1)
    }

    fn from_schema(schema: &Value, name: &str, is_root: bool, consumer: Consumer) -> Option<Self> {
        let dynamic = || (consumer == Consumer::Policy).then(|| Self::new(DeclKind::Dyn, 0, 1));
        if schema["x-kubernetes-int-or-string"] == true {
            return Some(Self::new(
                DeclKind::Dyn,
                max_string_bytes(schema).unwrap_or(MAX_CONTENT_BYTES),
                1,
            ));
        }
        match str_at(schema, &["type"]) {
            "boolean" => Some(Self::new(DeclKind::Scalar("bool"), 0, 4)),
            "integer" => Some(Self::new(DeclKind::Scalar("int"), 0, 1)),
            "number" if consumer == Consumer::Rule => {
                Some(Self::new(DeclKind::Scalar("double"), 0, 1))
            }
            "string" => Some(Self::from_string_schema(schema, consumer)),
            "array" => {
                let items = Self::from_schema(&schema["items"], name, false, consumer)?;
                let max_items = size_limit(schema, "maxItems")
                    .unwrap_or(MAX_CONTENT_BYTES / (items.min_serialized_bytes + 1));
                Some(Self::new(DeclKind::List(Box::new(items)), max_items, 2))
            }
            "object" if schema["additionalProperties"].is_object() => {
                let values =
                    Self::from_schema(&schema["additionalProperties"], name, false, consumer)?;
                // An entry also has two quotes, a key of about two bytes, a colon and a comma.
                let max_entries = size_limit(schema, "maxProperties")
                    .unwrap_or(MAX_CONTENT_BYTES / (values.min_serialized_bytes + 6));
                Some(Self::new(DeclKind::Map(Box::new(values)), max_entries, 2))
            }
            "object"
                if consumer == Consumer::Policy
                    && (schema["x-kubernetes-preserve-unknown-fields"] == true
                        || schema["properties"].is_null()) =>
            {
                dynamic()
            }
            "object" => Some(Self::from_object_schema(
                schema,
                name,
                is_root || schema["x-kubernetes-embedded-resource"] == true,
                consumer,
            )),
            _ => dynamic(),
        }
    }

    fn from_string_schema(schema: &Value, consumer: Consumer) -> Self {
        match str_at(schema, &["format"]) {
            "byte" if consumer == Consumer::Rule => Self::new(
                DeclKind::Scalar("bytes"),
                size_limit(schema, "maxLength").unwrap_or(MAX_CONTENT_BYTES),
                2,
            ),
            "duration" if consumer == Consumer::Rule => {
                Self::new(DeclKind::Scalar(DURATION), 32, 3)
            }
            "date" if consumer == Consumer::Rule => Self::new(DeclKind::Scalar(TIMESTAMP), 12, 12),
            "date-time" if consumer == Consumer::Rule => {
                Self::new(DeclKind::Scalar(TIMESTAMP), 32, 21)
            }
            _ => {
                let longest_enum = || {
                    list_at(schema, &["enum"])
                        .iter()
                        .map(|value| value.as_str().map_or(0, str::len) as u64)
                        .max()
                };
                Self::new(
                    DeclKind::Scalar("string"),
                    max_string_bytes(schema)
                        .or_else(longest_enum)
                        .unwrap_or(MAX_CONTENT_BYTES),
                    2,
                )
            }
        }
    }

    fn from_object_schema(
        schema: &Value,
        name: &str,
        is_resource: bool,
        consumer: Consumer,
    ) -> Self {
        let required: BTreeSet<&str> = list_at(schema, &["required"])
            .iter()
            .filter_map(Value::as_str)
            .collect();
        let mut fields = BTreeMap::new();
        let mut min_bytes = 2;
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let Some(field) = Self::from_schema(property, name, false, consumer) else {
                continue;
            };
            if required.contains(name.as_str()) && property["default"].is_null() {
                min_bytes += name.len() as u64 + field.min_serialized_bytes + 4;
            }
            fields.insert(name.to_string(), field);
        }
        if is_resource {
            add_string_fields(&mut fields, ["apiVersion", "kind"]);
            let mut metadata = match fields.remove("metadata") {
                Some(Self {
                    kind: DeclKind::Object(_, declared),
                    ..
                }) => declared,
                _ => BTreeMap::new(),
            };
            add_string_fields(&mut metadata, ["name", "generateName"]);
            let kind = if consumer == Consumer::Rule {
                DeclKind::Object("metadata".into(), metadata)
            } else {
                DeclKind::ObjectMeta
            };
            fields.insert("metadata".into(), Self::new(kind, 0, 2));
        }
        Self::new(DeclKind::Object(name.to_owned(), fields), 0, min_bytes)
    }
}

fn add_string_fields(fields: &mut BTreeMap<String, DeclType>, names: [&str; 2]) {
    for name in names {
        fields
            .entry(name.to_owned())
            .or_insert_with(|| DeclType::from_string_schema(&NULL, Consumer::Rule));
    }
}

/// Returns the value of `maxItems`, `maxProperties` or `maxLength`. A negative value counts as 0.
pub fn size_limit(schema: &Value, keyword: &str) -> Option<u64> {
    schema[keyword]
        .as_i64()
        .map(|limit| u64::try_from(limit).unwrap_or(0))
}

/// Returns `maxLength` in bytes. The keyword counts characters, and a character takes up to four
/// bytes.
fn max_string_bytes(schema: &Value) -> Option<u64> {
    size_limit(schema, "maxLength").map(|length| length.saturating_mul(4))
}
