//! Writes the message of a custom resource from its JSON, in one pass.
//!
//! JSON can hold values that the message cannot, such as 2^32 in an `int32` field. Such a field is
//! left out and reported, so that one object cannot fail a list or a watch of all others.

use kontiki_registry::protobuf::{put_bytes, put_message};
use kontiki_tree::{Map, Value};
use prost::encoding as wire;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::schema::VALUE;

/// Protobuf's decoders accept 100 levels of messages. The response and the object take two.
const MAX_DEPTH: usize = 98;
/// An untyped number takes 11 bytes, and as few as 2 in JSON. Of the 4 MiB that gRPC clients accept by
/// default, this leaves 512 KiB for the metadata.
const MAX_BYTES: usize = 3584 << 10;

/// The field numbers of `google.protobuf.Value`.
const NULL_VALUE: u32 = 1;
const NUMBER_VALUE: u32 = 2;
const STRING_VALUE: u32 = 3;
const BOOL_VALUE: u32 = 4;
const STRUCT_VALUE: u32 = 5;
const LIST_VALUE: u32 = 6;
/// The only field of `Struct` and of `ListValue`.
const MEMBERS: u32 = 1;
/// The field numbers of a map entry.
const ENTRY_KEY: u32 = 1;
const ENTRY_VALUE: u32 = 2;

#[derive(Debug, thiserror::Error)]
enum Unrepresentable {
    #[error("does not fit its protobuf type")]
    Mismatch,
    #[error("is nested too deeply for protobuf")]
    TooDeep,
    #[error("is too large for a gRPC message")]
    TooLarge,
}

type Written = Result<(), Unrepresentable>;

/// Appends the fields of an object. Returns which field was left out first, and why.
pub(super) fn encode(
    message: &MessageDescriptor,
    object: &Map,
    out: &mut Vec<u8>,
) -> Option<String> {
    let mut encoder = Encoder::default();
    encoder.put_fields(message, object, out);
    encoder.omission
}

#[derive(Default)]
struct Encoder<'a> {
    /// The keys that lead to the current field.
    path: Vec<&'a str>,
    /// The number of messages around the current field, without the object's own.
    depth: usize,
    omission: Option<String>,
}

impl<'a> Encoder<'a> {
    fn put_fields(&mut self, message: &MessageDescriptor, object: &'a Map, out: &mut Vec<u8>) {
        for (key, value) in object {
            let Some(field) = message.get_field_by_json_name(key) else {
                continue;
            };
            let start = out.len();
            self.path.push(key);
            let written = match self.put_field(&field, value, out) {
                Ok(()) if out.len() > MAX_BYTES => Err(Unrepresentable::TooLarge),
                written => written,
            };
            if let Err(reason) = written {
                out.truncate(start);
                self.omission
                    .get_or_insert_with(|| format!("{} {reason}", self.path.join(".")));
            }
            self.path.pop();
        }
    }

    fn put_field(
        &mut self,
        field: &FieldDescriptor,
        value: &'a Value,
        out: &mut Vec<u8>,
    ) -> Written {
        let number = field.number();
        let is_collection = field.is_list() || field.is_map();
        match (field.kind(), value) {
            (Kind::Message(entry), Value::Object(map)) if field.is_map() => {
                let kind = entry.map_entry_value_field().kind();
                self.put_entries(number, map, out, |this, value, out| {
                    this.put_single(ENTRY_VALUE, &kind, value, out)
                })
            }
            (kind, Value::Array(items)) if field.is_list() => items
                .iter()
                .try_for_each(|item| self.put_single(number, &kind, item, out)),
            (kind, Value::Null) if is_collection || !is_untyped(&kind) => Ok(()),
            _ if is_collection => Err(Unrepresentable::Mismatch),
            (kind, _) => self.put_single(number, &kind, value, out),
        }
    }

    fn put_single(
        &mut self,
        number: u32,
        kind: &Kind,
        value: &'a Value,
        out: &mut Vec<u8>,
    ) -> Written {
        match (kind, value) {
            _ if is_untyped(kind) => self.put_untyped(number, value, out)?,
            (Kind::Message(message), Value::Object(object)) => {
                self.put_nested(number, out, |this, out| {
                    this.put_fields(message, object, out);
                    Ok(())
                })?
            }
            (Kind::String, Value::String(text)) => put_bytes(out, number, text.as_bytes()),
            (Kind::Bool, Value::Bool(flag)) => wire::bool::encode(number, flag, out),
            (Kind::Int32, _) => wire::int32::encode(number, &to_integer(value)?, out),
            (Kind::Int64, _) => wire::int64::encode(number, &to_integer(value)?, out),
            (Kind::Double, _) => wire::double::encode(number, &to_double(value)?, out),
            _ => return Err(Unrepresentable::Mismatch),
        }
        Ok(())
    }

    /// Writes a `google.protobuf.Value`.
    fn put_untyped(&mut self, number: u32, value: &'a Value, out: &mut Vec<u8>) -> Written {
        self.put_nested(number, out, |this, out| {
            match value {
                Value::Null => wire::int32::encode(NULL_VALUE, &0, out),
                Value::Number(_) => wire::double::encode(NUMBER_VALUE, &to_double(value)?, out),
                Value::String(text) => put_bytes(out, STRING_VALUE, text.as_bytes()),
                Value::Bool(flag) => wire::bool::encode(BOOL_VALUE, flag, out),
                Value::Object(map) => this.put_nested(STRUCT_VALUE, out, |this, out| {
                    this.put_entries(MEMBERS, map, out, |this, value, out| {
                        this.put_untyped(ENTRY_VALUE, value, out)
                    })
                })?,
                Value::Array(items) => this.put_nested(LIST_VALUE, out, |this, out| {
                    items
                        .iter()
                        .try_for_each(|item| this.put_untyped(MEMBERS, item, out))
                })?,
            }
            Ok(())
        })
    }

    fn put_entries(
        &mut self,
        number: u32,
        map: &'a Map,
        out: &mut Vec<u8>,
        put_value: impl Fn(&mut Self, &'a Value, &mut Vec<u8>) -> Written,
    ) -> Written {
        map.iter().try_for_each(|(key, value)| {
            self.put_nested(number, out, |this, out| {
                put_bytes(out, ENTRY_KEY, key.as_bytes());
                put_value(this, value, out)
            })
        })
    }

    fn put_nested(
        &mut self,
        number: u32,
        out: &mut Vec<u8>,
        write: impl FnOnce(&mut Self, &mut Vec<u8>) -> Written,
    ) -> Written {
        if self.depth == MAX_DEPTH {
            return Err(Unrepresentable::TooDeep);
        }
        self.depth += 1;
        let written = put_message(out, number, |out| write(self, out));
        self.depth -= 1;
        written
    }
}

fn is_untyped(kind: &Kind) -> bool {
    kind.as_message()
        .is_some_and(|message| message.full_name() == VALUE)
}

fn to_double(value: &Value) -> Result<f64, Unrepresentable> {
    value.as_f64().ok_or(Unrepresentable::Mismatch)
}

/// Converts a whole number, which JSON may also write as `1.0` or `1e3`.
fn to_integer<T: TryFrom<i128>>(value: &Value) -> Result<T, Unrepresentable> {
    let from_double = || {
        value
            .as_f64()
            .filter(|n| n.fract() == 0.0)
            .map(|n| n as i128)
    };
    let whole = value.as_i64().map(i128::from).or_else(from_double);
    whole
        .and_then(|whole| whole.try_into().ok())
        .ok_or(Unrepresentable::Mismatch)
}
