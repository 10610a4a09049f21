//! Seeded faults: they hit an operator's requests, spare those of its test, and are logged.

use std::sync::Arc;

use http::{Method, Request};
use kontiki_apiserver::{SEEDED_KINDS, SeededFaultSettings, SeededFaults};
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::until;
use tempfile::NamedTempFile;

use crate::common::{Pki, Server, config};
use crate::fault_leases::{STREAMED, THINGS, define_things, named};
use crate::helpers::{SECRETS, assert_rejected};

/// Starts a server on which the first request or event of each sequence is hit, then the third, and
/// so on. Also returns its log.
async fn start(kinds: &[&str], user: Option<&str>) -> (Server, NamedTempFile) {
    let log = NamedTempFile::new().unwrap();
    let selected = SEEDED_KINDS
        .iter()
        .filter(|kind| kinds.contains(&kind.name));
    let settings = SeededFaultSettings {
        seed: 7,
        test_name: String::new(),
        kinds: selected.collect(),
        percent: 100,
        user: user.map(str::to_owned),
    };
    let faults = SeededFaults::open(settings, log.path()).unwrap();
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    config.security.seeded_faults = Some(Arc::new(faults));
    (Server::start_with(pki, kv, config).await, log)
}

/// Waits until the log contains `text`, and returns its number of lines.
async fn wait_for_line(log: &NamedTempFile, text: &str) -> usize {
    let read = || std::fs::read_to_string(log.path()).unwrap();
    until(text, || read().contains(text)).await;
    read().lines().count()
}

fn controlled_by(api_version: &str, kind: &str, name: &str) -> Value {
    let owner = json!({
        "apiVersion": api_version,
        "kind": kind,
        "name": "owner",
        "uid": "1",
        "controller": true,
    });
    json!({"metadata": {"name": name, "ownerReferences": [owner]}})
}

#[tokio::test]
async fn only_successful_writes_of_a_controller_lose_their_response() {
    let (server, log) = start(&["lost-response"], None).await;
    define_things(&server).await;
    server.must_create(THINGS, named("a")).await;
    server
        .must_create(SECRETS, controlled_by("apps/v1", "StatefulSet", "a"))
        .await;

    let child = controlled_by("example.com/v1", "Thing", "b");
    assert_rejected(server.post(SECRETS, &child).await, 504, "seed 7");
    for _ in 0..2 {
        assert_eq!(server.post(SECRETS, &child).await.0, 409);
    }
    assert_eq!(server.put(&format!("{SECRETS}/b"), &child).await.0, 200);
    let status = format!("{THINGS}/a/status");
    assert_eq!(
        server.merge_patch(&status, &json!({"status": {}})).await.0,
        504
    );
    wait_for_line(&log, "Z lost-response create secrets default/b #1 seed=7").await;
    assert_eq!(
        wait_for_line(&log, "patch things.example.com/status a #1").await,
        2
    );
}

#[tokio::test]
async fn conflict_hits_a_status_update_and_spares_its_retry() {
    let (server, _log) = start(&["error-409"], None).await;
    define_things(&server).await;
    server.must_create(THINGS, named("a")).await;
    for (path, expected) in [("a", 200), ("a/status", 409), ("a/status", 200)] {
        let path = format!("{THINGS}/{path}");
        let (_, mut thing) = server.get(&path).await;
        thing["status"] = json!({"ready": true});
        assert_eq!(server.put(&path, &thing).await.0, expected, "{path}");
    }
}

#[tokio::test]
async fn throttling_spares_updates_of_the_test_and_clients_in_the_process() {
    let (server, _log) = start(&["error-429"], None).await;
    let (code, headers, _) = server
        .send(Method::POST, SECRETS, &[], named("a").to_string())
        .await;
    assert_eq!(code, 429);
    assert_eq!(headers["retry-after"], "1");
    let secret = server.must_create(SECRETS, named("a")).await;
    assert_eq!(server.put(&format!("{SECRETS}/a"), &secret).await.0, 200);

    let connection = server.handle.local_connector().connect_as_server();
    let list = Request::get(SECRETS)
        .body(axum::body::Body::empty())
        .unwrap();
    assert_eq!(connection.send(list).await.unwrap().status(), 200);
}

#[tokio::test]
async fn any_request_of_the_named_user_can_fail() {
    let (server, _log) = start(&["error-500"], Some("bob")).await;
    assert_eq!(server.get(SECRETS).await.0, 200);
    let response = server
        .send_as("bob", Method::GET, SECRETS, Value::Null)
        .await;
    assert_rejected(response, 500, "seed 7");
}

#[tokio::test]
async fn watch_delivers_the_event_that_is_hit() {
    for kind in ["watch-lag", "watch-cut", "watch-expired"] {
        let (server, log) = start(&[kind], None).await;
        let mut watch = server.watch(&format!("{SECRETS}?{STREAMED}")).await;
        assert_eq!(watch.next_event().await.0, "BOOKMARK");
        server.must_create(SECRETS, named("a")).await;
        assert_eq!(watch.next_event().await.1, "a");
        wait_for_line(&log, &format!("{kind} watch secrets default/a #1")).await;
        server.must_create(SECRETS, named("b")).await;
        let next = watch.next().await;
        match kind {
            "watch-lag" => assert_eq!(next.unwrap()["type"], "ADDED"),
            "watch-cut" => assert_eq!(next, None),
            _ => assert_eq!(next.unwrap()["object"]["code"], 410),
        }
    }
}

#[tokio::test]
async fn namespace_is_logged_by_its_name() {
    let (server, log) = start(&["error-500"], Some("bob")).await;
    for subresource in ["", "/status"] {
        let path = format!("/api/v1/namespaces/default{subresource}");
        server.send_as("bob", Method::GET, &path, Value::Null).await;
        wait_for_line(&log, &format!("get namespaces{subresource} default #1")).await;
    }
}
