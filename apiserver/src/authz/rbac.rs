//! The roles and bindings that the RBAC authorizer evaluates. The rules are in
//! `kontiki_registry::rbac`.

use std::sync::Arc;

use kontiki_registry::rbac::{Kind, Policy};
use kontiki_registry::resource_type::ResourceType;
use parking_lot::RwLock;

/// The current RBAC roles and bindings.
#[derive(Debug, Default)]
pub(crate) struct RbacIndex(RwLock<Arc<Policy>>);

impl RbacIndex {
    pub(crate) fn policy(&self) -> Arc<Policy> {
        self.0.read().clone()
    }

    pub(crate) fn set_policy(&self, policy: Arc<Policy>) {
        *self.0.write() = policy;
    }
}

pub(super) fn rbac_kind(resource_type: &ResourceType) -> Option<(Kind, &'static str)> {
    Kind::ALL
        .into_iter()
        .find(|(_, plural)| *plural == resource_type.plural)
}
