//! Reading an object over gRPC and writing it back loses nothing, or is refused.

use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;
use crate::helpers::SECRETS;
use crate::typed_client::TypedClient;

const GADGETS: &str = "/apis/example.com/v1/namespaces/default/gadgets";

async fn start_with_gadgets() -> (Server, TypedClient) {
    let tags = json!({"type": "array", "items": {"type": "string"}, "default": ["x"]});
    let part = json!({"type": "object", "properties": {"name": {"type": "string"}, "tags": tags}});
    let text = json!({"type": "string"});
    let fields = json!({"id": text, "note": text, "tags": tags});
    let slot = json!({"type": "object", "required": ["id"], "properties": fields});
    let spec = json!({"type": "object", "properties": {
        "small": {"type": "integer", "format": "int32"},
        "size": {"type": "integer"},
        "color": {"type": "string", "nullable": true, "default": "red"},
        "tags": tags,
        "parts": {"type": "array", "items": part},
        "plain": {"type": "array", "items": slot},
        "keyed": {
            "type": "array",
            "items": slot,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["id"],
        },
        "free": {"x-kubernetes-preserve-unknown-fields": true},
    }});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let crd = json!({
        "metadata": {"name": "gadgets.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "gadgets", "kind": "Gadget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    let server = Server::start().await;
    server
        .must_create(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            crd,
        )
        .await;
    eventually("gadgets are served", async || {
        server.get(GADGETS).await.0 == 200
    })
    .await;
    let client = TypedClient::admin(&server).await;
    (server, client)
}

#[tokio::test]
async fn masked_object_cannot_replace_the_stored_one() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let secret = json!({"metadata": {"name": "a"}, "data": {"k": "hush"}});
    let stored = server.must_create(SECRETS, secret).await;
    let get = json!({"namespace": "default", "name": "a", "fields": ["metadata.labels"]});
    let mut masked = client.call("core.v1.Secrets/Get", get).await.unwrap();
    masked["metadata"]["annotations"] = json!({"a": "b"});

    for method in ["core.v1.Secrets/Update", "core.v1.Secrets/Apply"] {
        let request = json!({"object": masked, "options": {"fieldManager": "m"}});
        let error = client.call(method, request).await.unwrap_err();
        assert!(error.message().contains("field mask"), "{error}");
    }
    let path = format!("{SECRETS}/a");
    assert_eq!(server.put(&path, &masked).await.0, 400);
    assert_eq!(server.get(&path).await.1, stored);

    let (_, patched) = server.merge_patch(&path, &masked).await;
    assert_eq!(patched["data"], stored["data"]);
    assert_eq!(patched["metadata"]["selfLink"], Value::Null);
}

#[tokio::test]
async fn masked_scale_cannot_scale_to_zero() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod});
    let controller = json!({"metadata": {"name": "a"}, "spec": {"template": template}});
    server
        .must_create(
            "/api/v1/namespaces/default/replicationcontrollers",
            controller,
        )
        .await;
    let get = json!({"namespace": "default", "name": "a", "fields": ["status"]});
    let masked = client
        .call("core.v1.ReplicationControllers/GetScale", get)
        .await
        .unwrap();

    let update = client.call(
        "core.v1.ReplicationControllers/UpdateScale",
        json!({"object": masked}),
    );
    assert!(update.await.unwrap_err().message().contains("field mask"));
}

#[tokio::test]
async fn typed_update_keeps_what_protobuf_cannot_express() {
    let (server, client) = start_with_gadgets().await;
    let mut spec = json!({
        "size": 1,
        "small": 1,
        "color": null,
        "tags": [],
        "parts": [{"name": "a", "tags": ["t"]}, {"name": "b", "tags": []}],
        "free": {"id": 9_007_199_254_740_993_i64},
    });
    server
        .must_create(GADGETS, json!({"metadata": {"name": "a"}, "spec": spec}))
        .await;
    let name = json!({"namespace": "default", "name": "a"});
    let mut typed = client
        .call("example.com.v1.Gadgets/Get", name)
        .await
        .unwrap();
    for spec in [&mut spec, &mut typed["spec"]] {
        spec["size"] = json!(2);
        spec["parts"].as_array_mut().unwrap().remove(0);
        spec.as_object_mut().unwrap().remove("small");
    }

    client
        .call("example.com.v1.Gadgets/Update", json!({"object": typed}))
        .await
        .unwrap();
    assert_eq!(server.get(&format!("{GADGETS}/a")).await.1["spec"], spec);
}

