//! A minimal Kubernetes REST client for the commands that find their cluster through a kubeconfig.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use kontiki_proto::trust::Trusted;
pub use reqwest::Method;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tonic::transport::{ClientTlsConfig, Identity};

use super::kubeconfig::{Kubeconfig, default_kubeconfig_paths};

/// A server that does not accept a connection within this time is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A request fails if the server sends nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The kubectl-style flags that select a cluster.
#[derive(Clone, Debug, Default, Args)]
pub struct KubeArgs {
    /// Kubeconfig file [default: the files in KUBECONFIG, otherwise ~/.kube/config, otherwise the
    /// kubeconfig of `kontiki up` or of an installed server]
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,

    /// Namespace to use [default: the context's namespace]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
}

/// An error response from the API server.
#[derive(Debug, thiserror::Error)]
#[error("{message} ({code})")]
pub struct ApiError {
    /// The HTTP status code.
    pub code: u16,
    message: String,
}

/// A client that fails over between the servers of a cluster.
pub struct KubeClient {
    /// The namespace from `--namespace` or the context.
    pub namespace: String,
    http: reqwest::Client,
    tls: ClientTls,
    dial: DialOptions,
    token: Option<String>,
    impersonated_user: Option<&'static str>,
    servers: Vec<String>,
    /// Index in `servers` of the server that responded last.
    current: AtomicUsize,
}

impl Clone for KubeClient {
    fn clone(&self) -> Self {
        Self {
            namespace: self.namespace.clone(),
            http: self.http.clone(),
            tls: self.tls.clone(),
            dial: self.dial.clone(),
            token: self.token.clone(),
            impersonated_user: self.impersonated_user,
            servers: self.servers.clone(),
            current: self.current.load(Ordering::Relaxed).into(),
        }
    }
}

impl KubeArgs {
    /// Reads the kubeconfig and creates a client, which connects lazily.
    pub fn connect(&self) -> Result<KubeClient> {
        let files = self
            .kubeconfig
            .clone()
            .map_or_else(default_kubeconfig_paths, |file| vec![file]);
        let context = Kubeconfig::read(&files)?.context(self.context.as_deref())?;
        Ok(KubeClient {
            namespace: self.namespace.clone().unwrap_or(context.namespace),
            http: https_client(&context.tls, &context.dial, Some(READ_TIMEOUT))
                .context("cannot load the certificates in the kubeconfig")?,
            tls: context.tls,
            dial: context.dial,
            token: context.token,
            impersonated_user: None,
            servers: context.servers,
            current: AtomicUsize::new(0),
        })
    }
}

fn server_verifier(tls: &ClientTls, dial: &DialOptions) -> Result<Arc<dyn ServerCertVerifier>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(dial.verifier(Trusted::from_pem(&tls.ca_pem, provider)?.servers()?))
}

/// Builds an HTTPS client with this CA bundle and client certificate.
pub fn https_client(
    tls: &ClientTls,
    dial: &DialOptions,
    read_timeout: Option<Duration>,
) -> Result<reqwest::Client> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    let config = config
        .dangerous()
        .with_custom_certificate_verifier(server_verifier(tls, dial)?);
    let config = match &tls.identity {
        Some((cert, key)) => config.with_client_auth_cert(
            CertificateDer::pem_slice_iter(cert).collect::<Result<_, _>>()?,
            PrivateKeyDer::from_pem_slice(key)?,
        )?,
        None => config.with_no_client_auth(),
    };
    let mut client = reqwest::Client::builder()
        .use_preconfigured_tls(config)
        .no_proxy()
        .user_agent("kontiki");
    if let Some(proxy) = &dial.proxy {
        client = client.proxy(reqwest::Proxy::all(proxy.url())?);
    }
    if let Some(timeout) = read_timeout {
        client = client.read_timeout(timeout);
    }
    Ok(client.connect_timeout(CONNECT_TIMEOUT).build()?)
}

impl KubeClient {
    /// Creates a client for one server, without a kubeconfig.
    pub fn for_server(server: String, tls: &ClientTls) -> Result<Self> {
        Self::for_servers(vec![server], tls)
    }

