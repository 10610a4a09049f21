//! The write handlers of the REST front end. They decode the body and the options, and respond with
//! an object or a Status.

use axum::body::Body;
use http::Response;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::patch::PatchType;
use kontiki_registry::resource_type::Subresource;
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_registry::{delete as deletion, status};
use kontiki_tree::Value;

use super::request::RestRequest;
use crate::admission::object_checks::check_namespace;
use crate::error::Result;
use crate::request::negotiate::MediaType;
use crate::request::options::WriteOptions;
use crate::request::{body, negotiate};
use crate::storage::Target;
use crate::verbs::create::NewObject;
use crate::verbs::update::{Update, UpdateFn};

/// Handles a POST to a collection.
pub(super) async fn create(request: &mut RestRequest) -> Result<Response<Body>> {
    let options = request.write_options("CreateOptions")?;
    let media_type = negotiate::request_media_type(request.header("content-type"))?;
    let bytes = request.read_body().await?;
    let resource_type = request.resource_type.clone();
    let mut object = body::decode_object(
        &resource_type,
        media_type,
        &bytes,
        options.validation,
        &mut request.warnings,
    )
    .await?;
    let target = Target::new(&resource_type, request.path.object_namespace(), "");
    check_namespace(&target, &mut object)?;
    let result = request
        .api
        .verbs
        .create(
            &request.user,
            &NewObject {
                target,
                body: object,
                is_apply: false,
            },
            &options,
        )
        .await?;
    request.warnings.extend(options.warnings.take());
    request.respond_with_result(201, &resource_type, &result)
}

/// Handles a PUT.
pub(super) async fn update(
    request: &mut RestRequest,
    subresource: Option<&Subresource>,
) -> Result<Response<Body>> {
    let options = request.write_options("UpdateOptions")?;
    let media_type = negotiate::request_media_type(request.header("content-type"))?;
    let bytes = request.read_body().await?;
    let resource_type = request.resource_type.clone();
    let object = body::decode_object(
        &resource_type,
        media_type,
        &bytes,
        options.validation,
        &mut request.warnings,
    )
    .await?;
    let change: Box<UpdateFn<'_>> = Box::new(move |_| Ok(object.clone()));
    let update = Update {
        target: request.target(),
        subresource: subresource.cloned(),
        verb: WriteVerb::Update,
        is_internal: false,
        update_fn: change,
    };
    let result = request
        .api
        .verbs
        .update(&request.user, &update, &options)
        .await?;
    request.warnings.extend(options.warnings.take());
    request.respond_with_result(
        if result.created { 201 } else { 200 },
        &resource_type,
        &result,
    )
}

/// Handles a PATCH.
pub(crate) async fn patch(
    request: &mut RestRequest,
    subresource: Option<&Subresource>,
) -> Result<Response<Body>> {
    let options = request.write_options("PatchOptions")?;
    let patch_type = negotiate::patch_type(request.header("content-type"))?;
    let force = request.query.flag("force");
    check_patch_options(
        patch_type,
        request.query.has("force"),
        request.query.get("fieldManager"),
    )?;
    let bytes = request.read_body().await?;
    let resource_type = request.resource_type.clone();
    let (change, verb) = request
        .api
        .verbs
        .build_patch_fn(
            &resource_type,
            patch_type,
            &bytes,
            &options,
            force,
            subresource.map_or("", |s| &s.name),
        )
        .await?;
    let update = Update {
        target: request.target(),
        subresource: subresource.cloned(),
        verb,
        is_internal: false,
        update_fn: change,
    };
    let result = request
        .api
        .verbs
        .update(&request.user, &update, &options)
        .await?;
    request.respond_with_result(
        if result.created { 201 } else { 200 },
        &resource_type,
        &result,
    )
}

pub(crate) fn check_patch_options(
    patch_type: PatchType,
    force_given: bool,
    manager: &str,
) -> Result<()> {
    use kontiki_registry::field::{Errors, Path};
    let mut errors = Errors::default();
    if patch_type == PatchType::ApplyYaml {
        if manager.is_empty() {
            errors.required(&Path::new("fieldManager"), "is required for apply patch");
        }
    } else if force_given {
        errors.forbidden(
            &Path::new("force"),
            "may not be specified for non-apply patch",
        );
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid_kind(
            "meta.k8s.io",
            "PatchOptions",
            "",
            &errors,
        ))
    }
}

/// Reads the `DeleteOptions` from the body, or from the query if the body is empty.
async fn read_delete_options(request: &mut RestRequest) -> Result<DeleteOptions> {
    let media_type = negotiate::request_media_type(request.header("content-type"));
    let bytes = request.read_body().await?;
    if bytes.is_empty() {
        return DeleteOptions::from_query(request.query.pairs());
    }
    let media_type: MediaType = media_type?;
    DeleteOptions::from_body(&body::decode_value(media_type, &bytes, "DeleteOptions").await?)
}

/// Handles a DELETE of one object.
pub(super) async fn delete(request: &mut RestRequest) -> Result<Response<Body>> {
    let mut options = request.write_options("DeleteOptions")?;
    let deletion_options = read_delete_options(request).await?;
    options.dry_run |= deletion_options.dry_run;
    request
        .warnings
        .extend(deletion::warning(&request.resource_type, &deletion_options).map(String::from));
    let result = request
        .api
        .verbs
        .delete(
            &request.user,
            &request.target(),
            &deletion_options,
            &options,
        )
        .await?;
    let resource_type = request.resource_type.clone();
    if result.deleted && !resource_type.strategy.return_deleted_object {
        return request.respond_with_json(
            200,
            &status::deleted(&resource_type, &result.target.name, result.uid()),
        );
    }
    let code = if !result.deleted && deletion_options.orphan_dependents_false {
        202
    } else {
        200
    };
    request.respond_with_object(code, &resource_type, &result.object)
}

/// Handles a DELETE of a collection.
pub(super) async fn delete_collection(request: &mut RestRequest) -> Result<Response<Body>> {
    let mut options = request.write_options("DeleteOptions")?;
    let list_request = request
        .query
        .list_request(&request.resource_type, request.path.object_namespace())?;
    let deletion_options = read_delete_options(request).await?;
    options.dry_run |= deletion_options.dry_run;
    request
        .warnings
        .extend(deletion::warning(&request.resource_type, &deletion_options).map(String::from));
    let format = request.response_format()?;
    let render = request.render_options(&request.resource_type)?;
    let deleted = request
        .api
        .verbs
        .delete_collection(&request.user, &list_request, &deletion_options, &options)
        .await?;
    super::list::list_response(request.resource_type.clone(), format, render, deleted).await
}

/// Reads the write options and the body of a POST or PUT to a subresource that has its own kind.
pub(crate) async fn read_object(
    request: &mut RestRequest,
    subresource: &Subresource,
    kind: &str,
) -> Result<(Value, WriteOptions)> {
    let options = request.write_options(kind)?;
    let media_type = negotiate::request_media_type(request.header("content-type"))?;
    let bytes = request.read_body().await?;
    let object = body::decode_as_kind(
        &subresource.gvk,
        media_type,
        &bytes,
        options.validation,
        &mut request.warnings,
    )
    .await?;
    Ok((object, options))
}
