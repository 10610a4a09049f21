//! The strategy and validation for Namespaces.

use kontiki_tree::{Value, json};

use super::{DEFAULT_STRATEGY, SelectableField, StatusMetadataPolicy, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{copy_at, ensure_list, list_at, set_at, str_at};
use crate::validation::meta::validate_finalizer_name;
use crate::validation::names::NameRule;
use crate::validation::status;

pub const STRATEGY: Strategy = Strategy {
    name_rule: NameRule::Label,
    status_metadata: StatusMetadataPolicy::Writable,
    defaults: defaults::cluster::default_namespace,
    prepare_create,
    prepare_update,
    prepare_status,
    validate: validate_namespace,
    validate_status: |new, old, errors| {
        validate_namespace(new, errors);
        status::cluster::validate_namespace_status(new, old, errors);
    },
    return_deleted_object: true,
    selectable_fields: SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SELECTABLE_FIELDS: &[SelectableField] =
    &[("status.phase", |n| str_at(n, &["status", "phase"]).into())];

/// The finalizer that blocks the deletion of a namespace until it is empty.
pub const KUBERNETES_FINALIZER: &str = "kubernetes";

fn prepare_create(ns: &mut Value) {
    set_at(ns, &["status"], json!({"phase": "Active"}));
    let finalizers = ensure_list(ns, &["spec", "finalizers"]);
    if !finalizers
        .iter()
        .any(|finalizer| finalizer == KUBERNETES_FINALIZER)
    {
        finalizers.push(json!(KUBERNETES_FINALIZER));
    }
}

/// Preserves `spec.finalizers`, which can only be changed through the `finalize` subresource.
fn prepare_update(ns: &mut Value, old: &Value) {
    copy_at(ns, old, &["spec", "finalizers"]);
}

fn prepare_status(ns: &mut Value, old: &Value) {
    // A namespace that is being deleted is always `Terminating`, whatever phase the client sent.
    if old["metadata"]["deletionTimestamp"].is_string() {
        set_at(ns, &["status", "phase"], json!("Terminating"));
    }
}

fn validate_namespace(ns: &Value, errors: &mut Errors) {
    for finalizer in list_at(ns, &["spec", "finalizers"])
        .iter()
        .filter_map(Value::as_str)
    {
        validate_finalizer_name(finalizer, &Path::new("spec.finalizers"), errors);
    }
}
