//! How the workloads send REST requests: to one server, or with failover after any error.
//!
//! `kontiki_client::Client` would hide from the checks which requests failed, and verifies
//! certificates against the host's clock instead of the run's.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
pub use kontiki_client::rest::Request;
use kontiki_client::rest::{self, Response};
use kontiki_client::transport::{self, Channel};
use parking_lot::Mutex;

use super::dial::ServerPort;

/// After this time without a response, a client gives up on a connection or a server.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Returns the body of the response. Creating an object that exists, or deleting one that is
    /// gone, succeeds, so that a request can be repeated.
    ///
    /// # Errors
    /// Fails if the server rejects the request, or does not respond within `timeout`.
    pub async fn send(&self, request: &Request, timeout: Duration) -> Result<Bytes> {
        let response = tokio::time::timeout(timeout, self.exchange(request))
            .await
            .ok()
            .with_context(|| format!("no response within {} s", timeout.as_secs()))??;
        match (&request.method, StatusCode::from_u16(response.status)?) {
            (&Method::POST, StatusCode::CONFLICT) | (&Method::DELETE, StatusCode::NOT_FOUND) => {}
            (_, status) if status.is_success() => {}
            (_, status) => bail!("{status}: {}", response.message()),
        }
        Ok(response.body)
    }

    /// A connection keeps the certificate with which it began. Once that has expired, the request is
    /// repeated on a new connection, as client-go does after a renewal.
    pub(crate) async fn exchange(&self, request: &Request) -> Result<Response> {
        let response = self.exchange_once(request).await?;
        if response.status != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        *self.channel.lock() = new_channel(&self.port)?;
        self.exchange_once(request).await
    }

    async fn exchange_once(&self, request: &Request) -> Result<Response> {
        let channel = self.channel.lock().clone();
        let response = rest::send(channel, &HeaderMap::new(), request).await;
        response.map_err(|status| anyhow!("{}", status.message()))
    }
}

fn new_channel(port: &ServerPort) -> Result<Channel> {
    port.channel(|endpoint| {
        endpoint
            .connect_timeout(FAILOVER_TIMEOUT)
            .http2_keep_alive_interval(FAILOVER_TIMEOUT)
            .keep_alive_timeout(FAILOVER_TIMEOUT * 2)
    })
    .map(transport::boxed)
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
