//! [`ObjectEncoder`]: applies a field mask and an encoding to the JSON objects of a response.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::object::Gvk;
use kontiki_proto::api;
use kontiki_proto::memory::SMALL_BYTES;
use kontiki_registry::protobuf;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_typed::codec::Codec;
use kontiki_typed::mask::{FieldMask, Shape};

use super::convert::from_cached;
use crate::error::Result;
use crate::memory::objects::{BYTE_COPIES, READ_COPIES};
use crate::memory::{self, estimate};
use crate::storage::Storage;
use crate::storage::cache::change::CachedObject;
use crate::storage::cache::encodings::{Encoding, EncodingBudget, Encodings, Purpose};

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
    name: String,
    budget: Arc<EncodingBudget>,
}

/// The result of a get, before it is encoded.
pub(super) enum Fetched {
    Cached(Arc<ResourceType>, Arc<CachedObject>),
    /// A `Scale`, or an object of an aggregated API.
    Other(api::Object),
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
    /// Returns an encoder that leaves objects unchanged.
    pub(super) fn json(storage: &Storage) -> Result<Self> {
        Self::new(storage, Format::Json, &[], None, "")
    }

    /// `resource_type` is `None` if this server does not know the objects' fields.
    pub(super) fn new(
        storage: &Storage,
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
        // The codec and the mask may stem from an earlier schema than the objects that are read.
        let schema = resource_type.and_then(|t| Some(t.custom_schema.as_ref()?.hash()));
        let name = match format {
            Format::Json => "json",
            Format::Envelope(_) => "envelope",
            Format::Typed(_) => "typed",
        };
        Ok(Self {
            format,
            mask,
            name: format!("{name} {} {}", schema.unwrap_or(0), fields.join(",")),
            budget: storage.watch_cache.encoding_budget.clone(),
        })
    }

    /// Returns an encoder that shares its results with other calls.
    pub(super) fn with_cache(self, resource_type: Arc<ResourceType>) -> CachingEncoder {
        CachingEncoder {
            encoding: Encoding::new(&self.budget, &resource_type, &self.name),
            encoder: self,
            resource_type,
        }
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
    pub(super) async fn encode_fetched(self, fetched: Fetched) -> Result<api::Object> {
        match fetched {
            Fetched::Cached(resource_type, object) => {
                let json = from_cached(&resource_type, &object);
                self.with_cache(resource_type)
                    .encode(json, &object.encodings, Purpose::Read)
                    .await
            }
            Fetched::Other(object) => {
                self.reserve(std::slice::from_ref(&object)).await?;
                self.encode(object)
            }
        }
    }

    /// Encodes the objects of one message of an aggregated API.
    pub(super) async fn encode_all(&self, objects: Vec<api::Object>) -> Result<Vec<api::Object>> {
        self.reserve(&objects).await?;
        objects.into_iter().map(|o| self.encode(o)).collect()
    }

    /// Encodes an object that is not in the watch cache.
    pub(super) fn encode(&self, object: api::Object) -> Result<api::Object> {
        // A large `Transact` response omits the contents of some objects.
        if self.changes_nothing() || object.raw.is_empty() {
            return Ok(object);
        }
        let raw = self.convert(&object)?;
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
                Ok(protobuf::encode_envelope(&kind, &codec.encode(&json)?).into())
            }
        }
    }
}

/// Encodes the objects of one resource type, through the cache.
pub(super) struct CachingEncoder {
    pub(super) resource_type: Arc<ResourceType>,
    encoder: ObjectEncoder,
    encoding: Encoding,
}

impl CachingEncoder {
    /// Encodes `object`, which must be the served form of the owner of `encodings`.
    pub(super) async fn encode(
        &self,
        object: api::Object,
        encodings: &Encodings,
        purpose: Purpose,
    ) -> Result<api::Object> {
        self.encoder.reserve(std::slice::from_ref(&object)).await?;
        self.get_or_encode(object, encodings, purpose)
    }

    /// Encodes the objects of one message of a list.
    pub(super) async fn encode_all(&self, batch: &[Arc<CachedObject>]) -> Result<Vec<api::Object>> {
        let served = |cached: &Arc<CachedObject>| from_cached(&self.resource_type, cached);
        let objects = Vec::from_iter(batch.iter().map(served));
        self.encoder.reserve(&objects).await?;
        std::iter::zip(objects, batch)
            .map(|(object, cached)| self.get_or_encode(object, &cached.encodings, Purpose::Read))
            .collect()
    }

    fn get_or_encode(
        &self,
        object: api::Object,
        encodings: &Encodings,
        purpose: Purpose,
    ) -> Result<api::Object> {
        if self.encoder.changes_nothing() {
            return Ok(object);
        }
        let convert = || self.encoder.convert(&object);
        let raw = self.encoding.get_or_encode(encodings, purpose, convert)?;
        Ok(with_raw(object, raw))
    }
}

fn with_raw(mut object: api::Object, raw: Bytes) -> api::Object {
    if protobuf::is_enveloped(&raw) {
        object.set_encoding(api::Encoding::Protobuf);
    }
    api::Object { raw, ..object }
}
