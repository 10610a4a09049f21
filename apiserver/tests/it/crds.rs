//! CustomResourceDefinitions (CRDs): custom resources are served like built-in resources, and are
//! deleted with their CRD.

use http::Method;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};

use crate::common::{Server, rv};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const FOOS: &str = "/apis/ex.com/v1/namespaces/default/foos";

fn foo_crd() -> Value {
    let schema = json!({
        "type": "object",
        "properties": {
            "spec": {
                "type": "object",
                "required": ["replicas"],
                "properties": {
                    "replicas": { "type": "integer", "minimum": 1, "maximum": 10 },
                    "mode": { "type": "string", "enum": ["a", "b"], "default": "a" },
                    "any": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
                    "items": {
                        "type": "array",
                        "x-kubernetes-list-type": "map",
                        "x-kubernetes-list-map-keys": ["name"],
                        "items": {
                            "type": "object",
                            "required": ["name"],
                            "properties": {
                                "name": { "type": "string" },
                                "v": { "type": "integer" },
                            },
                        },
                    },
                },
            },
            "status": {
                "type": "object",
                "required": ["replicas"],
                "properties": {
                    "replicas": { "type": "integer" },
                    "selector": { "type": "string" },
                },
            },
        },
    });
    let scale = json!({
        "specReplicasPath": ".spec.replicas",
        "statusReplicasPath": ".status.replicas",
        "labelSelectorPath": ".status.selector",
    });
    let version = |name: &str, storage: bool| {
        json!({
            "name": name,
            "served": true,
            "storage": storage,
            "subresources": { "status": {}, "scale": scale },
            "schema": { "openAPIV3Schema": schema },
            "additionalPrinterColumns": [{
                "name": "Rep",
                "type": "integer",
                "jsonPath": ".spec.replicas",
            }],
        })
    };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "foos.ex.com" },
        "spec": {
            "group": "ex.com",
            "scope": "Namespaced",
            "names": { "plural": "foos", "kind": "Foo", "shortNames": ["fo"] },
            "versions": [version("v1", true), version("v2", false)],
        },
    })
}

