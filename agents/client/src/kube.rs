//! The HTTP client of commands and benchmarks.
//!
//! [`Client`](crate::Client) needs HTTP/2 and Kontiki's gRPC API, and repeats writes. This client
//! also works with kube-apiserver and behind HTTP/1.1 proxies, streams responses, and never repeats
//! a write whose outcome is unknown.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
pub use http::Method;
use http::{HeaderMap, HeaderValue};
use kontiki_proto::client::ClientTls;
use kontiki_sdk::credentials::Credentials;
use parking_lot::Mutex;
use serde_json::Value;
use tonic::metadata::MetadataMap;

use crate::connector::{self, CONNECT_TIMEOUT, Connector, client_tls, https_client};
use crate::rest::status_message;

/// A request fails if the server sends nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// An error response from the API server.
#[derive(Debug, thiserror::Error)]
#[error("{message} ({code})")]
pub struct StatusError {
    /// The HTTP status code.
    pub code: u16,
    message: String,
}

/// A pool of connections, and the credentials with which it opens them.
type Pool = (reqwest::Client, Arc<Credentials>);

/// A client that fails over between the servers of a cluster. Clones share their connections and
/// the current server.
#[derive(Clone)]
pub struct KubeClient {
    /// The namespace from `--namespace` or the context.
    pub namespace: String,
    connector: Arc<Connector>,
    pool: Arc<Mutex<Option<Pool>>>,
    read_timeout: Option<Duration>,
    impersonated_user: Option<&'static str>,
    fails_over: bool,
    /// Index of the server that responded last.
    current: Arc<AtomicUsize>,
}

impl KubeClient {
    /// Creates a client, which connects on first use.
    pub fn new(connector: Connector, namespace: String) -> Self {
        Self {
            namespace,
            connector: Arc::new(connector),
            pool: Arc::default(),
            read_timeout: Some(READ_TIMEOUT),
            impersonated_user: None,
            fails_over: true,
            current: Arc::default(),
        }
    }

    /// Creates a client for the servers of one cluster, without a kubeconfig.
    pub fn for_servers(servers: Vec<String>, tls: &ClientTls) -> Result<Self> {
        Ok(Self::new(Connector::fixed(servers, tls)?, "default".into()))
    }

    /// Returns a client for the same cluster that impersonates `user`.
    pub fn as_user(&self, user: &'static str) -> Self {
        Self {
            impersonated_user: Some(user),
            ..self.clone()
        }
    }

    /// Returns a client that tries the server with this index first, modulo the number of servers.
    pub fn preferring(&self, server: usize) -> Self {
        Self {
            current: Arc::new((server % self.server_count()).into()),
            ..self.clone()
        }
    }

    /// Returns the URL of each server, and a client that uses no other.
    pub fn each_server(&self) -> Vec<(String, Self)> {
        let clients = (0..).map(|index| Self {
            fails_over: false,
            ..self.preferring(index)
        });
        self.connector
            .servers
            .iter()
            .cloned()
            .zip(clients)
            .collect()
    }

    /// Loads the credentials now instead of for the first request.
    pub async fn load_credentials(&self) -> Result<()> {
        self.connector.credentials().await.map(drop)
    }

    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    pub fn server_count(&self) -> usize {
        self.connector.servers.len()
    }

    /// Returns a client whose requests never time out, as watches of quiet resources need.
    /// It has connections of its own.
    pub fn without_read_timeout(&self) -> Self {
        Self {
            pool: Arc::default(),
            read_timeout: None,
            ..self.clone()
        }
    }

    /// Returns the connection pool, or a new one if the credentials have changed.
    fn http(&self, credentials: &Arc<Credentials>) -> Result<reqwest::Client> {
        let mut pool = self.pool.lock();
        if let Some((http, used)) = &*pool
            && Arc::ptr_eq(used, credentials)
        {
            return Ok(http.clone());
        }
        let http = https_client(
            &client_tls(credentials),
            &self.connector.dial,
            self.read_timeout,
        )
        .context("cannot load the certificates in the kubeconfig")?;
        *pool = Some((http.clone(), credentials.clone()));
        Ok(http)
    }

