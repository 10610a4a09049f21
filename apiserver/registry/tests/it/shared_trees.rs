//! A write to a stored object leaves alone what it does not change.

use kontiki_base::limits;
use kontiki_registry::before_write::prepare_update;
use kontiki_registry::decode::{FieldValidation, decode_patched};
use kontiki_registry::json::{min_json_len, nesting_depth};
use kontiki_registry::partial_json::Fields;
use kontiki_registry::patch::{self, FieldWriter, managed};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::write_preconditions::is_no_op;
use kontiki_tree::{Value, json};

const NOW: &str = "2026-01-01T00:00:00Z";

/// Returns the JSON of a pod with one manager.
fn stored_pod() -> Vec<u8> {
    let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p", "namespace": "n", "uid": "u", "resourceVersion": "1", "labels": {"a": "b"}},
        "spec": {"containers": [{"name": "c", "image": "i"}], "nodeSelector": {"a": "b"}},
    });
    (pods.strategy.defaults)(&mut pod);
    managed::update(
        None,
        &mut pod,
        &FieldWriter::new(&pods.gvk(), "creator", "", NOW),
    );
    pod["status"] = json!({"phase": "Pending"});
    pod.to_json()
}

fn patched(old: &Value, change: &Value, subresource: &str) -> Value {
    let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
    let merged = patch::merge(old, change).unwrap();
    let decoded = decode_patched(
        &pods,
        old,
        merged,
        String::new,
        &[],
        FieldValidation::Strict,
    );
    let mut new = decoded.unwrap().object;
    prepare_update(&pods, &mut new, old, pods.subresource(subresource), NOW).unwrap();
    let gvk = pods.gvk();
    managed::update(
        Some(old),
        &mut new,
        &FieldWriter::new(&gvk, "other", subresource, NOW),
    );
    new
}

#[test]
fn status_update_shares_the_spec_and_parses_no_container_or_foreign_field_set() {
    let old = Fields::STORED_POD.parse(&stored_pod()).unwrap();
    let new = patched(&old, &json!({"status": {"message": "m"}}), "status");
    assert!(!is_no_op(&new, &old));
    assert!(min_json_len(&new) <= new.to_json().len());
    assert_eq!(
        nesting_depth(&new),
        nesting_depth(&new.to_string().parse().unwrap())
    );
    assert!(new["spec"].is_same(&old["spec"]));
    let container = &new["spec"]["containers"][0];
    assert!(!container.as_object().unwrap().is_parsed());
    let creator = &new["metadata"]["managedFields"][0];
    assert_eq!(creator["manager"], "creator");
    assert!(!creator["fieldsV1"].as_object().unwrap().is_parsed());
}

#[test]
fn unparsed_parts_give_the_same_result_as_parsed_ones() {
    let stored = stored_pod();
    for (change, subresource) in [
        (json!({"status": {"message": "m"}}), "status"),
        (json!({"metadata": {"labels": {"a": "c"}}}), ""),
        (json!({"metadata": {"labels": null}}), ""),
        (json!({"metadata": {"annotations": {"a": "\""}}}), ""),
        (json!({"spec": {"activeDeadlineSeconds": 5}}), ""),
        (
            json!({"spec": {"containers": [{"name": "c", "image": "j"}]}}),
            "",
        ),
        (
            json!({"spec": {"containers": []}, "status": {"podIP": "10.0.0.1"}}),
            "status",
        ),
    ] {
        let [lazy, eager] = [Fields::STORED_POD, Fields::All]
            .map(|fields| patched(&fields.parse(&stored).unwrap(), &change, subresource));
        assert_eq!(lazy.to_string(), eager.to_string(), "{change}");
    }
}

#[test]
fn braces_in_an_unparsed_string_do_not_count_as_objects() {
    let container = json!({"name": "c", "args": ["{".repeat(limits::MAX_BODY_OBJECTS + 1)]});
    let stored = json!({"spec": {"containers": [container]}}).to_json();
    let old = Fields::STORED_POD.parse(&stored).unwrap();
    let copy = json!([{"op": "copy", "from": "/spec/containers/0", "path": "/spec/containers/-"}]);
    let new = patch::json(&old, &copy).unwrap();
    assert_eq!(new["spec"]["containers"][1], container);
}
