//! Converts the JSON of cached objects to protobuf messages and lists, without parsing it into a
//! tree.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::object::{Gvk, ObjectKey};
use kontiki_registry::protobuf;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::messages::{MessageId, MessageTable};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use crate::error::Result;
use crate::memory::objects::BYTE_COPIES;
use crate::request::negotiate::{MediaType, ResponseFormat, View};
use crate::storage::cache::change::{CachedObject, Change, EventType};
use crate::storage::cache::encodings::{Encoding, EncodingBudget, Encodings, Purpose};
use crate::storage::codec;
use crate::storage::versions::{served_bytes, served_event_bytes};

/// Encodes objects through the cache that all gets, lists and watches share.
pub(super) struct MessageEncoder {
    /// The kind that objects are sent as: their own, or `PartialObjectMetadata`.
    pub(super) kind: Gvk,
    message: MessageId,
    resource_type: Arc<ResourceType>,
    encoding: Encoding,
}

impl MessageEncoder {
    /// Returns `None` if the format is not protobuf, or if there is no message for it.
    pub(super) fn new(
        resource_type: &Arc<ResourceType>,
        format: ResponseFormat,
        budget: &Arc<EncodingBudget>,
    ) -> Option<Self> {
        let (kind, name) = match (format.media, format.view) {
            (MediaType::Protobuf, View::Full) => (resource_type.gvk(), "protobuf"),
            // The message is the same in all versions, and has no field for the rest of an object.
            (
                MediaType::Protobuf,
                View::PartialMetadata(version) | View::PartialMetadataList(version),
            ) => (
                Gvk::from_api_version(&format!("meta.k8s.io/{version}"), "PartialObjectMetadata"),
                "protobuf-metadata",
            ),
            _ => return None,
        };
        Some(Self {
            message: MessageTable::get().find_kind(&kind)?,
            kind,
            resource_type: resource_type.clone(),
            encoding: Encoding::new(budget, resource_type, name),
        })
    }

    /// Returns how much memory it takes to send an object, if it is already encoded.
    pub(super) fn bytes_to_send(&self, encodings: &Encodings) -> Option<usize> {
        Some(BYTE_COPIES * self.encoding.get(encodings)?.len())
    }

    /// Returns the message of an object, without an envelope.
    pub(super) fn encode_object(&self, object: &CachedObject) -> Result<Bytes> {
        let encode = || self.encode(&served_bytes(&self.resource_type, object));
        self.encoding
            .get_or_encode(&object.encodings, Purpose::Read, encode)
    }

    /// Returns the message of an event's object, without an envelope.
    pub(super) fn encode_change(&self, event_type: EventType, change: &Change) -> Result<Bytes> {
        let encode = || {
            self.encode(&served_event_bytes(
                &self.resource_type,
                event_type,
                change,
            )?)
        };
        self.encoding
            .get_or_encode(change.encodings(event_type), Purpose::Event, encode)
    }

    fn encode(&self, json: &[u8]) -> Result<Bytes> {
        let message = protobuf::encode_text(self.message, json).map_err(|error| {
            let resource = self.resource_type.group_resource();
            let metadata = codec::metadata_of(json).unwrap_or_default();
            let metadata: Value = serde_json::from_slice(metadata).unwrap_or_default();
            let text = |field: &str| metadata[field].as_str().unwrap_or_default();
            let key = ObjectKey::new(text("namespace"), text("name"));
            tracing::error!(resource, %key, %error, "cannot encode a stored object as protobuf");
            Status::internal(&format!(
                "cannot encode {resource} {key} as protobuf: {error}; read and correct it as JSON"
            ))
        })?;
        Ok(message.into())
    }
}

/// The message of a list, with its items still to be filled in.
pub(super) struct ProtobufList {
    kind: Gvk,
    items_number: u32,
    pub(super) messages: MessageEncoder,
}

impl ProtobufList {
    /// Returns `None` if the format is not protobuf, or if there is no message for it.
    pub(super) fn new(
        resource_type: &Arc<ResourceType>,
        format: ResponseFormat,
        budget: &Arc<EncodingBudget>,
    ) -> Option<Self> {
        let messages = MessageEncoder::new(resource_type, format, budget)?;
        let kind = Gvk {
            kind: match format.view {
                View::Full => resource_type.list_kind.clone(),
                _ => "PartialObjectMetadataList".into(),
            },
            ..messages.kind.clone()
        };
        let table = MessageTable::get();
        let items = table.message(table.find_kind(&kind)?).json_field("items")?;
        Some(Self {
            kind,
            items_number: items.number,
            messages,
        })
    }

    pub(super) fn encode_items(&self, items: &[Arc<CachedObject>]) -> Result<Bytes> {
        let mut out = Vec::with_capacity(items.iter().map(|object| object.json_len()).sum());
        for object in items {
            let message = self.messages.encode_object(object)?;
            protobuf::put_bytes(&mut out, self.items_number, &message);
        }
        Ok(out.into())
    }

    /// Returns what goes before and after the items. `empty` is the list without them.
    pub(super) fn encode_around(
        &self,
        empty: &Value,
        items_bytes: usize,
    ) -> Result<(Bytes, Bytes)> {
        let meta = protobuf::encode_message(&self.kind, empty)
            .map_err(|error| Status::internal(&format!("cannot encode a list: {error}")))?;
        let (head, tail) = protobuf::envelope_around(&self.kind, meta.len() + items_bytes);
        // The items come first only in the PartialObjectMetadataList of v1beta1.
        Ok(if self.items_number == 1 {
            (head.into(), [meta, tail].concat().into())
        } else {
            ([head, meta].concat().into(), tail.into())
        })
    }
}
