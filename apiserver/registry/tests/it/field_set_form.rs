//! Field sets are written as upstream writes them.

use kontiki_base::object::Gvk;
use kontiki_registry::patch::{FieldWriter, managed};
use kontiki_tree::{Value, json};

fn fields_of(mut object: Value) -> Value {
    let text = |name: &str| object[name].as_str().unwrap();
    let gvk = Gvk::from_api_version(text("apiVersion"), text("kind"));
    let writer = FieldWriter::new(&gvk, "m", "", "2026-01-01T00:00:00Z");
    managed::update(None, &mut object, &writer);
    object["metadata"]["managedFields"][0]["fieldsV1"].take()
}

#[test]
fn raw_extension_is_owned_as_a_whole() {
    let fields = fields_of(json!({
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "metadata": {"name": "a"},
        "data": {"spec": {"replicas": 1}},
    }));
    assert_eq!(fields["f:data"], json!({}));
}

#[test]
fn keys_and_items_have_the_escapes_of_go() {
    let fields = fields_of(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "a", "finalizers": ["a&b"]},
        "spec": {"containers": [{"name": "<c>"}]},
    }));
    assert!(fields["f:metadata"]["f:finalizers"][r#"v:"a\u0026b""#].is_object());
    assert!(fields["f:spec"]["f:containers"][r#"k:{"name":"\u003cc\u003e"}"#].is_object());
}
