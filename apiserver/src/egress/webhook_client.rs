//! The HTTPS client for admission webhooks, conversion webhooks and aggregated API servers.
//!
//! It always uses TLS, and reuses connections. Only webhook calls follow redirects.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use kontiki_base::{BoxFuture, limits};
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::error::{ConnectionError, WebhookCallError, root_cause};
use super::pool::{ExternalServer, TlsMode};
use super::service::MAX_DIAL_ATTEMPTS;
use super::staggered::first_success;
use super::state::Egress;
use super::webhook_request::WebhookRequest;

/// How much of an error response's body is quoted in the error message.
const MAX_ERROR_BODY_BYTES: usize = 512;
/// A call has tried all of its addresses after this long, even if they do not respond.
const DIAL_SPREAD: Duration = Duration::from_secs(2);
/// A probe tries more endpoints than a call, so that its result does not depend on their random
/// order.
const MAX_PROBED_ENDPOINTS: usize = 32;

impl Egress {
    /// Posts JSON to a webhook and returns its JSON response. Errors use kube-apiserver's wording.
    pub(crate) async fn call_webhook(
        &self,
        endpoint: &ClientConfig,
        timeout_seconds: u64,
        review: &Value,
    ) -> Result<Value, WebhookCallError> {
        let mut request = WebhookRequest::new(endpoint, timeout_seconds, review.to_string().into());
        tokio::select! {
            response = Box::pin(self.follow_redirects(&mut request)) => parse_response(&response?),
            () = self.env.sleep(Duration::from_secs(timeout_seconds)) => {
                Err(request.error(ConnectionError::DeadlineExceeded))
            }
        }
    }

    async fn follow_redirects(
        &self,
        request: &mut WebhookRequest,
    ) -> Result<Response<Bytes>, WebhookCallError> {
        loop {
            let response = self.send_to_webhook(request).await?;
            if !request.follow(&response)? {
                return Ok(response);
            }
        }
    }

