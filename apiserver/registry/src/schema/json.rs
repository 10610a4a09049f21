//! JSON parsing that detects duplicate keys. As in Go, the last value wins, and the path of the key
//! is reported.

use std::cell::RefCell;
use std::fmt;

use kontiki_tree::{Map, Number, Text, Value};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::budget::Budget;
use crate::field::MAX_PATH_BYTES;
use crate::json::abbreviate;

/// Maximum number of duplicate or unknown fields that are reported, as in Kubernetes' own parser. A
/// body can contain far more than is useful to list.
pub const MAX_REPORTED_FIELDS: usize = 100;

/// A parsed document and the paths of its duplicate keys.
#[derive(Clone, Debug, PartialEq)]
pub struct Parsed {
    pub value: Value,
    /// Paths such as `spec.replicas`, in document order.
    pub duplicates: Vec<String>,
}

/// Parses one JSON document within the limits of a request body.
pub fn parse(bytes: &[u8]) -> Result<Parsed, serde_json::Error> {
    parse_with_budget(bytes, &Budget::default())
}

/// Parses a JSON document that is embedded in a request body and shares that body's budget.
pub(crate) fn parse_with_budget(
    bytes: &[u8],
    budget: &Budget,
) -> Result<Parsed, serde_json::Error> {
    let json = super::unicode::repair_json(bytes);
    let mut de = serde_json::Deserializer::from_str(&json);
    let parsed = deserialize_with_budget(&mut de, budget)?;
    de.end()?;
    Ok(parsed)
}

/// Deserializes a document in any format that has JSON's data model.
pub(super) fn deserialize_with_budget<'de, D: Deserializer<'de>>(
    deserializer: D,
    budget: &Budget,
) -> Result<Parsed, D::Error> {
    let state = ParseState {
        duplicates: RefCell::default(),
        budget,
    };
    let value = ValueSeed {
        path: LazyPath::Root,
        state: &state,
    }
    .deserialize(deserializer)?;
    let mut unique = Vec::new();
    for path in state.duplicates.into_inner() {
        if !unique.contains(&path) {
            unique.push(path);
        }
    }
    Ok(Parsed {
        value,
        duplicates: unique,
    })
}

/// A position in a document, as a linked list. It is formatted only when there is something to
/// report; otherwise a long key would be copied for every element of a long list below it.
#[derive(Clone, Copy, Debug)]
pub enum LazyPath<'a> {
    /// The root of the document, which prints as an empty string.
    Root,
    /// A key of the map at the parent path.
    Key(&'a LazyPath<'a>, &'a str),
    /// An index into the list at the parent path.
    Index(&'a LazyPath<'a>, usize),
}

impl fmt::Display for LazyPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Key(Self::Root, key) => f.write_str(&abbreviate(key, MAX_PATH_BYTES)),
            Self::Key(parent, key) => write!(f, "{parent}.{}", abbreviate(key, MAX_PATH_BYTES)),
            Self::Index(parent, i) => write!(f, "{parent}[{i}]"),
        }
    }
}

/// State shared by all values of one document.
struct ParseState<'a> {
    duplicates: RefCell<Vec<String>>,
    budget: &'a Budget,
}

impl ParseState<'_> {
    fn report_duplicate(&self, path: &LazyPath<'_>) {
        let mut duplicates = self.duplicates.borrow_mut();
        if duplicates.len() < MAX_REPORTED_FIELDS {
            duplicates.push(abbreviate(&path.to_string(), MAX_PATH_BYTES).into_owned());
        }
    }
}

