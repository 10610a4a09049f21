//! Which changes a user may read: those of the objects that the user may read now.
//!
//! A namespace can be deleted and created again for another tenant. Permissions within a namespace
//! therefore reach back only to its creation.

use kontiki_base::Revision;
use kontiki_base::kv::{Consistency, Kv};
use kontiki_registry::authz::{Target, User};

use super::scan::Filter;
use crate::authz::{AccessDetails, Authorizer, Checks};
use crate::error::Result;
use crate::storage::get::namespace_created;

/// Authorizes the reads of one request.
pub(super) struct Access<'a> {
    pub(super) authorizer: &'a Authorizer,
    pub(super) checks: Checks<'a>,
    pub(super) user: &'a User,
    pub(super) filter: &'a Filter,
}

impl Access<'_> {
    /// Returns the namespace whose RoleBindings count. A Namespace is in its own.
    fn namespace(&self) -> &str {
        match &self.filter.resource {
            Some((group, plural)) if group.is_empty() && plural == "namespaces" => {
                &self.filter.name
            }
            _ => &self.filter.namespace,
        }
    }

    fn verb_and_target<'a>(
        &'a self,
        group: &'a str,
        resource: &'a str,
        namespace: &'a str,
    ) -> (&'static str, Target<'a>) {
        let name = &self.filter.name;
        let target = Target::Resource {
            group,
            resource,
            subresource: "",
            namespace,
            name,
        };
        (if name.is_empty() { "list" } else { "get" }, target)
    }

    /// Fails with 403 unless the user may read what the filter selects.
    pub(super) async fn check(&self) -> Result<()> {
        let (verb, target) = match &self.filter.resource {
            Some((group, plural)) => self.verb_and_target(group, plural, self.namespace()),
            None => ("get", Target::Path("/history")),
        };
        self.authorizer
            .check_access(self.user, verb, target, AccessDetails::default())
            .await
    }

    fn is_allowed_in(&self, group: &str, plural: &str, namespace: &str) -> bool {
        let (verb, target) = self.verb_and_target(group, plural, namespace);
        self.checks.allows(self.user, verb, target)
    }

    pub(super) fn is_allowed(&self, group: &str, plural: &str) -> bool {
        self.is_allowed_in(group, plural, self.namespace())
    }

    pub(super) fn is_allowed_everywhere(&self, group: &str, plural: &str) -> bool {
        self.is_allowed_in(group, plural, "")
    }

    /// Returns the first revision to which permissions within the namespace apply.
    pub(super) async fn namespace_created(&self, kv: &dyn Kv) -> Result<i64> {
        if self.namespace().is_empty() {
            return Ok(0);
        }
        let created = namespace_created(kv, self.namespace(), Consistency::Linearizable).await?;
        Ok(created.map_or(i64::MAX, Revision::get))
    }
}
