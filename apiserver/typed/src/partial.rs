//! The marker of an object that a response shows only in part. Storing such an object would erase
//! the rest of it.
//!
//! The marker is `metadata.selfLink`, which Kubernetes no longer sets. Every client's `ObjectMeta`
//! has that field, and unlike annotations, programs neither replace it nor copy it elsewhere.

use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

/// The marker's key in `metadata`.
pub const FIELD: &str = "selfLink";
const PREFIX: &str = "partial: ";

/// Returns the marker that gives this reason.
pub fn marker(reason: &str) -> Value {
    format!("{PREFIX}{reason}").into()
}

/// Checks an object that is about to replace the stored one.
///
/// # Errors
/// Fails if it has the marker.
pub fn check_is_complete(object: &Value) -> Result<(), Status> {
    match str_at(object, &["metadata", FIELD]).strip_prefix(PREFIX) {
        None => Ok(()),
        Some(reason) => Err(Status::bad_request(format!(
            "the object is incomplete ({reason}), and writing it would erase the other fields; \
             send a patch, or get the whole object as JSON first"
        ))),
    }
}