struct ValueSeed<'a> {
    path: LazyPath<'a>,
    state: &'a ParseState<'a>,
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.state.budget.charge_value().map_err(D::Error::custom)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E: Error>(self, v: bool) -> Result<Value, E> {
        Ok(Value::Bool(v))
    }

    fn visit_i64<E: Error>(self, v: i64) -> Result<Value, E> {
        self.state.budget.charge_number().map_err(E::custom)?;
        Ok(v.into())
    }

    fn visit_u64<E: Error>(self, v: u64) -> Result<Value, E> {
        self.state.budget.charge_number().map_err(E::custom)?;
        Ok(v.into())
    }

    fn visit_f64<E: Error>(self, v: f64) -> Result<Value, E> {
        self.state.budget.charge_number().map_err(E::custom)?;
        Number::from_f64(v)
            .map(Value::Number)
            .ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E: Error>(self, v: &str) -> Result<Value, E> {
        self.state.budget.charge_string(v).map_err(E::custom)?;
        Ok(Value::String(v.into()))
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut out = Vec::new();
        while let Some(v) = seq.next_element_seed(ValueSeed {
            path: LazyPath::Index(&self.path, out.len()),
            state: self.state,
        })? {
            // In a list of structs, decoding turns null into an object, which then gets defaults.
            self.state
                .budget
                .charge_objects(usize::from(v.is_null()))
                .map_err(A::Error::custom)?;
            out.push(v);
        }
        Ok(Value::Array(out.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        self.state
            .budget
            .charge_objects(1)
            .map_err(A::Error::custom)?;
        let mut out = Map::new();
        while let Some(key) = map.next_key::<Text>()? {
            self.state
                .budget
                .charge_string(&key)
                .map_err(A::Error::custom)?;
            let path = LazyPath::Key(&self.path, &key);
            if out.contains_key(&key) {
                self.state.report_duplicate(&path);
            }
            let value = map.next_value_seed(ValueSeed {
                path,
                state: self.state,
            })?;
            out.insert(key, value);
        }
        Ok(Value::Object(out))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn last_duplicate_key_wins() {
        let parsed = parse(
            br#"{"a":1,"l":[{"x":1,"x":2}],"a":2,"n":-1.5,"z":null,"big":18446744073709551615}"#,
        )
        .unwrap();
        assert_eq!(
            parsed.value,
            json!({
                "a": 2,
                "l": [{ "x": 2 }],
                "n": -1.5,
                "z": null,
                "big": 18_446_744_073_709_551_615u64,
            })
        );
        assert_eq!(parsed.duplicates, ["l[0].x", "a"]);
    }

    #[test]
    fn duplicate_key_reports_are_capped() {
        let duplicate_pairs: Vec<String> = (0..2 * MAX_REPORTED_FIELDS)
            .map(|i| format!("\"k{i}\":1,\"k{i}\":2"))
            .collect();
        let parsed =
            parse(format!("{{\"o\":{{{}}}}}", duplicate_pairs.join(",")).as_bytes()).unwrap();
        assert_eq!(
            (parsed.duplicates.len(), parsed.duplicates[0].as_str()),
            (MAX_REPORTED_FIELDS, "o.k0")
        );
    }

    #[test]
    fn malformed_json_is_rejected() {
        for bad in [&b"{not json"[..], b"", b"{} x", b"[1,]", &[b'['; 1000]] {
            assert!(parse(bad).is_err(), "{}", String::from_utf8_lossy(bad));
        }
    }

    #[test]
    fn json_values_and_objects_are_limited() {
        use kontiki_base::limits::{MAX_BODY_OBJECTS, MAX_BODY_VALUES};
        let list = |item: &str, count: usize| {
            parse(format!("[{}]", vec![item; count].join(",")).as_bytes()).map(drop)
        };
        assert!(list("0", MAX_BODY_VALUES - 1).is_ok() && list("{}", MAX_BODY_OBJECTS).is_ok());
        assert!(
            list("0", MAX_BODY_VALUES)
                .unwrap_err()
                .to_string()
                .starts_with("document contains more than 500000 values")
        );
        for item in ["{}", "null"] {
            assert!(
                list(item, MAX_BODY_OBJECTS + 1)
                    .unwrap_err()
                    .to_string()
                    .starts_with("document contains more than 100000 objects")
            );
        }
    }

    #[test]
    fn duplicate_paths_are_abbreviated() {
        let parsed =
            parse(format!(r#"{{"{}":{{"a":1,"a":2}}}}"#, "k".repeat(100_000)).as_bytes()).unwrap();
        assert_eq!(parsed.duplicates[0].len(), MAX_PATH_BYTES);
    }
}
