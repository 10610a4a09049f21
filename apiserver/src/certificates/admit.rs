//! Writes of signing requests: approving and signing take a right on the signer besides that on the subresource.

use kontiki_registry::field::{Errors, Path};
use kontiki_registry::rbac::{Decision, Target as Asked, User};
use kontiki_registry::signing::{self, GROUP};
use kontiki_registry::status::Status;
use serde_json::Value;

use super::request::Wish;
use crate::core::Core;
use crate::error::Result;
use crate::verbs::{Said, Target};

impl Core {
    /// Admits a new request. What other people's signers take is for them to judge.
    pub(crate) fn check_signing_request(&self, target: &Target, new: &Value, said: &Said) -> Result<()> {
        if !signing::is_ours(new) {
            return Ok(());
        }
        let wish = Wish::of(new).map_err(|why| {
            let mut errors = Errors::default();
            errors.invalid(&Path::new("spec.request"), new["spec"]["request"].clone(), why);
            Status::invalid(&target.row, &target.name, &errors)
        })?;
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
        if errors.is_empty() { Ok(()) } else { Err(Status::invalid(&target.row, &target.name, &errors)) }
    }
}
