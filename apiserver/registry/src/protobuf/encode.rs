//! Encodes JSON as protobuf bytes, as Go does: fields in the order of their numbers, non-pointer
//! fields always, pointer fields only when set, and maps sorted by key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::object::Gvk;
use kontiki_machinery::duration;
use serde_json::{Map, Value};

use super::table::{Cardinality, Field, FieldKind, JsonShape, Message, MessageId, MessageTable};
use super::{EncodeError, MAGIC, MAX_DEPTH};
use crate::time;

type Result<T> = std::result::Result<T, EncodeError>;

pub(super) fn encode_envelope(gvk: &Gvk, message: &[u8]) -> Vec<u8> {
    let (head, tail) = envelope_around(gvk, message.len());
    [&head, message, &tail].concat()
}

/// Returns the envelope bytes that go before and after a message of this length.
pub fn envelope_around(gvk: &Gvk, length: usize) -> (Vec<u8>, Vec<u8>) {
    let mut meta = Vec::new();
    put_bytes(&mut meta, 1, gvk.api_version().as_bytes());
    put_bytes(&mut meta, 2, gvk.kind.as_bytes());
    let mut head = MAGIC.to_vec();
    let mut tail = Vec::new();
    put_bytes(&mut head, 1, &meta);
    put_length(&mut head, 2, length);
    put_bytes(&mut tail, 3, b"");
    put_bytes(&mut tail, 4, b"");
    (head, tail)
}

/// Encodes a value as the message `id`.
pub fn encode_message(id: MessageId, value: &Value) -> Result<Vec<u8>> {
    Encoder {
        table: MessageTable::get(),
    }
    .message(id, value, 0)
    .map_err(|mut e| {
        if let EncodeError::WrongType { path, .. } = &mut e {
            *path = path.trim_start_matches('.').to_owned();
        }
        e
    })
}

fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

pub(crate) fn put_int(out: &mut Vec<u8>, number: u32, n: i64) {
    put_varint(out, u64::from(number) << 3);
    put_varint(out, n as u64);
}

fn put_length(out: &mut Vec<u8>, number: u32, length: usize) {
    put_varint(out, u64::from(number) << 3 | 2);
    put_varint(out, length as u64);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    put_length(out, number, bytes.len());
    out.extend_from_slice(bytes);
}

fn type_error(expected: &'static str) -> EncodeError {
    EncodeError::WrongType {
        path: String::new(),
        expected,
    }
}

/// Returns a function that prepends a field name to the path of a type error.
fn prefix_path(field: &'static str) -> impl Fn(EncodeError) -> EncodeError {
    move |e| match e {
        EncodeError::WrongType { path, expected } => EncodeError::WrongType {
            path: format!(".{field}{path}"),
            expected,
        },
        other => other,
    }
}

struct Encoder {
    table: &'static MessageTable,
}

impl Encoder {
    fn message(&self, id: MessageId, value: &Value, depth: u32) -> Result<Vec<u8>> {
        if depth > MAX_DEPTH {
            return Err(EncodeError::TooDeep);
        }
        let message = self.table.message(id);
        let mut out = Vec::new();
        match message.shape {
            JsonShape::Object => {
                let object = match value {
                    Value::Object(object) => object,
                    Value::Null => &Map::new(),
                    _ => return Err(type_error("an object")),
                };
                self.fields(message, object, depth, &mut out)?;
            }
            JsonShape::RawJson => {
                if !value.is_null() {
                    put_bytes(&mut out, 1, value.to_string().as_bytes());
                }
            }
            JsonShape::List => {
                for item in value.as_array().ok_or_else(|| type_error("a list"))? {
                    put_bytes(
                        &mut out,
                        1,
                        item.as_str()
                            .ok_or_else(|| type_error("a string"))?
                            .as_bytes(),
                    );
                }
            }
            JsonShape::SchemaOrBool | JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings => {
                self.schema_union(message, value, depth, &mut out)?
            }
            shape => encode_well_known_type(shape, value, &mut out)?,
        }
        Ok(out)
    }

