//! Kinds that definitions add: they are served like every other kind, and go with their definition.

use std::time::Duration;

use http::Method;
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};

use crate::common::{Server, rv};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const FOOS: &str = "/apis/ex.com/v1/namespaces/default/foos";

fn definition() -> Value {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "required": ["replicas"], "properties": {
            "replicas": {"type": "integer", "minimum": 1, "maximum": 10},
            "mode": {"type": "string", "enum": ["a", "b"], "default": "a"},
            "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            "items": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                      "items": {"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}, "v": {"type": "integer"}}}},
        }},
        "status": {"type": "object", "required": ["replicas"],
                   "properties": {"replicas": {"type": "integer"}, "selector": {"type": "string"}}},
    }});
    let scale =
        json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".status.selector"});
    let version = |name: &str, storage: bool| {
        json!({"name": name, "served": true, "storage": storage, "subresources": {"status": {}, "scale": scale}, "schema": {"openAPIV3Schema": schema},
               "additionalPrinterColumns": [{"name": "Rep", "type": "integer", "jsonPath": ".spec.replicas"}]})
    };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "foos.ex.com"},
        "spec": {"group": "ex.com", "scope": "Namespaced", "names": {"plural": "foos", "kind": "Foo", "shortNames": ["fo"]},
                 "versions": [version("v1", true), version("v2", false)]},
    })
}

