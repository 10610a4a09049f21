//! The REST handlers of subresources and of the resources that are never stored.

use axum::body::Body;
use http::Response;
use kontiki_registry::json;
use kontiki_registry::resource_type::Subresource;
use kontiki_registry::status::Status;

use super::connect::admission::admit_connect;
use super::connect::{log, proxy, streaming};
use super::request::RestRequest;
use super::write::{self, read_object};
use super::{read, scale};
use crate::error::Result;
use crate::request::body;
use crate::request::labels::CONNECT_SUBRESOURCES;
use crate::request::negotiate::{self, View};
use crate::response::basic::success_status;
use crate::storage::Target;
use crate::subresources::finalize::finalize_update;

/// Handles a request for a subresource.
pub(crate) async fn serve(
    request: &mut RestRequest,
    subresource: &Subresource,
) -> Result<Response<Body>> {
    let method = request.method.as_str().to_owned();
    if CONNECT_SUBRESOURCES.contains(&subresource.name.as_str()) {
        admit_connect(request, subresource).await?;
        // An experiment only asks for admission. The node's agent then runs its probe.
        if request.user.in_group(kontiki_experiment::author::GROUP) {
            return Ok(Response::default());
        }
    }
    match (subresource.name.as_str(), method.as_str()) {
        ("status" | "ephemeralcontainers" | "resize" | "approval", "GET") => {
            read::get(request).await
        }
        ("status" | "ephemeralcontainers" | "resize" | "approval", "PUT") => {
            write::update(request, Some(subresource)).await
        }
        ("status" | "ephemeralcontainers" | "resize" | "approval", "PATCH") => {
            write::patch(request, Some(subresource)).await
        }
        ("scale", "GET" | "PUT" | "PATCH") => scale::serve(request, subresource).await,
        ("binding", "POST") => create_binding(request).await,
        ("eviction", "POST") => create_eviction(request).await,
        ("finalize", "PUT") => finalize(request, subresource).await,
        ("log", "GET") => log::serve(request).await,
        ("exec" | "attach" | "portforward", "GET" | "POST") => streaming::serve(request).await,
        ("proxy", _) => proxy::serve(request).await,
        ("token", "POST") => {
            let (token_request, options) =
                read_object(request, subresource, "CreateOptions").await?;
            let issued = request
                .api
                .subresources
                .create_token(
                    &request.user,
                    &request.target(),
                    token_request,
                    &options,
                    &mut request.warnings,
                )
                .await?;
            request.respond_with_json(201, &issued)
        }
        _ => Err(Status::method_not_allowed()),
    }
}

/// Handles `PUT namespaces/{name}/finalize`, which changes only `spec.finalizers`.
async fn finalize(request: &mut RestRequest, subresource: &Subresource) -> Result<Response<Body>> {
    let options = request.write_options("UpdateOptions")?;
    let media_type = negotiate::request_media_type(request.header("content-type"))?;
    let bytes = request.read_body().await?;
    let resource_type = request.resource_type.clone();
    let submitted = body::decode_object(
        &resource_type,
        media_type,
        &bytes,
        options.validation,
        &mut request.warnings,
    )
    .await?;
    let update = finalize_update(request.target(), subresource, submitted);
    let result = request
        .api
        .verbs
        .update(&request.user, &update, &options)
        .await?;
    request.respond_with_object(200, &resource_type, &result.object)
}

/// Handles `POST pods/{name}/binding`.
async fn create_binding(request: &mut RestRequest) -> Result<Response<Body>> {
    let subresource = request
        .resource_type
        .subresource("binding")
        .cloned()
        .ok_or_else(Status::no_such_resource)?;
    let (binding, options) = read_object(request, &subresource, "CreateOptions").await?;
    let update = request
        .api
        .subresources
        .admit_binding(
            &request.user,
            &request.target(),
            &subresource.name,
            binding,
            &options,
        )
        .await?;
    request
        .api
        .verbs
        .update_derived(&request.user, &update, &options)
        .await?;
    request.respond_with_json(201, &success_status())
}

/// Handles `POST pods/{name}/eviction`.
async fn create_eviction(request: &mut RestRequest) -> Result<Response<Body>> {
    let subresource = request
        .resource_type
        .subresource("eviction")
        .cloned()
        .ok_or_else(Status::no_such_resource)?;
    let (eviction, options) = read_object(request, &subresource, "CreateOptions").await?;
    request
        .api
        .subresources
        .evict(&request.user, &request.target(), eviction, &options)
        .await?;
    request.respond_with_json(201, &success_status())
}

/// Handles a POST to a resource that is not stored.
pub(crate) async fn create_review(request: &mut RestRequest) -> Result<Response<Body>> {
    let options = request.write_options("CreateOptions")?;
    let media_type = negotiate::request_media_type(request.header("content-type"))?;
    let bytes = request.read_body().await?;
    let resource_type = request.resource_type.clone();
    if resource_type.kind != "Binding" && !matches!(request.response_format()?.view, View::Full) {
        let mut status = Status::not_acceptable(negotiate::MEDIA_TYPES);
        status.message = format!(
            "the resource {}.{} does not support being converted to a Table",
            resource_type.plural, resource_type.group
        );
        return Err(status);
    }
    let mut object = body::decode_object(
        &resource_type,
        media_type,
        &bytes,
        options.validation,
        &mut request.warnings,
    )
    .await?;
    if resource_type.kind == "Binding" {
        let target = Target::new(
            &resource_type,
            request.path.object_namespace(),
            json::str_at(&object, &["metadata", "name"]),
        );
        let update = request
            .api
            .subresources
            .admit_binding(&request.user, &target, "", object, &options)
            .await?;
        request
            .api
            .verbs
            .update_derived(&request.user, &update, &options)
            .await?;
        return request.respond_with_json(201, &success_status());
    }
    object["status"] = request
        .api
        .subresources
        .review(
            &request.user,
            request.path.object_namespace(),
            &resource_type,
            &object,
        )
        .await?;
    request.respond_with_object(201, &resource_type, &object)
}
