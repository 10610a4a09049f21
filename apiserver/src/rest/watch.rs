//! A watch as a stream of events: lines of JSON, or protobuf messages with their lengths before them.

use axum::body::Body;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::stream;
use http::Response;
use kontiki_base::object::Gvk;
use kontiki_base::{Code, Revision};
use kontiki_registry::protobuf;
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use serde_json::{Value, json};

use super::respond::{Show, partial, respond, table};
use crate::cache::change::{Cached, EventType, frame};
use crate::error::Result;
use crate::negotiate::{Form, MEDIA_TYPES, Media, View};
use crate::verbs::watch::{Item, Watch, parse_event_object};
use crate::verbs::{bytes_of, is_shown_as_stored, served};

/// What a stream of protobuf messages is called.
const PROTOBUF_STREAM: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// `WatchEvent` of `k8s.io/apimachinery/pkg/apis/meta/v1`.
#[derive(Clone, PartialEq, prost::Message)]
struct WatchEvent {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(message, optional, tag = "2")]
    object: Option<RawExtension>,
}

/// An object in its envelope, within another message.
#[derive(Clone, PartialEq, prost::Message)]
struct RawExtension {
    #[prost(bytes = "vec", tag = "1")]
    raw: Vec<u8>,
}

/// An event as a protobuf message behind its length.
fn protobuf_frame(kind: &str, object: &Value) -> std::result::Result<Bytes, protobuf::EncodeError> {
    let text = |key: &str| object[key].as_str().unwrap_or_default();
    let raw = protobuf::encode(&Gvk::from_api_version(text("apiVersion"), text("kind")), object)?;
    let event = WatchEvent { kind: kind.into(), object: Some(RawExtension { raw }) };
    let length = prost::Message::encoded_len(&event);
    let mut out = BytesMut::with_capacity(length + 4);
    out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    out.put_slice(&prost::Message::encode_to_vec(&event));
    Ok(out.freeze())
}

/// How one watch writes its events.
struct Encoder {
    form: Form,
    show: Show,
    /// A table says its columns once.
    columns_sent: bool,
}

impl Encoder {
    fn events(&mut self, row: &Row, items: &[Item]) -> Bytes {
        if let [only] = items {
            return self.event(row, only);
        }
        let mut out = BytesMut::new();
        for item in items {
            out.extend_from_slice(&self.event(row, item));
        }
        out.freeze()
    }

    fn event(&mut self, row: &Row, item: &Item) -> Bytes {
        match item {
            Item::Present(object) if self.is_plain(row, Some(object)) => object.line(EventType::Added),
            Item::Present(object) => self.shown(row, "ADDED", &bytes_of(row, object)),
            Item::Change(kind, change) if self.is_plain(row, change.shown(*kind)) => change.line(*kind),
            Item::Change(kind, change) => self.converted(row, *kind, &change.object(*kind)),
            Item::Bookmark(revision, initial_end) => {
                let object = self.bookmark(row, *revision, *initial_end);
                self.write("BOOKMARK", &object)
            }
        }
    }

    /// Whether an object is sent as it is kept.
    fn is_plain(&self, row: &Row, object: Option<&Cached>) -> bool {
        let whole = self.form.view == View::Whole && self.form.media == Media::Json;
        whole && object.is_some_and(|object| is_shown_as_stored(row, object))
    }

    fn write(&self, kind: &str, object: &Value) -> Bytes {
        if self.form.media == Media::Json {
            return frame(kind, object.to_string().as_bytes());
        }
        protobuf_frame(kind, object).unwrap_or_else(|error| {
            // A watch that leaves an event out would show something else than what is.
            tracing::error!(%error, "an event cannot be written as protobuf");
            let why = Status::internal(&format!("an event cannot be written as protobuf: {error}"));
            protobuf_frame("ERROR", &why.to_json()).unwrap_or_default()
        })
    }

    fn converted(&mut self, row: &Row, kind: EventType, stored: &[u8]) -> Bytes {
        match parse_event_object(row, stored) {
            Ok(value) => self.shown(row, kind.as_str(), served(row, value).to_string().as_bytes()),
            Err(status) => self.write("ERROR", &status.to_json()),
        }
    }

    /// An object that is not sent as it is.
    fn shown(&mut self, row: &Row, kind: &str, object: &[u8]) -> Bytes {
        if self.form.view == View::Whole && self.form.media == Media::Json {
            return frame(kind, object);
        }
        match parse_event_object(row, object) {
            Ok(value) => {
                let shown = self.view(row, &value);
                self.write(kind, &shown)
            }
            Err(status) => self.write("ERROR", &status.to_json()),
        }
    }

