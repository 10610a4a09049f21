//! Conversion between the version in which an object is stored and the version in which it is
//! served. Conversion that needs a webhook is in `extensions::crd::conversion`.

use bytes::Bytes;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::cache::change::{CachedObject, Change, EventType};
use super::codec;
use crate::error::Result;
use crate::memory::objects::{BYTE_COPIES, READ_COPIES};

/// Returns whether all objects of the resource type are served exactly as they are stored.
pub(crate) fn is_served_as_stored(resource_type: &ResourceType) -> bool {
    resource_type.strategy.from_stored.is_none()
        && resource_type.version == resource_type.storage_gvk.version
        && resource_type.custom_schema.is_none()
}

/// Returns whether objects in this version are stored without a conversion.
pub(crate) fn is_storage_version(resource_type: &ResourceType) -> bool {
    resource_type.strategy.to_stored.is_none()
        && resource_type.version == resource_type.storage_gvk.version
}

/// Converts an object from its storage version to the version of `resource_type`.
///
/// The versions of a custom resource differ only in `apiVersion`, unless it has a conversion
/// webhook, which the caller must have called already. A custom resource may still be stored in an
/// earlier storage version.
pub(crate) fn to_served_version(resource_type: &ResourceType, value: Value) -> Value {
    let mut value = match resource_type.strategy.from_stored {
        Some(convert) => convert(value),
        None if resource_type.version != resource_type.storage_gvk.version
            || resource_type.custom_schema.is_some() =>
        {
            with_api_version(value, resource_type.api_version())
        }
        None => value,
    };
    if let Some(schema) = &resource_type.custom_schema {
        // Pruning and defaulting are best effort, so that an object that is already stored can
        // always be read.
        let _ = schema.prune_and_default(&mut value);
    }
    value
}

/// Returns whether this object is served exactly as it is stored. That includes a custom resource
/// that its CRD's current schema leaves unchanged.
pub(crate) fn is_object_served_as_stored(
    resource_type: &ResourceType,
    object: &CachedObject,
) -> bool {
    let conforms = || {
        let stored = object.value();
        to_served_version(resource_type, stored.clone()) == stored
    };
    is_served_as_stored(resource_type)
        || resource_type.version == resource_type.storage_gvk.version
            && resource_type
                .custom_schema
                .as_ref()
                .is_some_and(|schema| object.conforms_to_schema(schema.hash(), conforms))
}

fn with_api_version(mut value: Value, api_version: String) -> Value {
    value["apiVersion"] = Value::String(api_version.into());
    value
}

/// Converts an object from the version of `resource_type` to the storage version.
pub(crate) fn to_storage_version(resource_type: &ResourceType, value: Value) -> Value {
    match resource_type.strategy.to_stored {
        Some(convert) => convert(value),
        None if resource_type.version != resource_type.storage_gvk.version => {
            with_api_version(value, resource_type.storage_gvk.api_version())
        }
        None => value,
    }
}

/// Returns the JSON of a cached object in the version of `resource_type`.
pub(crate) fn served_bytes(resource_type: &ResourceType, object: &CachedObject) -> Bytes {
    if is_object_served_as_stored(resource_type, object) {
        return object.json();
    }
    codec::to_bytes(&to_served_version(resource_type, object.value()))
}

/// Returns the JSON of an event's object in the version of `resource_type`.
pub(crate) fn served_event_bytes(
    resource_type: &ResourceType,
    event_type: EventType,
    change: &Change,
) -> Result<Bytes> {
    let stored = change.object_bytes(event_type);
    let object = change.event_object(event_type);
    if object.is_some_and(|object| is_object_served_as_stored(resource_type, object)) {
        return Ok(stored);
    }
    let value = parse_event_object(resource_type, &stored)?;
    Ok(codec::to_bytes(&to_served_version(resource_type, value)))
}

/// Parses the object of an event, to convert it to another version or format.
pub(crate) fn parse_event_object(resource_type: &ResourceType, json: &[u8]) -> Result<Value> {
    serde_json::from_slice(json).map_err(|error| {
        let resource = resource_type.group_resource();
        tracing::error!(resource, %error, "cannot read the object of a watch event");
        Status::internal(&format!(
            "cannot read the object of a watch event for {resource}: {error}"
        ))
    })
}

/// Returns how much memory it takes to send an object. `is_rendered` says that the response has it
/// in another form than JSON.
pub(crate) fn bytes_to_serve(
    resource_type: &ResourceType,
    object: &CachedObject,
    is_rendered: bool,
) -> usize {
    let is_unchanged = match &resource_type.custom_schema {
        Some(schema) => {
            is_storage_version(resource_type) && object.is_known_to_conform(schema.hash())
        }
        None => is_served_as_stored(resource_type),
    };
    let parsed = if is_unchanged && !is_rendered {
        0
    } else {
        object.decoded_bytes()
    };
    BYTE_COPIES * object.json_len() + READ_COPIES * parsed
}
