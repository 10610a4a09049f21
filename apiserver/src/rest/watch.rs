//! Encodes a watch as a stream of events: JSON lines, or length-prefixed protobuf messages.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::stream;
use http::Response;
use kontiki_base::object::Gvk;
use kontiki_base::{Code, Revision};
use kontiki_registry::protobuf;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::protobuf::MessageEncoder;
use super::render::{RenderOptions, to_partial_metadata, to_table};
use crate::error::Result;
use crate::memory;
use crate::request::negotiate::{MEDIA_TYPES, MediaType, ResponseFormat, View};
use crate::response::basic::respond;
use crate::storage::cache::change::{CachedObject, EventType, encode_watch_event};
use crate::storage::versions::{
    is_object_served_as_stored, parse_event_object, served_bytes, to_served_version,
};
use crate::verbs::watch::{Watch, WatchItem};

const PROTOBUF_STREAM_CONTENT_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// A frame takes no further events once they need this much memory.
const FRAME_WORK_BYTES: usize = 1 << 20;

/// Encodes an event as a length-prefixed protobuf message.
fn protobuf_frame(
    event_type: &str,
    object: &Value,
) -> std::result::Result<Bytes, protobuf::EncodeError> {
    let text = |key: &str| object[key].as_str().unwrap_or_default();
    let kind = Gvk::from_api_version(text("apiVersion"), text("kind"));
    let message = protobuf::encode_message(&kind, object)?;
    Ok(protobuf::watch_frame(event_type, &kind, &message).into())
}

struct WatchEncoder {
    format: ResponseFormat,
    render: RenderOptions,
    /// `None` if the format is not protobuf.
    messages: Option<MessageEncoder>,
    /// Only the first Table of a watch includes the column definitions.
    columns_sent: bool,
}

impl WatchEncoder {
    /// Encodes and removes the first events of `pending`. One transaction can have hundreds of
    /// large ones.
    async fn encode_some(
        &mut self,
        resource_type: &ResourceType,
        pending: &mut Vec<WatchItem>,
    ) -> Result<Bytes> {
        let is_rendered = self.format != ResponseFormat::default();
        let mut bytes = 0;
        let mut count = 0;
        while let Some(item) = pending.get(count).filter(|_| bytes < FRAME_WORK_BYTES) {
            let messages = self.messages.as_ref();
            bytes += messages
                .and_then(|messages| messages.bytes_to_send(item.encodings()?))
                .unwrap_or_else(|| item.bytes_to_serve(resource_type, is_rendered));
            count += 1;
        }
        memory::reserve_for_response(bytes).await?;
        let rest = pending.split_off(count);
        Ok(self.encode_batch(resource_type, &std::mem::replace(pending, rest)))
    }

    fn encode_batch(&mut self, resource_type: &ResourceType, items: &[WatchItem]) -> Bytes {
        if let [only] = items {
            return self.encode_item(resource_type, only);
        }
        let mut out = BytesMut::new();
        for item in items {
            out.extend_from_slice(&self.encode_item(resource_type, item));
        }
        out.freeze()
    }

    fn encode_item(&mut self, resource_type: &ResourceType, item: &WatchItem) -> Bytes {
        if let Some(frame) = self.encode_cached_protobuf(item) {
            return frame;
        }
        match item {
            WatchItem::Initial(object) if self.can_send_cached(resource_type, Some(object)) => {
                object.event_line(EventType::Added)
            }
            WatchItem::Initial(object) => {
                self.encode_served(resource_type, "ADDED", &served_bytes(resource_type, object))
            }
            WatchItem::Change(event_type, change)
                if self.can_send_cached(resource_type, change.event_object(*event_type)) =>
            {
                change.event_line(*event_type)
            }
            WatchItem::Change(event_type, change) => self.encode_stored(
                resource_type,
                *event_type,
                &change.object_bytes(*event_type),
            ),
            WatchItem::Bookmark(revision, initial_end) => {
                let object = self.bookmark_object(resource_type, *revision, *initial_end);
                self.encode_event("BOOKMARK", &object)
            }
        }
    }

    /// Returns `None` if the format is not protobuf, or the event has no object.
    fn encode_cached_protobuf(&self, item: &WatchItem) -> Option<Bytes> {
        let messages = self.messages.as_ref()?;
        let (event_type, message) = match item {
            WatchItem::Initial(object) => (EventType::Added, messages.encode_object(object)),
            WatchItem::Change(event_type, change) => {
                (*event_type, messages.encode_change(*event_type, change))
            }
            WatchItem::Bookmark(..) => return None,
        };
        Some(match message {
            Ok(message) => {
                protobuf::watch_frame(event_type.as_str(), &messages.kind, &message).into()
            }
            Err(status) => self.encode_event("ERROR", &status.to_json()),
        })
    }

