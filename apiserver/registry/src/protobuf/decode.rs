//! Decodes protobuf bytes to JSON. Any input yields an object or a typed error, with bounded memory
//! and stack use.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::object::Gvk;
use kontiki_machinery::duration;
use kontiki_tree::{Map, Number, Text, Value};

use super::wire::{BYTES, FIXED32, FIXED64, VARINT};
use super::{DecodeError, MAGIC, MAX_DEPTH, MAX_VALUES};
use crate::schema::budget::Budget;
use crate::schema::json;
use crate::schema::messages::{
    Cardinality, Field, FieldKind, JsonShape, Message, MessageId, MessageTable,
};
use crate::schema::unicode::repair_text;
use crate::time;

type Result<T> = std::result::Result<T, DecodeError>;

/// The value of one field in its wire format.
enum WireValue<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
    Fixed32,
}

impl WireValue<'_> {
    const fn wire_type(&self) -> u8 {
        match self {
            Self::Varint(_) => VARINT,
            Self::Fixed64(_) => FIXED64,
            Self::Bytes(_) => BYTES,
            Self::Fixed32 => FIXED32,
        }
    }
}

/// A cursor over the fields of one message.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn varint(&mut self) -> Result<u64> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let (&byte, rest) = self.0.split_first().ok_or(DecodeError::Truncated)?;
            self.0 = rest;
            if shift == 63 && byte > 1 {
                return Err(DecodeError::BadVarint);
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::BadVarint)
    }

    fn take(&mut self, n: u64) -> Result<&'a [u8]> {
        let n = usize::try_from(n).map_err(|_| DecodeError::Truncated)?;
        let (head, rest) = self.0.split_at_checked(n).ok_or(DecodeError::Truncated)?;
        self.0 = rest;
        Ok(head)
    }

    /// Returns the number and value of the next field, or `None` at the end.
    fn next_field(&mut self) -> Result<Option<(u32, WireValue<'a>)>> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        let number = u32::try_from(tag >> 3)
            .ok()
            .filter(|n| *n > 0)
            .ok_or(DecodeError::BadVarint)?;
        let wire = match (tag & 7) as u8 {
            VARINT => WireValue::Varint(self.varint()?),
            FIXED64 => WireValue::Fixed64(u64::from_le_bytes(
                self.take(8)?.try_into().expect("eight bytes were taken"),
            )),
            BYTES => {
                let n = self.varint()?;
                WireValue::Bytes(self.take(n)?)
            }
            FIXED32 => {
                self.take(4)?;
                WireValue::Fixed32
            }
            _ => return Err(DecodeError::BadVarint),
        };
        Ok(Some((number, wire)))
    }
}

/// What the presence of a field in a message means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// As in Go's types: an absent field and a zero value are the same, unless the field is a
    /// pointer.
    Go,
    /// The object has exactly the fields that the message has, as server-side apply needs.
    Explicit,
}

/// Decodes one body, and tracks how much of the size limits is left.
struct Decoder {
    table: &'static MessageTable,
    presence: Presence,
    /// The message is from a generated client, which says which fields it has set. Unknown fields
    /// are kept, and absent ones get no zero value, so the object is what it would be as JSON.
    is_typed: bool,
    remaining_values: u32,
    /// Charged for messages, and for embedded JSON.
    budget: Budget,
}

pub(super) fn decode_envelope(body: &[u8]) -> Result<(Gvk, Value)> {
    decode_nested_envelope(&mut Decoder::new(), body, 0)
}

pub(super) fn decode_message(id: MessageId, bytes: &[u8]) -> Result<Value> {
    Decoder::new().message(id, bytes, 0)
}

pub(super) fn decode_typed(id: MessageId, bytes: &[u8], presence: Presence) -> Result<Value> {
    let mut decoder = Decoder {
        presence,
        is_typed: true,
        ..Decoder::new()
    };
    decoder.message(id, bytes, 0)
}

