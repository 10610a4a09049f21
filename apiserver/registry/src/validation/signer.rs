//! Validation of the fields that projected volumes share with CSRs, ClusterTrustBundles and
//! PodCertificateRequests.

use super::field_value::FieldValue;
use super::names::{self, NameRule};
use crate::field::Errors;

/// The shortest lifetime of a pod certificate.
pub const MIN_CERTIFICATE_SECONDS: i64 = 3_600;
/// The length of the longest `DOMAIN/NAMESPACE.NAME`.
const MAX_SIGNER_NAME_BYTES: usize = 253 + 1 + 63 + 1 + 253;
/// The total size of the annotations that a pod passes to a signer.
const MAX_USER_ANNOTATION_BYTES: usize = 256 * 1024;

/// Validates a signer name of the form `example.com/name`.
pub fn validate_signer_name(signer: &FieldValue<'_>, errors: &mut Errors) {
    if !signer.check_required(errors) {
        return;
    }
    let parts: Vec<&str> = signer.text().split('/').collect();
    let [domain, path] = parts[..] else {
        return signer.invalid(
            errors,
            "must be a fully qualified domain and path of the form 'example.com/signer-name'",
        );
    };
    if names::dns1123_subdomain(domain).is_empty() && !domain.contains('.') {
        signer.invalid(
            errors,
            "should be a domain with at least two segments separated by dots",
        );
    }
    if signer.text().len() > MAX_SIGNER_NAME_BYTES {
        return errors.too_long(&signer.path, MAX_SIGNER_NAME_BYTES);
    }
    for part in [domain].into_iter().chain(path.split('.')) {
        names::dns1123_subdomain(part)
            .into_iter()
            .for_each(|detail| signer.invalid(errors, format!("validating {part:?}: {detail}")));
    }
}

/// Returns the longest lifetime that a pod may request from a signer, in seconds.
pub fn max_certificate_seconds(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    let days = if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        1
    } else {
        91
    };
    days * 24 * 3_600
}

/// Validates the name of a ClusterTrustBundle. A bundle of the signer `example.com/a` must be named
/// `example.com:a:SUFFIX`. `is_prefix` means that the name is a `generateName`.
pub fn trust_bundle_name(signer: &str, name: &str, is_prefix: bool) -> Vec<String> {
    if signer.is_empty() {
        if name.contains(':') {
            let detail = "ClusterTrustBundle without signer name must not have \":\" in its name";
            return vec![detail.into()];
        }
        return NameRule::Subdomain.check(name, is_prefix);
    }
    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&prefix) {
        Some(suffix) => NameRule::Subdomain.check(suffix, is_prefix),
        None => vec![format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
        )],
    }
}

/// Validates the annotations that a pod passes to its signer. Each key must have a domain prefix.
pub fn validate_user_annotations(annotations: &FieldValue<'_>, errors: &mut Errors) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        size += key.len() + value.text().len();
        let key = key.to_lowercase();
        let mut details = names::qualified_name(&key);
        if details.is_empty() && !key.contains('/') {
            details.push("must be a domain-prefixed key (such as \"acme.io/foo\")".into());
        }
        for detail in details {
            errors.invalid(&annotations.path, key.as_str(), detail);
        }
    }
    if size > MAX_USER_ANNOTATION_BYTES {
        errors.too_long(&annotations.path, MAX_USER_ANNOTATION_BYTES);
    }
}
