//! [`CustomResourceInfo`]: what the server knows about one version of a custom resource.

use std::sync::Arc;

use kontiki_registry::field::{Errors, FieldError, Path};
use kontiki_registry::json::str_at;
use kontiki_registry::printers::custom::CustomColumns;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_registry::structural::StructuralSchema;
use kontiki_tree::Value;

use super::conversion_webhook::ConversionWebhook;
use crate::error::Result;
use crate::memory;

/// A validation that takes at most this many steps (about a millisecond) runs on the async worker.
const MAX_INLINE_VALIDATION_STEPS: usize = 20_000;

/// In a status update, Kubernetes validates only the status, so its errors name fields from there.
fn make_relative_to_status(error: &mut FieldError) {
    let is_about_value = error
        .detail
        .starts_with(&format!("{} in body ", error.path));
    if is_about_value && let Some(relative) = error.detail.strip_prefix("status.") {
        error.detail = relative.to_owned();
    }
    // The errors of `anyOf` and its like have the path of the validated root, and quote the field.
    if error.path == Path::root()
        && let Some(rest) = error.detail.strip_prefix("\"status")
        && rest.starts_with(['.', '"'])
    {
        error.detail = format!("\"{}", rest.strip_prefix('.').unwrap_or(rest));
        error.path = Path::new("status");
    }
}

/// The data of one custom resource version that is not part of its `ResourceType`.
#[derive(Debug)]
pub(crate) struct CustomResourceInfo {
    /// The additional printer columns.
    pub(crate) columns: CustomColumns,
    /// The structural schema, shared with the `ResourceType`.
    pub(crate) schema: Arc<StructuralSchema>,
    /// The paths of the desired replicas, the actual replicas and the label selector. `None`
    /// without a `scale` subresource.
    pub(crate) scale_paths: Option<[String; 3]>,
    /// The warning for every request to a deprecated version.
    pub(crate) deprecation_warning: Option<String>,
    /// `None` if the versions differ only in `apiVersion`.
    pub(crate) conversion: Option<Arc<ConversionWebhook>>,
    /// The CRD is being deleted, so creates are rejected.
    pub(crate) terminating: bool,
}

impl CustomResourceInfo {
    /// Validates an object against the schema. For an update, `old` is the object that it replaces.
    pub(crate) async fn validate(
        &self,
        resource_type: &ResourceType,
        object: &Value,
        old: Option<&Value>,
        subresource: Option<&str>,
    ) -> Result<()> {
        let mut errors =
            match self
                .schema
                .try_validate_within(MAX_INLINE_VALIDATION_STEPS, object, old)
            {
                Some(errors) => errors,
                None => {
                    memory::leave_worker().await;
                    let mut errors = Errors::default();
                    self.schema.validate(object, old, &mut errors);
                    errors
                }
            };
        if subresource == Some("status") {
            errors.0.iter_mut().for_each(make_relative_to_status);
        }
        if let Some(paths) = &self.scale_paths {
            kontiki_registry::validation::scale::validate_scale_fields(
                paths,
                object,
                old,
                &mut errors,
            );
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid(
                resource_type,
                str_at(object, &["metadata", "name"]),
                &errors,
            ))
        }
    }
}
