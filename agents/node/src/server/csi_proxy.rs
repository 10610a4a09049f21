//! Proxies the servers' gRPC calls to the controller service of a CSI driver on this node. The
//! agent serves nothing else over HTTP/2.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_client::csi::DRIVER_HEADER;
use tokio_rustls::server::TlsStream;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::authz::Caller;
use super::shared::ServerState;
use super::tls::Stream;
use crate::volumes::Driver;

/// Serves one HTTP/2 connection.
pub(super) async fn serve_connection(
    server: Arc<ServerState>,
    caller: Arc<Caller>,
    tls: kontiki_proto::revocation::RevocableStream<TlsStream<Stream>>,
) {
    let service = hyper::service::service_fn(move |request| {
        let server = Arc::clone(&server);
        let caller = Arc::clone(&caller);
        async move {
            Ok::<_, Infallible>(
                forward_call(&server, &caller, request)
                    .await
                    .unwrap_or_else(Status::into_http),
            )
        }
    });
    // A server that disconnects midway retries its call.
    let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(tls), service)
        .await;
}

async fn forward_call(
    server: &ServerState,
    caller: &Caller,
    request: Request<Incoming>,
) -> Result<Response<Body>, Status> {
    if !caller.is_server() {
        return Err(Status::permission_denied(
            "Forbidden: only servers may use HTTP/2",
        ));
    }
    if !request.uri().path().starts_with("/csi.v1.Controller/") {
        return Err(Status::unimplemented(
            "only csi.v1.Controller is served over HTTP/2",
        ));
    }
    let name = request
        .headers()
        .get(DRIVER_HEADER)
        .and_then(|name| name.to_str().ok())
        .unwrap_or_default();
    let driver = Driver::find(&server.ctx.root_dir, name)
        .await
        .map_err(|e| Status::unavailable(format!("{e:#}")))?;
    let response = driver.channel().oneshot(request.map(Body::new)).await;
    response.map_err(|e| {
        Status::unavailable(format!(
            "cannot reach the CSI driver's socket: {}",
            Status::from_error(e.into()).message()
        ))
    })
}
