//! Conversions between `kontiki.api.v1` messages and the request and result types of the `verbs`
//! module.

use std::sync::Arc;

use kontiki_base::{Revision, Term};
use kontiki_proto::api;
use kontiki_registry::decode::FieldValidation;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json;
use kontiki_registry::patch::PatchType;
use kontiki_registry::resource_table::version_rank;
use kontiki_registry::resource_type::{ResourceType, Subresource};
use kontiki_registry::selector::{FieldSelector, LabelSelector};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use crate::error::Result;
use crate::memory::{self, estimate};
use crate::request::body;
use crate::request::labels::CONNECT_SUBRESOURCES;
use crate::request::negotiate::MediaType;
use crate::request::options::WriteOptions;
use crate::storage::cache::change::CachedObject;
use crate::storage::list::{ContinueToken, ListRequest, ResourceVersionMatch, Selection};
use crate::storage::versions::served_bytes;
use crate::storage::{Storage, Target};
use crate::verbs::commit::WriteResult;

/// Maximum length of a field manager's name, as in the REST front end.
const MAX_FIELD_MANAGER_BYTES: usize = 128;

/// The object itself, and the subresources whose requests and responses are the full object.
pub(super) const FULL_OBJECT_SUBRESOURCES: &[&str] =
    &["", "status", "ephemeralcontainers", "resize", "approval"];

/// An `ObjectRef` whose resource type has been resolved.
#[derive(Clone, Debug)]
pub(super) struct ResolvedRef {
    pub(super) target: Target,
    /// Empty for the object itself.
    pub(super) subresource: String,
}

impl ResolvedRef {
    /// Looks up the subresource in the resource type. Returns `None` if the reference is to the
    /// object itself.
    pub(super) fn resolve_subresource(&self) -> Result<Option<Subresource>> {
        if self.subresource.is_empty() {
            return Ok(None);
        }
        self.target
            .resource_type
            .subresource(&self.subresource)
            .cloned()
            .map(Some)
            .ok_or_else(Status::no_such_resource)
    }
}

pub(super) fn resolve_resource(
    storage: &Storage,
    resource: Option<&api::Resource>,
) -> Result<Arc<ResourceType>> {
    let resource = resource.ok_or_else(|| Status::bad_request("resource: required"))?;
    let registry = storage.registry();
    let resource_type = match resource.version.as_str() {
        "" => {
            let versions = registry.resource_types().filter(|resource_type| {
                resource_type.group == resource.group && resource_type.plural == resource.resource
            });
            versions
                .max_by_key(|resource_type| version_rank(&resource_type.version))
                .cloned()
        }
        version => registry.resource(&resource.group, version, &resource.resource),
    };
    resource_type.ok_or_else(Status::no_such_resource)
}

pub(super) fn resolve_ref(
    storage: &Storage,
    object: Option<&api::ObjectRef>,
) -> Result<ResolvedRef> {
    let object = object.ok_or_else(|| Status::bad_request("ref: required"))?;
    let resource_type = resolve_resource(storage, object.resource.as_ref())?;
    if object.name.is_empty() {
        return Err(Status::bad_request("ref.name: required"));
    }
    check_namespace(&resource_type, &object.namespace)?;
    Ok(ResolvedRef {
        target: Target::new(&resource_type, &object.namespace, &object.name),
        subresource: object.subresource.clone(),
    })
}

/// Checks that a write or a get of a namespaced resource specifies a namespace.
pub(super) fn check_namespace(resource_type: &ResourceType, namespace: &str) -> Result<()> {
    if resource_type.namespaced && namespace.is_empty() {
        return Err(Status::bad_request(format!(
            "namespace: required for {}",
            resource_type.group_resource()
        )));
    }
    Ok(())
}

pub(super) fn list_selection(storage: &Storage, request: &api::ListRequest) -> Result<Selection> {
    let resource_type = resolve_resource(storage, request.resource.as_ref())?;
    parse_selection(
        &resource_type,
        &request.namespace,
        &request.label_selector,
        &request.field_selector,
    )
}

