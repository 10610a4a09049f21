//! Validation of writes to the `status` subresource. Each function takes the new object, the stored one, and the list of errors.

pub mod cluster;
pub mod job;
pub mod pod;
pub mod workload;

use super::part::Part;
use crate::field::Errors;

/// The value of a counter. JSON omits one that is 0.
fn count(status: &Part<'_>, field: &str) -> i64 {
    status.v[field].as_i64().unwrap_or(0)
}

fn non_negative(status: &Part<'_>, fields: &[&str], e: &mut Errors) {
    fields.iter().for_each(|field| status.get(field).non_negative(e));
}
