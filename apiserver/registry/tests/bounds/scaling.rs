//! Tests for requests that would take quadratic work, or produce a response of quadratic size, if
//! they were handled naively.

use std::sync::Arc;

use kontiki_base::limits;
use kontiki_base::object::Gvk;
use kontiki_registry::authz::User;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::patch::{self, ApplyError, Operation};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::selector::{FieldSelector, LabelSelector};
use kontiki_registry::status::Status;
use kontiki_registry::validation::field_value::FieldValue;
use kontiki_registry::validation::pod::resources;
use kontiki_registry::{json, protobuf};
use kontiki_tree::{Value, json};

pub(crate) const NOW: &str = "2026-01-01T00:00:00Z";

fn core_resource_type(plural: &str) -> Arc<ResourceType> {
    Registry::builtin().resource("", "v1", plural).unwrap()
}

pub(crate) fn create(resource_type: &ResourceType, object: &mut Value) -> Result<(), Status> {
    let user = User::default();
    before_write::prepare_create(
        resource_type,
        object,
        &CreateContext {
            uid: "u".into(),
            now: NOW,
            user: &user,
            is_by_controller: false,
            name_suffix: "abcde",
            namespace: "n",
        },
    )
}

/// Asserts that `work` allocates about four times as much for four times the size, not sixteen
/// times.
#[track_caller]
pub(crate) fn assert_linear(size: usize, work: impl Fn(usize)) {
    // The first run builds lazily initialized tables.
    work(1);
    let [small, large] =
        [size, 4 * size].map(|size| allocation_counter::measure(|| work(size)).bytes_total);
    assert!(
        large < 6 * small,
        "{small} bytes for size {size}, but {large} bytes for four times that size"
    );
}

fn map_of(count: usize, entry: impl Fn(usize) -> (String, Value)) -> Value {
    Value::Object((0..count).map(entry).collect())
}

fn widget(spec: Value) -> Value {
    let mut widget =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}});
    widget["spec"] = spec;
    widget
}

fn apply(live: Option<&Value>, config: &Value, manager: &str) -> Result<Value, ApplyError> {
    patch::apply(
        live,
        config,
        &Gvk::from_api_version("example.com/v1", "Widget"),
        manager,
        false,
        NOW,
    )
}

fn managed_fields_entries(operation: &str, count: usize) -> Value {
    let entry = |i: usize| {
        let fields = json!({"f:spec": {format!("f:k{i}"): {}}});
        json!({
            "manager": format!("m{i}"),
            "operation": operation,
            "apiVersion": "v1",
            "fieldsType": "FieldsV1",
            "fieldsV1": fields,
        })
    };
    (0..count).map(entry).collect()
}

#[test]
fn controller_owners_are_reported_in_linear_space() {
    let resource_type = core_resource_type("configmaps");
    assert_linear(150, |size| {
        let owner = |i: usize| {
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "name": format!("p{i}"),
                "uid": "u",
                "controller": true,
            })
        };
        let mut object = json!({
            "metadata": {
                "name": "a",
                "ownerReferences": (0..=size).map(owner).collect::<Value>(),
            },
        });
        assert_eq!(
            create(&resource_type, &mut object).unwrap_err().http_code,
            422
        );
    });
}

#[test]
fn status_reports_a_limited_number_of_errors() {
    let labels = map_of(20_000, |i| (format!("invalid {i}"), json!("")));
    let status = create(
        &core_resource_type("configmaps"),
        &mut json!({"metadata": {"name": "a", "labels": labels}}),
    )
    .unwrap_err();
    assert!(status.message.ends_with(", and more errors]"));
    assert_eq!(
        status.details.unwrap().causes.len(),
        limits::MAX_FIELD_ERRORS
    );
}

