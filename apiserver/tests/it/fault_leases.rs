//! The leases at `/faults`: which requests and watch events their faults hit.

use futures::future::join_all;
use http::Method;
use kontiki_mvcc::LocalKv;
use kontiki_proto::api;
use kontiki_proto::api::watches_client::WatchesClient;
use kontiki_tree::{Value, json};
use kontiki_wait::{eventually, in_time};

use crate::common::{Pki, Server, config, rv};
use crate::helpers::{SECRETS, assert_rejected, core_resource};
use crate::mock_server::MockServer;

pub(crate) const THINGS: &str = "/apis/example.com/v1/things";
pub(crate) const STREAMED: &str =
    "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";

pub(crate) fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

/// Creates the CRD of [`THINGS`].
pub(crate) async fn define_things(server: &Server) {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let crd = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{
            "name": "v1",
            "served": true,
            "storage": true,
            "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}},
        }],
    }});
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    server.must_create(crds, crd).await;
    server.wait_for_object(THINGS, |code, _| code == 200).await;
}

async fn start() -> Server {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    config.security.enable_experiments = true;
    Server::start_with(pki, kv, config).await
}

/// Creates or renews a lease on the administrator's requests, and returns its status.
async fn put_lease(server: &Server, id: &str, fields: &Value) -> Value {
    let mut lease = json!({"user": "admin", "verbs": [], "resources": [], "skip": 0, "ttl": "60s"});
    for (key, value) in fields.as_object().unwrap() {
        lease[key] = value.clone();
    }
    let (code, status) = server.put(&format!("/faults/{id}"), &lease).await;
    assert_eq!(code, 200, "{status}");
    status
}

async fn end_lease(server: &Server, id: &str) -> Value {
    server
        .delete(&format!("/faults/{id}"), &Value::Null)
        .await
        .1
}

/// Creates a lease if it does not exist, and waits for its first hit.
async fn wait_for_hit(server: &Server, id: &str, fields: &Value) {
    eventually("the fault hits", async || {
        put_lease(server, id, fields).await["hits"] == 1
    })
    .await;
}

#[tokio::test]
async fn streamed_list_counts_as_one_list() {
    let server = start().await;
    for verbs in [json!(["list"]), json!(["list", "watch"])] {
        let error = json!({"fault": {"api-error": {}}, "verbs": verbs, "skip": 1, "times": 1});
        put_lease(&server, "error", &error).await;
        for expected in [200, 500, 200] {
            let watch = server.watch(&format!("{SECRETS}?{STREAMED}")).await;
            assert_eq!(watch.code, expected);
        }
        assert_eq!(end_lease(&server, "error").await["hits"], 1);
    }
}

#[tokio::test]
async fn stale_list_goes_back_to_the_revision_before_a_write() {
    let server = start().await;
    define_things(&server).await;
    for path in [SECRETS, THINGS] {
        put_lease(&server, "calls", &json!({})).await;
        for name in ["a", "b", "c"] {
            server.must_create(path, named(name)).await;
        }
        let recorded = put_lease(&server, "calls", &json!({})).await;
        let revision = recorded["calls"][2]["revision"].as_i64().unwrap();
        let stale = json!({"fault": {"stale-list": {}}, "revision": revision, "times": 2});
        put_lease(&server, "stale", &stale).await;

        let streamed = format!("{path}?{STREAMED}");
        assert_eq!(server.watch(&streamed).await.code, 422);
        let recorded = end_lease(&server, "calls").await;
        assert_eq!(recorded["calls"][0]["fault"], "stale-list");
        assert_eq!(recorded["calls"][0]["streamsList"], true);

        let metadata = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        for accept in ["application/json", metadata] {
            let list = format!("{path}?limit=1&resourceVersion=0");
            let (_, _, body) = server
                .send(Method::GET, &list, &[("accept", accept)], "")
                .await;
            let list: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(rv(&list), revision, "{list}");
            assert_eq!(list["items"].as_array().unwrap().len(), 2);
        }
        let resumed = format!("{path}?watch=1&resourceVersion={revision}");
        assert_eq!(server.watch(&resumed).await.next_event().await.1, "c");
        assert_eq!(server.watch(&streamed).await.code, 200);
        assert_eq!(end_lease(&server, "stale").await["hits"], 2);
    }
}

#[tokio::test]
async fn lag_spares_initial_events_and_ends_with_its_lease() {
    let server = start().await;
    server.must_create(SECRETS, named("a")).await;
    let lag = json!({"fault": {"watch-lag": {"by": "1h"}}});
    put_lease(&server, "lag", &lag).await;
    let mut watch = server.watch(&format!("{SECRETS}?{STREAMED}")).await;
    assert_eq!(watch.next_event().await.1, "a");
    assert_eq!(watch.next_event().await.0, "BOOKMARK");
    assert_eq!(put_lease(&server, "lag", &lag).await["hits"], 0);
    server.must_create(SECRETS, named("b")).await;
    wait_for_hit(&server, "lag", &lag).await;
    end_lease(&server, "lag").await;
    assert_eq!(watch.next_event().await.1, "b");

    let expiring = json!({"fault": lag["fault"], "ttl": "300ms"});
    put_lease(&server, "lag", &expiring).await;
    server.must_create(SECRETS, named("c")).await;
    assert_eq!(watch.next_event().await.1, "c");
}

