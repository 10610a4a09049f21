//! A single HTTP/1.1 request and response over a byte stream, with support for protocol upgrades.

use axum::body::Body;
use http::{Request, Response, header, request};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use kontiki_base::env::Env;

use super::error::ConnectionError;
use super::stream::BoxedStream;

/// An HTTP/1.1 connection for a single request.
pub(crate) struct HttpConnection {
    authority: String,
    sender: SendRequest<Body>,
}

impl HttpConnection {
    /// Starts HTTP/1.1 on a stream. `authority` is the value of the `Host` header.
    pub(crate) async fn handshake(
        env: &dyn Env,
        stream: BoxedStream,
        authority: String,
    ) -> Result<Self, ConnectionError> {
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(ConnectionError::other)?;
        env.spawn(
            "outgoing-connection",
            Box::pin(async move {
                if let Err(error) = connection.with_upgrades().await {
                    tracing::debug!(%error, "connection to a node or pod failed");
                }
            }),
        );
        Ok(Self { authority, sender })
    }

    /// Sends a request whose URI has only a path and a query.
    pub(crate) async fn send(
        mut self,
        request: request::Builder,
        body: Body,
    ) -> Result<Response<Incoming>, ConnectionError> {
        let request: Request<Body> = request
            .header(header::HOST, &self.authority)
            .body(body)
            .map_err(ConnectionError::other)?;
        self.sender
            .send_request(request)
            .await
            .map_err(ConnectionError::other)
    }
}