#[test]
fn status_truncates_names_paths_values_and_details() {
    let long = "é".repeat(1 << 20);
    let mut errors = Errors::default();
    errors.invalid(
        &Path::new("a").key(&long).index(0),
        long.as_str(),
        long.as_str(),
    );
    errors.invalid(&Path::new("b"), json!([long]), "");
    for status in [
        Status::invalid_kind("", "Kind", &long, &errors),
        Status::bad_request(long.as_str()),
        Status::internal(&long),
    ] {
        assert!(status.to_json().to_string().len() < 3 * limits::MAX_STATUS_MESSAGE_BYTES);
    }
}

#[test]
fn update_reports_new_error_when_error_list_is_full() {
    let resource_type = core_resource_type("configmaps");
    let old = json!({
        "metadata": { "name": "a", "namespace": "n" },
        "data": map_of(200, |i| (format!("invalid {i}"), json!(""))),
    });
    let update = |path: &[&str]| {
        let mut new = old.clone();
        json::set_at(&mut new, path, json!("x"));
        before_write::prepare_update(&resource_type, &mut new, &old, None, NOW)
            .map_err(|status| status.http_code)
    };
    assert_eq!(update(&["metadata", "labels", "a"]), Ok(()));
    assert_eq!(update(&["data", "z invalid"]), Err(422));
}

#[test]
fn object_too_large_after_defaulting_is_rejected_before_validation() {
    let mut pod =
        json!({"metadata": {"name": "a"}, "spec": {"containers": vec![json!({}); 40_000]}});
    assert_eq!(
        create(&core_resource_type("pods"), &mut pod)
            .unwrap_err()
            .http_code,
        413
    );
}

#[test]
fn apply_does_not_copy_a_long_key_for_each_field_below_it() {
    assert_linear(200, |size| {
        let config = |value: i32| {
            widget(
                json!({"k".repeat(100 * size): map_of(size, |i| (format!("k{i}"), json!(value)))}),
            )
        };
        let live = apply(None, &config(1), "a").unwrap();
        apply(Some(&live), &config(2), "a").unwrap();
        apply(Some(&live), &config(2), "b").unwrap_err();
    });
}

#[test]
fn apply_does_not_copy_a_value_for_each_level_above_it() {
    assert_linear(25, |size| {
        let wide = map_of(10 * size, |i| (format!("k{i}"), json!(1)));
        let config = widget((0..size).fold(wide, |inner, _| Value::from_iter([("a", inner)])));
        let live = apply(None, &config, "a").unwrap();
        apply(Some(&live), &config, "a").unwrap();
    });
}

#[test]
fn apply_takes_a_few_times_the_memory_of_its_configuration() {
    let chain = (0..50).fold(json!(1), |inner, _| Value::from_iter([("a", inner)]));
    let config = widget(map_of(40, |i| (format!("k{i}"), chain.clone())));
    apply(None, &config, "a").unwrap();
    let text = config.to_string();
    let one_copy = allocation_counter::measure(|| drop(text.parse::<Value>())).bytes_max;
    let peak = allocation_counter::measure(|| drop(apply(None, &config, "a"))).bytes_max;
    assert!(
        peak < 8 * one_copy,
        "{peak} bytes for a configuration of {one_copy}"
    );
}

#[test]
fn merging_old_updaters_loses_no_field() {
    let old = widget(map_of(30, |i| (format!("k{i}"), json!(1))));
    let mut new = old.clone();
    new["metadata"]["managedFields"] = managed_fields_entries("Update", 30);
    // The entry that old updaters are merged into is not the oldest one.
    new["metadata"]["managedFields"][0]["manager"] = json!("a");
    new["metadata"]["managedFields"][1]["manager"] = json!("ancient-changes");
    patch::update_managed_fields(
        Some(&old),
        &mut new,
        &Gvk::from_api_version("v1", "Widget"),
        "a",
        Operation::Update,
        "",
        NOW,
    );
    let entries = json::list_at(&new, &["metadata", "managedFields"]);
    let owned: usize = entries
        .iter()
        .map(|entry| entry["fieldsV1"]["f:spec"].as_object().unwrap().len())
        .sum();
    assert_eq!((entries.len(), owned), (10, 30));
}

