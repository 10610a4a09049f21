//! HTTP client for the external servers that the administrator configures at startup, such as audit
//! webhooks and identity providers.
//!
//! Unlike admission webhooks, which cluster users configure, these servers may receive credentials
//! and may be reached over plain HTTP.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::limits;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::Value;

use super::error::{RemoteError, root_cause};
use super::resolver::Resolver;
use super::tls::{client_config_builder, server_verifier};
use crate::error::ConfigError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The URL of an external server, and the credentials for it.
pub struct RemoteSettings {
    pub url: String,
    /// If this has no CA, the system roots are used.
    pub tls: ClientTls,
    pub dial: DialOptions,
    /// A bearer token.
    pub token: Option<String>,
}

/// A client for one external server.
pub(crate) struct RemoteClient {
    url: reqwest::Url,
    http: reqwest::Client,
    timeout: Duration,
    token: Option<String>,
}

impl RemoteClient {
    pub(crate) async fn open(
        RemoteSettings {
            url,
            tls,
            dial,
            token,
        }: RemoteSettings,
    ) -> Result<Self, ConfigError> {
        let parsed = reqwest::Url::parse(&url)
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
            timeout: REQUEST_TIMEOUT,
            token,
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
        self.send(
            self.http
                .post(self.url.clone())
                .header("content-type", "application/json")
                .body(body),
        )
        .await
    }

    /// Fetches JSON from another URL, with the same TLS settings and credentials.
    pub(crate) async fn get_json(&self, url: &str) -> Result<Value, RemoteError> {
        let bytes = self
            .send(self.http.get(url))
            .await
            .map_err(|error| RemoteError::Get {
                url: url.to_owned(),
                cause: Box::new(error),
            })?;
        serde_json::from_slice(&bytes).map_err(|cause| RemoteError::InvalidJson {
            url: url.to_owned(),
            cause,
        })
    }

    async fn send(&self, mut request: reqwest::RequestBuilder) -> Result<Vec<u8>, RemoteError> {
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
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
