//! Parses the outline of a stored object: the part that selectors and indexes read. The rest, which
//! is most of an object, is checked but not allocated.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Large fields of the object, its metadata, its spec or its status. No selectable field is in them.
const OMITTED_FIELDS: [&str; 14] = [
    "annotations",
    "conditions",
    "containerStatuses",
    "containers",
    "data",
    "endpoints",
    "images",
    "initContainers",
    "managedFields",
    "ownerReferences",
    "subsets",
    "template",
    "tolerations",
    "volumes",
];

/// Returns the object without [`OMITTED_FIELDS`]. Fails exactly if parsing all of it would.
pub(super) fn parse(json: &[u8]) -> Option<Value> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let outline = Outline { levels: 2 }.deserialize(&mut deserializer).ok()?;
    deserializer.end().ok().map(|()| outline)
}

/// Reads an object, and omits fields on this many levels.
struct Outline {
    levels: u8,
}

impl<'de> DeserializeSeed<'de> for Outline {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

/// Implements the visitor methods for scalars.
macro_rules! visit_scalars {
    ($convert:expr; $($method:ident($type:ty)),*) => {
        $(fn $method<E>(self, value: $type) -> Result<Self::Value, E> {
            Ok($convert(value))
        })*
    };
}

impl<'de> Visitor<'de> for Outline {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    visit_scalars!(Value::from; visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element::<Value>().transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            if OMITTED_FIELDS.contains(&name.as_str()) {
                fields.next_value_seed(Skip)?;
            } else if self.levels > 1 {
                object.insert(
                    name,
                    fields.next_value_seed(Self {
                        levels: self.levels - 1,
                    })?,
                );
            } else {
                object.insert(name, fields.next_value()?);
            }
        }
        Ok(object.into())
    }
}

/// Discards a value. Unlike `IgnoredAny`, it checks strings, numbers and the nesting depth.
#[derive(Clone, Copy)]
struct Skip;

impl<'de> DeserializeSeed<'de> for Skip {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Skip {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    visit_scalars!(|_| (); visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while fields.next_entry_seed(self, self)?.is_some() {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kontiki_registry::resource_table::Registry;
    use serde_json::json;

    use super::*;

    #[test]
    fn labels_named_like_omitted_fields_are_kept() {
        let object =
            json!({"metadata": {"labels": {"data": "x"}, "annotations": {"a": "b"}}, "data": {}});
        assert_eq!(
            parse(object.to_string().as_bytes()),
            Some(json!({"metadata": {"labels": {"data": "x"}}}))
        );
    }

    #[test]
    fn invalid_json_in_omitted_fields_is_rejected() {
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        for value in [&b"\"\xff\""[..], b"1e999", b"\"\\ud800\"", deep.as_bytes()] {
            assert_eq!(parse(&[b"{\"data\":", value, b"}"].concat()), None);
        }
    }

    #[test]
    fn no_selectable_field_is_omitted() {
        for resource_type in Registry::builtin().resource_types() {
            for (path, _) in resource_type.strategy.selectable_fields {
                assert!(
                    !path.split('.').any(|name| OMITTED_FIELDS.contains(&name)),
                    "{path}"
                );
            }
        }
    }
}
