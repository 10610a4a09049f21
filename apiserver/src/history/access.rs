//! Which changes a user may read: those of the objects that the user may read now, since that was
//! granted (see [`crate::authz::past`]).
//!
//! A namespace can be deleted and created again for another tenant. Permissions within a namespace
//! therefore reach back only to its creation.

use kontiki_base::Revision;
use kontiki_base::kv::{Consistency, Kv};
use kontiki_registry::authz::{Target, User};

use super::scan::Filter;
use crate::authz::past::{HISTORY_VERB, is_secret};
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
            .await?;
        self.check_past().await
    }

    /// Fails with 403 if the user may see only the present of the filter's resource.
    pub(super) async fn check_past(&self) -> Result<()> {
        let Some((group, plural)) = &self.filter.resource else {
            return Ok(());
        };
        let (verb, target) = self.verb_and_target(group, plural, self.namespace());
        if !is_secret(target)
            && self
                .authorizer
                .granted_at(self.user, verb, target)
                .is_some()
        {
            return Ok(());
        }
        self.authorizer
            .check_access(self.user, HISTORY_VERB, target, AccessDetails::default())
            .await
    }

    /// Returns the revision after which the user may see the changes of a resource.
    pub(super) fn granted_at(&self, group: &str, plural: &str) -> i64 {
        let (verb, target) = self.verb_and_target(group, plural, self.namespace());
        // The changes of all resources come without their objects, so they reveal no Secret.
        let names_only = self
            .filter
            .resource
            .is_none()
            .then(|| self.authorizer.granted_at(self.user, verb, target));
        let since = names_only
            .flatten()
            .or_else(|| self.checks.readable_since(self.user, verb, target));
        since.map_or(i64::MAX, Revision::get)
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
