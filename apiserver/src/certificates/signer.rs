//! The CA that signs CertificateSigningRequests.
//!
//! It must not be a CA that the store trusts, because the store's ports grant full access to any
//! client with a valid certificate.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use kontiki_registry::csr;
use kontiki_tree::Value;
use parking_lot::RwLock;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData as _, SigningKey as _, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::parse_x509_certificate;

use super::pkcs10::ParsedCsr;
use crate::error::ConfigError;

/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE_SECS: i64 = 300;
/// Positions of the issuer and the subject among the fields of a TBSCertificate (RFC 5280, section
/// 4.1).
const ISSUER_INDEX: usize = 3;
const SUBJECT_INDEX: usize = 5;

/// The certificate and key of the CSR signer.
#[derive(Clone, PartialEq, Eq)]
pub struct SigningSettings {
    /// The CA certificate.
    pub cert_pem: Vec<u8>,
    /// The CA's private key, in PKCS #8.
    pub key_pem: Vec<u8>,
    /// Maximum lifetime of an issued certificate.
    pub duration: Duration,
    /// The CAs that the store trusts. The signer must not be one of them or be issued by one.
    pub store_ca_pem: Vec<u8>,
}

pub(crate) struct CsrSigner {
    pem: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
    subject_der: Vec<u8>,
    /// When the CA certificate expires, in seconds since the epoch.
    not_after: i64,
    max_duration_secs: i64,
}

impl CsrSigner {
    pub(crate) fn open(settings: SigningSettings) -> Result<Self, ConfigError> {
        let der = CertificateDer::from_pem_slice(&settings.cert_pem)
            .map_err(|e| ConfigError::within("the certificate is not valid PEM", e))?;
        let (_, certificate) = parse_x509_certificate(&der)
            .map_err(|e| ConfigError::within("cannot parse the certificate", e))?;
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&settings.key_pem));
        let key = key.map_err(|e| {
            ConfigError::Invalid(format!(
                "{e}: the key must be PKCS #8, as `openssl pkey -in FILE` prints it"
            ))
        })?;
        if !certificate.is_ca()
            || *certificate.public_key().subject_public_key.data != *key.der_bytes()
        {
            return Err(ConfigError::invalid(
                "the certificate must be a CA certificate (CA:TRUE), and the key must match it",
            ));
        }
        let is_trust_anchor = |der: CertificateDer<'_>| {
            parse_x509_certificate(&der).is_ok_and(|(_, ca)| {
                ca.public_key().raw == certificate.public_key().raw
                    || certificate.verify_signature(Some(ca.public_key())).is_ok()
            })
        };
        if CertificateDer::pem_slice_iter(&settings.store_ca_pem)
            .flatten()
            .any(is_trust_anchor)
        {
            return Err(ConfigError::invalid(
                "the store trusts this CA, so any certificate that it issues could read and write \
                 all data: use a separate self-signed CA",
            ));
        }
        Ok(Self {
            pem: certificate_to_pem(&der).into_bytes(),
            issuer: Issuer::from_ca_cert_der(&der, key).map_err(ConfigError::invalid)?,
            subject_der: certificate.subject().as_raw().to_vec(),
            not_after: certificate.validity().not_after.timestamp(),
            max_duration_secs: i64::try_from(settings.duration.as_secs()).unwrap_or(i64::MAX),
        })
    }

    /// Returns the CA certificate.
    pub(crate) fn pem(&self) -> &[u8] {
        &self.pem
    }

    /// Issues a certificate in PEM for a CSR, or returns why the CSR cannot be signed. `now` is in
    /// seconds since the epoch.
    pub(crate) fn issue(
        &self,
        request: &Value,
        now: i64,
        serial: u64,
    ) -> Result<String, Box<dyn Error>> {
        let parsed = ParsedCsr::from_object(request)?;
        csr::validate_for_signer(request, &parsed.subject).map_err(|e| e.to_string())?;
        if now >= self.not_after {
            return Err(
                "the signer's own certificate has expired: replace --cluster-signing-cert-file"
                    .into(),
            );
        }
        let lifetime = request["spec"]["expirationSeconds"]
            .as_i64()
            .unwrap_or(i64::MAX)
            .min(self.max_duration_secs)
            .min(self.not_after - now);
        let to_datetime = |seconds: i64| {
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs())
        };
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = (
            to_datetime(now - BACKDATE_SECS),
            to_datetime(now + lifetime),
        );
        (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
        (params.serial_number, params.subject_alt_names) = (Some(serial.into()), parsed.sans);
        for usage in csr::usages(request) {
            match usage {
                "client auth" => params
                    .extended_key_usages
                    .push(ExtendedKeyUsagePurpose::ClientAuth),
                "server auth" => params
                    .extended_key_usages
                    .push(ExtendedKeyUsagePurpose::ServerAuth),
                "key encipherment" => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
                _ => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
            }
        }
        let draft = params.signed_by(
            &SubjectPublicKeyInfo::from_der(&parsed.key_der)?,
            &self.issuer,
        )?;
        Ok(certificate_to_pem(&replace_names(
            draft.der(),
            Some(&self.subject_der),
            parsed.subject_der,
            self.issuer.key(),
        )?))
    }
}

