//! The encodings that are cached beside an object's JSON: they equal a fresh encoding, are shared
//! by all readers, and follow changes of the object and of its schema.

use bytes::Bytes;
use http::Method;
use kontiki_apiserver::MemoryAllowance;
use kontiki_base::object::Gvk;
use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_registry::protobuf;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{Server, rv};
use crate::scale::{WIDGETS, start_with_widgets, widget};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Three such objects are a list of several chunks.
const BYTES: usize = 50_000;

async fn create_config_map(server: &Server, name: &str) -> Value {
    let data = json!({"k": "é\"\n", "long": "v".repeat(BYTES)});
    let object = json!({"metadata": {"name": name, "labels": {"app": "a"}}, "data": data});
    server.must_create(CONFIG_MAPS, object).await
}

async fn get_protobuf(server: &Server, path: &str) -> Bytes {
    let accept = [("accept", protobuf::MEDIA_TYPE)];
    let (code, _, body) = server.send(Method::GET, path, &accept, "").await;
    assert_eq!(code, 200, "{path}: {body:?}");
    body
}

fn kind_of(object: &Value) -> Gvk {
    let text = |key: &str| object[key].as_str().unwrap();
    Gvk::from_api_version(text("apiVersion"), text("kind"))
}

/// Compares the bytes of a get or a list with the encoding of its JSON.
async fn assert_matches_json(server: &Server, path: &str) {
    let body = get_protobuf(server, path).await;
    let mut json = server.get(path).await.1;
    // The server's own writes change the revision of a list.
    if json["items"].is_array() {
        json["metadata"] = protobuf::decode(&body).unwrap().1["metadata"].take();
    }
    let expected = protobuf::encode(&kind_of(&json), &json).unwrap();
    assert!(body == expected, "{path}");
}

#[tokio::test]
async fn gets_and_lists_match_their_json_with_and_without_the_cache() {
    let server = Server::start().await;
    for name in ["a", "b", "c"] {
        create_config_map(&server, name).await;
    }
    for (version, encoding_bytes) in [("1", 1 << 20), ("2", 1 << 20), ("3", 0)] {
        server.handle.set_memory_allowance(MemoryAllowance {
            event_bytes: 1 << 20,
            encoding_bytes,
            exhausted: false,
        });
        let patch = json!({"data": {"version": version}});
        let patched = server
            .merge_patch(&format!("{CONFIG_MAPS}/a"), &patch)
            .await;
        assert_eq!(patched.0, 200);
        for suffix in ["", "/a", "?limit=1", "?labelSelector=missing", ""] {
            assert_matches_json(&server, &format!("{CONFIG_MAPS}{suffix}")).await;
        }
    }
}

#[tokio::test]
async fn each_version_of_a_kind_has_its_own_encoding() {
    let server = Server::start().await;
    let path = |version| {
        format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers")
    };
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3});
    let object = json!({"metadata": {"name": "a"}, "spec": spec});
    server.must_create(&path("v2"), object).await;
    for version in ["v2", "v1", "v2", "v1"] {
        assert_matches_json(&server, &path(version)).await;
    }
}

#[tokio::test]
async fn watch_events_match_their_json() {
    let server = Server::start().await;
    let start = rv(&server.get(CONFIG_MAPS).await.1);
    for name in ["a", "b"] {
        create_config_map(&server, name).await;
    }
    let relabel = json!({"metadata": {"labels": {"app": "b"}}});
    server
        .merge_patch(&format!("{CONFIG_MAPS}/a"), &relabel)
        .await;
    server.delete(&format!("{CONFIG_MAPS}/b"), &json!({})).await;
    // The same change modifies an object for one watcher, and deletes it for the other.
    for (selector, third) in [("app", "MODIFIED"), ("app=a", "DELETED")] {
        let path =
            format!("{CONFIG_MAPS}?watch=true&resourceVersion={start}&labelSelector={selector}");
        let mut watch = server.watch(&path).await;
        let mut expected = Vec::new();
        for event_type in ["ADDED", "ADDED", third, "DELETED"] {
            let event = watch.next().await.unwrap();
            assert_eq!(event["type"], event_type);
            let kind = kind_of(&event["object"]);
            let message = protobuf::encode_message(&kind, &event["object"]).unwrap();
            expected.extend(protobuf::watch_frame(event_type, &kind, &message));
        }
        let frames = get_protobuf(&server, &format!("{path}&timeoutSeconds=1")).await;
        assert!(frames == expected, "{selector}");
    }
}

