//! ComponentStatus objects, which report the health of the control plane. They are computed on
//! request and never stored.
//!
//! The controllers and the scheduler run in the server that is the store's leader, so all three
//! components are healthy exactly when the store has a leader.

use std::sync::Arc;

use kontiki_registry::status::Status;
use kontiki_tree::json;

use super::cache::change::CachedObject;
use super::list::{ListPage, Selection};
use super::store::Storage;
use super::target::Target;
use crate::error::Result;

/// Kubernetes' component names, in list order.
const COMPONENTS: &[&str] = &["controller-manager", "etcd-0", "scheduler"];

impl Storage {
    /// Serves LIST for a resource type that is not stored. ComponentStatus is the only such type
    /// that can be listed.
    pub(crate) fn list_component_statuses(&self, selection: &Selection) -> Result<ListPage> {
        let items = COMPONENTS.iter().filter_map(|name| {
            self.component_status(&Target::new(&selection.resource_type, "", name))
        });
        let items = items.filter(|object| selection.matches(object)).collect();
        Ok(ListPage {
            revision: self.watch_cache.applied_revision(),
            items,
            continue_token: None,
            remaining: None,
        })
    }

    /// Serves GET for a resource type that is not stored.
    pub(crate) fn get_component_status(&self, target: &Target) -> Result<Arc<CachedObject>> {
        let is_known = COMPONENTS.contains(&target.name.as_str());
        is_known
            .then(|| self.component_status(target))
            .flatten()
            .ok_or_else(|| Status::not_found(&target.resource_type, &target.name))
    }

    fn component_status(&self, target: &Target) -> Option<Arc<CachedObject>> {
        if target.resource_type.kind != "ComponentStatus" {
            return None;
        }
        let condition = if self.kv.status().has_leader {
            json!({"type": "Healthy", "status": "True", "message": "ok"})
        } else {
            json!({
                "type": "Healthy",
                "status": "False",
                "message": "the store has no leader",
                "error": "no leader",
            })
        };
        let object = json!({
            "kind": target.resource_type.kind,
            "apiVersion": target.resource_type.api_version(),
            "metadata": {"name": target.name},
            "conditions": [condition],
        });
        CachedObject::new(
            target.key(),
            object.to_string().as_bytes(),
            self.watch_cache.applied_revision(),
        )
        .map(Arc::new)
    }
}
