//! The status of a Job (`ValidateJobStatusUpdate`). With `spec.managedBy` another controller writes it, and clients rely on these rules.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{count, non_negative};
use crate::field::{Errors, Reason};
use crate::time;
use crate::val::{bool_at, int_at, list_at};
use crate::validate::indexes;
use crate::validate::part::Part;

/// Pairs of conditions that cannot both be true.
const EXCLUSIVE: [(&str, &str); 4] =
    [("Complete", "Failed"), ("Complete", "FailureTarget"), ("SuccessCriteriaMet", "Failed"), ("SuccessCriteriaMet", "FailureTarget")];
/// Each terminal condition, and the condition that announces it.
const ANNOUNCED_BY: [(&str, &str); 2] = [("Failed", "FailureTarget"), ("Complete", "SuccessCriteriaMet")];

/// A Job.
pub fn job(new: &Value, old: &Value, e: &mut Errors) {
    counters(new, old, e);
    conditions(new, old, e);
    times(new, old, e);
    index_lists(new, e);
}

fn has_condition(job: &Value, kind: &str, status: &str) -> bool {
    list_at(job, &["status", "conditions"]).iter().any(|condition| condition["type"] == kind && condition["status"] == status)
}

fn is_true(job: &Value, kind: &str) -> bool {
    has_condition(job, kind, "True")
}

fn is_finished(job: &Value) -> bool {
    is_true(job, "Complete") || is_true(job, "Failed")
}

fn counters(new: &Value, old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    non_negative(&status, &["active", "succeeded", "failed", "ready", "terminating"], e);
    if count(&status, "ready") > count(&status, "active") {
        status.get("ready").invalid(e, "cannot set more ready pods than active");
    }
    // Scaling an elastic Indexed Job down forgets the indexes that succeeded beyond its new size.
    // Upstream also demands `completions == parallelism`, which a later edit may have changed before the controller caught up.
    let is_elastic = new["spec"]["completionMode"] == "Indexed";
    for field in ["failed"].into_iter().chain((!is_elastic).then_some("succeeded")) {
        if count(&status, field) < count(&Part::of(old, "status"), field) {
            e.invalid(&status.path.child(field), count(&status, field), format!("cannot decrease the {field} counter"));
        }
    }
    let uncounted = status.get("uncountedTerminatedPods");
    let mut seen = BTreeSet::new();
    for uid in uncounted.get("succeeded").items().chain(uncounted.get("failed").items()) {
        if uid.text().is_empty() {
            uid.invalid(e, "must not be empty");
        } else if !seen.insert(uid.text()) {
            uid.duplicate(e);
        }
    }
    if is_finished(new) {
        for field in ["active", "terminating"].into_iter().filter(|field| count(&status, field) > 0) {
            status.get(field).invalid(e, format!("{field}>0 is invalid for finished job"));
        }
        if !seen.is_empty() {
            uncounted.invalid(e, "must be empty for finished job");
        }
    }
}

fn conditions(new: &Value, old: &Value, e: &mut Errors) {
    let path = Part::of(new, "status").get("conditions").path;
    let mut refuse = |why: String| e.push(Reason::Broken, &path, Value::Null, why);
    for (one, other) in EXCLUSIVE {
        if is_true(new, one) && is_true(new, other) {
            refuse(format!("cannot set {one}=True and {other}=true conditions"));
        }
    }
    for (terminal, interim) in ANNOUNCED_BY {
        if is_true(new, terminal) && !is_true(new, interim) {
            refuse(format!("cannot set {terminal}=True condition without the {interim}=true condition"));
        }
        for kind in [terminal, interim].into_iter().filter(|kind| is_true(old, kind) && !is_true(new, kind)) {
            refuse(format!("cannot disable the terminal {kind}=True condition"));
        }
    }
}

fn times(new: &Value, old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    let start = status.get("startTime");
    let completion = status.get("completionTime");
    match (completion.is_set(), is_true(new, "Complete")) {
        (true, false) => completion.invalid(e, "cannot set completionTime when there is no Complete=True condition"),
        (false, true) => completion.required(e, "completionTime is required for Complete jobs"),
        _ => {}
    }
    if time::parse(completion.text()).zip(time::parse(start.text())).is_some_and(|(completion, start)| completion < start) {
        completion.invalid(e, "must be equal to or after `startTime`");
    }
    if completion.is_set() && old["status"]["completionTime"].is_string() {
        completion.immutable(e, &old["status"]["completionTime"]);
    }
    let is_suspended = bool_at(new, &["spec", "suspend"]);
    if is_finished(new) && !start.is_set() && !(is_suspended && new["spec"]["completions"] == 0) {
        start.required(e, "startTime is required for finished job");
    }
    let is_resuming = is_true(old, "Suspended") && has_condition(new, "Suspended", "False");
    let started = &old["status"]["startTime"];
    if started.is_string() && started != start.v && !is_suspended && !is_resuming {
        start.invalid(e, "field is immutable for unsuspended job once set");
    }
}

fn index_lists(job: &Value, e: &mut Errors) {
    let status = Part::of(job, "status");
    let completed = status.get("completedIndexes");
    let failed = status.get("failedIndexes");
    if !completed.text().is_empty() && job["spec"]["completionMode"] != "Indexed" {
        completed.invalid(e, "cannot set non-empty completedIndexes when non-indexed completion mode");
    }
    if failed.is_set() && job["spec"]["backoffLimitPerIndex"].is_null() {
        failed.invalid(e, "cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
    let Some(completions) = int_at(job, &["spec", "completions"]) else { return };
    let mut ranges = Vec::new();
    for (list, name) in [(&completed, "completedIndexes"), (&failed, "failedIndexes")] {
        if !list.text().is_empty() {
            match indexes::parse(list.text(), completions) {
                Ok(parsed) => ranges.extend(parsed),
                Err(why) => list.invalid(e, format!("error parsing {name}: {why}")),
            }
        }
    }
    ranges.sort_by_key(|range| *range.start());
    if let Some(pair) = ranges.windows(2).find(|pair| pair[1].start() <= pair[0].end()) {
        failed.invalid(e, format!("failedIndexes and completedIndexes overlap at index: {}", pair[1].start()));
    }
}