    async fn send_to_webhook(
        &self,
        request: &WebhookRequest,
    ) -> Result<Response<Bytes>, WebhookCallError> {
        let endpoint = &request.endpoint;
        let post_error = |cause| request.error(cause);
        let server = self
            .external_clients
            .get_or_create(endpoint, TlsMode::Webhook, None)
            .await
            .map_err(post_error)?;
        let _permit = server
            .call_permits
            .acquire()
            .await
            .map_err(|e| post_error(ConnectionError::other(e)))?;
        let reused = match server.take_idle(self.env.now_mono()).await {
            // The peer may have just closed the pooled connection. In that case, retry on a new
            // one.
            Some(mut sender) => sender
                .send_request(request.to_http()?)
                .await
                .ok()
                .map(|response| (sender, response)),
            None => None,
        };
        let (sender, response) = match reused {
            Some(reused) => reused,
            None => {
                let mut sender = self.connect_external(&server).await.map_err(post_error)?;
                let response = sender
                    .send_request(request.to_http()?)
                    .await
                    .map_err(|e| post_error(ConnectionError::Other(root_cause(&e))))?;
                (sender, response)
            }
        };
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, limits::MAX_EXTERNAL_RESPONSE_BYTES)
            .collect()
            .await;
        let body = body.map_err(|e| WebhookCallError::Unreadable(root_cause(&*e)))?;
        // After an error, a new connection may reach another endpoint of the Service.
        if parts.status.is_success() || parts.status.is_redirection() {
            server.put_idle(self.env.now_mono(), sender);
        }
        Ok(Response::from_parts(parts, body.to_bytes()))
    }

    /// Opens a new TLS connection to any endpoint of a webhook, and closes it without a request. The
    /// lookup and the connection each have `timeout`, so that a slow resolver is not blamed on the
    /// webhook.
    pub(crate) async fn probe_webhook(
        &self,
        endpoint: &ClientConfig,
        timeout: Duration,
    ) -> Result<(), ConnectionError> {
        let lookup = self.resolver.probe(&endpoint.host, endpoint.port);
        let addresses = tokio::select! {
            biased;
            addresses = self.resolve_external(endpoint, lookup) => addresses?,
            () = self.env.sleep(timeout) => return Err(lookup_error(endpoint, "i/o timeout")),
        };
        let connect = async {
            let clients = &self.external_clients;
            let server = clients
                .get_or_create(endpoint, TlsMode::Webhook, None)
                .await?;
            self.connect_resolved(&server, &addresses, MAX_PROBED_ENDPOINTS, timeout / 2)
                .await
                .map(drop)
        };
        tokio::select! {
            biased;
            connected = connect => connected,
            () = self.env.sleep(timeout) => Err(ConnectionError::TimedOut),
        }
    }

    /// Sends a request to an aggregated API server. The response may stream without a time limit.
    pub(crate) async fn send_to_aggregated_api(
        &self,
        endpoint: &ClientConfig,
        skip_verify: bool,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ConnectionError> {
        let identity = self.front_proxy_cert.as_ref();
        let server = self
            .external_clients
            .get_or_create(endpoint, TlsMode::AggregatedApi { skip_verify }, identity)
            .await?;
        let host = HeaderValue::from_str(&endpoint.host_port).map_err(ConnectionError::other)?;
        request.headers_mut().insert(header::HOST, host);
        let now = self.env.now_mono();
        if let Some(mut reused) = server.try_take_idle(now) {
            match reused.try_send_request(request).await {
                Ok(response) => {
                    server.put_idle(now, reused);
                    return Ok(response);
                }
                // If the connection was closed before anything was sent, retry on a new one.
                Err(mut error) => match error.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(ConnectionError::Other(root_cause(error.error()))),
                },
            }
        }
        let mut sender = self.connect_external(&server).await?;
        let response = sender
            .send_request(request)
            .await
            .map_err(|e| ConnectionError::Other(root_cause(&e)))?;
        server.put_idle(now, sender);
        Ok(response)
    }

    async fn connect_external(
        &self,
        server: &ExternalServer,
    ) -> Result<SendRequest<Body>, ConnectionError> {
        let endpoint = &server.endpoint;
        let lookup = self.resolver.lookup(&endpoint.host, endpoint.port);
        let addresses = self.resolve_external(endpoint, lookup).await?;
        self.connect_resolved(server, &addresses, MAX_DIAL_ATTEMPTS, DIAL_SPREAD)
            .await
    }

    /// Returns the addresses of an endpoint that has a URL. A Service needs no DNS.
    async fn resolve_external(
        &self,
        endpoint: &ClientConfig,
        lookup: impl Future<Output = std::io::Result<Vec<SocketAddr>>>,
    ) -> Result<Vec<SocketAddr>, ConnectionError> {
        if self.is_sandbox {
            return Err(ConnectionError::Sandbox);
        }
        if endpoint.service.is_some() {
            return Ok(Vec::new());
        }
        lookup.await.map_err(|error| lookup_error(endpoint, error))
    }

    /// Connects to one of `addresses` or, for a Service, to one of its first `max_endpoints`. See
    /// [`first_success`] for `spread`.
    async fn connect_resolved(
        &self,
        server: &ExternalServer,
        addresses: &[SocketAddr],
        max_endpoints: usize,
        spread: Duration,
    ) -> Result<SendRequest<Body>, ConnectionError> {
        let to_error = |status: Status| ConnectionError::Other(status.message);
        let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
        if let Some((namespace, name)) = &server.endpoint.service {
            let endpoints = self.resolve_service(namespace, name, server.endpoint.port);
            let mut endpoints = endpoints.await.map_err(to_error)?;
            endpoints.truncate(max_endpoints);
            for endpoint in endpoints {
                attempts.push(Box::pin(async move {
                    let stream = endpoint.dial(self, namespace).await.map_err(to_error)?;
                    self.handshake_external(server, stream).await
                }));
            }
        }
        for address in addresses {
            attempts.push(Box::pin(self.connect_address(server, *address)));
        }
        first_success(&*self.env, attempts, spread).await
    }

    async fn connect_address(
        &self,
        server: &ExternalServer,
        address: SocketAddr,
    ) -> Result<SendRequest<Body>, ConnectionError> {
        let tcp = TcpStream::connect(address).await;
        let tcp = tcp.map_err(|e| ConnectionError::Dial {
            host: server.endpoint.host.clone(),
            port: server.endpoint.port,
            reason: e.to_string(),
        })?;
        kontiki_proto::socket::tune(&tcp).map_err(ConnectionError::other)?;
        self.handshake_external(server, tcp).await
    }

    async fn handshake_external<S>(
        &self,
        server: &ExternalServer,
        stream: S,
    ) -> Result<SendRequest<Body>, ConnectionError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let tls_stream = server
            .tls
            .connect(server.server_name.clone(), stream)
            .await
            .map_err(|e| ConnectionError::Tls(root_cause(&e)))?;
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tls_stream))
            .await
            .map_err(|e| ConnectionError::Other(root_cause(&e)))?;
        let connection = async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection to a webhook or aggregated API server failed");
            }
        };
        self.env.spawn("webhook-connection", Box::pin(connection));
        Ok(sender)
    }
}

fn lookup_error(endpoint: &ClientConfig, reason: impl ToString) -> ConnectionError {
    ConnectionError::Lookup {
        host: endpoint.host.clone(),
        reason: reason.to_string(),
    }
}

fn parse_response(response: &Response<Bytes>) -> Result<Value, WebhookCallError> {
    let bytes = response.body();
    match response.status() {
        StatusCode::OK => serde_json::from_slice(bytes).map_err(WebhookCallError::InvalidJson),
        StatusCode::NOT_FOUND => Err(WebhookCallError::NotFound),
        status if status.is_server_error() => {
            let text = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_ERROR_BODY_BYTES)])
                .trim()
                .to_owned();
            Err(WebhookCallError::Server(text))
        }
        status => Err(WebhookCallError::Status(status.as_u16())),
    }
}
