//! Printing a [`Value`] as JSON, and serializing it with serde.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::{Map, ToValue as _, Value};

/// Converts any serializable type. This builds a temporary tree, so it is not for hot paths.
///
/// # Errors
/// Fails if the type's `Serialize` does, or if a map has keys that are not strings.
pub fn to_value(value: impl Serialize) -> serde_json::Result<Value> {
    Ok(serde_json::to_value(value)?.to_value())
}

/// Appends a JSON string.
pub fn write_string(text: &str, out: &mut Vec<u8>) {
    // Without an early exit, the compiler vectorizes the loop.
    let needs_escapes = text.bytes().fold(false, |found, byte| {
        found | (byte < b' ') | (byte == b'"') | (byte == b'\\')
    });
    if needs_escapes {
        return write_scalar(text, out);
    }
    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

fn write_scalar(scalar: impl Serialize, out: &mut Vec<u8>) {
    serde_json::to_writer(out, &scalar).expect("writing a scalar to memory cannot fail");
}

impl Value {
    /// Appends the value as compact JSON. Unlike serde, this does not parse unparsed maps.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.extend_from_slice(b"null"),
            Self::Bool(flag) => write_scalar(flag, out),
            Self::Number(number) => write_scalar(number, out),
            Self::String(text) => write_string(text, out),
            Self::Array(items) => {
                out.push(b'[');
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        out.push(b',');
                    }
                    item.write_json(out);
                }
                out.push(b']');
            }
            Self::Object(map) => map.write_json(out),
        }
    }

    /// Returns the value as compact JSON.
    pub fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        self.write_json(&mut out);
        out
    }
}

impl Map {
    /// Appends the map as compact JSON.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        if let Some(json) = self.as_unparsed() {
            return out.extend_from_slice(json.as_bytes());
        }
        out.push(b'{');
        for (index, (key, value)) in self.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            write_string(key, out);
            out.push(b':');
            value.write_json(out);
        }
        out.push(b'}');
    }
}

/// Prints compact JSON, or indented JSON with `{:#}`.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            return f.write_str(&serde_json::to_string_pretty(self).map_err(|_| fmt::Error)?);
        }
        f.write_str(str::from_utf8(&self.to_json()).map_err(|_| fmt::Error)?)
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Bool(flag) => serializer.serialize_bool(*flag),
            Self::Number(number) => number.serialize(serializer),
            Self::String(text) => serializer.serialize_str(text),
            Self::Array(items) => serializer.collect_seq(items),
            Self::Object(map) => map.serialize(serializer),
        }
    }
}

impl Serialize for Map {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}
