//! [`Codec`]: converts between the JSON of an object and its typed message.

use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_registry::json::set_at;
use kontiki_registry::partial_json::Fields;
pub use kontiki_registry::protobuf::Presence;
use kontiki_registry::protobuf::{self, encode_typed, put_message};
use kontiki_registry::schema::messages::{MessageId, MessageTable};
use kontiki_registry::status::Status;
use kontiki_tree::{Map, Value};
use prost::Message as _;
use prost::bytes::Bytes;

use crate::custom::codec::CustomCodec;
use crate::custom::schema::METADATA_NUMBER;
use crate::partial;

/// The codec of one kind.
#[derive(Clone, Debug)]
pub enum Codec {
    BuiltIn(MessageId),
    Custom(Arc<CustomCodec>),
}

/// The message of any kind, reduced to its metadata.
#[derive(prost::Message)]
struct WithMetadata {
    /// A message can occur in several parts.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    parts: Vec<Bytes>,
}

/// The message of any kind, reduced to its name and namespace.
#[derive(prost::Message)]
struct WithIdentity {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Identity>,
}

/// The fields of `ObjectMeta` that identify an object.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Identity {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub namespace: String,
}

impl Identity {
    /// Reads the identity from the message of any kind, and skips the rest.
    ///
    /// # Errors
    /// Fails if the message is malformed.
    pub fn of(message: &[u8]) -> Result<Self, prost::DecodeError> {
        Ok(WithIdentity::decode(message)?.metadata.unwrap_or_default())
    }
}

pub(crate) fn object_meta() -> MessageId {
    MessageTable::get()
        .find_kind(&Gvk::from_api_version("meta.k8s.io/v1", "ObjectMeta"))
        .expect("the message table has ObjectMeta")
}

impl Codec {
    /// Returns the codec of a built-in kind, or `None` for any other.
    pub fn built_in(kind: &Gvk) -> Option<Self> {
        // The table finds kinds such as `Status` in every group, and a CRD can have their names.
        let is_reserved_group = !kind.group.contains('.') || kind.group.ends_with(".k8s.io");
        let id = MessageTable::get().find_kind(kind);
        id.filter(|_| is_reserved_group).map(Self::BuiltIn)
    }

    /// Converts the JSON text of an object to its message. A custom resource is marked as
    /// [`partial`] if the message cannot hold one of its fields.
    ///
    /// # Errors
    /// Fails if the JSON or the object's name is malformed.
    pub fn encode(&self, json: &[u8]) -> Result<Vec<u8>, Status> {
        let mut out = Vec::with_capacity(json.len());
        let encoded = match self {
            Self::BuiltIn(id) => encode_typed(*id, json, &mut out)
                .or_else(|cause| encode_identity(*id, json, &cause, &mut out)),
            Self::Custom(codec) => encode_custom(codec, json, &mut out),
        };
        encoded.map(|()| out).map_err(|error| {
            Status::internal(&format!(
                "cannot convert an object to its typed message: {error}; read it as JSON with \
                 kontiki.api.v1.Resources"
            ))
        })
    }

    /// Converts a message to the JSON of an object, without `apiVersion` and `kind`. A field that
    /// the kind does not have gets the key `#NUMBER`, so that field validation reports it.
    ///
    /// # Errors
    /// Fails if the message is malformed or too large.
    pub fn decode(&self, message: Bytes, presence: Presence) -> Result<Value, Status> {
        let decode_built_in = |id, bytes: &[u8]| {
            protobuf::decode_typed(id, bytes, presence)
                .map_err(|error| Status::new(error.code(), format!("object: {error}")))
        };
        match self {
            Self::BuiltIn(id) => decode_built_in(*id, &message),
            Self::Custom(codec) => {
                let mut object = codec.decode(&message, presence).map_err(malformed)?;
                let metadata = WithMetadata::decode(message).map_err(malformed)?.parts;
                object["metadata"] = decode_built_in(object_meta(), &metadata.concat())?;
                Ok(object)
            }
        }
    }
}

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::bad_request(format!("object: {error}"))
}

/// Encodes only which object it is, and the marker. Failing would fail the list of all others.
fn encode_identity(
    id: MessageId,
    json: &[u8],
    cause: &serde_json::Error,
    out: &mut Vec<u8>,
) -> serde_json::Result<()> {
    const IDENTITY: Fields = Fields::Only(&[("metadata", Fields::ScalarsAnd(&[]))]);
    let mut object = IDENTITY.parse(json)?;
    let reason = format!(
        "a field does not fit its protobuf type: {:.200}",
        cause.to_string()
    );
    set_at(
        &mut object,
        &["metadata", partial::FIELD],
        partial::marker(&reason),
    );
    out.clear();
    encode_typed(id, &serde_json::to_vec(&object)?, out)
}

fn encode_custom(codec: &CustomCodec, json: &[u8], out: &mut Vec<u8>) -> serde_json::Result<()> {
    let mut object: Map = serde_json::from_slice(json)?;
    let mut metadata = match object.remove("metadata") {
        Some(Value::Object(metadata)) => metadata,
        _ => Map::new(),
    };
    if let Some(omission) = codec.encode(object, out) {
        metadata.insert(partial::FIELD.into(), partial::marker(&omission));
    }
    let fields_bytes = out.len();
    let metadata = serde_json::to_vec(&metadata)?;
    put_message(out, METADATA_NUMBER, |out| {
        encode_typed(object_meta(), &metadata, out)
    })?;
    // Like any other message, this one begins with its metadata.
    out.rotate_left(fields_bytes);
    Ok(())
}
