//! Passes a request that the filters have admitted to the front end or endpoint that serves its
//! path.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use http::{Request, Response};
use kontiki_base::BoxFuture;
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;

use super::endpoints::Endpoints;
use crate::extensions::Aggregator;
use crate::filters::handler::Handler;
use crate::grpc::rest_bridge::RestHandler;
use crate::grpc::router::GrpcRouter;
use crate::memory;
use crate::request::path::Path;
use crate::request::request_info::RequestInfo;
use crate::response::basic::{error_response, page_not_found};
use crate::rest::history::{self, HistoryRequest};
use crate::rest::{RestApi, node_tunnel};
use crate::storage::Storage;

/// Paths that the enclosing process serves through its extra routes.
const EXTRA_ROUTE_PATHS: [&str; 5] = [
    "/console",
    "/console/status",
    "/metrics/controller-manager",
    "/metrics/scheduler",
    "/metrics/store",
];

/// The handlers behind the filters.
pub(super) struct Router {
    pub(super) rest: Arc<RestRouter>,
    /// The gRPC services and the extra routes.
    pub(super) grpc: GrpcRouter,
}

impl Handler for Router {
    async fn serve_grpc(&self, request: Request<Body>) -> Response<Body> {
        self.grpc.serve(request).await
    }

    async fn serve_rest(
        &self,
        user: User,
        peer: SocketAddr,
        info: RequestInfo,
        request: Request<Body>,
    ) -> Response<Body> {
        match &info.path {
            Path::NonResource(path) if EXTRA_ROUTE_PATHS.contains(&path.as_str()) => {
                self.grpc.serve(request).await
            }
            Path::NonResource(path) if node_tunnel::is_endpoint(path) => {
                let response = Box::pin(node_tunnel::serve(&self.rest.rest, &user, path, request));
                let response = response.await;
                response.unwrap_or_else(|status| error_response(&status))
            }
            _ => self.rest.serve(user, peer, info, request).await,
        }
    }
}

/// The handlers of REST requests.
pub(super) struct RestRouter {
    pub(super) storage: Arc<Storage>,
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) endpoints: Endpoints,
    pub(super) rest: Arc<RestApi>,
}

impl RestHandler for RestRouter {
    fn serve(
        &self,
        user: User,
        peer: SocketAddr,
        info: RequestInfo,
        request: Request<Body>,
    ) -> BoxFuture<'_, Response<Body>> {
        Box::pin(self.route(user, peer, info, request))
    }
}

impl RestRouter {
    async fn route(
        &self,
        user: User,
        peer: SocketAddr,
        info: RequestInfo,
        request: Request<Body>,
    ) -> Response<Body> {
        let RequestInfo {
            path,
            query,
            resource_type,
            ..
        } = info;
        let (parts, body) = request.into_parts();
        let aggregator = &self.aggregator;
        match HistoryRequest::of(&parts.method, &path, &query) {
            Err(status) => return error_response(&status),
            Ok(Some(HistoryRequest::Changes)) => {
                let changes = history::serve_changes(&self.rest.history, &user, &path, &query);
                let response = Box::pin(changes).await;
                return response.unwrap_or_else(|status| error_response(&status));
            }
            Ok(Some(HistoryRequest::Forget)) => {
                let response = Box::pin(history::serve_forget(&self.rest.history, &query)).await;
                return response.unwrap_or_else(|status| error_response(&status));
            }
            // An aggregated API would ignore the time.
            Ok(Some(HistoryRequest::Objects)) if resource_type.is_none() => {
                return error_response(&Status::no_such_resource());
            }
            Ok(_) => {}
        }
        if resource_type.is_none()
            && let Some(api) = aggregator.find_aggregated_api(&path)
        {
            return aggregator.forward(&user, &api, parts, body).await;
        }
        if let Some(result) = aggregator
            .serve_resource_metrics(&path, &query, &parts)
            .await
        {
            return result.unwrap_or_else(|status| error_response(&status));
        }
        match (path, resource_type) {
            (Path::NonResource(path), _) => {
                let serving = async {
                    memory::reserve_for_response(document_bytes(&path)).await?;
                    self.endpoints
                        .serve(&parts.method, &path, &query, &parts.headers)
                        .await
                };
                serving
                    .await
                    .unwrap_or_else(|status| error_response(&status))
            }
            (Path::Resource(path), Some(resource_type)) => {
                let request = Request::from_parts(parts, body);
                self.rest
                    .clone()
                    .serve(user, peer, resource_type, path, query, request)
                    .await
            }
            (Path::Resource(path), None) if self.storage.registry().has_group(&path.group) => {
                error_response(&Status::no_such_resource())
            }
            (Path::Resource(_), None) => page_not_found(),
        }
    }
}

/// Returns how much memory it takes to build the document at a path. No tenant controls its size.
fn document_bytes(path: &str) -> usize {
    match path.split('/').find(|segment| !segment.is_empty()) {
        Some("openapi") => 8 << 20,
        Some("api" | "apis" | "metrics") => 1 << 20,
        _ => 0,
    }
}
