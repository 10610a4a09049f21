//! Checks that every submitted object must pass, whatever its resource.

use kontiki_base::{Code, limits};
use kontiki_registry::json::{nesting_depth, set_at, str_at};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use crate::error::Result;
use crate::storage::Target;

/// Rejects an object that is nested too deeply to be read back from the store. `managedFields`
/// nests deeper than the fields that it describes.
pub(crate) fn check_depth(object: &Value) -> Result<()> {
    if nesting_depth(object) > limits::MAX_OBJECT_DEPTH {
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
    let name = str_at(object, &["metadata", "name"]);
    if !name.is_empty() && name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    set_at(object, &["metadata", "name"], target.name.as_str().into());
    check_namespace(target, object)
}

/// Checks that the object's namespace matches the request, and fills it in if it is missing.
pub(crate) fn check_namespace(target: &Target, object: &mut Value) -> Result<()> {
    if !target.resource_type.namespaced {
        return Ok(());
    }
    let namespace = str_at(object, &["metadata", "namespace"]);
    if !namespace.is_empty() && namespace != target.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    set_at(
        object,
        &["metadata", "namespace"],
        target.namespace.as_str().into(),
    );
    Ok(())
}
