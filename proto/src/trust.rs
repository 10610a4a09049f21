//! TLS certificate verification that follows Go's rules, and therefore those of etcd and
//! Kubernetes.
//!
//! A CA bundle verifies the certificates that its CAs issued, and also the bundle's own
//! certificates: a server or client may present one of them directly. rustls supports only the
//! first case. The second case covers the output of `openssl req -x509`, a self-signed CA
//! certificate that both sides use.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, RootCertStore, SignatureScheme,
};
use x509_parser::extensions::ExtendedKeyUsage;
use x509_parser::time::ASN1Time;

/// A bundle of trusted certificates.
#[derive(Clone, Debug)]
pub struct Trusted {
    bundle: Arc<[CertificateDer<'static>]>,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    group: Option<&'static str>,
}

/// Returns the TLS error among `error` and its sources.
pub fn tls_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    // The source of an I/O error is not the error that it wraps, but that error's source.
    let inner = match error.downcast_ref::<std::io::Error>() {
        Some(io) => io.get_ref().map(|inner| inner as _),
        None => error.source(),
    };
    error.downcast_ref().or_else(|| tls_error(inner?))
}

/// Returns whether `error` is due to a certificate that either side finds expired or not yet valid.
pub fn is_certificate_time_error(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(
        tls_error(error),
        Some(
            Error::AlertReceived(AlertDescription::CertificateExpired)
                | Error::InvalidCertificate(
                    CertificateError::Expired
                        | CertificateError::ExpiredContext { .. }
                        | CertificateError::NotValidYet
                        | CertificateError::NotValidYetContext { .. }
                )
        )
    )
}

fn general_error(error: impl std::fmt::Display) -> Error {
    Error::General(error.to_string())
}

impl Trusted {
    /// Parses a PEM bundle. As in Go, entries that are not certificates are skipped.
    ///
    /// # Errors
    /// Fails if the bundle contains no usable certificate.
    pub fn from_pem(pem: &[u8], provider: Arc<CryptoProvider>) -> Result<Self, Error> {
        let bundle: Vec<_> = CertificateDer::pem_slice_iter(pem)
            .collect::<Result<_, _>>()
            .map_err(general_error)?;
        let mut roots = RootCertStore::empty();
        let (added, _) = roots.add_parsable_certificates(bundle.iter().cloned());
        if added == 0 {
            return Err(general_error("no valid certificate found"));
        }
        Ok(Self {
            bundle: bundle.into(),
            roots: Arc::new(roots),
            provider,
            group: None,
        })
    }

    /// Accepts only the certificates whose subject has `group` as an organization, if there is one.
    #[must_use]
    pub fn with_group(self, group: Option<&'static str>) -> Self {
        Self { group, ..self }
    }

    /// Returns a verifier for server certificates.
    ///
    /// # Errors
    /// Does not fail in practice, because the bundle contains at least one certificate.
    pub fn servers(&self) -> Result<Arc<dyn ServerCertVerifier>, Error> {
        let webpki = WebPkiServerVerifier::builder_with_provider(
            Arc::clone(&self.roots),
            Arc::clone(&self.provider),
        )
        .build()
        .map_err(general_error)?;
        Ok(Arc::new(ServerVerifier {
            webpki,
            bundle: Arc::clone(&self.bundle),
            group: self.group,
        }))
    }

    /// Returns a verifier for client certificates. If `required` is set, every client must present
    /// a certificate.
    ///
    /// # Errors
    /// Does not fail in practice, because the bundle contains at least one certificate.
    pub fn clients(&self, required: bool) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let builder = WebPkiClientVerifier::builder_with_provider(
            Arc::clone(&self.roots),
            Arc::clone(&self.provider),
        );
        let builder = if required {
            builder
        } else {
            builder.allow_unauthenticated()
        };
        Ok(Arc::new(ClientVerifier {
            webpki: builder.build().map_err(general_error)?,
            bundle: Arc::clone(&self.bundle),
            group: self.group,
        }))
    }
}

/// Checks that a certificate from the bundle is valid at `now` and that its extended key usage
/// allows `purpose`.
fn check_validity_and_usage(
    cert: &CertificateDer<'_>,
    now: UnixTime,
    purpose: fn(&ExtendedKeyUsage<'_>) -> bool,
) -> Result<(), CertificateError> {
    let bad_encoding = |_| CertificateError::BadEncoding;
    let (_, parsed) =
        x509_parser::parse_x509_certificate(cert).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs())
        .ok()
        .and_then(|now| ASN1Time::from_timestamp(now).ok())
        .ok_or(CertificateError::Expired)?;
    if now < parsed.validity().not_before {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after {
        return Err(CertificateError::Expired);
    }
    // A certificate without the extended key usage extension is valid for every purpose.
    let usage = parsed.extended_key_usage().map_err(bad_encoding)?;
    if usage.is_none_or(|usage| usage.value.any || purpose(usage.value)) {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurpose)
    }
}

fn check_group(cert: &CertificateDer<'_>, group: Option<&str>) -> Result<(), Error> {
    let Some(group) = group else {
        return Ok(());
    };
    let (_, parsed) =
        x509_parser::parse_x509_certificate(cert).map_err(|_| CertificateError::BadEncoding)?;
    let mut groups = parsed.subject().iter_organization();
    if groups.any(|name| name.as_str().is_ok_and(|name| name == group)) {
        return Ok(());
    }
    let cause = std::io::Error::other(format!("the certificate lacks O={group}"));
    Err(CertificateError::Other(OtherError(Arc::new(cause))).into())
}

