//! TLS configuration for connections to node agents and external servers.

use std::sync::Arc;

use kontiki_proto::trust::Trusted;
use parking_lot::RwLock;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ResolvesClientCert, WantsClientCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ConfigBuilder, SignatureScheme};

use super::insecure_tls::no_cert_verifier;
use crate::error::StartError;
use crate::util::tls::{crypto_provider, parse_chain, parse_key, tls_error};

/// A client certificate and the CAs that verify the servers it is used with, PEM-encoded.
#[derive(Clone, Default)]
pub struct ClientIdentity {
    pub cert_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    /// CAs that sign the node agents' serving certificates.
    pub ca_pem: Vec<u8>,
}

/// The client certificate that this server presents. Each new connection uses the current one.
#[derive(Debug)]
pub(crate) struct ReloadableClientCert(RwLock<Arc<CertifiedKey>>);

impl ReloadableClientCert {
    pub(crate) fn new(identity: &ClientIdentity) -> Result<Arc<Self>, StartError> {
        Ok(Arc::new(Self(RwLock::new(parse_certified_key(
            &identity.cert_pem,
            &identity.key_pem,
        )?))))
    }

    pub(crate) fn reload(&self, cert_pem: &[u8], key_pem: &[u8]) -> Result<(), StartError> {
        *self.0.write() = parse_certified_key(cert_pem, key_pem)?;
        Ok(())
    }
}

impl ResolvesClientCert for ReloadableClientCert {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn parse_certified_key(cert_pem: &[u8], key_pem: &[u8]) -> Result<Arc<CertifiedKey>, StartError> {
    let certified_key = CertifiedKey::from_der(
        parse_chain(cert_pem, "client certificate")?,
        parse_key(key_pem, "client key")?,
        &crypto_provider(),
    );
    certified_key
        .map(Arc::new)
        .map_err(|e| tls_error("client certificate", e))
}

/// Locations of the system CA bundle on common distributions.
const SYSTEM_ROOTS: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

pub(super) fn client_config_builder(
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, StartError> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions();
    Ok(builder
        .map_err(|e| tls_error("protocol versions", e))?
        .dangerous()
        .with_custom_certificate_verifier(verifier))
}

/// Returns the verifier for an external server. Uses the system roots if `ca_pem` is empty.
pub(super) async fn server_verifier(
    ca_pem: &[u8],
    skip_verify: bool,
) -> Result<Arc<dyn ServerCertVerifier>, StartError> {
    if skip_verify {
        return Ok(no_cert_verifier(&crypto_provider()));
    }
    let mut ca = ca_pem.to_vec();
    for path in SYSTEM_ROOTS {
        if ca.is_empty() {
            ca = tokio::fs::read(path).await.unwrap_or_default();
        }
    }
    Trusted::from_pem(&ca, crypto_provider())
        .and_then(|trusted| trusted.servers())
        .map_err(|e| tls_error("caBundle", e))
}

/// Builds an HTTP/1.1 TLS connector for external servers. `identity` is the client certificate to
/// present.
pub(crate) async fn external_connector(
    ca_pem: &[u8],
    skip_verify: bool,
    identity: Option<&Arc<ReloadableClientCert>>,
) -> Result<tokio_rustls::TlsConnector, StartError> {
    let builder = client_config_builder(server_verifier(ca_pem, skip_verify).await?)?;
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(client_cert) => builder.with_client_cert_resolver(client_cert.clone()),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)))
}

/// Like [`node_connector`], but accepts every serving certificate.
pub(crate) fn insecure_node_connector(
    client_cert: &Arc<ReloadableClientCert>,
) -> Result<tokio_rustls::TlsConnector, StartError> {
    let mut config = client_config_builder(no_cert_verifier(&crypto_provider()))?
        .with_client_cert_resolver(client_cert.clone());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)))
}

/// Builds an HTTP/1.1 TLS connector for node agents, which presents this server's client
/// certificate.
pub(crate) fn node_connector(
    node_ca_pem: &[u8],
    client_cert: &Arc<ReloadableClientCert>,
) -> Result<tokio_rustls::TlsConnector, StartError> {
    let trusted = Trusted::from_pem(node_ca_pem, crypto_provider());
    let verifier = trusted
        .and_then(|trusted| trusted.servers())
        .map_err(|e| tls_error("node CA", e))?;
    let mut config =
        client_config_builder(verifier)?.with_client_cert_resolver(client_cert.clone());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)))
}
