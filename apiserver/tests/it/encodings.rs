//! Response encodings and options: PartialObjectMetadata as protobuf, gzip, the `timeout`
//! parameter, and the storage version hash in discovery.

use std::io::Read as _;

use bytes::Buf as _;
use http::Method;
use kontiki_registry::protobuf;
use kontiki_tree::{Value, json};

use crate::common::Server;
use crate::scale::{WIDGETS, start_with_widgets, widget};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Returns the `Accept` header that client-go's metadata client sends.
fn accept_metadata(kind: &str, version: &str) -> String {
    format!(
        "{};as={kind};g=meta.k8s.io;v={version},\
         application/json;as={kind};g=meta.k8s.io;v={version}",
        protobuf::MEDIA_TYPE
    )
}

#[tokio::test]
async fn partial_object_metadata_is_served_as_protobuf() {
    let server = start_with_widgets().await;
    let mut expected = Vec::new();
    // Together these objects are large enough for the list to be streamed in several chunks.
    for name in ["a", "b", "c"] {
        expected.push(
            server
                .post(WIDGETS, &widget(name, json!({"text": "x".repeat(50_000)})))
                .await
                .1["metadata"]
                .take(),
        );
    }
    let get = async |path: &str, kind: &str, version: &str| {
        let (code, headers, body) = server
            .send(
                Method::GET,
                path,
                &[("accept", &accept_metadata(kind, version))],
                "",
            )
            .await;
        assert_eq!(code, 200, "{body:?}");
        assert!(
            headers["content-type"]
                .to_str()
                .unwrap()
                .starts_with(protobuf::MEDIA_TYPE)
        );
        body
    };
    for version in ["v1", "v1beta1"] {
        let (gvk, object) =
            protobuf::decode(&get(&format!("{WIDGETS}/a"), "PartialObjectMetadata", version).await)
                .unwrap();
        assert_eq!(
            (gvk.kind.as_str(), &object["metadata"]),
            ("PartialObjectMetadata", &expected[0])
        );
        for (query, count) in [("", 3), ("?limit=1", 1)] {
            let (gvk, list) = protobuf::decode(
                &get(
                    &format!("{WIDGETS}{query}"),
                    "PartialObjectMetadataList",
                    version,
                )
                .await,
            )
            .unwrap();
            assert_eq!(
                (gvk.kind.as_str(), gvk.version.as_str()),
                ("PartialObjectMetadataList", version)
            );
            let items: Vec<Value> = list["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|item| item["metadata"].clone())
                .collect();
            assert_eq!(items, expected[..count]);
            assert!(list["metadata"]["resourceVersion"].is_string());
        }
    }
    let mut events = get(
        &format!("{WIDGETS}?watch=true&timeoutSeconds=1"),
        "PartialObjectMetadata",
        "v1",
    )
    .await;
    for metadata in &expected {
        let length = events.get_u32() as usize;
        let event = events.split_to(length);
        // The enveloped object is the last field of an event.
        let start = event
            .windows(protobuf::MAGIC.len())
            .position(|window| window == protobuf::MAGIC)
            .unwrap();
        let (gvk, object) = protobuf::decode(&event[start..]).unwrap();
        assert_eq!(
            (gvk.kind.as_str(), &object["metadata"]),
            ("PartialObjectMetadata", metadata)
        );
    }
}

#[tokio::test]
async fn gzip_compresses_large_objects_and_lists_but_not_watches() {
    let server = Server::start().await;
    for (name, length) in [("large", 200_000), ("small", 1_000)] {
        assert_eq!(
            server
                .post(
                    CONFIG_MAPS,
                    &json!({"metadata": {"name": name}, "data": {"k": "x".repeat(length)}})
                )
                .await
                .0,
            201
        );
    }
    for (suffix, is_compressed) in [
        ("/large", true),
        ("", true),
        ("/small", false),
        ("?watch=true&timeoutSeconds=1", false),
    ] {
        let path = format!("{CONFIG_MAPS}{suffix}");
        let (_, headers, body) = server
            .send(Method::GET, &path, &[("accept-encoding", "gzip")], "")
            .await;
        assert_eq!(
            headers.contains_key("content-encoding"),
            is_compressed,
            "{path}"
        );
        if is_compressed {
            let (_, plain_headers, plain) = server.send(Method::GET, &path, &[], "").await;
            let mut inflated = Vec::new();
            flate2::read::GzDecoder::new(&body[..])
                .read_to_end(&mut inflated)
                .unwrap();
            assert!(inflated == plain && body.len() < plain.len() / 10, "{path}");
            assert!(
                headers["vary"] == "Accept-Encoding"
                    && !plain_headers.contains_key("content-encoding")
            );
        }
    }
}

#[tokio::test]
async fn timeout_that_is_not_positive_means_the_default() {
    let server = Server::start().await;
    for (timeout, code) in [
        ("0", 200),
        ("0s", 200),
        ("-1s", 200),
        ("30s", 200),
        ("5", 400),
    ] {
        assert_eq!(
            server
                .get(&format!("{CONFIG_MAPS}?timeout={timeout}"))
                .await
                .0,
            code,
            "{timeout}"
        );
    }
}

#[tokio::test]
async fn discovery_has_the_storage_version_hash_of_a_custom_resource() {
    let server = start_with_widgets().await;
    assert_eq!(
        server.get("/apis/example.com/v1").await.1["resources"][0]["storageVersionHash"],
        "gIwvi5rymmg="
    );
}

#[tokio::test]
async fn go_client_can_update_a_stateful_set_without_a_service_name() {
    const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
    let server = Server::start().await;
    let labels = json!({"app": "a"});
    let pod = json!({"containers": [{"name": "a", "image": "a"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let object = json!({"metadata": {"name": "a"}, "spec": spec});
    let mut object = server.must_create(STATEFUL_SETS, object).await;
    for (name, expected) in [("other", 422), ("", 200)] {
        object["spec"]["serviceName"] = json!(name);
        let (code, response) = server.put(&format!("{STATEFUL_SETS}/a"), &object).await;
        assert_eq!(code, expected, "{response}");
    }
}