#[tokio::test]
async fn client_of_an_expired_watch_misses_intermediate_states() {
    let server = start().await;
    let mut watch = server.watch(&format!("{SECRETS}?{STREAMED}")).await;
    let (_, _, revision) = watch.next_event().await;
    let expiry = json!({"fault": {"watch-expired": {"after": "1h"}}});
    wait_for_hit(&server, "expiry", &expiry).await;
    server.must_create(SECRETS, named("a")).await;
    server.delete(&format!("{SECRETS}/a"), &Value::Null).await;
    server.must_create(SECRETS, named("b")).await;
    // A consistent list waits for the watch cache.
    server.get(SECRETS).await;
    end_lease(&server, "expiry").await;
    assert_eq!(watch.next().await.unwrap()["object"]["code"], 410);

    let relist = format!("{SECRETS}?{STREAMED}&resourceVersion={revision}");
    let mut watch = server.watch(&relist).await;
    assert_eq!(watch.next_event().await.1, "b");
    assert_eq!(watch.next_event().await.0, "BOOKMARK");
}

#[tokio::test]
async fn event_does_not_cancel_the_expiry_of_a_merged_watch() {
    let server = start().await;
    let mut client = WatchesClient::new(server.grpc_channel(server.admin_identity()).await);
    let request = api::WatchSelectionsRequest {
        selections: vec![api::Selection {
            resource: core_resource("secrets"),
            ..Default::default()
        }],
        after_revision: rv(&server.get(SECRETS).await.1),
        ..Default::default()
    };
    let mut events = client.watch(request).await.unwrap().into_inner();
    let expiry = json!({"fault": {"watch-expired": {"after": "1h"}}});
    wait_for_hit(&server, "expiry", &expiry).await;
    server.must_create(SECRETS, named("a")).await;
    end_lease(&server, "expiry").await;
    assert!(in_time("the watch ends", events.message()).await.is_err());
}

#[tokio::test]
async fn lost_response_counts_only_successful_writes() {
    let server = start().await;
    put_lease(&server, "calls", &json!({})).await;
    let lost = json!({"fault": {"lost-response": {}}, "skip": 1, "times": 1});
    put_lease(&server, "lost", &lost).await;
    server.must_create(SECRETS, named("a")).await;
    assert_eq!(server.post(SECRETS, &named("a")).await.0, 409);
    server
        .must_create(&format!("{SECRETS}?dryRun=All"), named("b"))
        .await;
    let dry_run = json!({"dryRun": ["All"]});
    assert_eq!(
        server.delete(&format!("{SECRETS}/a"), &dry_run).await.0,
        200
    );
    assert_rejected(server.post(SECRETS, &named("b")).await, 504, "injected");

    let recorded = end_lease(&server, "calls").await;
    assert_eq!(recorded["calls"][3]["isDryRun"], true);
    assert_eq!(recorded["calls"][4]["code"], 201);
    assert_eq!(recorded["calls"][4]["fault"], "lost-response");
}

#[tokio::test]
async fn kill_falls_between_two_parallel_writes() {
    let server = start().await;
    server
        .grant_permission("bob", "list", "", "secrets", &[])
        .await;
    // The webhook makes the writes last long enough to overlap.
    let webhook = MockServer::start_webhook(|_| json!({"allowed": true})).await;
    let configuration = json!({"metadata": {"name": "slow"}, "webhooks": [{
        "name": "slow.example.com",
        "clientConfig": webhook.client_config("/"),
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "rules": [{
            "operations": ["CREATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["secrets"],
        }],
    }]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.must_create(path, configuration).await;
    let secret = json!({"metadata": {"generateName": "s"}});
    eventually("the webhook is called", async || {
        server.post(&format!("{SECRETS}?dryRun=All"), &secret).await;
        !webhook.take_requests().is_empty()
    })
    .await;

    let kill = json!({"fault": {"client-kill": {}}, "skip": 1});
    put_lease(&server, "kill", &kill).await;
    let writes = join_all((0..8).map(|_| server.post(SECRETS, &secret)));
    tokio::select! {
        responses = writes => panic!("no write was blocked: {responses:?}"),
        () = wait_for_hit(&server, "kill", &kill) => {}
    }
    let (_, list) = server
        .send_as("bob", Method::GET, SECRETS, Value::Null)
        .await;
    assert_eq!(list["items"].as_array().unwrap().len(), 2);
    assert_eq!(webhook.take_requests().len(), 2);
}
