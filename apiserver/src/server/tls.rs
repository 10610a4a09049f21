//! TLS configuration of the listener, for which client certificates are optional.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::WallMs;
use kontiki_proto::trust::Trusted;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{ServerConfig, SupportedCipherSuite};

use crate::error::StartError;
use crate::util::tls::{crypto_provider, parse_chain, parse_key, tls_error};

/// Serving certificate and client CAs, PEM-encoded.
#[derive(Clone, Default)]
pub struct TlsConfig {
    /// The server's certificate chain.
    pub cert_pem: Vec<u8>,
    /// The server's private key.
    pub key_pem: Vec<u8>,
    /// CAs that verify client certificates. A client without a certificate uses a token or is
    /// anonymous.
    pub client_ca_pem: Vec<u8>,
}

/// The listener's TLS configuration.
#[derive(Debug)]
pub(crate) struct ServingTls {
    pub(crate) config: Arc<ServerConfig>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl ServingTls {
    /// Returns whether a client with this certificate chain would be accepted at `now`.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'_>], now: WallMs) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0.max(0).unsigned_abs()));
        chain.split_first().is_none_or(|(leaf, intermediates)| {
            self.client_verifier
                .verify_client_cert(leaf, intermediates, now)
                .is_ok()
        })
    }
}

/// Builds the listener's TLS configuration, which offers HTTP/2 and HTTP/1.1 through ALPN.
pub(crate) fn serving_config(
    tls: &TlsConfig,
    tls12_suites: Option<&[SupportedCipherSuite]>,
) -> Result<ServingTls, StartError> {
    let trusted = Trusted::from_pem(&tls.client_ca_pem, crypto_provider());
    let client_verifier = trusted
        .and_then(|trusted| trusted.clients(false))
        .map_err(|e| tls_error("client CA", e))?;
    let mut provider = crypto_provider();
    if let Some(allowed) = tls12_suites {
        let suites = &mut Arc::make_mut(&mut provider).cipher_suites;
        suites.retain(|suite| suite.tls13().is_some() || allowed.contains(suite));
    }
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| tls_error("protocol versions", e))?
        .with_client_cert_verifier(client_verifier.clone())
        .with_single_cert(
            parse_chain(&tls.cert_pem, "server certificate")?,
            parse_key(&tls.key_pem, "server key")?,
        )
        .map_err(|e| tls_error("server certificate", e))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(ServingTls {
        config: Arc::new(config),
        client_verifier,
    })
}
