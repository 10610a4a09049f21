//! Verifies a server by the hash of its CA certificate, like kubeadm's
//! `--discovery-token-ca-cert-hash`.
//!
//! Servers include the CA in their chain, so a joining machine can authenticate the server before
//! it sends its token.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256};

const PIN_MISMATCH: &str = "the server does not belong to the cluster that issued the token, or \
    the CAs were rotated after the token was created";

/// SHA-256 of a CA certificate in DER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaPin(pub [u8; 32]);

impl CaPin {
    pub fn from_pem(pem: &str) -> Result<Self> {
        Ok(Self::from_der(
            &CertificateDer::from_pem_slice(pem.as_bytes())
                .context("the CA certificate is not valid PEM")?,
        ))
    }

    fn from_der(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }
}

impl ServerCertVerifier for CaPin {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let pinned_ca = chain
            .iter()
            .find(|presented| Self::from_der(presented) == *self);
        let mut roots = RootCertStore::empty();
        roots.add(
            pinned_ca
                .ok_or_else(|| Error::General(PIN_MISMATCH.into()))?
                .clone(),
        )?;
        let verifier = WebPkiServerVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(default_provider()),
        )
        .build();
        verifier
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(cert, &[], name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            signature,
            &default_provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            signature,
            &default_provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::ca::{CaKind, CaSet};
    use crate::pki::profile::Subject;

    #[test]
    fn pin_requires_leaf_signed_by_pinned_ca() {
        const NOW: u32 = 1_800_000_000;
        let cas = CaSet::generate().unwrap();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let subject = Subject {
            user: "s".into(),
            groups: Vec::new(),
            names: vec!["kubernetes".into()],
        };
        let accepts = |signer, presented| {
            let cert = cas
                .sign(
                    signer,
                    &subject,
                    &rcgen::KeyPair::generate().unwrap(),
                    NOW.into(),
                    1,
                )
                .unwrap();
            let name = "kubernetes".try_into().unwrap();
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(NOW.into()));
            CaPin::from_pem(cas.cert(CaKind::Api))
                .unwrap()
                .verify_server_cert(&der(&cert), &[der(cas.cert(presented))], &name, &[], now)
                .is_ok()
        };
        assert!(accepts(CaKind::Api, CaKind::Api));
        assert!(!accepts(CaKind::Node, CaKind::Api) && !accepts(CaKind::Node, CaKind::Node));
    }
}