/// Reads `runtime.Unknown`: 1 typeMeta {1 apiVersion, 2 kind}, 2 raw, 3 contentEncoding, 4
/// contentType.
fn decode_nested_envelope(decoder: &mut Decoder, body: &[u8], depth: u32) -> Result<(Gvk, Value)> {
    let unknown = body.strip_prefix(&MAGIC).ok_or(DecodeError::MissingMagic)?;
    let mut api_version = "";
    let mut kind = "";
    let mut raw = &[][..];
    let mut content_type = "";
    let mut reader = Reader(unknown);
    while let Some((number, wire)) = reader.next_field()? {
        match (number, wire) {
            (1, WireValue::Bytes(meta)) => {
                let mut meta = Reader(meta);
                while let Some(field) = meta.next_field()? {
                    match field {
                        (1, WireValue::Bytes(b)) => api_version = utf8(b, "apiVersion")?,
                        (2, WireValue::Bytes(b)) => kind = utf8(b, "kind")?,
                        _ => {}
                    }
                }
            }
            (2, WireValue::Bytes(b)) => raw = b,
            (3, WireValue::Bytes(b)) if !b.is_empty() => {
                return Err(DecodeError::UnsupportedContent(
                    String::from_utf8_lossy(b).into_owned(),
                ));
            }
            (4, WireValue::Bytes(b)) => content_type = utf8(b, "contentType")?,
            _ => {}
        }
    }
    let gvk = Gvk::from_api_version(api_version, kind);
    let mut value = match content_type {
        "" | super::MEDIA_TYPE => {
            let id = decoder
                .table
                .find_kind(&gvk)
                .ok_or_else(|| DecodeError::UnknownKind(gvk.clone()))?;
            decoder.message(id, raw, depth)?
        }
        "application/json" => decoder.parse_json(raw)?,
        other => return Err(DecodeError::UnsupportedContent(other.into())),
    };
    let fields = value
        .as_object_mut()
        .ok_or_else(|| DecodeError::InvalidJson("expected an object".into()))?;
    fields.insert("apiVersion".into(), api_version.into());
    fields.insert("kind".into(), kind.into());
    Ok((gvk, value))
}

fn utf8<'a>(bytes: &'a [u8], field: &'static str) -> Result<&'a str> {
    std::str::from_utf8(bytes).map_err(|_| DecodeError::InvalidUtf8(field))
}

impl Decoder {
    fn new() -> Self {
        Self {
            table: MessageTable::get(),
            presence: Presence::Go,
            is_typed: false,
            remaining_values: MAX_VALUES,
            budget: Budget::default(),
        }
    }

    fn parse_json(&self, bytes: &[u8]) -> Result<Value> {
        json::parse_with_budget(bytes, &self.budget)
            .map(|parsed| parsed.value)
            .map_err(|e| DecodeError::InvalidJson(e.to_string()))
    }

    fn charge_value(&mut self) -> Result<()> {
        self.remaining_values = self
            .remaining_values
            .checked_sub(1)
            .ok_or(DecodeError::TooManyValues)?;
        Ok(())
    }

    fn message(&mut self, id: MessageId, bytes: &[u8], depth: u32) -> Result<Value> {
        if depth > MAX_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        self.charge_value()?;
        let message = self.table.message(id);
        match message.shape {
            JsonShape::Object => {
                let mut out = Map::new();
                self.fields(message, bytes, depth, &mut out)?;
                Ok(Value::Object(out))
            }
            JsonShape::Time | JsonShape::MicroTime => {
                decode_time(bytes, message.shape == JsonShape::MicroTime)
            }
            JsonShape::RawJson => self.raw_json(bytes, depth),
            JsonShape::SchemaOrBool | JsonShape::SchemaOrArray | JsonShape::SchemaOrStrings => {
                self.schema_union(message, bytes, depth)
            }
            shape => self.well_known_type(message, shape, bytes, depth),
        }
    }

