//! Tests of request policies, binding conditions, and the device statuses of claims.

use kontiki_tree::{Value, json};

use super::{RESOURCE_CLAIM, RESOURCE_SLICE};
use crate::field::Errors;

const SHARE: &str = "0a1b2c3d-0000-8000-8000-000000000000";

/// Returns the last element of each error's path.
fn fields(errors: &Errors) -> String {
    let paths = errors.0.iter().map(|error| error.path.to_string());
    let fields = paths.map(|path| path.rsplit('.').next().unwrap().to_owned());
    fields.collect::<Vec<_>>().join(" ")
}

fn device_errors(mut device: Value) -> String {
    device["name"] = "a".into();
    let pool = json!({"name": "p", "resourceSliceCount": 1});
    let spec = json!({"driver": "x.io", "nodeName": "n", "pool": pool, "devices": [device]});
    let mut errors = Errors::default();
    (RESOURCE_SLICE.validate)(&json!({"spec": spec}), &mut errors);
    fields(&errors)
}

#[test]
fn request_policy_must_fit_its_default_and_the_capacity() {
    let values = |values: &[&str]| json!({"default": "4", "validValues": values});
    let range = |range: Value| json!({"default": "4", "validRange": range});
    for (policy, expected) in [
        (json!({}), ""),
        (json!({"validValues": ["1"]}), "default"),
        (
            json!({"validValues": ["1"], "validRange": {}}),
            "requestPolicy",
        ),
        (values(&["1", "4000m"]), ""),
        (values(&["1"]), "validValues"),
        (values(&["4", "1"]), "validValues[1]"),
        (values(&["4", "4"]), "validValues[1]"),
        (values(&["4", "9"]), "validValues[1]"),
        (range(json!({"min": "2", "max": "8", "step": "2"})), ""),
        (range(json!({"min": "0", "step": "250m"})), ""),
        (range(json!({})), "min"),
        (range(json!({"min": "5"})), "min"),
        (range(json!({"min": "1", "max": "3"})), "max"),
        (range(json!({"min": "1", "max": "9"})), "max"),
        (range(json!({"min": "1", "step": "2"})), "step"),
        (range(json!({"min": "4", "step": "5"})), "step"),
        (range(json!({"min": "4", "step": "0"})), "step"),
    ] {
        let mut device = json!({"capacity": {"c": {"value": "8", "requestPolicy": policy}}});
        assert_eq!(device_errors(device.clone()), "requestPolicy");
        device["allowMultipleAllocations"] = true.into();
        assert_eq!(device_errors(device), expected, "{policy}");
    }
}

#[test]
fn binding_conditions_need_distinct_failure_conditions() {
    for (ready, failed, expected) in [
        ("x.io/a b", "c", ""),
        ("a", "", "bindingFailureConditions"),
        ("", "a", "bindingConditions"),
        ("a a", "b", "bindingConditions[1]"),
        ("a", "a", "bindingFailureConditions[0]"),
        ("a!", "b", "bindingConditions[0]"),
        ("a b c d e", "f", "bindingConditions"),
    ] {
        let [ready, failed] = [ready, failed].map(|list| Value::from_iter(list.split_whitespace()));
        let device = json!({"bindingConditions": ready, "bindingFailureConditions": failed});
        assert_eq!(device_errors(device), expected, "{ready} {failed}");
    }
}

fn status_errors(new: &Value, old: &Value) -> String {
    let mut errors = Errors::default();
    (RESOURCE_CLAIM.validate_status)(new, old, &mut errors);
    fields(&errors)
}

#[test]
fn device_statuses_are_validated_unless_they_are_stored() {
    let exactly = json!({"deviceClassName": "c", "allocationMode": "All"});
    let old = json!({"spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}}});
    let ips = |ips: &[&str]| json!({"ips": ips});
    for (share, field, value, expected) in [
        (
            SHARE,
            "networkData",
            ips(&["10.0.0.5/24", "fd00::5/64"]),
            "",
        ),
        (SHARE, "networkData", ips(&["10.0.0.5"]), "ips[0]"),
        (SHARE, "networkData", ips(&["FD00::5/64"]), "ips[0]"),
        (SHARE, "shareID", Value::Null, "devices[0]"),
        (SHARE, "data", json!([]), "data"),
        ("one", "data", json!({}), "shareID"),
    ] {
        let mut device = json!({"driver": "x.io", "pool": "p", "device": "a", "shareID": share});
        let mut result = device.clone();
        result["request"] = "r".into();
        device[field] = value;
        let mut new = old.clone();
        new["status"] =
            json!({"allocation": {"devices": {"results": [result]}}, "devices": [device]});
        assert_eq!(status_errors(&new, &old), expected, "{device}");
        assert_eq!(status_errors(&new, &new), "");
    }
}
