//! HTTP client for the external servers that the administrator configures at startup, such as audit
//! webhooks and identity providers.
//!
//! Unlike admission webhooks, which cluster users configure, these servers may receive credentials
//! and may be reached over plain HTTP.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::limits;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::{DialOptions, Proxy};
use kontiki_tree::Value;
use reqwest::Method;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::sync::watch;

use super::error::{RemoteError, root_cause};
use super::resolver::Resolver;
use super::tls::{client_config_builder, server_verifier};
use crate::error::ConfigError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the settings again from their files. It may block.
pub type RemoteSettingsLoader =
    Arc<dyn Fn() -> Result<RemoteSettings, axum::BoxError> + Send + Sync>;

/// The URL of an external server, and the credentials for it.
pub struct RemoteSettings {
    pub url: String,
    /// If this has no CA, the system roots are used.
    pub tls: ClientTls,
    pub dial: DialOptions,
    /// A bearer token.
    pub token: Option<String>,
    /// If this is set, the client follows changes of the other settings.
    pub reload: Option<RemoteSettingsLoader>,
}

impl RemoteSettings {
    fn connects_like(&self, other: &Self) -> bool {
        self.url == other.url
            && self.dial.server_name == other.dial.server_name
            && self.dial.proxy.as_ref().map(Proxy::url) == other.dial.proxy.as_ref().map(Proxy::url)
            && self.token == other.token
            && self.tls.identity == other.tls.identity
            && self.tls.ca_pem == other.tls.ca_pem
    }
}

/// An HTTP client with one version of the settings.
struct Transport {
    url: reqwest::Url,
    http: reqwest::Client,
    settings: RemoteSettings,
}

impl Transport {
    async fn open(settings: RemoteSettings) -> Result<Self, ConfigError> {
        let RemoteSettings { url, tls, dial, .. } = &settings;
        let parsed = reqwest::Url::parse(url)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = parsed.ok_or_else(|| {
            ConfigError::Invalid(format!("{url:?} is not a valid http or https URL"))
        })?;
        // Plain HTTP needs no CAs, and the host may have none.
        let is_plain_http = url.scheme() == "http";
        let mut config = server_verifier(&tls.ca_pem, is_plain_http)
            .await
            .and_then(|verifier| client_config_builder(dial.verifier(verifier)))
            .map_err(ConfigError::invalid)?
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        if let Some((cert, key)) = &tls.identity {
            let chain = CertificateDer::pem_slice_iter(cert)
                .collect::<Result<_, _>>()
                .map_err(|e| ConfigError::within("client certificate", e))?;
            let key = PrivateKeyDer::from_pem_slice(key)
                .map_err(|e| ConfigError::within("client key", e))?;
            let client_cert = CertifiedKey::from_der(chain, key, config.crypto_provider())
                .map_err(|e| ConfigError::within("client certificate", e))?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(client_cert));
        }
        let mut http = reqwest::Client::builder()
            .tls_backend_preconfigured(config)
            .https_only(!is_plain_http)
            .no_proxy()
            .dns_resolver(Resolver::default());
        if let Some(proxy) = &dial.proxy {
            let proxy = reqwest::Proxy::all(proxy.url());
            http = http.proxy(proxy.map_err(|e| ConfigError::Invalid(root_cause(&e)))?);
        }
        let http = http
            .redirect(reqwest::redirect::Policy::none())
            .user_agent("kontiki-apiserver")
            .build()
            .map_err(|e| ConfigError::Invalid(root_cause(&e)))?;
        Ok(Self {
            url,
            http,
            settings,
        })
    }

    fn request(&self, method: Method, url: impl reqwest::IntoUrl) -> reqwest::RequestBuilder {
        let request = self.http.request(method, url);
        match &self.settings.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }
}

/// Runs until the client is dropped.
async fn follow_settings(load: RemoteSettingsLoader, transport: watch::Sender<Transport>) {
    let mut was_failing = false;
    while tokio::time::timeout(RELOAD_INTERVAL, transport.closed())
        .await
        .is_err()
    {
        let reloaded = reload_settings(load.clone(), &transport).await;
        if !was_failing && let Err(error) = &reloaded {
            tracing::warn!(%error, "cannot reload the settings of a webhook; keeping the previous ones");
        }
        was_failing = reloaded.is_err();
    }
}

async fn reload_settings(
    load: RemoteSettingsLoader,
    transport: &watch::Sender<Transport>,
) -> Result<(), axum::BoxError> {
    let settings = tokio::task::spawn_blocking(move || load()).await??;
    if !settings.connects_like(&transport.borrow().settings) {
        transport.send_replace(Transport::open(settings).await?);
    }
    Ok(())
}

/// A client for one external server.
pub(crate) struct RemoteClient {
    transport: watch::Receiver<Transport>,
    timeout: Duration,
}

impl RemoteClient {
    pub(crate) async fn open(mut settings: RemoteSettings) -> Result<Self, ConfigError> {
        let reload = settings.reload.take();
        let (sender, transport) = watch::channel(Transport::open(settings).await?);
        if let Some(load) = reload {
            tokio::spawn(follow_settings(load, sender));
        }
        Ok(Self {
            transport,
            timeout: REQUEST_TIMEOUT,
        })
    }

    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Posts JSON to the configured URL, and returns the response body.
    pub(crate) async fn post_json(
        &self,
        body: impl Into<reqwest::Body>,
    ) -> Result<Vec<u8>, RemoteError> {
        let request = {
            let transport = self.transport.borrow();
            transport.request(Method::POST, transport.url.clone())
        };
        self.send(
            request
                .header("content-type", "application/json")
                .body(body),
        )
        .await
    }

    /// Fetches JSON from another URL, with the same TLS settings and credentials.
    pub(crate) async fn get_json(&self, url: &str) -> Result<Value, RemoteError> {
        let request = self.transport.borrow().request(Method::GET, url);
        let bytes = self.send(request).await.map_err(|error| RemoteError::Get {
            url: url.to_owned(),
            cause: Box::new(error),
        })?;
        serde_json::from_slice(&bytes).map_err(|cause| RemoteError::InvalidJson {
            url: url.to_owned(),
            cause,
        })
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> Result<Vec<u8>, RemoteError> {
        let mut response = request
            .timeout(self.timeout)
            .send()
            .await
            .map_err(RemoteError::Transport)?;
        if !response.status().is_success() {
            return Err(RemoteError::Status(response.status()));
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(RemoteError::Transport)? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > limits::MAX_EXTERNAL_RESPONSE_BYTES {
                return Err(RemoteError::TooLarge(limits::MAX_EXTERNAL_RESPONSE_BYTES));
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reload_applies_a_new_url_with_the_same_credentials() {
        let settings = |url: &str| RemoteSettings {
            url: url.to_owned(),
            tls: ClientTls {
                ca_pem: Vec::new(),
                identity: None,
            },
            dial: DialOptions::default(),
            token: None,
            reload: None,
        };
        let transport = Transport::open(settings("http://127.0.0.1/old")).await;
        let transport = watch::Sender::new(transport.unwrap());
        let load = Arc::new(move || Ok(settings("http://127.0.0.1/new")));
        reload_settings(load, &transport).await.unwrap();
        assert_eq!(transport.borrow().url.path(), "/new");
    }
}