    fn view(&mut self, row: &Row, value: &Value) -> Value {
        match self.form.view {
            View::Whole => value.clone(),
            View::Partial(version) | View::PartialList(version) => partial(value, version),
            View::Table(version) => {
                let meta = json!({"resourceVersion": value["metadata"]["resourceVersion"]});
                let mut shown = table(row, &[value], meta, &self.show, version);
                if std::mem::replace(&mut self.columns_sent, true) {
                    shown["columnDefinitions"] = Value::Null;
                }
                shown
            }
        }
    }

    fn bookmark(&mut self, row: &Row, revision: Revision, initial_end: bool) -> Value {
        let mut meta = json!({"resourceVersion": revision.to_resource_version()});
        if initial_end {
            meta["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({"kind": row.kind, "apiVersion": row.api_version(), "metadata": meta});
        self.view(row, &object)
    }
}

/// Refuses a form that the events of a kind cannot be written in, before there are any.
pub(crate) fn check_form(row: &Row, form: Form) -> Result<()> {
    let writable = match form.media {
        Media::Json => true,
        Media::Yaml => false,
        Media::Protobuf if form.view != View::Whole => true,
        Media::Protobuf => !matches!(protobuf::encode(&row.gvk(), &json!({})), Err(protobuf::EncodeError::UnknownKind(_))),
    };
    if writable { Ok(()) } else { Err(Status::not_acceptable(MEDIA_TYPES)) }
}

/// The answer to a watch request.
pub(crate) fn answer(row: std::sync::Arc<Row>, form: Form, show: Show, watch: Result<Watch>) -> Result<Response<Body>> {
    check_form(&row, form)?;
    let content_type = if form.media == Media::Json { Media::Json.content_type() } else { PROTOBUF_STREAM };
    let form = Form { pretty: false, ..form };
    let encoder = Encoder { form, show, columns_sent: false };
    let watch = match watch {
        Ok(watch) => watch,
        // The connection is a watch already: the client is told within it, and lists again.
        Err(status) if status.code == Code::Compacted => {
            return Ok(respond(200, content_type, encoder.write("ERROR", &status.to_json())));
        }
        // As kube-apiserver without its storage: on 429, client-go backs off and resumes. On any other error it would list everything again.
        Err(status) if status.code == Code::NoLeader => return Err(Status::too_many_requests(status.message, 1)),
        Err(status) => return Err(status),
    };
    let events = stream::unfold((watch, encoder, row), |(mut watch, mut encoder, row)| async move {
        let events = match watch.next().await? {
            Ok(items) => encoder.events(&row, &items),
            Err(status) if status.code == Code::Compacted => encoder.write("ERROR", &status.to_json()),
            // The end of the stream alone tells clients to go on from where they were; an error would have them list everything again.
            Err(_) => return None,
        };
        Some((Ok::<_, std::convert::Infallible>(events), (watch, encoder, row)))
    });
    Ok(respond(200, content_type, Body::from_stream(events)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_object_becomes_an_error_event() {
        let row = kontiki_registry::table::Registry::builtin().resource("", "v1", "configmaps").unwrap();
        let show = Show { include: super::super::respond::include("").unwrap(), custom: None, now: 0 };
        let mut encoder = Encoder { form: Form::default(), show, columns_sent: false };
        let event: Value = serde_json::from_slice(&encoder.converted(&row, EventType::Modified, b"{")).unwrap();
        assert_eq!(event["type"], "ERROR");
        assert_eq!(event["object"]["code"], 500);
    }

    #[test]
    fn a_protobuf_event_is_a_length_and_a_message() {
        let expired = Status::expired("too old").to_json();
        for (kind, object) in
            [("ADDED", json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}})), ("ERROR", expired)]
        {
            let bytes = protobuf_frame(kind, &object).unwrap();
            let (length, message) = bytes.split_at(4);
            assert_eq!(length, u32::try_from(message.len()).unwrap().to_be_bytes());
            let event: WatchEvent = prost::Message::decode(message).unwrap();
            let (gvk, back) = protobuf::decode(&event.object.unwrap().raw).unwrap();
            assert_eq!((event.kind.as_str(), gvk.kind.as_str()), (kind, object["kind"].as_str().unwrap()));
            assert_eq!((&back["data"], &back["code"]), (&object["data"], &object["code"]));
        }
    }
}
