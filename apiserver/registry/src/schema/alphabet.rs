//! Shrinks regular expressions that repeat large Unicode classes.
//!
//! Go matches code points, so `\pL{63}` takes 63 instructions. The `regex` crate matches bytes, and
//! needs about 40 kB for each repetition. But a pattern distinguishes only a few groups of
//! characters. If each character of the text is replaced with a representative of its group, the
//! classes need to contain only the representatives.

use std::collections::{BTreeMap, BTreeSet};

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Repetition};

/// Maximum number of distinct classes with non-ASCII characters. Each takes one bit of a `u128`.
const MAX_CLASSES: usize = 128;
const MAX_GROUPS: usize = 256;
/// The first characters with two, three and four bytes in UTF-8.
const UTF8_LENGTH_STARTS: [char; 3] = ['\u{80}', '\u{800}', '\u{10000}'];

/// Maps each character to its representative. That has the same length in UTF-8, so the offsets of
/// a match are valid in the original text. ASCII characters represent themselves.
#[derive(Debug)]
pub(super) struct Alphabet {
    /// The first character of each range, in order, and the representative of that range.
    ranges: Vec<(char, char)>,
}

impl Alphabet {
    /// Returns the alphabet of a pattern and the pattern for that alphabet, or `None` if the
    /// pattern is invalid or distinguishes too many groups.
    pub(super) fn reduce(pattern: &str) -> Option<(Self, String)> {
        let mut parser = regex_syntax::ParserBuilder::new().octal(true).build();
        let hir = parser.parse(pattern).ok()?;
        let mut classes = Vec::new();
        collect_classes(&hir, &mut classes)?;
        let mut starts = BTreeSet::from(UTF8_LENGTH_STARTS);
        for range in classes.iter().flat_map(ClassUnicode::ranges) {
            starts.insert(range.start());
            starts.extend((range.end()..=char::MAX).nth(1));
        }
        let mut groups = BTreeMap::new();
        let mut ranges = Vec::new();
        for start in starts {
            let membership = classes.iter().fold(0_u128, |bits, class| {
                bits << 1 | u128::from(contains(class, start))
            });
            ranges.push((
                start,
                *groups
                    .entry((start.len_utf8(), membership))
                    .or_insert(start),
            ));
            if groups.len() > MAX_GROUPS {
                return None;
            }
        }
        let mut representatives =
            ClassUnicode::new(groups.values().map(|c| ClassUnicodeRange::new(*c, *c)));
        representatives.union(&ascii());
        Some((
            Self { ranges },
            restrict(&hir, &representatives).to_string(),
        ))
    }

    pub(super) fn translate(&self, text: &str) -> String {
        let representative = |c: char| {
            let end = self.ranges.partition_point(|(start, _)| *start <= c);
            self.ranges[..end].last().map_or(c, |range| range.1)
        };
        text.chars().map(representative).collect()
    }
}

fn ascii() -> ClassUnicode {
    ClassUnicode::new([ClassUnicodeRange::new('\0', '\x7f')])
}

fn contains(class: &ClassUnicode, c: char) -> bool {
    let index = class.ranges().partition_point(|range| range.end() < c);
    class
        .ranges()
        .get(index)
        .is_some_and(|range| range.start() <= c)
}

/// Collects the distinct non-ASCII parts of the classes. Each literal character counts as a class.
fn collect_classes(hir: &Hir, classes: &mut Vec<ClassUnicode>) -> Option<()> {
    let mut add = |mut class: ClassUnicode| {
        class.difference(&ascii());
        if !classes.contains(&class) {
            classes.push(class);
        }
        (classes.len() <= MAX_CLASSES).then_some(())
    };
    match hir.kind() {
        HirKind::Class(Class::Unicode(class)) => add(class.clone()),
        HirKind::Literal(literal) => std::str::from_utf8(&literal.0)
            .ok()?
            .chars()
            .filter(|c| !c.is_ascii())
            .try_for_each(|c| add(ClassUnicode::new([ClassUnicodeRange::new(c, c)]))),
        other => other
            .subs()
            .iter()
            .try_for_each(|sub| collect_classes(sub, classes)),
    }
}

/// Returns the expression with only the `allowed` characters in its classes.
fn restrict(hir: &Hir, allowed: &ClassUnicode) -> Hir {
    let restrict_all = |subs: &[Hir]| subs.iter().map(|sub| restrict(sub, allowed)).collect();
    match hir.kind() {
        HirKind::Class(Class::Unicode(class)) => {
            let mut class = class.clone();
            class.intersect(allowed);
            Hir::class(Class::Unicode(class))
        }
        HirKind::Repetition(repetition) => {
            let mut sub = restrict(&repetition.sub, allowed);
            // Without a group, `(?:a+)?` would be printed as the lazy repetition `a+?`.
            if matches!(sub.kind(), HirKind::Repetition(_)) {
                sub = Hir::capture(regex_syntax::hir::Capture {
                    index: 1,
                    name: None,
                    sub: Box::new(sub),
                });
            }
            Hir::repetition(Repetition {
                sub: Box::new(sub),
                ..*repetition
            })
        }
        HirKind::Capture(capture) => restrict(&capture.sub, allowed),
        HirKind::Concat(subs) => Hir::concat(restrict_all(subs)),
        HirKind::Alternation(subs) => Hir::alternation(restrict_all(subs)),
        _ => hir.clone(),
    }
}
