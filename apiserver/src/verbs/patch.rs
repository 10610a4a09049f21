//! Turns a patch, or the configuration of a server-side apply, into the function that an update
//! runs on the live object.

use std::sync::Arc;

use kontiki_base::Code;
use kontiki_base::object::Gvk;
use kontiki_registry::decode::{self, FieldValidation};
use kontiki_registry::patch::{self, ApplyError, FieldWriter, PatchError, PatchType};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::json::{self, Parsed};
use kontiki_registry::schema::normalize_changes;
use kontiki_registry::status::{self, Cause, Details, Status};
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_tree::Value;

use super::state::Verbs;
use super::update::UpdateFn;
use crate::admission::field_manager::configure_writer;
use crate::error::Result;
use crate::memory::{estimate, objects};
use crate::request::options::WriteOptions;
use crate::storage::resources::custom::CustomResourceInfo;
use crate::util::env::EnvExt as _;

impl Verbs {
    /// Returns the function that applies a patch to the live object, and the verb that determines
    /// the write's preconditions.
    pub(crate) async fn build_patch_fn(
        &self,
        resource_type: &std::sync::Arc<ResourceType>,
        patch_type: PatchType,
        bytes: &[u8],
        options: &WriteOptions,
        force: bool,
        subresource: &str,
    ) -> Result<(Box<UpdateFn<'static>>, WriteVerb)> {
        let custom = self.storage.custom_resource(resource_type);
        if patch_type == PatchType::Strategic && custom.is_some() {
            let accepted = [PatchType::Json, PatchType::Merge, PatchType::ApplyYaml]
                .map(PatchType::media_type);
            return Err(Status::unsupported_media(&accepted));
        }
        let now = self.env.now_rfc3339();
        if patch_type == PatchType::ApplyYaml {
            let change = build_apply_fn(
                resource_type,
                custom,
                bytes,
                options,
                force,
                subresource,
                &now,
            )
            .await?;
            return Ok((change, WriteVerb::Apply));
        }
        let parse = || {
            json::parse(bytes)
                .map_err(|e| Status::bad_request(format!("error decoding patch: {e}")))
        };
        let Parsed {
            value: patch,
            duplicates,
        } = parse_within_memory(estimate::of_json(bytes), parse).await?;
        let operations = patch.as_array().into_iter().flatten();
        objects::expect_copies(
            operations
                .filter(|operation| operation["op"] == "copy")
                .count(),
        );
        check_patch_json_type(patch_type, &patch)?;
        let resource_type = resource_type.clone();
        let gvk = resource_type.gvk();
        let validation = options.validation;
        let warning_recorder = options.warnings.clone();
        let prefix = if patch_type == PatchType::Json {
            "json patch duplicate"
        } else {
            "duplicate"
        };
        let duplicates: Vec<String> = duplicates
            .iter()
            .map(|path| format!("{prefix} field {path:?}"))
            .collect();
        let change = move |live: Option<&Value>| {
            let live = live.ok_or_else(|| Status::not_found(&resource_type, ""))?;
            let apply = || match patch_type {
                PatchType::Json => patch::json(live, &patch),
                PatchType::Strategic => patch::strategic(live, &patch, &gvk),
                PatchType::Merge | PatchType::ApplyYaml => patch::merge(live, &patch),
            };
            let object = apply().map_err(|e| patch_error_status(&e))?;
            // Only an error quotes the patched object, so the patch is applied again for that.
            let original = || apply().unwrap_or_default().to_string();
            let decoded = decode::decode_patched(
                &resource_type,
                live,
                object,
                original,
                &duplicates,
                validation,
            )?;
            warning_recorder.set_decode_warnings(decoded.warnings);
            Ok(decoded.object)
        };
        Ok((Box::new(change), WriteVerb::Patch))
    }
}

async fn parse_within_memory(
    bound: usize,
    parse: impl FnOnce() -> Result<Parsed>,
) -> Result<Parsed> {
    let mut duplicates = Vec::new();
    let decode = || {
        let parsed = parse()?;
        duplicates = parsed.duplicates;
        Ok(parsed.value)
    };
    let value = objects::decode(bound, decode).await?;
    Ok(Parsed { value, duplicates })
}

