//! Converts the JSON text of a built-in object to its message in one pass, without building a JSON
//! tree.
//!
//! Unlike Go's encoder, it writes only the fields that the JSON has, in the JSON's order. Every
//! protobuf decoder accepts that, and clients can tell which fields are set.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::protobuf::encode_as;
use kontiki_registry::protobuf::table::{
    Cardinality, Field, FieldKind, JsonShape, MessageId, MessageTable,
};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::Deserialize as _;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::json_key::Key;

/// Appends the fields of the message `id` for a JSON object.
pub(crate) fn encode(id: MessageId, json: &[u8], out: &mut Vec<u8>) -> serde_json::Result<()> {
    serde_json::Deserializer::from_slice(json).deserialize_map(Fields { id, out })
}

fn put_int(out: &mut Vec<u8>, number: u32, value: i64) {
    encode_key(number, WireType::Varint, out);
    encode_varint(value.cast_unsigned(), out);
}

fn put_bytes(out: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Writes a nested message, whose fields `write` appends.
pub(crate) fn put_message<E>(
    out: &mut Vec<u8>,
    number: u32,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    encode_key(number, WireType::LengthDelimited, out);
    let start = out.len();
    write(out)?;
    // The length is known only now. It is appended, and then moved in front of the message.
    let length = out.len() - start;
    encode_varint(length as u64, out);
    let prefix_bytes = out.len() - start - length;
    out[start..].rotate_right(prefix_bytes);
    Ok(())
}

/// Returns the field that holds a JSON key: the key's own, or an inline message that contains it.
pub(crate) fn find_field(id: MessageId, key: &str) -> Option<&'static Field> {
    let fields = &MessageTable::get().message(id).fields;
    fields.iter().find(|field| match field.kind {
        FieldKind::Msg(inner) if field.is_inline => find_field(inner, key).is_some(),
        _ => field.json_name == key,
    })
}

/// Writes the members of a JSON object as the fields of a message.
struct Fields<'a> {
    id: MessageId,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(MessageTable::get().message(self.id).name)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(Key(key)) = map.next_key()? {
            put_member(self.id, &key, &mut map, self.out)?;
        }
        Ok(())
    }
}

/// Writes the value of one JSON key. Each key of an inline message is written as an occurrence of
/// that message, and decoders merge them.
fn put_member<'de, A: MapAccess<'de>>(
    id: MessageId,
    key: &str,
    map: &mut A,
    out: &mut Vec<u8>,
) -> Result<(), A::Error> {
    match find_field(id, key) {
        None => map.next_value::<IgnoredAny>().map(drop),
        Some(field) => match field.kind {
            FieldKind::Msg(inner) if field.is_inline => {
                put_message(out, field.number, |out| put_member(inner, key, map, out))
            }
            _ => map.next_value_seed(FieldValue { field, out }),
        },
    }
}

/// Writes a field, with all of its values. Writes nothing for `null`.
struct FieldValue<'a> {
    field: &'static Field,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for FieldValue<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for FieldValue<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the values of {}", self.field.json_name)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        match self.field.cardinality {
            Cardinality::Singular => Single::of(self.field, self.out).deserialize(json),
            Cardinality::Repeated => json.deserialize_seq(self),
            Cardinality::Map => json.deserialize_map(self),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list
            .next_element_seed(Single::of(self.field, self.out))?
            .is_some()
        {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(Key(key)) = map.next_key()? {
            put_message(self.out, self.field.number, |out| {
                put_bytes(out, 1, key.as_bytes());
                map.next_value_seed(Single {
                    number: 2,
                    kind: self.field.kind,
                    out,
                })
            })?;
        }
        Ok(())
    }
}

/// Writes one value of a field.
struct Single<'a> {
    number: u32,
    kind: FieldKind,
    out: &'a mut Vec<u8>,
}

impl<'a> Single<'a> {
    fn of(field: &Field, out: &'a mut Vec<u8>) -> Self {
        Self {
            number: field.number,
            kind: field.kind,
            out,
        }
    }
}

impl<'de> DeserializeSeed<'de> for Single<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let Self { number, kind, out } = self;
        match kind {
            FieldKind::Str => put_bytes(out, number, Key::deserialize(json)?.0.as_bytes()),
            FieldKind::Bool => put_int(out, number, bool::deserialize(json)?.into()),
            FieldKind::I32 => put_int(out, number, i32::deserialize(json)?.into()),
            FieldKind::I64 => put_int(out, number, i64::deserialize(json)?),
            FieldKind::F64 => {
                prost::encoding::double::encode(number, &f64::deserialize(json)?, out)
            }
            FieldKind::Bytes => {
                let bytes = STANDARD.decode(&*Key::deserialize(json)?.0);
                put_bytes(out, number, &bytes.map_err(Error::custom)?);
            }
            FieldKind::Msg(id) => put_message(out, number, |out| put_fields(id, json, out))?,
        }
        Ok(())
    }
}

/// Appends the fields of a message, whatever its JSON form is.
fn put_fields<'de, D: Deserializer<'de>>(
    id: MessageId,
    json: D,
    out: &mut Vec<u8>,
) -> Result<(), D::Error> {
    match MessageTable::get().message(id).shape {
        JsonShape::Object => json.deserialize_map(Fields { id, out })?,
        JsonShape::RawJson => put_bytes(out, 1, <&RawValue>::deserialize(json)?.get().as_bytes()),
        JsonShape::SchemaOrBool | JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings => {
            put_schema_union(id, <&RawValue>::deserialize(json)?, out).map_err(Error::custom)?;
        }
        shape => match (shape, Value::deserialize(json)?) {
            (JsonShape::IntOrString, Value::String(text)) => {
                put_int(out, 1, 1);
                put_bytes(out, 3, text.as_bytes());
            }
            (JsonShape::IntOrString, number) => {
                put_int(out, 2, i64::deserialize(number).map_err(Error::custom)?);
            }
            (_, value) => out.extend(encode_as(id, &value).map_err(Error::custom)?),
        },
    }
    Ok(())
}

/// Appends the fields of a `JSONSchemaPropsOr…` message. Each has two fields, for its two forms.
fn put_schema_union(id: MessageId, json: &RawValue, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let message = MessageTable::get().message(id);
    let is_schema = json.get().starts_with('{');
    let index = if message.shape != JsonShape::SchemaOrBool {
        usize::from(!is_schema)
    } else if is_schema {
        // A schema also sets `allows`.
        put_int(out, 1, 1);
        1
    } else {
        0
    };
    let field = &message.fields[index];
    FieldValue { field, out }.deserialize(&mut serde_json::Deserializer::from_str(json.get()))
}