    /// Decodes the fields of a message into the JSON object `out`.
    fn fields(
        &mut self,
        message: &'static Message,
        bytes: &[u8],
        depth: u32,
        out: &mut Map,
    ) -> Result<()> {
        self.budget
            .charge_objects(1)
            .map_err(|_| DecodeError::TooManyValues)?;
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next_field()? {
            let Some(field) = message.field(number) else {
                if self.is_typed {
                    self.charge_value()?;
                    out.insert(format!("#{number}").into(), true.into());
                }
                continue;
            };
            self.charge_value()?;
            match field.cardinality {
                Cardinality::Singular => self.singular(field, &wire, depth, out)?,
                Cardinality::Repeated => {
                    let list = out
                        .entry(field.json_name)
                        .or_insert_with(|| Value::Array(Default::default()));
                    let Value::Array(list) = list else { continue };
                    self.repeated(field, &wire, depth, list)?;
                }
                Cardinality::Map => {
                    let (key, value) = self.map_entry(field, &wire, depth)?;
                    let map = out
                        .entry(field.json_name)
                        .or_insert_with(|| Value::Object(Map::new()));
                    if let Value::Object(map) = map {
                        map.insert(key, value);
                    }
                }
            }
        }
        match self.presence {
            Presence::Go => self.apply_zero_value_rules(message, depth, out),
            Presence::Explicit => Ok(()),
        }
    }

    /// Decodes a singular field. If a message field occurs again, it is merged into the first
    /// occurrence, as protobuf requires.
    fn singular(
        &mut self,
        field: &'static Field,
        wire: &WireValue<'_>,
        depth: u32,
        out: &mut Map,
    ) -> Result<()> {
        let FieldKind::Msg(id) = field.kind else {
            out.insert(
                Text::new_static(field.json_name),
                decode_scalar(field, wire)?,
            );
            return Ok(());
        };
        let bytes = bytes_of(field, wire)?;
        let inner = self.table.message(id);
        if field.is_inline && inner.shape == JsonShape::Object {
            if depth >= MAX_DEPTH {
                return Err(DecodeError::TooDeep);
            }
            return self.fields(inner, bytes, depth + 1, out);
        }
        match (inner.shape, out.get_mut(field.json_name)) {
            (JsonShape::Object, Some(Value::Object(map))) => {
                self.fields(inner, bytes, depth + 1, map)
            }
            _ => {
                let value = self.message(id, bytes, depth + 1)?;
                out.insert(Text::new_static(field.json_name), value);
                Ok(())
            }
        }
    }

    fn repeated(
        &mut self,
        field: &'static Field,
        wire: &WireValue<'_>,
        depth: u32,
        list: &mut Vec<Value>,
    ) -> Result<()> {
        match (field.kind, wire) {
            (FieldKind::Msg(id), _) => {
                list.push(self.message(id, bytes_of(field, wire)?, depth + 1)?)
            }
            // A packed repeated field.
            (FieldKind::Bool | FieldKind::I32 | FieldKind::I64, WireValue::Bytes(bytes)) => {
                let mut reader = Reader(bytes);
                while !reader.0.is_empty() {
                    self.charge_value()?;
                    list.push(decode_scalar(field, &WireValue::Varint(reader.varint()?))?);
                }
            }
            _ => list.push(decode_scalar(field, wire)?),
        }
        Ok(())
    }

    fn map_entry(
        &mut self,
        field: &'static Field,
        wire: &WireValue<'_>,
        depth: u32,
    ) -> Result<(Text, Value)> {
        let mut key = Text::default();
        let mut value = None;
        let mut reader = Reader(bytes_of(field, wire)?);
        while let Some((number, wire)) = reader.next_field()? {
            match (number, &wire) {
                (1, WireValue::Bytes(b)) => key = (*repair_text(b)).into(),
                (2, _) => {
                    value = Some(match field.kind {
                        FieldKind::Msg(id) => {
                            self.message(id, bytes_of(field, &wire)?, depth + 1)?
                        }
                        _ => decode_scalar(field, &wire)?,
                    });
                }
                _ => {}
            }
        }
        let value = match (value, field.kind) {
            (Some(value), _) => value,
            (None, FieldKind::Msg(id)) => self.message(id, &[], depth + 1)?,
            (None, _) => zero_value(field.kind),
        };
        Ok((key, value))
    }