#[tokio::test]
async fn value_without_a_typed_form_affects_only_its_own_object() {
    let (server, client) = start_with_gadgets().await;
    let nested = |levels| (0..levels).fold(json!(1), |inner, _| json!({"a": inner}));
    let cases = [
        ("a", "free", nested(31), true),
        ("b", "free", nested(33), false),
        ("c", "free", nested(60), false),
        ("d", "small", json!(3_000_000_000_u32), false),
        ("e", "size", json!(1e19), false),
        // These 800 kB of JSON would take 4.4 MB.
        ("f", "free", json!(vec![0; 400_000]), false),
    ];
    for (name, field, value, _) in &cases {
        let gadget = json!({"metadata": {"name": name}, "spec": {*field: value}});
        server.must_create(GADGETS, gadget).await;
    }
    let call = async |method: &str, request: Value| {
        client
            .call(&format!("example.com.v1.Gadgets/{method}"), request)
            .await
    };

    let list = call("List", json!({})).await.unwrap();
    let mut watch = client
        .open("example.com.v1.Gadgets/Watch", json!({}))
        .await
        .unwrap();
    for (index, (name, field, _, fits)) in cases.into_iter().enumerate() {
        let item = &list["items"][index];
        assert_eq!(watch.message().await.unwrap().unwrap()["object"], *item);
        assert_eq!(item["spec"]["color"], "red");
        let marker = item["metadata"]["selfLink"].as_str().unwrap_or_default();
        assert_eq!(marker.contains(&format!("spec.{field}")), !fits, "{item}");
        assert_eq!(
            call("Update", json!({"object": item})).await.is_ok(),
            fits,
            "{name}"
        );
        call("Delete", json!({"namespace": "default", "name": name}))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn typed_update_follows_edited_items_that_move_or_is_refused() {
    let (server, client) = start_with_gadgets().await;
    for (list, edited, is_accepted) in [("keyed", 3, true), ("plain", 1, true), ("plain", 3, false)]
    {
        let name = format!("{list}{edited}");
        let items = json!([{"id": "a"}, {"id": "b"}, {"id": "c", "tags": []}]);
        let gadget = json!({"metadata": {"name": name}, "spec": {list: items}});
        let stored = server.must_create(GADGETS, gadget).await;
        let get = json!({"namespace": "default", "name": name});
        let mut typed = client
            .call("example.com.v1.Gadgets/Get", get)
            .await
            .unwrap();
        let mut wanted = stored.clone();
        for object in [&mut wanted, &mut typed] {
            let items = object["spec"][list].as_array_mut().unwrap();
            items.reverse();
            for item in &mut items[..edited] {
                item["note"] = json!("edited");
            }
        }

        let update = client.call("example.com.v1.Gadgets/Update", json!({"object": typed}));
        let refusal = update.await.err();
        assert_eq!(refusal.is_none(), is_accepted, "{name}: {refusal:?}");
        assert!(refusal.is_none_or(|error| error.message().contains("spec.plain")));
        let (_, live) = server.get(&format!("{GADGETS}/{name}")).await;
        let expected = if is_accepted { wanted } else { stored };
        assert_eq!(live["spec"], expected["spec"], "{name}");
    }
}

/// Together these have less than 1 MiB of JSON, but more than 4 MiB as messages.
#[tokio::test]
async fn typed_list_stays_below_the_default_message_limit() {
    let (server, client) = start_with_gadgets().await;
    for name in ["a", "b"] {
        let gadget = json!({"metadata": {"name": name}, "spec": {"free": vec![0; 200_000]}});
        server.must_create(GADGETS, gadget).await;
    }
    let last = client
        .call("example.com.v1.Gadgets/List", json!({}))
        .await
        .unwrap();
    assert_eq!(last["items"][0]["metadata"]["name"], "b");
}
