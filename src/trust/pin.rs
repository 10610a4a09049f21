//! An authority known by its hash alone. Servers show it behind their own certificate, so a newcomer knows whom it speaks to before it says a word.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256};

const UNKNOWN: &str = "the server is not of the cluster that made the token, or the authorities were rotated since";

/// SHA-256 of an authority's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pin(pub(crate) [u8; 32]);

impl Pin {
    pub(crate) fn of(pem: &str) -> Result<Self> {
        Ok(Self::of_der(&CertificateDer::from_pem_slice(pem.as_bytes()).context("the authority is no certificate")?))
    }

    fn of_der(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }
}

impl ServerCertVerifier for Pin {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = chain.iter().find(|shown| Self::of_der(shown) == *self);
        let mut roots = RootCertStore::empty();
        roots.add(authority.ok_or_else(|| Error::General(UNKNOWN.into()))?.clone())?;
        let issued = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(default_provider())).build();
        issued.map_err(|error| Error::General(error.to_string()))?.verify_server_cert(cert, &[], name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(message, cert, signed, &default_provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, cert, signed, &default_provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Subject;
    use crate::trust::authorities::{Authorities, Ca};

    #[test]
    fn showing_the_authority_is_not_enough() {
        const NOW: u32 = 1_800_000_000;
        let all = Authorities::generate().unwrap();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let subject = Subject { user: "s".into(), groups: Vec::new(), names: vec!["kubernetes".into()] };
        let believed = |signer, shown| {
            let cert = all.sign(signer, &subject, &rcgen::KeyPair::generate().unwrap(), NOW.into(), 1).unwrap();
            let (name, now) = ("kubernetes".try_into().unwrap(), UnixTime::since_unix_epoch(std::time::Duration::from_secs(NOW.into())));
            Pin::of(all.cert(Ca::Api)).unwrap().verify_server_cert(&der(&cert), &[der(all.cert(shown))], &name, &[], now).is_ok()
        };
        assert!(believed(Ca::Api, Ca::Api));
        assert!(!believed(Ca::Node, Ca::Api) && !believed(Ca::Node, Ca::Node));
    }
}