fn check_patch_json_type(patch_type: PatchType, patch: &Value) -> Result<()> {
    let type_error = |actual: &str, expected: &str| {
        Err(Status::bad_request(format!(
            "error decoding patch: json: cannot unmarshal {actual} into Go value of type \
             {expected}"
        )))
    };
    let actual = if patch.is_array() { "array" } else { "object" };
    match patch_type {
        PatchType::Json if !patch.is_array() => type_error(actual, "[]handlers.jsonPatchOp"),
        PatchType::Merge | PatchType::Strategic if !patch.is_object() => {
            type_error(actual, "map[string]interface {}")
        }
        _ => Ok(()),
    }
}

fn patch_error_status(error: &PatchError) -> Status {
    match error {
        PatchError::Unmergeable(message) => Status::bare_error(message.clone()),
        PatchError::DoesNotApply(_) => Status::new(
            Code::Invalid,
            "the server rejected our request due to an error in our request",
        )
        .with_details(status::Details::default()),
        PatchError::Malformed(message) | PatchError::TooLarge(message) => {
            Status::new(error.code(), message.clone())
        }
    }
}

/// Validates an apply configuration and returns the function that merges it into the live object.
pub(crate) async fn build_apply_fn(
    resource_type: &ResourceType,
    custom: Option<Arc<CustomResourceInfo>>,
    body: &[u8],
    options: &WriteOptions,
    force: bool,
    subresource: &str,
    now: &str,
) -> Result<Box<UpdateFn<'static>>> {
    let parse = || {
        crate::request::body::parse_yaml(body)
            .map_err(|e| Status::bad_request(format!("error decoding YAML: {e}")))
    };
    let parsed = parse_within_memory(estimate::of_yaml(body), parse).await?;
    let applied = parsed.value;
    if !parsed.duplicates.is_empty() && options.validation != FieldValidation::Ignore {
        let lines = crate::request::body::duplicate_yaml_key_messages(
            body,
            &parsed.duplicates,
            options.validation,
        );
        if options.validation == FieldValidation::Strict {
            return Err(Status::bad_request(format!(
                "error strict decoding YAML: error converting YAML to JSON: {}",
                lines.join("")
            )));
        }
        options.warnings.set_decode_warnings(lines);
    }
    if !applied.is_object() {
        return Err(Status::bad_request(
            "error decoding YAML: the document must be an object",
        ));
    }
    if applied["metadata"]["managedFields"].is_array() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let gvk = resource_type.gvk();
    let applied_gvk = Gvk::from_api_version(
        applied["apiVersion"].as_str().unwrap_or_default(),
        applied["kind"].as_str().unwrap_or_default(),
    );
    if applied_gvk != gvk {
        return Err(Status::bad_request(format!(
            "invalid object type: {applied_gvk}"
        )));
    }
    let manager = options.manager.clone();
    let takes_over = options.takes_over && subresource.is_empty();
    let subresource = subresource.to_owned();
    let now = now.to_owned();
    let has_status = resource_type.has_status();
    let change = move |live: Option<&Value>| {
        let writer = configure_writer(
            has_status,
            custom.as_deref(),
            FieldWriter {
                takes_over,
                ..FieldWriter::new(&gvk, &manager, &subresource, &now)
            },
        );
        let mut object =
            patch::apply_as(live, &applied, &writer, force).map_err(apply_error_status)?;
        // Normalize the result like any other decoded body: drop empty values and turn quantities
        // into strings.
        normalize_changes(&gvk, &mut object, live.unwrap_or(&Value::Null))
            .map_err(|e| Status::bad_request(e.to_string()))?;
        Ok(object)
    };
    Ok(Box::new(change))
}

fn apply_error_status(error: ApplyError) -> Status {
    match error {
        ApplyError::Conflicts { message, causes } => {
            let cause = |c: patch::ConflictCause| Cause {
                reason: "FieldManagerConflict".into(),
                message: c.message,
                field: c.field,
            };
            let details = Details {
                causes: causes.into_iter().map(cause).collect(),
                ..Details::default()
            };
            Status::new(Code::Conflict, message).with_details(details)
        }
        ApplyError::Patch(PatchError::Unmergeable(message)) => Status::bare_error(message),
        ApplyError::Patch(error) => Status::new(error.code(), error.to_string()),
    }
}
