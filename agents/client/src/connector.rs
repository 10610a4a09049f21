//! Connects to the servers of a kubeconfig's context, and renews its credentials when they expire.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::HeaderMap;
use jiff::Timestamp;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use kontiki_proto::trust::Trusted;
use kontiki_sdk::credentials::{self, Caller, Credentials};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::Mutex;
use tonic::Code;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};
use tower::ServiceExt as _;

use crate::kubeconfig::{self, Context};
use crate::transport::{self, Channel, ChannelError};

/// A server that does not accept a connection within this time is skipped.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The servers of a cluster, and the credentials for them.
pub struct Connector {
    pub servers: Vec<String>,
    pub dial: DialOptions,
    /// Where the credentials come from, unless they are fixed.
    context: Option<Context>,
    /// The credentials, and when they expire.
    cached: Mutex<(Arc<Credentials>, Timestamp)>,
}

impl Connector {
    /// Creates a connector that loads the credentials when they are first needed.
    pub fn new(context: Context) -> Result<Self> {
        Ok(Self {
            servers: context.servers.clone(),
            dial: kubeconfig::dial_options(&context.cluster)?,
            context: Some(context),
            cached: Mutex::new((Arc::default(), Timestamp::MIN)),
        })
    }

    pub(crate) fn fixed(servers: Vec<String>, tls: &ClientTls) -> Result<Self> {
        ensure!(!servers.is_empty(), "a client needs at least one server");
        let credentials = Credentials {
            ca: tls.ca_pem.clone(),
            identity: tls.identity.clone(),
            authorization: None,
        };
        Ok(Self {
            servers,
            dial: DialOptions::default(),
            context: None,
            cached: Mutex::new((Arc::new(credentials), Timestamp::MAX)),
        })
    }

    /// Returns a connector with the same credentials for another server of the cluster.
    pub async fn for_server(&self, url: String) -> Self {
        let cached = self.cached.lock().await.clone();
        Self {
            servers: vec![url],
            dial: self.dial.clone(),
            context: self.context.clone(),
            cached: Mutex::new(cached),
        }
    }

    /// Returns valid credentials. The pointer stays the same until they change.
    pub async fn credentials(&self) -> Result<Arc<Credentials>> {
        let (cached, expires) = &mut *self.cached.lock().await;
        if let Some(context) = &self.context
            && *expires <= Timestamp::now()
        {
            let loaded;
            (loaded, *expires) = Box::pin(credentials::load(context, Caller::Person)).await?;
            if loaded != **cached {
                *cached = Arc::new(loaded);
            }
        }
        Ok(cached.clone())
    }

    /// Makes the next request load the credentials again, unless they have changed already. A
    /// plugin need not say when its token expires.
    pub(crate) async fn expire(&self, rejected: &Arc<Credentials>) {
        let (cached, expires) = &mut *self.cached.lock().await;
        if Arc::ptr_eq(cached, rejected) {
            *expires = Timestamp::MIN;
        }
    }

    pub(crate) fn endpoint(&self, url: &str, credentials: &Credentials) -> Result<Endpoint> {
        let mut config = ClientTlsConfig::new();
        if let Some((cert, key)) = &credentials.identity {
            config = config.identity(Identity::from_pem(cert, key));
        }
        let verifier = server_verifier(&credentials.ca, &self.dial)?;
        Ok(kontiki_proto::client::endpoint(url, None)?
            .tls_config_with_verifier(config, verifier)?)
    }

    /// Returns the URL of each server, and a channel that connects on first use. The channels renew
    /// their certificates and token.
    pub async fn channels(
        self: Arc<Self>,
        configure: fn(Endpoint) -> Endpoint,
    ) -> Result<Vec<(String, Channel)>> {
        let initial = self.credentials().await?;
        let mut channels = Vec::new();
        for url in &self.servers {
            let connector = Arc::clone(&self);
            let server = url.clone();
            let open = move |credentials: &Credentials| -> Result<Channel> {
                let channel = configure(connector.endpoint(&server, credentials)?)
                    .connect_with_connector_lazy(connector.dial.connector(CONNECT_TIMEOUT));
                Ok(transport::boxed(channel))
            };
            let channel = Arc::clone(&self).authenticate(Arc::clone(&initial), open)?;
            channels.push((url.clone(), channel));
        }
        Ok(channels)
    }

    /// Returns a channel that sends each request with valid credentials. Certificates belong to a
    /// connection, so it calls `open` again when they change.
    fn authenticate(
        self: Arc<Self>,
        initial: Arc<Credentials>,
        open: impl Fn(&Credentials) -> Result<Channel> + Send + Sync + 'static,
    ) -> Result<Channel> {
        let current = parking_lot::Mutex::new((open(&initial)?, initial));
        let channel_for = Arc::new(move |credentials: Arc<Credentials>| -> Result<Channel> {
            let (channel, used) = &mut *current.lock();
            if used.identity != credentials.identity || used.ca != credentials.ca {
                *channel = open(&credentials)?;
                *used = credentials;
            }
            Ok(channel.clone())
        });
        let send = move |mut request: http::Request<Body>| {
            let connector = Arc::clone(&self);
            let channel_for = Arc::clone(&channel_for);
            async move {
                let credentials = connector.credentials().await.map_err(ChannelError::new)?;
                request.headers_mut().extend(headers(&credentials));
                let channel = channel_for(Arc::clone(&credentials)).map_err(ChannelError::new)?;
                let response = channel.oneshot(request).await?;
                if is_unauthenticated(&response) {
                    connector.expire(&credentials).await;
                }
                Ok::<_, ChannelError>(response)
            }
        };
        Ok(Channel::new(tower::service_fn(send)))
    }
}

