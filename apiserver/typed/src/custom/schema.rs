//! Derives the message of a custom resource from its structural schema.
//!
//! A schema has no field numbers, and clients that were generated from an earlier version of it
//! must keep working. So a field's number is a hash of its name, which no other field influences.
//! Whatever protobuf has no type for becomes a `google.protobuf.Value`.

use std::collections::BTreeSet;
use std::ops::Range;

use kontiki_machinery::hash::fnv64;
use kontiki_registry::json::{list_at, map_at};
use kontiki_tree::Value;
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::Type;

use crate::descriptor::{self, Count, FieldSpec, FieldType};
use crate::names;

/// The number of `metadata`, as in built-in kinds.
pub(crate) const METADATA_NUMBER: u32 = 1;
/// The map with the top-level fields that the schema preserves but does not declare.
pub(crate) const OTHER_FIELDS: &str = "otherFields";
pub(crate) const OTHER_FIELDS_NUMBER: u32 = 2;
pub(crate) const VALUE: &str = "google.protobuf.Value";
/// The fields that every object has, whatever its schema says.
pub(crate) const COMMON_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Above protobuf's reserved numbers, and short enough for a tag of four bytes.
const FIELD_NUMBERS: Range<u32> = 20_000..1 << 25;
/// `protoc` rejects messages that are nested 32 levels deep.
const MAX_NESTING: usize = 24;

/// The message of a custom resource, without `metadata`.
pub(crate) struct CustomMessage {
    pub(crate) descriptor: DescriptorProto,
    /// The full names of the required lists and maps. Protobuf cannot tell an empty one from an
    /// absent one.
    pub(crate) required_collections: BTreeSet<String>,
}

/// Derives the message whose full name is `package.name`.
pub(crate) fn derive(package: &str, name: &str, schema: &Value) -> CustomMessage {
    let mut required_collections = BTreeSet::new();
    let mut builder = MessageBuilder::new(package, name, 0, &mut required_collections);
    let properties = map_at(schema, &["properties"]).into_iter().flatten();
    let mut fields: Vec<(&str, &Value)> = properties
        .map(|(name, schema)| (name.as_str(), schema))
        .filter(|(name, _)| !COMMON_FIELDS.contains(name))
        .collect();
    builder.unique_name("metadata");
    if has_undeclared_fields(schema) {
        for name in ["spec", "status"] {
            if schema["properties"][name].is_null() {
                fields.push((name, &Value::Null));
            }
        }
        builder.add_other_fields();
    }
    for (name, field_schema) in fields {
        builder.add(name, field_schema, is_required(schema, name));
    }
    CustomMessage {
        descriptor: builder.message,
        required_collections,
    }
}

/// Returns whether a value can have fields that its schema does not describe.
pub(crate) fn has_undeclared_fields(schema: &Value) -> bool {
    schema["x-kubernetes-preserve-unknown-fields"] == true || schema["additionalProperties"] == true
}

fn is_required(parent: &Value, name: &str) -> bool {
    list_at(parent, &["required"]).iter().any(|n| n == name)
}

fn is_opaque(schema: &Value) -> bool {
    has_undeclared_fields(schema) || schema["x-kubernetes-embedded-resource"] == true
}

/// Returns how many values a field with this schema has, and the schema of one of them.
fn split_count(schema: &Value) -> (Count, &Value) {
    if is_opaque(schema) {
        (Count::One, schema)
    } else if schema["type"] == "array" {
        (Count::List, &schema["items"])
    } else if schema["additionalProperties"].is_object() {
        (Count::Map, &schema["additionalProperties"])
    } else {
        (Count::One, schema)
    }
}

struct MessageBuilder<'a> {
    message: DescriptorProto,
    full_name: String,
    depth: usize,
    /// The names in use, in lower case: some languages change the case of names.
    names: BTreeSet<String>,
    numbers: BTreeSet<u32>,
    required_collections: &'a mut BTreeSet<String>,
}

impl<'a> MessageBuilder<'a> {
    fn new(parent: &str, name: &str, depth: usize, required: &'a mut BTreeSet<String>) -> Self {
        Self {
            message: descriptor::message(name),
            full_name: format!("{parent}.{name}"),
            depth,
            names: BTreeSet::new(),
            numbers: BTreeSet::new(),
            required_collections: required,
        }
    }

    fn add_other_fields(&mut self) {
        let spec = FieldSpec {
            name: &self.unique_name(OTHER_FIELDS),
            json_name: OTHER_FIELDS,
            number: OTHER_FIELDS_NUMBER,
            count: Count::Map,
            value: FieldType::Message(VALUE.into()),
        };
        descriptor::add_field(&mut self.message, &self.full_name, spec);
    }

    fn add(&mut self, json_name: &str, schema: &Value, is_required: bool) {
        let name = self.unique_name(json_name);
        let (count, value_schema) = split_count(schema);
        // Protobuf has no list of lists or maps, and no null in a list or a map.
        let needs_value = count != Count::One
            && (split_count(value_schema).0 != Count::One || value_schema["nullable"] == true);
        let value = if needs_value {
            FieldType::Message(VALUE.into())
        } else {
            self.value_type(&name, value_schema)
        };
        if is_required && count != Count::One {
            self.required_collections
                .insert(format!("{}.{name}", self.full_name));
        }
        let spec = FieldSpec {
            name: &name,
            json_name,
            number: self.unique_number(json_name),
            count,
            value,
        };
        descriptor::add_field(&mut self.message, &self.full_name, spec);
    }

    /// Returns the type of one value of the field `name`, and adds its message if it needs one.
    fn value_type(&mut self, name: &str, schema: &Value) -> FieldType {
        match schema["type"].as_str().filter(|_| !is_opaque(schema)) {
            Some("string") => FieldType::Scalar(Type::String),
            Some("boolean") => FieldType::Scalar(Type::Bool),
            Some("integer") if schema["format"] == "int32" => FieldType::Scalar(Type::Int32),
            Some("integer") => FieldType::Scalar(Type::Int64),
            Some("number") => FieldType::Scalar(Type::Double),
            Some("object") if self.depth < MAX_NESTING => {
                let mut nested = MessageBuilder::new(
                    &self.full_name,
                    &names::type_name(name),
                    self.depth + 1,
                    self.required_collections,
                );
                for (name, field) in map_at(schema, &["properties"]).into_iter().flatten() {
                    nested.add(name, field, is_required(schema, name));
                }
                self.message.nested_type.push(nested.message);
                FieldType::Message(nested.full_name)
            }
            _ => FieldType::Message(VALUE.into()),
        }
    }

    /// Returns a field name that is free, as are the names of its message and its map entry.
    fn unique_name(&mut self, json_name: &str) -> String {
        let derived = |name: &str| ["", "entry"].map(|suffix| name.to_lowercase() + suffix);
        let mut name = names::field_name(json_name);
        let mut suffix = self.names.len();
        while derived(&name).iter().any(|n| self.names.contains(n)) {
            name = format!("{}{suffix}", names::field_name(json_name));
            suffix += 1;
        }
        self.names.extend(derived(&name));
        name
    }

    /// Returns the hash of a name. If another field has it, the hash of the name with a suffix.
    fn unique_number(&mut self, json_name: &str) -> u32 {
        let mut input = json_name.as_bytes().to_vec();
        loop {
            let offset = fnv64(&input) % u64::from(FIELD_NUMBERS.end - FIELD_NUMBERS.start);
            let number = FIELD_NUMBERS.start + offset as u32;
            if self.numbers.insert(number) {
                return number;
            }
            input.push(0);
        }
    }
}
