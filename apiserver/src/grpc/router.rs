//! Combines the gRPC services of the API port into one router.

use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt as _;
use kontiki_base::limits;
use kontiki_proto::api::discovery_server::DiscoveryServer;
use kontiki_proto::api::history_server::HistoryServer;
use kontiki_proto::api::resources_server::ResourcesServer;
use kontiki_proto::api::streams_server::StreamsServer;
use kontiki_proto::api::watches_server::WatchesServer;
use kontiki_registry::status::Status;
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::ServiceExt as _;

use super::state::GrpcApi;
use super::{failover, framing, reflection, typed};
use crate::request::grpc_call::TypedMethod;
use crate::response::grpc_status::to_tonic;

pub(crate) struct GrpcRouter {
    api: Arc<GrpcApi>,
    /// The services with fixed names, and the extra routes of the enclosing process.
    routes: axum::Router,
}

impl GrpcRouter {
    pub(crate) fn new(
        api: GrpcApi,
        health: HealthServer<impl Health>,
        extra: Option<axum::Router>,
    ) -> Self {
        let api = Arc::new(api);
        let resources = ResourcesServer::from_arc(api.clone())
            .max_decoding_message_size(limits::MAX_BODY_BYTES);
        let streams =
            StreamsServer::from_arc(api.clone()).max_decoding_message_size(limits::MAX_BODY_BYTES);
        let mut routes = tonic::service::Routes::new(resources)
            .add_service(streams)
            .add_service(WatchesServer::from_arc(api.clone()))
            .add_service(DiscoveryServer::from_arc(api.clone()))
            .add_service(HistoryServer::from_arc(api.clone()))
            .add_service(health)
            .into_axum_router();
        for path in reflection::PATHS {
            let api = api.clone();
            let handler = move |request: http::Request<Body>| reflection::serve(api, request);
            routes = routes.route(path, axum::routing::post(handler));
        }
        let routes = routes.layer(axum::middleware::map_response(map_oversized_request));
        Self {
            api,
            routes: match extra {
                Some(extra) => routes.merge(extra),
                None => routes,
            },
        }
    }

    pub(crate) async fn serve(&self, request: http::Request<Body>) -> http::Response<Body> {
        // A health check must be able to report that there is no leader.
        let is_health_check = request.uri().path().starts_with("/grpc.health.");
        let wants_failover = failover::is_requested(request.headers());
        let response = self.route(request).map(framing::attach).boxed();
        match wants_failover {
            Ok(true) if !is_health_check => failover::call(&self.api.storage, response).await,
            Ok(_) => response.await,
            Err(status) => to_tonic(&status).into_http(),
        }
    }

    async fn route(&self, mut request: http::Request<Body>) -> http::Response<Body> {
        if let Some(method) = request.extensions_mut().remove::<TypedMethod>() {
            let response = typed::serve(self.api.clone(), method, request)
                .boxed()
                .await;
            return map_oversized_request(response).await;
        }
        let Ok(response) = self.routes.clone().oneshot(request).await;
        response
    }
}

/// Replaces tonic's error for an oversized request. That error has the same gRPC code as an expired
/// revision, so clients would relist forever. Unlike the server's own errors, it has no details.
async fn map_oversized_request(response: http::Response<Body>) -> http::Response<Body> {
    let headers = response.headers();
    let expired = headers
        .get("grpc-status")
        .is_some_and(|status| *status == *"11");
    if !expired || headers.contains_key("grpc-status-details-bin") {
        return response;
    }
    to_tonic(&Status::too_large(limits::MAX_BODY_BYTES)).into_http()
}
