//! CRD conversion webhooks: converts custom resources between versions on reads and writes.
//!
//! Objects are stored in one version. Reads of another version go through the webhook in batches,
//! and the result for each revision of an object is cached.

use crate::egress::Egress;
use crate::egress::error::WebhookCallError;
use crate::egress::webhook_health::conversion_webhook_name;
use crate::error::Result;
use crate::memory::objects::READ_COPIES;
use crate::memory::{Demand, Reservation};
use crate::storage::Storage;
use crate::storage::Target;
use crate::storage::cache::change::CachedObject;
use crate::storage::cache::change::Change;
use crate::storage::codec;
use crate::storage::get::LiveObject;
use crate::storage::resources::conversion_webhook::ConversionWebhook;
use crate::storage::versions::to_served_version;
use crate::storage::versions::to_storage_version;
use crate::util::env::EnvExt as _;
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_registry::dynamic_admission::conversion;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use kontiki_tree::json;
use std::sync::Arc;

const CONVERSION_TIMEOUT_SECS: u64 = 30;

/// Why a conversion webhook did not convert its objects.
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    #[error(
        "the webhook's conversionReviewVersions has no supported version: v1 or v1beta1 is required"
    )]
    UnsupportedReviewVersion,
    #[error(transparent)]
    Call(#[from] WebhookCallError),
    /// The webhook's configuration or its response is invalid.
    #[error("{0}")]
    Invalid(String),
}

impl ConversionError {
    fn invalid(reason: impl std::fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }
}

/// Returns the prefix with which the JSON of an object in this version starts.
fn json_prefix(resource_type: &ResourceType) -> String {
    format!(
        "{{\"kind\":{},\"apiVersion\":{},",
        json!(resource_type.kind),
        json!(resource_type.api_version())
    )
}

/// Splits objects, given by index and length, into batches that fit one ConversionReview.
fn split_into_batches(mut objects: &[(usize, usize)]) -> Vec<Vec<usize>> {
    let mut result = Vec::new();
    while !objects.is_empty() {
        let mut bytes = 0;
        let fits = objects
            .iter()
            .take(limits::MAX_CONVERSION_BATCH)
            .take_while(|(_, length)| {
                bytes += length;
                bytes <= limits::MAX_CONVERSION_BATCH_BYTES
            });
        // An object that exceeds the size limit forms its own batch.
        let (batch, rest) = objects.split_at(fits.count().max(1));
        result.push(batch.iter().map(|(index, _)| *index).collect());
        objects = rest;
    }
    result
}

/// Converts objects between the versions of their resource, with the CRD's webhook if it has one.
pub(crate) struct Converter {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) egress: Arc<Egress>,
}

impl Converter {
    /// Returns the conversion webhook of a resource type. Fails if its CRD has just been deleted.
    fn conversion_webhook(&self, resource_type: &ResourceType) -> Result<Arc<ConversionWebhook>> {
        self.storage
            .custom_resource(resource_type)
            .and_then(|custom| custom.conversion.clone())
            .ok_or_else(Status::no_such_resource)
    }

    async fn call_conversion_webhook(
        &self,
        conversion: &ConversionWebhook,
        api_version: &str,
        objects: &[Value],
    ) -> Result<Vec<Value>> {
        let uid = self.env.random_uid();
        let call = async {
            let endpoint = conversion
                .endpoint
                .as_ref()
                .map_err(ConversionError::invalid)?;
            let review_version = conversion
                .review_version
                .ok_or(ConversionError::UnsupportedReviewVersion)?;
            let review_request =
                conversion::build_request(review_version, &uid, api_version, objects);
            let body = self
                .egress
                .call_webhook(endpoint, CONVERSION_TIMEOUT_SECS, &review_request)
                .await?;
            conversion::parse_response(review_version, &uid, api_version, objects, body)
                .map_err(ConversionError::invalid)
        };
        let mut call = Box::pin(call);
        let name = conversion_webhook_name(&conversion.storage_type);
        let health = &self.egress.webhook_health;
        let converted: std::result::Result<_, ConversionError> =
            health.observe(name, &*self.env, call.as_mut()).await;
        let from = objects.first().map_or("", |object| {
            object["apiVersion"].as_str().unwrap_or_default()
        });
        converted.map_err(|error| {
            Status::bare_error(format!(
                "conversion webhook for {from}, Kind={} failed: {error}",
                conversion.storage_type.kind
            ))
        })
    }

