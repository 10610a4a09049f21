//! Permissions for the parts of a ResourceClaim's status, which schedulers and drivers share. They
//! are granted on two subresources that exist only for authorization: `binding` and `driver`.

use std::collections::BTreeSet;

use kontiki_registry::authz::{self, User};
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json::{list_at, semantic_eq, str_at};
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_tree::{Value, json};

use super::state::AdmissionChain;
use crate::error::Result;
use crate::request::user::NODE_NAME_EXTRA;
use crate::storage::Target;

impl AdmissionChain {
    pub(super) async fn authorize_claim_status(
        &self,
        user: &User,
        verb: WriteVerb,
        target: &Target,
        new: &Value,
        old: &Value,
    ) -> Result<()> {
        let verb = match verb {
            WriteVerb::Create | WriteVerb::Update => "update",
            WriteVerb::Patch | WriteVerb::Apply => "patch",
        };
        let [new, old] = [new, old].map(|claim| &claim["status"]);
        let Target {
            resource_type,
            namespace,
            name,
        } = target;
        let deny = |path: &str, permission: String| {
            let mut errors = Errors::default();
            let user = &user.name;
            let detail = format!("the change is forbidden: User {user:?} cannot {permission}");
            errors.forbidden(&Path::new(path), detail);
            Err(Status::invalid(resource_type, name, &errors))
        };
        let binding = authz::Target::for_resource(resource_type, "binding", "", "");
        let changes_binding = ["allocation", "reservedFor"]
            .iter()
            .any(|field| !semantic_eq(&new[field], &old[field]));
        if changes_binding && !self.authorizer.allows(user, verb, binding).await {
            let permission =
                format!("{verb} resource \"resourceclaims/binding\" at the cluster scope");
            return deny("status.allocation", permission);
        }
        if new["allocation"].is_null() {
            return Ok(());
        }
        let is_local = runs_on_allocated_node(user, &new["allocation"]);
        let [local, anywhere] =
            ["associated", "arbitrary"].map(|node| format!("{node}-node:{verb}"));
        for driver in changed_drivers(new, old) {
            let devices = authz::Target::for_resource(resource_type, "driver", namespace, driver);
            let is_allowed = (is_local && self.authorizer.allows(user, &local, devices).await)
                || self.authorizer.allows(user, &anywhere, devices).await;
            if !is_allowed {
                let verb = if is_local { local } else { anywhere };
                let permission =
                    format!("{verb} resource \"resourceclaims/driver\" named {driver:?}");
                return deny("status.devices", permission);
            }
        }
        Ok(())
    }
}

/// Returns the drivers whose entries in `devices` differ between two statuses.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let [new, old] = [new, old].map(|status| {
        list_at(status, &["devices"])
            .iter()
            .map(|device| (str_at(device, &["driver"]), device.to_string()))
            .collect::<BTreeSet<_>>()
    });
    new.symmetric_difference(&old)
        .map(|(driver, _)| *driver)
        .collect()
}

/// Returns whether the user is a pod on the only node that can use the allocated devices.
fn runs_on_allocated_node(user: &User, allocation: &Value) -> bool {
    let Some([node]) = user.extra.get(NODE_NAME_EXTRA).map(Vec::as_slice) else {
        return false;
    };
    let requirement = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    let terms = json!([{"matchFields": [requirement]}]);
    user.name.starts_with("system:serviceaccount:")
        && allocation["nodeSelector"]["nodeSelectorTerms"] == terms
}
