//! Finds duplicate keys in a YAML document, with their line numbers.
//!
//! The parser reports a line number only for an error, so the document is parsed once per
//! duplicate, and each pass fails at the next one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;

use kontiki_base::limits;
use kontiki_registry::schema::yaml::check;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Each reported key costs one pass over the document.
const MAX_REPORTED_KEYS: usize = 10;

/// Returns a message such as `line 9: key "foo" already set in map` for each of the first duplicate
/// keys. Fewer are reported for a long document, so that all passes together read no more than the
/// maximum body size.
pub(crate) fn duplicate_key_lines(yaml: &[u8]) -> Vec<String> {
    let mut messages = Vec::new();
    // A body that was parsed as JSON has not been checked against the YAML limits yet.
    let passes = if check(yaml).is_ok() {
        (limits::MAX_BODY_BYTES / yaml.len().max(1)).min(MAX_REPORTED_KEYS)
    } else {
        0
    };
    while messages.len() < passes {
        let search = Search {
            to_skip: Cell::new(messages.len()),
            found: RefCell::default(),
        };
        let Err(error) =
            NodeVisitor(&search).deserialize(yaml_serde::Deserializer::from_slice(yaml))
        else {
            break;
        };
        let (Some(key), Some(location)) = (search.found.take(), error.location()) else {
            break;
        };
        messages.push(format!(
            "line {}: key {key:?} already set in map",
            location.line()
        ));
    }
    messages
}

struct Search {
    /// Number of duplicates still to skip, because earlier passes reported them.
    to_skip: Cell<usize>,
    found: RefCell<Option<String>>,
}

#[derive(Clone, Copy)]
struct NodeVisitor<'s>(&'s Search);

impl<'de> DeserializeSeed<'de> for NodeVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! ignore_scalars {
    ($($visit:ident($($ty:ty)?);)*) => {
        $(fn $visit<E: Error>(self, $(_: $ty)?) -> Result<(), E> { Ok(()) })*
    };
}

impl<'de> Visitor<'de> for NodeVisitor<'_> {
    type Value = ();

    ignore_scalars! {
        visit_bool(bool);
        visit_i64(i64);
        visit_u64(u64);
        visit_f64(f64);
        visit_str(&str);
        visit_unit();
        visit_none();
    }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("YAML")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        while seq.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let seen = RefCell::default();
        while map
            .next_key_seed(KeyVisitor {
                search: self.0,
                seen: &seen,
            })?
            .is_some()
        {
            map.next_value_seed(self)?;
        }
        Ok(())
    }

    fn visit_enum<A: serde::de::EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        tagged.variant::<IgnoredAny>().map(drop)
    }
}

/// Visits a map key, and fails on a duplicate so that the parser reports its location.
struct KeyVisitor<'s> {
    search: &'s Search,
    seen: &'s RefCell<BTreeSet<String>>,
}

impl<'de> DeserializeSeed<'de> for KeyVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for KeyVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<(), E> {
        if self.seen.borrow_mut().insert(key.to_owned()) {
            return Ok(());
        }
        match self.search.to_skip.get() {
            0 => {
                self.search.found.replace(Some(key.to_owned()));
                Err(E::custom("duplicate key"))
            }
            remaining => {
                self.search.to_skip.set(remaining - 1);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_keys_are_reported_with_line_numbers() {
        let yaml = b"\na: 1\nspec:\n  foo: 1\n  l:\n  - {x: 1, x: 2}\n  foo: 2\na: {b: 1}\n";
        let expected = [
            "line 6: key \"x\" already set in map",
            "line 7: key \"foo\" already set in map",
            "line 8: key \"a\" already set in map",
        ];
        assert_eq!(duplicate_key_lines(yaml), expected);
        assert!(duplicate_key_lines(b"a: 1\nb: [1, {c: null}]\n").is_empty());
        let many: String = (0..30).map(|i| format!("k{i}: 1\nk{i}: 2\n")).collect();
        assert_eq!(
            duplicate_key_lines(many.as_bytes()).len(),
            MAX_REPORTED_KEYS
        );
    }

    #[test]
    fn long_document_gets_fewer_passes() {
        let yaml = format!(
            "{}# {}\n",
            "a: 1\n".repeat(30),
            "x".repeat(limits::MAX_BODY_BYTES / 2)
        );
        assert_eq!(
            duplicate_key_lines(yaml.as_bytes()),
            ["line 2: key \"a\" already set in map"]
        );
    }
}
