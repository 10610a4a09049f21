//! Encodes JSON as protobuf in one pass, without building a tree.
//!
//! With [`Presence::Explicit`], a message has only the fields that the JSON has, in the JSON's
//! order, so that clients can tell which are set. With [`Presence::Go`], each message is then
//! rearranged into the bytes that Go writes: fields in the order of their numbers, and zero values
//! for the absent ones that are not pointers. The JSON parser limits the depth.

use std::fmt;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::object::Gvk;
use kontiki_machinery::duration;
use kontiki_tree::Number;
use serde::Deserialize as _;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;

use super::wire::{put_bytes, put_double, put_int, put_length, put_message};
use super::{EncodeError, MAGIC, Presence};
use crate::json::Key;
use crate::schema::messages::{
    Cardinality, Field, FieldKind, JsonShape, Message, MessageId, MessageTable,
};
use crate::time;

/// Wraps a message in its envelope.
pub fn encode_envelope(gvk: &Gvk, message: &[u8]) -> Vec<u8> {
    let (head, tail) = envelope_around(gvk, message.len());
    [&head, message, &tail].concat()
}

/// Returns the envelope bytes that go before and after a message of this length.
pub fn envelope_around(gvk: &Gvk, length: usize) -> (Vec<u8>, Vec<u8>) {
    let mut head = MAGIC.to_vec();
    let mut tail = Vec::new();
    put_message(&mut head, 1, |type_meta| {
        put_bytes(type_meta, 1, gvk.api_version().as_bytes());
        put_bytes(type_meta, 2, gvk.kind.as_bytes());
    });
    put_length(&mut head, 2, length);
    put_bytes(&mut tail, 3, b"");
    put_bytes(&mut tail, 4, b"");
    (head, tail)
}

