//! The strategy for StorageVersionMigrations.

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, Strategy};
use crate::field::{Errors, Path};
use crate::json::{list_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names;
use crate::validation::status::cluster::validate_conditions;

pub const GROUP: &str = "storagemigration.k8s.io";
/// The plural resource name.
pub const RESOURCE: &str = "storageversionmigrations";

pub const STRATEGY: Strategy = Strategy {
    validate,
    validate_update: |new, old, errors| {
        errors.immutable(&Path::new("spec"), &new["spec"], &old["spec"])
    },
    validate_status,
    allow_unconditional_update: false,
    ..DEFAULT_STRATEGY
};

/// Returns whether the condition `Running`, `Succeeded` or `Failed` is true.
pub fn has_condition(migration: &Value, condition_type: &str) -> bool {
    list_at(migration, &["status", "conditions"])
        .iter()
        .any(|condition| condition["type"] == condition_type && condition["status"] == "True")
}

fn validate(migration: &Value, errors: &mut Errors) {
    let target = FieldValue::from_field(migration, "spec").get("resource");
    let resource = target.get("resource");
    if resource.text().is_empty() {
        resource.required(errors, "resource is required to be set");
    }
    resource.check_format_if_set(errors, names::dns1035_label);
    target
        .get("group")
        .check_format_if_set(errors, names::dns1123_subdomain);
}

fn validate_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    let version = status.get("resourceVersion");
    let text = version.text();
    if text.starts_with('0') || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        version.invalid(
            errors,
            format!("resource version is not well formed: {text}"),
        );
    }
    if !str_at(old, &["status", "resourceVersion"]).is_empty() {
        version.check_immutable(errors, &old["status"]["resourceVersion"]);
    }
    let conditions = status.get("conditions");
    validate_conditions(&conditions, errors);
    if has_condition(new, "Succeeded") && has_condition(new, "Failed") {
        let detail = "Both success and failed conditions cannot be true at the same time";
        conditions.invalid(errors, detail);
    }
    for (condition_type, label) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if has_condition(old, condition_type) && !has_condition(new, condition_type) {
            let detail = format!("{label} condition cannot be set to false once it is true");
            conditions.invalid(errors, detail);
        }
    }
}
