//! Chooses which of several equivalent forms of a built-in object is stored.
//!
//! Go cannot tell an absent field from a zero value unless the field is a pointer, and Kubernetes
//! compares quantities by value. New content is stored as Go would encode it. Where an update only
//! spells stored content differently, the stored spelling is kept. Everything that compares the two
//! versions as JSON then sees no change: immutability checks, `generation`, no-op detection, and
//! the controllers and node agents of earlier releases during an upgrade.

use std::collections::BTreeMap;

use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value};

use crate::defaults::pod::round_resource_list;
use crate::json::{NULL, list_at};
use crate::quantity::Quantity;
use crate::schema::{SchemaType, StructSchema, schema_of};

/// Brings a normalized object into the form to store. `old` is null for a create.
pub(crate) fn apply(gvk: &Gvk, object: &mut Value, old: &Value) {
    // A Deployment finds its ReplicaSets by comparing templates, so the copy must stay exact.
    let owners = list_at(object, &["metadata", "ownerReferences"]);
    if old.is_null()
        && gvk.kind == "ReplicaSet"
        && owners.iter().any(|owner| owner["kind"] == "Deployment")
    {
        return;
    }
    visit_object(gvk, object, old, Spelling::Stored);
}

/// Like [`apply`], but only adds values. To server-side apply, another spelling of a quantity is a
/// change, as it is in Kubernetes.
pub(crate) fn add_zero_values(gvk: &Gvk, object: &mut Value, old: &Value) {
    visit_object(gvk, object, old, Spelling::Sent);
}

fn visit_object(gvk: &Gvk, object: &mut Value, old: &Value, spelling: Spelling) {
    let (Some(schema), Value::Object(fields)) = (schema_of(gvk), object) else {
        return;
    };
    spelling.adjust_presence(schema, fields, old);
    for (name, value) in fields {
        let spelling = match name.as_str() {
            "metadata" => continue,
            "status" => Spelling::Sent,
            _ => spelling,
        };
        spelling.visit_field(schema, name, value, &old[name]);
    }
}

/// Which spelling of an unchanged zero value or quantity is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spelling {
    Stored,
    /// For a status, which a controller writes again until it reads back what it sent.
    Sent,
}

impl Spelling {
    fn visit_field(self, schema: &StructSchema, name: &str, value: &mut Value, old: &Value) {
        let Some(field_type) = schema.fields.get(name) else {
            return;
        };
        let is_resource_list = schema.name.starts_with("io.k8s.api.core.")
            && matches!(field_type, SchemaType::Map(item) if **item == SchemaType::Quantity);
        if is_resource_list && value != old {
            round_resource_list(Some(value));
        }
        self.visit(field_type, value, old);
    }

    fn visit(self, value_type: &SchemaType, value: &mut Value, old: &Value) {
        if value == old {
            return;
        }
        match (value_type, value) {
            (SchemaType::Struct(target), Value::Object(fields)) => {
                let Some(schema) = target.schema() else {
                    return;
                };
                self.adjust_presence(schema, fields, old);
                for (name, value) in fields {
                    self.visit_field(schema, name, value, &old[name]);
                }
            }
            (SchemaType::Map(element), Value::Object(entries)) => {
                for (key, value) in entries {
                    self.visit(element, value, &old[key]);
                }
            }
            (SchemaType::List(element), Value::Array(items)) => {
                self.visit_list(element, items, list_at(old, &[]));
            }
            (SchemaType::Quantity, value)
                if self == Self::Stored && is_same_quantity(value, old) =>
            {
                value.clone_from(old);
            }
            _ => {}
        }
    }

    /// Pairs each item with the stored one at its index or, if it has moved, with its name.
    fn visit_list(self, element: &SchemaType, items: &mut [Value], old: &[Value]) {
        let mut by_name: Option<BTreeMap<&str, &Value>> = None;
        for (index, item) in items.iter_mut().enumerate() {
            let in_place = old.get(index).filter(|old| old["name"] == item["name"]);
            let counterpart = in_place.or_else(|| {
                let index = || {
                    old.iter()
                        .filter_map(|old| Some((old["name"].as_str()?, old)))
                        .collect()
                };
                by_name
                    .get_or_insert_with(index)
                    .get(item["name"].as_str()?)
                    .copied()
            });
            self.visit(element, item, counterpart.unwrap_or(&NULL));
        }
    }

    /// Adds or removes the fields of one struct whose presence makes no difference.
    fn adjust_presence(self, schema: &StructSchema, fields: &mut Map, old: &Value) {
        for (name, implied) in &schema.implied {
            let sent = fields.get(name);
            let was_absent = old.is_object() && old.get(name).is_none();
            // Go encodes an empty list as null, which is not stored.
            let is_nullable = implied.is_array()
                || matches!(schema.fields[name], SchemaType::Map(_) | SchemaType::Bytes);
            if was_absent && (self == Self::Stored || is_nullable) {
                if sent.is_some_and(|sent| is_implied(schema, name, sent)) {
                    fields.remove(name);
                }
            } else if sent.is_none() && (!is_nullable || old[name] == *implied) {
                fields.insert(name.as_str().into(), implied.clone());
            }
        }
    }
}

/// Returns whether a field with this value means the same as an absent one.
fn is_implied(schema: &StructSchema, name: &str, value: &Value) -> bool {
    let Some(implied) = schema.implied.get(name) else {
        return false;
    };
    match (&schema.fields[name], value) {
        (SchemaType::Struct(target), Value::Object(fields)) => {
            fields.iter().all(|(name, value)| {
                target
                    .schema()
                    .is_some_and(|schema| is_implied(schema, name, value))
            })
        }
        _ => value == implied,
    }
}

/// Compares two maps of quantities by value.
pub(crate) fn is_same_resource_list(a: &Value, b: &Value) -> bool {
    let mut entries = [a, b].into_iter().filter_map(Value::as_object).flatten();
    entries.all(|(name, _)| is_same_quantity(&a[name], &b[name]))
}

fn is_same_quantity(a: &Value, b: &Value) -> bool {
    let parse = |value: &Value| Quantity::parse(value.as_str()?).ok();
    parse(b).is_some_and(|b| parse(a) == Some(b))
}
