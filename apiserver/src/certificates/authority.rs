//! The authority that signs requests. It is not the one that the store's ports trust: they ask for no more than a certificate.

use std::error::Error;
use std::time::Duration;

use kontiki_registry::signing;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SubjectPublicKeyInfo};
use rcgen::{PublicKeyData as _, SigningKey as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;
use x509_parser::parse_x509_certificate;

use super::request::Wish;

/// Seconds by which certificates begin early: clocks differ.
const BACKDATE: i64 = 300;
/// Where issuer and subject stand among the fields of a certificate (RFC 5280, 4.1).
const ISSUER: usize = 3;
const SUBJECT: usize = 5;

/// The signer's certificate and key.
#[derive(Clone, PartialEq, Eq)]
pub struct SigningSettings {
    /// Its certificate.
    pub cert_pem: Vec<u8>,
    /// Its key, in PKCS #8.
    pub key_pem: Vec<u8>,
    /// The longest life of what it issues.
    pub duration: Duration,
    /// The authorities that the store trusts. The signer must be none of them, and not be issued by one.
    pub store_ca_pem: Vec<u8>,
}

pub(crate) struct Authority {
    pem: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
    name_der: Vec<u8>,
    /// In seconds: its own end, and the longest life that it gives.
    ends: i64,
    longest: i64,
}

impl Authority {
    pub(crate) fn open(settings: SigningSettings) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(&settings.cert_pem).map_err(|e| format!("its certificate is not PEM: {e}"))?;
        let (_, own) = parse_x509_certificate(&der).map_err(|e| format!("its certificate cannot be read: {e}"))?;
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&settings.key_pem));
        let key = key.map_err(|e| format!("{e}: the key must be PKCS #8, as `openssl pkey -in FILE` prints it"))?;
        if !own.is_ca() || *own.public_key().subject_public_key.data != *key.der_bytes() {
            return Err("its certificate must be that of an authority (CA:TRUE), and the key must belong to it".into());
        }
        let vouches = |der: CertificateDer<'_>| {
            parse_x509_certificate(&der)
                .is_ok_and(|(_, ca)| ca.public_key().raw == own.public_key().raw || own.verify_signature(Some(ca.public_key())).is_ok())
        };
        if CertificateDer::pem_slice_iter(&settings.store_ca_pem).flatten().any(vouches) {
            return Err(
                "the store trusts it, so whoever got a certificate could read and write all data: make a self-signed one for it".into()
            );
        }
        Ok(Self {
            pem: pem_of(&der).into_bytes(),
            issuer: Issuer::from_ca_cert_der(&der, key).map_err(|e| e.to_string())?,
            name_der: own.subject().as_raw().to_vec(),
            ends: own.validity().not_after.timestamp(),
            longest: i64::try_from(settings.duration.as_secs()).unwrap_or(i64::MAX),
        })
    }

    /// Its certificate.
    pub(crate) fn pem(&self) -> &[u8] {
        &self.pem
    }

    /// A certificate in PEM, or the reason why this request gets none. `now`: in seconds.
    pub(super) fn issue(&self, request: &Value, now: i64, serial: u64) -> Result<String, Box<dyn Error>> {
        let wish = Wish::of(request)?;
        signing::judge(request, &wish.subject)?;
        if now >= self.ends {
            return Err("the signer's own certificate has expired: replace --cluster-signing-cert-file".into());
        }
        let life = request["spec"]["expirationSeconds"].as_i64().unwrap_or(i64::MAX).min(self.longest).min(self.ends - now);
        let at = |seconds: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs());
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = (at(now - BACKDATE), at(now + life));
        (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
        (params.serial_number, params.subject_alt_names) = (Some(serial.into()), wish.names);
        for usage in signing::usages(request) {
            match usage {
                "client auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
                "server auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
                "key encipherment" => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
                _ => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
            }
        }
        let draft = params.signed_by(&SubjectPublicKeyInfo::from_der(&wish.key_der)?, &self.issuer)?;
        Ok(pem_of(&self.with_names(draft.der(), wish.subject_der)?))
    }

    /// A name of rcgen holds one organization, and a user may have several groups: the names are put in byte for byte, and it is signed again.
    fn with_names(&self, draft: &[u8], subject: Vec<u8>) -> Result<Vec<u8>, Box<dyn Error>> {
        let split = |der: &[u8]| yasna::parse_der(der, |all| all.collect_sequence_of(|one| one.read_der())).map_err(|e| e.to_string());
        let join = |parts: &[Vec<u8>]| {
            yasna::construct_der(|all| all.write_sequence(|all| parts.iter().for_each(|one| all.next().write_der(one))))
        };
        let [content, algorithm, _] = <[_; 3]>::try_from(split(draft)?).map_err(|_| "a certificate has three parts")?;
        let mut fields = split(&content)?;
        (fields[ISSUER], fields[SUBJECT]) = (self.name_der.clone(), subject);
        let content = join(&fields);
        let signature = self.issuer.key().sign(&content)?;
        Ok(join(&[content, algorithm, yasna::construct_der(|bits| bits.write_bitvec_bytes(&signature, signature.len() * 8))]))
    }
}

/// A DER certificate as PEM.
pub(crate) fn pem_of(der: &[u8]) -> String {
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF))
}
