//! Checks that every submitted object must pass, whatever its resource.

use kontiki_base::{Code, limits};
use kontiki_registry::accessor::Object;
use kontiki_registry::field;
use kontiki_registry::json;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use crate::error::Result;
use crate::storage::Target;

/// Rejects an object that is nested too deeply to be read back from the store. `managedFields`
/// nests deeper than the fields that it describes.
pub(crate) fn check_depth(object: &Value) -> Result<()> {
    if json::nesting_depth(object) > limits::MAX_OBJECT_DEPTH {
        return Err(Status::new(
            Code::TooLarge,
            format!(
                "The allowed maximum depth of an object is {}",
                limits::MAX_OBJECT_DEPTH
            ),
        ));
    }
    Ok(())
}

/// Checks that the object's name and namespace match the URL, and fills them in if they are
/// missing.
pub(crate) fn check_identity(target: &Target, object: &mut Value) -> Result<()> {
    let name = field!(Object.metadata.name).get(object);
    if !name.is_empty() && name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    field!(Object.metadata.name).set(object, target.name.as_str());
    check_namespace(target, object)
}

/// Checks that the object's namespace matches the request, and fills it in if it is missing.
pub(crate) fn check_namespace(target: &Target, object: &mut Value) -> Result<()> {
    if !target.resource_type.namespaced {
        return Ok(());
    }
    let namespace = field!(Object.metadata.namespace).get(object);
    if !namespace.is_empty() && namespace != target.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    field!(Object.metadata.namespace).set(object, target.namespace.as_str());
    Ok(())
}
