//! Works through the signing requests. Each step is decided on the object that it is written over, so two servers issue one certificate.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::rbac::{Decision, Target as Asked, User};
use kontiki_registry::roles;
use kontiki_registry::signing::{self, GROUP, REQUESTS};
use kontiki_registry::val::{list_at, put, str_at, vec_mut};
use serde_json::{Value, json};

use super::request::Wish;
use crate::bootstrap::{options, server_user};
use crate::core::Core;
use crate::error::Result;
use crate::tend;
use crate::verbs::Target;
use crate::verbs::update::Update;

/// Runs until the server ends. A new binding may be what a request has waited for.
pub(crate) async fn run(core: Arc<Core>) {
    tend::follow(core, &[(GROUP, REQUESTS), (roles::GROUP, "clusterrolebindings")], look).await;
}

async fn look(core: Arc<Core>) -> Result<()> {
    tend::leader_first(&core).await;
    let mut outcome = Ok(());
    for request in core.everything(GROUP, REQUESTS, None).await? {
        let target = Target::of(&core.builtin(GROUP, "v1", REQUESTS), "", str_at(&request, &["metadata", "name"]));
        if signing::is_over(&request, core.now_seconds()) {
            let resource_version = Some(str_at(&request, &["metadata", "resourceVersion"]).to_owned());
            let as_seen = DeleteOptions { resource_version, ..DeleteOptions::default() };
            outcome = outcome.and(core.delete(&server_user(), &target, &as_seen, &options()).await.map(drop));
        } else if step(&core, &request).is_some() {
            let update = Update::own(target, |live| Ok(step(&core, live).unwrap_or_else(|| live.clone())));
            outcome = outcome.and(core.update(&server_user(), &update, &options()).await.map(drop));
        }
    }
    outcome
}

/// The request after its next step; `None` if that is not ours to take.
fn step(core: &Core, request: &Value) -> Option<Value> {
    if !signing::is_ours(request) || signing::is_answered(request) {
        return None;
    }
    let said = |kind: &str, reason: &str, message: String| {
        let mut new = request.clone();
        vec_mut(&mut new, &["status", "conditions"]).push(json!({"type": kind, "status": "True", "reason": reason, "message": message}));
        signing::stamp(&mut new, request, &core.now());
        new
    };
    if signing::condition(request, "Approved").is_none() {
        let right = right_of_requester(core, request)?;
        return Some(said("Approved", "AutoApproved", format!("the requester may create {REQUESTS}/{right}")));
    }
    Some(match core.guards.signer()?.issue(request, core.now_seconds(), core.env.random_u64()) {
        Ok(pem) => {
            let mut new = request.clone();
            put(&mut new, &["status", "certificate"], STANDARD.encode(pem).into());
            new
        }
        Err(why) => said("Failed", "SignerValidationFailure", why.to_string()),
    })
}

/// The right by which a node's request needs no person.
fn right_of_requester(core: &Core, request: &Value) -> Option<&'static str> {
    let groups = list_at(request, &["spec", "groups"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let user = User { name: str_at(request, &["spec", "username"]).into(), groups, ..User::default() };
    signing::approved_by(request, &Wish::of(request).ok()?.subject).iter().copied().find(|subresource| {
        let right = Asked::Resource { group: GROUP, resource: REQUESTS, subresource, namespace: "", name: "" };
        core.decide(&user, "create", right).0 == Decision::Allow
    })
}
