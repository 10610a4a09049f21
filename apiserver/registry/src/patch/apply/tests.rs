//! Tests server-side apply and updates against golden files that were recorded with the Kubernetes
//! 1.36 libraries.

use kontiki_tree::{Value, json};

use super::*;
use crate::patch::managed::{
    decode, encode, record_update, strip_equal_fields, without_managed_fields,
};

/// One timestamp is enough, because each golden run took less than a second.
const NOW: &str = "2026-01-01T00:00:00Z";

/// Returns the `managedFields` entries of an object without their timestamps.
fn entries_without_time(object: &Value) -> Vec<Value> {
    let list = object
        .pointer("/metadata/managedFields")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    list.into_iter()
        .map(|mut entry| {
            entry.as_object_mut().unwrap().remove("time");
            entry
        })
        .collect()
}

/// Performs an update as the golden runs do: on untyped objects, without ignored fields and without
/// capping the managers.
fn simulate_update(live: &Value, object: &Value, writer: &FieldWriter<'_>) -> Value {
    let record = |(before, after): (Value, Value)| {
        let mut managers = decode(live).unwrap();
        record_update(&mut managers, &before, &after, writer);
        let mut new = object.clone();
        encode(&mut new, &managers);
        new
    };
    let new = record(strip_equal_fields(live, object));
    assert_eq!(
        new,
        record((without_managed_fields(live), without_managed_fields(object))),
        "stripping equal fields does not change the result"
    );
    new
}

#[test]
fn apply_matches_golden_files() {
    let mut seen = 0;
    for line in include_str!("../../../tests/golden/patch.jsonl").lines() {
        let run: Value = serde_json::from_str(line).unwrap();
        if run["op"] != "ssa" {
            continue;
        }
        seen += 1;
        let mut live: Option<Value> = None;
        for (i, step) in run["steps"].as_array().unwrap().iter().enumerate() {
            let label = format!("{} step {i}", run["name"]);
            let object = &step["obj"];
            let gvk = Gvk::from_api_version(
                object["apiVersion"].as_str().unwrap(),
                object["kind"].as_str().unwrap(),
            );
            let writer = FieldWriter {
                ignored_fields: &[],
                ..FieldWriter::new(&gvk, step["manager"].as_str().unwrap(), "", NOW)
            };
            let result = match step["do"].as_str().unwrap() {
                "apply" => apply_as(
                    live.as_ref(),
                    object,
                    &writer,
                    step["force"].as_bool().unwrap(),
                ),
                _ => Ok(simulate_update(
                    live.as_ref().unwrap_or(&json!({})),
                    object,
                    &writer,
                )),
            };
            match (result, step["error"].as_str()) {
                (Err(e), Some(expected)) => {
                    assert_eq!(e.to_string(), expected, "{label}");
                    assert_causes_match(&e, &step["errorObj"]["ErrStatus"]["details"]["causes"]);
                }
                (Ok(new), None) => {
                    let mut stripped = without_managed_fields(&new);
                    let expected = &step["live"];
                    let expected_entries: Vec<Value> = step["managedFields"]
                        .as_array()
                        .cloned()
                        .unwrap_or_default();
                    assert_eq!(entries_without_time(&new), expected_entries, "{label}");
                    stripped["metadata"] = expected["metadata"].clone();
                    assert_eq!(&stripped, expected, "{label}");
                    live = Some(new);
                }
                (actual, expected) => panic!("{label}: got {actual:?}, want {expected:?}"),
            }
        }
    }
    assert_eq!(seen, 33);
}

fn assert_causes_match(error: &ApplyError, expected: &Value) {
    let ApplyError::Conflicts { causes, .. } = error else {
        return;
    };
    let mut actual: Vec<_> = causes
        .iter()
        .map(|c| (c.field.clone(), c.message.clone()))
        .collect();
    let text = |c: &Value, f: &str| c[f].as_str().unwrap().to_owned();
    let mut expected: Vec<_> = expected
        .as_array()
        .unwrap()
        .iter()
        .map(|c| (text(c, "field"), text(c, "message")))
        .collect();
    actual.sort();
    expected.sort();
    assert_eq!(actual, expected);
}

fn recorded_requests() -> impl Iterator<Item = Value> {
    include_str!("../../../tests/golden/managed.jsonl")
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
}

