//! Converts between the Kubernetes protobuf encoding and JSON values, driven by the
//! [`MessageTable`].
//!
//! A body is the magic number `k8s\0` followed by a `runtime.Unknown` envelope, which names the
//! kind and carries the message. Decoding yields the JSON that Go would print for the decoded
//! object, without the fields that mean "not set". Encoding yields the bytes that Go would write.

mod decode;
mod encode;
mod wire;

pub use decode::Presence;
pub use encode::{encode_envelope, encode_text, encode_typed, envelope_around, watch_frame};
use kontiki_base::object::Gvk;
use kontiki_base::{Code, limits};
use kontiki_tree::Value;
pub(crate) use wire::put_int;
pub use wire::{put_bytes, put_message};

use crate::schema::messages::{MessageId, MessageTable};

pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// The first four bytes of every body.
pub const MAGIC: [u8; 4] = *b"k8s\0";

/// The maximum nesting depth of messages.
pub const MAX_DEPTH: u32 = limits::MAX_PROTOBUF_DEPTH as u32;

/// The maximum number of values in a body. It bounds the memory that a small body of empty messages
/// could allocate.
pub const MAX_VALUES: u32 = limits::MAX_PROTOBUF_VALUES as u32;

/// The reason why a body cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body does not start with [`MAGIC`].
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    MissingMagic,
    /// The bytes end inside a field.
    #[error("unexpected EOF")]
    Truncated,
    /// A varint is longer than 64 bits, or a tag is invalid.
    #[error("proto: illegal tag or integer overflow")]
    BadVarint,
    /// A field's wire type differs from the one in the message table.
    #[error("proto: wrong wireType = {wire_type} for field {field}")]
    WireType {
        /// The wire type that was found.
        wire_type: u8,
        /// JSON name of the field.
        field: &'static str,
    },
    /// A string field is not valid UTF-8.
    #[error("proto: field {0} contains invalid UTF-8")]
    InvalidUtf8(&'static str),
    /// A value cannot be represented in JSON, such as a time after the year 9999.
    #[error("proto: field value out of range: {0}")]
    OutOfRange(&'static str),
    /// Embedded JSON does not parse.
    #[error("invalid embedded JSON: {0}")]
    InvalidJson(String),
    /// The envelope has an unsupported content type or content encoding.
    #[error("unsupported content in protobuf envelope: {0:?}")]
    UnsupportedContent(String),
    /// There is no message for this kind.
    #[error(
        "no kind \"{}\" is registered for version \"{}\" in protobuf",
        .0.kind,
        .0.api_version()
    )]
    UnknownKind(Gvk),
    /// Messages are nested more deeply than [`MAX_DEPTH`].
    #[error("protobuf message is nested too deeply")]
    TooDeep,
    /// The body has more values than [`MAX_VALUES`], or more messages than
    /// [`limits::MAX_BODY_OBJECTS`].
    #[error("protobuf message holds too many values")]
    TooManyValues,
}

impl DecodeError {
    pub const fn code(&self) -> Code {
        match self {
            Self::TooManyValues => Code::TooLarge,
            _ => Code::BadRequest,
        }
    }
}

/// The reason why an object cannot be encoded as protobuf.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// There is no message for this kind.
    #[error("object of kind {0} cannot be encoded as protobuf")]
    UnknownKind(Gvk),
    /// A field has a value of the wrong type.
    #[error("{path}: {cause}")]
    WrongType {
        /// Dotted path of the field.
        path: String,
        cause: String,
    },
}

impl EncodeError {
    /// Returns the error code. A kind without a message is not available as protobuf; any other
    /// error means that an invalid object was stored.
    pub const fn code(&self) -> Code {
        match self {
            Self::UnknownKind(_) => Code::NotAcceptable,
            Self::WrongType { .. } => Code::Internal,
        }
    }
}

/// Returns whether a body starts with [`MAGIC`].
pub fn is_enveloped(body: &[u8]) -> bool {
    body.starts_with(&MAGIC)
}

/// Decodes an enveloped object. Returns its kind, and its JSON with `apiVersion` and `kind` set.
pub fn decode(body: &[u8]) -> Result<(Gvk, Value), DecodeError> {
    decode::decode_envelope(body)
}

/// Decodes a message of a known kind that has no envelope.
pub fn decode_message(gvk: &Gvk, bytes: &[u8]) -> Result<Value, DecodeError> {
    let id = MessageTable::get()
        .find_kind(gvk)
        .ok_or_else(|| DecodeError::UnknownKind(gvk.clone()))?;
    decode::decode_message(id, bytes)
}

/// Decodes a message from a client whose types were generated from `.proto` files.
///
/// Unlike Go's decoder, this keeps a field that the table lacks, under the key `#NUMBER`. Field
/// validation then reports it like any other unknown field.
pub fn decode_typed(id: MessageId, bytes: &[u8], presence: Presence) -> Result<Value, DecodeError> {
    decode::decode_typed(id, bytes, presence)
}

/// Encodes an object with its envelope. Unknown fields are dropped, as in Go.
pub fn encode(gvk: &Gvk, obj: &Value) -> Result<Vec<u8>, EncodeError> {
    encode_json(gvk, &obj.to_json())
}

/// Like [`encode()`], for an object that has already been printed.
pub fn encode_json(gvk: &Gvk, json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let message = encode_text(message_of(gvk)?, json)?;
    Ok(encode_envelope(gvk, &message))
}

/// Encodes an object without an envelope.
pub fn encode_message(gvk: &Gvk, obj: &Value) -> Result<Vec<u8>, EncodeError> {
    encode_text(message_of(gvk)?, &obj.to_json())
}

fn message_of(gvk: &Gvk) -> Result<MessageId, EncodeError> {
    MessageTable::get()
        .find_kind(gvk)
        .ok_or_else(|| EncodeError::UnknownKind(gvk.clone()))
}

#[cfg(test)]
mod tests;