/// A channel carries both REST and gRPC requests.
fn is_unauthenticated(response: &http::Response<Body>) -> bool {
    let code = response.headers().get("grpc-status");
    response.status() == http::StatusCode::UNAUTHORIZED
        || code.is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unauthenticated)
}

pub fn client_tls(credentials: &Credentials) -> ClientTls {
    ClientTls {
        ca_pem: credentials.ca.clone(),
        identity: credentials.identity.clone(),
    }
}

pub(crate) fn headers(credentials: &Credentials) -> HeaderMap {
    let mut metadata = MetadataMap::new();
    if let Some(value) = &credentials.authorization {
        metadata.insert("authorization", value.clone());
    }
    metadata.into_headers()
}

fn server_verifier(ca_pem: &[u8], dial: &DialOptions) -> Result<Arc<dyn ServerCertVerifier>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(dial.verifier(Trusted::from_pem(ca_pem, provider)?.servers()?))
}

pub(crate) fn tls_config(tls: &ClientTls, dial: &DialOptions) -> Result<rustls::ClientConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    let config = config
        .dangerous()
        .with_custom_certificate_verifier(server_verifier(&tls.ca_pem, dial)?);
    Ok(match &tls.identity {
        Some((cert, key)) => config.with_client_auth_cert(
            CertificateDer::pem_slice_iter(cert).collect::<Result<_, _>>()?,
            PrivateKeyDer::from_pem_slice(key)?,
        )?,
        None => config.with_no_client_auth(),
    })
}

/// Builds an HTTPS client with this CA bundle and client certificate.
pub fn https_client(
    tls: &ClientTls,
    dial: &DialOptions,
    read_timeout: Option<Duration>,
) -> Result<reqwest::Client> {
    let mut client = reqwest::Client::builder()
        .use_preconfigured_tls(tls_config(tls, dial)?)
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Opens a channel that responds with the request's headers, and with its own certificate.
    fn open_echo(credentials: &Credentials) -> Result<Channel> {
        let (certificate, _) = credentials.identity.clone().unwrap_or_default();
        let certificate = http::HeaderValue::from_bytes(&certificate)?;
        let echo = tower::service_fn(move |request: http::Request<Body>| {
            let mut response = http::Response::new(Body::empty());
            *response.headers_mut() = request.into_parts().0.headers;
            response
                .headers_mut()
                .insert("certificate", certificate.clone());
            std::future::ready(Ok::<_, ChannelError>(response))
        });
        Ok(Channel::new(echo))
    }

    #[tokio::test]
    async fn plugin_runs_again_only_after_its_credential_expires() {
        let dir = tempfile::tempdir().unwrap();
        let [path, output] = ["config", "output"].map(|name| dir.path().join(name));
        let cluster = json!({"server": "https://a", "certificate-authority-data": "Q0E="});
        let user = json!({"exec": {"command": "cat", "args": [output]}});
        std::fs::write(&path, kubeconfig::render("a", &cluster, &user, "")).unwrap();
        let context = kubeconfig::load(&[path]).unwrap().context(None).unwrap();
        let connector = Arc::new(Connector::new(context).unwrap());
        let channel = Arc::clone(&connector)
            .authenticate(Arc::default(), open_echo)
            .unwrap();
        for (token, year, expected) in [("a", 1970, "a"), ("b", 9000, "b"), ("c", 9000, "b")] {
            let expires = format!("{year}-01-01T00:00:00Z");
            let credential = json!({"status": {
                "token": token,
                "clientCertificateData": token,
                "clientKeyData": "key",
                "expirationTimestamp": expires,
            }});
            std::fs::write(&output, credential.to_string()).unwrap();
            let request = http::Request::new(Body::empty());
            let response = channel.clone().oneshot(request).await.unwrap();
            let headers = response.headers();
            assert_eq!(headers["authorization"], format!("Bearer {expected}"));
            assert_eq!(headers["certificate"], expected);
        }
        let rejected = connector.credentials().await.unwrap();
        connector.expire(&rejected).await;
        let renewed = connector.credentials().await.unwrap();
        assert_eq!(headers(&renewed)["authorization"], "Bearer c");

        std::fs::write(&output, r#"{"status": {"token": "d"}}"#).unwrap();
        let unauthenticated = http::Request::builder().header("grpc-status", "16");
        let request = unauthenticated.body(Body::empty()).unwrap();
        channel.oneshot(request).await.unwrap();
        let renewed = connector.credentials().await.unwrap();
        assert_eq!(headers(&renewed)["authorization"], "Bearer d");
    }
}
