//! Validates the keys and values of label selectors, with the messages of apimachinery
//! `pkg/labels`.

use std::collections::BTreeSet;

use kontiki_machinery::selector::{self, LabelSyntaxError, Op, Requirement, Validator};

use crate::field::{Errors, Path};
use crate::status::Status;
use crate::validation::names;

/// Parses and validates a selector string.
pub(super) fn parse(text: &str) -> Result<Vec<Requirement>, Status> {
    let validator = Validator {
        key: validate_key,
        requirement: validate_values,
    };
    selector::parse(text, validator).map_err(bad_request)
}

/// Creates a validated requirement.
pub(super) fn new_requirement(
    key: &str,
    op: Op,
    values: BTreeSet<String>,
) -> Result<Requirement, Status> {
    let requirement = Requirement {
        key: key.into(),
        op,
        values,
    };
    validate_key(key)
        .and_then(|()| validate_values(&requirement))
        .map_err(bad_request)?;
    Ok(requirement)
}

fn bad_request(error: LabelSyntaxError) -> Status {
    Status::bad_request(error.0)
}

fn validate_key(key: &str) -> Result<(), LabelSyntaxError> {
    let mut errors = Errors::default();
    for message in names::qualified_name(key) {
        errors.invalid(&Path::root(), key, message);
    }
    errors_to_result(&errors)
}

fn errors_to_result(errors: &Errors) -> Result<(), LabelSyntaxError> {
    match errors.0.as_slice() {
        [] => Ok(()),
        [error] => Err(LabelSyntaxError(error.to_string())),
        many => Err(LabelSyntaxError(format!(
            "[{}]",
            many.iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        ))),
    }
}

/// Checks that the values are valid label values and suit the operator.
fn validate_values(Requirement { key, op, values }: &Requirement) -> Result<(), LabelSyntaxError> {
    let mut errors = Errors::default();
    let path = Path::new("values");
    match op {
        Op::In | Op::NotIn if values.is_empty() => errors.invalid(
            &path,
            kontiki_tree::json!([]),
            "for 'in', 'notin' operators, values set can't be empty",
        ),
        Op::Exists | Op::DoesNotExist if !values.is_empty() => {
            errors.invalid(
                &path,
                kontiki_tree::json!(values),
                "values set must be empty for exists and does not exist",
            );
        }
        Op::GreaterThan | Op::LessThan => {
            for (i, value) in values
                .iter()
                .enumerate()
                .filter(|(_, value)| value.parse::<i64>().is_err())
            {
                errors.invalid(
                    &path.index(i),
                    value.as_str(),
                    "for 'Gt', 'Lt' operators, the value must be an integer",
                );
            }
        }
        _ => {}
    }
    for (i, value) in values.iter().enumerate() {
        for message in names::label_value(value) {
            errors.invalid(&path.index(i).key(key), value.as_str(), message);
        }
    }
    errors_to_result(&errors)
}
