//! An administrator's REST client for the Kubernetes API.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::dial::ServerPort;

const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Error messages are cut to this length, because they end up in reports.
const MAX_ERROR_CHARS: usize = 200;

/// After this time without a response, a client gives up on a connection or a server.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A REST request.
#[derive(Clone, Debug)]
pub struct Request {
    method: Method,
    path: String,
    body: Bytes,
}

impl Request {
    fn new(method: Method, path: impl Into<String>, body: Bytes) -> Self {
        Self {
            method,
            path: path.into(),
            body,
        }
    }

    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, Bytes::new())
    }

    /// Returns a request that also succeeds if the object exists, so that it can be repeated.
    pub fn create(path: impl Into<String>, object: &Value) -> Self {
        Self::new(Method::POST, path, object.to_string().into())
    }

    /// Returns a request that also succeeds if the object is gone, so that it can be repeated.
    pub fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, Bytes::new())
    }

    fn is_success(&self, status: StatusCode) -> bool {
        status.is_success()
            || (self.method == Method::POST && status == StatusCode::CONFLICT)
            || (self.method == Method::DELETE && status == StatusCode::NOT_FOUND)
    }
}

/// A client of one server.
#[derive(Clone, Debug)]
pub struct ServerClient {
    port: ServerPort,
    channel: Arc<Mutex<Channel>>,
}

impl ServerClient {
    /// # Errors
    /// Fails if the address is invalid.
    pub fn new(port: &ServerPort) -> Result<Self> {
        Ok(Self {
            channel: Arc::new(Mutex::new(new_channel(port)?)),
            port: port.clone(),
        })
    }

    fn channel(&self) -> MutexGuard<'_, Channel> {
        self.channel.lock()
    }

    /// Returns the body of the response.
    ///
    /// # Errors
    /// Fails if the server rejects the request, or does not respond within `timeout`.
    pub async fn send(&self, request: &Request, timeout: Duration) -> Result<Bytes> {
        let (status, body) = tokio::time::timeout(timeout, self.exchange(request))
            .await
            .ok()
            .with_context(|| format!("no response within {} s", timeout.as_secs()))??;
        if request.is_success(status) {
            return Ok(body);
        }
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let message = json["message"].as_str().unwrap_or(&text).chars();
        let message: String = message.take(MAX_ERROR_CHARS).collect();
        bail!("{status}: {message}")
    }

    /// A connection keeps the certificate with which it began. Once that has expired, the request is
    /// repeated on a new connection, as client-go does after a renewal.
    async fn exchange(&self, request: &Request) -> Result<(StatusCode, Bytes)> {
        let response = self.exchange_once(request).await?;
        if response.0 != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        *self.channel() = new_channel(&self.port)?;
        self.exchange_once(request).await
    }

    async fn exchange_once(&self, request: &Request) -> Result<(StatusCode, Bytes)> {
        let builder = http::Request::builder()
            .method(&request.method)
            .uri(&request.path)
            .header(CONTENT_TYPE, "application/json");
        let body = tonic::body::Body::new(axum::body::Body::from(request.body.clone()));
        let channel = self.channel().clone();
        let response = channel.oneshot(builder.body(body)?).await?;
        let status = response.status();
        let body = axum::body::Body::new(response.into_body());
        Ok((
            status,
            axum::body::to_bytes(body, MAX_RESPONSE_BYTES).await?,
        ))
    }
}

fn new_channel(port: &ServerPort) -> Result<Channel> {
    port.channel(|endpoint| {
        endpoint
            .connect_timeout(FAILOVER_TIMEOUT)
            .http2_keep_alive_interval(FAILOVER_TIMEOUT)
            .keep_alive_timeout(FAILOVER_TIMEOUT * 2)
    })
}

/// A client of the whole cluster. Like the proxy behind a kubeconfig from `kontiki login`, it stays
/// with one server until that fails.
#[derive(Clone, Debug)]
pub struct ClusterClient {
    servers: Arc<[ServerClient]>,
    failovers: Arc<AtomicUsize>,
}

impl ClusterClient {
    pub fn new(servers: Vec<ServerClient>) -> Self {
        Self {
            servers: servers.into(),
            failovers: Arc::default(),
        }
    }

    /// Sends a request once. After a failure, the next request goes to the next server.
    ///
    /// # Errors
    /// Fails if the current server rejects the request or does not respond.
    pub async fn send(&self, request: &Request) -> Result<Bytes> {
        let failovers = self.failovers.load(Ordering::Relaxed);
        let server = &self.servers[failovers % self.servers.len()];
        let response = server.send(request, FAILOVER_TIMEOUT).await;
        if response.is_err() {
            // Concurrent requests that fail on the same server cause one failover.
            self.failovers.fetch_max(failovers + 1, Ordering::Relaxed);
        }
        response.with_context(|| format!("{} {}", request.method, request.path))
    }

    /// Repeats a request until it succeeds.
    ///
    /// # Errors
    /// Returns the last error after `timeout`.
    pub async fn retry(&self, request: &Request, timeout: Duration) -> Result<Bytes> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            match self.send(request).await {
                Err(_) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                response => return response,
            }
        }
    }
}