    /// Converts a stored object to the version of `resource_type`, through the conversion webhook
    /// if there is one.
    pub(crate) async fn convert_to_served(
        &self,
        resource_type: &ResourceType,
        object: Value,
    ) -> Result<Value> {
        if !resource_type.has_conversion_webhook
            || object["apiVersion"] == resource_type.api_version()
        {
            return Ok(to_served_version(resource_type, object));
        }
        let conversion = self.conversion_webhook(resource_type)?;
        let converted = self
            .call_conversion_webhook(&conversion, &resource_type.api_version(), &[object])
            .await?;
        Ok(to_served_version(
            resource_type,
            converted.into_iter().next().unwrap_or_default(),
        ))
    }

    /// Converts an object of `resource_type` to the storage version, through the conversion webhook
    /// if there is one.
    pub(crate) async fn convert_to_storage(
        &self,
        resource_type: &ResourceType,
        object: Value,
    ) -> Result<Value> {
        if !resource_type.has_conversion_webhook
            || resource_type.version == resource_type.storage_gvk.version
        {
            return Ok(to_storage_version(resource_type, object));
        }
        let conversion = self.conversion_webhook(resource_type)?;
        let converted = self
            .call_conversion_webhook(
                &conversion,
                &resource_type.storage_gvk.api_version(),
                &[object],
            )
            .await?;
        Ok(converted.into_iter().next().unwrap_or_default())
    }

    /// Encodes an object for the store. It may lose its `resourceVersion`.
    pub(crate) async fn encode_for_storage(
        &self,
        resource_type: &ResourceType,
        object: &mut Value,
    ) -> Result<bytes::Bytes> {
        if crate::storage::versions::is_storage_version(resource_type) {
            return Ok(codec::encode(object));
        }
        let mut converted = self
            .convert_to_storage(resource_type, object.clone())
            .await?;
        Ok(codec::encode(&mut converted))
    }

    /// Converts an object from the version in which it was stored to the current storage version.
    pub(crate) async fn migrate(
        &self,
        resource_type: &ResourceType,
        mut object: Value,
    ) -> Result<Value> {
        let api_version = resource_type.storage_gvk.api_version();
        if !resource_type.has_conversion_webhook || object["apiVersion"] == api_version {
            object["apiVersion"] = api_version.into();
            return Ok(object);
        }
        let conversion = self.conversion_webhook(resource_type)?;
        let converted = self
            .call_conversion_webhook(&conversion, &api_version, &[object])
            .await?;
        let missing = || Status::internal("the conversion webhook returned no object");
        converted.into_iter().next().ok_or_else(missing)
    }

    /// Returns the target in its storage version, so that a delete does not need the conversion
    /// webhook.
    pub(crate) fn storage_target(&self, target: &Target) -> Target {
        let storage_type = if target.resource_type.has_conversion_webhook {
            self.conversion_webhook(&target.resource_type)
                .ok()
                .map(|conversion| conversion.storage_type.clone())
        } else {
            None
        };
        storage_type.map_or_else(
            || target.clone(),
            |resource_type| Target {
                resource_type,
                ..target.clone()
            },
        )
    }

