//! Converts between the JSON of a custom resource and its message. `metadata` has the message of
//! built-in kinds, so the caller converts it.

use std::collections::BTreeSet;

use kontiki_registry::protobuf::Presence;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, ReflectMessage as _,
};
use prost_types::value::Kind;
use serde_json::{Map, Value, json};

use super::schema::{self, COMMON_FIELDS, METADATA_NUMBER, OTHER_FIELDS, OTHER_FIELDS_NUMBER};
use crate::descriptor;

/// A double holds every integer up to this one exactly.
const MAX_EXACT_INTEGER: f64 = (1_u64 << 53) as f64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot derive a message from the CRD's schema: {0}")]
    Schema(#[from] prost_reflect::DescriptorError),
    #[error("the object does not match its CRD's schema: {0}")]
    Mismatch(#[from] serde_json::Error),
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    #[error("JSON has no number {0}")]
    NotFinite(f64),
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

    /// Appends all fields of an object except its type and metadata.
    pub(crate) fn encode(
        &self,
        mut object: Map<String, Value>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        object.retain(|key, _| !COMMON_FIELDS.contains(&key.as_str()));
        if self.message.get_field(OTHER_FIELDS_NUMBER).is_some() {
            let is_declared = |key: &str| {
                key != OTHER_FIELDS && self.message.get_field_by_json_name(key).is_some()
            };
            let (declared, other): (Map<_, _>, Map<_, _>) =
                object.into_iter().partition(|(key, _)| is_declared(key));
            object = declared;
            object.insert(OTHER_FIELDS.into(), other.into());
        }
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let object = Value::Object(object);
        let message =
            DynamicMessage::deserialize_with_options(self.message.clone(), object, &options)?;
        out.extend(message.encode_to_vec());
        Ok(())
    }

    /// Decodes all fields of an object except its metadata. A field that the schema lacks gets the
    /// key `#NUMBER`.
    pub(crate) fn decode(&self, bytes: &[u8], presence: Presence) -> Result<Value, Error> {
        let message = DynamicMessage::decode(self.message.clone(), bytes)?;
        let mut object = self.fields_to_json(&message, presence)?;
        object.remove(&format!("#{METADATA_NUMBER}"));
        if self.message.get_field(OTHER_FIELDS_NUMBER).is_some()
            && let Some(Value::Object(mut other)) = object.remove(OTHER_FIELDS)
        {
            other.append(&mut object);
            object = other;
        }
        Ok(object.into())
    }

    fn fields_to_json(
        &self,
        message: &DynamicMessage,
        presence: Presence,
    ) -> Result<Map<String, Value>, Error> {
        let mut object = Map::new();
        for field in message.descriptor().fields() {
            let is_implied =
                presence == Presence::Go && self.required_collections.contains(field.full_name());
            if message.has_field(&field) || is_implied {
                let value = self.to_json(&message.get_field(&field), presence)?;
                object.insert(field.json_name().to_owned(), value);
            }
        }
        for unknown in message.unknown_fields() {
            object.insert(format!("#{}", unknown.number()), true.into());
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
                    object.insert(key.to_owned(), self.to_json(value, presence)?);
                }
                object.into()
            }
            other => unreachable!("no schema is mapped to the type of {other:?}"),
        })
    }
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