/// Returns the certificate `draft` in PEM, with the subject `user` and one organization for each
/// of `groups`, signed again with its issuer's `key`.
///
/// # Errors
/// Fails if `draft` is not a DER certificate.
pub fn certificate_with_groups(
    draft: &[u8],
    user: &str,
    groups: &[String],
    key: &KeyPair,
) -> Result<String, Box<dyn Error>> {
    const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];
    const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
    let attributes = groups.iter().map(|group| (ORGANIZATION, group.as_str()));
    let subject = yasna::construct_der(|name| {
        name.write_sequence(|name| {
            for (oid, value) in attributes.chain([(COMMON_NAME, user)]) {
                name.next().write_set(|set| {
                    set.next().write_sequence(|pair| {
                        pair.next()
                            .write_oid(&yasna::models::ObjectIdentifier::from_slice(&oid));
                        pair.next().write_utf8_string(value);
                    })
                });
            }
        })
    });
    Ok(certificate_to_pem(&replace_names(
        draft, None, subject, key,
    )?))
}

/// Replaces the subject and optionally the issuer with the given DER, and signs the certificate
/// again. rcgen's name type holds only one organization, but a user can have several groups.
fn replace_names(
    draft: &[u8],
    issuer: Option<&[u8]>,
    subject: Vec<u8>,
    key: &KeyPair,
) -> Result<Vec<u8>, Box<dyn Error>> {
    let split = |der: &[u8]| {
        yasna::parse_der(der, |sequence| {
            sequence.collect_sequence_of(|element| element.read_der())
        })
        .map_err(|e| e.to_string())
    };
    let join = |parts: &[Vec<u8>]| {
        yasna::construct_der(|sequence| {
            sequence.write_sequence(|sequence| {
                parts
                    .iter()
                    .for_each(|element| sequence.next().write_der(element))
            })
        })
    };
    let [tbs_certificate, algorithm, _] = <[_; 3]>::try_from(split(draft)?)
        .map_err(|_| "the certificate is not a DER sequence of three elements")?;
    let mut fields = split(&tbs_certificate)?;
    fields[SUBJECT_INDEX] = subject;
    if let Some(issuer) = issuer {
        fields[ISSUER_INDEX] = issuer.to_vec();
    }
    let tbs_certificate = join(&fields);
    let signature = key.sign(&tbs_certificate)?;
    Ok(join(&[
        tbs_certificate,
        algorithm,
        yasna::construct_der(|bits| bits.write_bitvec_bytes(&signature, signature.len() * 8)),
    ]))
}

/// Encodes a DER certificate as PEM.
pub(crate) fn certificate_to_pem(der: &[u8]) -> String {
    pem::encode_config(
        &pem::Pem::new("CERTIFICATE", der),
        pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
    )
}

/// The CA that currently signs CSRs, if there is one. It is replaced when the CA is rotated.
#[derive(Default)]
pub(crate) struct ReloadableSigner(RwLock<Option<Arc<CsrSigner>>>);

impl ReloadableSigner {
    pub(crate) fn current(&self) -> Option<Arc<CsrSigner>> {
        self.0.read().clone()
    }

    pub(crate) fn set(&self, signer: CsrSigner) {
        *self.0.write() = Some(Arc::new(signer));
    }
}
