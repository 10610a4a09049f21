//! [`Authorizer`]: asks the configured authorizers in order, until one has an opinion.

use std::ops::ControlFlow;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_registry::authz::{self, Decision, Target, User};
use kontiki_registry::rbac::PolicyRule;
use kontiki_registry::status::Status;

use super::config::{Mode, Modes};
use super::node_authorizer::NodeAuthorizer;
use super::rbac::RbacIndex;
use super::request::{AccessDetails, AccessRequest, Opinion, Verdict};
use super::webhook::Webhook;
use crate::audit::context;
use crate::error::Result;
use crate::storage::Storage;

/// Decides whether a user may perform a request.
pub(crate) struct Authorizer {
    pub(crate) rbac: RbacIndex,
    pub(crate) nodes: NodeAuthorizer,
    pub(crate) modes: Arc<Modes>,
    pub(super) storage: Arc<Storage>,
    env: Arc<dyn Env>,
}

impl Authorizer {
    pub(crate) fn new(env: Arc<dyn Env>, storage: Arc<Storage>, modes: Arc<Modes>) -> Self {
        Self {
            rbac: RbacIndex::default(),
            nodes: NodeAuthorizer::new(storage.clone()),
            modes,
            storage,
            env,
        }
    }

    pub(crate) async fn authorize(&self, request: AccessRequest<'_>) -> Verdict {
        let modes = self.modes.current();
        let mut rest = &modes[..];
        let mut verdict = Verdict::default();
        loop {
            verdict = match self.ask_until_webhook(&mut rest, request, verdict) {
                ControlFlow::Break(verdict) => return verdict,
                ControlFlow::Continue((so_far, webhook)) => {
                    so_far.followed_by(Box::pin(webhook.authorize(&*self.env, request)).await)
                }
            };
        }
    }

    /// Returns `None` if the verdict depends on a webhook.
    pub(super) fn authorize_without_webhooks(&self, request: AccessRequest<'_>) -> Option<Verdict> {
        let modes = self.modes.current();
        self.ask_until_webhook(&mut &modes[..], request, Verdict::default())
            .break_value()
    }

    /// Takes authorizers from `modes`, and breaks with the final verdict unless it meets a webhook.
    fn ask_until_webhook<'m>(
        &self,
        modes: &mut &'m [Mode],
        request: AccessRequest<'_>,
        mut verdict: Verdict,
    ) -> ControlFlow<Verdict, (Verdict, &'m Webhook)> {
        if request.user.in_group("system:masters") {
            return ControlFlow::Break(Verdict::new(Opinion::Allow, ""));
        }
        while verdict.opinion == Opinion::None
            && let Some(mode) = modes.split_off_first()
        {
            let next = match mode {
                Mode::Node => self.nodes.authorize(request),
                Mode::Rbac => self.ask_rbac(request),
                Mode::AlwaysAllow => Verdict::new(Opinion::Allow, ""),
                Mode::AlwaysDeny => Verdict::new(Opinion::None, "Everything is forbidden."),
                Mode::Webhook(webhook) => return ControlFlow::Continue((verdict, webhook)),
            };
            verdict = verdict.followed_by(next);
        }
        ControlFlow::Break(verdict)
    }

    /// The built-in rules stand in for the default roles until those are loaded.
    fn ask_rbac(
        &self,
        AccessRequest {
            user, verb, target, ..
        }: AccessRequest<'_>,
    ) -> Verdict {
        let policy = self.rbac.policy();
        let default_role = authz::default_role_for(target).filter(|_| verb != "head");
        let is_loaded = default_role.is_some_and(|name| policy.has_role_and_binding(name));
        if !is_loaded && authz::authorize(user, verb, target) == Decision::Allow {
            return Verdict::new(Opinion::Allow, "");
        }
        match policy.authorize(user, verb, target) {
            (Decision::Allow, binding) => Verdict::new(Opinion::Allow, binding),
            (Decision::Deny(reason), _) => Verdict::new(Opinion::None, reason),
        }
    }

    /// Decides on a further permission that a request needs. The audit event does not record it.
    pub(crate) async fn decide(&self, user: &User, verb: &str, target: Target<'_>) -> Decision {
        let request = AccessRequest::new(user, verb, target);
        self.authorize(request).await.into_decision()
    }

    pub(crate) async fn allows(&self, user: &User, verb: &str, target: Target<'_>) -> bool {
        self.decide(user, verb, target).await == Decision::Allow
    }

    /// Fails unless the request is authorized. Records the decision in the audit event.
    ///
    /// A node's denied request is rechecked after the caches have caught up: a node can learn of a
    /// pod before this server does.
    pub(crate) async fn check_access(
        &self,
        user: &User,
        verb: &str,
        target: Target<'_>,
        details: AccessDetails<'_>,
    ) -> Result<()> {
        let request = AccessRequest::new(user, verb, target).with(details);
        let mut verdict = self.authorize(request).await;
        record_in_audit_event(&verdict);
        if verdict.opinion != Opinion::Allow
            && verdict.has_asked_nodes
            && Box::pin(self.nodes.recheck_node_access(request)).await?
        {
            verdict = Verdict::new(Opinion::Allow, "");
            record_in_audit_event(&verdict);
        }
        match (verdict.opinion, verdict.error) {
            (Opinion::Allow, _) => Ok(()),
            (_, Some(error)) => Err(Status::internal(&error)),
            (_, None) => Err(authz::forbidden(user, verb, target, &verdict.reason)),
        }
    }

    /// Returns whether the user may `approve`, `sign` or `attest` for a signer. A rule can name the
    /// signer, or all signers of its domain as `example.com/*`.
    pub(crate) async fn allows_signer(&self, user: &User, verb: &str, signer: &str) -> bool {
        let wildcard = format!("{}/*", signer.split('/').next().unwrap_or_default());
        let signers = |name| Target::Resource {
            group: kontiki_registry::csr::GROUP,
            resource: "signers",
            subresource: "",
            namespace: "",
            name,
        };
        self.allows(user, verb, signers(signer)).await
            || self.allows(user, verb, signers(&wildcard)).await
    }

    /// Returns the user's RBAC rules in a namespace, and the errors that may have left the list
    /// incomplete.
    pub(crate) fn rules_for(&self, user: &User, namespace: &str) -> (Vec<PolicyRule>, Vec<String>) {
        let policy = self.rbac.policy();
        let (rules, errors) = policy.rules_for(user, namespace);
        (rules.into_iter().cloned().collect(), errors)
    }
}

fn record_in_audit_event(verdict: &Verdict) {
    let is_allowed = verdict.opinion == Opinion::Allow;
    let decision = if is_allowed { "allow" } else { "forbid" };
    context::annotate("authorization.k8s.io/decision", decision);
    context::annotate("authorization.k8s.io/reason", &verdict.reason);
    if is_allowed {
        context::record_authorized();
    }
}
