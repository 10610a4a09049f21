//! Tests that validation and warnings take linear work for long lists in built-in resources.

use kontiki_registry::resource_table::Registry;
use kontiki_registry::warnings;
use kontiki_tree::{Value, json};

use crate::scaling::{assert_linear, create};

fn list(size: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..size).map(item).collect()
}

fn assert_linear_validation(plural: &str, spec: impl Fn(usize) -> Value) {
    let resource_type = Registry::builtin().resource("", "v1", plural).unwrap();
    assert_linear(300, |size| {
        let mut object = json!({"metadata": {"name": "a"}, "spec": spec(size)});
        // Only the amount of work matters here, not whether the object is valid.
        drop(create(&resource_type, &mut object));
        warnings::for_object(&resource_type, &object);
    });
}

#[test]
fn pod_lists_take_linear_work() {
    assert_linear_validation(
        "pods",
        |size| json!({"containers": [{"env": list(size, |_| json!({"name": "a"}))}]}),
    );
    assert_linear_validation("pods", |size| {
        json!({
            "containers": [{
                "ports": list(size, |i| json!({ "name": format!("p{i}"), "containerPort": i })),
            }],
        })
    });
    assert_linear_validation("pods", |size| {
        json!({
            "volumes": [{
                "configMap": { "items": list(size, |_| json!({ "key": "a", "path": "a" })) },
            }],
        })
    });
    assert_linear_validation("pods", |size| {
        let named = |prefix: &str| {
            list(
                size,
                |i| json!({"name": format!("{prefix}{i}"), "mountPath": "/m", "devicePath": "/d"}),
            )
        };
        json!({"containers": [{"volumeMounts": named("m"), "volumeDevices": named("d")}]})
    });
}

#[test]
fn quota_scopes_take_linear_work() {
    assert_linear_validation("resourcequotas", |size| {
        let hard: Value = (0..size).map(|i| (format!("count/r{i}"), "1")).collect();
        json!({"scopes": vec!["Terminating"; size], "hard": hard})
    });
}