    /// Returns whether the object's cached JSON can be sent unchanged.
    fn can_send_cached(&self, resource_type: &ResourceType, object: Option<&CachedObject>) -> bool {
        let is_full_json = self.format.view == View::Full && self.format.media == MediaType::Json;
        is_full_json
            && object.is_some_and(|object| is_object_served_as_stored(resource_type, object))
    }

    fn encode_event(&self, event_type: &str, object: &Value) -> Bytes {
        if self.format.media == MediaType::Json {
            return encode_watch_event(event_type, object.to_string().as_bytes());
        }
        protobuf_frame(event_type, object).unwrap_or_else(|error| {
            // Send an error instead of skipping the event, which would leave the client with a
            // wrong state.
            tracing::error!(%error, "cannot encode a watch event as protobuf");
            let status =
                Status::internal(&format!("cannot encode a watch event as protobuf: {error}"));
            protobuf_frame("ERROR", &status.to_json()).unwrap_or_default()
        })
    }

    fn encode_stored(
        &mut self,
        resource_type: &ResourceType,
        event_type: EventType,
        stored: &[u8],
    ) -> Bytes {
        match parse_event_object(resource_type, stored) {
            Ok(value) => self.encode_served(
                resource_type,
                event_type.as_str(),
                to_served_version(resource_type, value)
                    .to_string()
                    .as_bytes(),
            ),
            Err(status) => self.encode_event("ERROR", &status.to_json()),
        }
    }

    /// Encodes an event for an object that is already in the served version, applying the
    /// negotiated view and encoding.
    fn encode_served(
        &mut self,
        resource_type: &ResourceType,
        event_type: &str,
        object: &[u8],
    ) -> Bytes {
        if self.format.view == View::Full && self.format.media == MediaType::Json {
            return encode_watch_event(event_type, object);
        }
        match parse_event_object(resource_type, object) {
            Ok(value) => {
                let rendered = self.apply_view(resource_type, &value);
                self.encode_event(event_type, &rendered)
            }
            Err(status) => self.encode_event("ERROR", &status.to_json()),
        }
    }

    fn apply_view(&mut self, resource_type: &ResourceType, value: &Value) -> Value {
        match self.format.view {
            View::Full => value.clone(),
            View::PartialMetadata(version) | View::PartialMetadataList(version) => {
                to_partial_metadata(value, version)
            }
            View::Table(version) => {
                let meta = json!({"resourceVersion": value["metadata"]["resourceVersion"]});
                let mut rendered = to_table(resource_type, &[value], meta, &self.render, version);
                if std::mem::replace(&mut self.columns_sent, true) {
                    rendered["columnDefinitions"] = Value::Null;
                }
                rendered
            }
        }
    }

    fn bookmark_object(
        &mut self,
        resource_type: &ResourceType,
        revision: Revision,
        initial_end: bool,
    ) -> Value {
        let mut meta = json!({"resourceVersion": revision.to_resource_version()});
        if initial_end {
            meta["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({
            "kind": resource_type.kind,
            "apiVersion": resource_type.api_version(),
            "metadata": meta,
        });
        self.apply_view(resource_type, &object)
    }
}

/// Rejects a format in which the resource's events cannot be encoded, before the watch starts.
pub(crate) fn check_format(resource_type: &ResourceType, format: ResponseFormat) -> Result<()> {
    let is_supported = match format.media {
        MediaType::Json => true,
        MediaType::Yaml => false,
        MediaType::Protobuf if format.view != View::Full => true,
        MediaType::Protobuf => !matches!(
            protobuf::encode(&resource_type.gvk(), &json!({})),
            Err(protobuf::EncodeError::UnknownKind(_))
        ),
    };
    if is_supported {
        Ok(())
    } else {
        Err(Status::not_acceptable(MEDIA_TYPES))
    }
}