    /// Makes the object match Go's JSON: removes zero values unless the field is a pointer or has
    /// no `omitempty`, and adds the missing fields that Go always prints.
    fn apply_zero_value_rules(
        &mut self,
        message: &'static Message,
        depth: u32,
        out: &mut Map,
    ) -> Result<()> {
        for field in &message.fields {
            if field.is_inline || field.cardinality != Cardinality::Singular {
                if field.cardinality == Cardinality::Repeated
                    && field.keep_zero
                    && !out.contains_key(field.json_name)
                {
                    out.insert(
                        Text::new_static(field.json_name),
                        Value::Array(Default::default()),
                    );
                }
                continue;
            }
            match (out.get(field.json_name), field.kind) {
                (Some(Value::Null), _) => {
                    out.remove(field.json_name);
                }
                (Some(value), _)
                    if !field.is_pointer && !field.keep_zero && self.is_unset(field, value) =>
                {
                    out.remove(field.json_name);
                }
                (None, _) if self.is_typed => {}
                (None, FieldKind::Msg(id))
                    if !field.is_pointer
                        && depth < MAX_DEPTH
                        && self.table.message(id).shape == JsonShape::Object =>
                {
                    let value = self.message(id, &[], depth + 1)?;
                    if field.keep_zero || !self.is_unset(field, &value) {
                        out.insert(Text::new_static(field.json_name), value);
                    }
                }
                (None, FieldKind::Bytes | FieldKind::Msg(_)) => {}
                (None, kind) if field.keep_zero && !field.is_pointer => {
                    out.insert(Text::new_static(field.json_name), zero_value(kind));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether the value of a non-pointer field means "not set".
    fn is_unset(&self, field: &Field, value: &Value) -> bool {
        match value {
            Value::String(s) => s.is_empty(),
            Value::Bool(b) => !b,
            Value::Number(n) => n.as_f64() == Some(0.0),
            Value::Object(map) => {
                matches!(
                    field.kind,
                    FieldKind::Msg(id) if self.table.message(id).shape == JsonShape::Object
                ) && map.is_empty()
            }
            _ => false,
        }
    }

    fn raw_json(&mut self, bytes: &[u8], depth: u32) -> Result<Value> {
        let mut raw = &[][..];
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next_field()? {
            if let (1, WireValue::Bytes(b)) = (number, wire) {
                raw = b;
            }
        }
        if raw.is_empty() {
            return Ok(Value::Null);
        }
        if raw.starts_with(&MAGIC) {
            if depth >= MAX_DEPTH {
                return Err(DecodeError::TooDeep);
            }
            return decode_nested_envelope(self, raw, depth + 1).map(|(_, value)| value);
        }
        self.parse_json(raw)
    }

    /// Decodes a `JSONSchemaPropsOr…` union. Field 1 is the boolean or the schema, and field 2 is
    /// the schema or the list.
    fn schema_union(
        &mut self,
        message: &'static Message,
        bytes: &[u8],
        depth: u32,
    ) -> Result<Value> {
        let mut out = Map::new();
        let field_names = message
            .fields
            .iter()
            .map(|f| f.json_name)
            .collect::<Vec<_>>();
        self.fields(message, bytes, depth, &mut out)?;
        let second = field_names.get(1).and_then(|name| out.remove(*name));
        let first = field_names.first().and_then(|name| out.remove(*name));
        Ok(match message.shape {
            JsonShape::SchemaOrBool => second.or(first).unwrap_or(Value::Bool(false)),
            _ => first.or(second).unwrap_or(Value::Null),
        })
    }

    /// Decodes a message whose JSON form is a single scalar or list.
    fn well_known_type(
        &mut self,
        message: &'static Message,
        shape: JsonShape,
        bytes: &[u8],
        depth: u32,
    ) -> Result<Value> {
        let mut ints = [0i64; 3];
        let mut text = "";
        let mut list = Vec::new();
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next_field()? {
            let Some(field) = message.field(number) else {
                continue;
            };
            if field.cardinality == Cardinality::Repeated {
                self.charge_value()?;
                self.repeated(field, &wire, depth, &mut list)?;
                continue;
            }
            match (&wire, field.kind) {
                (WireValue::Varint(n), FieldKind::I32 | FieldKind::I64) => {
                    ints[(number as usize).min(2)] = *n as i64
                }
                (WireValue::Bytes(b), FieldKind::Str) => {
                    text = utf8(b, field.json_name)?;
                }
                _ => {
                    return Err(DecodeError::WireType {
                        wire_type: wire.wire_type(),
                        field: field.json_name,
                    });
                }
            }
        }
        Ok(match shape {
            JsonShape::Quantity if text.is_empty() => "0".into(),
            JsonShape::Quantity => text.into(),
            JsonShape::Duration => duration::format(ints[1]).into(),
            // A client with generated types may set the string and leave out the type.
            JsonShape::IntOrString if ints[1] == 0 && text.is_empty() => (ints[2] as i32).into(),
            JsonShape::IntOrString => text.into(),
            _ => Value::Array(list.into()),
        })
    }
}

/// Decodes a `Time` or `MicroTime`: field 1 is seconds, field 2 is nanoseconds. Go's zero time
/// is an empty message, and becomes `null`.
fn decode_time(bytes: &[u8], is_micro_time: bool) -> Result<Value> {
    let mut seconds = 0i64;
    let mut nanos = 0i32;
    let mut reader = Reader(bytes);
    while let Some((number, wire)) = reader.next_field()? {
        match (number, wire) {
            (1, WireValue::Varint(n)) => seconds = n as i64,
            (2, WireValue::Varint(n)) => nanos = n as i32,
            _ => {}
        }
    }
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    if !time::RFC3339_RANGE.contains(&seconds) || !(0..1_000_000_000).contains(&nanos) {
        return Err(DecodeError::OutOfRange("time"));
    }
    Ok(if is_micro_time {
        time::format_micro(seconds, nanos)
    } else {
        time::format(seconds)
    }
    .into())
}

fn bytes_of<'a>(field: &Field, wire: &WireValue<'a>) -> Result<&'a [u8]> {
    match wire {
        WireValue::Bytes(bytes) => Ok(bytes),
        other => Err(DecodeError::WireType {
            wire_type: other.wire_type(),
            field: field.json_name,
        }),
    }
}

/// Converts a finite double. A whole number becomes an integer, which is what Go prints for it.
fn double_to_json(number: f64) -> Option<Number> {
    const MAX_EXACT_INTEGER: f64 = (1_u64 << 53) as f64;
    if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER {
        return Some((number as i64).into());
    }
    Number::from_f64(number)
}

fn decode_scalar(field: &Field, wire: &WireValue<'_>) -> Result<Value> {
    Ok(match (field.kind, wire) {
        (FieldKind::Str, WireValue::Bytes(b)) => (*repair_text(b)).into(),
        (FieldKind::Bytes, WireValue::Bytes(b)) => STANDARD.encode(b).into(),
        (FieldKind::Bool, WireValue::Varint(n)) => (*n != 0).into(),
        (FieldKind::I32, WireValue::Varint(n)) => (*n as i32).into(),
        (FieldKind::I64, WireValue::Varint(n)) => (*n as i64).into(),
        (FieldKind::F64, WireValue::Fixed64(n)) => double_to_json(f64::from_bits(*n))
            .map(Value::Number)
            .ok_or(DecodeError::OutOfRange(field.json_name))?,
        (_, wire) => {
            return Err(DecodeError::WireType {
                wire_type: wire.wire_type(),
                field: field.json_name,
            });
        }
    })
}

fn zero_value(kind: FieldKind) -> Value {
    match kind {
        FieldKind::Str | FieldKind::Bytes => "".into(),
        FieldKind::Bool => false.into(),
        FieldKind::I32 | FieldKind::I64 => 0.into(),
        FieldKind::F64 => 0.0.into(),
        FieldKind::Msg(_) => Value::Null,
    }
}
