//! The TLS client of probes and hooks. It offers the cipher suites and curves of the kubelet's. It
//! does not authenticate the server, because a probe checks health and not identity.

use std::sync::{Arc, LazyLock};

use kontiki_proto::trust::NoCertVerifier;
use p521::elliptic_curve::Generate as _;
use p521::elliptic_curve::point::AffineCoordinates as _;
use rustls::client::Resumption;
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, Error, NamedGroup, PeerMisbehaved, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::tls_cbc;

static CONNECTOR: LazyLock<Result<TlsConnector, Error>> = LazyLock::new(|| {
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.extend(
        tls_cbc::SUITES
            .iter()
            .map(rustls::SupportedCipherSuite::from),
    );
    provider.kx_groups.push(&P521);
    let mut schemes = provider
        .signature_verification_algorithms
        .supported_schemes();
    schemes.extend([
        SignatureScheme::ECDSA_NISTP521_SHA512,
        SignatureScheme::ED448,
    ]);
    // Some servers refuse to send a certificate whose own signature the client has not offered.
    schemes.extend([
        SignatureScheme::RSA_PKCS1_SHA1,
        SignatureScheme::ECDSA_SHA1_Legacy,
    ]);
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoCertVerifier(schemes)))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".into(), b"h2".into()];
    // Sessions are cached by address, and pods reuse addresses.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
});

pub(super) async fn handshake(host: &str, tcp: TcpStream) -> anyhow::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host.to_owned())?;
    Ok(CONNECTOR.clone()?.connect(name, tcp).await?)
}

/// Key exchange on the curve P-521, which ring lacks. In TLS 1.2, a server can use a P-521
/// certificate only if the client offers it.
#[derive(Debug)]
struct P521;

impl SupportedKxGroup for P521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = p521::SecretKey::try_generate().map_err(|_| Error::FailedToGetRandomBytes)?;
        let public = secret.public_key().to_sec1_bytes();
        Ok(Box::new(P521Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: p521::SecretKey,
    public: Box<[u8]>,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let peer =
            p521::PublicKey::from_sec1_bytes(peer).map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        let point = peer.to_projective() * *self.secret.to_nonzero_scalar();
        Ok(SharedSecret::from(&point.to_affine().x()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
