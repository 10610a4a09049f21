//! HPACK header compression (RFC 7541): a decoder, and the encoding of string literals.
//!
//! The decoder's input is untrusted: invalid input yields `None`, never a panic.

use std::collections::VecDeque;

use bytes::Bytes;
use httlib_huffman::{DecoderSpeed, decode as huffman};

/// Maximum size of the dynamic table. This is the protocol's default, which this server does not
/// change.
pub const MAX_TABLE_BYTES: usize = 4_096;

/// The size that an entry counts for in addition to its name and value.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// Maximum total size of the decoded fields of one block.
const MAX_HEADER_LIST_BYTES: usize = 1 << 20;

/// A header name and value.
pub type Field = (Bytes, Bytes);

/// The static table from RFC 7541, appendix A.
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// The HPACK decoding state of one connection.
pub struct Decoder {
    /// The dynamic table, newest entry first.
    entries: VecDeque<Field>,
    bytes: usize,
    max_bytes: usize,
    /// Incremented on every change of the dynamic table.
    version: u64,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Decoder {
    /// Returns a decoder with an empty dynamic table.
    pub const fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            max_bytes: MAX_TABLE_BYTES,
            version: 0,
        }
    }

    /// Returns the version of the dynamic table. While it is unchanged, identical blocks decode to
    /// identical fields.
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Decodes a header block. Returns `None` if it is invalid.
    pub fn decode(&mut self, block: &[u8]) -> Option<Vec<Field>> {
        let mut input = Input(block);
        let mut fields: Vec<Field> = Vec::new();
        let mut bytes = 0;
        while let Some(first) = input.0.first().copied() {
            let field = if first & 0x80 != 0 {
                self.entry(input.read_integer(7)?)?
            } else if first & 0x40 != 0 {
                let field = self.decode_literal(&mut input, 6)?;
                self.insert(field.clone());
                field
            } else if first & 0x20 != 0 {
                self.resize(input.read_integer(5)?)?;
                continue;
            } else {
                self.decode_literal(&mut input, 4)?
            };
            bytes += field.0.len() + field.1.len() + ENTRY_OVERHEAD_BYTES;
            if bytes > MAX_HEADER_LIST_BYTES {
                return None;
            }
            fields.push(field);
        }
        Some(fields)
    }

    fn decode_literal(&self, input: &mut Input<'_>, prefix_bits: u32) -> Option<Field> {
        let name = match input.read_integer(prefix_bits)? {
            0 => input.read_string()?,
            index => self.entry(index)?.0,
        };
        Some((name, input.read_string()?))
    }

    fn entry(&self, index: usize) -> Option<Field> {
        let index = index.checked_sub(1)?;
        match STATIC_TABLE.get(index) {
            Some((name, value)) => Some((
                Bytes::from_static(name.as_bytes()),
                Bytes::from_static(value.as_bytes()),
            )),
            None => self.entries.get(index - STATIC_TABLE.len()).cloned(),
        }
    }

    fn insert(&mut self, field: Field) {
        self.version += 1;
        self.bytes += entry_size(&field);
        self.entries.push_front(field);
        self.evict();
    }

    fn resize(&mut self, max_bytes: usize) -> Option<()> {
        if max_bytes > MAX_TABLE_BYTES {
            return None;
        }
        self.version += 1;
        self.max_bytes = max_bytes;
        self.evict();
        Some(())
    }

    fn evict(&mut self) {
        while self.bytes > self.max_bytes {
            let Some(oldest) = self.entries.pop_back() else {
                return;
            };
            self.bytes -= entry_size(&oldest);
        }
    }
}