#[derive(Debug)]
struct ServerVerifier {
    webpki: Arc<WebPkiServerVerifier>,
    bundle: Arc<[CertificateDer<'static>]>,
    group: Option<&'static str>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_group(cert, self.group)?;
        if !self.bundle.iter().any(|trusted| trusted == cert) {
            return self
                .webpki
                .verify_server_cert(cert, intermediates, name, ocsp, now);
        }
        let parsed = ParsedCertificate::try_from(cert)?;
        check_validity_and_usage(cert, now, |usage| usage.server_auth)?;
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

#[derive(Debug)]
struct ClientVerifier {
    webpki: Arc<dyn ClientCertVerifier>,
    bundle: Arc<[CertificateDer<'static>]>,
    group: Option<&'static str>,
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.webpki.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.webpki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_group(cert, self.group)?;
        if !self.bundle.iter().any(|trusted| trusted == cert) {
            return self.webpki.verify_client_cert(cert, intermediates, now);
        }
        ParsedCertificate::try_from(cert)?;
        check_validity_and_usage(cert, now, |usage| usage.client_auth)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

/// Accepts every server certificate and signature, like Go's `InsecureSkipVerify`. It offers these
/// signature schemes.
#[derive(Debug)]
pub struct NoCertVerifier(pub Vec<SignatureScheme>);

impl ServerCertVerifier for NoCertVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};

    use super::*;

    #[test]
    fn certificate_time_error_is_found_by_type_among_the_sources() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot connect")]
        struct Outer(#[source] std::io::Error);

        let expired = Error::from(CertificateError::Expired);
        for (error, is_about_time) in [
            (Error::General(expired.to_string()), false),
            (expired, true),
            (CertificateError::NotValidYet.into(), true),
            (CertificateError::UnknownIssuer.into(), false),
        ] {
            let outer = Outer(std::io::Error::other(error.clone()));
            assert_eq!(tls_error(&outer), Some(&error));
            assert_eq!(is_certificate_time_error(&outer), is_about_time, "{error}");
        }
    }

    /// Creates a self-signed CA certificate, as
    /// `openssl req -x509 -addext subjectAltName=IP:127.0.0.1` does.
    fn self_signed_ca(customize: impl FnOnce(&mut CertificateParams)) -> rcgen::Certificate {
        let mut params = CertificateParams::new(vec!["127.0.0.1".into()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2024, 1, 1);
        params.not_after = rcgen::date_time_ymd(2025, 1, 1);
        customize(&mut params);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    fn trusted(cert: &rcgen::Certificate) -> Trusted {
        Trusted::from_pem(
            cert.pem().as_bytes(),
            Arc::new(rustls::crypto::ring::default_provider()),
        )
        .unwrap()
    }

    fn time_in_year(year: i32) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(
            rcgen::date_time_ymd(year, 6, 1)
                .unix_timestamp()
                .cast_unsigned(),
        ))
    }

    fn verify_server(
        trusted: &Trusted,
        cert: &rcgen::Certificate,
        name: &'static str,
        now: UnixTime,
    ) -> Result<(), Error> {
        trusted
            .servers()
            .unwrap()
            .verify_server_cert(
                cert.der(),
                &[],
                &ServerName::try_from(name).unwrap(),
                &[],
                now,
            )
            .map(drop)
    }

    #[test]
    fn certificate_in_bundle_verifies_itself() {
        let cert = self_signed_ca(|_| {});
        let untrusted = self_signed_ca(|_| {});
        let trusted = trusted(&cert);
        verify_server(&trusted, &cert, "127.0.0.1", time_in_year(2024)).unwrap();
        trusted
            .clients(true)
            .unwrap()
            .verify_client_cert(cert.der(), &[], time_in_year(2024))
            .unwrap();
        assert!(
            verify_server(&trusted, &cert, "127.0.0.2", time_in_year(2024)).is_err(),
            "wrong server name"
        );
        assert!(
            verify_server(&trusted, &cert, "127.0.0.1", time_in_year(2023)).is_err(),
            "not yet valid"
        );
        assert!(
            verify_server(&trusted, &cert, "127.0.0.1", time_in_year(2025)).is_err(),
            "expired"
        );
        assert!(
            verify_server(&trusted, &untrusted, "127.0.0.1", time_in_year(2024)).is_err(),
            "not in the bundle"
        );
        assert!(
            trusted
                .clients(true)
                .unwrap()
                .verify_client_cert(untrusted.der(), &[], time_in_year(2024))
                .is_err()
        );
    }

    #[test]
    fn extended_key_usage_is_enforced() {
        let cert = self_signed_ca(|params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]
        });
        let trusted = trusted(&cert);
        trusted
            .clients(false)
            .unwrap()
            .verify_client_cert(cert.der(), &[], time_in_year(2024))
            .unwrap();
        assert!(verify_server(&trusted, &cert, "127.0.0.1", time_in_year(2024)).is_err());
    }

    #[test]
    fn required_group_applies_to_clients_and_servers() {
        let cert = self_signed_ca(|params| {
            let organization = rcgen::DnType::OrganizationName;
            params.distinguished_name.push(organization, "system:nodes");
        });
        let now = time_in_year(2024);
        for (group, is_accepted) in [("system:nodes", true), ("system:masters", false)] {
            let trusted = trusted(&cert).with_group(Some(group));
            let clients = trusted.clients(true).unwrap();
            let as_client = clients.verify_client_cert(cert.der(), &[], now);
            let as_server = verify_server(&trusted, &cert, "127.0.0.1", now);
            assert_eq!([as_client.is_ok(), as_server.is_ok()], [is_accepted; 2]);
        }
    }

    #[test]
    fn empty_bundle_is_rejected() {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        assert!(Trusted::from_pem(b"", provider).is_err());
    }
}
