//! Which past revisions a user may read.
//!
//! A namespace can be deleted and created again for another tenant. Permissions within a namespace
//! therefore reach back only to its creation. An earlier revision counts as expired, to which
//! clients react by listing again.

use kontiki_base::Revision;
use kontiki_base::kv::Consistency;
use kontiki_registry::authz::{self, User};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::state::Verbs;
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
        let everywhere = authz::Target::for_resource(resource_type, subresource, "", name);
        self.check_revision(user, "get", everywhere, namespace, revision)
            .await
    }

    /// `verb` is `list` or `deletecollection`.
    pub(crate) async fn check_list_revision(
        &self,
        user: &User,
        verb: &str,
        list: &ListRequest,
    ) -> Result<()> {
        match list.exact_revision() {
            Some(revision) => {
                self.check_selection(user, verb, &list.selection, revision)
                    .await
            }
            None => Ok(()),
        }
    }

    pub(crate) async fn check_watch_start(
        &self,
        user: &User,
        selection: &Selection,
        start: WatchStart,
    ) -> Result<()> {
        match start {
            WatchStart::After(revision) | WatchStart::Resume(revision) => {
                self.check_selection(user, "watch", selection, revision)
                    .await
            }
            WatchStart::InitialEvents(_) | WatchStart::Now => Ok(()),
        }
    }

    async fn check_selection(
        &self,
        user: &User,
        verb: &str,
        selection: &Selection,
        revision: Revision,
    ) -> Result<()> {
        let name = selection.fields.exact_name().unwrap_or_default();
        let everywhere = authz::Target::for_resource(&selection.resource_type, "", "", name);
        self.check_revision(user, verb, everywhere, &selection.namespace, revision)
            .await
    }

    /// `everywhere` is the request's target without its namespace.
    async fn check_revision(
        &self,
        user: &User,
        verb: &str,
        everywhere: authz::Target<'_>,
        namespace: &str,
        revision: Revision,
    ) -> Result<()> {
        if namespace.is_empty() || self.authorizer.allows(user, verb, everywhere).await {
            return Ok(());
        }
        // This member has the binding that has authorized the request, so it has its namespace too.
        match namespace_created(&*self.storage.kv, namespace, Consistency::Serializable).await? {
            Some(created) if revision < created => Err(Status::expired(format!(
                "too old resource version: {revision} ({created}): it is older than the namespace"
            ))),
            _ => Ok(()),
        }
    }
}

fn is_namespace(resource_type: &ResourceType) -> bool {
    resource_type.group.is_empty() && resource_type.plural == "namespaces"
}