pub(crate) fn watch_response(
    resource_type: std::sync::Arc<ResourceType>,
    format: ResponseFormat,
    render: RenderOptions,
    watch: Result<Watch>,
) -> Result<Response<Body>> {
    check_format(&resource_type, format)?;
    let content_type = if format.media == MediaType::Json {
        MediaType::Json.content_type()
    } else {
        PROTOBUF_STREAM_CONTENT_TYPE
    };
    let format = ResponseFormat {
        pretty: false,
        ..format
    };
    let encoder = WatchEncoder {
        format,
        messages: MessageEncoder::new(&resource_type, format, &render.encoding_budget),
        render,
        columns_sent: false,
    };
    let watch = match watch {
        Ok(watch) => watch,
        // Report an expired revision as an ERROR event inside the watch, which makes the client
        // relist.
        Err(status) if status.code == Code::Compacted => {
            return Ok(respond(
                200,
                content_type,
                encoder.encode_event("ERROR", &status.to_json()),
            ));
        }
        // Respond like a kube-apiserver without storage: on 429, client-go backs off and resumes.
        // On any other error it would relist.
        Err(status) if status.code == Code::NoLeader => {
            return Err(Status::too_many_requests(status.message, 1));
        }
        Err(status) => return Err(status),
    };
    let events = stream::unfold(
        Some((watch, encoder, resource_type, Vec::new())),
        |state| async move {
            let (mut watch, mut encoder, resource_type, mut pending) = state?;
            let refilled = if pending.is_empty() {
                watch.next().await?.map(|items| pending = items)
            } else {
                Ok(())
            };
            let events = match refilled {
                Ok(()) => match encoder.encode_some(&resource_type, &mut pending).await {
                    Ok(events) => events,
                    // Initial objects are not in the order of their revisions, so the client must
                    // list again.
                    Err(status) if matches!(pending[0], WatchItem::Initial(_)) => {
                        let expired = Status::expired(status.message).to_json();
                        return Some((Ok(encoder.encode_event("ERROR", &expired)), None));
                    }
                    Err(_) => return None,
                },
                Err(status) if status.code == Code::Compacted => {
                    encoder.encode_event("ERROR", &status.to_json())
                }
                // Closing the stream makes clients resume from their last resourceVersion. An ERROR
                // event would make them relist.
                Err(_) => return None,
            };
            Some((
                Ok::<_, std::convert::Infallible>(events),
                Some((watch, encoder, resource_type, pending)),
            ))
        },
    );
    Ok(respond(200, content_type, Body::from_stream(events)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `WatchEvent` of `k8s.io/apimachinery/pkg/apis/meta/v1`.
    #[derive(Clone, PartialEq, prost::Message)]
    struct WatchEvent {
        #[prost(string, tag = "1")]
        kind: String,
        #[prost(message, optional, tag = "2")]
        object: Option<RawExtension>,
    }

    /// `RawExtension` of `k8s.io/apimachinery/pkg/runtime`: an embedded object in its protobuf
    /// envelope.
    #[derive(Clone, PartialEq, prost::Message)]
    struct RawExtension {
        #[prost(bytes = "vec", tag = "1")]
        raw: Vec<u8>,
    }

    #[test]
    fn unreadable_object_becomes_an_error_event() {
        let resource_type = kontiki_registry::resource_table::Registry::builtin()
            .resource("", "v1", "configmaps")
            .unwrap();
        let render = RenderOptions {
            include: crate::rest::render::parse_include_object("").unwrap(),
            custom: None,
            now: 0,
            encoding_budget: Default::default(),
        };
        let mut encoder = WatchEncoder {
            format: ResponseFormat::default(),
            messages: None,
            render,
            columns_sent: false,
        };
        let event: Value = serde_json::from_slice(&encoder.encode_stored(
            &resource_type,
            EventType::Modified,
            b"{",
        ))
        .unwrap();
        assert_eq!(event["type"], "ERROR");
        assert_eq!(event["object"]["code"], 500);
    }

    #[test]
    fn protobuf_event_is_length_prefixed() {
        let expired = Status::expired("too old").to_json();
        for (event_type, object) in [
            (
                "ADDED",
                json!({
                    "apiVersion": "v1",
                    "kind": "ConfigMap",
                    "metadata": { "name": "a" },
                    "data": { "k": "v" },
                }),
            ),
            ("ERROR", expired),
        ] {
            let bytes = protobuf_frame(event_type, &object).unwrap();
            let (length, message) = bytes.split_at(4);
            assert_eq!(length, u32::try_from(message.len()).unwrap().to_be_bytes());
            let event: WatchEvent = prost::Message::decode(message).unwrap();
            let (gvk, decoded) = protobuf::decode(&event.object.unwrap().raw).unwrap();
            assert_eq!(
                (event.kind.as_str(), gvk.kind.as_str()),
                (event_type, object["kind"].as_str().unwrap())
            );
            assert_eq!(
                (&decoded["data"], &decoded["code"]),
                (&object["data"], &object["code"])
            );
        }
    }
}
