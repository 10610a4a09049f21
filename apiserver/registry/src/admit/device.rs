//! Administrative access to devices reaches those that others have: only namespaces that were labelled for it may ask.

use serde_json::Value;

use crate::val::{list_at, str_at};

const LABEL: &str = "resource.kubernetes.io/admin-access";

/// Whether a claim or a template asks for it, and whether a claim was given it.
fn has_admin_access(object: &Value) -> [bool; 2] {
    let requests = [&object["spec"], &object["spec"]["spec"]].map(|spec| list_at(spec, &["devices", "requests"]));
    let given = list_at(object, &["status", "allocation", "devices", "results"]).iter().any(|result| result["adminAccess"] == true);
    [requests.into_iter().flatten().any(|request| request["exactly"]["adminAccess"] == true), given]
}

/// Why a claim or a template cannot be stored in a namespace. What it had before, it may keep.
pub(super) fn check(object: &Value, old: Option<&Value>, namespace: Option<&Value>) -> Result<(), String> {
    let gains = has_admin_access(object).into_iter().zip(old.map_or([false; 2], has_admin_access)).any(|(now, before)| now && !before);
    if gains && namespace.is_none_or(|namespace| str_at(namespace, &["metadata", "labels", LABEL]) != "true") {
        return Err(format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn admin_access_needs_the_label() {
        let claim = json!({"spec": {"devices": {"requests": [{"exactly": {"adminAccess": true}}]}}});
        let given = json!({"status": {"allocation": {"devices": {"results": [{"adminAccess": true}]}}}});
        let (labelled, plain) = (json!({"metadata": {"labels": {LABEL: "true"}}}), json!({}));
        for object in [&claim, &json!({"spec": claim}), &given] {
            assert!(check(object, None, Some(&plain)).is_err() && check(object, Some(&plain), Some(&plain)).is_err(), "{object}");
            assert!(check(object, None, Some(&labelled)).is_ok() && check(object, Some(object), Some(&plain)).is_ok(), "{object}");
        }
    }
}
