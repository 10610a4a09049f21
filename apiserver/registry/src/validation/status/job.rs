//! Status validation for Jobs (`ValidateJobStatusUpdate`). With `spec.managedBy` an external
//! controller writes the status, and clients rely on these rules.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::{counter_value, validate_non_negative};
use crate::field::{Errors, Reason};
use crate::json::{bool_at, int_at, list_at};
use crate::time;
use crate::validation::field_value::FieldValue;
use crate::validation::indexes;

/// Pairs of conditions that cannot both be true.
const EXCLUSIVE_CONDITIONS: [(&str, &str); 4] = [
    ("Complete", "Failed"),
    ("Complete", "FailureTarget"),
    ("SuccessCriteriaMet", "Failed"),
    ("SuccessCriteriaMet", "FailureTarget"),
];
/// Each terminal condition, and the interim condition that must accompany it.
const INTERIM_CONDITIONS: [(&str, &str); 2] = [
    ("Failed", "FailureTarget"),
    ("Complete", "SuccessCriteriaMet"),
];

pub fn validate_job_status(new: &Value, old: &Value, errors: &mut Errors) {
    validate_counters(new, old, errors);
    validate_conditions(new, old, errors);
    validate_timestamps(new, old, errors);
    validate_index_lists(new, errors);
}

fn has_condition(job: &Value, condition_type: &str, status: &str) -> bool {
    list_at(job, &["status", "conditions"])
        .iter()
        .any(|condition| condition["type"] == condition_type && condition["status"] == status)
}

fn is_condition_true(job: &Value, condition_type: &str) -> bool {
    has_condition(job, condition_type, "True")
}

fn is_finished(job: &Value) -> bool {
    is_condition_true(job, "Complete") || is_condition_true(job, "Failed")
}

fn validate_counters(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    validate_non_negative(
        &status,
        &["active", "succeeded", "failed", "ready", "terminating"],
        errors,
    );
    if counter_value(&status, "ready") > counter_value(&status, "active") {
        status
            .get("ready")
            .invalid(errors, "cannot set more ready pods than active");
    }
    // Scaling down an elastic Indexed Job drops the succeeded indexes beyond its new size. Upstream
    // also requires `completions == parallelism`, but a later edit may have changed that before the
    // controller caught up.
    let is_elastic = new["spec"]["completionMode"] == "Indexed";
    for field in ["failed"]
        .into_iter()
        .chain((!is_elastic).then_some("succeeded"))
    {
        if counter_value(&status, field)
            < counter_value(&FieldValue::from_field(old, "status"), field)
        {
            errors.invalid(
                &status.path.child(field),
                counter_value(&status, field),
                format!("cannot decrease the {field} counter"),
            );
        }
    }
    let uncounted = status.get("uncountedTerminatedPods");
    let mut seen = BTreeSet::new();
    for uid in uncounted
        .get("succeeded")
        .items()
        .chain(uncounted.get("failed").items())
    {
        if uid.text().is_empty() {
            uid.invalid(errors, "must not be empty");
        } else if !seen.insert(uid.text()) {
            uid.duplicate(errors);
        }
    }
    if is_finished(new) {
        for field in ["active", "terminating"]
            .into_iter()
            .filter(|field| counter_value(&status, field) > 0)
        {
            status
                .get(field)
                .invalid(errors, format!("{field}>0 is invalid for finished job"));
        }
        if !seen.is_empty() {
            uncounted.invalid(errors, "must be empty for finished job");
        }
    }
}

fn validate_conditions(new: &Value, old: &Value, errors: &mut Errors) {
    let path = FieldValue::from_field(new, "status").get("conditions").path;
    let mut reject =
        |detail: String| errors.push(Reason::InvalidOmitValue, &path, Value::Null, detail);
    for (first, second) in EXCLUSIVE_CONDITIONS {
        if is_condition_true(new, first) && is_condition_true(new, second) {
            reject(format!(
                "cannot set {first}=True and {second}=true conditions"
            ));
        }
    }
    for (terminal, interim) in INTERIM_CONDITIONS {
        if is_condition_true(new, terminal) && !is_condition_true(new, interim) {
            reject(format!(
                "cannot set {terminal}=True condition without the {interim}=true condition"
            ));
        }
        for condition_type in [terminal, interim].into_iter().filter(|condition_type| {
            is_condition_true(old, condition_type) && !is_condition_true(new, condition_type)
        }) {
            reject(format!(
                "cannot disable the terminal {condition_type}=True condition"
            ));
        }
    }
}

fn validate_timestamps(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    let start = status.get("startTime");
    let completion = status.get("completionTime");
    match (completion.is_set(), is_condition_true(new, "Complete")) {
        (true, false) => completion.invalid(
            errors,
            "cannot set completionTime when there is no Complete=True condition",
        ),
        (false, true) => {
            completion.required(errors, "completionTime is required for Complete jobs")
        }
        _ => {}
    }
    if time::parse(completion.text())
        .zip(time::parse(start.text()))
        .is_some_and(|(completion, start)| completion < start)
    {
        completion.invalid(errors, "must be equal to or after `startTime`");
    }
    if completion.is_set() && old["status"]["completionTime"].is_string() {
        completion.check_immutable(errors, &old["status"]["completionTime"]);
    }
    let is_suspended = bool_at(new, &["spec", "suspend"]);
    if is_finished(new) && !start.is_set() && !(is_suspended && new["spec"]["completions"] == 0) {
        start.required(errors, "startTime is required for finished job");
    }
    let is_resuming =
        is_condition_true(old, "Suspended") && has_condition(new, "Suspended", "False");
    let old_start = &old["status"]["startTime"];
    if old_start.is_string() && old_start != start.value && !is_suspended && !is_resuming {
        start.invalid(errors, "field is immutable for unsuspended job once set");
    }
}

fn validate_index_lists(job: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(job, "status");
    let completed = status.get("completedIndexes");
    let failed = status.get("failedIndexes");
    if !completed.text().is_empty() && job["spec"]["completionMode"] != "Indexed" {
        completed.invalid(
            errors,
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        );
    }
    if failed.is_set() && job["spec"]["backoffLimitPerIndex"].is_null() {
        failed.invalid(
            errors,
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        );
    }
    let Some(completions) = int_at(job, &["spec", "completions"]) else {
        return;
    };
    let mut ranges = Vec::new();
    for (list, name) in [(&completed, "completedIndexes"), (&failed, "failedIndexes")] {
        match indexes::parse(list.text(), completions) {
            Ok(parsed) => ranges.extend(parsed),
            Err(detail) => list.invalid(errors, format!("error parsing {name}: {detail}")),
        }
    }
    ranges.sort_by_key(|range| *range.start());
    if let Some(pair) = ranges
        .windows(2)
        .find(|pair| pair[1].start() <= pair[0].end())
    {
        failed.invalid(
            errors,
            format!(
                "failedIndexes and completedIndexes overlap at index: {}",
                pair[1].start()
            ),
        );
    }
}