    fn fields(
        &self,
        message: &'static Message,
        object: &Map<String, Value>,
        depth: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        for field in &message.fields {
            if let (true, FieldKind::Msg(id)) = (field.is_inline, field.kind) {
                if depth >= MAX_DEPTH {
                    return Err(EncodeError::TooDeep);
                }
                let mut inner = Vec::new();
                self.fields(self.table.message(id), object, depth + 1, &mut inner)?;
                put_bytes(out, field.number, &inner);
                continue;
            }
            let value = object.get(field.json_name).filter(|v| !v.is_null());
            self.field(field, value, depth, out)
                .map_err(prefix_path(field.json_name))?;
        }
        Ok(())
    }

    fn field(
        &self,
        field: &'static Field,
        value: Option<&Value>,
        depth: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        match (field.cardinality, value) {
            (Cardinality::Singular, None) if field.is_pointer => Ok(()),
            (Cardinality::Singular, None) => self.unset_field(field, depth, out),
            (Cardinality::Singular, Some(value)) => self.field_value(field, value, depth, out),
            (_, None) => Ok(()),
            (Cardinality::Repeated, Some(value)) => value
                .as_array()
                .ok_or_else(|| type_error("a list"))?
                .iter()
                .try_for_each(|item| self.field_value(field, item, depth, out)),
            (Cardinality::Map, Some(value)) => {
                let map = value.as_object().ok_or_else(|| type_error("an object"))?;
                let mut sorted: Vec<_> = map.iter().collect();
                sorted.sort_by_key(|(key, _)| key.as_str());
                for (key, value) in sorted {
                    let mut entry = Vec::new();
                    put_bytes(&mut entry, 1, key.as_bytes());
                    self.scalar_or_message(field.kind, 2, value, depth, &mut entry)?;
                    put_bytes(out, field.number, &entry);
                }
                Ok(())
            }
        }
    }

    /// Writes the zero value of an unset non-pointer field, as Go does. Empty byte slices and empty
    /// raw JSON have no content to write.
    fn unset_field(&self, field: &Field, depth: u32, out: &mut Vec<u8>) -> Result<()> {
        match field.kind {
            FieldKind::Str => put_bytes(out, field.number, b""),
            FieldKind::Bool | FieldKind::I32 | FieldKind::I64 => put_int(out, field.number, 0),
            FieldKind::F64 => put_double(out, field.number, 0.0),
            FieldKind::Bytes => {}
            FieldKind::Msg(id) => {
                let empty = match self.table.message(id).shape {
                    JsonShape::Object if depth < MAX_DEPTH => {
                        self.message(id, &Value::Null, depth + 1)?
                    }
                    JsonShape::IntOrString => self.message(id, &Value::from(0), depth + 1)?,
                    JsonShape::Duration => self.message(id, &Value::from("0s"), depth + 1)?,
                    JsonShape::Quantity => self.message(id, &Value::from("0"), depth + 1)?,
                    _ => Vec::new(),
                };
                put_bytes(out, field.number, &empty);
            }
        }
        Ok(())
    }

    fn field_value(
        &self,
        field: &Field,
        value: &Value,
        depth: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        self.scalar_or_message(field.kind, field.number, value, depth, out)
    }

