//! Validation of the `clusterTrustBundle` and `podCertificate` sources of projected volumes.

use super::paths::validate_local_non_reserved_path;
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::meta::validate_label_selector;
use crate::validation::signer::{self, MIN_CERTIFICATE_SECONDS};

/// The fields of a `podCertificate` source that name a file.
pub(super) const CERTIFICATE_PATH_FIELDS: [&str; 3] =
    ["credentialBundlePath", "keyPath", "certificateChainPath"];
const KEY_TYPES: &[&str] = &[
    "RSA3072",
    "RSA4096",
    "ECDSAP256",
    "ECDSAP384",
    "ECDSAP521",
    "ED25519",
];

pub(super) fn validate_trust_bundle_projection(bundle: &FieldValue<'_>, errors: &mut Errors) {
    if !bundle.is_set() {
        return;
    }
    let name = bundle.get("name");
    let signer_name = bundle.get("signerName");
    let selector = bundle.get("labelSelector");
    match (name.is_set(), signer_name.is_set()) {
        (true, true) => bundle.invalid(errors, "only one of name and signerName may be used"),
        (false, false) => bundle.required(errors, "either name or signerName must be specified"),
        (true, false) => {
            validate_bundle_name(&name, errors);
            if selector.is_set() {
                selector.invalid(errors, "labelSelector must be unset if name is specified");
            }
        }
        (false, true) => {
            signer::validate_signer_name(&signer_name, errors);
            validate_label_selector(selector.value, &selector.path, errors);
        }
    }
    bundle.get("path").check_required(errors);
    validate_local_non_reserved_path(&bundle.get("path"), errors);
}

fn validate_bundle_name(name: &FieldValue<'_>, errors: &mut Errors) {
    if name.text().is_empty() {
        return name.required(errors, "must be a valid object name");
    }
    let prefix = name
        .text()
        .rsplit_once(':')
        .map_or("", |(prefix, _)| prefix);
    for detail in signer::trust_bundle_name(&prefix.replace(':', "/"), name.text(), false) {
        name.invalid(
            errors,
            format!("not a valid clustertrustbundlename: {detail}"),
        );
    }
}

pub(super) fn validate_pod_certificate_projection(source: &FieldValue<'_>, errors: &mut Errors) {
    if !source.is_set() {
        return;
    }
    let signer_name = source.get("signerName");
    signer::validate_signer_name(&signer_name, errors);
    signer::validate_user_annotations(&source.get("userAnnotations"), errors);
    let key_type = source.get("keyType");
    if !KEY_TYPES.contains(&key_type.text()) {
        errors.unsupported(&key_type.path, key_type.text(), KEY_TYPES);
    }
    let seconds = source.get("maxExpirationSeconds");
    let max = signer::max_certificate_seconds(signer_name.text());
    let violated_bound = match seconds.int() {
        Some(n) if n < MIN_CERTIFICATE_SECONDS => Some(format!(">= {MIN_CERTIFICATE_SECONDS}")),
        Some(n) if n > max => Some(format!("<= {max}")),
        _ => None,
    };
    if let Some(bound) = violated_bound {
        seconds.invalid(
            errors,
            format!("if provided, maxExpirationSeconds must be {bound}"),
        );
    }
    let paths = CERTIFICATE_PATH_FIELDS.map(|field| source.get(field));
    if paths.iter().all(|path| path.text().is_empty()) {
        let detail =
            "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
        source.required(errors, detail);
    }
    for path in &paths {
        validate_local_non_reserved_path(path, errors);
    }
}
