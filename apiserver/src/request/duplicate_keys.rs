//! Finds duplicate keys in a YAML document, with their line numbers.
//!
//! The parser that decodes the document reports no positions, so a second one reads it again.

use std::borrow::Cow;
use std::collections::BTreeSet;

use granit_parser::{Event, Parser};

const MAX_REPORTED_KEYS: usize = 10;

/// A mapping or a sequence that has not ended yet.
struct Collection<'a> {
    /// `None` for a sequence.
    keys: Option<BTreeSet<Cow<'a, str>>>,
    /// In a mapping, keys and values alternate.
    nodes: usize,
}

/// Returns a message such as `line 9: key "foo" already set in map` for each of the first duplicate
/// keys. The search expands no alias, and ends at syntax that only YAML 1.1 allows.
pub(crate) fn duplicate_key_lines(yaml: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(yaml);
    let mut messages = Vec::new();
    let mut open: Vec<Collection<'_>> = Vec::new();
    for (event, span) in Parser::new_from_str(&text).map_while(Result::ok) {
        if let Some(parent) = open.last_mut().filter(|_| event.is_node()) {
            if let (Some(keys), Event::Scalar { value: key, .. }) = (&mut parent.keys, &event)
                && parent.nodes.is_multiple_of(2)
                && !keys.insert(key.clone())
                && messages.len() < MAX_REPORTED_KEYS
            {
                let line = span.start.line();
                messages.push(format!("line {line}: key {key:?} already set in map"));
            }
            parent.nodes += 1;
        }
        let empty = |keys| Collection { keys, nodes: 0 };
        match event {
            Event::MappingStart { .. } => open.push(empty(Some(BTreeSet::new()))),
            Event::SequenceStart { .. } => open.push(empty(None)),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => drop(open.pop()),
            _ => {}
        }
    }
    messages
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
        assert!(duplicate_key_lines(b"a: &a a\nb: [1, 1, 1, {a: *a, c: a}]\nc:\nd: a").is_empty());
        let many: String = (0..30).map(|i| format!("k{i}: 1\nk{i}: 2\n")).collect();
        assert_eq!(
            duplicate_key_lines(many.as_bytes()).len(),
            MAX_REPORTED_KEYS
        );
    }
}