fn is_established(code: u16, value: &Value) -> bool {
    let conditions = value["status"]["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    code == 200
        && conditions
            .iter()
            .any(|c| c["type"] == "Established" && c["status"] == "True")
}

async fn start() -> Server {
    start_with(&foo_crd()).await
}

async fn start_with(crd: &Value) -> Server {
    let server = Server::start().await;
    let (code, created) = server.post(CRDS, crd).await;
    assert_eq!(code, 201, "{created}");
    server
        .wait_for_object(&format!("{CRDS}/foos.ex.com"), is_established)
        .await;
    server
}

/// Modifies the schema of every version, and waits until the new schema is served.
async fn change_schema(server: &Server, change: impl Fn(&mut Value)) {
    let path = format!("{CRDS}/foos.ex.com");
    let (_, mut crd) = server.get(&path).await;
    for version in crd["spec"]["versions"].as_array_mut().unwrap() {
        change(&mut version["schema"]["openAPIV3Schema"]["properties"]);
    }
    let hash = |index: &Value| index["paths"]["apis/ex.com/v1"].clone();
    let before = hash(&server.get("/openapi/v3").await.1);
    let (code, updated) = server.put(&path, &crd).await;
    assert_eq!(code, 200, "{updated}");
    server
        .wait_for_object("/openapi/v3", |_, index| hash(index) != before)
        .await;
}

fn foo(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "ex.com/v1", "kind": "Foo", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn custom_resource_supports_the_standard_api_operations() {
    let server = start().await;
    let (code, list) = server.get("/apis/ex.com/v1").await;
    assert_eq!((code, &list["resources"][0]["name"]), (200, &json!("foos")));
    let (code, created) = server
        .post(FOOS, &foo("f", json!({"replicas": 2, "unknown": 1})))
        .await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(
        (&created["spec"], &created["metadata"]["generation"]),
        (&json!({"replicas": 2, "mode": "a"}), &json!(1))
    );
    let (code, invalid) = server
        .post(FOOS, &foo("g", json!({"replicas": 11, "mode": "z"})))
        .await;
    let expected = "Foo.ex.com \"g\" is invalid: [spec.mode: Unsupported value: \"z\": supported \
        values: \"a\", \"b\", spec.replicas: Invalid value: 11: spec.replicas in body should be \
        less than or equal to 10]";
    assert_eq!(
        (code, invalid["message"].as_str().unwrap()),
        (422, expected)
    );
    assert_eq!(
        server
            .post(
                &format!("{FOOS}?fieldValidation=Strict"),
                &foo("g", json!({"replicas": 1, "nope": 1}))
            )
            .await
            .0,
        400
    );

    let (_, patched) = server
        .merge_patch(
            &format!("{FOOS}/f"),
            &json!({"spec": {"replicas": 4}, "status": {"replicas": 9}}),
        )
        .await;
    assert_eq!(
        (&patched["metadata"]["generation"], &patched["status"]),
        (&json!(2), &Value::Null)
    );
    let (_, with_status) = server
        .merge_patch(
            &format!("{FOOS}/f/status"),
            &json!({"status": {"replicas": 4, "selector": "a=b"}, "spec": {"replicas": 9}}),
        )
        .await;
    assert_eq!(
        (
            &with_status["spec"]["replicas"],
            &with_status["status"]["replicas"]
        ),
        (&json!(4), &json!(4))
    );
    let (code, scale) = server
        .merge_patch(
            &format!("{FOOS}/f/scale"),
            &json!({"spec": {"replicas": 6}}),
        )
        .await;
    assert_eq!(
        (
            code,
            &scale["spec"]["replicas"],
            &scale["status"]["selector"]
        ),
        (200, &json!(6), &json!("a=b"))
    );
    assert_eq!(
        server
            .patch(
                &format!("{FOOS}/f"),
                "application/strategic-merge-patch+json",
                &json!({})
            )
            .await
            .0,
        415
    );
    assert_eq!(
        server
            .put(&format!("{FOOS}/f"), &foo("f", json!({"replicas": 1})))
            .await
            .0,
        422,
        "an update needs a resourceVersion"
    );

    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let (_, _, table) = server.send(Method::GET, FOOS, &accept, "").await;
    let table: Value = serde_json::from_slice(&table).unwrap();
    assert_eq!(
        (
            &table["columnDefinitions"][1]["name"],
            &table["rows"][0]["cells"]
        ),
        (&json!("Rep"), &json!(["f", 6]))
    );
}

#[tokio::test]
async fn new_default_is_applied_to_stored_objects_on_read() {
    let server = start().await;
    let mut with_partial_status = foo("f", json!({"replicas": 2}));
    with_partial_status["status"] = json!({"selector": ""});
    let (code, created) = server.post(FOOS, &with_partial_status).await;
    assert_eq!(
        (code, &created["status"]),
        (201, &Value::Null),
        "create must drop the status: {created}"
    );
    let path = format!("{CRDS}/foos.ex.com");
    let (_, mut crd) = server.get(&path).await;
    for version in crd["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["size"] =
            json!({"type": "integer", "default": 7});
    }
    assert_eq!(server.put(&path, &crd).await.0, 200);
    let fetched = server
        .wait_for_object(&format!("{FOOS}/f"), |_, foo| foo["spec"]["size"] == 7)
        .await;
    assert_eq!(rv(&fetched), rv(&created));
    assert_eq!(server.get(FOOS).await.1["items"][0]["spec"]["size"], 7);
    let mut watch = server
        .watch(&format!("{FOOS}?watch=1&resourceVersion=0"))
        .await;
    assert_eq!(watch.next().await.unwrap()["object"]["spec"]["size"], 7);
}

#[tokio::test]
async fn versions_without_conversion_differ_only_in_api_version() {
    let server = start().await;
    let (_, created) = server.post(FOOS, &foo("f", json!({"replicas": 2}))).await;
    let v2_path = FOOS.replace("/v1/", "/v2/");
    let (code, v2_object) = server.get(&format!("{v2_path}/f")).await;
    assert_eq!(
        (code, &v2_object["apiVersion"], rv(&v2_object)),
        (200, &json!("ex.com/v2"), rv(&created))
    );
    let mut watch = server
        .watch(&format!("{v2_path}?watch=1&resourceVersion=0"))
        .await;
    assert_eq!(
        watch.next().await.unwrap()["object"]["apiVersion"],
        "ex.com/v2"
    );
    let (_, updated) = server
        .merge_patch(&format!("{v2_path}/f"), &json!({"spec": {"replicas": 3}}))
        .await;
    assert_eq!(watch.next().await.unwrap()["object"]["spec"]["replicas"], 3);
    assert_eq!(
        server.get(&format!("{FOOS}/f")).await.1["apiVersion"],
        "ex.com/v1"
    );
    assert_eq!(updated["apiVersion"], "ex.com/v2");
}

#[tokio::test]
async fn server_side_apply_merges_lists_by_the_schema() {
    let server = start().await;
    let apply = |manager: &'static str, items: Value| {
        let server = &server;
        async move {
            let body = foo("h", json!({"replicas": 1, "items": items}));
            server
                .patch(
                    &format!("{FOOS}/h?fieldManager={manager}&force=true"),
                    "application/apply-patch+yaml",
                    &body,
                )
                .await
        }
    };
    let (code, created) = apply("m1", json!([{"name": "a", "v": 1}])).await;
    assert_eq!(code, 201, "{created}");
    let (code, merged) = apply("m2", json!([{"name": "b"}])).await;
    assert_eq!(
        (code, &merged["spec"]["items"]),
        (200, &json!([{"name": "a", "v": 1}, {"name": "b"}]))
    );
}

#[tokio::test]
async fn object_nested_too_deeply_to_read_back_is_rejected() {
    let server = start().await;
    // At 122 levels the object itself can still be parsed as JSON, but its managed fields cannot.
    for (levels, expected) in [(100, [201, 200, 200]), (122, [413, 404, 404])] {
        let any = (1..levels).fold(json!({"a": 1}), |inner, _| json!({"a": inner}));
        let created = server
            .post(FOOS, &foo("deep", json!({"replicas": 1, "any": any})))
            .await
            .0;
        let path = format!("{FOOS}/deep");
        assert_eq!(
            [
                created,
                server.get(&path).await.0,
                server.delete(&path, &Value::Null).await.0
            ],
            expected,
            "{levels} levels"
        );
    }
}

#[tokio::test]
async fn namespace_deletion_deletes_its_custom_resources() {
    let server = start().await;
    server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "n1"}}))
        .await;
    let foos = FOOS.replace("default", "n1");
    let mut with_finalizer = foo("held", json!({"replicas": 1}));
    with_finalizer["metadata"]["finalizers"] = json!(["ex.com/hold"]);
    for object in [foo("free", json!({"replicas": 1})), with_finalizer] {
        assert_eq!(server.post(&foos, &object).await.0, 201);
    }
    server.delete("/api/v1/namespaces/n1", &Value::Null).await;

    let mut controller = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let namespaces = api::Resource {
        version: "v1".into(),
        resource: "namespaces".into(),
        ..Default::default()
    };
    let finalize_ref = api::ObjectRef {
        resource: Some(namespaces),
        name: "n1".into(),
        subresource: "finalize".into(),
        ..Default::default()
    };
    let object = api::Object {
        raw: json!({"metadata": {"name": "n1"}, "spec": {}})
            .to_string()
            .into(),
        ..Default::default()
    };
    let finalize = api::UpdateRequest {
        r#ref: Some(finalize_ref),
        object: Some(object),
        options: None,
    };
    assert_eq!(
        controller
            .update(finalize.clone())
            .await
            .unwrap_err()
            .code(),
        tonic::Code::Aborted,
        "an object with a finalizer remains"
    );
    assert_eq!(server.get(&format!("{foos}/free")).await.0, 404);
    assert_eq!(
        server
            .merge_patch(
                &format!("{foos}/held"),
                &json!({"metadata": {"finalizers": null}})
            )
            .await
            .0,
        200
    );
    controller.update(finalize).await.unwrap();
    assert_eq!(server.get("/api/v1/namespaces/n1").await.0, 404);
}