#[tokio::test]
async fn gets_lists_and_watches_share_one_encoding() {
    let server = Server::start().await;
    create_config_map(&server, "a").await;
    // This list loads the watch cache.
    server.get(CONFIG_MAPS).await;
    let before = server.handle.memory_usage().object_bytes;
    for suffix in ["?watch=true&timeoutSeconds=1", "", "/a"] {
        get_protobuf(&server, &format!("{CONFIG_MAPS}{suffix}")).await;
        let added = server.handle.memory_usage().object_bytes - before;
        assert_eq!(added / BYTES, 1, "{suffix}: {added} bytes");
    }
}

#[tokio::test]
async fn masked_custom_resource_follows_a_new_default() {
    let server = start_with_widgets().await;
    server.must_create(WIDGETS, widget("a", json!({}))).await;
    // This list loads the watch cache.
    server.get(WIDGETS).await;
    let client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let get_spec = async || {
        let mut request = tonic::Request::new(api::GetRequest {
            r#ref: Some(api::ObjectRef {
                resource: Some(api::Resource {
                    group: "example.com".into(),
                    version: "v1".into(),
                    resource: "widgets".into(),
                }),
                namespace: "default".into(),
                name: "a".into(),
                subresource: String::new(),
            }),
            revision: 0,
        });
        let mask = "spec".parse().unwrap();
        request.metadata_mut().insert("kontiki-fields", mask);
        let object = client.clone().get(request).await.unwrap().into_inner();
        serde_json::from_slice::<Value>(&object.raw).unwrap()["spec"].take()
    };
    assert_eq!(get_spec().await, json!({}));

    let spec = json!({"type": "object", "properties": {"size": {"type": "integer", "default": 3}}});
    let path = "/spec/versions/0/schema/openAPIV3Schema/properties";
    let patch = json!([{"op": "add", "path": path, "value": {"spec": spec}}]);
    let crd = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com";
    let (code, response) = server
        .patch(crd, "application/json-patch+json", &patch)
        .await;
    assert_eq!(code, 200, "{response}");
    eventually("the object has the default", async || {
        get_spec().await == json!({"size": 3})
    })
    .await;
}

#[tokio::test]
async fn go_client_gets_protobuf_unless_the_resource_is_custom() {
    let server = start_with_widgets().await;
    create_config_map(&server, "a").await;
    server.must_create(WIDGETS, widget("a", json!({}))).await;
    let accept = [(
        "accept",
        "application/vnd.kubernetes.protobuf,application/json",
    )];
    for (path, media_type) in [
        (CONFIG_MAPS, protobuf::MEDIA_TYPE),
        (WIDGETS, "application/json"),
    ] {
        for suffix in ["", "/a", "?watch=true&timeoutSeconds=1"] {
            let path = format!("{path}{suffix}");
            let (code, headers, _) = server.send(Method::GET, &path, &accept, "").await;
            let content_type = headers["content-type"].to_str().unwrap();
            assert_eq!(code, 200, "{path}");
            assert!(
                content_type.starts_with(media_type),
                "{path}: {content_type}"
            );
        }
    }
}

#[tokio::test]
async fn replicas_share_memory_and_are_served_as_they_were_created() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let server = Server::start().await;
    let account = json!({"metadata": {"name": "default"}});
    server
        .must_create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    let start = rv(&server.get(PODS).await.1);
    let mut watch = server
        .watch(&format!("{PODS}?watch=true&resourceVersion={start}"))
        .await;
    let before = server.handle.memory_usage().object_bytes;
    let args = Vec::from_iter((0..1_000).map(|index| format!("--option-{index}")));
    let container = json!({"name": "c", "image": "i", "args": args});
    let mut created = Vec::new();
    for index in 10..50 {
        let spec = json!({"containers": [container.clone()]});
        let pod = json!({"metadata": {"name": format!("web-{index}")}, "spec": spec});
        let pod = server.must_create(PODS, pod).await;
        assert_eq!(watch.next().await.unwrap()["object"], pod);
        created.push(pod);
    }
    let added = server.handle.memory_usage().object_bytes - before;
    let json_bytes: usize = created.iter().map(|pod| pod.to_string().len()).sum();
    assert!(added < json_bytes / 4, "{added} of {json_bytes} bytes");

    let listed = server.get(PODS).await.1;
    for (index, pod) in created.iter().enumerate() {
        for part in ["metadata", "spec", "status"] {
            assert_eq!(listed["items"][index][part], pod[part]);
        }
    }
    assert_matches_json(&server, PODS).await;
}
