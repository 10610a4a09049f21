//! The `OwnerReferencesPermissionEnforcement` admission plugin. An owner reference can get its
//! object deleted, or block the deletion of the owner, so setting one needs those permissions.

use std::collections::BTreeSet;

use kontiki_registry::admission::Request;
use kontiki_registry::authz;
use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::state::AdmissionChain;
use crate::error::Result;
use crate::storage::Target;

const ALL_FINALIZERS: authz::Target<'static> = authz::Target::Resource {
    group: "*",
    resource: "*",
    subresource: "finalizers",
    namespace: "",
    name: "*",
};

fn owners(object: &Value) -> &[Value] {
    list_at(object, &["metadata", "ownerReferences"])
}

fn newly_blocked<'a>(new: &'a [Value], old: &[Value]) -> Vec<&'a Value> {
    let is_blocked = |owner: &&Value| owner["blockOwnerDeletion"] == true;
    let before = BTreeSet::from_iter(
        old.iter()
            .filter(is_blocked)
            .map(|owner| owner["uid"].as_str()),
    );
    let blocked = new.iter().filter(is_blocked);
    blocked
        .filter(|owner| !before.contains(&owner["uid"].as_str()))
        .collect()
}

impl AdmissionChain {
    pub(super) async fn check_owner_references(
        &self,
        request: &Request<'_>,
        target: &Target,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<()> {
        let old_owners = old.map(owners).unwrap_or_default();
        if owners(new) == old_owners {
            return Ok(());
        }
        let Target {
            resource_type,
            namespace,
            name,
        } = target;
        let forbidden = |reason: &str| Err(Status::forbidden(resource_type, name, reason));
        let subresource = request.subresource.map_or("", |sub| &sub.name);
        let object = authz::Target::for_resource(resource_type, subresource, namespace, name);
        if old.is_some() && !self.authorizer.allows(request.user, "delete", object).await {
            return forbidden("cannot set an ownerRef on a resource you can't delete");
        }
        let blocked = newly_blocked(owners(new), old_owners);
        if blocked.is_empty()
            || self
                .authorizer
                .allows(request.user, "update", ALL_FINALIZERS)
                .await
        {
            return Ok(());
        }
        let registry = self.storage.registry();
        for owner in blocked {
            let [api_version, kind, name] =
                ["apiVersion", "kind", "name"].map(|field| str_at(owner, &[field]));
            let owner_type = registry
                .resource_types()
                .filter(|served| served.kind == kind || served.kind.to_ascii_lowercase() == kind)
                .find(|served| served.api_version() == api_version);
            let Some(owner_type) = owner_type else {
                return forbidden(&format!(
                    "cannot set blockOwnerDeletion, because {api_version} has no kind {kind}"
                ));
            };
            let namespace = if owner_type.namespaced { namespace } else { "" };
            let finalizers = authz::Target::for_resource(owner_type, "finalizers", namespace, name);
            if !self
                .authorizer
                .allows(request.user, "update", finalizers)
                .await
            {
                return forbidden(
                    "cannot set blockOwnerDeletion if an ownerReference refers to a resource you \
                     can't set finalizers on",
                );
            }
        }
        Ok(())
    }
}
