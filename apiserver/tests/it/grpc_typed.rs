//! The typed gRPC services: readable objects, custom resources, field masks, compression, and the
//! exported `.proto` files.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use http::Method;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::{api, typed};
use kontiki_registry::protobuf;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use prost::Message as _;
use tonic::Code;

use crate::common::{BOB_TOKEN, Server, rv};
use crate::helpers::core_resource;
use crate::typed_client::TypedClient;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn widget_crd() -> Value {
    let text = json!({"type": "string"});
    let spec = json!({
        "size": {"type": "integer"},
        "ratio": {"type": "number"},
        "tags": {"type": "array", "items": text},
        "cost-center": text,
        "costCenter": text,
        "port": {"x-kubernetes-int-or-string": true},
        "parts": {"type": "object", "additionalProperties": {"type": "object", "properties": {"a": text}}},
        "grid": {"type": "array", "items": {"type": "array", "items": {"type": "integer"}}},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let schema = json!({
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": true,
        "properties": {"spec": {"type": "object", "required": ["tags"], "properties": spec}},
    });
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.my-shop.example"},
        "spec": {
            "group": "my-shop.example",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [version],
        },
    })
}

async fn start_with_widgets() -> Server {
    let server = Server::start().await;
    server.must_create(CRDS, widget_crd()).await;
    eventually("widgets are served", async || {
        server.get("/apis/my-shop.example/v1/widgets").await.0 == 200
    })
    .await;
    server
}