#[tokio::test]
async fn crd_deletion_deletes_its_custom_resources() {
    let server = start().await;
    for i in 0..3 {
        assert_eq!(
            server
                .post(FOOS, &foo(&format!("f{i}"), json!({"replicas": 1})))
                .await
                .0,
            201
        );
    }
    let (_, list) = server.get(FOOS).await;
    let mut watch = server
        .watch(&format!("{FOOS}?watch=1&resourceVersion={}", rv(&list)))
        .await;
    let (code, deleting) = server
        .delete(&format!("{CRDS}/foos.ex.com"), &Value::Null)
        .await;
    assert_eq!(
        (code, &deleting["kind"]),
        (200, &json!("CustomResourceDefinition"))
    );
    server
        .wait_for_object(&format!("{CRDS}/foos.ex.com"), |code, _| code == 404)
        .await;
    server
        .wait_for_object(FOOS, |code, value| {
            code == 404 && value == "404 page not found\n"
        })
        .await;
    for _ in 0..3 {
        assert_eq!(watch.next_event().await.0, "DELETED");
    }
    let prefix =
        kontiki_base::kv::RangeReq::new(kontiki_base::KeyRange::prefix("/registry/ex.com/"));
    use kontiki_base::kv::Kv as _;
    assert!(server.kv.range(prefix).await.unwrap().kvs.is_empty());
}

