//! Admission of CertificateSigningRequests. Approving or signing requires permission on the signer
//! in addition to permission on the subresource.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::admission::{DefaultPlugin, Request, node_restriction};
use kontiki_registry::authz::User;
use kontiki_registry::csr;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::state::AdmissionChain;
use crate::certificates::pkcs10::CsrError;
use crate::certificates::pkcs10::{ParsedCsr, check_signature};
use crate::error::Result;
use crate::request::options::WarningRecorder;
use crate::storage::Target;
use crate::util::env::EnvExt as _;

impl AdmissionChain {
    /// Admits a new CSR. For a third-party signer, only the request's signature is checked.
    pub(crate) fn admit_csr_create(
        &self,
        request: &Request<'_>,
        target: &Target,
        new: &Value,
        warnings: &WarningRecorder,
    ) -> Result<()> {
        let invalid = |error: CsrError| {
            let mut errors = Errors::default();
            errors.invalid(
                &Path::new("spec.request"),
                new["spec"]["request"].clone(),
                error.to_string(),
            );
            Status::invalid(&target.resource_type, &target.name, &errors)
        };
        if !csr::has_builtin_signer(new) {
            return check_signature(new).map_err(invalid);
        }
        let parsed = ParsedCsr::from_object(new).map_err(invalid)?;
        node_restriction::restrict_csr(request, new, &parsed.subject.common_name)?;
        if csr::signer_name(new) == csr::API_CLIENT_SIGNER
            && parsed.subject.is_system_masters()
            && self.runs(DefaultPlugin::CertificateSubjectRestriction)
        {
            return Err(Status::forbidden(
                &target.resource_type,
                &target.name,
                csr::SYSTEM_MASTERS_FORBIDDEN,
            ));
        }
        if self.signer.current().is_none() {
            warnings.add(&[
                "this server cannot sign certificates: it was started without \
                --cluster-signing-cert-file"
                    .into(),
            ]);
        } else if let Err(reason) = csr::validate_for_signer(new, &parsed.subject) {
            warnings.add(&[format!(
                "this request will fail when it is approved: {reason}"
            )]);
        }
        Ok(())
    }

    /// Admits a write to the `approval` or `status` subresource of a CSR.
    pub(crate) async fn admit_csr_status(
        &self,
        user: &User,
        target: &Target,
        subresource: &str,
        new: &mut Value,
        old: &Value,
    ) -> Result<()> {
        let Some(verb) = csr::required_signer_verb(subresource, new, old) else {
            return Ok(());
        };
        let signer = csr::signer_name(old);
        let plugin = match verb {
            "approve" => DefaultPlugin::CertificateApproval,
            _ => DefaultPlugin::CertificateSigning,
        };
        if self.runs(plugin) && !self.authorizer.allows_signer(user, verb, signer).await {
            let reason =
                format!("user not permitted to {verb} requests with signerName {signer:?}");
            return Err(Status::forbidden(
                &target.resource_type,
                &target.name,
                &reason,
            ));
        }
        csr::set_condition_timestamps(new, old, &self.env.now_rfc3339());
        let mut errors = Errors::default();
        csr::validate_status_update(subresource, new, old, &mut errors);
        let certificate = str_at(new, &["status", "certificate"]);
        if !certificate.is_empty()
            && certificate != str_at(old, &["status", "certificate"])
            && let Err(reason) = check_certificate(certificate)
        {
            errors.invalid(
                &Path::new("status.certificate"),
                "<certificate data>",
                reason.to_string(),
            );
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid(
                &target.resource_type,
                &target.name,
                &errors,
            ))
        }
    }
}

/// Checks that base64 text holds X.509 certificates in PEM and no other blocks. Text between the
/// blocks is allowed.
fn check_certificate(encoded: &str) -> std::result::Result<(), CertificateError> {
    let text = STANDARD.decode(encoded)?;
    let blocks = pem::parse_many(text)?;
    if blocks.is_empty() {
        return Err(CertificateError::Empty);
    }
    for block in blocks {
        if block.tag() != "CERTIFICATE" {
            return Err(CertificateError::WrongBlock(block.tag().to_owned()));
        }
        if block.headers().iter().next().is_some() {
            return Err(CertificateError::Headers);
        }
        let mut der = block.contents();
        loop {
            der = x509_parser::parse_x509_certificate(der)
                .map_err(|error| CertificateError::Malformed(error.to_string()))?
                .0;
            if der.is_empty() {
                break;
            }
        }
    }
    Ok(())
}

/// Why `status.certificate` is invalid, in kube-apiserver's wording.
#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error(transparent)]
    Pem(#[from] pem::PemError),
    #[error("must contain at least one CERTIFICATE PEM block")]
    Empty,
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    WrongBlock(String),
    #[error("no PEM block headers are permitted")]
    Headers,
    #[error("x509: malformed certificate: {0}")]
    Malformed(String),
}