/// Returns an event as a frame of a watch stream: its length, and a `WatchEvent` whose
/// `RawExtension` holds `message` in its envelope.
pub fn watch_frame(event_type: &str, gvk: &Gvk, message: &[u8]) -> Vec<u8> {
    const LENGTH_BYTES: usize = size_of::<u32>();
    const MAX_HEADER_BYTES: usize = 32;
    let (head, tail) = envelope_around(gvk, message.len());
    let parts = [&head, message, &tail];
    let mut out = Vec::with_capacity(MAX_HEADER_BYTES + head.len() + message.len() + tail.len());
    out.resize(LENGTH_BYTES, 0);
    put_bytes(&mut out, 1, event_type.as_bytes());
    put_message(&mut out, 2, |extension| {
        put_length(extension, 1, parts.iter().map(|part| part.len()).sum());
        for part in parts {
            extension.extend_from_slice(part);
        }
    });
    let length = u32::try_from(out.len() - LENGTH_BYTES).unwrap_or(u32::MAX);
    out[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    out
}

/// Returns an error's message without its line and column, in text that no client has seen.
fn without_position(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    message.strip_suffix(&position).unwrap_or(&message).into()
}

/// Encodes JSON text as Go would, if the keys of its maps are sorted, as in every stored object.
pub fn encode_text(id: MessageId, json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let mut encoder = Encoder::new(Presence::Go, Vec::with_capacity(json.len()));
    match encoder.put_fields(id, &mut serde_json::Deserializer::from_slice(json)) {
        Ok(()) => Ok(encoder.out),
        Err(cause) => Err(EncodeError::WrongType {
            path: encoder.error_path.join("."),
            cause: format!("{:.200}", without_position(&cause)),
        }),
    }
}

/// Appends the fields of the message `id` for JSON text, with [`Presence::Explicit`].
pub fn encode_typed(id: MessageId, json: &[u8], out: &mut Vec<u8>) -> serde_json::Result<()> {
    let mut encoder = Encoder::new(Presence::Explicit, std::mem::take(out));
    let result = encoder.put_fields(id, &mut serde_json::Deserializer::from_slice(json));
    *out = encoder.out;
    result
}

/// A field, and where its bytes are in the message.
type Span = (&'static Field, Range<usize>);

struct Encoder {
    table: &'static MessageTable,
    presence: Presence,
    out: Vec<u8>,
    /// The fields of the messages that are still to be rearranged, innermost last.
    spans: Vec<Span>,
    /// Holds a message while it is rearranged.
    scratch: Vec<u8>,
    error_path: Vec<&'static str>,
}

impl AsMut<Vec<u8>> for Encoder {
    fn as_mut(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }
}

impl Encoder {
    fn new(presence: Presence, out: Vec<u8>) -> Self {
        Self {
            table: MessageTable::get(),
            presence,
            out,
            spans: Vec::new(),
            scratch: Vec::new(),
            error_path: Vec::new(),
        }
    }

    fn values(&mut self, field: &'static Field) -> Values<'_> {
        Values {
            encoder: self,
            field,
        }
    }

    /// Appends the fields of a message, whatever its JSON shape is.
    fn put_fields<'de, D: Deserializer<'de>>(
        &mut self,
        id: MessageId,
        json: D,
    ) -> Result<(), D::Error> {
        let message = self.table.message(id);
        if message.shape != JsonShape::RawJson {
            return json.deserialize_any(Fields {
                encoder: self,
                message,
            });
        }
        let raw = Box::<RawValue>::deserialize(json)?;
        if self.presence == Presence::Explicit || raw.get() != "null" {
            put_bytes(&mut self.out, 1, raw.get().as_bytes());
        }
        Ok(())
    }

    fn put_object<'de, A: MapAccess<'de>>(
        &mut self,
        message: &'static Message,
        mut map: A,
    ) -> Result<(), A::Error> {
        let start = self.out.len();
        let first_span = self.spans.len();
        while let Some(Key(key)) = map.next_key()? {
            self.put_member(message, &key, &mut map, start)?;
        }
        if self.presence == Presence::Go {
            self.scratch.clear();
            self.scratch.extend_from_slice(&self.out[start..]);
            self.out.truncate(start);
            put_as_go(
                &mut self.out,
                message,
                &self.spans[first_span..],
                &self.scratch,
            );
            self.spans.truncate(first_span);
        }
        Ok(())
    }

    /// Appends the value of one JSON key to the message that begins at `start`.
    fn put_member<'de, A: MapAccess<'de>>(
        &mut self,
        message: &'static Message,
        key: &str,
        map: &mut A,
        start: usize,
    ) -> Result<(), A::Error> {
        let Some(field) = message.holder_of(key) else {
            return map.next_value::<IgnoredAny>().map(drop);
        };
        match (field.inlined(), self.presence) {
            // Each key becomes an occurrence of the inline message, and decoders merge them.
            (Some(inner), Presence::Explicit) => put_message(self, field.number, |this| {
                this.put_member(inner, key, map, start)
            }),
            (Some(inner), Presence::Go) => self.put_member(inner, key, map, start),
            (None, Presence::Explicit) => map.next_value_seed(self.values(field)),
            (None, Presence::Go) => {
                let offset = self.out.len() - start;
                let result = map.next_value_seed(self.values(field));
                self.spans.push((field, offset..self.out.len() - start));
                result.inspect_err(|_| self.error_path.insert(0, field.json_name))
            }
        }
    }
}

/// Appends the fields of a message in the order of their numbers. `spans` locates those that are
/// set in `encoded`.
fn put_as_go(out: &mut Vec<u8>, message: &Message, spans: &[Span], encoded: &[u8]) {
    for field in &message.fields {
        if let Some(inner) = field.inlined() {
            put_message(out, field.number, |out| {
                put_as_go(out, inner, spans, encoded)
            });
            continue;
        }
        match spans.iter().find(|(set, _)| std::ptr::eq(*set, field)) {
            Some((_, span)) if !span.is_empty() => out.extend_from_slice(&encoded[span.clone()]),
            _ if field.is_pointer || field.cardinality != Cardinality::Singular => {}
            _ => put_zero_value(out, field),
        }
    }
}

fn put_zero_value(out: &mut Vec<u8>, field: &Field) {
    match field.kind {
        FieldKind::Str => put_length(out, field.number, 0),
        FieldKind::Bool | FieldKind::I32 | FieldKind::I64 => put_int(out, field.number, 0),
        FieldKind::F64 => put_double(out, field.number, 0.0),
        FieldKind::Bytes => {}
        FieldKind::Msg(id) => put_message(out, field.number, |out| {
            let message = MessageTable::get().message(id);
            match message.shape {
                JsonShape::Object | JsonShape::IntOrString | JsonShape::Duration => {
                    put_as_go(out, message, &[], &[]);
                }
                JsonShape::Quantity => put_bytes(out, 1, b"0"),
                _ => {}
            }
        }),
    }
}

/// Appends the fields of a message, from the JSON value that its shape allows.
struct Fields<'a> {
    encoder: &'a mut Encoder,
    message: &'static Message,
}

impl Fields<'_> {
    fn visit_number<E: Error>(self, number: &Number) -> Result<(), E> {
        let out = &mut self.encoder.out;
        let int32 = number.as_i64().filter(|n| i32::try_from(*n).is_ok());
        match (self.message.shape, int32, self.encoder.presence) {
            // A manifest may give a quantity as a bare number.
            (JsonShape::Quantity, ..) => put_bytes(out, 1, number.to_string().as_bytes()),
            (JsonShape::IntOrString, Some(n), Presence::Explicit) => put_int(out, 2, n),
            (JsonShape::IntOrString, Some(n), Presence::Go) => {
                put_int(out, 1, 0);
                put_int(out, 2, n);
                put_bytes(out, 3, b"");
            }
            _ if self.is_schema_union() => {}
            _ => return Err(E::invalid_value(Unexpected::Other("number"), &self)),
        }
        Ok(())
    }

    /// Releases up to 0.3.0 stored any value in these unions. One that does not fit is left out. A
    /// migration would have to parse every CRD's schemas at each start to find it.
    const fn is_schema_union(&self) -> bool {
        matches!(
            self.message.shape,
            JsonShape::SchemaOrBool | JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings
        )
    }
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.name)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let schema = match self.message.shape {
            JsonShape::Object => return self.encoder.put_object(self.message, map),
            JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings => &self.message.fields[0],
            JsonShape::SchemaOrBool => {
                // A schema also sets `allows`.
                put_int(&mut self.encoder.out, 1, 1);
                &self.message.fields[1]
            }
            _ => return Err(Error::invalid_type(Unexpected::Map, &self)),
        };
        let message = schema.message().expect("a schema is a message");
        put_message(self.encoder, schema.number, |this| {
            this.put_object(message, map)
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<(), A::Error> {
        let field = match self.message.shape {
            JsonShape::List => &self.message.fields[0],
            JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings => &self.message.fields[1],
            JsonShape::SchemaOrBool => return IgnoredAny.visit_seq(list).map(drop),
            _ => return Err(Error::invalid_type(Unexpected::Seq, &self)),
        };
        self.encoder.values(field).visit_seq(list)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let out = &mut self.encoder.out;
        match self.message.shape {
            JsonShape::Quantity => put_bytes(out, 1, text.as_bytes()),
            JsonShape::IntOrString => {
                put_int(out, 1, 1);
                if self.encoder.presence == Presence::Go {
                    put_int(out, 2, 0);
                }
                put_bytes(out, 3, text.as_bytes());
            }
            JsonShape::Duration => {
                let nanos = duration::parse(text).map_err(|_| E::custom("expected a duration"))?;
                put_int(out, 1, nanos);
            }
            shape @ (JsonShape::Time | JsonShape::MicroTime) => {
                let (seconds, nanos) = time::parse_instant(text)
                    .ok_or_else(|| E::custom("expected an RFC 3339 time"))?;
                let micros = if shape == JsonShape::Time {
                    0
                } else {
                    nanos / 1000
                };
                put_int(out, 1, seconds);
                put_int(out, 2, i64::from(micros) * 1000);
            }
            _ if self.is_schema_union() => {}
            _ => return Err(E::invalid_type(Unexpected::Other("string"), &self)),
        }
        Ok(())
    }

    fn visit_bool<E: Error>(self, allows: bool) -> Result<(), E> {
        match self.message.shape {
            JsonShape::SchemaOrBool => put_int(&mut self.encoder.out, 1, allows.into()),
            _ if self.is_schema_union() => {}
            _ => return Err(E::invalid_type(Unexpected::Bool(allows), &self)),
        }
        Ok(())
    }

    fn visit_i64<E: Error>(self, n: i64) -> Result<(), E> {
        self.visit_number(&n.into())
    }

    fn visit_u64<E: Error>(self, n: u64) -> Result<(), E> {
        self.visit_number(&n.into())
    }

    fn visit_f64<E: Error>(self, n: f64) -> Result<(), E> {
        self.visit_number(
            &Number::from_f64(n).ok_or_else(|| E::custom("expected a finite number"))?,
        )
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        match (self.message.shape, self.encoder.presence) {
            (JsonShape::Object, Presence::Go) => {
                put_as_go(&mut self.encoder.out, self.message, &[], &[])
            }
            (JsonShape::Time | JsonShape::MicroTime, _) => {}
            _ => return Err(E::invalid_type(Unexpected::Unit, &self)),
        }
        Ok(())
    }
}

/// Appends a field with all of its values, and nothing for `null`.
struct Values<'a> {
    encoder: &'a mut Encoder,
    field: &'static Field,
}

impl<'de> DeserializeSeed<'de> for Values<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Values<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the values of {}", self.field.json_name)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let field = self.field;
        match field.cardinality {
            Cardinality::Singular => {
                Single(self.encoder, field.number, field.kind).deserialize(json)
            }
            Cardinality::Repeated => json.deserialize_seq(self),
            Cardinality::Map => json.deserialize_map(self),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Self { encoder, field } = self;
        while let Some(()) = list.next_element_seed(Single(encoder, field.number, field.kind))? {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self { encoder, field } = self;
        while let Some(Key(key)) = map.next_key()? {
            put_message(encoder, field.number, |encoder| {
                put_bytes(&mut encoder.out, 1, key.as_bytes());
                map.next_value_seed(Single(encoder, 2, field.kind))
            })?;
        }
        Ok(())
    }
}

/// Appends one value, under a field number.
struct Single<'a>(&'a mut Encoder, u32, FieldKind);

impl<'de> DeserializeSeed<'de> for Single<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let Self(encoder, number, kind) = self;
        let out = &mut encoder.out;
        match kind {
            FieldKind::Str => put_bytes(out, number, Key::deserialize(json)?.0.as_bytes()),
            FieldKind::Bool => put_int(out, number, bool::deserialize(json)?.into()),
            FieldKind::I32 => put_int(out, number, i32::deserialize(json)?.into()),
            FieldKind::I64 => put_int(out, number, i64::deserialize(json)?),
            FieldKind::F64 => put_double(out, number, f64::deserialize(json)?),
            FieldKind::Bytes => {
                let bytes = STANDARD.decode(&*Key::deserialize(json)?.0);
                put_bytes(out, number, &bytes.map_err(Error::custom)?);
            }
            FieldKind::Msg(id) => put_message(encoder, number, |this| this.put_fields(id, json))?,
        }
        Ok(())
    }
}