    fn headers(&self, credentials: &Credentials) -> HeaderMap {
        let mut headers = connector::headers(credentials);
        if let Some(user) = self.impersonated_user {
            headers.insert("impersonate-user", HeaderValue::from_static(user));
        }
        headers
    }

    /// Opens a new gRPC channel to the server that responded last, and wraps `message` in a request
    /// with this client's credentials.
    pub async fn grpc<T>(
        &self,
        message: T,
    ) -> Result<(tonic::transport::Channel, tonic::Request<T>)> {
        let server = &self.connector.servers[self.current.load(Ordering::Relaxed)];
        let credentials = self.connector.credentials().await?;
        let mut request = tonic::Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(self.headers(&credentials));
        let endpoint = self.connector.endpoint(server, &credentials)?;
        let tcp = self.connector.dial.connector(CONNECT_TIMEOUT);
        let channel = endpoint.connect_with_connector(tcp).await?;
        Ok((channel, request))
    }

    /// Gets the JSON at a path such as `/api/v1/nodes`.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.send(Method::GET, path, &Value::Null).await
    }

    /// Sends a request and returns the JSON response. A null `body` is omitted. A PATCH is a merge
    /// patch, or a server-side apply if the path has a `fieldManager`.
    pub async fn send(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        read_json(self.request(method, path, "application/json", body).await?).await
    }

    /// Sends a request and returns the response, whatever its status. Fails over to the next server
    /// only if that cannot repeat a write.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: &Value,
    ) -> Result<reqwest::Response> {
        let content_type = match method {
            Method::PATCH if path.contains("fieldManager=") => "application/apply-patch+yaml",
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let body = (!body.is_null()).then(|| (content_type, body.to_string().into()));
        self.request_encoded(method, path, accept, body).await
    }

    /// Like [`Self::request`], for a content type and a body that is already encoded.
    pub async fn request_encoded(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<reqwest::Response> {
        let credentials = self.connector.credentials().await?;
        let http = self.http(&credentials)?;
        let first = self.current.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        let attempts = if self.fails_over { usize::MAX } else { 1 };
        for index in (first..self.server_count()).chain(0..first).take(attempts) {
            let server = &self.connector.servers[index];
            let mut request = http
                .request(method.clone(), format!("{server}{path}"))
                .headers(self.headers(&credentials))
                .header("accept", accept);
            if let Some((content_type, body)) = body.clone() {
                request = request.header("content-type", content_type).body(body);
            }
            match request.send().await {
                Ok(response) => {
                    self.current.store(index, Ordering::Relaxed);
                    if response.status() == http::StatusCode::UNAUTHORIZED {
                        self.connector.expire(&credentials).await;
                    }
                    return Ok(response);
                }
                Err(error) if error.is_connect() || method == Method::GET => {
                    failures.push(format!(
                        "{server}: {}",
                        anyhow::Error::new(error).root_cause()
                    ));
                }
                Err(error) => {
                    return Err(error).with_context(|| {
                        format!(
                            "no response from {server}; the outcome of {method} {path} is unknown"
                        )
                    });
                }
            }
        }
        bail!("cannot reach any server:\n  {}", failures.join("\n  "))
    }
}

async fn read_json(response: reqwest::Response) -> Result<Value> {
    let bytes = error_for_status(response)
        .await?
        .bytes()
        .await
        .context("cannot read the response body")?;
    serde_json::from_slice(&bytes).context("the response is not valid JSON")
}

/// Returns the response if its status is a success, and a [`StatusError`] otherwise.
pub async fn error_for_status(response: reqwest::Response) -> Result<reqwest::Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    Err(StatusError {
        code: status.as_u16(),
        message: status_message(&response.bytes().await.unwrap_or_default()),
    }
    .into())
}
