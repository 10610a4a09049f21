//! [`ObjectEncoder`]: applies a field mask and an encoding to the JSON objects of a response.

use std::sync::Arc;

use bytes::Bytes;
use futures::{TryFutureExt as _, TryStreamExt as _};
use kontiki_base::object::Gvk;
use kontiki_proto::api;
use kontiki_proto::memory::SMALL_BYTES;
use kontiki_registry::protobuf;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_typed::codec::Codec;
use kontiki_typed::mask::{FieldMask, Shape};

use super::encoding_cache::EncodingCache;
use super::streams::{ResponseStream, regrouped};
use crate::error::Result;
use crate::memory::objects::{BYTE_COPIES, READ_COPIES};
use crate::memory::{self, estimate};
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;

#[derive(Clone)]
pub(super) enum Format {
    Json,
    /// Kubernetes' protobuf envelope for built-in kinds, and JSON for all others.
    Envelope(Arc<Storage>),
    /// The message of a typed service.
    Typed(Codec),
}

impl Format {
    pub(super) fn of(encoding: api::Encoding, storage: &Arc<Storage>) -> Self {
        match encoding {
            api::Encoding::Json => Self::Json,
            api::Encoding::Protobuf => Self::Envelope(storage.clone()),
        }
    }
}

pub(super) struct ObjectEncoder {
    format: Format,
    mask: Option<FieldMask>,
    /// Is equal for two encoders only if they give the same result for an object.
    cache_key: Arc<str>,
    cache: Arc<EncodingCache>,
}

/// Returns the shape of the objects of a resource or its subresource.
fn shape_of<'a>(resource_type: &'a ResourceType, subresource: &str) -> Shape<'a> {
    let own_kind = resource_type.gvk();
    let kind = resource_type
        .subresource(subresource)
        .map_or(&own_kind, |s| &s.gvk);
    match (&resource_type.custom_schema, Codec::built_in(kind)) {
        (Some(schema), _) if *kind == own_kind => Shape::Custom(schema.root()),
        (_, Some(Codec::BuiltIn(id))) => Shape::BuiltIn(id),
        _ => Shape::Unknown,
    }
}

impl ObjectEncoder {
    /// `resource_type` is `None` if this server does not know the objects' fields.
    pub(super) fn new(
        cache: &Arc<EncodingCache>,
        format: Format,
        fields: &[String],
        resource_type: Option<&ResourceType>,
        subresource: &str,
    ) -> Result<Self> {
        let shape = match resource_type {
            Some(resource_type) if !fields.is_empty() => shape_of(resource_type, subresource),
            _ => Shape::Unknown,
        };
        let mask = FieldMask::parse(fields, shape)?;
        memory::keep(estimate::of_field_mask(fields))?;
        let schema = resource_type.and_then(|t| Some(t.custom_schema.as_ref()?.hash()));
        let name = match format {
            Format::Json => "json",
            Format::Envelope(_) => "envelope",
            Format::Typed(_) => "typed",
        };
        Ok(Self {
            format,
            mask,
            cache_key: format!("{name} {} {}", schema.unwrap_or(0), fields.join(",")).into(),
            cache: cache.clone(),
        })
    }

    fn changes_nothing(&self) -> bool {
        self.mask.is_none() && matches!(self.format, Format::Json)
    }

    /// Reserves memory to encode these objects one after another, for one message.
    async fn reserve(&self, objects: &[api::Object]) -> Result<()> {
        if self.changes_nothing() {
            return Ok(());
        }
        let length: usize = objects.iter().map(|object| object.raw.len()).sum();
        let large = objects
            .iter()
            .filter(|object| object.raw.len() > SMALL_BYTES);
        let parsed = large.map(|object| estimate::of_json(&object.raw)).max();
        memory::reserve_for_response(BYTE_COPIES * length + READ_COPIES * parsed.unwrap_or(0)).await
    }

