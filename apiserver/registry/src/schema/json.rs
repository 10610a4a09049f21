//! Reading JSON so that keys that appear twice are noticed: the last one counts, as in Go, and the path is reported.

use std::cell::RefCell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

use super::budget::Budget;
use crate::field::MAX_PATH_BYTES;
use crate::val::abbreviate;

/// So many duplicate or unknown fields are reported, as by Kubernetes' own parser: a body can hold far more than anybody reads.
pub const REPORTED: usize = 100;

/// A value, and the paths of keys that were given more than once.
#[derive(Clone, Debug, PartialEq)]
pub struct Parsed {
    /// The value.
    pub value: Value,
    /// Paths such as `spec.replicas`, in the order in which they were met.
    pub duplicates: Vec<String>,
}

/// Reads one JSON document within the limits of a request body.
pub fn parse(bytes: &[u8]) -> Result<Parsed, serde_json::Error> {
    parse_within(bytes, &Budget::default())
}

/// Reads a JSON document that is embedded in a body, and shares that body's budget.
pub(crate) fn parse_within(bytes: &[u8], budget: &Budget) -> Result<Parsed, serde_json::Error> {
    let mut de = serde_json::Deserializer::from_slice(bytes);
    let parsed = read(&mut de, budget)?;
    de.end()?;
    Ok(parsed)
}

/// Reads a document of any format that has the values of JSON.
pub(super) fn read<'de, D: Deserializer<'de>>(d: D, budget: &Budget) -> Result<Parsed, D::Error> {
    let shared = Shared { duplicates: RefCell::default(), budget };
    let value = Seed { place: Place::Root, shared: &shared }.deserialize(d)?;
    let mut unique = Vec::new();
    for path in shared.duplicates.into_inner() {
        if !unique.contains(&path) {
            unique.push(path);
        }
    }
    Ok(Parsed { value, duplicates: unique })
}

/// Where in the document. It becomes text only where there is something to report: a long key with a long list below it would else be
/// copied for every element.
#[derive(Clone, Copy, Debug)]
pub enum Place<'a> {
    /// The document itself; prints as nothing.
    Root,
    /// Under a key of the map at a place.
    Key(&'a Place<'a>, &'a str),
    /// In the list at a place.
    Item(&'a Place<'a>, usize),
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Key(Self::Root, key) => f.write_str(&abbreviate(key, MAX_PATH_BYTES)),
            Self::Key(parent, key) => write!(f, "{parent}.{}", abbreviate(key, MAX_PATH_BYTES)),
            Self::Item(parent, i) => write!(f, "{parent}[{i}]"),
        }
    }
}

/// What all values of a document share.
struct Shared<'a> {
    duplicates: RefCell<Vec<String>>,
    budget: &'a Budget,
}

impl Shared<'_> {
    fn report(&self, place: &Place<'_>) {
        let mut duplicates = self.duplicates.borrow_mut();
        if duplicates.len() < REPORTED {
            duplicates.push(abbreviate(&place.to_string(), MAX_PATH_BYTES).into_owned());
        }
    }
}

struct Seed<'a> {
    place: Place<'a>,
    shared: &'a Shared<'a>,
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, d: D) -> Result<Value, D::Error> {
        self.shared.budget.charge_value().map_err(D::Error::custom)?;
        d.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E: Error>(self, v: bool) -> Result<Value, E> {
        Ok(Value::Bool(v))
    }

    fn visit_i64<E: Error>(self, v: i64) -> Result<Value, E> {
        self.shared.budget.charge_number().map_err(E::custom)?;
        Ok(v.into())
    }

    fn visit_u64<E: Error>(self, v: u64) -> Result<Value, E> {
        self.shared.budget.charge_number().map_err(E::custom)?;
        Ok(v.into())
    }

    fn visit_f64<E: Error>(self, v: f64) -> Result<Value, E> {
        self.shared.budget.charge_number().map_err(E::custom)?;
        Number::from_f64(v).map(Value::Number).ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E: Error>(self, v: &str) -> Result<Value, E> {
        self.shared.budget.charge_string(v).map_err(E::custom)?;
        Ok(Value::String(v.into()))
    }

    fn visit_string<E: Error>(self, v: String) -> Result<Value, E> {
        self.shared.budget.charge_string(&v).map_err(E::custom)?;
        Ok(Value::String(v))
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut out = Vec::new();
        while let Some(v) = seq.next_element_seed(Seed { place: Place::Item(&self.place, out.len()), shared: self.shared })? {
            // In a list of structs, decoding turns null into an object, which then gets defaults.
            self.shared.budget.charge_objects(usize::from(v.is_null())).map_err(A::Error::custom)?;
            out.push(v);
        }
        Ok(Value::Array(out))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        self.shared.budget.charge_objects(1).map_err(A::Error::custom)?;
        let mut out = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            self.shared.budget.charge_string(&key).map_err(A::Error::custom)?;
            let place = Place::Key(&self.place, &key);
            if out.contains_key(&key) {
                self.shared.report(&place);
            }
            let value = map.next_value_seed(Seed { place, shared: self.shared })?;
            out.insert(key, value);
        }
        Ok(Value::Object(out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_last_of_two_keys_counts() {
        let p = parse(br#"{"a":1,"l":[{"x":1,"x":2}],"a":2,"n":-1.5,"z":null,"big":18446744073709551615}"#).unwrap();
        assert_eq!(p.value, json!({"a": 2, "l": [{"x": 2}], "n": -1.5, "z": null, "big": 18_446_744_073_709_551_615u64}));
        assert_eq!(p.duplicates, ["l[0].x", "a"]);
    }

    #[test]
    fn a_body_full_of_duplicates_is_reported_in_part() {
        let twice: Vec<String> = (0..2 * REPORTED).map(|i| format!("\"k{i}\":1,\"k{i}\":2")).collect();
        let p = parse(format!("{{\"o\":{{{}}}}}", twice.join(",")).as_bytes()).unwrap();
        assert_eq!((p.duplicates.len(), p.duplicates[0].as_str()), (REPORTED, "o.k0"));
    }

    #[test]
    fn rubbish_is_an_error() {
        for bad in [&b"{not json"[..], b"", b"{} x", b"[1,]", &[b'['; 1000]] {
            assert!(parse(bad).is_err(), "{}", String::from_utf8_lossy(bad));
        }
    }

    #[test]
    fn json_values_and_objects_are_limited() {
        use kontiki_base::limits::{BODY_OBJECTS, BODY_VALUES};
        let list = |item: &str, count: usize| parse(format!("[{}]", vec![item; count].join(",")).as_bytes()).map(drop);
        assert!(list("0", BODY_VALUES - 1).is_ok() && list("{}", BODY_OBJECTS).is_ok());
        assert!(list("0", BODY_VALUES).unwrap_err().to_string().starts_with("document contains more than 500000 values"));
        for item in ["{}", "null"] {
            assert!(list(item, BODY_OBJECTS + 1).unwrap_err().to_string().starts_with("document contains more than 100000 objects"));
        }
    }

    #[test]
    fn duplicate_paths_are_abbreviated() {
        let parsed = parse(format!(r#"{{"{}":{{"a":1,"a":2}}}}"#, "k".repeat(100_000)).as_bytes()).unwrap();
        assert_eq!(parsed.duplicates[0].len(), MAX_PATH_BYTES);
    }
}
