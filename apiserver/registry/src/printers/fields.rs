//! Parses only the fields of an object that a printer reads.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Selects a part of a JSON value. For a list, it selects that part of each item.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fields {
    All,
    Nothing,
    /// Only these fields of an object.
    Only(&'static [(&'static str, Fields)]),
    /// These parts of the named fields, and all of the others.
    Except(&'static [(&'static str, Fields)]),
}

impl Fields {
    pub(super) fn parse(self, json: &[u8]) -> serde_json::Result<Value> {
        self.deserialize(&mut serde_json::Deserializer::from_slice(json))
    }

    fn of_field(self, name: &str) -> Self {
        let (listed, others) = match self {
            Self::All | Self::Nothing => return self,
            Self::Only(listed) => (listed, Self::Nothing),
            Self::Except(listed) => (listed, Self::All),
        };
        let found = listed.iter().find(|(field, _)| *field == name);
        found.map_or(others, |(_, fields)| *fields)
    }
}

impl<'de> DeserializeSeed<'de> for Fields {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self {
            Self::All => Value::deserialize(deserializer),
            _ => deserializer.deserialize_any(self),
        }
    }
}

/// A key that is copied only if it has escapes.
#[derive(Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Visitor<'de> for Fields {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or a list")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(Key(name)) = fields.next_key()? {
            match self.of_field(&name) {
                Self::Nothing => _ = fields.next_value::<IgnoredAny>()?,
                part => _ = object.insert(name.into_owned(), fields.next_value_seed(part)?),
            }
        }
        Ok(object.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Fields::{All, Except, Nothing, Only};

    #[test]
    fn only_selected_fields_are_parsed() {
        let fields = Except(&[("a", Only(&[("x", All)])), ("b", Nothing)]);
        let json = br#"{"\u0061": [{"x": [1], "y": 2}, null], "b": 3, "c": {"y": 4}}"#;
        assert_eq!(
            fields.parse(json).unwrap(),
            json!({"a": [{"x": [1]}, null], "c": {"y": 4}})
        );
        assert!(fields.parse(br#"{"a": 1}"#).is_err());
    }
}
