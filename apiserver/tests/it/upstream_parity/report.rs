//! Compares the responses of the two servers, and keeps one example of each difference.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;

use super::servers::Response;

/// Fields whose values each server chooses for itself.
const SERVER_CHOSEN: [&str; 6] = [
    "resourceVersion",
    "managedFields",
    "clusterIP",
    "clusterIPs",
    "nodePort",
    "healthCheckNodePort",
];

/// Parts of the descriptions of differences that do not fail the check.
const KNOWN_DIFFERENCES: &[&str] = &[
    // kube-apiserver counts an empty map in place of an absent one as a change of this kind.
    "NetworkPolicy.metadata.generation is 1, expected 2",
    // kube-apiserver does not check the range of node ports in a dry run.
    "provided port is not in the valid range",
    // Kontiki sets the condition of a local APIService after the create.
    "APIService.status.conditions is null",
    // Kubernetes 1.34 lacks these fields and checks.
    "HorizontalPodAutoscaler.metadata.generation",
    "CSINode.status is {}",
    ".image.reference: Required",
    "must specify restartPolicy when restart rules are used",
];

#[derive(Default)]
pub(super) struct Report {
    pub(super) requests: usize,
    /// How many of the requests both servers accepted.
    pub(super) accepted: usize,
    pub(super) round_trips: usize,
    /// The fields that kube-apiserver knows.
    pub(super) known_fields: BTreeSet<String>,
    pub(super) failures: BTreeMap<String, String>,
    /// Requests that only Kontiki accepts. They do not fail the check, because newer versions of
    /// Kubernetes relax validation.
    pub(super) tolerated: BTreeMap<String, String>,
}

impl Report {
    /// Records the differences, and returns whether both servers accepted the request.
    pub(super) fn compare(
        &mut self,
        request: &str,
        ours: &Response<Value>,
        theirs: &Response<Value>,
    ) -> bool {
        self.requests += 1;
        match (ours, theirs) {
            (Ok(ours), Ok(theirs)) => {
                self.accepted += 1;
                let kind = theirs["kind"].as_str().unwrap();
                self.diff(request, kind, &with_uid_of(theirs, ours), theirs);
                return true;
            }
            (Err(error), Ok(_)) if is_known(error) => {}
            (Err(error), Ok(_)) => record_error(&mut self.failures, request, error),
            (Ok(_), Err(error)) => record_error(&mut self.tolerated, request, error),
            (Err(_), Err(_)) => {}
        }
        false
    }

    pub(super) fn diff(&mut self, request: &str, path: &str, ours: &Value, theirs: &Value) {
        match (ours, theirs) {
            (Value::Object(a), Value::Object(b)) => {
                for key in BTreeSet::from_iter(a.keys().chain(b.keys())) {
                    let is_newer =
                        path.ends_with(".spec") && !self.known_fields.contains(key.as_str());
                    if !is_newer && !SERVER_CHOSEN.contains(&key.as_str()) {
                        self.diff(request, &format!("{path}.{key}"), &ours[key], &theirs[key]);
                    }
                }
            }
            (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
                a.iter()
                    .zip(b)
                    .for_each(|(a, b)| self.diff(request, path, a, b));
            }
            // These annotations hold JSON, in which the order of the fields does not matter.
            (Value::String(a), Value::String(b))
                if path.ends_with("metrics") && a.starts_with('[') =>
            {
                let [a, b]: [Value; 2] = [a, b].map(|text| serde_json::from_str(text).unwrap());
                self.diff(request, path, &a, &b);
            }
            // kube-apiserver returns an empty list as null once it has stored it.
            (Value::Array(list), Value::Null) | (Value::Null, Value::Array(list))
                if list.is_empty() => {}
            _ if ours == theirs || (is_server_time(ours) && is_server_time(theirs)) => {}
            _ => {
                let example = format!("{path} is {ours}, expected {theirs}\n    {request}");
                if !is_known(&example) {
                    self.failures.entry(last_fields(path)).or_insert(example);
                }
            }
        }
    }
}

fn is_known(difference: &str) -> bool {
    KNOWN_DIFFERENCES
        .iter()
        .any(|known| difference.contains(known))
}

fn record_error(examples: &mut BTreeMap<String, String>, request: &str, error: &str) {
    let mut parts = error.split(": ").skip(1);
    let field = last_fields(parts.next().unwrap_or(error));
    let key = format!("{field} {}", parts.next().unwrap_or_default());
    examples
        .entry(key)
        .or_insert_with(|| format!("{error:.300}\n    {request}"));
}

/// Shortens a field path, so that a difference in a struct that many kinds share is reported once.
fn last_fields(path: &str) -> String {
    let kept = if path.contains(".metadata.") { 3 } else { 2 };
    let fields = path.rsplit('.').take(kept).flat_map(str::chars);
    fields.filter(char::is_ascii_alphabetic).collect()
}

/// Times in requests are from 2020 or earlier.
fn is_server_time(value: &Value) -> bool {
    value
        .as_str()
        .is_some_and(|text| text > "2021" && text.parse::<jiff::Timestamp>().is_ok())
}

/// Returns `object` with the UID of `other`, also where labels and selectors repeat it.
pub(super) fn with_uid_of(other: &Value, object: &Value) -> Value {
    let uid = |object: &Value| object["metadata"]["uid"].to_string();
    serde_json::from_str(&object.to_string().replace(&uid(object), &uid(other))).unwrap()
}