#[test]
fn apply_reports_a_limited_number_of_conflicts() {
    let config = |value: i32| widget(map_of(1_000, |i| (format!("k{i}"), json!(value))));
    let live = apply(None, &config(1), "a").unwrap();
    let Err(ApplyError::Conflicts { message, causes }) = apply(Some(&live), &config(2), "b") else {
        panic!("no conflict")
    };
    assert_eq!(causes.len(), limits::MAX_FIELD_ERRORS);
    assert!(
        message.starts_with("Apply failed with 1000 conflicts")
            && message.ends_with("\nand 900 more"),
        "{message}"
    );
}

#[test]
fn apply_reports_a_limited_number_of_unknown_fields() {
    let mut config = map_of(1_000, |i| (format!("k{i}"), json!(1)));
    config["apiVersion"] = json!("v1");
    config["kind"] = json!("Pod");
    let error = patch::apply(
        None,
        &config,
        &Gvk::from_api_version("v1", "Pod"),
        "a",
        false,
        NOW,
    )
    .unwrap_err();
    assert_eq!(
        error.to_string().matches("field not declared").count(),
        limits::MAX_FIELD_ERRORS
    );
}

#[test]
fn many_field_managers_take_linear_work() {
    assert_linear(200, |size| {
        let mut live = widget(map_of(size, |i| (format!("k{i}"), json!(1))));
        let old = live.clone();
        live["metadata"]["managedFields"] = managed_fields_entries("Apply", size);
        apply(Some(&live), &widget(json!({"other": 1})), "m0").unwrap();
        live["metadata"]["managedFields"] = managed_fields_entries("Update", size);
        patch::update_managed_fields(
            Some(&old),
            &mut live,
            &Gvk::from_api_version("v1", "Widget"),
            "a",
            Operation::Update,
            "",
            NOW,
        );
    });
}

#[test]
fn selectors_are_limited_in_length_and_requirement_count() {
    let resource_type = core_resource_type("pods");
    let terms = |count: usize| vec!["metadata.name!=a"; count].join(",");
    let too_long = format!("metadata.name=a{}", " ".repeat(limits::MAX_SELECTOR_BYTES));
    for (text, is_accepted) in [
        (terms(limits::MAX_SELECTOR_TERMS), true),
        (terms(limits::MAX_SELECTOR_TERMS + 1), false),
        (too_long, false),
    ] {
        assert_eq!(LabelSelector::parse(&text).is_ok(), is_accepted);
        assert_eq!(
            FieldSelector::parse(&resource_type, &text).is_ok(),
            is_accepted
        );
    }
}

#[test]
fn protobuf_messages_and_embedded_json_share_the_object_limit() {
    // Field 2 of a PodSpec is a container.
    let containers = [0x12, 0x00].repeat(limits::MAX_BODY_OBJECTS);
    assert_eq!(
        protobuf::decode_message(&Gvk::from_api_version("v1", "PodSpec"), &containers),
        Err(protobuf::DecodeError::TooManyValues)
    );
    let gvk = Gvk::from_api_version("apps/v1", "ControllerRevision");
    let body = protobuf::encode(
        &gvk,
        &json!({"data": {"a": vec![json!({}); limits::MAX_BODY_OBJECTS]}}),
    )
    .unwrap();
    assert!(
        protobuf::decode(&body)
            .map(drop)
            .unwrap_err()
            .to_string()
            .contains("more than 100000 objects")
    );
}

#[test]
fn init_containers_after_sidecars_take_linear_work() {
    assert_linear(100, |count| {
        let sidecars = (0..count).map(|i| {
            json!({
                "restartPolicy": "Always",
                "resources": { "limits": { format!("a.io/r{i}"): "1" } },
            })
        });
        let spec = json!({
            "spec": {
                "initContainers": sidecars.chain((0..count).map(|_| json!({}))).collect::<Vec<_>>(),
            },
        });
        assert_eq!(
            resources::aggregate_container_resources(
                &FieldValue::from_field(&spec, "spec"),
                "limits"
            )
            .len(),
            count
        );
    });
}
