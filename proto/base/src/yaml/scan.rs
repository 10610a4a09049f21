//! Checks the nesting depth and token count of a YAML stream in one pass, without building any
//! values.
//!
//! Whether a bracket opens a collection depends on where scalars and comments end, which depends on
//! indentation. This scanner therefore finds the same token boundaries as libyaml's. It does not
//! report syntax errors: the parser stops at the first one, so it does not matter how the scanner
//! interprets the rest.
//!
//! A strict YAML 1.2 parser, such as `granit-parser`, can replace neither this scanner nor libyaml.
//! It rejects `[cat, -]` and `"x"#comment`, and misreads text with U+2028 as Go writes it.

use std::ops::Range;

use crate::limits;

/// An implicit key must be followed by its colon within this many bytes.
const MAX_IMPLICIT_KEY_BYTES: usize = 1_024;

/// The reason why a YAML stream is rejected before parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// Collections nest too deeply.
    #[error("exceeded max depth of {}", limits::MAX_BODY_DEPTH)]
    TooDeep,
    /// The parser would hold too many events in memory.
    #[error("document contains more than {} tokens", limits::MAX_BODY_VALUES)]
    TooManyTokens,
    /// The parser copies the prefix of a `%TAG` directive into every tag that uses it.
    #[error("%TAG directives are not supported")]
    TagDirective,
}

/// The results of a scan that determine the decoding budget.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    pub tokens: usize,
    /// The number of nodes that refer to an anchor.
    pub aliases: u32,
    /// Whether the merge key `<<` occurs.
    pub has_merge_keys: bool,
    /// Length of the longest scalar that may be read as a number.
    pub longest_number: usize,
}

#[derive(Clone, Copy, Default)]
struct Mark {
    offset: usize,
    line: usize,
    /// In characters.
    column: usize,
}

#[derive(Default)]
struct Scanner<'a> {
    text: &'a [u8],
    position: Mark,
    flow_depth: usize,
    /// Columns of the open block collections, innermost last.
    indents: Vec<usize>,
    /// Whether an implicit key may start at the next token.
    key_allowed: bool,
    /// Start of the node that becomes a key of a block mapping if a colon follows.
    key: Option<Mark>,
    /// Whether the next node has a tag, which can turn any scalar into a number.
    tagged: bool,
    /// The last token, if it is a plain scalar without a tag or white space.
    plain_word: Option<Range<usize>>,
    has_tag_directive: bool,
    summary: Summary,
}

/// Checks that the parser can read `text` in bounded time and memory.
///
/// # Errors
/// Fails if the stream exceeds a limit of request bodies.
pub fn scan(text: &[u8]) -> Result<Summary, ScanError> {
    let mut scanner = Scanner::new(text);
    for _ in 0..=limits::MAX_BODY_VALUES {
        if !scanner.next_token() {
            return Ok(scanner.summary);
        }
        scanner.summary.tokens += 1;
        if scanner.has_tag_directive {
            return Err(ScanError::TagDirective);
        }
        if scanner.flow_depth + scanner.indents.len() > limits::MAX_BODY_DEPTH {
            return Err(ScanError::TooDeep);
        }
    }
    Err(ScanError::TooManyTokens)
}

/// Returns the positions of the plain scalars that have no tag and no white space.
pub(super) fn plain_words(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut scanner = Scanner::new(text);
    std::iter::from_fn(move || scanner.next_token().then(|| scanner.plain_word.take())).flatten()
}

/// Returns the length of the line break that `text` starts with, or 0 if there is none.
fn line_break_len(text: &[u8]) -> usize {
    match text {
        [b'\r', b'\n', ..] | [0xc2, 0x85, ..] => 2,
        [b'\r' | b'\n', ..] => 1,
        [0xe2, 0x80, 0xa8 | 0xa9, ..] => 3,
        _ => 0,
    }
}

/// Whether `text` is empty or starts with white space.
fn is_separator(text: &[u8]) -> bool {
    matches!(text, [] | [b' ' | b'\t', ..]) || line_break_len(text) > 0
}

