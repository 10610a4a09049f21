//! TLS for the kubelet API: the node's certificate, and the verification of client certificates.

use std::sync::Arc;

use kontiki_client::ApiConfig;
use kontiki_client::error::ConfigError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::authz::Caller;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A TCP connection, or a stream of a tunnel.
pub(super) type Stream = Box<dyn Duplex>;

/// Accepts clients without a certificate, and clients with one from the servers' CA or from the CA
/// that issued the node's own certificate. In an installed cluster, the latter also signs CSRs.
pub(super) struct Acceptor {
    acceptor: TlsAcceptor,
    server_ca: Arc<dyn ClientCertVerifier>,
}

fn bad_credentials(error: impl std::fmt::Display) -> ConfigError {
    ConfigError::BadCredentials(error.to_string())
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(bad_credentials)
}

impl Acceptor {
    pub(super) fn new(api: &ApiConfig) -> Result<Self, ConfigError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = |cas: &[CertificateDer<'static>]| {
            let mut roots = rustls::RootCertStore::empty();
            for ca in cas {
                roots.add(ca.clone()).map_err(bad_credentials)?;
            }
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .allow_unauthenticated()
                .build()
                .map_err(bad_credentials)
        };
        let server_cas = parse_certificates(&api.ca_pem)?;
        let chain = parse_certificates(&api.cert_pem)?;
        let client_cas = [&server_cas, chain.get(1..).unwrap_or_default()].concat();
        let key = PrivateKeyDer::from_pem_slice(&api.key_pem).map_err(bad_credentials)?;
        let mut config = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(bad_credentials)?
            .with_client_cert_verifier(verifier(&client_cas)?)
            .with_single_cert(chain, key)
            .map_err(bad_credentials)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            server_ca: verifier(&server_cas)?,
        })
    }

    /// Performs the handshake, and identifies the client by its certificate.
    pub(super) async fn accept(
        &self,
        stream: Stream,
    ) -> std::io::Result<(TlsStream<Stream>, Caller)> {
        let tls = self.acceptor.accept(stream).await?;
        let caller = match tls.get_ref().1.peer_certificates() {
            Some([leaf, intermediates @ ..]) => {
                let verified =
                    self.server_ca
                        .verify_client_cert(leaf, intermediates, UnixTime::now());
                Caller::from_certificate(leaf, verified.is_ok())
            }
            _ => Caller::default(),
        };
        Ok((tls, caller))
    }
}
