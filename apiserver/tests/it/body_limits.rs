//! Malicious request bodies are rejected with a response of bounded size.

use http::Method;
use kontiki_base::limits;
use kontiki_tree::{Value, json};

use crate::common::Server;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn deeply_nested_yaml_is_rejected_by_create_and_apply() {
    let server = Server::start().await;
    let body = format!("a: {}", "[".repeat(2 << 20));
    let apply = format!("{CONFIG_MAPS}/a?fieldManager=m");
    for (method, path, content_type) in [
        (Method::POST, CONFIG_MAPS, "application/yaml"),
        (Method::PATCH, &apply, "application/apply-patch+yaml"),
    ] {
        let (code, _, response) = server
            .send(
                method,
                path,
                &[("content-type", content_type)],
                body.clone(),
            )
            .await;
        assert!(
            code == 400 && String::from_utf8_lossy(&response).contains("exceeded max depth of 128"),
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn status_for_thousands_of_controller_owners_is_bounded() {
    let server = Server::start().await;
    let owner = |i: usize| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "name": format!("p{i}"),
            "uid": format!("u{i}"),
            "controller": true,
        })
    };
    let owners: Vec<Value> = (0..2_400).map(owner).collect();
    let (code, status) = server
        .post(
            CONFIG_MAPS,
            &json!({"metadata": {"name": "a", "ownerReferences": owners}}),
        )
        .await;
    assert_eq!(
        (code, status["details"]["causes"].as_array().unwrap().len()),
        (422, limits::MAX_FIELD_ERRORS)
    );
    assert!(status.to_string().len() < 1 << 20);
}
