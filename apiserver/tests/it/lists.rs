//! List requests: consistent pagination, `resourceVersionMatch`, selectors, and response formats
//! such as Table.

use http::Method;
use kontiki_tree::{Value, json};

use crate::common::{Server, rv};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn create_config_maps(server: &Server, count: usize) {
    for i in 0..count {
        let labels = json!({"parity": if i % 2 == 0 { "even" } else { "odd" }});
        let (code, _) = server
            .post(
                CONFIG_MAPS,
                &json!({"metadata": {"name": format!("c{i:02}"), "labels": labels}}),
            )
            .await;
        assert_eq!(code, 201);
    }
}

fn names(list: &Value) -> Vec<String> {
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|o| o["metadata"]["name"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn pages_show_one_revision() {
    let server = Server::start().await;
    create_config_maps(&server, 7).await;
    let (_, first) = server.get(&format!("{CONFIG_MAPS}?limit=3")).await;
    assert_eq!(first["metadata"]["remainingItemCount"], 4);
    // Later pages must not show writes made after the first page.
    server
        .delete(&format!("{CONFIG_MAPS}/c05"), &Value::Null)
        .await;
    server
        .post(CONFIG_MAPS, &json!({"metadata": {"name": "c035"}}))
        .await;
    let mut all_names = names(&first);
    let mut token = first["metadata"]["continue"].as_str().unwrap().to_owned();
    loop {
        let (code, page) = server
            .get(&format!("{CONFIG_MAPS}?limit=3&continue={token}"))
            .await;
        assert_eq!((code, rv(&page)), (200, rv(&first)));
        all_names.extend(names(&page));
        match page["metadata"]["continue"].as_str() {
            Some(next) => token = next.to_owned(),
            None => break,
        }
    }
    assert_eq!(all_names, ["c00", "c01", "c02", "c03", "c04", "c05", "c06"]);
}

#[tokio::test]
async fn pages_are_filled_with_objects_that_match_the_selector() {
    let server = Server::start().await;
    create_config_maps(&server, 9).await;
    let (_, first) = server
        .get(&format!(
            "{CONFIG_MAPS}?limit=3&labelSelector=parity%3Deven"
        ))
        .await;
    assert_eq!(names(&first), ["c00", "c02", "c04"]);
    assert!(first["metadata"]["remainingItemCount"].is_null());
    let token = first["metadata"]["continue"].as_str().unwrap();
    let (_, rest) = server
        .get(&format!(
            "{CONFIG_MAPS}?limit=3&labelSelector=parity%3Deven&continue={token}"
        ))
        .await;
    assert_eq!(names(&rest), ["c06", "c08"]);
    let (_, by_name) = server
        .get(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Dc03"))
        .await;
    assert_eq!(names(&by_name), ["c03"]);
    let (_, all_namespaces) = server.get("/api/v1/configmaps?labelSelector=parity").await;
    assert_eq!(names(&all_namespaces).len(), 9);
    assert_eq!(
        server
            .get(&format!("{CONFIG_MAPS}?fieldSelector=data.k%3Dv"))
            .await
            .0,
        400
    );
}

#[tokio::test]
async fn list_honors_resource_version_match() {
    let server = Server::start().await;
    create_config_maps(&server, 2).await;
    let (_, before) = server.get(CONFIG_MAPS).await;
    server
        .delete(&format!("{CONFIG_MAPS}/c00"), &Value::Null)
        .await;
    let revision = rv(&before);
    let (_, exact) = server
        .get(&format!(
            "{CONFIG_MAPS}?resourceVersion={revision}&resourceVersionMatch=Exact"
        ))
        .await;
    assert_eq!((names(&exact), rv(&exact)), (names(&before), revision));
    let (_, newer) = server
        .get(&format!("{CONFIG_MAPS}?resourceVersion={revision}"))
        .await;
    assert!(rv(&newer) > revision && names(&newer) == ["c01"]);
    let (code, future) = server
        .get(&format!(
            "{CONFIG_MAPS}?resourceVersion={}",
            revision + 1000
        ))
        .await;
    assert_eq!(
        (code, &future["details"]["causes"][0]["reason"]),
        (504, &json!("ResourceVersionTooLarge"))
    );
    assert_eq!(
        server
            .get(&format!("{CONFIG_MAPS}?resourceVersionMatch=Exact"))
            .await
            .0,
        422
    );
}

#[tokio::test]
async fn compacted_continue_token_returns_a_new_token() {
    use kontiki_base::kv::Kv as _;
    let server = Server::start().await;
    create_config_maps(&server, 5).await;
    let (_, first) = server.get(&format!("{CONFIG_MAPS}?limit=2")).await;
    create_extra_config_map(&server).await;
    server
        .kv
        .compact(server.kv.revisions().revision)
        .await
        .unwrap();
    let token = first["metadata"]["continue"].as_str().unwrap();
    let (code, expired) = server
        .get(&format!("{CONFIG_MAPS}?limit=2&continue={token}"))
        .await;
    assert_eq!((code, &expired["reason"]), (410, &json!("Expired")));
    let next = expired["metadata"]["continue"].as_str().unwrap();
    let (code, rest) = server.get(&format!("{CONFIG_MAPS}?continue={next}")).await;
    assert_eq!(
        (code, names(&rest)),
        (
            200,
            vec!["c02".to_owned(), "c03".into(), "c04".into(), "z".into()]
        )
    );
    assert_eq!(
        server
            .get(&format!(
                "{CONFIG_MAPS}?resourceVersion=2&resourceVersionMatch=Exact"
            ))
            .await
            .0,
        410
    );
}

#[tokio::test]
async fn continue_token_expires_after_five_minutes_and_resumes_at_latest() {
    use base64::Engine as _;
    let server = Server::start().await;
    create_config_maps(&server, 6).await;
    let (_, first) = server.get(&format!("{CONFIG_MAPS}?limit=2")).await;
    server
        .delete(&format!("{CONFIG_MAPS}/c03"), &Value::Null)
        .await;
    let base64 = base64::engine::general_purpose::URL_SAFE_NO_PAD;
    // Make the token six minutes old.
    let mut token: Value = serde_json::from_slice(
        &base64
            .decode(first["metadata"]["continue"].as_str().unwrap())
            .unwrap(),
    )
    .unwrap();
    token["since"] = (token["since"].as_i64().unwrap() - 360).into();
    let old_token = base64.encode(token.to_string());
    let (code, expired) = server
        .get(&format!("{CONFIG_MAPS}?limit=2&continue={old_token}"))
        .await;
    assert_eq!((code, &expired["reason"]), (410, &json!("Expired")));
    // The token in the error continues at the latest revision, and all its pages share that
    // revision.
    let mut next = expired["metadata"]["continue"].as_str().unwrap().to_owned();
    let mut found = Vec::new();
    let mut revisions = Vec::new();
    while !next.is_empty() {
        let (code, page) = server
            .get(&format!("{CONFIG_MAPS}?limit=2&continue={next}"))
            .await;
        assert_eq!(code, 200, "{page}");
        found.extend(names(&page));
        revisions.push(rv(&page));
        let remaining = page["metadata"]["remainingItemCount"].as_u64().unwrap_or(0);
        assert_eq!(usize::try_from(remaining).unwrap() + found.len(), 3);
        next = page["metadata"]["continue"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
    }
    assert_eq!(found, ["c02", "c04", "c05"]);
    assert!(
        revisions[0] > rv(&first) && revisions.iter().all(|r| *r == revisions[0]),
        "{revisions:?}"
    );
}

async fn create_extra_config_map(server: &Server) {
    assert_eq!(
        server
            .post(CONFIG_MAPS, &json!({"metadata": {"name": "z"}}))
            .await
            .0,
        201
    );
}

#[tokio::test]
async fn large_list_is_streamed_completely() {
    let server = Server::start().await;
    let blob = "x".repeat(40_000);
    for i in 0..6 {
        server
            .post(
                CONFIG_MAPS,
                &json!({"metadata": {"name": format!("big{i}")}, "data": {"k": blob}}),
            )
            .await;
    }
    let (code, list) = server.get(CONFIG_MAPS).await;
    assert_eq!(
        (code, names(&list).len(), &list["kind"]),
        (200, 6, &json!("ConfigMapList"))
    );
    assert!(
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .all(|o| o["data"]["k"].as_str().unwrap().len() == 40_000)
    );
}

#[tokio::test]
async fn list_is_served_as_table_metadata_and_yaml() {
    let server = Server::start().await;
    create_config_maps(&server, 2).await;
    let get = |accept: &'static str| {
        let server = &server;
        async move {
            let (code, _, body) = server
                .send(Method::GET, CONFIG_MAPS, &[("accept", accept)], "")
                .await;
            (
                code,
                serde_json::from_slice::<Value>(&body).unwrap_or_default(),
            )
        }
    };
    let (code, table) = get("application/json;as=Table;v=v1;g=meta.k8s.io,application/json").await;
    assert_eq!((code, &table["kind"]), (200, &json!("Table")));
    assert_eq!(table["rows"].as_array().unwrap().len(), 2);
    let (code, partial) =
        get("application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io").await;
    assert_eq!(
        (code, &partial["items"][0]["kind"]),
        (200, &json!("PartialObjectMetadata"))
    );
    assert!(partial["items"][0]["data"].is_null());
    assert_eq!(
        get("application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io")
            .await
            .0,
        406
    );
    let (code, headers, body) = server
        .send(
            Method::GET,
            &format!("{CONFIG_MAPS}/c00"),
            &[("accept", "application/yaml")],
            "",
        )
        .await;
    assert_eq!(
        (code, headers["content-type"].to_str().unwrap()),
        (200, "application/yaml")
    );
    assert!(
        String::from_utf8(body.to_vec())
            .unwrap()
            .contains("name: c00")
    );
}

#[tokio::test]
async fn collections_are_deleted_by_selector() {
    let server = Server::start().await;
    create_config_maps(&server, 6).await;
    let (code, deleted) = server
        .delete(
            &format!("{CONFIG_MAPS}?labelSelector=parity%3Dodd"),
            &Value::Null,
        )
        .await;
    assert_eq!(
        (code, names(&deleted)),
        (200, vec!["c01".to_owned(), "c03".into(), "c05".into()])
    );
    assert_eq!(
        names(&server.get(CONFIG_MAPS).await.1),
        ["c00", "c02", "c04"]
    );
    assert_eq!(
        server.delete("/api/v1/configmaps", &Value::Null).await.0,
        405
    );
}

#[tokio::test]
async fn large_list_is_chunked_and_equal_in_every_format() {
    let server = Server::start().await;
    for i in 0..5 {
        let data = json!({"text": format!("[{}]\n\n", "x".repeat(40_000))});
        assert_eq!(
            server
                .post(
                    CONFIG_MAPS,
                    &json!({"metadata": {"name": format!("c{i}")}, "data": data})
                )
                .await
                .0,
            201
        );
    }
    let get = async |accept: &str| {
        let (code, headers, body) = server
            .send(Method::GET, CONFIG_MAPS, &[("accept", accept)], "")
            .await;
        assert_eq!(
            (code, headers.get("content-length")),
            (200, None),
            "{accept}"
        );
        body
    };
    let json = async |accept: &str| serde_json::from_slice::<Value>(&get(accept).await).unwrap();
    let plain = json("application/json").await;
    assert_eq!(names(&plain), ["c0", "c1", "c2", "c3", "c4"]);
    assert_eq!(
        json("application/json;pretty=1").await["items"],
        plain["items"]
    );
    assert_eq!(
        yaml_serde::from_slice::<Value>(&get("application/yaml").await).unwrap()["items"],
        plain["items"]
    );
    let (_, decoded) =
        kontiki_registry::protobuf::decode(&get("application/vnd.kubernetes.protobuf").await)
            .unwrap();
    assert_eq!(
        (&decoded["items"], rv(&decoded) >= rv(&plain)),
        (&plain["items"], true)
    );
    assert_eq!(
        names(&json("application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io").await),
        names(&plain)
    );
    let table = json("application/json;as=Table;v=v1;g=meta.k8s.io").await;
    assert_eq!(
        (
            &table["columnDefinitions"][0]["name"],
            &table["rows"][4]["cells"][0]
        ),
        (&json!("Name"), &json!("c4"))
    );
    // Compact rows are copied from the cached JSON, and pretty ones are built from parsed objects.
    for include in ["None", "Metadata", "Object"] {
        let rows = async |parameters: &str| {
            let accept = format!("application/json;as=Table;v=v1;g=meta.k8s.io{parameters}");
            let path = format!("{CONFIG_MAPS}?includeObject={include}");
            let headers = [("accept", accept.as_str())];
            let (_, _, body) = server.send(Method::GET, &path, &headers, "").await;
            let mut rows = serde_json::from_slice::<Value>(&body).unwrap()["rows"].take();
            for row in rows.as_array_mut().unwrap() {
                assert!(row["cells"][2].take().is_string(), "the age may differ");
            }
            rows
        };
        assert_eq!(rows("").await, rows(";pretty=1").await, "{include}");
    }
}

#[tokio::test]
async fn listing_events_does_not_load_them_into_memory() {
    const EVENTS: &str = "/api/v1/namespaces/default/events";
    const NOTE_BYTES: usize = 500_000;
    let server = Server::start().await;
    let event = json!({
        "metadata": {"name": "e"},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"},
        "message": "x".repeat(NOTE_BYTES),
    });
    server.must_create(EVENTS, event).await;
    let before = server.handle.memory_usage().object_bytes;
    for query in [
        "",
        "resourceVersion=0",
        "fieldSelector=involvedObject.name%3Dp",
    ] {
        let (_, list) = server.get(&format!("{EVENTS}?{query}")).await;
        assert_eq!(names(&list), ["e"], "{query}");
    }
    assert!(server.handle.memory_usage().object_bytes < before + NOTE_BYTES);
}
