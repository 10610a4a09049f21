//! Parses the PKCS #10 request in a CSR. Only its subject, subject alternative names and public key
//! are used. Other requested extensions are ignored.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::csr::Subject;
use kontiki_registry::json::str_at;
use kontiki_tree::Value;
use rcgen::SanType;
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{
    FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest, X509Error,
};
use x509_parser::public_key::PublicKey;

/// Why the request in a CSR is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CsrError {
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error("not a PEM-encoded certificate request: {0}")]
    NotPem(String),
    #[error("not a valid PKCS #10 request: {0}")]
    NotPkcs10(String),
    #[error("{0}: sign it with RSA of 2048 bits or more, P-256, P-384 or Ed25519")]
    UnsupportedSignature(String),
    #[error("the request's signature does not match its public key")]
    SignatureMismatch,
    #[error("subject alternative name {0} is not a DNS name, IP address, email address or URI")]
    UnsupportedSan(String),
    #[error("the subject must be UTF-8 and have exactly one common name")]
    InvalidSubject,
}

/// A certificate request whose signature has been verified, which proves that the requester holds
/// the key.
pub(crate) struct ParsedCsr {
    pub(crate) subject: Subject,
    pub(crate) subject_der: Vec<u8>,
    pub(crate) key_der: Vec<u8>,
    pub(crate) sans: Vec<SanType>,
}

impl ParsedCsr {
    pub(crate) fn from_object(request: &Value) -> Result<Self, CsrError> {
        let der = decode_pem(request)?;
        let parsed = parse_der(&der)?;
        parsed
            .verify_signature()
            .map_err(|e| CsrError::UnsupportedSignature(e.to_string()))?;
        let mut sans = Vec::new();
        for extension in parsed.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(san_extension) = extension else {
                continue;
            };
            for general_name in &san_extension.general_names {
                sans.push(
                    to_san(general_name)
                        .ok_or_else(|| CsrError::UnsupportedSan(general_name.to_string()))?,
                );
            }
        }
        let info = &parsed.certification_request_info;
        let common_names = info
            .subject
            .iter_common_name()
            .map(|part| part.as_str())
            .collect::<Result<Vec<_>, _>>();
        let organizations = info
            .subject
            .iter_organization()
            .map(|part| part.as_str().map(str::to_owned))
            .collect::<Result<_, _>>();
        // With two common names, the approver might read one and the server the other.
        let (Ok([common_name]), Ok(organizations)) = (common_names.as_deref(), organizations)
        else {
            return Err(CsrError::InvalidSubject);
        };
        let is_host = |name: &SanType| matches!(name, SanType::DnsName(_) | SanType::IpAddress(_));
        let subject = Subject {
            common_name: (*common_name).into(),
            organizations,
            has_dns_or_ip_sans: sans.iter().any(is_host),
            has_email_or_uri_sans: !sans.iter().all(is_host),
        };
        Ok(Self {
            subject,
            subject_der: info.subject.as_raw().to_vec(),
            key_der: info.subject_pki.raw.to_vec(),
            sans,
        })
    }
}

/// Checks that a request for a third-party signer is well formed and signed by its own key. An
/// algorithm that this server cannot verify is left to that signer.
pub(crate) fn check_signature(request: &Value) -> Result<(), CsrError> {
    let der = decode_pem(request)?;
    let parsed = parse_der(&der)?;
    let is_small_rsa = matches!(
        parsed.certification_request_info.subject_pki.parsed(),
        Ok(PublicKey::RSA(key)) if key.key_size() < 2048
    );
    match parsed.verify_signature() {
        Err(X509Error::SignatureVerificationError) if !is_small_rsa => {
            Err(CsrError::SignatureMismatch)
        }
        _ => Ok(()),
    }
}

fn decode_pem(request: &Value) -> Result<CertificateSigningRequestDer<'static>, CsrError> {
    let pem = STANDARD.decode(str_at(request, &["spec", "request"]))?;
    CertificateSigningRequestDer::from_pem_slice(&pem).map_err(|e| CsrError::NotPem(e.to_string()))
}

fn parse_der(der: &[u8]) -> Result<X509CertificationRequest<'_>, CsrError> {
    Ok(X509CertificationRequest::from_der(der)
        .map_err(|e| CsrError::NotPkcs10(e.to_string()))?
        .1)
}

fn to_san(name: &GeneralName<'_>) -> Option<SanType> {
    match *name {
        GeneralName::DNSName(text) => text.try_into().ok().map(SanType::DnsName),
        GeneralName::RFC822Name(text) => text.try_into().ok().map(SanType::Rfc822Name),
        GeneralName::URI(text) => text.try_into().ok().map(SanType::URI),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            address.ok().map(SanType::IpAddress)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csr_with_forged_signature_is_rejected() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut der = rcgen::CertificateParams::default()
            .serialize_request(&key)
            .unwrap()
            .der()
            .to_vec();
        let check = |der: &[u8]| {
            let text = pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", der));
            check_signature(&kontiki_tree::json!({"spec": {"request": STANDARD.encode(text)}}))
        };
        assert_eq!(check(&der), Ok(()));
        *der.last_mut().unwrap() ^= 1;
        assert!(check(&der).unwrap_err().to_string().contains("signature"));
        assert!(
            check(&[0x30, 0])
                .unwrap_err()
                .to_string()
                .contains("PKCS #10")
        );
    }
}
