//! TLS on both sides: towards clients, whose certificates are asked for but not required, towards node agents, and towards servers outside.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use kontiki_base::env::WallMs;
use kontiki_proto::trust::Trusted;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ResolvesClientCert, WantsClientCert};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, SignatureScheme};

use crate::config::{ClientIdentity, TlsConfig};
use crate::error::StartError;
use crate::reach::Anybody;

fn bad(what: &str, why: impl std::fmt::Display) -> StartError {
    StartError::Tls(format!("{what}: {why}"))
}

fn chain(pem: &[u8], what: &str) -> Result<Vec<CertificateDer<'static>>, StartError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|e| bad(what, e))?;
    if chain.is_empty() { Err(bad(what, "no certificate in it")) } else { Ok(chain) }
}

fn key(pem: &[u8], what: &str) -> Result<PrivateKeyDer<'static>, StartError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|e| bad(what, e))
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// What this server shows to those whom it calls. Each connection takes that of its moment.
#[derive(Debug)]
pub(crate) struct OwnCertificate(RwLock<Arc<CertifiedKey>>);

fn certified(cert_pem: &[u8], key_pem: &[u8]) -> Result<Arc<CertifiedKey>, StartError> {
    let both = CertifiedKey::from_der(chain(cert_pem, "client certificate")?, key(key_pem, "client key")?, &provider());
    both.map(Arc::new).map_err(|e| bad("client certificate", e))
}

impl OwnCertificate {
    pub(crate) fn new(identity: &ClientIdentity) -> Result<Arc<Self>, StartError> {
        Ok(Arc::new(Self(RwLock::new(certified(&identity.cert_pem, &identity.key_pem)?))))
    }

    pub(crate) fn renew(&self, cert_pem: &[u8], key_pem: &[u8]) -> Result<(), StartError> {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = certified(cert_pem, key_pem)?;
        Ok(())
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().unwrap_or_else(PoisonError::into_inner).clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The server's side.
#[derive(Debug)]
pub(crate) struct Serving {
    pub(crate) config: Arc<ServerConfig>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Serving {
    /// Whether a client that has shown this chain would be let in now.
    pub(crate) fn believes(&self, chain: &[CertificateDer<'_>], now: WallMs) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0.max(0).unsigned_abs()));
        chain.split_first().is_none_or(|(own, between)| self.clients.verify_client_cert(own, between, now).is_ok())
    }
}

/// HTTP/2 and HTTP/1.1 by ALPN.
pub(crate) fn server(tls: &TlsConfig) -> Result<Serving, StartError> {
    let trusted = Trusted::from_pem(&tls.client_ca_pem, provider());
    let clients = trusted.and_then(|trusted| trusted.clients(false)).map_err(|e| bad("client CA", e))?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| bad("protocol versions", e))?
        .with_client_cert_verifier(clients.clone())
        .with_single_cert(chain(&tls.cert_pem, "server certificate")?, key(&tls.key_pem, "server key")?)
        .map_err(|e| bad("server certificate", e))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Serving { config: Arc::new(config), clients })
}

/// Where systems keep the authorities that everybody trusts.
const SYSTEM_ROOTS: &[&str] = &["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

fn towards(verifier: Arc<dyn ServerCertVerifier>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, StartError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    Ok(builder.map_err(|e| bad("protocol versions", e))?.dangerous().with_custom_certificate_verifier(verifier))
}

/// The side towards servers outside: HTTP/1.1. Without an authority of their own, those of the machine count. `identity`: what they are shown.
pub(crate) async fn outside(
    ca_pem: &[u8],
    anybody: bool,
    identity: Option<&Arc<OwnCertificate>>,
) -> Result<tokio_rustls::TlsConnector, StartError> {
    let mut ca = ca_pem.to_vec();
    for path in SYSTEM_ROOTS {
        if ca.is_empty() && !anybody {
            ca = tokio::fs::read(path).await.unwrap_or_default();
        }
    }
    let verifier = if anybody {
        Arc::new(Anybody(provider()))
    } else {
        Trusted::from_pem(&ca, provider()).and_then(|trusted| trusted.servers()).map_err(|e| bad("caBundle", e))?
    };
    let builder = towards(verifier)?;
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(own) => builder.with_client_cert_resolver(own.clone()),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)))
}

/// The side towards node agents: HTTP/1.1, with our own certificate.
pub(crate) fn client(node_ca_pem: &[u8], own: &Arc<OwnCertificate>) -> Result<tokio_rustls::TlsConnector, StartError> {
    let trusted = Trusted::from_pem(node_ca_pem, provider());
    let nodes = trusted.and_then(|trusted| trusted.servers()).map_err(|e| bad("node CA", e))?;
    let mut config = towards(nodes)?.with_client_cert_resolver(own.clone());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)))
}