    /// Converts stored objects to the version of `resource_type` through its conversion webhook.
    /// Without a webhook, returns them unchanged.
    pub(crate) async fn convert_objects(
        &self,
        resource_type: &ResourceType,
        mut objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>> {
        let served_prefix = if resource_type.has_conversion_webhook {
            json_prefix(resource_type)
        } else {
            return Ok(objects);
        };
        let conversion = self.conversion_webhook(resource_type)?;
        let cache_key = |object: &CachedObject| {
            (
                resource_type.version.clone(),
                object.key.clone(),
                object.revision,
            )
        };
        let mut missing = Vec::new();
        for (i, object) in objects
            .iter_mut()
            .enumerate()
            .filter(|(_, object)| !object.json().starts_with(served_prefix.as_bytes()))
        {
            match conversion.cached(&cache_key(object)) {
                Some(cached) => *object = cached,
                None => missing.push((i, object.json_len())),
            }
        }
        let reservation = Reservation::begin();
        for indexes in split_into_batches(&missing) {
            let decoded: usize = indexes.iter().map(|i| objects[*i].decoded_bytes()).sum();
            reservation
                .grow_to((READ_COPIES + 1) * decoded, Demand::AtMost)
                .await?;
            let originals: Vec<_> = indexes.iter().map(|i| objects[*i].value()).collect();
            let converted = self
                .call_conversion_webhook(&conversion, &resource_type.api_version(), &originals)
                .await?;
            for (i, mut value) in indexes.into_iter().zip(converted) {
                let old = &objects[i];
                let new =
                    CachedObject::new(old.key.clone(), &codec::encode(&mut value), old.revision)
                        .map(Arc::new);
                let new = new.ok_or_else(|| {
                    Status::internal("cannot parse an object that the conversion webhook returned")
                })?;
                conversion.remember(cache_key(old), &new);
                objects[i] = new;
            }
        }
        reservation.shrink_to(0);
        Ok(objects)
    }

    /// Like `convert_objects`, for one object.
    pub(crate) async fn convert_object(
        &self,
        resource_type: &ResourceType,
        object: Arc<CachedObject>,
    ) -> Result<Arc<CachedObject>> {
        if !resource_type.has_conversion_webhook {
            return Ok(object);
        }
        Ok(self
            .convert_objects(resource_type, vec![object.clone()])
            .await?
            .pop()
            .unwrap_or(object))
    }

    /// Like `convert_objects`, for the old and new objects of watch changes.
    pub(crate) async fn convert_changes(
        &self,
        resource_type: &ResourceType,
        changes: Vec<Arc<Change>>,
    ) -> Result<Vec<Arc<Change>>> {
        if !resource_type.has_conversion_webhook {
            return Ok(changes);
        }
        let objects = changes
            .iter()
            .flat_map(|change| [&change.old, &change.new])
            .flatten()
            .cloned()
            .collect();
        let mut objects = self
            .convert_objects(resource_type, objects)
            .await?
            .into_iter();
        let mut next =
            |object: &Option<Arc<CachedObject>>| object.as_ref().and_then(|_| objects.next());
        let rebuild = |change: Arc<Change>| {
            let old = next(&change.old);
            Arc::new(Change::new(change.revision, old, next(&change.new)))
        };
        Ok(changes.into_iter().map(rebuild).collect())
    }

    /// Converts an object that was read for a write to the version of `resource_type`.
    pub(crate) async fn convert_live(
        &self,
        resource_type: &ResourceType,
        mut live: LiveObject,
    ) -> Result<LiveObject> {
        if let Some(value) = live.value.take() {
            live.value = Some(self.convert_to_served(resource_type, value).await?);
        }
        Ok(live)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_in_number_and_size() {
        let many = Vec::from_iter((0..=limits::MAX_CONVERSION_BATCH).map(|i| (i, 1)));
        let lengths = Vec::from_iter(split_into_batches(&many).iter().map(Vec::len));
        assert_eq!(lengths, [limits::MAX_CONVERSION_BATCH, 1]);
        let large = limits::MAX_CONVERSION_BATCH_BYTES + 1;
        assert_eq!(
            split_into_batches(&[(0, 1), (1, large), (2, large), (3, 1)]),
            [[0], [1], [2], [3]]
        );
        assert!(split_into_batches(&[]).is_empty());
    }
}