#[tokio::test]
async fn deployment_is_readable_and_apply_owns_only_what_it_sets() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let identity = json!({"name": "web", "namespace": "default"});
    let container = json!({"name": "a", "image": "a:1", "resources": {"limits": {"cpu": "100m"}}});
    let volume = json!({"name": "v", "volumeSource": {"emptyDir": {}}});
    let spec = json!({
        "selector": {"matchLabels": {"app": "web"}},
        "strategy": {"rollingUpdate": {"maxSurge": {"strVal": "50%"}}},
        "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [container], "volumes": [volume]},
        },
    });
    let request = json!({"object": {"metadata": identity, "spec": spec}});
    let created = client
        .call("apps.v1.Deployments/Create", request)
        .await
        .unwrap();
    let (_, stored) = server
        .get("/apis/apps/v1/namespaces/default/deployments/web")
        .await;
    for pointer in [
        "/metadata/creationTimestamp",
        "/spec/template/spec/containers",
    ] {
        assert_eq!(created.pointer(pointer), stored.pointer(pointer));
    }
    assert_eq!(
        stored["spec"]["strategy"]["rollingUpdate"]["maxSurge"],
        "50%"
    );
    assert_eq!(
        created["spec"]["template"]["spec"]["volumes"],
        json!([volume])
    );

    let watch = json!({"afterRevision": rv(&stored), "fields": ["spec.replicas"]});
    let mut events = client
        .open("apps.v1.Deployments/Watch", watch)
        .await
        .unwrap();
    let apply = json!({
        "object": {"metadata": identity, "spec": {"replicas": 0}},
        "options": {"fieldManager": "scaler"},
        "force": true,
    });
    let applied = client
        .call("apps.v1.Deployments/Apply", apply)
        .await
        .unwrap();
    let mut managers = applied["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter();
    let scaler = managers.find(|entry| entry["manager"] == "scaler").unwrap();
    assert_eq!(scaler["fieldsV1"], r#"{"f:spec":{"f:replicas":{}}}"#);
    let event = events.message().await.unwrap().unwrap();
    let metadata = json!({
        "name": "web",
        "namespace": "default",
        "resourceVersion": rv(&applied).to_string(),
        "selfLink": "partial: read with a field mask",
    });
    assert_eq!(
        event["object"],
        json!({"metadata": metadata, "spec": {"replicas": 0}})
    );

    let misspelled = client.call(
        "apps.v1.Deployments/List",
        json!({"fields": ["spec.replica"]}),
    );
    assert_eq!(misspelled.await.unwrap_err().code(), Code::InvalidArgument);
    let client = client.with("kontiki-fields", "spec");
    let misplaced = client.call("apps.v1.Deployments/List", json!({})).await;
    assert_eq!(misplaced.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn custom_resource_survives_a_round_trip_and_a_change_of_its_schema() {
    const WIDGETS: &str = "/apis/my-shop.example/v1/namespaces/default/widgets";
    let server = start_with_widgets().await;
    let client = TypedClient::admin(&server).await;
    let spec = json!({
        "size": 9_007_199_254_740_993_i64,
        "ratio": 0.5,
        "tags": [],
        "cost-center": "a",
        "costCenter": "b",
        "port": 80,
        "parts": {"x": {"a": "b"}},
        "grid": [[1], [2, 3]],
        "free": {"a": [null, true, {"b": 1}]},
    });
    let widget = json!({"metadata": {"name": "w"}, "spec": spec, "extra": {"a": 1}});
    server.must_create(WIDGETS, widget).await;
    let mut crd = server
        .get(&format!("{CRDS}/widgets.my-shop.example"))
        .await
        .1;
    let fields = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    crd.pointer_mut(fields).unwrap()["added"] = json!({"type": "string", "default": "new"});
    assert_eq!(
        server
            .put(&format!("{CRDS}/widgets.my-shop.example"), &crd)
            .await
            .0,
        200
    );
    let read = async || server.get(&format!("{WIDGETS}/w")).await.1;
    eventually("the new schema applies", async || {
        read().await["spec"]["added"] == "new"
    })
    .await;
    let before = read().await;

    let name = json!({"namespace": "default", "name": "w"});
    let mut typed = client
        .call("my_shop.example.v1.Widgets/Get", name)
        .await
        .unwrap();
    typed["metadata"]["labels"] = json!({"a": "b"});
    let update = client.call(
        "my_shop.example.v1.Widgets/Update",
        json!({"object": typed}),
    );
    update.await.unwrap();
    let after = read().await;
    assert_eq!(after["metadata"]["labels"], json!({"a": "b"}));
    assert_eq!(
        [&after["spec"], &after["extra"]],
        [&before["spec"], &before["extra"]]
    );
}

#[tokio::test]
async fn typed_calls_and_custom_schemas_need_authorization() {
    let server = start_with_widgets().await;
    let anonymous = TypedClient::connect(server.grpc_channel(None).await).await;
    assert!(
        anonymous
            .pool
            .get_service_by_name("kontiki.my_shop.example.v1.Widgets")
            .is_none()
    );
    let bob = anonymous.with("authorization", &format!("Bearer {BOB_TOKEN}"));
    let metadata = json!({"name": "a", "namespace": "default"});
    let pod = json!({"namespace": "default", "pod": "a"});
    let secrets = json!({"resource": {"resource": "secrets"}});
    for (method, request) in [
        ("core.v1.Secrets/Get", metadata.clone()),
        ("core.v1.Secrets/Watch", json!({})),
        (
            "core.v1.Secrets/Create",
            json!({"object": {"metadata": metadata}}),
        ),
        (
            "core.v1.ServiceAccounts/CreateToken",
            json!({"object": {"metadata": metadata}}),
        ),
        ("api.v1.Watches/Watch", json!({"selections": [secrets]})),
        ("api.v1.Streams/Log", pod.clone()),
        ("api.v1.Streams/Exec", json!({"start": pod})),
        ("api.v1.Streams/Attach", json!({"start": pod})),
        ("api.v1.Streams/PortForward", json!({"start": pod})),
        (
            "api.v1.Streams/Proxy",
            json!({"ref": {"resource": {"resource": "nodes"}, "name": "a"}}),
        ),
    ] {
        let error = bob.call(method, request).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied, "{method}: {error}");
    }
    let discovery = anonymous
        .call("api.v1.Discovery/ListResourceTypes", json!({}))
        .await;
    assert_eq!(discovery.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn role_binding_allows_a_get_of_its_namespace_but_no_list() {
    let server = Server::start().await;
    let binding = json!({
        "metadata": {"name": "bob"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    server.must_create(bindings, binding).await;
    let anonymous = TypedClient::connect(server.grpc_channel(None).await).await;
    let bob = anonymous.with("authorization", &format!("Bearer {BOB_TOKEN}"));
    let get = async || {
        bob.call("core.v1.Namespaces/Get", json!({"name": "default"}))
            .await
    };
    eventually("the binding is in effect", async || get().await.is_ok()).await;
    for method in ["core.v1.Namespaces/List", "core.v1.Namespaces/Watch"] {
        let request = json!({"fieldSelector": "metadata.name=default"});
        let error = bob.call(method, request).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied, "{method}: {error}");
    }
}

#[tokio::test]
async fn errors_name_what_the_caller_must_change() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let error = async |method, request| client.call(method, request).await.unwrap_err();
    let no_name = error("core.v1.Pods/Get", json!({"namespace": "default"})).await;
    assert_eq!(no_name.message(), "name: required");
    let selections = ["pods", "replicasets"].map(|name| json!({"resource": {"resource": name}}));
    let unknown = error("api.v1.Watches/Watch", json!({"selections": selections})).await;
    assert!(
        unknown.message().starts_with("selections[1]: "),
        "{unknown}"
    );

    let object =
        |value| json!({"metadata": {"namespace": "default", "name": "a"}, "data": {"k": value}});
    server.must_create(CONFIG_MAPS, object("1")).await;
    let apply = json!({"object": object("2"), "options": {"fieldManager": "other"}});
    let conflict = error("core.v1.ConfigMaps/Apply", apply).await;
    let failure = tonic_types::StatusExt::get_details_precondition_failure(&conflict).unwrap();
    let violation = &failure.violations[0];
    assert_eq!(
        [&violation.r#type, &violation.subject],
        ["FIELD_MANAGER", ".data.k"]
    );
}

#[tokio::test]
async fn exported_files_compile_to_the_descriptors_that_reflection_serves() {
    let server = start_with_widgets().await;
    let served = TypedClient::admin(&server).await.pool;
    let dir = tempfile::tempdir().unwrap();
    let files = kontiki_apiserver::proto_files(&[widget_crd()]).unwrap();
    for file in &files {
        let path = dir.path().join(&file.path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, &file.text).unwrap();
    }
    let compiled = protox::compile(files.iter().map(|file| &file.path), [dir.path()]).unwrap();
    let compiled = prost_reflect::DescriptorPool::from_file_descriptor_set(compiled).unwrap();
    let describe = |pool: &prost_reflect::DescriptorPool| {
        let messages = pool
            .all_messages()
            .filter(|m| m.full_name().starts_with("kontiki."));
        let fields = messages.flat_map(|message| message.fields().collect::<Vec<_>>());
        let line = |f: prost_reflect::FieldDescriptor| {
            let proto = f.field_descriptor_proto();
            let kind = (proto.label, proto.r#type, proto.type_name());
            format!(
                "{} {} {} {kind:?}",
                f.full_name(),
                f.json_name(),
                f.number()
            )
        };
        fields.map(line).collect::<std::collections::BTreeSet<_>>()
    };
    let [compiled, served] = [&compiled, &served].map(describe);
    assert!(served.len() > 2_000);
    assert_eq!(
        Vec::from_iter(compiled.symmetric_difference(&served)),
        [""; 0]
    );

    let mut invalid = widget_crd();
    invalid["spec"]["versions"][0]["name"] = json!("../v1");
    assert!(kontiki_apiserver::proto_files(&[invalid]).is_err());
}

#[tokio::test]
async fn resources_returns_masked_protobuf_on_request() {
    let server = Server::start().await;
    let config_map = json!({"metadata": {"name": "a"}, "data": {"x": "1", "y": "2"}});
    server.must_create(CONFIG_MAPS, config_map).await;
    let mut request = tonic::Request::new(api::GetRequest {
        r#ref: Some(api::ObjectRef {
            resource: core_resource("configmaps"),
            namespace: "default".into(),
            name: "a".into(),
            subresource: String::new(),
        }),
        revision: 0,
    });
    for (key, value) in [
        ("kontiki-encoding", "protobuf"),
        ("kontiki-fields", "data.y"),
    ] {
        request.metadata_mut().insert(key, value.parse().unwrap());
    }
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let object = client.get(request).await.unwrap().into_inner();
    assert_eq!(object.encoding(), api::Encoding::Protobuf);
    assert_eq!(
        protobuf::decode(&object.raw).unwrap().1["data"],
        json!({"y": "2"})
    );
}

fn gzip_frame(message: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(message).unwrap();
    let compressed = encoder.finish().unwrap();
    [
        &[1][..],
        &u32::try_from(compressed.len()).unwrap().to_be_bytes(),
        &compressed,
    ]
    .concat()
}

#[tokio::test]
async fn compressed_request_gets_a_compressed_response_and_cannot_expand_past_the_limit() {
    let server = Server::start().await;
    let text = "text ".repeat(10_000);
    server
        .must_create(
            CONFIG_MAPS,
            json!({"metadata": {"name": "a"}, "data": {"x": text}}),
        )
        .await;
    let send = async |frame: Vec<u8>| {
        let headers = [
            ("content-type", "application/grpc"),
            ("grpc-encoding", "gzip"),
        ];
        let path = "/kontiki.core.v1.ConfigMaps/Get";
        server
            .send(Method::POST, path, &headers, Bytes::from(frame))
            .await
    };
    let get = typed::GetRequest {
        namespace: "default".into(),
        name: "a".into(),
        ..Default::default()
    };
    let (_, headers, body) = send(gzip_frame(&get.encode_to_vec())).await;
    assert_eq!(headers["grpc-encoding"], "gzip");
    assert!(body[0] == 1 && body.len() < 2_000, "{} bytes", body.len());
    let mut message = Vec::new();
    flate2::read::GzDecoder::new(&body[5..])
        .read_to_end(&mut message)
        .unwrap();
    let kind = kontiki_base::object::Gvk::from_api_version("v1", "ConfigMap");
    assert_eq!(
        protobuf::decode_message(&kind, &message).unwrap()["data"]["x"],
        text
    );

    let too_large = gzip_frame(&vec![0; 4 << 20]);
    let mut understated = too_large.clone();
    *understated.last_chunk_mut().unwrap() = 100_u32.to_le_bytes();
    for frame in [too_large, understated] {
        assert_eq!(send(frame).await.1["grpc-status"], "3");
    }
}

/// Returns fractions with all 17 digits, one in ten of which a fast parser gets wrong.
fn fractions() -> Vec<f64> {
    let next = |n: &u64| Some(n.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let random = std::iter::successors(Some(1), next).skip(1).take(200);
    let fractions = random.map(|n| (n >> 11) as f64 / (1_u64 << 53) as f64);
    fractions
        .chain([0.945_270_695_553_922_3, 5e-324, 1.797_693_134_862_315_7e308])
        .collect()
}

#[tokio::test]
async fn fractions_are_stored_and_returned_exactly() {
    let server = Server::start().await;
    let fractions = fractions();
    // Rust's own parser and printer are exact, so the test does not depend on those of the server.
    let literals = Vec::from_iter(fractions.iter().map(|n| format!("{n:e}"))).join(",");
    let assert_exact = |text: &str, step: &str| {
        let list = text.rsplit_once("\"weights\":[").expect(text).1;
        let numbers = list[..list.find(']').unwrap()].split(',');
        let numbers = Vec::from_iter(numbers.map(|n| n.parse::<f64>().unwrap()));
        assert!(numbers == fractions, "{step}: {list}");
    };
    let mut crd = widget_crd();
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"] = json!({
        "type": "object",
        "properties": {"weights": {"type": "array", "items": {"type": "number"}}},
        "x-kubernetes-validations": [{"rule": format!("self.weights == [{literals}]")}],
    });
    server.must_create(CRDS, crd).await;
    let widgets = "/apis/my-shop.example/v1/namespaces/default/widgets";
    eventually("widgets are served", async || {
        server.get(widgets).await.0 == 200
    })
    .await;
    let path = format!("{widgets}/w?fieldManager=test");
    let object = format!(
        r#"{{"apiVersion":"my-shop.example/v1","kind":"Widget","metadata":{{"name":"w"}},"spec":{{"weights":[{literals}]}}}}"#
    );
    let yaml = format!("---\n{object}");
    for (method, path, content_type, body) in [
        (http::Method::POST, widgets, "application/json", &*object),
        (
            http::Method::PATCH,
            &path,
            "application/merge-patch+json",
            &object,
        ),
        (
            http::Method::PATCH,
            &path,
            "application/apply-patch+yaml",
            &yaml,
        ),
        (http::Method::GET, widgets, "", ""),
    ] {
        let headers = [("content-type", content_type)];
        let (_, _, body) = server.send(method, path, &headers, body.to_owned()).await;
        assert_exact(&String::from_utf8_lossy(&body), content_type);
    }
    let client = TypedClient::admin(&server).await;
    let identity = json!({"name": "typed", "namespace": "default"});
    let request = json!({"object": {"metadata": identity, "spec": {"weights": fractions}}});
    let created = client
        .call("my_shop.example.v1.Widgets/Create", request)
        .await
        .unwrap();
    assert_exact(&created.to_string(), "typed gRPC");
}