/// Compares with the managed fields that a real kube-apiserver recorded for new objects.
#[test]
fn creation_is_owned_by_its_manager() {
    let mut seen = 0;
    for case in recorded_requests().filter(|c| c["op"] == "create") {
        seen += 1;
        let object = &case["object"];
        let gvk = Gvk::from_api_version(
            object["apiVersion"].as_str().unwrap(),
            object["kind"].as_str().unwrap(),
        );
        let mut new = without_managed_fields(object);
        crate::patch::update_managed_fields(
            None,
            &mut new,
            &gvk,
            "goldenclient",
            Operation::Update,
            "",
            NOW,
        );
        assert_eq!(
            entries_without_time(&new),
            entries_without_time(object),
            "{}",
            case["name"]
        );
    }
    assert_eq!(seen, 9);
}

/// Replays requests for one Deployment that were sent to a real kube-apiserver. They cover
/// defaults, updates, the status subresource and a reset of the managed fields.
#[test]
fn deployment_ownership_matches_recorded_kube_apiserver() {
    let mut live: Option<Value> = None;
    for case in recorded_requests()
        .filter(|c| c["op"] != "create" && c["path"].as_str().unwrap().contains("/deployments/s"))
    {
        let name = &case["name"];
        let response = &case["resp"];
        let subresource = if case["path"].as_str().unwrap().ends_with("/status") {
            "status"
        } else {
            ""
        };
        let gvk = Gvk::from_api_version("apps/v1", "Deployment");
        let manager = case["manager"].as_str().unwrap();
        let writer = FieldWriter::new(&gvk, manager, subresource, "2026-11-23T18:01:09Z");
        if case["op"] == "update" {
            if case["code"] == 200 {
                let mut new = without_managed_fields(response);
                new["metadata"]["managedFields"] =
                    case["body"]["metadata"]["managedFields"].clone();
                crate::patch::managed::update(live.as_ref(), &mut new, &writer);
                assert_eq!(
                    entries_without_time(&new),
                    entries_without_time(response),
                    "{name}"
                );
                live = Some(response.clone());
            }
            continue;
        }
        match apply_as(
            live.as_ref(),
            &case["body"],
            &writer,
            case["force"].as_bool().unwrap(),
        ) {
            Err(e) => {
                assert_eq!(
                    e.to_string(),
                    response["message"].as_str().unwrap(),
                    "{name}"
                );
                assert_eq!(
                    u64::from(e.code().http()),
                    case["code"].as_u64().unwrap(),
                    "{name}"
                );
            }
            Ok(new) => {
                assert_eq!(
                    entries_without_time(&new),
                    entries_without_time(response),
                    "{name}"
                );
                if live.is_some() {
                    assert_eq!(new["spec"], response["spec"], "{name}");
                    assert_eq!(
                        new["metadata"].get("labels"),
                        response["metadata"].get("labels"),
                        "{name}"
                    );
                }
                live = Some(response.clone());
            }
        }
    }
    assert!(live.is_some());
}

