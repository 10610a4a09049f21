//! Checks writes of roles and bindings against the permissions of their author.

use std::sync::Arc;

use kontiki_base::Code;
use kontiki_registry::authz::User;
use kontiki_registry::json::str_at;
use kontiki_registry::rbac::{self, EscalationError, Grant, Kind, Policy};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::authorizer::Authorizer;
use super::checks::Checks;
use super::rbac::rbac_kind;
use crate::error::Result;
use crate::request::pending::PendingObjects;
use crate::storage::Target;

impl Authorizer {
    /// Prevents privilege escalation: a user can write a role or binding only if the user already
    /// has the permissions that it grants.
    pub(crate) async fn check_escalation(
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
        let policy = self.policy_with_pending_role(&target.namespace, &new["roleRef"], pending);
        let check = |checks: &Checks<'_>| {
            rbac::check_escalation(&policy, user, grant, &|verb, target| {
                checks.decide(user, verb, target)
            })
        };
        let checked = Checks::new(self).run(check).await?;
        checked.map_err(|denial| match denial {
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