    /// Creates a client for the servers of one cluster, without a kubeconfig.
    pub fn for_servers(servers: Vec<String>, tls: &ClientTls) -> Result<Self> {
        ensure!(!servers.is_empty(), "a client needs at least one server");
        let dial = DialOptions::default();
        let http = https_client(tls, &dial, Some(READ_TIMEOUT))?;
        let tls = tls.clone();
        Ok(Self {
            namespace: "default".into(),
            http,
            tls,
            dial,
            token: None,
            impersonated_user: None,
            servers,
            current: 0.into(),
        })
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
            current: (server % self.servers.len()).into(),
            ..self.clone()
        }
    }

    pub fn server_count(&self) -> usize {
        self.servers.len()
    }

    /// Returns a client whose requests never time out, as watches of quiet resources need.
    pub fn without_read_timeout(&self) -> Result<Self> {
        Ok(Self {
            http: https_client(&self.tls, &self.dial, None)?,
            ..self.clone()
        })
    }

    /// Opens a new gRPC channel to the server that responded last, and wraps `message` in a request
    /// with this client's credentials.
    pub async fn grpc<T>(
        &self,
        message: T,
    ) -> Result<(tonic::transport::Channel, tonic::Request<T>)> {
        let server = &self.servers[self.current.load(Ordering::Relaxed)];
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {token}").parse()?);
        }
        let mut config = ClientTlsConfig::new();
        if let Some((cert, key)) = &self.tls.identity {
            config = config.identity(Identity::from_pem(cert, key));
        }
        let channel = kontiki_proto::client::endpoint(server, None)?
            .tls_config_with_verifier(config, server_verifier(&self.tls, &self.dial)?)?
            .connect_with_connector(self.dial.connector(CONNECT_TIMEOUT))
            .await?;
        Ok((channel, request))
    }

    /// Gets the JSON at a path such as `/api/v1/nodes`.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.send(Method::GET, path, &Value::Null).await
    }

    /// Creates a namespace for a benchmark and returns its name, which is generated if `name` is
    /// `None`.
    pub async fn create_namespace(&self, name: Option<&str>) -> Result<String> {
        let metadata = name.map_or_else(
            || json!({"generateName": "bench-"}),
            |name| json!({"name": name}),
        );
        let created = self
            .send(
                Method::POST,
                "/api/v1/namespaces",
                &json!({"metadata": metadata}),
            )
            .await?;
        let namespace = created["metadata"]["name"]
            .as_str()
            .context("the new namespace has no name")?
            .to_owned();
        eprintln!("using namespace {namespace}; delete it if the benchmark is interrupted");
        Ok(namespace)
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
        let first = self.current.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for index in (first..self.servers.len()).chain(0..first) {
            let server = &self.servers[index];
            let mut request = self
                .http
                .request(method.clone(), format!("{server}{path}"))
                .header("accept", accept);
            if let Some(token) = &self.token {
                request = request.bearer_auth(token);
            }
            if let Some(user) = self.impersonated_user {
                request = request.header("impersonate-user", user);
            }
            if !body.is_null() {
                let content_type = match method {
                    Method::PATCH if path.contains("fieldManager=") => {
                        "application/apply-patch+yaml"
                    }
                    Method::PATCH => "application/merge-patch+json",
                    _ => "application/json",
                };
                request = request
                    .header("content-type", content_type)
                    .body(body.to_string());
            }
            match request.send().await {
                Ok(response) => {
                    self.current.store(index, Ordering::Relaxed);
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

/// Returns the response if its status is a success, and an [`ApiError`] otherwise.
pub async fn error_for_status(response: reqwest::Response) -> Result<reqwest::Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let text = response.text().await.unwrap_or_default();
    let message = serde_json::from_str::<Value>(&text)
        .ok()
        .and_then(|status| status["message"].as_str().map(str::to_owned));
    Err(ApiError {
        code: status.as_u16(),
        message: message.unwrap_or_else(|| text.trim().to_owned()),
    }
    .into())
}
