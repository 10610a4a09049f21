//! The strategy and validation for CertificateSigningRequests (CSRs).

use std::collections::BTreeSet;

use base64::Engine as _;
use kontiki_tree::Value;

use super::{STATUS_WRITES_METADATA, SelectableField, Strategy};
use crate::field::{Errors, Path};
use crate::json::{copy_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names::NameRule;
use crate::validation::signer::validate_signer_name;

pub const CSR: Strategy = Strategy {
    // Clients name their requests after a user, or after a hash in base64.
    name_rule: NameRule::PathSegment,
    validate: validate_csr,
    validate_update: |new, old, errors| {
        errors.immutable(&Path::new("spec"), &new["spec"], &old["spec"])
    },
    prepare_update: |new, old| copy_at(new, old, &["spec"]),
    selectable_fields: CSR_SELECTABLE_FIELDS,
    ..STATUS_WRITES_METADATA
};

const CSR_SELECTABLE_FIELDS: &[SelectableField] = &[("spec.signerName", |csr| {
    str_at(csr, &["spec", "signerName"]).into()
})];

const KEY_USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// The shortest certificate lifetime that a CSR can request.
const MIN_EXPIRATION_SECONDS: i64 = 600;

fn validate_csr(csr: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(csr, "spec");
    let pem = spec.get("request");
    let usages = spec.get("usages");
    let signer = spec.get("signerName");
    let expiration = spec.get("expirationSeconds");
    if let Err(error) = check_csr_pem(pem.text()) {
        errors.invalid(&pem.path, pem.value.clone(), error.to_string());
    }
    if usages.list().is_empty() {
        usages.required(errors, "");
    }
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        usage.check_one_of_if_set(errors, KEY_USAGES);
        if !seen.insert(usage.text()) {
            usage.duplicate(errors);
        }
    }
    validate_signer_name(&signer, errors);
    if signer.text() == "kubernetes.io/legacy-unknown" {
        signer.invalid(
            errors,
            "the legacy signerName is not allowed via this API version",
        );
    }
    if expiration.int().is_some_and(|n| n < MIN_EXPIRATION_SECONDS) {
        expiration.invalid(
            errors,
            format!(
                "may not specify a duration less than {MIN_EXPIRATION_SECONDS} seconds (10 \
                 minutes)"
            ),
        );
    }
}

/// Why `spec.request` is not a certificate request. The messages are upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum PemError {
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    WrongBlockType,
    #[error("asn1: syntax error: sequence truncated")]
    NotDer,
}

/// Checks that `text` is a base64-encoded PEM certificate request. The signer validates its
/// contents.
fn check_csr_pem(text: &str) -> Result<(), PemError> {
    let bytes = base64::engine::general_purpose::STANDARD
        .decode(text)
        .map_err(|_| PemError::WrongBlockType)?;
    let pem = std::str::from_utf8(&bytes).map_err(|_| PemError::WrongBlockType)?;
    let body = pem
        .split_once("-----BEGIN CERTIFICATE REQUEST-----")
        .ok_or(PemError::WrongBlockType)?
        .1;
    let body = body
        .split_once("-----END CERTIFICATE REQUEST-----")
        .ok_or(PemError::WrongBlockType)?
        .0;
    let body: String = body.chars().filter(|csr| !csr.is_whitespace()).collect();
    // A DER-encoded request starts with a SEQUENCE tag.
    let der = base64::engine::general_purpose::STANDARD
        .decode(body)
        .map_err(|_| PemError::WrongBlockType)?;
    if der.first() == Some(&0x30) {
        Ok(())
    } else {
        Err(PemError::NotDer)
    }
}
