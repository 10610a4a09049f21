//! Strategies and validation for PodDisruptionBudgets, PriorityClasses and RuntimeClasses.

use std::collections::BTreeSet;

use kontiki_tree::json;

use super::workload::{validate_at_most_100_percent, validate_int_or_percent};
use super::{DEFAULT_STRATEGY, GenerationPolicy, STATUS_WRITES_METADATA, Strategy};
use crate::defaults;
use crate::field::Path;
use crate::json::{int_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::meta::{validate_label_selector, validate_labels};
use crate::validation::pod::{affinity, resources};
use crate::validation::{names, status};

pub const POD_DISRUPTION_BUDGET: Strategy = Strategy {
    name_rule: names::NameRule::PathSegment,
    validate_status: status::workload::validate_pdb_status,
    generation: GenerationPolicy::Spec,
    allow_unconditional_update: false,
    defaults: defaults::cluster::default_pdb,
    validate: |pdb, errors| {
        let spec = FieldValue::from_field(pdb, "spec");
        let amounts = ["minAvailable", "maxUnavailable"].map(|f| spec.get(f));
        if amounts.iter().all(FieldValue::is_set) {
            spec.invalid(errors, "minAvailable and maxUnavailable cannot be both set");
        }
        for amount in &amounts {
            validate_int_or_percent(amount, errors);
            validate_at_most_100_percent(amount, errors);
        }
        validate_label_selector(
            spec.get("selector").value,
            &spec.path.child("selector"),
            errors,
        );
        spec.get("unhealthyPodEvictionPolicy")
            .check_one_of_if_set(errors, &["AlwaysAllow", "IfHealthyBudget"]);
    },
    ..STATUS_WRITES_METADATA
};

/// The highest value of a user-defined PriorityClass.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;
/// The PriorityClasses that exist in every cluster, with their values.
pub const SYSTEM_PRIORITY_CLASSES: &[(&str, i64)] = &[
    ("system-node-critical", 2_000_001_000),
    ("system-cluster-critical", 2_000_000_000),
];

pub const PRIORITY_CLASS: Strategy = Strategy {
    generation: GenerationPolicy::Fixed,
    defaults: defaults::cluster::default_priority_class,
    validate: |class, errors| {
        let name = str_at(class, &["metadata", "name"]);
        let value = int_at(class, &["value"]).unwrap_or(0);
        let is_system_class = SYSTEM_PRIORITY_CLASSES
            .iter()
            .any(|(n, v)| *n == name && *v == value && class["globalDefault"] != true);
        if name.starts_with("system-") && !is_system_class {
            errors.forbidden(
                &Path::new("metadata.name"),
                "priority class names with 'system-' prefix are reserved for system use only",
            );
        } else if value > MAX_USER_PRIORITY && !is_system_class {
            errors.forbidden(
                &Path::new("value"),
                format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}"),
            );
        }
        FieldValue::from_field(class, "preemptionPolicy")
            .check_one_of(errors, &["PreemptLowerPriority", "Never"]);
    },
    validate_update: |new, old, errors| {
        if int_at(new, &["value"]).unwrap_or(0) != int_at(old, &["value"]).unwrap_or(0) {
            errors.forbidden(&Path::new("value"), "may not be changed in an update.");
        }
        errors.immutable(
            &Path::new("preemptionPolicy"),
            &new["preemptionPolicy"],
            &old["preemptionPolicy"],
        );
    },
    ..DEFAULT_STRATEGY
};

pub const RUNTIME_CLASS: Strategy = Strategy {
    allow_create_on_update: true,
    allow_unconditional_update: false,
    validate: |class, errors| {
        FieldValue::from_field(class, "handler").check_format(errors, names::dns1123_label);
        // Upstream validates the overhead as limits, and leaves `podFixed` out of the path.
        let overhead = json!({"limits": class["overhead"]["podFixed"]});
        resources::validate_container_resources(
            &FieldValue::new(&overhead, Path::new("overhead")),
            &BTreeSet::new(),
            errors,
        );
        let scheduling = FieldValue::from_field(class, "scheduling");
        validate_labels(
            scheduling.get("nodeSelector").value,
            &scheduling.path.child("nodeSelector"),
            errors,
        );
        // Upstream repeats `tolerations` in the path.
        let tolerations = FieldValue::new(
            scheduling.get("tolerations").value,
            scheduling.path.child("tolerations").child("tolerations"),
        );
        affinity::validate_tolerations(&tolerations, errors);
        let mut seen = BTreeSet::new();
        for toleration in tolerations.items() {
            let identity = ["key", "operator", "value", "effect"].map(|f| toleration.get(f).text());
            if !seen.insert(identity) {
                toleration.duplicate(errors);
            }
        }
    },
    validate_update: |new, old, errors| {
        errors.immutable(&Path::new("handler"), &new["handler"], &old["handler"])
    },
    ..DEFAULT_STRATEGY
};
