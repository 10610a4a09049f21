//! Compiles regular expressions in Go (RE2) syntax, as used in schemas, with the `regex` crate.
//!
//! Patterns are translated because the syntaxes differ. In Go, `\d`, `\w`, `\s` and word boundaries
//! are ASCII-only, and `[`, `&&`, `--` and `~~` are literals inside a character class.

use std::borrow::Cow;
use std::ops::Range;

use kontiki_base::limits;
use regex::{Regex, RegexBuilder};

use super::alphabet::Alphabet;

/// A compiled regular expression.
#[derive(Debug)]
pub struct Pattern {
    regex: Regex,
    /// Set if `regex` expects text that was translated to a smaller alphabet.
    alphabet: Option<Alphabet>,
}

impl Pattern {
    pub fn is_match(&self, text: &str) -> bool {
        self.haystack(text).is_match()
    }

    pub(crate) fn haystack<'a>(&'a self, text: &'a str) -> Haystack<'a> {
        let text = match &self.alphabet {
            Some(alphabet) if !text.is_ascii() => alphabet.translate(text).into(),
            _ => text.into(),
        };
        Haystack {
            regex: &self.regex,
            text,
        }
    }
}

/// A text that is prepared for searches with one pattern.
pub(crate) struct Haystack<'a> {
    regex: &'a Regex,
    text: Cow<'a, str>,
}

impl Haystack<'_> {
    pub(crate) fn is_match(&self) -> bool {
        self.regex.is_match(&self.text)
    }

    /// Returns the byte ranges of the matches in the original text.
    pub(crate) fn matches(&self) -> impl Iterator<Item = Range<usize>> {
        self.regex.find_iter(&self.text).map(|found| found.range())
    }
}

/// Why a pattern does not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("{0}")]
    Syntax(String),
    #[error("it compiles to more than {} bytes", limits::MAX_PATTERN_BYTES)]
    TooLarge,
}

/// Compiles a pattern with Go's semantics. Matching runs in linear time. A pattern that compiles to
/// more than [`limits::MAX_PATTERN_BYTES`] is an error.
pub fn compile(go_pattern: &str) -> Result<Pattern, PatternError> {
    compile_within(go_pattern, limits::MAX_PATTERN_BYTES)?.ok_or(PatternError::TooLarge)
}

/// Like [`compile`], with a lower size limit. Returns `None` if the compiled pattern needs more
/// than `max_bytes`.
pub fn compile_within(go_pattern: &str, max_bytes: usize) -> Result<Option<Pattern>, PatternError> {
    let translated = translate(go_pattern);
    if let Some(regex) = build(&translated, max_bytes)? {
        return Ok(Some(Pattern {
            regex,
            alphabet: None,
        }));
    }
    // Reducing the alphabet is slow, so it is only for callers that pay for the largest size.
    if max_bytes >= limits::MAX_PATTERN_BYTES
        && let Some((alphabet, reduced)) = Alphabet::reduce(&translated)
    {
        let alphabet = Some(alphabet);
        return Ok(build(&reduced, max_bytes)?.map(|regex| Pattern { regex, alphabet }));
    }
    Ok(None)
}

fn build(translated: &str, max_bytes: usize) -> Result<Option<Regex>, PatternError> {
    match RegexBuilder::new(translated)
        .octal(true)
        .size_limit(max_bytes)
        .dfa_size_limit(limits::MAX_PATTERN_BYTES)
        .build()
    {
        Ok(regex) => Ok(Some(regex)),
        Err(regex::Error::CompiledTooBig(_)) => Ok(None),
        // The last line has the cause. The lines before it point into the translated pattern.
        Err(error) => Err(PatternError::Syntax(
            error
                .to_string()
                .lines()
                .last()
                .unwrap_or_default()
                .trim_start_matches("error: ")
                .to_owned(),
        )),
    }
}

