//! The strategy and validation for Leases.

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, Strategy};
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

pub const STRATEGY: Strategy = Strategy {
    validate: validate_lease,
    allow_create_on_update: true,
    allow_unconditional_update: false,
    ..DEFAULT_STRATEGY
};

fn validate_lease(obj: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(obj, "spec");
    let duration = spec.get("leaseDurationSeconds");
    let transitions = spec.get("leaseTransitions");
    let strategy = spec.get("strategy");
    if duration.int().is_some_and(|n| n <= 0) {
        duration.invalid(errors, "must be greater than 0");
    }
    transitions.check_non_negative(errors);
    if !strategy.text().is_empty() {
        if strategy.text().contains('/') {
            strategy.check_format(errors, names::qualified_name)
        } else {
            strategy.check_one_of(errors, &["OldestEmulationVersion"])
        }
    }
    let preferred = spec.get("preferredHolder");
    if !preferred.text().is_empty() && strategy.text().is_empty() {
        preferred.forbidden(errors, "may only be specified when `strategy` is defined");
    }
}
