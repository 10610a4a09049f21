//! Keys that a YAML document names again: the parser gives the line of an error, so each of them is made one, in turn.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;

use kontiki_base::limits;
use kontiki_registry::schema::yaml::check;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// So many are looked for: the document is read once for each.
const REPORTED: usize = 10;

/// `line 9: key "foo" already set in map`, for the first of them. Fewer are reported for a long document, so that all passes together
/// read no more than the longest body.
pub(crate) fn lines(yaml: &[u8]) -> Vec<String> {
    let mut out = Vec::new();
    // A body that was read as JSON has not been checked yet.
    let passes = if check(yaml).is_ok() { (limits::BODY_BYTES / yaml.len().max(1)).min(REPORTED) } else { 0 };
    while out.len() < passes {
        let search = Search { passed: Cell::new(out.len()), found: RefCell::default() };
        let Err(error) = Node(&search).deserialize(serde_yaml_ng::Deserializer::from_slice(yaml)) else { break };
        let (Some(key), Some(place)) = (search.found.take(), error.location()) else { break };
        out.push(format!("line {}: key {key:?} already set in map", place.line()));
    }
    out
}

struct Search {
    /// Known ones that are still to be passed over.
    passed: Cell<usize>,
    found: RefCell<Option<String>>,
}

#[derive(Clone, Copy)]
struct Node<'s>(&'s Search);

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, d: D) -> Result<(), D::Error> {
        d.deserialize_any(self)
    }
}

macro_rules! passed_over {
    ($($visit:ident($($ty:ty)?);)*) => {
        $(fn $visit<E: Error>(self, $(_: $ty)?) -> Result<(), E> { Ok(()) })*
    };
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = ();

    passed_over! { visit_bool(bool); visit_i64(i64); visit_u64(u64); visit_f64(f64); visit_str(&str); visit_unit(); visit_none(); }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("YAML")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        while seq.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let seen = RefCell::default();
        while map.next_key_seed(Key { search: self.0, seen: &seen })?.is_some() {
            map.next_value_seed(self)?;
        }
        Ok(())
    }

    fn visit_enum<A: serde::de::EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        tagged.variant::<IgnoredAny>().map(drop)
    }
}

/// A key: an error if it is there already, so that the error has its place.
struct Key<'s> {
    search: &'s Search,
    seen: &'s RefCell<BTreeSet<String>>,
}

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, d: D) -> Result<(), D::Error> {
        d.deserialize_str(self)
    }
}

impl Visitor<'_> for Key<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<(), E> {
        if self.seen.borrow_mut().insert(key.to_owned()) {
            return Ok(());
        }
        match self.search.passed.get() {
            0 => {
                self.search.found.replace(Some(key.to_owned()));
                Err(E::custom("a key is there twice"))
            }
            left => {
                self.search.passed.set(left - 1);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_repeated_key_has_its_line() {
        let yaml = b"\na: 1\nspec:\n  foo: 1\n  l:\n  - {x: 1, x: 2}\n  foo: 2\na: {b: 1}\n";
        let expected =
            ["line 6: key \"x\" already set in map", "line 7: key \"foo\" already set in map", "line 8: key \"a\" already set in map"];
        assert_eq!(lines(yaml), expected);
        assert!(lines(b"a: 1\nb: [1, {c: null}]\n").is_empty());
        let many: String = (0..30).map(|i| format!("k{i}: 1\nk{i}: 2\n")).collect();
        assert_eq!(lines(many.as_bytes()).len(), REPORTED);
    }

    #[test]
    fn repeated_keys_of_a_long_document_take_few_passes() {
        let yaml = format!("{}# {}\n", "a: 1\n".repeat(30), "x".repeat(limits::BODY_BYTES / 2));
        assert_eq!(lines(yaml.as_bytes()), ["line 2: key \"a\" already set in map"]);
    }
}
