//! Converts between the JSON of a custom resource and its message. `metadata` has the message of
//! built-in kinds, so the caller converts it.

use std::collections::BTreeSet;

use kontiki_base::limits;
use kontiki_registry::protobuf::Presence;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::{Map, Value, json};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, ReflectMessage as _};
use prost_types::value::Kind;

use super::encode::encode;
use super::restore::restore;
use super::schema::{self, COMMON_FIELDS, METADATA_NUMBER, OTHER_FIELDS, OTHER_FIELDS_NUMBER};
use crate::descriptor;

/// A double holds every integer up to this one exactly.
const MAX_EXACT_INTEGER: f64 = (1_u64 << 53) as f64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot derive a message from the CRD's schema: {0}")]
    Schema(#[from] prost_reflect::DescriptorError),
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    #[error("JSON has no number {0}")]
    NotFinite(f64),
    #[error(
        "the message has more than {} nested messages and untyped values, or more than {} levels \
         of them",
        limits::MAX_BODY_OBJECTS,
        limits::MAX_PROTOBUF_DEPTH
    )]
    TooComplex,
}

#[derive(Debug)]
pub struct CustomCodec {
    message: MessageDescriptor,
    required_collections: BTreeSet<String>,
}

impl CustomCodec {
    pub(crate) fn new(package: &str, name: &str, schema: &Value) -> Result<Self, Error> {
        let derived = schema::derive(package, name, schema);
        let mut file = descriptor::file(package, "codec");
        file.message_type.push(derived.descriptor);
        descriptor::add_imports(&mut file);
        // A clone of the global pool would copy all well-known types.
        let value = prost_types::Value::default().descriptor().parent_file();
        let mut pool = DescriptorPool::new();
        pool.add_file_descriptor_protos([value.file_descriptor_proto().clone(), file])?;
        let message = pool.get_message_by_name(&format!("{package}.{name}"));
        Ok(Self {
            message: message.expect("the file defines this message"),
            required_collections: derived.required_collections,
        })
    }

    /// Appends all fields of an object except its type and metadata. If the message cannot hold a
    /// field, returns which one and why.
    pub(crate) fn encode(&self, mut object: Map, out: &mut Vec<u8>) -> Option<String> {
        object.retain(|key, _| !COMMON_FIELDS.contains(&key.as_str()));
        if self.message.get_field(OTHER_FIELDS_NUMBER).is_some() {
            let is_declared = |key: &str| {
                key != OTHER_FIELDS && self.message.get_field_by_json_name(key).is_some()
            };
            let (declared, other): (Map, Map) =
                object.into_iter().partition(|(key, _)| is_declared(key));
            object = declared;
            object.insert(OTHER_FIELDS.into(), other.into());
        }
        encode(&self.message, &object, out)
    }

    /// Adds to the object of a typed update what its client could not see in the stored object.
    ///
    /// # Errors
    /// Fails if it is unclear to which items of a list such values belong.
    pub fn restore_unseen(
        &self,
        resource_type: &ResourceType,
        submitted: &mut Value,
        stored: &Value,
    ) -> Result<(), Status> {
        let mut stored = stored.as_object().cloned().unwrap_or_default();
        stored.retain(|key, _| !COMMON_FIELDS.contains(&key.as_str()));
        let mut message = Vec::new();
        self.encode(stored.clone(), &mut message);
        // No client can have sent back a message that exceeds the limits for a request.
        let Ok(seen) = self.decode(&message, Presence::Go) else {
            return Ok(());
        };
        let schema = resource_type.custom_schema.as_ref();
        let schema = schema.map_or(&Value::Null, |schema| schema.root());
        restore(schema, submitted, &seen, &stored.into())
            .map_err(|error| Status::bad_request(error.to_string()))
    }

    /// Decodes all fields of an object except its metadata. A field that the schema lacks gets the
    /// key `#NUMBER`.
    pub(crate) fn decode(&self, bytes: &[u8], presence: Presence) -> Result<Value, Error> {
        let mut allowed = limits::MAX_BODY_OBJECTS;
        check_size(
            &self.message,
            bytes,
            limits::MAX_PROTOBUF_DEPTH,
            &mut allowed,
        )?;
        let message = DynamicMessage::decode(self.message.clone(), bytes)?;
        let mut object = self.fields_to_json(&message, presence)?;
        object.remove(&format!("#{METADATA_NUMBER}"));
        if self.message.get_field(OTHER_FIELDS_NUMBER).is_some()
            && let Some(Value::Object(mut other)) = object.remove(OTHER_FIELDS)
        {
            other.extend(object);
            object = other;
        }
        Ok(object.into())
    }

    fn fields_to_json(&self, message: &DynamicMessage, presence: Presence) -> Result<Map, Error> {
        let mut object = Map::new();
        for field in message.descriptor().fields() {
            let is_implied =
                presence == Presence::Go && self.required_collections.contains(field.full_name());
            if message.has_field(&field) || is_implied {
                let value = self.to_json(&message.get_field(&field), presence)?;
                object.insert(field.json_name().into(), value);
            }
        }
        for unknown in message.unknown_fields() {
            object.insert(format!("#{}", unknown.number()).into(), true.into());
        }
        Ok(object)
    }

