//! Restricts admin access in Dynamic Resource Allocation (DRA) to namespaces that are labelled for
//! it, because admin access reaches devices that other workloads are using.

use kontiki_tree::Value;

use super::denial::Denial;
use crate::json::{list_at, str_at};

const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

/// Returns whether a ResourceClaim or ResourceClaimTemplate requests admin access, and whether a
/// ResourceClaim was allocated with it.
fn admin_access_flags(object: &Value) -> [bool; 2] {
    let requests = [&object["spec"], &object["spec"]["spec"]]
        .map(|spec| list_at(spec, &["devices", "requests"]));
    let is_allocated = list_at(object, &["status", "allocation", "devices", "results"])
        .iter()
        .any(|result| result["adminAccess"] == true);
    [
        requests
            .into_iter()
            .flatten()
            .any(|request| request["exactly"]["adminAccess"] == true),
        is_allocated,
    ]
}

/// Rejects a ResourceClaim or ResourceClaimTemplate that gains admin access in a namespace without
/// the label. An object keeps the admin access that it already had.
pub(super) fn check(
    object: &Value,
    old: Option<&Value>,
    namespace: Option<&Value>,
) -> Result<(), Denial> {
    let gains_admin_access = admin_access_flags(object)
        .into_iter()
        .zip(old.map_or([false; 2], admin_access_flags))
        .any(|(has_now, had_before)| has_now && !had_before);
    if gains_admin_access
        && namespace.is_none_or(|namespace| {
            str_at(namespace, &["metadata", "labels", ADMIN_ACCESS_LABEL]) != "true"
        })
    {
        return Err(Denial::new(format!(
            "admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the \
             containing namespace"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn admin_access_requires_namespace_label() {
        let claim =
            json!({"spec": {"devices": {"requests": [{"exactly": {"adminAccess": true}}]}}});
        let allocated =
            json!({"status": {"allocation": {"devices": {"results": [{"adminAccess": true}]}}}});
        let labelled = json!({"metadata": {"labels": {ADMIN_ACCESS_LABEL: "true"}}});
        let unlabelled = json!({});
        for object in [&claim, &json!({"spec": claim}), &allocated] {
            assert!(
                check(object, None, Some(&unlabelled)).is_err()
                    && check(object, Some(&unlabelled), Some(&unlabelled)).is_err(),
                "{object}"
            );
            assert!(
                check(object, None, Some(&labelled)).is_ok()
                    && check(object, Some(object), Some(&unlabelled)).is_ok(),
                "{object}"
            );
        }
    }
}
