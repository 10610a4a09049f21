//! Routes a resource request to its handler by method, path and query.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use http::{Request, Response};
use kontiki_registry::authz::User;
use kontiki_registry::resource_type::{ResourceType, Verb};
use kontiki_registry::status::Status;
use kontiki_registry::warnings;

use super::api::RestApi;
use super::connect::admission::admit_connect;
use super::connect::remote_command::{CommandInput, CommandOutput};
use super::connect::streaming;
use super::read::{get, serve_watch};
use super::request::RestRequest;
use super::warnings::add_warnings;
use super::{history, list, subresources, write};
use crate::error::Result;
use crate::request::labels::CONNECT_SUBRESOURCES;
use crate::request::path::{Path, ResourcePath};
use crate::request::query::Query;
use crate::request::request_info::RequestInfo;
use crate::response::basic::error_response;

impl RestApi {
    /// Serves an authorized request for a resource.
    pub(crate) async fn serve(
        self: Arc<Self>,
        user: User,
        peer: SocketAddr,
        resource_type: Arc<ResourceType>,
        path: ResourcePath,
        query: Query,
        request: Request<Body>,
    ) -> Response<Body> {
        // The request was authorized for this namespace, but the resource is cluster-scoped.
        let is_namespace_object = path.object_namespace().is_empty() && path.name == path.namespace;
        if !resource_type.namespaced && !path.namespace.is_empty() && !is_namespace_object {
            return error_response(&Status::no_such_resource());
        }
        let mut request = RestRequest::new(self, user, peer, resource_type, path, query, request);
        let mut response = route(&mut request)
            .await
            .unwrap_or_else(|status| error_response(&status));
        request.warnings.extend(request.warning_recorder.take());
        add_warnings(&mut response, &request.warnings);
        response
    }

    /// Admits an authorized exec, attach or port-forward, and opens its channels for a caller in
    /// this process. Also returns the warnings of admission.
    pub(crate) async fn open_channels(
        self: Arc<Self>,
        user: User,
        peer: SocketAddr,
        info: RequestInfo,
        request: Request<Body>,
    ) -> Result<(CommandInput, CommandOutput, Vec<String>)> {
        let (Path::Resource(path), Some(pods)) = (info.path, info.resource_type) else {
            return Err(Status::no_such_resource());
        };
        let subresource = pods.subresource(&path.subresource).cloned();
        let subresource = subresource.ok_or_else(Status::no_such_resource)?;
        let request = RestRequest::new(self, user, peer, pods, path, info.query, request);
        admit_connect(&request, &subresource).await?;
        let (input, output) = streaming::open_channels(&request).await?;
        Ok((input, output, request.warning_recorder.take()))
    }
}

/// Handles a request for a resource or a subresource.
async fn route(request: &mut RestRequest) -> Result<Response<Body>> {
    // Reject an unacceptable response format before executing the request. Connect subresources are
    // exempt, because they relay another server's response.
    if !CONNECT_SUBRESOURCES.contains(&request.path.subresource.as_str()) {
        request.response_format()?;
    }
    request.warnings.extend(
        request
            .api
            .storage
            .custom_resource(&request.resource_type)
            .and_then(|custom| custom.deprecation_warning.clone()),
    );
    request
        .warnings
        .extend(warnings::for_resource_type(&request.resource_type).map(String::from));
    if !request.path.subresource.is_empty() {
        let subresource = request
            .resource_type
            .subresource(&request.path.subresource)
            .cloned()
            .ok_or_else(Status::no_such_resource)?;
        return subresources::serve(request, &subresource).await;
    }
    if let Some(response) = history::serve_objects(request).await? {
        return Ok(response);
    }
    if request.path.name.is_empty() {
        serve_collection(request).await
    } else {
        serve_object(request).await
    }
}

async fn serve_collection(request: &mut RestRequest) -> Result<Response<Body>> {
    let all_namespaces =
        request.resource_type.namespaced && request.path.object_namespace().is_empty();
    match request.method.as_str() {
        "GET" if request.path.legacy_watch || request.query.flag("watch") => {
            require_verb(&request.resource_type, Verb::Watch)?;
            serve_watch(request).await
        }
        "GET" => {
            require_verb(&request.resource_type, Verb::List)?;
            let list_request = request
                .query
                .list_request(&request.resource_type, request.path.object_namespace())?;
            let format = request.response_format()?;
            let render = request.render_options(&request.resource_type)?;
            let verbs = &request.api.verbs;
            verbs
                .check_list_revision(&request.user, "list", &list_request)
                .await?;
            let (page, rest) = verbs.list_in_pages(&list_request).await?;
            let resource_type = request.resource_type.clone();
            list::paged_response(resource_type, format, render, page, rest).await
        }
        "POST" if !request.resource_type.is_stored() => {
            require_verb(&request.resource_type, Verb::Create)?;
            subresources::create_review(request).await
        }
        "POST" if !all_namespaces => {
            require_verb(&request.resource_type, Verb::Create)?;
            write::create(request).await
        }
        "DELETE" if !all_namespaces => {
            require_verb(&request.resource_type, Verb::DeleteCollection)?;
            write::delete_collection(request).await
        }
        _ => Err(Status::method_not_allowed()),
    }
}

async fn serve_object(request: &mut RestRequest) -> Result<Response<Body>> {
    match request.method.as_str() {
        "GET" if request.path.legacy_watch => {
            require_verb(&request.resource_type, Verb::Watch)?;
            serve_watch(request).await
        }
        "GET" => {
            require_verb(&request.resource_type, Verb::Get)?;
            get(request).await
        }
        "PUT" => {
            require_verb(&request.resource_type, Verb::Update)?;
            write::update(request, None).await
        }
        "PATCH" => {
            require_verb(&request.resource_type, Verb::Patch)?;
            write::patch(request, None).await
        }
        "DELETE" => {
            require_verb(&request.resource_type, Verb::Delete)?;
            write::delete(request).await
        }
        _ => Err(Status::method_not_allowed()),
    }
}

fn require_verb(resource_type: &ResourceType, verb: Verb) -> Result<()> {
    if resource_type.has_verb(verb) {
        Ok(())
    } else {
        Err(Status::method_not_allowed())
    }
}