/// Translates a Go pattern to the syntax of the `regex` crate.
fn translate(go_pattern: &str) -> String {
    let mut out = String::with_capacity(go_pattern.len() + 16);
    let mut rest = go_pattern;
    while let Some(c) = rest.chars().next() {
        let mut consumed = c.len_utf8();
        match c {
            '\\' => consumed += translate_escape(&rest[1..], false, &mut out),
            '[' => consumed += translate_class(&rest[1..], &mut out),
            '{' if !starts_with_repetition(rest) => out.push_str("\\{"),
            // Names are dropped, because Go allows duplicates and leading digits.
            '(' => {
                out.push('(');
                consumed = after_group_name(rest).map_or(1, |after| rest.len() - after.len());
            }
            other => out.push(other),
        }
        rest = &rest[consumed..];
    }
    out
}

/// Returns the text after a leading `(?P<name>` or `(?<name>`.
fn after_group_name(text: &str) -> Option<&str> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let name = text
        .strip_prefix("(?P<")
        .or_else(|| text.strip_prefix("(?<"))?;
    name.strip_prefix(is_word)?
        .trim_start_matches(is_word)
        .strip_prefix('>')
}

/// Translates the character class after a `[`, and returns the number of bytes consumed.
fn translate_class(text: &str, out: &mut String) -> usize {
    let items = text.strip_prefix('^').unwrap_or(text);
    out.push_str(if text.starts_with('^') { "[^" } else { "[" });
    let mut rest = items;
    while !rest.is_empty() {
        // A `]` directly after the opening bracket is a literal: `[]a]`, `[^]a]`.
        if rest.starts_with(']') && rest.len() < items.len() {
            out.push(']');
            return text.len() - rest.len() + 1;
        }
        if let Some(after) = after_named_class(rest) {
            out.push_str(&rest[..rest.len() - after.len()]);
            rest = after;
            continue;
        }
        let is_set = rest
            .strip_prefix('\\')
            .is_some_and(|escape| escape.starts_with(|c| "dDsSwWpP".contains(c)));
        rest = translate_class_item(rest, out);
        // A dash is a literal unless it is between two single characters.
        if !is_set && rest.starts_with('-') && !rest.starts_with("-]") {
            out.push('-');
            rest = translate_class_item(&rest[1..], out);
        }
    }
    text.len()
}

/// Returns the text after a leading class such as `[:alpha:]`.
fn after_named_class(text: &str) -> Option<&str> {
    let is_name = |c: char| c.is_ascii_lowercase() || c == '^';
    text.strip_prefix("[:")?
        .trim_start_matches(is_name)
        .strip_prefix(":]")
}

/// Translates one character or escape sequence in a class, and returns the text after it.
fn translate_class_item<'a>(text: &'a str, out: &mut String) -> &'a str {
    let mut chars = text.chars();
    match chars.next() {
        Some('\\') => return &text[1 + translate_escape(chars.as_str(), true, out)..],
        Some(c @ ('[' | ']' | '&' | '~' | '-')) => out.extend(['\\', c]),
        other => out.extend(other),
    }
    chars.as_str()
}

/// Returns whether the text starts with `{n}`, `{n,}` or `{n,m}`. In Go any other brace is a
/// literal.
fn starts_with_repetition(text: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let after_min = text[1..].trim_start_matches(is_digit);
    let after_max = after_min
        .strip_prefix(',')
        .map_or(after_min, |max| max.trim_start_matches(is_digit));
    let mut bounds = text[1..text.len() - after_max.len()].split(',');
    text[1..].starts_with(is_digit)
        && after_max.starts_with('}')
        && !bounds.any(|bound| bound.len() > 1 && bound.starts_with('0'))
}