pub(super) fn parse_selection(
    resource_type: &Arc<ResourceType>,
    namespace: &str,
    labels: &str,
    fields: &str,
) -> Result<Selection> {
    let selection = Selection {
        labels: LabelSelector::parse(labels)?,
        fields: FieldSelector::parse(resource_type, fields)?,
        ..Selection::all(resource_type, namespace)
    };
    memory::keep(estimate::of_selector(labels) + estimate::of_selector(fields))?;
    Ok(selection)
}

pub(super) fn list_request(storage: &Storage, request: &api::ListRequest) -> Result<ListRequest> {
    Ok(ListRequest {
        selection: list_selection(storage, request)?,
        revision: parse_revision(request.revision)?,
        version_match: (request.revision > 0).then_some(ResourceVersionMatch::Exact),
        limit: usize::try_from(request.limit).unwrap_or(0),
        continue_token: continue_token(request)?,
    })
}

fn continue_token(request: &api::ListRequest) -> Result<Option<ContinueToken>> {
    if request.continue_token.is_empty() {
        return Ok(None);
    }
    if request.revision > 0 {
        return Err(Status::bad_request(
            "revision: must not be set together with continue_token, which determines the revision",
        ));
    }
    ContinueToken::decode(&request.continue_token).map(Some)
}

/// Converts a revision from a request. Zero means the latest and becomes `None`.
pub(super) fn parse_revision(number: i64) -> Result<Option<Revision>> {
    match number {
        0 => Ok(None),
        n if n > 0 => Ok(Some(Revision::new(n))),
        n => Err(Status::bad_request(format!("revision: {n} is negative"))),
    }
}

pub(super) fn write_options(options: Option<&api::WriteOptions>) -> Result<WriteOptions> {
    let options = options.cloned().unwrap_or_default();
    if options.field_manager.len() > MAX_FIELD_MANAGER_BYTES {
        return Err(Status::bad_request(format!(
            "options.field_manager: may not be more than {MAX_FIELD_MANAGER_BYTES} bytes"
        )));
    }
    Ok(WriteOptions {
        dry_run: options.dry_run,
        manager: options.field_manager,
        validation: FieldValidation::parse(&options.field_validation, "WriteOptions")?,
        fence: (options.fence_term > 0).then(|| Term::new(options.fence_term)),
        ..WriteOptions::default()
    })
}

/// Returns the options of one write in a transaction. Options that the write does not set default
/// to the transaction's `common` ones.
pub(super) fn write_options_within(
    common: &api::WriteOptions,
    own: Option<&api::WriteOptions>,
) -> Result<WriteOptions> {
    let Some(own) = own else {
        return write_options(Some(common));
    };
    if own.fence_term > 0 && common.fence_term > 0 && own.fence_term != common.fence_term {
        return Err(Status::bad_request(
            "options.fence_term: the term of a write differs from the term of its transaction",
        ));
    }
    let own_or_common = |own: &String, common: &String| {
        if own.is_empty() {
            common.clone()
        } else {
            own.clone()
        }
    };
    write_options(Some(&api::WriteOptions {
        dry_run: own.dry_run || common.dry_run,
        field_manager: own_or_common(&own.field_manager, &common.field_manager),
        field_validation: own_or_common(&own.field_validation, &common.field_validation),
        fence_term: own.fence_term.max(common.fence_term),
    }))
}

