//! TLS without certificate verification, for pods, whose certificates are often self-signed or
//! issued for another name.

use std::sync::{Arc, LazyLock};

use kontiki_proto::trust::NoCertVerifier;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, Error};
use tokio_rustls::TlsConnector;

use super::error::ConnectionError;
use super::stream::BoxedStream;

static CONNECTOR: LazyLock<Result<TlsConnector, Error>> = LazyLock::new(|| {
    let provider = Arc::new(ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(no_cert_verifier(&provider))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
});

/// Starts TLS on a stream without verifying the peer. `name` is an IP address or a host name.
pub(crate) async fn connect_insecure_tls(
    stream: BoxedStream,
    name: &str,
) -> Result<BoxedStream, ConnectionError> {
    let connector = CONNECTOR.as_ref().map_err(ConnectionError::other)?;
    let name = ServerName::try_from(name.to_owned()).map_err(ConnectionError::other)?;
    let tls_stream = connector
        .connect(name, stream)
        .await
        .map_err(|e| ConnectionError::Tls(e.to_string()))?;
    Ok(Box::new(tls_stream))
}

/// Returns a verifier that accepts every server certificate.
pub(super) fn no_cert_verifier(provider: &CryptoProvider) -> Arc<NoCertVerifier> {
    let algorithms = provider.signature_verification_algorithms;
    Arc::new(NoCertVerifier(algorithms.supported_schemes()))
}
