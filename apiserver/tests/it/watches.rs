//! Watch requests: initial events, ordering, selectors, bookmarks, and compacted history.

use std::time::Duration;

use kontiki_tree::{Value, json};

use crate::common::{Server, rv};
use crate::connections::start_with_clock;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn create_config_map(server: &Server, name: &str, label: &str) -> i64 {
    let (code, object) = server
        .post(
            CONFIG_MAPS,
            &json!({"metadata": {"name": name, "labels": {"w": label}}}),
        )
        .await;
    assert_eq!(code, 201);
    rv(&object)
}

#[tokio::test]
async fn watch_delivers_changes_in_order_after_a_list() {
    let server = Server::start().await;
    create_config_map(&server, "before", "1").await;
    let (_, list) = server.get(CONFIG_MAPS).await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={}",
            rv(&list)
        ))
        .await;
    assert_eq!(watch.code, 200);
    let created = create_config_map(&server, "a", "1").await;
    let (_, patched) = server
        .merge_patch(&format!("{CONFIG_MAPS}/a"), &json!({"data": {"k": "v"}}))
        .await;
    server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    assert_eq!(
        watch.next_event().await,
        ("ADDED".into(), "a".into(), created)
    );
    assert_eq!(
        watch.next_event().await,
        ("MODIFIED".into(), "a".into(), rv(&patched))
    );
    let (kind, name, revision) = watch.next_event().await;
    assert_eq!((kind.as_str(), name.as_str()), ("DELETED", "a"));
    assert!(
        revision > rv(&patched),
        "a deletion carries its own revision"
    );
}

#[tokio::test]
async fn selector_turns_label_changes_into_added_and_deleted_events() {
    let server = Server::start().await;
    let (_, list) = server.get(CONFIG_MAPS).await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&labelSelector=w%3D1&resourceVersion={}",
            rv(&list)
        ))
        .await;
    create_config_map(&server, "a", "1").await;
    for label in ["2", "1"] {
        server
            .merge_patch(
                &format!("{CONFIG_MAPS}/a"),
                &json!({"metadata": {"labels": {"w": label}}}),
            )
            .await;
    }
    create_config_map(&server, "other", "9").await;
    server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    let mut received = Vec::new();
    for _ in 0..4 {
        let event = watch.next().await.unwrap();
        received.push((
            event["type"].as_str().unwrap().to_owned(),
            event["object"]["metadata"]["labels"]["w"]
                .as_str()
                .unwrap()
                .to_owned(),
        ));
    }
    let expected = [
        ("ADDED", "1"),
        ("DELETED", "1"),
        ("ADDED", "1"),
        ("DELETED", "1"),
    ];
    assert_eq!(
        received,
        expected.map(|(a, b)| (a.to_owned(), b.to_owned()))
    );
}

#[tokio::test]
async fn watch_without_resource_version_sends_initial_events() {
    let server = Server::start().await;
    create_config_map(&server, "a", "1").await;
    create_config_map(&server, "b", "1").await;
    for rv in ["", "&resourceVersion=0"] {
        let mut watch = server
            .watch(&format!(
                "{CONFIG_MAPS}?watch=1{rv}&allowWatchBookmarks=true"
            ))
            .await;
        assert_eq!(watch.next_event().await.1, "a");
        assert_eq!(watch.next_event().await.1, "b");
        let bookmark = watch.next().await.unwrap();
        assert_eq!(
            (
                &bookmark["type"],
                &bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"]
            ),
            (&json!("BOOKMARK"), &json!("true"))
        );
    }
    let query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&\
        allowWatchBookmarks=true&timeoutSeconds=1";
    let mut watch = server
        .watch(&format!("{CONFIG_MAPS}?watch=1&{query}"))
        .await;
    let mut kinds = Vec::new();
    while let Some(event) = watch.next().await {
        kinds.push(event["type"].as_str().unwrap().to_owned());
    }
    assert_eq!(kinds, ["ADDED", "ADDED", "BOOKMARK"]);
}

#[tokio::test]
async fn bookmarks_advance_without_changes_to_the_resource() {
    let (server, clock) = start_with_clock().await;
    clock.stop_after(Duration::ZERO);
    let (_, list) = server.get(CONFIG_MAPS).await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={}&allowWatchBookmarks=true&timeoutSeconds=4",
            rv(&list)
        ))
        .await;
    let (_, other) = server
        .post(
            "/api/v1/namespaces",
            &json!({"metadata": {"name": "elsewhere"}}),
        )
        .await;
    // The bookmark is due two seconds before the timeout.
    clock.stop_after(Duration::from_secs(3));
    let (kind, _, revision) = watch.next_event().await;
    clock.resume();
    assert_eq!(kind, "BOOKMARK");
    assert!(revision >= rv(&other) && rv(&other) > rv(&list));
    while let Some(event) = watch.next().await {
        assert_eq!(event["type"], "BOOKMARK");
    }
}