async fn until(s: &Server, path: &str, done: impl Fn(u16, &Value) -> bool) -> Value {
    for _ in 0..300 {
        let (code, value) = s.get(path).await;
        if done(code, &value) {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{path} did not come to what was waited for");
}

fn established(code: u16, value: &Value) -> bool {
    let conditions = value["status"]["conditions"].as_array().cloned().unwrap_or_default();
    code == 200 && conditions.iter().any(|c| c["type"] == "Established" && c["status"] == "True")
}

async fn start() -> Server {
    start_with(&definition()).await
}

async fn start_with(definition: &Value) -> Server {
    let s = Server::start().await;
    let (code, made) = s.post(CRDS, definition).await;
    assert_eq!(code, 201, "{made}");
    until(&s, &format!("{CRDS}/foos.ex.com"), established).await;
    s
}

/// Replaces the schema of every version, and waits until it is served.
async fn change_schema(s: &Server, change: impl Fn(&mut Value)) {
    let path = format!("{CRDS}/foos.ex.com");
    let (_, mut definition) = s.get(&path).await;
    for version in definition["spec"]["versions"].as_array_mut().unwrap() {
        change(&mut version["schema"]["openAPIV3Schema"]["properties"]);
    }
    let hash = |index: &Value| index["paths"]["apis/ex.com/v1"].clone();
    let before = hash(&s.get("/openapi/v3").await.1);
    let (code, changed) = s.put(&path, &definition).await;
    assert_eq!(code, 200, "{changed}");
    until(s, "/openapi/v3", |_, index| hash(index) != before).await;
}

fn foo(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "ex.com/v1", "kind": "Foo", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn a_custom_resource_is_a_kind_like_the_others() {
    let s = start().await;
    let (code, list) = s.get("/apis/ex.com/v1").await;
    assert_eq!((code, &list["resources"][0]["name"]), (200, &json!("foos")));
    let (code, made) = s.post(FOOS, &foo("f", json!({"replicas": 2, "unknown": 1}))).await;
    assert_eq!(code, 201, "{made}");
    assert_eq!((&made["spec"], &made["metadata"]["generation"]), (&json!({"replicas": 2, "mode": "a"}), &json!(1)));
    let (code, invalid) = s.post(FOOS, &foo("g", json!({"replicas": 11, "mode": "z"}))).await;
    let expected = "Foo.ex.com \"g\" is invalid: [spec.mode: Unsupported value: \"z\": supported values: \"a\", \"b\", spec.replicas: Invalid value: 11: spec.replicas in body should be less than or equal to 10]";
    assert_eq!((code, invalid["message"].as_str().unwrap()), (422, expected));
    assert_eq!(s.post(&format!("{FOOS}?fieldValidation=Strict"), &foo("g", json!({"replicas": 1, "nope": 1}))).await.0, 400);

    let (_, patched) = s.merge(&format!("{FOOS}/f"), &json!({"spec": {"replicas": 4}, "status": {"replicas": 9}})).await;
    assert_eq!((&patched["metadata"]["generation"], &patched["status"]), (&json!(2), &Value::Null));
    let (_, with_status) =
        s.merge(&format!("{FOOS}/f/status"), &json!({"status": {"replicas": 4, "selector": "a=b"}, "spec": {"replicas": 9}})).await;
    assert_eq!((&with_status["spec"]["replicas"], &with_status["status"]["replicas"]), (&json!(4), &json!(4)));
    let (code, scale) = s.merge(&format!("{FOOS}/f/scale"), &json!({"spec": {"replicas": 6}})).await;
    assert_eq!((code, &scale["spec"]["replicas"], &scale["status"]["selector"]), (200, &json!(6), &json!("a=b")));
    assert_eq!(s.patch(&format!("{FOOS}/f"), "application/strategic-merge-patch+json", &json!({})).await.0, 415);
    assert_eq!(s.put(&format!("{FOOS}/f"), &foo("f", json!({"replicas": 1}))).await.0, 422, "a resource version is needed");

    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let (_, _, table) = s.send(Method::GET, FOOS, &accept, "").await;
    let table: Value = serde_json::from_slice(&table).unwrap();
    assert_eq!((&table["columnDefinitions"][1]["name"], &table["rows"][0]["cells"]), (&json!("Rep"), &json!(["f", 6])));
}

#[tokio::test]
async fn what_was_stored_before_a_default_is_shown_with_it() {
    let s = start().await;
    let mut half_filled = foo("f", json!({"replicas": 2}));
    half_filled["status"] = json!({"selector": ""});
    let (code, made) = s.post(FOOS, &half_filled).await;
    assert_eq!((code, &made["status"]), (201, &Value::Null), "nobody fills in a status here: {made}");
    let path = format!("{CRDS}/foos.ex.com");
    let (_, mut definition) = s.get(&path).await;
    for version in definition["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["size"] = json!({"type": "integer", "default": 7});
    }
    assert_eq!(s.put(&path, &definition).await.0, 200);
    let shown = until(&s, &format!("{FOOS}/f"), |_, foo| foo["spec"]["size"] == 7).await;
    assert_eq!(rv(&shown), rv(&made));
    assert_eq!(s.get(FOOS).await.1["items"][0]["spec"]["size"], 7);
    let mut watch = s.watch(&format!("{FOOS}?watch=1&resourceVersion=0")).await;
    assert_eq!(watch.next().await.unwrap()["object"]["spec"]["size"], 7);
}

#[tokio::test]
async fn versions_differ_in_their_name() {
    let s = start().await;
    let (_, made) = s.post(FOOS, &foo("f", json!({"replicas": 2}))).await;
    let second = FOOS.replace("/v1/", "/v2/");
    let (code, other) = s.get(&format!("{second}/f")).await;
    assert_eq!((code, &other["apiVersion"], rv(&other)), (200, &json!("ex.com/v2"), rv(&made)));
    let mut watch = s.watch(&format!("{second}?watch=1&resourceVersion=0")).await;
    assert_eq!(watch.next().await.unwrap()["object"]["apiVersion"], "ex.com/v2");
    let (_, changed) = s.merge(&format!("{second}/f"), &json!({"spec": {"replicas": 3}})).await;
    assert_eq!(watch.next().await.unwrap()["object"]["spec"]["replicas"], 3);
    assert_eq!(s.get(&format!("{FOOS}/f")).await.1["apiVersion"], "ex.com/v1");
    assert_eq!(changed["apiVersion"], "ex.com/v2");
}

#[tokio::test]
async fn appliers_merge_lists_by_the_schema() {
    let s = start().await;
    let apply = |manager: &'static str, items: Value| {
        let s = &s;
        async move {
            let body = foo("h", json!({"replicas": 1, "items": items}));
            s.patch(&format!("{FOOS}/h?fieldManager={manager}&force=true"), "application/apply-patch+yaml", &body).await
        }
    };
    let (code, made) = apply("m1", json!([{"name": "a", "v": 1}])).await;
    assert_eq!(code, 201, "{made}");
    let (code, both) = apply("m2", json!([{"name": "b"}])).await;
    assert_eq!((code, &both["spec"]["items"]), (200, &json!([{"name": "a", "v": 1}, {"name": "b"}])));
}

#[tokio::test]
async fn what_is_stored_can_be_read_back() {
    let s = start().await;
    // The deeper one is still JSON that can be read. Its managed fields are not.
    for (levels, expected) in [(100, [201, 200, 200]), (122, [413, 404, 404])] {
        let any = (1..levels).fold(json!({"a": 1}), |inner, _| json!({"a": inner}));
        let made = s.post(FOOS, &foo("deep", json!({"replicas": 1, "any": any}))).await.0;
        let path = format!("{FOOS}/deep");
        assert_eq!([made, s.get(&path).await.0, s.delete(&path, &Value::Null).await.0], expected, "{levels} levels");
    }
}

#[tokio::test]
async fn a_namespace_takes_its_objects_along() {
    let s = start().await;
    s.post("/api/v1/namespaces", &json!({"metadata": {"name": "n1"}})).await;
    let foos = FOOS.replace("default", "n1");
    let mut held = foo("held", json!({"replicas": 1}));
    held["metadata"]["finalizers"] = json!(["ex.com/hold"]);
    for object in [foo("free", json!({"replicas": 1})), held] {
        assert_eq!(s.post(&foos, &object).await.0, 201);
    }
    s.delete("/api/v1/namespaces/n1", &Value::Null).await;

    let mut controller = ResourcesClient::new(s.channel(s.admin()).await);
    let namespaces = api::Resource { version: "v1".into(), resource: "namespaces".into(), ..Default::default() };
    let end = api::ObjectRef { resource: Some(namespaces), name: "n1".into(), subresource: "finalize".into(), ..Default::default() };
    let object = api::Object { raw: json!({"metadata": {"name": "n1"}, "spec": {}}).to_string().into(), ..Default::default() };
    let finalize = api::UpdateRequest { r#ref: Some(end), object: Some(object), options: None };
    assert_eq!(controller.update(finalize.clone()).await.unwrap_err().code(), tonic::Code::Aborted, "something is left");
    assert_eq!(s.get(&format!("{foos}/free")).await.0, 404);
    assert_eq!(s.merge(&format!("{foos}/held"), &json!({"metadata": {"finalizers": null}})).await.0, 200);
    controller.update(finalize).await.unwrap();
    assert_eq!(s.get("/api/v1/namespaces/n1").await.0, 404);
}

#[tokio::test]
async fn a_definition_takes_its_objects_along() {
    let s = start().await;
    for i in 0..3 {
        assert_eq!(s.post(FOOS, &foo(&format!("f{i}"), json!({"replicas": 1}))).await.0, 201);
    }
    let (_, list) = s.get(FOOS).await;
    let mut watch = s.watch(&format!("{FOOS}?watch=1&resourceVersion={}", rv(&list))).await;
    let (code, going) = s.delete(&format!("{CRDS}/foos.ex.com"), &Value::Null).await;
    assert_eq!((code, &going["kind"]), (200, &json!("CustomResourceDefinition")));
    until(&s, &format!("{CRDS}/foos.ex.com"), |code, _| code == 404).await;
    until(&s, FOOS, |code, value| code == 404 && value == "404 page not found\n").await;
    for _ in 0..3 {
        assert_eq!(watch.event().await.0, "DELETED");
    }
    let prefix = kontiki_base::kv::RangeReq::new(kontiki_base::KeyRange::prefix("/registry/ex.com/"));
    use kontiki_base::kv::Kv as _;
    assert!(s.kv.range(prefix).await.unwrap().kvs.is_empty());
}

#[tokio::test]
async fn openapi_describes_custom_resources_in_both_versions() {
    let s = start().await;
    let (_, headers, bytes) = s.send(Method::GET, "/openapi/v2", &[], "").await;
    let two: Value = serde_json::from_slice(&bytes).unwrap();
    let spec = &two["definitions"]["com.ex.v1.Foo"]["properties"]["spec"];
    assert_eq!((&spec["properties"]["replicas"]["type"], &spec["required"]), (&json!("integer"), &json!(["replicas"])));
    let tag = headers["etag"].to_str().unwrap();
    assert_eq!(s.send(Method::GET, "/openapi/v2", &[("if-none-match", tag)], "").await.0, 304);
    let gnostic = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
    let (code, headers, bytes) = s.send(Method::GET, "/openapi/v2", &[("accept", gnostic)], "").await;
    assert_eq!((code, &bytes[..5]), (200, &b"\x0a\x032.0"[..]));
    assert!(headers["content-type"].to_str().unwrap().ends_with("v2.v1.0+protobuf"));
    assert_eq!(s.send(Method::GET, "/openapi/v2", &[("accept", "text/html")], "").await.0, 406);

    let three = |index: &Value| index["paths"]["apis/ex.com/v1"]["serverRelativeURL"].as_str().unwrap().to_owned();
    let url = three(&s.get("/openapi/v3").await.1);
    let (_, headers, bytes) = s.send(Method::GET, &url, &[], "").await;
    assert!(headers["cache-control"].to_str().unwrap().contains("immutable"));
    let document: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(document["components"]["schemas"]["com.ex.v1.Foo"]["properties"]["spec"]["properties"]["mode"]["default"], "a");
    let patch = &document["paths"]["/apis/ex.com/v1/namespaces/{namespace}/foos/{name}"]["patch"]["requestBody"]["content"];
    assert!(patch["application/merge-patch+json"].is_object() && patch["application/strategic-merge-patch+json"].is_null());

    change_schema(&s, |properties| properties["spec"]["properties"]["new"] = json!({"type": "string"})).await;
    let moved = s.send(Method::GET, &url, &[], "").await;
    assert_eq!((moved.0, moved.1["location"].to_str().unwrap()), (301, three(&s.get("/openapi/v3").await.1).as_str()));
    assert!(s.get("/openapi/v2").await.1["definitions"]["com.ex.v1.Foo"]["properties"]["spec"]["properties"]["new"].is_object());
}

#[tokio::test]
async fn the_metadata_of_custom_resources_has_types() {
    let s = start().await;
    let mut numbered = foo("f", json!({"replicas": 1}));
    numbered["metadata"]["labels"] = json!({"v": 1});
    let (code, refused) = s.post(FOOS, &numbered).await;
    let why = "Foo in version \"v1\" cannot be handled as a Foo: json: cannot unmarshal number into Go struct field ObjectMeta.labels of type string";
    assert_eq!((code, refused["message"].as_str().unwrap()), (400, why));
    numbered["metadata"] = json!({"name": "f", "nope": 1});
    let (code, made) = s.post(FOOS, &numbered).await;
    assert_eq!((code, &made["metadata"]["nope"]), (201, &Value::Null));
    let patch = json!({"metadata": {"annotations": {"x": true}}});
    assert_eq!(s.merge(&format!("{FOOS}/f"), &patch).await.0, 422);
}

#[tokio::test]
async fn a_misspelt_field_is_told_whichever_way_it_comes() {
    let s = start().await;
    s.post(FOOS, &foo("f", json!({"replicas": 1}))).await;
    let patch = json!({"spec": {"nope": 1}});
    let path = format!("{FOOS}/f");
    let (code, refused) = s.merge(&format!("{path}?fieldValidation=Strict"), &patch).await;
    assert_eq!(code, 422);
    assert!(refused["message"].as_str().unwrap().ends_with("strict decoding error: unknown field \"spec.nope\""), "{refused}");
    let merge = [("content-type", "application/merge-patch+json")];
    let (code, headers, _) = s.send(Method::PATCH, &path, &merge, patch.to_string()).await;
    assert_eq!((code, headers["warning"].to_str().unwrap()), (200, "299 - \"unknown field \\\"spec.nope\\\"\""));
    let twice = r#"{"spec": {"replicas": 2, "replicas": 3}}"#;
    let (_, headers, _) = s.send(Method::PATCH, &path, &merge, twice).await;
    assert!(headers["warning"].to_str().unwrap().contains("duplicate field"));
    let yaml = "apiVersion: ex.com/v1\nkind: Foo\nmetadata: {name: y}\nspec:\n  replicas: 1\n  nope: 1\n  replicas: 2\n";
    let typed = [("content-type", "application/yaml")];
    let (code, _, body) = s.send(Method::POST, &format!("{FOOS}?fieldValidation=Strict"), &typed, yaml).await;
    let all = "strict decoding error: yaml: unmarshal errors:\n  line 7: key \"replicas\" already set in map, unknown field \"spec.nope\"";
    let refused: Value = serde_json::from_slice(&body).unwrap();
    assert!(code == 400 && refused["message"].as_str().unwrap().ends_with(all), "{refused}");
    let apply = [("content-type", "application/apply-patch+yaml")];
    let (code, _, body) = s.send(Method::PATCH, &format!("{FOOS}/y?fieldManager=m&fieldValidation=Strict"), &apply, yaml).await;
    assert!(code == 400 && String::from_utf8_lossy(&body).contains("line 7: key"));
}

#[tokio::test]
async fn a_stricter_schema_locks_nobody_out() {
    let s = start().await;
    let mut held = foo("f", json!({"replicas": 9, "mode": "b"}));
    held["metadata"]["finalizers"] = json!(["ex.com/hold"]);
    assert_eq!(s.post(FOOS, &held).await.0, 201);
    change_schema(&s, |properties| {
        properties["spec"]["properties"]["mode"]["enum"] = json!(["a"]);
        properties["spec"]["properties"]["replicas"]["maximum"] = json!(5);
    })
    .await;
    let path = format!("{FOOS}/f");
    assert_eq!(s.merge(&path, &json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200);
    assert_eq!(s.merge(&format!("{path}/status"), &json!({"status": {"replicas": 1}})).await.0, 200);
    let (code, refused) = s.merge(&path, &json!({"spec": {"replicas": 8}})).await;
    assert!(code == 422 && !refused["message"].as_str().unwrap().contains("mode"), "{refused}");
    s.delete(&path, &Value::Null).await;
    assert_eq!(s.merge(&path, &json!({"metadata": {"finalizers": null}})).await.0, 200);
    assert_eq!(s.get(&path).await.0, 404);
}

#[tokio::test]
async fn what_a_schema_no_longer_has_is_no_longer_shown() {
    let mut plain = definition();
    for version in plain["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["mode"] = json!({"type": "string"});
    }
    let s = start_with(&plain).await;
    s.post(FOOS, &foo("f", json!({"replicas": 1, "mode": "b"}))).await;
    assert_eq!(s.get(FOOS).await.1["items"][0]["spec"]["mode"], "b");
    change_schema(&s, |properties| drop(properties["spec"]["properties"].as_object_mut().unwrap().remove("mode"))).await;
    assert_eq!(s.get(FOOS).await.1["items"][0]["spec"], json!({"replicas": 1}));
    let mut watch = s.watch(&format!("{FOOS}?watch=1&resourceVersion=0")).await;
    assert_eq!(watch.next().await.unwrap()["object"]["spec"], json!({"replicas": 1}));
    s.merge(&format!("{FOOS}/f"), &json!({"spec": {"replicas": 2}})).await;
    assert_eq!(watch.next().await.unwrap()["object"]["spec"], json!({"replicas": 2}));
}

#[tokio::test]
async fn definitions_are_checked() {
    let s = start().await;
    let refuse = |change: &dyn Fn(&mut Value)| {
        let mut wrong = definition();
        wrong["metadata"]["name"] = json!("bars.ex.com");
        wrong["spec"]["names"] = json!({"plural": "bars", "kind": "Bar"});
        change(&mut wrong["spec"]);
        wrong
    };
    let second = |spec: &mut Value, field: &str, value: Value| spec["versions"][1][field] = value;
    for (wrong, why) in [
        (
            refuse(&|spec| second(spec, "schema", Value::Null)),
            "spec.versions[1].schema.openAPIV3Schema: Required value: schemas are required",
        ),
        (refuse(&|spec| spec["preserveUnknownFields"] = json!(true)), "spec.preserveUnknownFields: Invalid value: true"),
        (refuse(&|spec| second(spec, "storage", json!(true))), "must have exactly one version marked as storage version"),
    ] {
        let (code, refused) = s.post(CRDS, &wrong).await;
        assert!(code == 422 && refused["message"].as_str().unwrap().contains(why), "{why}\n{refused}");
    }
    let path = format!("{CRDS}/foos.ex.com");
    let (_, mut live) = s.get(&path).await;
    live["spec"]["versions"].as_array_mut().unwrap().remove(0);
    live["spec"]["versions"][0]["storage"] = json!(true);
    let (code, refused) = s.put(&path, &live).await;
    assert!(code == 422 && refused["message"].as_str().unwrap().contains("v1 was previously a storage version"), "{refused}");
}

#[tokio::test]
async fn a_newcomer_takes_no_name() {
    let s = start().await;
    s.post(FOOS, &foo("f", json!({"replicas": 1}))).await;
    let mut other = definition();
    other["metadata"]["name"] = json!("afoos.ex.com");
    other["spec"]["names"] = json!({"plural": "afoos", "singular": "afoo", "kind": "Foo"});
    assert_eq!(s.post(CRDS, &other).await.0, 201);
    let refused =
        until(&s, &format!("{CRDS}/afoos.ex.com"), |_, d| d["status"]["conditions"].as_array().is_some_and(|c| c.len() == 2)).await;
    let conditions = &refused["status"]["conditions"];
    assert_eq!((&conditions[0]["reason"], &conditions[1]["status"]), (&json!("ListKindConflict"), &json!("False")));
    assert_eq!(s.get(&format!("{FOOS}/f")).await.0, 200);
    assert!(established(200, &s.get(&format!("{CRDS}/foos.ex.com")).await.1));
    s.delete(&format!("{CRDS}/foos.ex.com"), &Value::Null).await;
    until(&s, &format!("{CRDS}/afoos.ex.com"), established).await;
}

#[tokio::test]
async fn deprecated_versions_say_so() {
    let mut old = definition();
    old["spec"]["versions"][1]["deprecated"] = json!(true);
    let s = start_with(&old).await;
    let second = FOOS.replace("/v1/", "/v2/");
    let (_, headers, _) = s.send(Method::GET, &second, &[], "").await;
    assert_eq!(headers["warning"].to_str().unwrap(), "299 - \"ex.com/v2 Foo is deprecated\"");
    assert!(!s.send(Method::GET, FOOS, &[], "").await.1.contains_key("warning"));
}

#[tokio::test]
async fn a_status_without_an_endpoint_of_its_own_is_owned() {
    let mut whole = definition();
    for version in whole["spec"]["versions"].as_array_mut().unwrap() {
        version["subresources"] = Value::Null;
    }
    let s = start_with(&whole).await;
    let apply = |status: Value| {
        let mut body = foo("f", json!({"replicas": 1}));
        body["status"] = status;
        let s = &s;
        async move { s.patch(&format!("{FOOS}/f?fieldManager=m"), "application/apply-patch+yaml", &body).await }
    };
    let (code, made) = apply(json!({"replicas": 1, "selector": "a"})).await;
    assert_eq!((code, &made["status"]["selector"]), (201, &json!("a")));
    let (code, changed) = apply(json!({"replicas": 1})).await;
    assert_eq!((code, &changed["status"]), (200, &json!({"replicas": 1})));
}

#[tokio::test]
async fn rules_are_enforced_and_checked_when_they_are_written() {
    let mut ruled = definition();
    let rules = |ruled: &mut Value, rule: &str| {
        for version in ruled["spec"]["versions"].as_array_mut().unwrap() {
            version["schema"]["openAPIV3Schema"]["properties"]["spec"]["x-kubernetes-validations"] =
                json!([{"rule": rule, "message": "b is for many"}]);
        }
    };
    rules(&mut ruled, "self.mode == 'a' || self.replicas > 5");
    let s = start_with(&ruled).await;
    let (code, refused) = s.post(FOOS, &foo("f", json!({"replicas": 2, "mode": "b"}))).await;
    assert_eq!((code, refused["message"].as_str().unwrap()), (422, "Foo.ex.com \"f\" is invalid: spec: Invalid value: b is for many"));
    assert_eq!(s.post(FOOS, &foo("f", json!({"replicas": 6, "mode": "b"}))).await.0, 201);
    let (_, mut live) = s.get(&format!("{CRDS}/foos.ex.com")).await;
    rules(&mut live, "self.mood == 'a'");
    let (code, refused) = s.put(&format!("{CRDS}/foos.ex.com"), &live).await;
    assert!(code == 422 && refused["message"].as_str().unwrap().contains("undefined field 'mood'"), "{refused}");
}
