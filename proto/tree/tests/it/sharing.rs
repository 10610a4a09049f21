//! Clones share their contents, and unparsed maps stay unparsed.

use allocation_counter::measure;
use kontiki_tree::{Map, Value, json};

fn pod() -> Value {
    let container = |n| json!({"name": format!("c{n}"), "image": "x".repeat(100)});
    let containers: Value = (0..100).map(container).collect();
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": containers}})
}

#[test]
fn a_change_copies_only_its_path() {
    let pod = pod();
    let mut copy = Value::Null;
    assert_eq!(measure(|| copy = pod.clone()).count_total, 0);
    let change = || copy["metadata"]["labels"]["app"] = json!("db");
    assert_eq!(measure(change).count_total, 3);
    assert_eq!(pod["metadata"]["labels"]["app"], "web");
    let spec = |pod: &Value| pod["spec"].as_object().unwrap().clone();
    assert!(spec(&pod).is_same(&spec(&copy)));
}

#[test]
fn an_unparsed_map_is_printed_and_compared_as_text() {
    let text = r#"{"f:spec":{"f:replicas":{}}}"#;
    let map = Map::unparsed(text);
    let entry = json!({"fieldsV1": map});
    assert_eq!(entry.to_string(), format!(r#"{{"fieldsV1":{text}}}"#));
    assert_eq!(entry, json!({"fieldsV1": Map::unparsed(text)}));
    assert!(!map.is_empty());
    assert!(!map.is_parsed());

    assert_eq!(entry["fieldsV1"]["f:spec"], json!({"f:replicas": {}}));
    assert!(map.is_parsed());
    assert!(Map::unparsed("{}").is_empty());
}