    fn scalar_or_message(
        &self,
        kind: FieldKind,
        number: u32,
        value: &Value,
        depth: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        match kind {
            FieldKind::Str => put_bytes(
                out,
                number,
                value
                    .as_str()
                    .ok_or_else(|| type_error("a string"))?
                    .as_bytes(),
            ),
            FieldKind::Bool => put_int(
                out,
                number,
                i64::from(value.as_bool().ok_or_else(|| type_error("a boolean"))?),
            ),
            FieldKind::I32 => {
                let n = value
                    .as_i64()
                    .filter(|n| i32::try_from(*n).is_ok())
                    .ok_or_else(|| type_error("a 32-bit integer"))?;
                put_int(out, number, n);
            }
            FieldKind::I64 => put_int(
                out,
                number,
                value
                    .as_i64()
                    .ok_or_else(|| type_error("a 64-bit integer"))?,
            ),
            FieldKind::F64 => put_double(
                out,
                number,
                value.as_f64().ok_or_else(|| type_error("a number"))?,
            ),
            FieldKind::Bytes => {
                let text = value.as_str().ok_or_else(|| type_error("base64 text"))?;
                put_bytes(
                    out,
                    number,
                    &STANDARD
                        .decode(text)
                        .map_err(|_| type_error("base64 text"))?,
                );
            }
            FieldKind::Msg(id) => put_bytes(out, number, &self.message(id, value, depth + 1)?),
        }
        Ok(())
    }

    fn schema_union(
        &self,
        message: &'static Message,
        value: &Value,
        depth: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let [first, second] = message.fields.as_slice() else {
            return Err(type_error("a union"));
        };
        match (message.shape, value) {
            (JsonShape::SchemaOrBool, Value::Bool(allows)) => {
                put_int(out, first.number, i64::from(*allows))
            }
            (JsonShape::SchemaOrBool, Value::Object(_)) => {
                put_int(out, first.number, 1);
                self.field_value(second, value, depth, out)?;
            }
            (JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings, Value::Object(_)) => {
                self.field_value(first, value, depth, out)?
            }
            (JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings, Value::Array(items)) => {
                for item in items {
                    self.field_value(second, item, depth, out)?;
                }
            }
            (JsonShape::SchemaOrBool, _) => return Err(type_error("a schema or a boolean")),
            _ => return Err(type_error("a schema or a list")),
        }
        Ok(())
    }
}

fn put_double(out: &mut Vec<u8>, number: u32, value: f64) {
    put_varint(out, u64::from(number) << 3 | 1);
    out.extend_from_slice(&value.to_le_bytes());
}

/// Encodes a message whose JSON form is a single scalar.
fn encode_well_known_type(shape: JsonShape, value: &Value, out: &mut Vec<u8>) -> Result<()> {
    match (shape, value) {
        (JsonShape::IntOrString, Value::Number(n)) => {
            let n = n
                .as_i64()
                .filter(|n| i32::try_from(*n).is_ok())
                .ok_or_else(|| type_error("a 32-bit integer or a string"))?;
            put_int(out, 1, 0);
            put_int(out, 2, n);
            put_bytes(out, 3, b"");
        }
        (JsonShape::IntOrString, Value::String(text)) => {
            put_int(out, 1, 1);
            put_int(out, 2, 0);
            put_bytes(out, 3, text.as_bytes());
        }
        // A manifest may give a quantity as a bare number.
        (JsonShape::Quantity, Value::Number(n)) => put_bytes(out, 1, n.to_string().as_bytes()),
        (JsonShape::Quantity, Value::String(text)) => put_bytes(out, 1, text.as_bytes()),
        (JsonShape::Duration, Value::String(text)) => {
            put_int(
                out,
                1,
                duration::parse(text).map_err(|_| type_error("a duration"))?,
            );
        }
        (JsonShape::Time | JsonShape::MicroTime, Value::String(text)) => {
            let (seconds, nanos) =
                time::parse_instant(text).ok_or_else(|| type_error("an RFC 3339 time"))?;
            put_int(out, 1, seconds);
            put_int(
                out,
                2,
                if shape == JsonShape::MicroTime {
                    i64::from(nanos / 1000 * 1000)
                } else {
                    0
                },
            );
        }
        (JsonShape::Time | JsonShape::MicroTime, Value::Null) => {}
        _ => return Err(type_error("another type of value")),
    }
    Ok(())
}