    /// Encodes the response to a get.
    pub(super) async fn encode_read(&self, object: api::Object) -> Result<api::Object> {
        self.reserve(std::slice::from_ref(&object)).await?;
        self.encode_shared(object)
    }

    /// Encodes an object that no other client is likely to read soon.
    pub(super) fn encode(&self, object: api::Object) -> Result<api::Object> {
        // A large `Transact` response omits the contents of some objects.
        if self.changes_nothing() || object.raw.is_empty() {
            return Ok(object);
        }
        let raw = self.convert(&object)?;
        Ok(with_raw(object, raw))
    }

    /// Encodes an object from the watch cache that other clients may read too.
    fn encode_shared(&self, object: api::Object) -> Result<api::Object> {
        if self.changes_nothing() {
            return Ok(object);
        }
        let convert = || self.convert(&object);
        let raw = self
            .cache
            .get_or_encode(&object.raw, &self.cache_key, convert)?;
        Ok(with_raw(object, raw))
    }

    fn convert(&self, object: &api::Object) -> Result<Bytes> {
        let masked = self.mask.as_ref().map(|mask| mask.apply(&object.raw));
        let masked = masked
            .transpose()
            .map_err(|error| Status::internal(&format!("cannot apply the field mask: {error}")))?;
        let json = masked.map_or_else(|| object.raw.clone(), Bytes::from);
        match &self.format {
            Format::Json => Ok(json),
            Format::Typed(codec) => Ok(codec.encode(&json)?.into()),
            Format::Envelope(storage) => {
                let kind = Gvk::from_api_version(&object.api_version, &object.kind);
                let is_custom = storage.kinds().custom_resources.contains_key(&kind);
                let Some(codec) = Codec::built_in(&kind).filter(|_| !is_custom) else {
                    return Ok(json);
                };
                let message = codec.encode(&json)?;
                let (head, tail) = protobuf::envelope_around(&kind, message.len());
                Ok([head, message, tail].concat().into())
            }
        }
    }

    /// Encodes the objects of a list.
    pub(super) fn encode_list(
        self,
        list: ResponseStream<api::ListResponse>,
    ) -> ResponseStream<api::ListResponse> {
        if self.changes_nothing() {
            return list;
        }
        regrouped(self.encode_stream(list, |encoder, mut message| async move {
            encoder.reserve(&message.items).await?;
            let items = message.items.into_iter().map(|item| encoder.encode(item));
            message.items = items.collect::<Result<_>>()?;
            Ok(message)
        }))
    }

    fn encode_stream<T: Send + 'static, F>(
        self,
        messages: ResponseStream<T>,
        encode: fn(Arc<Self>, T) -> F,
    ) -> ResponseStream<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let encoder = Arc::new(self);
        Box::pin(
            messages.and_then(move |message| {
                encode(encoder.clone(), message).map_err(|e| to_tonic(&e))
            }),
        )
    }

    pub(super) fn encode_watch(
        self,
        watch: ResponseStream<api::WatchResponse>,
    ) -> ResponseStream<api::WatchResponse> {
        if self.changes_nothing() {
            return watch;
        }
        self.encode_stream(watch, |encoder, event| async move {
            encoder.encode_event(event).await
        })
    }

    pub(super) async fn encode_event(
        &self,
        mut event: api::WatchResponse,
    ) -> Result<api::WatchResponse> {
        self.reserve(event.object.as_slice()).await?;
        // The initial objects of a watch would push the recent events out of the cache.
        event.object = match event.object {
            Some(object) if event.revision == 0 => Some(self.encode(object)?),
            Some(object) => Some(self.encode_shared(object)?),
            None => None,
        };
        Ok(event)
    }
}

fn with_raw(mut object: api::Object, raw: Bytes) -> api::Object {
    if protobuf::is_enveloped(&raw) {
        object.set_encoding(api::Encoding::Protobuf);
    }
    api::Object { raw, ..object }
}
