//! Which past revisions a user may read. An earlier revision counts as expired, to which clients react
//! by listing again.
//!
//! - A permission reaches back only to when it was granted.
//! - The store keeps revisions much longer than Kubernetes' etcd. A user who may not read the object
//!   history gets only the last five minutes, which watches and paginated lists need.
//! - A namespace can be deleted and created again for another tenant. Permissions within a namespace
//!   therefore reach back only to its creation.

use kontiki_base::kv::Consistency;
use kontiki_base::{Code, Revision};
use kontiki_registry::authz::{self, User};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::state::Verbs;
use crate::authz::Checks;
use crate::error::Result;
use crate::request::options::WatchStart;
use crate::storage::Target;
use crate::storage::get::namespace_created;
use crate::storage::list::{ListRequest, Selection};

impl Verbs {
    pub(crate) async fn check_get_revision(
        &self,
        user: &User,
        target: &Target,
        subresource: &str,
        revision: Revision,
    ) -> Result<()> {
        let Target {
            resource_type,
            namespace,
            name,
        } = target;
        let namespace = if is_namespace(resource_type) {
            name
        } else {
            namespace
        };
        let targets = [namespace.as_str(), ""].map(|namespace| {
            authz::Target::for_resource(resource_type, subresource, namespace, name)
        });
        self.check_revision(user, "get", targets, namespace, revision)
            .await
    }

    /// `verb` is `list` or `deletecollection`.
    pub(crate) async fn check_list_revision(
        &self,
        user: &User,
        verb: &str,
        list: &ListRequest,
    ) -> Result<()> {
        let Some(revision) = list.exact_revision() else {
            return Ok(());
        };
        let checked = self.check_selection(user, verb, &list.selection, revision);
        checked.await.map_err(|status| match &list.continue_token {
            Some(token) if status.code == Code::Compacted => token.expired(),
            _ => status,
        })
    }

    pub(crate) async fn check_watch_start(
        &self,
        user: &User,
        selection: &Selection,
        start: WatchStart,
    ) -> Result<()> {
        let (WatchStart::After(revision) | WatchStart::Resume(revision)) = start else {
            return Ok(());
        };
        let checked = self.check_selection(user, "watch", selection, revision);
        let Err(refusal) = checked.await else {
            return Ok(());
        };
        // Clients watch from the version of an object or a list, however old. If nothing has changed
        // until a revision that they may read, that shows no past.
        let Some(last) = Box::pin(self.unchanged_until(selection, revision)).await? else {
            return Err(refusal);
        };
        let checked = self.check_selection(user, "watch", selection, last).await;
        checked.or(Err(refusal))
    }

    /// Returns a later revision at which the selected objects were still as at `revision`.
    async fn unchanged_until(
        &self,
        selection: &Selection,
        revision: Revision,
    ) -> Result<Option<Revision>> {
        self.storage.sync_caches().await?;
        let now = self.storage.watch_cache.applied_revision();
        if let Some(name) = selection.fields.exact_name() {
            let target = Target::new(&selection.resource_type, &selection.namespace, name);
            let stored = self.storage.read_stored(&target).await?;
            if stored.is_some_and(|stored| stored.mod_revision <= revision) {
                return Ok(Some(now));
            }
        }
        let cache = self.storage.ensure_changes(&selection.resource_type).await;
        // A watch that resumes from a revision with several changes receives those again.
        let first = cache
            .filter(|cache| cache.last_shared() < revision || cache.is_unshared(revision))
            .and_then(|c| c.first_change_after(revision, &selection.key_prefix()).ok());
        Ok(first.map(|first| first.map_or(now, |first| Revision::new(first.get() - 1))))
    }

    async fn check_selection(
        &self,
        user: &User,
        verb: &str,
        selection: &Selection,
        revision: Revision,
    ) -> Result<()> {
        let name = selection.fields.exact_name().unwrap_or_default();
        let targets = [selection.namespace.as_str(), ""].map(|namespace| {
            authz::Target::for_resource(&selection.resource_type, "", namespace, name)
        });
        self.check_revision(user, verb, targets, &selection.namespace, revision)
            .await
    }

    /// `everywhere` is the request's target without its namespace.
    async fn check_revision(
        &self,
        user: &User,
        verb: &str,
        [target, everywhere]: [authz::Target<'_>; 2],
        namespace: &str,
        revision: Revision,
    ) -> Result<()> {
        let too_old = |oldest: Revision, reason: &str| {
            Err(Status::expired(format!(
                "too old resource version: {revision} ({oldest}): {reason}"
            )))
        };
        let granted = self.authorizer.granted_at(user, verb, target);
        if let Some(granted) = granted.filter(|granted| revision < *granted) {
            return too_old(granted, "it is older than your permission");
        }
        let recent = self.recent_revisions.oldest();
        let recent = recent.unwrap_or_else(|| self.storage.watch_cache.applied_revision());
        if revision < recent {
            let checks = Checks::new(&self.authorizer);
            let since = checks.run(|checks| checks.readable_since(user, verb, target));
            if Box::pin(since).await?.is_none_or(|since| revision < since) {
                return too_old(recent, "it needs a permission with the verb history");
            }
        }
        if namespace.is_empty() || self.authorizer.allows(user, verb, everywhere).await {
            return Ok(());
        }
        // This member has the binding that has authorized the request, so it has its namespace too.
        match namespace_created(&*self.storage.kv, namespace, Consistency::Serializable).await? {
            Some(created) if revision < created => {
                too_old(created, "it is older than the namespace")
            }
            _ => Ok(()),
        }
    }
}

fn is_namespace(resource_type: &ResourceType) -> bool {
    resource_type.group.is_empty() && resource_type.plural == "namespaces"
}