#[test]
fn oldest_update_managers_are_merged() {
    let gvk = Gvk::from_api_version("v1", "ConfigMap");
    let mut live =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {}});
    let mut old = None;
    for i in 0..14 {
        live["data"][format!("k{i:02}")] = "v".into();
        let now = format!("2026-01-01T00:00:{i:02}Z");
        crate::patch::update_managed_fields(
            old.as_ref(),
            &mut live,
            &gvk,
            &format!("u{i:02}"),
            Operation::Update,
            "",
            &now,
        );
        old = Some(live.clone());
    }
    let managers: Vec<_> = entries_without_time(&live)
        .iter()
        .map(|e| e["manager"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(managers[0], "ancient-changes");
    assert_eq!(managers.len(), 10);
    assert_eq!(managers[9], "u13");
    let ancient = &entries_without_time(&live)[0]["fieldsV1"]["f:data"];
    assert!(
        (0..5).all(|i| ancient.get(format!("f:k{i:02}")).is_some()),
        "{ancient}"
    );
}

#[test]
fn untracked_objects_stay_untracked() {
    let gvk = Gvk::from_api_version("v1", "ConfigMap");
    let old = json!({"metadata": {"name": "c"}, "data": {"a": "1"}});
    let mut new = json!({"metadata": {"name": "c"}, "data": {"a": "2"}});
    crate::patch::update_managed_fields(
        Some(&old),
        &mut new,
        &gvk,
        "m",
        Operation::Update,
        "",
        NOW,
    );
    assert_eq!(new["metadata"].get("managedFields"), None);
    // Malformed managed fields are discarded, and the write succeeds.
    let broken = json!({
        "metadata": { "name": "c", "managedFields": [{ "operation": "Nope" }] },
        "data": { "a": "1" },
    });
    crate::patch::update_managed_fields(
        Some(&broken),
        &mut new,
        &gvk,
        "m",
        Operation::Update,
        "",
        NOW,
    );
    assert_eq!(new, json!({"metadata": {"name": "c"}, "data": {"a": "2"}}));
}

/// Fields that client-side apply set are no conflict for a server-side apply by kubectl, but they
/// are for any other manager.
#[test]
fn kubectl_migrates_from_client_side_apply_without_conflict() {
    let gvk = Gvk::from_api_version("v1", "ConfigMap");
    let last_applied =
        r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"c"},"data":{"a":"1"}}"#;
    let mut live = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "data": { "a": "1" },
        "metadata": { "name": "c", "annotations": { LAST_APPLIED_ANNOTATION: last_applied } },
    });
    crate::patch::update_managed_fields(
        None,
        &mut live,
        &gvk,
        "kubectl-client-side-apply",
        Operation::Update,
        "",
        NOW,
    );
    let config = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": "c" },
        "data": { "a": "2" },
    });
    let error = apply(Some(&live), &config, &gvk, "other", false, NOW).unwrap_err();
    assert_eq!(
        error.to_string(),
        "Apply failed with 1 conflict: conflict with \"kubectl-client-side-apply\" using v1: \
         .data.a"
    );
    let migrated = apply(Some(&live), &config, &gvk, "kubectl", false, NOW).unwrap();
    assert_eq!(migrated["data"]["a"], "2");
    let annotation: Value = serde_json::from_str(
        migrated["metadata"]["annotations"][LAST_APPLIED_ANNOTATION]
            .as_str()
            .unwrap(),
    )
    .unwrap();
    assert_eq!(annotation, config);
    // A field that changed after the client-side apply conflicts for kubectl too.
    live["data"]["a"] = "9".into();
    assert!(apply(Some(&live), &config, &gvk, "kubectl", false, NOW).is_err());
}

#[test]
fn custom_resources_merge_by_their_schema() {
    let schema = json!({
        "type": "object",
        "properties": {
            "apiVersion": { "type": "string" },
            "kind": { "type": "string" },
            "metadata": { "type": "object" },
            "spec": {
                "type": "object",
                "properties": {
                    "items": {
                        "type": "array",
                        "x-kubernetes-list-type": "map",
                        "x-kubernetes-list-map-keys": ["name"],
                        "items": {
                            "type": "object",
                            "properties": {
                                "name": { "type": "string" },
                                "v": { "type": "integer" },
                            },
                        },
                    },
                    "tags": {
                        "type": "array",
                        "x-kubernetes-list-type": "set",
                        "items": { "type": "string" },
                    },
                    "free": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
                },
            },
        },
    });
    let gvk = Gvk::from_api_version("ex.com/v1", "Foo");
    let foo = |spec: Value| {
        json!({
            "apiVersion": "ex.com/v1",
            "kind": "Foo",
            "metadata": { "name": "h", "labels": { "a": "b" } },
            "spec": spec,
        })
    };
    let writer = |manager| FieldWriter::new(&gvk, manager, "", NOW).with_schema(&schema);
    let first = apply_as(
        None,
        &foo(json!({"items": [{"name": "a", "v": 1}], "tags": ["t", "u"], "free": {"x": [1]}})),
        &writer("m"),
        false,
    )
    .unwrap();
    let second = apply_as(
        Some(&first),
        &foo(json!({"items": [{"name": "c"}], "tags": ["w", "u"]})),
        &writer("m2"),
        false,
    )
    .unwrap();
    assert_eq!(
        second["spec"],
        json!({
            "items": [{ "name": "a", "v": 1 }, { "name": "c" }],
            "tags": ["t", "w", "u"],
            "free": { "x": [1] },
        })
    );
    let fields = &entries_without_time(&second)[1]["fieldsV1"];
    assert_eq!(
        fields["f:spec"],
        json!({
            "f:items": { "k:{\"name\":\"c\"}": { ".": {}, "f:name": {} } },
            "f:tags": { "v:\"u\"": {}, "v:\"w\"": {} },
        })
    );
    assert_eq!(fields["f:metadata"], json!({"f:labels": {"f:a": {}}}));
    let unknown = apply_as(None, &foo(json!({"nope": 1})), &writer("m"), false).unwrap_err();
    assert_eq!(
        unknown.to_string(),
        "failed to create typed patch object (/h; ex.com/v1, Kind=Foo): .spec.nope: field not \
         declared in schema"
    );
    assert_eq!(unknown.code(), Code::Internal);
}
