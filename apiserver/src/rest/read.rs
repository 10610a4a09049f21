//! The read handlers of the REST front end: get and watch.

use axum::body::Body;
use http::Response;
use kontiki_registry::status::Status;

use super::request::RestRequest;
use super::{render, watch, watch_websocket};
use crate::error::Result;
use crate::websocket;

/// Handles a GET of an object, directly or through a subresource that returns the full object.
pub(crate) async fn get(request: &RestRequest) -> Result<Response<Body>> {
    let format = request.response_format()?;
    let render = request.render_options(&request.resource_type)?;
    let object = request
        .api
        .verbs
        .get(&request.target(), request.query.revision()?)
        .await?;
    render::cached_response(&request.resource_type, format, &render, &object).await
}

pub(super) async fn serve_watch(request: &mut RestRequest) -> Result<Response<Body>> {
    let mut watch_request = request
        .query
        .watch_request(&request.resource_type, request.path.object_namespace())?;
    if !request.path.name.is_empty() {
        let selected_name = watch_request.selection.fields.exact_name();
        if selected_name.is_some_and(|p| p != request.path.name) {
            return Err(Status::bad_request(
                "fieldSelector metadata.name doesn't match requested name",
            ));
        }
        let text = format!("metadata.name={}", request.path.name);
        watch_request.selection.fields =
            kontiki_registry::selector::FieldSelector::parse(&request.resource_type, &text)?;
    }
    let response_format = request.response_format()?;
    let render = request.render_options(&request.resource_type)?;
    watch::check_format(&request.resource_type, response_format)?;
    let verbs = &request.api.verbs;
    let check =
        verbs.check_watch_start(&request.user, &watch_request.selection, watch_request.start);
    let watch = match check.await {
        Ok(()) => verbs.watch(watch_request).await,
        Err(error) => Err(error),
    };
    let response = watch::watch_response(
        request.resource_type.clone(),
        response_format,
        render,
        watch,
    )?;
    match request
        .upgrade
        .take()
        .filter(|_| websocket::is_upgrade_request(&request.headers))
    {
        Some(upgrade) => watch_websocket::serve(request, response_format, upgrade, response),
        None => Ok(response),
    }
}