impl<'a> Scanner<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self {
            text,
            key_allowed: true,
            ..Self::default()
        }
    }

    /// Moves past the next token. Returns `false` at the end of the text.
    fn next_token(&mut self) -> bool {
        self.plain_word = None;
        self.skip_to_token();
        let has_token = !self.rest().is_empty();
        if has_token {
            self.scan_token();
        }
        has_token
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.position.offset..]
    }

    /// Moves past one character or line break, unless the text has ended.
    fn advance(&mut self) {
        let rest = self.rest();
        match line_break_len(rest) {
            0 if rest.is_empty() => {}
            0 => {
                self.position.offset += 1 + rest[1..]
                    .iter()
                    .take_while(|byte| **byte & 0xc0 == 0x80)
                    .count();
                self.position.column += 1;
            }
            length => {
                self.position = Mark {
                    offset: self.position.offset + length,
                    line: self.position.line + 1,
                    column: 0,
                }
            }
        }
    }

    fn advance_while(&mut self, predicate: impl Fn(&[u8]) -> bool) {
        while !self.rest().is_empty() && predicate(self.rest()) {
            self.advance();
        }
    }

    fn advance_to_line_end(&mut self) {
        self.advance_while(|rest| line_break_len(rest) == 0);
    }

    fn at_document_marker(&self) -> bool {
        let rest = self.rest();
        self.position.column == 0
            && (rest.starts_with(b"---") || rest.starts_with(b"..."))
            && is_separator(&rest[3..])
    }

    /// Returns the minimum indentation of a line that continues a scalar in the innermost block
    /// collection.
    fn content_indent(&self) -> usize {
        self.indents.last().map_or(0, |indent| indent + 1)
    }

    fn skip_to_token(&mut self) {
        loop {
            if self.position.column == 0 && self.rest().starts_with("\u{feff}".as_bytes()) {
                self.advance();
            }
            self.advance_while(|rest| matches!(rest[0], b' ' | b'\t'));
            if self.rest().starts_with(b"#") {
                self.advance_to_line_end();
            }
            if line_break_len(self.rest()) == 0 {
                return;
            }
            self.advance();
            self.key_allowed |= self.flow_depth == 0;
        }
    }

    /// Moves past one token, which is at least one byte long.
    fn scan_token(&mut self) {
        let rest = self.rest();
        let column = self.position.column;
        let in_flow = self.flow_depth > 0;
        let followed_by_separator = is_separator(&rest[1..]);
        let tagged = std::mem::take(&mut self.tagged);
        while !in_flow && self.indents.last().is_some_and(|indent| *indent > column) {
            self.indents.pop();
        }
        match rest[0] {
            b'%' if column == 0 => {
                self.has_tag_directive |= rest.starts_with(b"%TAG");
                self.advance_to_line_end();
            }
            _ if self.at_document_marker() => self.scan_document_marker(),
            b'[' | b'{' => {
                self.start_node();
                self.flow_depth += 1;
                self.advance();
            }
            b']' | b'}' => {
                self.scan_indicator(false);
                self.flow_depth = self.flow_depth.saturating_sub(1);
            }
            b',' => self.scan_indicator(true),
            b'-' if followed_by_separator => self.scan_entry(column, true),
            b'?' if followed_by_separator || in_flow => self.scan_entry(column, true),
            b':' if followed_by_separator || in_flow => self.scan_value_indicator(),
            b'*' | b'&' => {
                self.summary.aliases += u32::from(rest[0] == b'*');
                self.tagged = tagged;
                self.start_node();
                self.advance();
                self.advance_while(|rest| {
                    rest[0].is_ascii_alphanumeric() || matches!(rest[0], b'_' | b'-')
                });
            }
            b'!' => self.scan_tag(),
            _ => self.scan_scalar(tagged),
        }
    }

    /// Records the start of a node or of its properties.
    fn start_node(&mut self) {
        if self.key_allowed && self.flow_depth == 0 {
            self.key = Some(self.position);
        }
        self.key_allowed = false;
    }

    /// Moves past an indicator of one character.
    fn scan_indicator(&mut self, key_allowed: bool) {
        if self.flow_depth == 0 {
            self.key = None;
        }
        self.key_allowed = key_allowed;
        self.advance();
    }

    /// Moves past the indicator of an entry that starts at `column`, and opens a block collection
    /// if the entry is indented.
    fn scan_entry(&mut self, column: usize, key_allowed: bool) {
        if self.flow_depth == 0 && column >= self.content_indent() {
            self.indents.push(column);
        }
        self.scan_indicator(key_allowed);
    }

    fn scan_value_indicator(&mut self) {
        match self.key.filter(|key| {
            key.line == self.position.line
                && key.offset + MAX_IMPLICIT_KEY_BYTES >= self.position.offset
        }) {
            Some(key) => self.scan_entry(key.column, false),
            None => self.scan_entry(self.position.column, true),
        }
    }

    fn scan_document_marker(&mut self) {
        if self.flow_depth == 0 {
            self.indents.clear();
        }
        (0..3).for_each(|_| self.scan_indicator(false));
    }

    fn scan_tag(&mut self) {
        self.start_node();
        self.tagged = true;
        if self.rest().starts_with(b"!<") {
            self.advance_while(|rest| !is_separator(rest) && rest[0] != b'>');
        }
        self.advance_while(|rest| !is_separator(rest) && rest[0] != b',');
    }

    fn scan_scalar(&mut self, tagged: bool) {
        let start = self.position.offset;
        let first = self.text[start];
        match first {
            b'|' | b'>' if self.flow_depth == 0 => self.scan_block_scalar(),
            b'\'' | b'"' => self.scan_quoted_scalar(first),
            _ => {
                let word = start..self.scan_plain_scalar();
                let text = &self.text[word.clone()];
                self.summary.has_merge_keys |= text == b"<<";
                if !tagged && !text.iter().any(u8::is_ascii_whitespace) {
                    self.plain_word = Some(word);
                }
            }
        }
        if tagged || first.is_ascii_digit() || matches!(first, b'+' | b'-' | b'.') {
            self.summary.longest_number = self
                .summary
                .longest_number
                .max(self.position.offset - start);
        }
    }

    fn scan_quoted_scalar(&mut self, quote: u8) {
        self.start_node();
        self.advance();
        loop {
            match (quote, self.rest()) {
                (_, []) => return,
                (b'"', [b'\\', ..]) | (b'\'', [b'\'', b'\'', ..]) => self.advance(),
                (_, [next, ..]) if *next == quote => return self.advance(),
                _ => {}
            }
            self.advance();
        }
    }

    /// Moves past a plain scalar and the white space after it. Returns where the scalar ends.
    fn scan_plain_scalar(&mut self) -> usize {
        self.start_node();
        let in_flow = self.flow_depth > 0;
        let ends_scalar = |rest: &[u8]| match rest {
            [] => true,
            [b':', after @ ..] => is_separator(after),
            [next, ..] => in_flow && matches!(next, b',' | b'[' | b']' | b'{' | b'}'),
        };
        loop {
            self.advance();
            self.advance_while(|rest| !is_separator(rest) && !ends_scalar(rest));
            let end = self.position;
            self.advance_while(is_separator);
            let dedented = !in_flow && self.position.column < self.content_indent();
            if dedented
                || ends_scalar(self.rest())
                || self.rest().starts_with(b"#")
                || self.at_document_marker()
            {
                self.key_allowed = self.position.line > end.line;
                return end.offset;
            }
        }
    }

    fn scan_block_scalar(&mut self) {
        self.scan_indicator(true);
        let explicit = match self.rest() {
            [digit @ b'1'..=b'9', ..] | [b'+' | b'-', digit @ b'1'..=b'9', ..] => {
                Some(usize::from(digit - b'0'))
            }
            _ => None,
        };
        let explicit =
            explicit.map(|increment| self.indents.last().copied().unwrap_or(0) + increment);
        self.advance_to_line_end();
        self.advance();
        let deepest = self.skip_indentation(explicit.unwrap_or(usize::MAX));
        let indent = explicit.unwrap_or(deepest.max(self.content_indent()).max(1));
        while self.position.column == indent && !self.rest().is_empty() {
            self.advance_to_line_end();
            self.advance();
            self.skip_indentation(indent);
        }
    }

    /// Moves past empty lines and at most `indent` spaces of the next line. Returns the deepest
    /// column that it reached.
    fn skip_indentation(&mut self, indent: usize) -> usize {
        let mut deepest = 0;
        loop {
            while self.position.column < indent && self.rest().starts_with(b" ") {
                self.advance();
            }
            deepest = deepest.max(self.position.column);
            if line_break_len(self.rest()) == 0 {
                return deepest;
            }
            self.advance();
        }
    }
}
