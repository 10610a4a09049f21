//! Validation of the `requestPolicy` of a device's capacities.

use crate::field::Errors;
use crate::quantity::Quantity;
use crate::validation::field_value::FieldValue;

const MAX_VALID_VALUES: usize = 10;

pub(super) fn validate_policies(device: &FieldValue<'_>, errors: &mut Errors) {
    for (_, capacity) in device.get("capacity").entries() {
        let policy = capacity.get("requestPolicy");
        if device.get("allowMultipleAllocations").is_true() {
            let total = capacity.get("value").quantity();
            validate_policy(&policy, &total.unwrap_or(Quantity::from_value(0)), errors);
        } else if policy.is_set() {
            policy.forbidden(errors, "allowMultipleAllocations must be true");
        }
    }
}

fn validate_policy(policy: &FieldValue<'_>, total: &Quantity, errors: &mut Errors) {
    let values = policy.get("validValues");
    let range = policy.get("validRange");
    let default = policy.get("default");
    match (
        !values.list().is_empty(),
        range.is_set(),
        default.quantity(),
    ) {
        (false, false, _) => {}
        (true, true, _) => policy.forbidden(errors, "may not have both validValues and validRange"),
        (_, _, None) => default.required(errors, "needed with validValues or validRange"),
        (true, _, Some(default)) => validate_values(&values, &default, total, errors),
        (_, true, Some(default)) => validate_range(&range, &default, total, errors),
    }
}

fn check_within_capacity(field: &FieldValue<'_>, total: &Quantity, errors: &mut Errors) {
    if field.quantity().is_some_and(|amount| amount > *total) {
        field.invalid(errors, format!("must not exceed the capacity of {total}"));
    }
}

fn validate_values(
    values: &FieldValue<'_>,
    default: &Quantity,
    total: &Quantity,
    errors: &mut Errors,
) {
    values.check_max_items(errors, MAX_VALID_VALUES);
    let mut previous = None;
    for value in values.items() {
        check_within_capacity(&value, total, errors);
        if value.quantity() <= previous {
            value.invalid(errors, "must be greater than the previous value");
        }
        previous = value.quantity();
    }
    if !values
        .items()
        .any(|value| value.quantity().as_ref() == Some(default))
    {
        values.invalid(errors, format!("must include the default of {default}"));
    }
}

fn validate_range(
    range: &FieldValue<'_>,
    default: &Quantity,
    total: &Quantity,
    errors: &mut Errors,
) {
    let [min_field, max_field, step_field] = ["min", "max", "step"].map(|name| range.get(name));
    let Some(min) = min_field.quantity() else {
        return min_field.required(errors, "");
    };
    let max = max_field.quantity();
    check_within_capacity(&min_field, total, errors);
    check_within_capacity(&max_field, total, errors);
    if min > *default {
        min_field.invalid(errors, format!("must not exceed the default of {default}"));
    }
    if max.as_ref().is_some_and(|max| max < default) {
        max_field.invalid(errors, format!("must be at least the default of {default}"));
    }
    let Some(step) = step_field.quantity() else {
        return;
    };
    if step.nanos() <= 0 {
        return step_field.invalid(errors, "must be greater than zero");
    }
    if min.add(&step) > *total {
        step_field.invalid(
            errors,
            format!("min plus one step must not exceed the capacity of {total}"),
        );
    }
    for value in max.iter().chain([default]) {
        if !is_on_step(value, &min, &step) {
            step_field.invalid(
                errors,
                format!("must divide the distance from min to {value}"),
            );
        }
    }
}

/// Kubernetes first rounds all three up to whole numbers, so that form is accepted too.
fn is_on_step(value: &Quantity, min: &Quantity, step: &Quantity) -> bool {
    value.sub(min).nanos() % step.nanos() == 0
        || value.value().saturating_sub(min.value()) % step.value() == 0
}