/// Translates the escape sequence after a backslash, and returns the number of bytes consumed from
/// `rest`.
fn translate_escape(rest: &str, in_class: bool, out: &mut String) -> usize {
    let Some(c) = rest.chars().next() else {
        out.push('\\');
        return 0;
    };
    match c {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        's' => out.push_str("[\\t\\n\\x0c\\r ]"),
        'S' => out.push_str("[^\\t\\n\\x0c\\r ]"),
        'b' | 'B' if !in_class => out.push_str(if c == 'b' { "(?-u:\\b)" } else { "(?-u:\\B)" }),
        'Q' if !in_class => {
            let quoted = &rest[1..];
            let (text, end) = quoted.find("\\E").map_or((quoted, quoted.len()), |index| {
                (&quoted[..index], index + 2)
            });
            out.push_str(&regex::escape(text));
            return 1 + end;
        }
        'p' | 'P' | 'x' | '0'..='7' => {
            let length = long_escape_length(rest);
            match &rest[..length] {
                // UTF-8 has no surrogates, and the `regex` crate does not know their category.
                "p{Cs}" => out.push_str("\\P{Any}"),
                "P{Cs}" => out.push_str("\\p{Any}"),
                escape => out.extend(["\\", &escape.replace("p{^", "P{").replace("P{^", "p{")]),
            }
            return length;
        }
        c if c.is_ascii() && !c.is_ascii_alphanumeric() => {
            out.push_str(&format!("\\x{:02x}", c as u32))
        }
        c => out.extend(['\\', c]),
    }
    c.len_utf8()
}

/// Returns the length of the Unicode class, or the hexadecimal or octal code, after a backslash.
fn long_escape_length(text: &str) -> usize {
    match text.as_bytes() {
        [b'0'..=b'7', ..] => text
            .bytes()
            .take(3)
            .take_while(|b| matches!(b, b'0'..=b'7'))
            .count(),
        [_, b'{', ..] => text.find('}').map_or(text.len(), |end| end + 1),
        [b'x', ..] => text.floor_char_boundary(3),
        _ => text.floor_char_boundary(2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        let table = [
            (
                r"^(\d+|\*)(/\d+)?(\s+(\d+|\*)(/\d+)?){4}$",
                "* * * * */5",
                true,
            ),
            (r"^\d$", "٣", false),
            (r"^\w+$", "é", false),
            (r"^[^\d]$", "5", false),
            (r"^[\w.-]+$", "a.b-c", true),
            (r"^[a[b]+$", "a[b", true),
            (r"^[]a]+$", "]a", true),
            (r"^[^]a]$", "]", false),
            (r"^[a&&b]+$", "a&b", true),
            (r"^[!--]$", "+", true),
            (r"^[!--]$", ".", false),
            (r"^[[:alpha:]_]+$", "ab_", true),
            (r"^\Qa.b\E+$", "a.bb", true),
            (r"^\Qa.b\E$", "axb", false),
            (r"^\<a\>$", "<a>", true),
            (r"in-tree|out-of-tree", "an in-tree one", true),
            (r"^{.*}$", "{a}", true),
            (r"^{{.*}}$", "{{a}}", true),
            (r"^\${[A-Z_]+}$", "${A}", true),
            (r"^a{,2}b{1,}c{1,2}\x{41}$", "a{,2}bbccA", true),
            (r"^\p{Greek}$", "β", true),
            (r"^\/a\-b\_$", "/a-b_", true),
        ];
        for (pattern, text, expected) in table {
            let compiled = compile(pattern).unwrap_or_else(|e| panic!("{pattern}: {e}"));
            assert_eq!(compiled.is_match(text), expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn matches_in_a_reduced_alphabet_refer_to_the_original_text() {
        let pattern = compile(r"\pL{1,100}").unwrap();
        assert!(pattern.alphabet.is_some());
        let text = "😀größe€中国";
        let words = Vec::from_iter(pattern.haystack(text).matches().map(|range| &text[range]));
        assert_eq!(words, ["größe", "中国"]);
    }

    #[test]
    fn invalid_or_oversized_patterns_are_rejected() {
        for bad in ["(", "a**b(", "[a", "(?=a)", "\\", "((a{1000}){1000}){1000}"] {
            let error = compile(bad).unwrap_err().to_string();
            assert!(!error.is_empty() && !error.contains('\n'), "{bad}: {error}");
        }
    }
}
