//! The `PersistentVolumeClaimResize` admission plugin: a PVC may grow only if it is bound and its
//! StorageClass allows volume expansion.

use kontiki_tree::Value;

use super::denial::Denial;
use crate::json::{bool_at, str_at};
use crate::quantity::Quantity;

/// Checks an update of a PVC that may increase its storage request.
///
/// # Errors
/// Returns the reason why the PVC cannot be expanded.
pub fn check_expansion(pvc: &Value, old: &Value, classes: &[&Value]) -> Result<(), Denial> {
    let requested_storage = |pvc: &Value| {
        Quantity::parse(str_at(pvc, &["spec", "resources", "requests", "storage"])).ok()
    };
    if requested_storage(pvc) <= requested_storage(old) {
        return Ok(());
    }
    if old["status"]["phase"] != "Bound" {
        return Err(Denial::new(
            "Only bound persistent volume claims can be expanded",
        ));
    }
    let class_name = str_at(old, &["spec", "storageClassName"]);
    let class = classes
        .iter()
        .find(|class| !class_name.is_empty() && class["metadata"]["name"] == class_name);
    if class.is_some_and(|class| bool_at(class, &["allowVolumeExpansion"])) {
        return Ok(());
    }
    Err(Denial::new(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the \
         pvc must support resize",
    ))
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn pvc_expands_only_if_bound_and_its_class_allows_expansion() {
        let pvc = |storage: &str, class: &str, phase: &str| {
            json!({
                "spec": {
                    "storageClassName": class,
                    "resources": { "requests": { "storage": storage } },
                },
                "status": { "phase": phase },
            })
        };
        let expandable = json!({"metadata": {"name": "grows"}, "allowVolumeExpansion": true});
        let fixed = json!({"metadata": {"name": "fixed"}});
        for (new_size, class, phase, allowed) in [
            ("1Gi", "fixed", "Bound", true),
            ("2Gi", "grows", "Bound", true),
            ("2Gi", "grows", "Pending", false),
            ("2Gi", "fixed", "Bound", false),
            ("2Gi", "gone", "Bound", false),
        ] {
            let result = check_expansion(
                &pvc(new_size, class, phase),
                &pvc("1Gi", class, phase),
                &[&expandable, &fixed],
            );
            assert_eq!(
                result.is_ok(),
                allowed,
                "{new_size} {class} {phase}: {result:?}"
            );
        }
    }
}