fn entry_size(field: &Field) -> usize {
    field.0.len() + field.1.len() + ENTRY_OVERHEAD_BYTES
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn read_byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// Reads an integer that starts in the low `prefix_bits` bits of the next byte.
    fn read_integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let mask = (1_usize << prefix_bits) - 1;
        let mut value = usize::from(self.read_byte()?) & mask;
        if value < mask {
            return Some(value);
        }
        // Five bytes in total are enough for any legitimate value.
        for shift in [0, 7, 14, 21] {
            let byte = self.read_byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn read_string(&mut self) -> Option<Bytes> {
        let is_huffman = self.0.first()? & 0x80 != 0;
        let length = self.read_integer(7)?;
        if length > self.0.len() {
            return None;
        }
        let (text, rest) = self.0.split_at(length);
        self.0 = rest;
        if !is_huffman {
            return Some(Bytes::copy_from_slice(text));
        }
        let mut decoded = Vec::new();
        huffman(text, &mut decoded, DecoderSpeed::FourBits).ok()?;
        Some(decoded.into())
    }
}

/// Appends an HPACK string literal without Huffman coding.
pub fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    const MAX_PREFIX_VALUE: usize = 0x7f;
    if text.len() < MAX_PREFIX_VALUE {
        out.push(u8::try_from(text.len()).unwrap_or(0));
    } else {
        out.push(0x7f);
        let mut remaining = text.len() - MAX_PREFIX_VALUE;
        while remaining >= 0x80 {
            out.push(u8::try_from(remaining & 0x7f).unwrap_or(0) | 0x80);
            remaining >>= 7;
        }
        out.push(u8::try_from(remaining).unwrap_or(0));
    }
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn to_strings(fields: Option<Vec<Field>>) -> Vec<(String, String)> {
        let to_string = |bytes: Bytes| String::from_utf8(bytes.into()).unwrap();
        fields
            .unwrap()
            .into_iter()
            .map(|(name, value)| (to_string(name), to_string(value)))
            .collect()
    }

    /// The examples of RFC 7541, appendix C.4: three Huffman-coded requests on one connection.
    #[test]
    fn decoder_matches_rfc_7541_examples() {
        let mut decoder = Decoder::new();
        let base = [
            (":method", "GET"),
            (":scheme", "http"),
            (":path", "/"),
            (":authority", "www.example.com"),
        ];
        let to_owned = |list: &[(&str, &str)]| {
            list.iter()
                .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
                .collect::<Vec<_>>()
        };
        let first = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(to_strings(decoder.decode(first)), to_owned(&base));
        let second = b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf";
        assert_eq!(
            to_strings(decoder.decode(second)),
            to_owned(&[&base[..], &[("cache-control", "no-cache")]].concat())
        );
        let third = b"\x82\x87\x85\xbf\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\
            \x89\x25\xa8\x49\xe9\x5b\xb8\xe8\xb4\xbf";
        let expected = [
            (":method", "GET"),
            (":scheme", "https"),
            (":path", "/index.html"),
            (":authority", "www.example.com"),
            ("custom-key", "custom-value"),
        ];
        assert_eq!(to_strings(decoder.decode(third)), to_owned(&expected));
        assert_eq!(decoder.bytes, 164, "the table size given in the RFC");
    }

    #[test]
    fn dynamic_table_evicts_oldest_entry() {
        let mut decoder = Decoder::new();
        decoder.insert((vec![b'a'; 10].into(), Bytes::new()));
        decoder.insert((vec![b'b'; 10].into(), Bytes::new()));
        assert_eq!(decoder.resize(50), Some(()));
        assert_eq!(decoder.entry(62).unwrap().0[0], b'b');
        assert_eq!(decoder.entry(63), None);
        assert_eq!(decoder.resize(MAX_TABLE_BYTES + 1), None);
        assert_eq!(decoder.entry(0), None);
    }

    proptest! {
        #[test]
        fn decoder_never_panics_or_exceeds_table_size(
            blocks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..60), 1..6)
        ) {
            let mut decoder = Decoder::new();
            for block in blocks {
                decoder.decode(&block);
                prop_assert!(decoder.bytes <= MAX_TABLE_BYTES);
            }
        }
    }
}
