//! [`Authorizer`]: the built-in rules first, then the node authorizer, then RBAC.

use std::sync::Arc;

use kontiki_base::Code;
use kontiki_registry::authz::{self, Decision, Target as AuthzTarget, User};
use kontiki_registry::json::str_at;
use kontiki_registry::rbac::node_access::NodeResource;
use kontiki_registry::rbac::{self, EscalationError, Grant, Kind, Policy, PolicyRule};
use kontiki_registry::status::Status;
use serde_json::Value;

use super::node_authorizer::{NodeAuthorizer, Selectors};
use super::rbac::{RbacIndex, rbac_kind};
use crate::audit::context;
use crate::error::Result;
use crate::request::pending::PendingObjects;
use crate::storage::{Storage, Target};

/// Audit annotation that records the authorization decision.
const DECISION_ANNOTATION: &str = "authorization.k8s.io/decision";

/// Decides whether a user may perform a request.
pub(crate) struct Authorizer {
    pub(crate) rbac: RbacIndex,
    pub(crate) nodes: NodeAuthorizer,
    storage: Arc<Storage>,
}

impl Authorizer {
    pub(crate) fn new(storage: Arc<Storage>) -> Self {
        Self {
            rbac: RbacIndex::default(),
            nodes: NodeAuthorizer::new(storage.clone()),
            storage,
        }
    }

    /// Returns the authorization decision for a request, and the reason, which names the binding
    /// that allows it, if any.
    pub(crate) fn authorize(
        &self,
        user: &User,
        verb: &str,
        target: AuthzTarget<'_>,
    ) -> (Decision, String) {
        match authz::authorize(user, verb, target) {
            Decision::Allow => (Decision::Allow, String::new()),
            Decision::Deny(message) if !message.is_empty() => {
                (Decision::Deny(message), String::new())
            }
            Decision::Deny(_) => match user
                .node_name()
                .zip(NodeResource::from_request(verb, target))
            {
                Some((node, requested)) if self.nodes.is_related_to_node(node, requested) => (
                    Decision::Allow,
                    "allowed by the node authorizer: the object is related to this node".into(),
                ),
                node_request => match (
                    self.rbac.policy().authorize(user, verb, target),
                    node_request,
                ) {
                    ((Decision::Deny(_), _), Some((node, _))) => (
                        Decision::Deny(format!(
                            "no relationship found between node '{node}' and this object"
                        )),
                        String::new(),
                    ),
                    (decision, _) => decision,
                },
            },
        }
    }

    /// Fails with 403 unless the request is authorized. Records the decision in the audit event.
    pub(crate) fn check_access(
        &self,
        user: &User,
        verb: &str,
        target: AuthzTarget<'_>,
    ) -> Result<()> {
        let (decision, reason) = self.authorize(user, verb, target);
        context::annotate(
            DECISION_ANNOTATION,
            if decision == Decision::Allow {
                "allow"
            } else {
                "forbid"
            },
        );
        context::annotate("authorization.k8s.io/reason", &reason);
        match decision {
            Decision::Allow => {
                context::record_authorized();
                Ok(())
            }
            Decision::Deny(message) => Err(authz::forbidden(user, verb, target, &message)),
        }
    }

    /// Like [`Self::check_access`], but rechecks a node's denied request after the caches have
    /// caught up: a node can learn of a pod before this server does.
    pub(crate) async fn check_access_with_recheck(
        &self,
        user: &User,
        verb: &str,
        target: AuthzTarget<'_>,
        selectors: Selectors<'_>,
    ) -> Result<()> {
        let allowed = self.check_access(user, verb, target);
        if allowed.is_err()
            && Box::pin(
                self.nodes
                    .recheck_node_access(user, verb, target, selectors),
            )
            .await?
        {
            context::annotate(DECISION_ANNOTATION, "allow");
            return Ok(());
        }
        allowed
    }

    /// Returns whether the user may `approve`, `sign` or `attest` for a signer. A rule can name the
    /// signer, or all signers of its domain as `example.com/*`.
    pub(crate) fn allows_signer(&self, user: &User, verb: &str, signer: &str) -> bool {
        let wildcard = format!("{}/*", signer.split('/').next().unwrap_or_default());
        [signer, &wildcard].into_iter().any(|name| {
            let signers = AuthzTarget::Resource {
                group: kontiki_registry::csr::GROUP,
                resource: "signers",
                subresource: "",
                namespace: "",
                name,
            };
            self.authorize(user, verb, signers).0 == Decision::Allow
        })
    }

    /// Returns the user's RBAC rules in a namespace, and the errors that may have left the list
    /// incomplete.
    pub(crate) fn rules_for(&self, user: &User, namespace: &str) -> (Vec<PolicyRule>, Vec<String>) {
        let policy = self.rbac.policy();
        let (rules, errors) = policy.rules_for(user, namespace);
        (rules.into_iter().cloned().collect(), errors)
    }

    /// Prevents privilege escalation: a user can write a role or binding only if the user already
    /// has the permissions that it grants.
    pub(crate) fn check_escalation(
        &self,
        user: &User,
        target: &Target,
        new: &Value,
        old: Option<&Value>,
        pending: &PendingObjects,
    ) -> Result<()> {
        let Some((kind, _)) = (target.resource_type.group == rbac::GROUP)
            .then(|| rbac_kind(&target.resource_type))
            .flatten()
        else {
            return Ok(());
        };
        let grant = Grant {
            kind,
            namespace: &target.namespace,
            name: &target.name,
            new,
            old,
        };
        let authorizer =
            |verb: &str, authz_target: AuthzTarget<'_>| self.authorize(user, verb, authz_target).0;
        let policy = self.policy_with_pending_role(&target.namespace, &new["roleRef"], pending);
        rbac::check_escalation(&policy, user, grant, &authorizer).map_err(|denial| match denial {
            EscalationError::Forbidden(message) => {
                Status::forbidden(&target.resource_type, &target.name, &message)
            }
            EscalationError::RoleNotFound(not_found) => Status::new(Code::NotFound, not_found),
        })
    }

    /// Returns the RBAC policy with the role that a binding refers to as its transaction leaves it.
    fn policy_with_pending_role(
        &self,
        namespace: &str,
        role_ref: &Value,
        pending: &PendingObjects,
    ) -> Arc<Policy> {
        let mut policy = self.rbac.policy();
        let (kind, plural) = match role_ref["kind"].as_str() {
            Some("Role") => (Kind::Role, "roles"),
            Some("ClusterRole") => (Kind::ClusterRole, "clusterroles"),
            _ => return policy,
        };
        let role_type = self.storage.builtin_type(rbac::GROUP, "v1", plural);
        let role = Target::new(&role_type, namespace, str_at(role_ref, &["name"]));
        if let Some(object) = pending.get(&role) {
            Arc::make_mut(&mut policy).update(kind, &role.namespace, &role.name, object.as_ref());
        }
        policy
    }
}
