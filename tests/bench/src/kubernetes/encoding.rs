//! Sends REST requests in the encodings that client-go uses, and splits the responses.

use std::sync::LazyLock;

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use kontiki_base::object::Gvk;
use kontiki_client::kube::{KubeClient, Method, error_for_status};
use kontiki_registry::protobuf;
use kontiki_registry::resource_table::Registry;
use prost::Message;
use serde_json::Value;

/// The size of the prefix of each event in a watch with protobuf.
const EVENT_PREFIX_BYTES: usize = 4;

/// The encoding of objects. Patches are always JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Encoding {
    /// As client-go, controller-runtime and the kubelet
    Protobuf,
    /// As clients in other languages, and all clients of custom resources
    Json,
}

impl Encoding {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Protobuf => "protobuf",
            Self::Json => "json",
        }
    }

    /// client-go also accepts JSON, but then the measured encoding would be up to the server.
    fn accept(self) -> &'static str {
        match self {
            Self::Protobuf => protobuf::MEDIA_TYPE,
            Self::Json => "application/json",
        }
    }

    /// Sends a request, and fails unless the response is a success.
    pub(super) async fn request(
        self,
        kube: &KubeClient,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<reqwest::Response> {
        let response = if self == Self::Protobuf && method == Method::POST {
            let object = kontiki_tree::ToValue::to_value(body);
            let body = protobuf::encode(kind_in(path)?, &object)?;
            let body = Some((protobuf::MEDIA_TYPE, body.into()));
            kube.request_encoded(method, path, self.accept(), body)
                .await
        } else {
            kube.request(method, path, self.accept(), body).await
        };
        error_for_status(response?).await
    }

    /// Like [`Self::request`], and reads the response.
    pub(super) async fn send(
        self,
        kube: &KubeClient,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Bytes> {
        Ok(self
            .request(kube, method, path, body)
            .await?
            .bytes()
            .await?)
    }

    /// Removes the first event of a watch from `buffer` if it is complete.
    pub(super) fn split_event(self, buffer: &mut BytesMut) -> Option<Bytes> {
        if self == Self::Json {
            let end = memchr::memchr(b'\n', buffer)?;
            return Some(buffer.split_to(end + 1).freeze());
        }
        let length = u32::from_be_bytes(*buffer.first_chunk::<EVENT_PREFIX_BYTES>()?) as usize;
        if buffer.len() < EVENT_PREFIX_BYTES + length {
            return None;
        }
        buffer.advance(EVENT_PREFIX_BYTES);
        Some(buffer.split_to(length).freeze())
    }
}

/// Returns the kind of the objects in the collection at `path`.
fn kind_in(path: &str) -> Result<&'static Gvk> {
    static KINDS: LazyLock<Vec<(String, String, Gvk)>> = LazyLock::new(|| {
        let registry = Registry::builtin();
        let types = registry.resource_types();
        let with_path = types.map(|resource| {
            let kind = resource.gvk();
            let root = if kind.group.is_empty() { "api" } else { "apis" };
            let prefix = format!("/{root}/{}/", kind.api_version());
            (prefix, format!("/{}", resource.plural), kind)
        });
        let binding = Gvk::from_api_version("v1", "Binding");
        with_path
            .chain([("/api/v1/".into(), "/binding".into(), binding)])
            .collect()
    });
    let mut kinds = KINDS.iter();
    let found =
        kinds.find(|(prefix, suffix, _)| path.ends_with(suffix) && path.starts_with(prefix));
    Ok(&found
        .with_context(|| format!("{path} is not a built-in collection"))?
        .2)
}

/// The `runtime.Unknown` around each object.
#[derive(prost::Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(prost::Message)]
struct WatchEvent {
    #[prost(string, tag = "1")]
    event_type: String,
    #[prost(message, required, tag = "2")]
    object: RawExtension,
}

#[derive(prost::Message)]
struct RawExtension {
    #[prost(bytes = "bytes", tag = "1")]
    raw: Bytes,
}

/// Any object, of which only its identity is decoded.
#[derive(prost::Message)]
pub(super) struct PartialObject {
    #[prost(message, required, tag = "1")]
    pub(super) metadata: PartialMetadata,
}

#[derive(prost::Message)]
pub(super) struct PartialMetadata {
    #[prost(string, tag = "5")]
    pub(super) uid: String,
    #[prost(string, tag = "6")]
    pub(super) resource_version: String,
}

/// Decodes the body of a response in protobuf.
pub(super) fn decode_object<T: Message + Default>(body: &Bytes) -> Result<T> {
    ensure!(
        protobuf::is_enveloped(body),
        "the server did not respond in protobuf"
    );
    let envelope = Envelope::decode(body.slice(protobuf::MAGIC.len()..))?;
    Ok(T::decode(envelope.raw)?)
}

/// Decodes a watch event in protobuf into its type and its object. Fails for an `ERROR` event.
pub(super) fn decode_event<T: Message + Default>(event: Bytes) -> Result<(String, T)> {
    let WatchEvent { event_type, object } = WatchEvent::decode(event)?;
    if event_type == "ERROR" {
        anyhow::bail!("a watch sent {}", protobuf::decode(&object.raw)?.1);
    }
    Ok((event_type, decode_object(&object.raw)?))
}