    fn to_json(&self, value: &prost_reflect::Value, presence: Presence) -> Result<Value, Error> {
        use prost_reflect::Value as Proto;
        Ok(match value {
            Proto::Bool(flag) => json!(flag),
            Proto::I32(number) => json!(number),
            Proto::I64(number) => json!(number),
            Proto::F64(number) => number_to_json(*number)?,
            Proto::String(text) => json!(text),
            Proto::Message(message) if message.descriptor().full_name() == schema::VALUE => {
                untyped_to_json(message.transcode_to()?)?
            }
            Proto::Message(message) => self.fields_to_json(message, presence)?.into(),
            Proto::List(items) => {
                let items = items.iter().map(|item| self.to_json(item, presence));
                items.collect::<Result<_, _>>()?
            }
            Proto::Map(entries) => {
                let mut object = Map::new();
                for (key, value) in entries {
                    let key = key.as_str().expect("all maps have string keys");
                    object.insert(key.into(), self.to_json(value, presence)?);
                }
                object.into()
            }
            other => unreachable!("no schema is mapped to the type of {other:?}"),
        })
    }
}

/// Fails if a message contains more than `allowed` messages and unknown fields. Each can have two
/// bytes on the wire, and hundreds in memory.
fn check_size(
    message: &MessageDescriptor,
    mut bytes: &[u8],
    depth: usize,
    allowed: &mut usize,
) -> Result<(), Error> {
    let depth = depth.checked_sub(1).ok_or(Error::TooComplex)?;
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes)?;
        let start = bytes;
        skip_field(wire_type, number, &mut bytes, DecodeContext::default())?;
        let mut value = &start[..start.len() - bytes.len()];
        let cost = match message.get_field(number).map(|field| field.kind()) {
            Some(prost_reflect::Kind::Message(inner)) if wire_type == WireType::LengthDelimited => {
                decode_varint(&mut value)?;
                check_size(&inner, value, depth, allowed)?;
                usize::from(!inner.is_map_entry())
            }
            Some(_) => 0,
            // An unknown group is decoded with all of its fields.
            None if wire_type == WireType::StartGroup => value.len(),
            None => 1,
        };
        *allowed = allowed.checked_sub(cost).ok_or(Error::TooComplex)?;
    }
    Ok(())
}

fn untyped_to_json(value: prost_types::Value) -> Result<Value, Error> {
    Ok(match value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(flag)) => flag.into(),
        Some(Kind::NumberValue(number)) => number_to_json(number)?,
        Some(Kind::StringValue(text)) => text.into(),
        Some(Kind::ListValue(list)) => {
            let items = list.values.into_iter().map(untyped_to_json);
            items.collect::<Result<_, _>>()?
        }
        Some(Kind::StructValue(object)) => {
            let fields = object.fields.into_iter();
            let fields = fields.map(|(key, value)| Ok((key, untyped_to_json(value)?)));
            fields.collect::<Result<_, Error>>()?
        }
    })
}

/// Converts a double. A whole number becomes an integer, which is what Go writes for it.
fn number_to_json(number: f64) -> Result<Value, Error> {
    if !number.is_finite() {
        Err(Error::NotFinite(number))
    } else if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER {
        Ok(json!(number as i64))
    } else {
        Ok(json!(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_does_not_allocate_for_each_untyped_value() {
        let schema = json!({"x-kubernetes-preserve-unknown-fields": true});
        let codec = CustomCodec::new("kontiki.example.com.v1", "Widget", &schema).unwrap();
        let codec = crate::codec::Codec::Custom(codec.into());
        let nested = (0..25).fold(json!(vec![1; 1_000]), |inner, _| json!({"spec": inner}));
        let text = nested.to_string();
        // The first call loads the descriptors.
        codec.encode(text.as_bytes()).unwrap();
        let allocated =
            allocation_counter::measure(|| drop(codec.encode(text.as_bytes()).unwrap()));
        assert!(allocated.count_total < 500, "{allocated:?}");
    }

    #[test]
    fn message_with_too_many_nested_messages_is_rejected() {
        let item = json!({"type": "object", "properties": {"a": {"type": "string"}}});
        let schema = json!({"properties": {"list": {"type": "array", "items": item}}});
        let codec = CustomCodec::new("kontiki.example.com.v1", "Widget", &schema).unwrap();
        let mut one_item = Vec::new();
        let object = Map::from_iter([("list".to_owned(), json!([{}]))]);
        codec.encode(object, &mut one_item);
        let decode = |items| codec.decode(&one_item.repeat(items), Presence::Go);
        assert_eq!(decode(2).unwrap(), json!({"list": [{}, {}]}));
        let too_many = decode(limits::MAX_BODY_OBJECTS + 1).err();
        assert!(matches!(too_many, Some(Error::TooComplex)), "{too_many:?}");
    }
}