#[tokio::test]
async fn expired_resource_version_is_reported_as_an_error_event() {
    let server = Server::start().await;
    create_config_map(&server, "a", "1").await;
    use kontiki_base::kv::Kv as _;
    server
        .kv
        .compact(server.kv.revisions().revision)
        .await
        .unwrap();
    // Jobs have not been requested before, so their watch cache starts now, after the history was
    // compacted.
    let mut watch = server
        .watch("/apis/batch/v1/namespaces/default/jobs?watch=1&resourceVersion=1")
        .await;
    assert_eq!(watch.code, 200);
    let error = watch.next().await.unwrap();
    assert_eq!(
        (
            &error["type"],
            &error["object"]["code"],
            &error["object"]["reason"]
        ),
        (&json!("ERROR"), &json!(410), &json!("Expired"))
    );
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn events_older_than_the_cache_come_from_the_store() {
    let server = Server::start().await;
    let (_, before) = server.get("/api/v1/namespaces").await;
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let (code, created) = server
        .post(
            roles,
            &json!({"metadata": {"name": "r", "labels": {"l": "1"}}, "rules": []}),
        )
        .await;
    assert_eq!(code, 201);
    let (_, patched) = server
        .merge_patch(
            &format!("{roles}/r"),
            &json!({"metadata": {"labels": {"l": "2"}}}),
        )
        .await;
    server.delete(&format!("{roles}/r"), &Value::Null).await;
    // Roles have not been listed yet, so their watch cache starts here, after the writes above.
    let mut unfiltered = server
        .watch(&format!("{roles}?watch=1&resourceVersion={}", rv(&before)))
        .await;
    assert_eq!(
        unfiltered.next_event().await,
        ("ADDED".into(), "r".into(), rv(&created))
    );
    assert_eq!(
        unfiltered.next_event().await,
        ("MODIFIED".into(), "r".into(), rv(&patched))
    );
    assert_eq!(unfiltered.next_event().await.0, "DELETED");
    let mut filtered = server
        .watch(&format!(
            "{roles}?watch=1&labelSelector=l%3D1&resourceVersion={}",
            rv(&before)
        ))
        .await;
    assert_eq!(filtered.next_event().await.0, "ADDED");
    assert_eq!(
        filtered.next_event().await,
        ("DELETED".into(), "r".into(), rv(&patched))
    );
    let (_, live) = server
        .post(roles, &json!({"metadata": {"name": "q"}, "rules": []}))
        .await;
    assert_eq!(
        unfiltered.next_event().await,
        ("ADDED".into(), "q".into(), rv(&live)),
        "the watch continues with live events"
    );
}

#[tokio::test]
async fn watch_is_served_as_protobuf_frames() {
    use http::Method;
    let server = Server::start().await;
    create_config_map(&server, "a", "1").await;
    let accept = [("accept", "application/vnd.kubernetes.protobuf")];
    let path = format!("{CONFIG_MAPS}?watch=1&allowWatchBookmarks=true&timeoutSeconds=1");
    let (code, headers, body) = server.send(Method::GET, &path, &accept, "").await;
    assert_eq!(
        (code, headers["content-type"].to_str().unwrap()),
        (200, "application/vnd.kubernetes.protobuf;stream=watch")
    );
    let mut rest = &body[..];
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let (length, tail) = rest.split_at(4);
        let (frame, tail) = tail.split_at(u32::from_be_bytes(length.try_into().unwrap()) as usize);
        frames.push(frame);
        rest = tail;
    }
    assert_eq!(frames.len(), 2, "expected the object and then a bookmark");
    assert!(frames[0].starts_with(b"\x0a\x05ADDED") && frames[1].starts_with(b"\x0a\x08BOOKMARK"));
    let contains_text = |frame: &[u8], text: &str| {
        frame
            .windows(text.len())
            .any(|part| part == text.as_bytes())
    };
    assert!(
        contains_text(frames[0], "k8s\0") && contains_text(frames[1], "k8s.io/initial-events-end")
    );
    let (code, _, _) = server
        .send(Method::GET, &path, &[("accept", "application/yaml")], "")
        .await;
    assert_eq!(code, 406);
}

#[tokio::test]
async fn watch_selects_one_object_by_name() {
    let server = Server::start().await;
    let revision = create_config_map(&server, "a", "1").await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&fieldSelector=metadata.name%3Da&resourceVersion={revision}"
        ))
        .await;
    create_config_map(&server, "b", "1").await;
    server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    let (kind, name, _) = watch.next_event().await;
    assert_eq!((kind.as_str(), name.as_str()), ("DELETED", "a"));
    let mut legacy = server
        .watch("/api/v1/watch/namespaces/default/configmaps?timeoutSeconds=1")
        .await;
    assert_eq!(legacy.next_event().await.1, "b");
    assert_eq!(legacy.next().await, None);
}

#[tokio::test]
async fn watch_delivers_every_event_of_a_transaction() {
    use kontiki_proto::api::resources_client::ResourcesClient;
    use kontiki_proto::api::{self};
    let server = Server::start().await;
    let (_, list) = server.get(CONFIG_MAPS).await;
    let mut watch = server
        .watch(&format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={}",
            rv(&list)
        ))
        .await;
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let resource = Some(api::Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "configmaps".into(),
    });
    let create = |name: &str| api::Write {
        write: Some(api::write::Write::Create(api::CreateRequest {
            resource: resource.clone(),
            namespace: "default".into(),
            object: Some(api::Object {
                raw: json!({"metadata": {"name": name}}).to_string().into(),
                ..Default::default()
            }),
            ..Default::default()
        })),
    };
    let writes = vec![create("x"), create("y"), create("z")];
    let response = client
        .transact(api::TransactRequest {
            writes,
            options: None,
        })
        .await
        .unwrap()
        .into_inner();
    for name in ["x", "y", "z"] {
        assert_eq!(
            watch.next_event().await,
            ("ADDED".into(), name.into(), response.revision)
        );
    }
}
