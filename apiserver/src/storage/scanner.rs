//! [`Scanner`]: finds the members of a stored object without parsing their values.

use kontiki_registry::json::after_string;

/// A position in JSON text. It checks only as much as it needs to find the end of a value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scanner<'a> {
    total_len: usize,
    rest: &'a [u8],
}

impl<'a> Scanner<'a> {
    /// Starts before the first member. `None` if `json` is not an object.
    pub(crate) fn of_object(json: &'a [u8]) -> Option<Self> {
        let mut scanner = Self {
            total_len: json.len(),
            rest: json,
        };
        scanner.enter().map(|()| scanner)
    }

    pub(crate) const fn offset(&self) -> usize {
        self.total_len - self.rest.len()
    }

    /// Moves into the value at this position. `None` if it is not an object.
    pub(crate) fn enter(&mut self) -> Option<()> {
        self.skip_token(b'{')
    }

    /// Moves out of an object whose members have all been read. `None` if it does not end here.
    pub(crate) fn leave(&mut self) -> Option<()> {
        self.skip_token(b'}')
    }

    fn skip_token(&mut self, token: u8) -> Option<()> {
        self.rest = self.rest.trim_ascii_start().strip_prefix(&[token])?;
        Some(())
    }

    /// Moves to the value of the next member, and returns its name with any escapes.
    pub(crate) fn next_name(&mut self) -> Option<&'a [u8]> {
        // The first member has no comma.
        _ = self.skip_token(b',');
        self.skip_token(b'"')?;
        let name = self.rest;
        self.rest = after_string(name);
        let name = name.get(..(name.len() - self.rest.len()).checked_sub(1)?)?;
        self.skip_token(b':').map(|()| name)
    }

    /// Returns the position of the value of a member that is still ahead.
    pub(crate) fn find(mut self, name: &str) -> Option<Self> {
        while self.next_name()? != name.as_bytes() {
            self.take_value()?;
        }
        Some(self)
    }

    /// Moves past the value of a member, and returns its text.
    pub(crate) fn take_value(&mut self) -> Option<&'a [u8]> {
        let value = self.rest.trim_ascii_start();
        let mut rest = value;
        let mut depth = 0_usize;
        loop {
            let (byte, next) = rest.split_first()?;
            rest = match byte {
                b'"' => after_string(next),
                b',' | b'}' | b']' if depth == 0 => break,
                _ => next,
            };
            match byte {
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                _ => {}
            }
        }
        self.rest = rest;
        value.get(..value.len() - rest.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &[u8] = br#" {"a": ["}", {"b": 1}], "\"b": "\\", "b" : {"c":null}}"#;

    fn value_of<'a>(json: &'a [u8], name: &str) -> Option<&'a [u8]> {
        Scanner::of_object(json)?.find(name)?.take_value()
    }

    #[test]
    fn nested_names_and_brackets_in_strings_are_skipped() {
        assert_eq!(value_of(JSON, "a").unwrap(), br#"["}", {"b": 1}]"#);
        assert_eq!(value_of(JSON, "b").unwrap(), br#"{"c":null}"#);
        assert_eq!(value_of(JSON, "c"), None);
    }

    #[test]
    fn truncated_text_has_no_last_member() {
        for length in 0..JSON.len() {
            assert_eq!(value_of(&JSON[..length], "b"), None, "{length}");
        }
    }
}
