//! Writes of signing requests: approving and signing take a right on the signer besides that on the subresource.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::admit::{Request, node};
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::rbac::{Decision, Target as Asked, User};
use kontiki_registry::signing::{self, GROUP};
use kontiki_registry::status::Status;
use kontiki_registry::val::str_at;
use serde_json::Value;

use super::request::{Wish, check_signature};
use crate::core::Core;
use crate::error::Result;
use crate::verbs::{Said, Target};

impl Core {
    /// Admits a new request. For a third-party signer only its signature is checked.
    pub(crate) fn check_signing_request(&self, request: &Request<'_>, target: &Target, new: &Value, said: &Said) -> Result<()> {
        let invalid = |why: String| {
            let mut errors = Errors::default();
            errors.invalid(&Path::new("spec.request"), new["spec"]["request"].clone(), why);
            Status::invalid(&target.row, &target.name, &errors)
        };
        if !signing::is_ours(new) {
            return check_signature(new).map_err(invalid);
        }
        let wish = Wish::of(new).map_err(invalid)?;
        node::restrict_csr(request, new, &wish.subject.user)?;
        if signing::signer(new) == signing::CLIENT && wish.subject.is_master() {
            return Err(Status::forbidden(&target.row, &target.name, signing::NO_MASTERS));
        }
        if self.guards.signer().is_none() {
            said.add(&["this server signs nothing: it was started without --cluster-signing-cert-file".into()]);
        } else if let Err(why) = signing::judge(new, &wish.subject) {
            said.add(&[format!("this request will fail when it is approved: {why}")]);
        }
        Ok(())
    }

    /// Admits a write through a subresource.
    pub(crate) fn check_signing_status(&self, user: &User, target: &Target, sub: &str, new: &mut Value, old: &Value) -> Result<()> {
        let Some(verb) = signing::right_needed(sub, new, old) else { return Ok(()) };
        let signer = signing::signer(old);
        let may = |name: &str| {
            let signers = Asked::Resource { group: GROUP, resource: "signers", subresource: "", namespace: "", name };
            self.decide(user, verb, signers).0 == Decision::Allow
        };
        if !may(signer) && !may(&format!("{}/*", signer.split('/').next().unwrap_or_default())) {
            let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
            return Err(Status::forbidden(&target.row, &target.name, &why));
        }
        signing::stamp(new, old, &self.now());
        let mut errors = Errors::default();
        signing::check_status(sub, new, old, &mut errors);
        let certificate = str_at(new, &["status", "certificate"]);
        if !certificate.is_empty()
            && certificate != str_at(old, &["status", "certificate"])
            && let Err(why) = check_certificate(certificate)
        {
            errors.invalid(&Path::new("status.certificate"), "<certificate data>", why);
        }
        if errors.is_empty() { Ok(()) } else { Err(Status::invalid(&target.row, &target.name, &errors)) }
    }
}

/// Checks that base64 text holds X.509 certificates in PEM and no other blocks. Text between the blocks is allowed.
fn check_certificate(encoded: &str) -> std::result::Result<(), String> {
    let text = STANDARD.decode(encoded).map_err(|error| error.to_string())?;
    let blocks = pem::parse_many(text).map_err(|error| error.to_string())?;
    if blocks.is_empty() {
        return Err("must contain at least one CERTIFICATE PEM block".into());
    }
    for block in blocks {
        if block.tag() != "CERTIFICATE" {
            return Err(format!("only CERTIFICATE PEM blocks are allowed, found {:?}", block.tag()));
        }
        if block.headers().iter().next().is_some() {
            return Err("no PEM block headers are permitted".into());
        }
        let mut der = block.contents();
        loop {
            der = x509_parser::parse_x509_certificate(der).map_err(|error| format!("x509: malformed certificate: {error}"))?.0;
            if der.is_empty() {
                break;
            }
        }
    }
    Ok(())
}