#[tokio::test]
async fn openapi_v2_and_v3_describe_custom_resources() {
    let server = start().await;
    let (_, headers, bytes) = server.send(Method::GET, "/openapi/v2", &[], "").await;
    let v2_document: Value = serde_json::from_slice(&bytes).unwrap();
    let spec = &v2_document["definitions"]["com.ex.v1.Foo"]["properties"]["spec"];
    assert_eq!(
        (&spec["properties"]["replicas"]["type"], &spec["required"]),
        (&json!("integer"), &json!(["replicas"]))
    );
    let etag = headers["etag"].to_str().unwrap();
    assert_eq!(
        server
            .send(Method::GET, "/openapi/v2", &[("if-none-match", etag)], "")
            .await
            .0,
        304
    );
    let gnostic = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
    let (code, headers, bytes) = server
        .send(Method::GET, "/openapi/v2", &[("accept", gnostic)], "")
        .await;
    assert_eq!((code, &bytes[..5]), (200, &b"\x0a\x032.0"[..]));
    assert!(
        headers["content-type"]
            .to_str()
            .unwrap()
            .ends_with("v2.v1.0+protobuf")
    );
    assert_eq!(
        server
            .send(Method::GET, "/openapi/v2", &[("accept", "text/html")], "")
            .await
            .0,
        406
    );

    let v3_url = |index: &Value| {
        index["paths"]["apis/ex.com/v1"]["serverRelativeURL"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let url = v3_url(&server.get("/openapi/v3").await.1);
    let (_, headers, bytes) = server.send(Method::GET, &url, &[], "").await;
    assert!(
        headers["cache-control"]
            .to_str()
            .unwrap()
            .contains("immutable")
    );
    let document: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(
        document["components"]["schemas"]["com.ex.v1.Foo"]["properties"]["spec"]["properties"]["mode"]
            ["default"],
        "a"
    );
    let patch = &document["paths"]["/apis/ex.com/v1/namespaces/{namespace}/foos/{name}"]["patch"]["requestBody"]
        ["content"];
    assert!(
        patch["application/merge-patch+json"].is_object()
            && patch["application/strategic-merge-patch+json"].is_null()
    );

    change_schema(&server, |properties| {
        properties["spec"]["properties"]["new"] = json!({"type": "string"})
    })
    .await;
    let redirect = server.send(Method::GET, &url, &[], "").await;
    assert_eq!(
        (redirect.0, redirect.1["location"].to_str().unwrap()),
        (301, v3_url(&server.get("/openapi/v3").await.1).as_str())
    );
    assert!(
        server.get("/openapi/v2").await.1["definitions"]["com.ex.v1.Foo"]["properties"]["spec"]
            ["properties"]["new"]
            .is_object()
    );
}

#[tokio::test]
async fn custom_resource_metadata_is_type_checked() {
    let server = start().await;
    let mut object = foo("f", json!({"replicas": 1}));
    object["metadata"]["labels"] = json!({"v": 1});
    let (code, status) = server.post(FOOS, &object).await;
    let expected = "Foo in version \"v1\" cannot be handled as a Foo: json: cannot unmarshal \
        number into Go struct field ObjectMeta.labels of type string";
    assert_eq!((code, status["message"].as_str().unwrap()), (400, expected));
    object["metadata"] = json!({"name": "f", "nope": 1});
    let (code, created) = server.post(FOOS, &object).await;
    assert_eq!((code, &created["metadata"]["nope"]), (201, &Value::Null));
    let patch = json!({"metadata": {"annotations": {"x": true}}});
    assert_eq!(
        server.merge_patch(&format!("{FOOS}/f"), &patch).await.0,
        422
    );
}

#[tokio::test]
async fn unknown_and_duplicate_fields_are_reported_for_every_content_type() {
    let server = start().await;
    server.post(FOOS, &foo("f", json!({"replicas": 1}))).await;
    let patch = json!({"spec": {"nope": 1}});
    let path = format!("{FOOS}/f");
    let (code, status) = server
        .merge_patch(&format!("{path}?fieldValidation=Strict"), &patch)
        .await;
    assert_eq!(code, 422);
    assert!(
        status["message"]
            .as_str()
            .unwrap()
            .ends_with("strict decoding error: unknown field \"spec.nope\""),
        "{status}"
    );
    let merge = [("content-type", "application/merge-patch+json")];
    let (code, headers, _) = server
        .send(Method::PATCH, &path, &merge, patch.to_string())
        .await;
    assert_eq!(
        (code, headers["warning"].to_str().unwrap()),
        (200, "299 - \"unknown field \\\"spec.nope\\\"\"")
    );
    let duplicate = r#"{"spec": {"replicas": 2, "replicas": 3}}"#;
    let (_, headers, _) = server.send(Method::PATCH, &path, &merge, duplicate).await;
    assert!(
        headers["warning"]
            .to_str()
            .unwrap()
            .contains("duplicate field")
    );
    let yaml = "apiVersion: ex.com/v1\nkind: Foo\nmetadata: {name: g}\nspec:\n  replicas: 1\n  \
                nope: 1\n  replicas: 2\n";
    let yaml_headers = [("content-type", "application/yaml")];
    let (code, _, body) = server
        .send(
            Method::POST,
            &format!("{FOOS}?fieldValidation=Strict"),
            &yaml_headers,
            yaml,
        )
        .await;
    let expected = "strict decoding error: yaml: unmarshal errors:\n  line 7: key \"replicas\" \
        already set in map, unknown field \"spec.nope\"";
    let status: Value = serde_json::from_slice(&body).unwrap();
    assert!(
        code == 400 && status["message"].as_str().unwrap().ends_with(expected),
        "{status}"
    );
    let apply = [("content-type", "application/apply-patch+yaml")];
    let (code, _, body) = server
        .send(
            Method::PATCH,
            &format!("{FOOS}/g?fieldManager=m&fieldValidation=Strict"),
            &apply,
            yaml,
        )
        .await;
    assert!(code == 400 && String::from_utf8_lossy(&body).contains("line 7: key"));
}

#[tokio::test]
async fn validation_ratcheting_allows_unchanged_invalid_fields() {
    let server = start().await;
    let mut with_finalizer = foo("f", json!({"replicas": 9, "mode": "b"}));
    with_finalizer["metadata"]["finalizers"] = json!(["ex.com/hold"]);
    assert_eq!(server.post(FOOS, &with_finalizer).await.0, 201);
    change_schema(&server, |properties| {
        properties["spec"]["properties"]["mode"]["enum"] = json!(["a"]);
        properties["spec"]["properties"]["replicas"]["maximum"] = json!(5);
    })
    .await;
    let path = format!("{FOOS}/f");
    assert_eq!(
        server
            .merge_patch(&path, &json!({"metadata": {"labels": {"a": "b"}}}))
            .await
            .0,
        200
    );
    assert_eq!(
        server
            .merge_patch(
                &format!("{path}/status"),
                &json!({"status": {"replicas": 1}})
            )
            .await
            .0,
        200
    );
    let (code, status) = server
        .merge_patch(&path, &json!({"spec": {"replicas": 8}}))
        .await;
    assert!(
        code == 422 && !status["message"].as_str().unwrap().contains("mode"),
        "{status}"
    );
    server.delete(&path, &Value::Null).await;
    assert_eq!(
        server
            .merge_patch(&path, &json!({"metadata": {"finalizers": null}}))
            .await
            .0,
        200
    );
    assert_eq!(server.get(&path).await.0, 404);
}

#[tokio::test]
async fn field_removed_from_the_schema_is_pruned_on_read() {
    let mut crd = foo_crd();
    for version in crd["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["mode"] =
            json!({"type": "string"});
    }
    let server = start_with(&crd).await;
    server
        .post(FOOS, &foo("f", json!({"replicas": 1, "mode": "b"})))
        .await;
    assert_eq!(server.get(FOOS).await.1["items"][0]["spec"]["mode"], "b");
    change_schema(&server, |properties| {
        drop(
            properties["spec"]["properties"]
                .as_object_mut()
                .unwrap()
                .remove("mode"),
        )
    })
    .await;
    assert_eq!(
        server.get(FOOS).await.1["items"][0]["spec"],
        json!({"replicas": 1})
    );
    let mut watch = server
        .watch(&format!("{FOOS}?watch=1&resourceVersion=0"))
        .await;
    assert_eq!(
        watch.next().await.unwrap()["object"]["spec"],
        json!({"replicas": 1})
    );
    server
        .merge_patch(&format!("{FOOS}/f"), &json!({"spec": {"replicas": 2}}))
        .await;
    assert_eq!(
        watch.next().await.unwrap()["object"]["spec"],
        json!({"replicas": 2})
    );
}

#[tokio::test]
async fn invalid_crds_are_rejected() {
    let server = start().await;
    let invalid_crd = |change: &dyn Fn(&mut Value)| {
        let mut crd = foo_crd();
        crd["metadata"]["name"] = json!("bars.ex.com");
        crd["spec"]["names"] = json!({"plural": "bars", "kind": "Bar"});
        change(&mut crd["spec"]);
        crd
    };
    let set_on_v2 =
        |spec: &mut Value, field: &str, value: Value| spec["versions"][1][field] = value;
    for (crd, expected) in [
        (
            invalid_crd(&|spec| set_on_v2(spec, "schema", Value::Null)),
            "spec.versions[1].schema.openAPIV3Schema: Required value: schemas are required",
        ),
        (
            invalid_crd(&|spec| spec["preserveUnknownFields"] = json!(true)),
            "spec.preserveUnknownFields: Invalid value: true",
        ),
        (
            invalid_crd(&|spec| set_on_v2(spec, "storage", json!(true))),
            "must have exactly one version marked as storage version",
        ),
    ] {
        let (code, status) = server.post(CRDS, &crd).await;
        assert!(
            code == 422 && status["message"].as_str().unwrap().contains(expected),
            "{expected}\n{status}"
        );
    }
    let path = format!("{CRDS}/foos.ex.com");
    let (_, mut live) = server.get(&path).await;
    live["spec"]["versions"].as_array_mut().unwrap().remove(0);
    live["spec"]["versions"][0]["storage"] = json!(true);
    let (code, status) = server.put(&path, &live).await;
    assert!(
        code == 422
            && status["message"]
                .as_str()
                .unwrap()
                .contains("v1 was previously a storage version"),
        "{status}"
    );
}

#[tokio::test]
async fn crd_with_conflicting_names_waits_until_they_are_free() {
    let server = start().await;
    server.post(FOOS, &foo("f", json!({"replicas": 1}))).await;
    let mut conflicting = foo_crd();
    conflicting["metadata"]["name"] = json!("afoos.ex.com");
    conflicting["spec"]["names"] = json!({"plural": "afoos", "singular": "afoo", "kind": "Foo"});
    assert_eq!(server.post(CRDS, &conflicting).await.0, 201);
    let rejected_crd = server
        .wait_for_object(&format!("{CRDS}/afoos.ex.com"), |_, d| {
            d["status"]["conditions"]
                .as_array()
                .is_some_and(|c| c.len() == 2)
        })
        .await;
    let conditions = &rejected_crd["status"]["conditions"];
    assert_eq!(
        (&conditions[0]["reason"], &conditions[1]["status"]),
        (&json!("ListKindConflict"), &json!("False"))
    );
    assert_eq!(server.get(&format!("{FOOS}/f")).await.0, 200);
    assert!(is_established(
        200,
        &server.get(&format!("{CRDS}/foos.ex.com")).await.1
    ));
    server
        .delete(&format!("{CRDS}/foos.ex.com"), &Value::Null)
        .await;
    server
        .wait_for_object(&format!("{CRDS}/afoos.ex.com"), is_established)
        .await;
}

#[tokio::test]
async fn deprecated_version_returns_a_warning() {
    let mut crd = foo_crd();
    crd["spec"]["versions"][1]["deprecated"] = json!(true);
    let server = start_with(&crd).await;
    let v2_path = FOOS.replace("/v1/", "/v2/");
    let (_, headers, _) = server.send(Method::GET, &v2_path, &[], "").await;
    assert_eq!(
        headers["warning"].to_str().unwrap(),
        "299 - \"ex.com/v2 Foo is deprecated\""
    );
    assert!(
        !server
            .send(Method::GET, FOOS, &[], "")
            .await
            .1
            .contains_key("warning")
    );
}

#[tokio::test]
async fn status_without_a_subresource_is_owned_by_the_applier() {
    let mut crd = foo_crd();
    for version in crd["spec"]["versions"].as_array_mut().unwrap() {
        version["subresources"] = Value::Null;
    }
    let server = start_with(&crd).await;
    let apply = |status: Value| {
        let mut body = foo("f", json!({"replicas": 1}));
        body["status"] = status;
        let server = &server;
        async move {
            server
                .patch(
                    &format!("{FOOS}/f?fieldManager=m"),
                    "application/apply-patch+yaml",
                    &body,
                )
                .await
        }
    };
    let (code, created) = apply(json!({"replicas": 1, "selector": "a"})).await;
    assert_eq!((code, &created["status"]["selector"]), (201, &json!("a")));
    let (code, updated) = apply(json!({"replicas": 1})).await;
    assert_eq!((code, &updated["status"]), (200, &json!({"replicas": 1})));
}

#[tokio::test]
async fn cel_rules_are_enforced_and_compiled_on_crd_update() {
    let mut crd = foo_crd();
    let set_rule = |crd: &mut Value, rule: &str| {
        for version in crd["spec"]["versions"].as_array_mut().unwrap() {
            version["schema"]["openAPIV3Schema"]["properties"]["spec"]["x-kubernetes-validations"] =
                json!([{"rule": rule, "message": "b is for many"}]);
        }
    };
    set_rule(&mut crd, "self.mode == 'a' || self.replicas > 5");
    let server = start_with(&crd).await;
    let (code, status) = server
        .post(FOOS, &foo("f", json!({"replicas": 2, "mode": "b"})))
        .await;
    assert_eq!(
        (code, status["message"].as_str().unwrap()),
        (
            422,
            "Foo.ex.com \"f\" is invalid: spec: Invalid value: b is for many"
        )
    );
    assert_eq!(
        server
            .post(FOOS, &foo("f", json!({"replicas": 6, "mode": "b"})))
            .await
            .0,
        201
    );
    let (_, mut live) = server.get(&format!("{CRDS}/foos.ex.com")).await;
    set_rule(&mut live, "self.mood == 'a'");
    let (code, status) = server.put(&format!("{CRDS}/foos.ex.com"), &live).await;
    assert!(
        code == 422
            && status["message"]
                .as_str()
                .unwrap()
                .contains("undefined field 'mood'"),
        "{status}"
    );
}

#[tokio::test]
async fn exported_crd_can_be_created_with_its_finalizer() {
    let server = Server::start().await;
    let mut crd = foo_crd();
    crd["metadata"]["finalizers"] = json!(["customresourcecleanup.apiextensions.k8s.io"]);
    server.must_create(CRDS, crd).await;
}
