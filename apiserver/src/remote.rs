//! Servers that the administrator names when this one starts: receivers of the audit log, identity providers. Unlike the webhooks of the cluster's
//! users they may be shown credentials, and be reached by plain HTTP.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::limits;
use kontiki_proto::client::ClientTls;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::Value;

use crate::hooks::client::root;
use crate::tls;

/// A call may take this long.
const PATIENCE: Duration = Duration::from_secs(10);

/// Where such a server is, and who we are there.
pub struct RemoteSettings {
    /// Its URL.
    pub url: String,
    /// Without an authority, those of the machine count.
    pub tls: ClientTls,
    /// A bearer token.
    pub token: Option<String>,
}

/// A client of one.
pub(crate) struct Remote {
    url: reqwest::Url,
    http: reqwest::Client,
    token: Option<String>,
}

impl Remote {
    pub(crate) async fn open(RemoteSettings { url, tls, token }: RemoteSettings) -> Result<Self, String> {
        let parsed = reqwest::Url::parse(&url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = parsed.ok_or_else(|| format!("{url:?} is no URL of https or http"))?;
        // Plain HTTP needs no authorities, and the machine may have none.
        let plain = url.scheme() == "http";
        let mut config = (**tls::outside(&tls.ca_pem, plain, None).await.map_err(|e| e.to_string())?.config()).clone();
        if let Some((cert, key)) = &tls.identity {
            let chain = CertificateDer::pem_slice_iter(cert).collect::<Result<_, _>>().map_err(|e| format!("client certificate: {e}"))?;
            let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| format!("client key: {e}"))?;
            let own = CertifiedKey::from_der(chain, key, config.crypto_provider()).map_err(|e| format!("client certificate: {e}"))?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own));
        }
        let http = reqwest::Client::builder().tls_backend_preconfigured(config).https_only(!plain).no_proxy().timeout(PATIENCE);
        let http = http.redirect(reqwest::redirect::Policy::none()).user_agent("kontiki-apiserver").build().map_err(|e| root(&e))?;
        Ok(Self { url, http, token })
    }

    /// Sends JSON to its URL.
    pub(crate) async fn post(&self, body: impl Into<reqwest::Body>) -> Result<Vec<u8>, String> {
        self.call(self.http.post(self.url.clone()).header("content-type", "application/json").body(body)).await
    }

    /// The JSON at another URL, with the same trust.
    pub(crate) async fn get(&self, url: &str) -> Result<Value, String> {
        let bytes = self.call(self.http.get(url)).await.map_err(|why| format!("{url}: {why}"))?;
        serde_json::from_slice(&bytes).map_err(|e| format!("{url} answers no JSON: {e}"))
    }

    async fn call(&self, mut request: reqwest::RequestBuilder) -> Result<Vec<u8>, String> {
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        let mut answer = request.send().await.map_err(|e| root(&e))?;
        if !answer.status().is_success() {
            return Err(format!("the answer is {}", answer.status()));
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(|e| root(&e))? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > limits::OUTSIDE_ANSWER_BYTES {
                return Err(format!("the answer is longer than {} bytes", limits::OUTSIDE_ANSWER_BYTES));
            }
        }
        Ok(bytes)
    }
}
