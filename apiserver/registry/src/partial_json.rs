//! Parses only some fields of a JSON object, which is several times faster than parsing all.

use std::fmt;

use kontiki_tree::{Map, Value};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::value::RawValue;

use crate::json::Key;

/// Selects a part of a JSON value. For a list, it selects that part of each item.
#[derive(Clone, Copy, Debug)]
pub enum Fields {
    All,
    /// Skips the value quickly, and may miss errors in it.
    Nothing,
    /// Skips the value, but fails if parsing it would.
    CheckOnly,
    /// Only these fields of an object.
    Only(&'static [(&'static str, Fields)]),
    /// These parts of the named fields, and those others that are scalars. Fails if parsing the
    /// rest would.
    ScalarsAnd(&'static [(&'static str, Fields)]),
    /// The value if it is a scalar, and otherwise like `CheckOnly`.
    Scalar,
    /// All of a value, but an object is left [unparsed](Map::unparsed). Only for JSON that a server
    /// has printed.
    Unparsed,
    /// All of a value, but the items of a list are `Unparsed`.
    UnparsedItems,
    /// These parts of the named fields, and all of the others.
    Except(&'static [(&'static str, Fields)]),
}

/// The field sets, which are up to half of an object, are rarely read.
const STORED_METADATA: (&str, Fields) = (
    "metadata",
    Fields::Except(&[(
        "managedFields",
        Fields::Except(&[("fieldsV1", Fields::Unparsed)]),
    )]),
);

impl Fields {
    /// A whole stored object.
    pub const STORED_OBJECT: Self = Self::Except(&[STORED_METADATA]);

    /// A whole stored pod. Most writes are bindings and status reports, which read only the small
    /// fields of the spec.
    pub const STORED_POD: Self = Self::Except(&[
        STORED_METADATA,
        (
            "spec",
            Self::Except(&[
                ("affinity", Self::Unparsed),
                ("containers", Self::UnparsedItems),
                ("initContainers", Self::UnparsedItems),
                ("tolerations", Self::UnparsedItems),
                ("topologySpreadConstraints", Self::UnparsedItems),
                ("volumes", Self::UnparsedItems),
            ]),
        ),
    ]);

    /// Returns the selected part of `json`. A scalar in place of an object is kept.
    ///
    /// # Errors
    /// Fails if `json` is not valid JSON.
    pub fn parse(self, json: &[u8]) -> serde_json::Result<Value> {
        // Checking all bytes at once is faster than checking each string.
        let text = str::from_utf8(json).map_err(serde_json::Error::custom)?;
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let value = self.deserialize(&mut deserializer)?;
        deserializer.end().map(|()| value)
    }

    fn of_field(self, name: &str) -> Self {
        let (listed, others) = match self {
            Self::All | Self::Nothing | Self::CheckOnly | Self::Scalar | Self::Unparsed => {
                return self;
            }
            Self::UnparsedItems => return Self::All,
            Self::ScalarsAnd(listed) => (listed, Self::Scalar),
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
            Self::Unparsed => match <&RawValue>::deserialize(deserializer)?.get() {
                json if json.starts_with('{') => Ok(Map::unparsed(json).into()),
                json => json.parse().map_err(D::Error::custom),
            },
            _ => deserializer.deserialize_any(self),
        }
    }
}

/// Implements the visitor methods for scalars.
macro_rules! visit_scalars {
    ($convert:expr) => {
        visit_scalars!($convert; visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));
    };
    ($convert:expr; $($method:ident($type:ty)),*) => {
        $(fn $method<E>(self, value: $type) -> Result<Self::Value, E> {
            Ok($convert(value))
        })*
    };
}

impl<'de> Visitor<'de> for Fields {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    visit_scalars!(Value::from);

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let of_item = match self {
            Self::Scalar => return Check.visit_seq(items).map(|()| Value::Null),
            Self::UnparsedItems => Self::Unparsed,
            other => other,
        };
        std::iter::from_fn(|| items.next_element_seed(of_item).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        if let Self::Scalar = self {
            return Check.visit_map(fields).map(|()| Value::Null);
        }
        let mut object = Map::new();
        while let Some(Key(name)) = fields.next_key()? {
            match self.of_field(&name) {
                Self::Nothing => _ = fields.next_value::<IgnoredAny>()?,
                Self::CheckOnly => fields.next_value_seed(Check)?,
                Self::Scalar => match fields.next_value_seed(Self::Scalar)? {
                    Value::Null => {}
                    scalar => _ = object.insert(name.into(), scalar),
                },
                part => _ = object.insert(name.into(), fields.next_value_seed(part)?),
            }
        }
        Ok(object.into())
    }
}

/// Discards a value. Unlike `IgnoredAny`, it checks strings, numbers and the nesting depth.
#[derive(Clone, Copy)]
struct Check;

impl<'de> DeserializeSeed<'de> for Check {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Check {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    visit_scalars!(|_| ());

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
    use kontiki_tree::json;

    use super::Fields::{All, Except, Nothing, Only};

    #[test]
    fn only_selected_fields_are_parsed() {
        let fields = Except(&[("a", Only(&[("x", All)])), ("b", Nothing)]);
        let json = br#"{"\u0061": [{"x": [1], "y": 2}, null], "b": 3, "c": {"y": 4}}"#;
        assert_eq!(
            fields.parse(json).unwrap(),
            json!({"a": [{"x": [1]}, null], "c": {"y": 4}})
        );
        assert_eq!(fields.parse(br#"{"a": 1}"#).unwrap(), json!({"a": 1}));
        assert!(fields.parse(b"{} {}").is_err());
    }
}
