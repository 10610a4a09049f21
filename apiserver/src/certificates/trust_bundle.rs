//! Validates the certificates in a ClusterTrustBundle, with kube-apiserver's messages.

use std::collections::BTreeMap;

use kontiki_registry::field::{Errors, Path};
use x509_parser::parse_x509_certificate;

/// Checks that `text` holds one or more distinct CA certificates in PEM, and no other blocks. Text
/// between the blocks is allowed.
pub(crate) fn validate(text: &str, errors: &mut Errors) {
    let path = Path::new("spec.trustBundle");
    let mut report = |detail: String| errors.invalid(&path, "<value omitted>", detail);
    let blocks = match pem::parse_many(text) {
        Ok(blocks) => blocks,
        Err(error) => return report(format!("is not valid PEM: {error}")),
    };
    if blocks.is_empty() {
        report("at least one trust anchor must be provided".into());
    }
    let mut first_indices = BTreeMap::new();
    for (index, block) in blocks.iter().enumerate() {
        let first = *first_indices.entry(block.contents()).or_insert(index);
        if let Some(problem) = find_problem(block) {
            report(format!("entry {index} {problem}"));
        } else if first != index {
            report(format!(
                "duplicate trust anchor (indices [{first} {index}])"
            ));
        }
    }
}

/// Returns why a PEM block is not a trust anchor.
pub(crate) fn find_problem(block: &pem::Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.tag()));
    }
    if block.headers().iter().next().is_some() {
        return Some("has PEM block headers".into());
    }
    match parse_x509_certificate(block.contents()) {
        Ok(([], certificate)) if certificate.is_ca() => None,
        Ok(([], _)) => Some("does not have the CA bit set".into()),
        _ => Some("does not parse as X.509".into()),
    }
}