/// Decodes the object of a write request.
pub(super) async fn decode_object(
    storage: &Storage,
    resource_type: &ResourceType,
    object: Option<&api::Object>,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Value> {
    let object = object.ok_or_else(|| Status::bad_request("object: required"))?;
    warnings.extend(
        storage
            .custom_resource(resource_type)
            .and_then(|custom| custom.deprecation_warning.clone()),
    );
    body::decode_object(
        resource_type,
        media_type(object),
        &object.raw,
        options.validation,
        warnings,
    )
    .await
}

/// Makes `Object.revision` the precondition of an update whose JSON has no `resourceVersion`.
pub(super) fn require_revision(
    object: &mut Value,
    sent: Option<&api::Object>,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let Some(revision) = parse_revision(sent.map_or(0, |sent| sent.revision))? else {
        return Ok(());
    };
    let revision = revision.to_resource_version();
    match json::str_at(object, &["metadata", "resourceVersion"]) {
        "" | "0" => json::set_at(
            object,
            &["metadata", "resourceVersion"],
            Value::String(revision.into()),
        ),
        given if given == revision => {}
        given => warnings.push(format!(
            "object.revision ({revision}) is ignored: it differs from \
            metadata.resourceVersion ({given})"
        )),
    }
    Ok(())
}

pub(super) fn patch_type(request: &api::PatchRequest) -> Result<PatchType> {
    match request.r#type() {
        api::PatchType::JsonPatch => Ok(PatchType::Json),
        api::PatchType::MergePatch => Ok(PatchType::Merge),
        api::PatchType::StrategicMergePatch => Ok(PatchType::Strategic),
        api::PatchType::Unspecified => Err(Status::bad_request("type: required")),
    }
}

/// Returns the field manager of an apply, which has no default.
pub(super) fn apply_manager(request: &api::ApplyRequest) -> Result<String> {
    if request.field_manager.is_empty() {
        return Err(Status::bad_request("field_manager: required"));
    }
    Ok(request.field_manager.clone())
}

pub(super) fn unsupported_subresource(verb: &str, subresource: &str) -> Status {
    let mut status = Status::unimplemented(&format!("{verb} of subresource {subresource}"));
    if subresource == "log" || CONNECT_SUBRESOURCES.contains(&subresource) {
        status.message += "; use kontiki.api.v1.Streams";
    }
    status
}

pub(super) fn media_type(object: &api::Object) -> MediaType {
    match object.encoding() {
        api::Encoding::Json => MediaType::Json,
        api::Encoding::Protobuf => MediaType::Protobuf,
    }
}

pub(super) fn delete_options(request: &api::DeleteRequest) -> Result<DeleteOptions> {
    let preconditions = request.preconditions.clone().unwrap_or_default();
    let mut options =
        base_delete_options(request.grace_period_seconds, &request.propagation_policy)?;
    options.uid = Some(preconditions.uid).filter(|u| !u.is_empty());
    options.resource_version =
        (preconditions.revision > 0).then(|| preconditions.revision.to_string());
    Ok(options)
}

pub(super) fn base_delete_options(
    grace_period_seconds: Option<i64>,
    policy: &str,
) -> Result<DeleteOptions> {
    let mut body = kontiki_tree::json!({});
    if let Some(seconds) = grace_period_seconds {
        body["gracePeriodSeconds"] = kontiki_tree::json!(seconds);
    }
    if !policy.is_empty() {
        body["propagationPolicy"] = kontiki_tree::json!(policy);
    }
    DeleteOptions::from_body(&body)
}

pub(super) fn from_cached(resource_type: &ResourceType, object: &CachedObject) -> api::Object {
    api::Object {
        api_version: resource_type.api_version(),
        kind: resource_type.kind.clone(),
        encoding: api::Encoding::Json.into(),
        raw: served_bytes(resource_type, object),
        revision: object.revision.get(),
    }
}

pub(super) fn from_write_result(result: &WriteResult) -> api::Object {
    to_object(&result.object, result.to_bytes(), result.revision.get())
}

pub(super) fn from_json(object: &Value) -> api::Object {
    let revision = object["metadata"]["resourceVersion"]
        .as_str()
        .and_then(|t| t.parse().ok())
        .unwrap_or(0);
    let raw = serde_json::to_vec(object).unwrap_or_default();
    to_object(object, raw.into(), revision)
}

fn to_object(object: &Value, raw: bytes::Bytes, revision: i64) -> api::Object {
    let text = |key: &str| object[key].as_str().unwrap_or_default().to_owned();
    api::Object {
        api_version: text("apiVersion"),
        kind: text("kind"),
        encoding: api::Encoding::Json.into(),
        raw,
        revision,
    }
}
