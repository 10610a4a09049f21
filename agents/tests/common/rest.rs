//! The fake API server's aggregated APIs: JSON documents under `/apis`.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::http::{Method, Request, Response};
use tonic::codegen::{Body as _, BoxFuture, Service};
use tonic::server::NamedService;

use super::FakeApiServer;

#[derive(Clone)]
pub(super) struct RestService(pub(super) Arc<FakeApiServer>);

impl NamedService for RestService {
    const NAME: &'static str = "apis";
}

async fn read_body(body: Body) -> Vec<u8> {
    let mut body = std::pin::pin!(body);
    let mut bytes = Vec::new();
    while let Some(Ok(frame)) = std::future::poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
        bytes.extend(frame.into_data().unwrap_or_default());
    }
    bytes
}

impl Service<Request<Body>> for RestService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let server = self.0.clone();
        Box::pin(async move {
            let (request, body) = request.into_parts();
            let body = read_body(body).await;
            let (status, text) = server.with_state(|s| match s.rest.get_mut(request.uri.path()) {
                None => (404, "not found".to_owned()),
                Some(document) if request.method == Method::GET => (200, document.to_string()),
                Some(_) if s.is_rest_read_only => (403, "read-only".to_owned()),
                Some(document) => {
                    *document = serde_json::from_slice(&body).unwrap();
                    (200, document.to_string())
                }
            });
            Ok(Response::builder()
                .status(status)
                .body(Body::new(text))
                .unwrap())
        })
    }
}
