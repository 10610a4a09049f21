//! The PKCS #10 document in a signing request. Its subject, names and key count; whatever other extensions it wishes for do not.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::signing::Subject;
use kontiki_registry::val::str_at;
use rcgen::SanType;
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest};

/// What is asked for, by somebody who has shown to hold the key.
pub(super) struct Wish {
    pub(super) subject: Subject,
    pub(super) subject_der: Vec<u8>,
    pub(super) key_der: Vec<u8>,
    pub(super) names: Vec<SanType>,
}

impl Wish {
    pub(super) fn of(request: &Value) -> Result<Self, String> {
        let pem = STANDARD.decode(str_at(request, &["spec", "request"])).map_err(|e| e.to_string())?;
        let der = CertificateSigningRequestDer::from_pem_slice(&pem).map_err(|e| format!("it is no request in PEM: {e}"))?;
        let (_, parsed) = X509CertificationRequest::from_der(&der).map_err(|e| format!("it is no PKCS #10 request: {e}"))?;
        parsed.verify_signature().map_err(|e| format!("{e}: sign it with RSA of 2048 bits or more, P-256, P-384 or Ed25519"))?;
        let mut names = Vec::new();
        for extension in parsed.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(all) = extension else { continue };
            for one in &all.general_names {
                names.push(name(one).ok_or_else(|| format!("{one} is no DNS name, IP address, mail address or URI"))?);
            }
        }
        let info = &parsed.certification_request_info;
        let users = info.subject.iter_common_name().map(|part| part.as_str()).collect::<Result<Vec<_>, _>>();
        let groups = info.subject.iter_organization().map(|part| part.as_str().map(str::to_owned)).collect::<Result<_, _>>();
        // Of two names, whoever approves might read one and the server the other.
        let (Ok([user]), Ok(groups)) = (users.as_deref(), groups) else {
            return Err("its subject must have exactly one common name, and be UTF-8".into());
        };
        let is_host = |name: &SanType| matches!(name, SanType::DnsName(_) | SanType::IpAddress(_));
        let subject = Subject { user: (*user).into(), groups, hosts: names.iter().any(is_host), other_names: !names.iter().all(is_host) };
        Ok(Self { subject, subject_der: info.subject.as_raw().to_vec(), key_der: info.subject_pki.raw.to_vec(), names })
    }
}

fn name(name: &GeneralName<'_>) -> Option<SanType> {
    match *name {
        GeneralName::DNSName(text) => text.try_into().ok().map(SanType::DnsName),
        GeneralName::RFC822Name(text) => text.try_into().ok().map(SanType::Rfc822Name),
        GeneralName::URI(text) => text.try_into().ok().map(SanType::URI),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            address.ok().map(SanType::IpAddress)
        }
        _ => None,
    }
}
