//! Replaces invalid Unicode in a request with U+FFFD, as Go's JSON encoder and decoder do.

use std::borrow::Cow;

const ESCAPE_BYTES: usize = br"\u0000".len();

/// Replaces each byte that is not valid UTF-8. The standard library would replace some sequences
/// of bytes with one character.
pub(crate) fn repair_text(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text.into()
}

/// Like [`repair_text`], and also replaces each escaped surrogate that is not part of a pair.
pub(super) fn repair_json(bytes: &[u8]) -> Cow<'_, str> {
    let mut json = repair_text(bytes);
    let mut at = 0;
    while let Some(found) = json.as_bytes().get(at..).and_then(next_backslash) {
        at += found;
        let unit = escaped_unit(&json, at);
        at += match (unit, escaped_unit(&json, at + ESCAPE_BYTES)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => 2 * ESCAPE_BYTES,
            (Some(0xd800..0xe000), _) => {
                json.to_mut()
                    .replace_range(at..at + ESCAPE_BYTES, r"\ufffd");
                ESCAPE_BYTES
            }
            _ => 2,
        };
    }
    json
}

fn next_backslash(bytes: &[u8]) -> Option<usize> {
    memchr::memchr(b'\\', bytes)
}

/// Returns the UTF-16 code unit of the `\u` escape that starts at `at`, if one does.
fn escaped_unit(json: &str, at: usize) -> Option<u16> {
    let digits = json.get(at..at + ESCAPE_BYTES)?.strip_prefix(r"\u")?;
    u16::from_str_radix(digits, 16).ok()
}
