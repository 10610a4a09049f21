//! The REST verbs (create, get, update, patch, delete) with their preconditions, subresources and
//! authorization.

use http::Method;
use kontiki_base::Term;
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};

use crate::common::{BOB_TOKEN, Pki, Server, config, rv};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str, value: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { "k": value },
    })
}

#[tokio::test]
async fn object_is_created_read_updated_and_deleted() {
    let server = Server::start().await;
    let (code, created) = server.post(CONFIG_MAPS, &config_map("a", "1")).await;
    assert_eq!((code, &created["kind"]), (201, &json!("ConfigMap")));
    assert!(rv(&created) > 0 && created["metadata"]["uid"].as_str().unwrap().len() == 36);
    assert_eq!(
        server.get(&format!("{CONFIG_MAPS}/a")).await,
        (200, created.clone())
    );
    assert_eq!(server.post(CONFIG_MAPS, &config_map("a", "1")).await.0, 409);

    let (code, updated) = server
        .put(&format!("{CONFIG_MAPS}/a"), &config_map("a", "2"))
        .await;
    assert_eq!((code, &updated["data"]["k"]), (200, &json!("2")));
    assert!(rv(&updated) > rv(&created));
    assert_eq!(updated["metadata"]["uid"], created["metadata"]["uid"]);
    let (_, unchanged) = server
        .put(&format!("{CONFIG_MAPS}/a"), &config_map("a", "2"))
        .await;
    assert_eq!(
        rv(&unchanged),
        rv(&updated),
        "a no-op update must not create a revision"
    );

    let (code, status) = server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    assert_eq!((code, &status["status"]), (200, &json!("Success")));
    assert_eq!(status["details"]["uid"], created["metadata"]["uid"]);
    let (code, not_found) = server.get(&format!("{CONFIG_MAPS}/a")).await;
    assert_eq!(
        (code, not_found["message"].as_str().unwrap()),
        (404, "configmaps \"a\" not found")
    );
}

#[tokio::test]
async fn stale_writes_are_rejected() {
    let server = Server::start().await;
    let (_, first) = server.post(CONFIG_MAPS, &config_map("a", "1")).await;
    let (_, second) = server
        .merge_patch(&format!("{CONFIG_MAPS}/a"), &json!({"data": {"k": "2"}}))
        .await;
    let mut stale = first.clone();
    stale["data"]["k"] = json!("3");
    let (code, conflict) = server.put(&format!("{CONFIG_MAPS}/a"), &stale).await;
    assert_eq!((code, &conflict["reason"]), (409, &json!("Conflict")));
    let patch = json!({
        "metadata": { "resourceVersion": first["metadata"]["resourceVersion"] },
        "data": { "k": "3" },
    });
    assert_eq!(
        server
            .merge_patch(&format!("{CONFIG_MAPS}/a"), &patch)
            .await
            .0,
        409
    );
    let stale_precondition =
        json!({"preconditions": {"resourceVersion": first["metadata"]["resourceVersion"]}});
    assert_eq!(
        server
            .delete(&format!("{CONFIG_MAPS}/a"), &stale_precondition)
            .await
            .0,
        409
    );
    let (_, current) = server.get(&format!("{CONFIG_MAPS}/a")).await;
    assert_eq!(
        current, second,
        "none of the stale writes changed the object"
    );
}

#[tokio::test]
async fn concurrent_patches_are_all_applied() {
    let server = std::sync::Arc::new(Server::start().await);
    server.post(CONFIG_MAPS, &config_map("a", "1")).await;
    let patches = (0..8).map(|i| {
        let server = server.clone();
        tokio::spawn(async move {
            server
                .merge_patch(
                    &format!("{CONFIG_MAPS}/a"),
                    &json!({"data": {format!("k{i}"): "x"}}),
                )
                .await
                .0
        })
    });
    for patch in futures::future::join_all(patches).await {
        assert_eq!(patch.unwrap(), 200);
    }
    let (_, object) = server.get(&format!("{CONFIG_MAPS}/a")).await;
    assert_eq!(object["data"].as_object().unwrap().len(), 9);
}

#[tokio::test]
async fn patch_supports_json_and_strategic_merge_types() {
    let server = Server::start().await;
    server.post(CONFIG_MAPS, &config_map("a", "1")).await;
    let ops = json!([
        { "op": "test", "path": "/data/k", "value": "1" },
        { "op": "add", "path": "/data/n", "value": "2" },
    ]);
    let (code, object) = server
        .patch(
            &format!("{CONFIG_MAPS}/a"),
            "application/json-patch+json",
            &ops,
        )
        .await;
    assert_eq!((code, &object["data"]), (200, &json!({"k": "1", "n": "2"})));
    let (code, object) = server
        .patch(
            &format!("{CONFIG_MAPS}/a"),
            "application/strategic-merge-patch+json",
            &json!({"data": {"k": null}}),
        )
        .await;
    assert_eq!((code, &object["data"]), (200, &json!({"n": "2"})));
    let failing = json!([{"op": "test", "path": "/data/n", "value": "9"}]);
    assert_eq!(
        server
            .patch(
                &format!("{CONFIG_MAPS}/a"),
                "application/json-patch+json",
                &failing
            )
            .await
            .0,
        422
    );
    assert_eq!(
        server
            .patch(&format!("{CONFIG_MAPS}/a"), "application/json", &json!({}))
            .await
            .0,
        415
    );
    assert_eq!(
        server
            .merge_patch(&format!("{CONFIG_MAPS}/zz"), &json!({}))
            .await
            .0,
        404
    );
}

#[tokio::test]
async fn dry_runs_write_nothing() {
    let server = Server::start().await;
    let before = server.kv.revisions().revision;
    assert_eq!(
        server
            .post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("a", "1"))
            .await
            .0,
        201
    );
    assert_eq!(server.kv.revisions().revision, before);
    server.post(CONFIG_MAPS, &config_map("a", "1")).await;
    let before = server.kv.revisions().revision;
    assert_eq!(
        server
            .put(
                &format!("{CONFIG_MAPS}/a?dryRun=All"),
                &config_map("a", "2")
            )
            .await
            .1["data"]["k"],
        "2"
    );
    assert_eq!(
        server
            .delete(&format!("{CONFIG_MAPS}/a?dryRun=All"), &Value::Null)
            .await
            .0,
        200
    );
    assert_eq!(
        server
            .post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("a", "1"))
            .await
            .0,
        409
    );
    assert_eq!(server.kv.revisions().revision, before);
}

#[tokio::test]
async fn generated_names_are_distinct() {
    let server = Server::start().await;
    let body = json!({"metadata": {"generateName": "gen-"}});
    let (_, a) = server.post(CONFIG_MAPS, &body).await;
    let (_, b) = server.post(CONFIG_MAPS, &body).await;
    let name = |v: &Value| v["metadata"]["name"].as_str().unwrap().to_owned();
    assert!(name(&a).starts_with("gen-") && name(&a).len() == 9);
    assert_ne!(name(&a), name(&b));
}

#[tokio::test]
async fn namespace_lifecycle_is_enforced() {
    let server = Server::start().await;
    let (code, missing) = server
        .post("/api/v1/namespaces/nope/configmaps", &config_map("a", "1"))
        .await;
    assert_eq!(
        (code, missing["message"].as_str().unwrap()),
        (404, "namespaces \"nope\" not found")
    );
    server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "n1"}}))
        .await;
    assert_eq!(
        server
            .post("/api/v1/namespaces/n1/configmaps", &config_map("a", "1"))
            .await
            .0,
        201
    );
    let (code, deleting) = server.delete("/api/v1/namespaces/n1", &Value::Null).await;
    assert_eq!(
        (code, &deleting["status"]["phase"]),
        (200, &json!("Terminating"))
    );
    let (code, status) = server
        .post("/api/v1/namespaces/n1/configmaps", &config_map("late", "1"))
        .await;
    assert_eq!((code, &status["reason"]), (403, &json!("Forbidden")));
    let finalized = json!({"metadata": {"name": "n1"}, "spec": {"finalizers": []}});
    assert_eq!(
        server
            .put("/api/v1/namespaces/n1/finalize", &finalized)
            .await
            .0,
        200
    );
    assert_eq!(server.get("/api/v1/namespaces/n1").await.0, 404);
    assert_eq!(
        server
            .delete("/api/v1/namespaces/default", &Value::Null)
            .await
            .0,
        403
    );
}

#[tokio::test]
async fn finalizers_block_deletion_until_removed() {
    let server = Server::start().await;
    let mut object = config_map("a", "1");
    object["metadata"]["finalizers"] = json!(["example.com/x"]);
    server.post(CONFIG_MAPS, &object).await;
    let (_, terminating) = server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    assert!(terminating["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.0, 200);
    assert_eq!(
        server
            .merge_patch(
                &format!("{CONFIG_MAPS}/a"),
                &json!({"metadata": {"finalizers": null}})
            )
            .await
            .0,
        200
    );
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.0, 404);
}

#[tokio::test]
async fn scale_subresource_updates_replicas() {
    let server = Server::start().await;
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    let template = json!({
        "metadata": { "labels": { "app": "d" } },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let deployment = json!({
        "metadata": { "name": "d" },
        "spec": {
            "replicas": 1,
            "selector": { "matchLabels": { "app": "d" } },
            "template": template,
        },
    });
    let (code, created) = server.post(deployments, &deployment).await;
    assert_eq!(code, 201, "{created}");
    let (code, scale) = server
        .merge_patch(
            &format!("{deployments}/d/scale"),
            &json!({"spec": {"replicas": 3}}),
        )
        .await;
    assert_eq!(
        (code, &scale["kind"], &scale["spec"]["replicas"]),
        (200, &json!("Scale"), &json!(3))
    );
    assert_eq!(scale["status"]["selector"], "app=d");
    let mut stale = scale.clone();
    stale["metadata"]["resourceVersion"] = json!("1");
    assert_eq!(
        server
            .put(&format!("{deployments}/d/scale"), &stale)
            .await
            .0,
        409
    );
    assert_eq!(
        server.get(&format!("{deployments}/d")).await.1["spec"]["replicas"],
        3
    );
}

#[tokio::test]
async fn cluster_ips_are_allocated_only_once() {
    let server = std::sync::Arc::new(Server::start().await);
    let services = "/api/v1/namespaces/default/services";
    let creations = (0..6).map(|i| {
        let server = server.clone();
        let service =
            json!({"metadata": {"name": format!("s{i}")}, "spec": {"ports": [{"port": 80}]}});
        tokio::spawn(async move { server.post(services, &service).await })
    });
    let mut addresses = std::collections::BTreeSet::new();
    for created in futures::future::join_all(creations).await {
        let (code, service) = created.unwrap();
        assert_eq!(code, 201, "{service}");
        assert!(
            addresses.insert(service["spec"]["clusterIP"].as_str().unwrap().to_owned()),
            "{service}"
        );
    }
    assert!(!addresses.contains("10.96.0.1"));
}

#[tokio::test]
async fn put_creates_only_kinds_that_allow_create_on_update() {
    let server = Server::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let lease = json!({
        "metadata": { "name": "n1" },
        "spec": { "holderIdentity": "n1", "leaseDurationSeconds": 40 },
    });
    let (code, created) = server.put(&format!("{leases}/n1"), &lease).await;
    assert_eq!(code, 201, "{created}");
    let (code, status) = server.put(&format!("{leases}/n1"), &lease).await;
    assert_eq!(
        code, 422,
        "updating an existing Lease needs a resourceVersion: {status}"
    );
    assert_eq!(
        server
            .put(&format!("{CONFIG_MAPS}/zz"), &config_map("zz", "1"))
            .await
            .0,
        404
    );
}

#[tokio::test]
async fn events_are_served_in_both_api_groups() {
    let server = Server::start().await;
    let event = json!({
        "metadata": {"name": "e"},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"},
        "reason": "Started",
        "message": "hello",
        "type": "Normal",
    });
    let (code, created) = server
        .post("/api/v1/namespaces/default/events", &event)
        .await;
    assert_eq!(code, 201, "{created}");
    let (code, converted) = server
        .get("/apis/events.k8s.io/v1/namespaces/default/events/e")
        .await;
    assert_eq!(
        (code, &converted["regarding"]["name"], &converted["note"]),
        (200, &json!("p"), &json!("hello"))
    );
    let (_, list) = server
        .get("/apis/events.k8s.io/v1/namespaces/default/events?fieldSelector=regarding.name%3Dp")
        .await;
    assert_eq!(
        (&list["apiVersion"], &list["items"][0]["note"]),
        (&json!("events.k8s.io/v1"), &json!("hello"))
    );
    let (_, empty_list) = server
        .get("/api/v1/namespaces/default/events?fieldSelector=involvedObject.name%3Dq")
        .await;
    assert_eq!(empty_list["items"], json!([]));
}

#[tokio::test]
async fn deposed_leader_cannot_write() {
    let server = Server::start().await;
    server.kv.set_leadership(Term::new(3), true);
    let write = |term: &'static str, name: &'static str| {
        let headers = [
            ("content-type", "application/json"),
            ("kontiki-fence-term", term),
        ];
        let server = &server;
        async move {
            server
                .send(
                    Method::POST,
                    CONFIG_MAPS,
                    &headers,
                    config_map(name, "1").to_string(),
                )
                .await
        }
    };
    let (code, _, body) = write("2", "a").await;
    let status: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(
        (code, &status["reason"]),
        (409, &json!("Conflict")),
        "{status}"
    );
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.0, 404);
    assert_eq!(write("3", "a").await.0, 201);
    assert_eq!(write("x", "b").await.0, 400);
}

#[tokio::test]
async fn rest_requests_are_authenticated_and_authorized() {
    let server = Server::start().await;
    let code = |header: &'static str| {
        let server = &server;
        async move {
            server
                .send(Method::GET, CONFIG_MAPS, &[("authorization", header)], "")
                .await
                .0
        }
    };
    assert_eq!(code("").await, 403, "anonymous");
    assert_eq!(code("Bearer nonsense").await, 401);
    let bob = format!("Bearer {BOB_TOKEN}");
    let (status, _, body) = server
        .send(Method::GET, CONFIG_MAPS, &[("authorization", &bob)], "")
        .await;
    let message = serde_json::from_slice::<Value>(&body).unwrap()["message"]
        .as_str()
        .unwrap()
        .to_owned();
    let expected = "configmaps is forbidden: User \"bob\" cannot list resource \"configmaps\" in \
        API group \"\" in the namespace \"default\"";
    assert_eq!((status, message.as_str()), (403, expected));

    let request = http::Request::get(format!("https://localhost{CONFIG_MAPS}"))
        .body(Default::default())
        .unwrap();
    assert_eq!(
        server
            .send_streaming(request, server.admin_identity())
            .await
            .status(),
        200,
        "a client certificate"
    );
    let request = http::Request::get("https://localhost/api/v1/services")
        .body(Default::default())
        .unwrap();
    let node = Some(server.pki.issue("system:node:n1", &["system:nodes"]));
    assert_eq!(
        server.send_streaming(request, node).await.status(),
        200,
        "a node's certificate"
    );
}

#[tokio::test]
async fn oversized_or_malformed_requests_are_rejected() {
    let server = Server::start().await;
    let oversized = vec![b'x'; (3 << 20) + 1];
    assert_eq!(
        server
            .send(
                Method::POST,
                CONFIG_MAPS,
                &[("content-type", "application/json")],
                oversized
            )
            .await
            .0,
        413
    );
    assert_eq!(
        server
            .send(
                Method::POST,
                CONFIG_MAPS,
                &[("content-type", "text/plain")],
                "x"
            )
            .await
            .0,
        415
    );
    assert_eq!(
        server
            .send(
                Method::POST,
                CONFIG_MAPS,
                &[("content-type", "application/json")],
                "{"
            )
            .await
            .0,
        400
    );
    assert_eq!(
        server
            .send(Method::GET, CONFIG_MAPS, &[("accept", "text/html")], "")
            .await
            .0,
        406
    );
    let (code, headers, _) = server
        .send(
            Method::POST,
            CONFIG_MAPS,
            &[("content-type", "application/yaml")],
            "metadata: {name: y1}\nnope: 1\n",
        )
        .await;
    assert_eq!(
        (code, headers.get("warning").unwrap().to_str().unwrap()),
        (201, "299 - \"unknown field \\\"nope\\\"\"")
    );
    let strict = server
        .post(
            &format!("{CONFIG_MAPS}?fieldValidation=Strict"),
            &json!({"metadata": {"name": "y2"}, "nope": 1}),
        )
        .await;
    assert_eq!(strict.0, 400);
}

#[tokio::test]
async fn successful_request_can_return_warnings() {
    let server = Server::start().await;
    let get_warnings = async |method, path: &str, body: &str| {
        let (code, headers, _) = server
            .send(
                method,
                path,
                &[("content-type", "application/json")],
                body.to_owned(),
            )
            .await;
        let texts: Vec<String> = headers
            .get_all("warning")
            .iter()
            .map(|w| w.to_str().unwrap().to_owned())
            .collect();
        (code, texts)
    };
    let secrets = "/api/v1/namespaces/default/secrets";
    assert_eq!(
        get_warnings(Method::POST, secrets, "{\"metadata\": {\"name\": \"a\"}}").await,
        (201, vec![])
    );
    let certificate = json!({
        "metadata": { "name": "b" },
        "type": "kubernetes.io/tls",
        "data": { "tls.crt": "", "tls.key": "" },
    })
    .to_string();
    let pem_warning = "299 - \"tls: failed to find any PEM data in certificate input\"".to_owned();
    assert_eq!(
        get_warnings(Method::POST, secrets, &certificate).await,
        (201, vec![pem_warning.clone()])
    );
    assert_eq!(
        get_warnings(Method::PUT, &format!("{secrets}/b"), &certificate).await,
        (200, vec![pem_warning])
    );
    let deprecation_warning =
        "299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\""
            .to_owned();
    assert_eq!(
        get_warnings(Method::GET, "/api/v1/endpoints", "").await,
        (200, vec![deprecation_warning])
    );
}

#[tokio::test]
async fn metrics_health_and_version_endpoints_respond() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    config.extra_metrics = Some(std::sync::Arc::new(|text| {
        text.push_str("others_say_total 7\n")
    }));
    let check_result = std::sync::Arc::new(parking_lot::Mutex::new(Ok(())));
    let shared_result = check_result.clone();
    config.extra_checks.push((
        "informers",
        std::sync::Arc::new(move || shared_result.lock().clone()),
    ));
    let server = Server::start_with(pki, kv, config).await;
    server.get(CONFIG_MAPS).await;
    let (_, _, text) = server
        .send(
            Method::GET,
            "/metrics",
            &[("accept", "application/openmetrics-text")],
            "",
        )
        .await;
    let text = String::from_utf8(text.to_vec()).unwrap();
    assert!(text.contains("resource=\"configmaps\""), "{text}");
    for line in [
        "kontiki_invariants_broken_total{invariant=\"watch-in-order\"} 0",
        "others_say_total 7",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in {text}");
    }
    assert!(
        text.ends_with("# EOF\n") && text.matches("# EOF").count() == 1,
        "{text}"
    );
    assert_eq!(server.get("/readyz").await, (200, json!("ok")));
    for check in [
        "/healthz/etcd",
        "/livez/ping",
        "/readyz/etcd",
        "/readyz/informer-sync",
        "/readyz/shutdown",
        "/readyz?exclude=etcd",
    ] {
        assert_eq!(server.get(check).await, (200, json!("ok")), "{check}");
    }
    assert_eq!(server.get("/readyz/nope").await.0, 404);
    let (_, verbose) = server.get("/readyz?verbose&exclude=etcd").await;
    assert!(
        verbose
            .as_str()
            .unwrap()
            .contains("[+]etcd excluded: ok\n[+]informer-sync ok\n"),
        "{verbose}"
    );
    assert!(server.handle.is_ready());
    *check_result.lock() = Err(kontiki_apiserver::CheckFailure(
        "not listed yet: secrets".to_owned(),
    ));
    let (code, text) = server.get("/readyz").await;
    assert!(
        code == 500
            && text
                .as_str()
                .unwrap()
                .contains("[-]informers failed: not listed yet: secrets"),
        "{text}"
    );
    assert!(!server.handle.is_ready());
    assert_eq!(server.get("/readyz/etcd").await.0, 200);
    assert_eq!(
        server.get("/livez").await.0,
        200,
        "a failed readiness check must not fail liveness"
    );
    let (code, version) = server.get("/version").await;
    assert!(
        code == 200
            && version["gitVersion"]
                .as_str()
                .unwrap()
                .starts_with("v1.37.")
    );
    assert_eq!(
        server.get("/apis/nope.io/v1/x").await,
        (404, json!("404 page not found\n"))
    );
}

#[tokio::test]
async fn events_share_a_lease_and_expire_with_it() {
    use kontiki_base::kv::{Kv as _, RangeReq};
    use kontiki_base::{KeyRange, LeaseId};
    use kontiki_mvcc::Command;
    let server = Server::start().await;
    let regarding = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let core_event = json!({
        "metadata": { "name": "e1" },
        "involvedObject": regarding,
        "reason": "R",
        "type": "Normal",
    });
    let (code, created) = server
        .post("/api/v1/namespaces/default/events", &core_event)
        .await;
    assert_eq!(code, 201, "{created}");
    let v1_event = json!({
        "metadata": { "name": "e2" },
        "regarding": regarding,
        "reason": "R",
        "type": "Normal",
        "action": "A",
        "eventTime": "2026-01-01T00:00:00.000000Z",
        "reportingController": "c.io/x",
        "reportingInstance": "i",
    });
    let (code, created) = server
        .post(
            "/apis/events.k8s.io/v1/namespaces/default/events",
            &v1_event,
        )
        .await;
    assert_eq!(code, 201, "{created}");
    server
        .post(CONFIG_MAPS, &json!({"metadata": {"name": "stays"}}))
        .await;
    let leases = async |prefix: &'static str| {
        let found = server
            .kv
            .range(RangeReq::new(KeyRange::prefix(prefix)))
            .await
            .unwrap();
        found.kvs.iter().map(|kv| kv.lease).collect::<Vec<_>>()
    };
    let events = leases("/registry/events/").await;
    assert!(
        events.len() == 2 && events[0] != LeaseId::ZERO && events[0] == events[1],
        "{events:?}"
    );
    assert_eq!(leases("/registry/configmaps/").await, [LeaseId::ZERO]);
    let mut watch = server
        .watch(&format!(
            "/api/v1/namespaces/default/events?watch=1&resourceVersion={}",
            rv(&created)
        ))
        .await;
    // Simulate the expiry of the lease after one hour.
    server
        .kv
        .apply(&Command::LeaseRevoke { id: events[0] })
        .unwrap()
        .reply
        .unwrap();
    let deletions =
        [watch.next_event().await, watch.next_event().await].map(|(kind, name, _)| (kind, name));
    assert_eq!(
        deletions,
        ["e1", "e2"].map(|name| ("DELETED".to_owned(), name.to_owned()))
    );
    // The server notices that the lease has expired when it writes the next event.
    let next_event = json!({
        "metadata": { "name": "e3" },
        "involvedObject": regarding,
        "reason": "R",
        "type": "Normal",
    });
    assert_eq!(
        server
            .post("/api/v1/namespaces/default/events", &next_event)
            .await
            .0,
        201
    );
    assert_ne!(leases("/registry/events/").await, events[..1]);
}

#[tokio::test]
async fn server_shutdown_ends_watches() {
    let server = Server::start().await;
    let mut watch = server
        .watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion=0"))
        .await;
    let Server { handle, .. } = server;
    let (ended, ()) = tokio::join!(watch.next(), handle.shutdown());
    assert_eq!(ended, None);
}

#[tokio::test]
async fn server_side_apply_tracks_field_ownership() {
    let server = Server::start().await;
    let apply = |manager: &'static str, force: bool, body: Value| {
        let server = &server;
        async move {
            let path = format!("{CONFIG_MAPS}/a?fieldManager={manager}&force={force}");
            let content_type = "application/apply-patch+yaml";
            server
                .patch(
                    &path,
                    content_type,
                    &json!({
                        "apiVersion": "v1",
                        "kind": "ConfigMap",
                        "metadata": { "name": "a" },
                        "data": body,
                    }),
                )
                .await
        }
    };
    let (code, created) = apply("m1", false, json!({"x": "1", "y": "1"})).await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(
        created["metadata"]["managedFields"][0]["operation"],
        "Apply"
    );
    let (_, unchanged) = apply("m1", false, json!({"x": "1", "y": "1"})).await;
    assert_eq!(rv(&unchanged), rv(&created));
    let (code, conflict) = apply("m2", false, json!({"x": "2"})).await;
    let message = "Apply failed with 1 conflict: conflict with \"m1\": .data.x";
    assert_eq!(
        (code, conflict["message"].as_str().unwrap()),
        (409, message)
    );
    assert_eq!(
        apply("m2", true, json!({"x": "2"})).await.1["data"],
        json!({"x": "2", "y": "1"})
    );
    let (_, pruned) = apply("m1", false, json!({})).await;
    assert_eq!(
        pruned["data"],
        json!({"x": "2"}),
        "a field that its only owner omits is removed"
    );
    assert_eq!(
        server
            .patch(
                &format!("{CONFIG_MAPS}/a"),
                "application/apply-patch+yaml",
                &json!({})
            )
            .await
            .0,
        422,
        "an apply needs a field manager"
    );
}

#[tokio::test]
async fn applied_object_is_normalized_like_other_writes() {
    let server = Server::start().await;
    let path = "/apis/apps/v1/namespaces/default/statefulsets/a";
    let container = json!({
        "name": "c",
        "image": "i",
        "env": [{ "name": "X", "value": "" }],
        "resources": { "limits": { "cpu": 1 } },
    });
    let spec = json!({
        "serviceName": "s",
        "selector": { "matchLabels": { "a": "b" } },
        "template": {
            "metadata": { "labels": { "a": "b" } },
            "spec": {
                "hostNetwork": false,
                "imagePullSecrets": [{ "name": "" }],
                "containers": [container],
            },
        },
    });
    let stateful_set = json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": { "name": "a" },
        "spec": spec,
        "status": { "replicas": 0 },
    });
    let content_type = "application/apply-patch+yaml";
    let apply = format!("{path}?fieldManager=m");
    let (code, created) = server.patch(&apply, content_type, &stateful_set).await;
    assert_eq!(code, 201, "{created}");
    let pod = &created["spec"]["template"]["spec"];
    assert_eq!(
        (&pod["hostNetwork"], &pod["containers"][0]["env"]),
        (&Value::Null, &json!([{"name": "X"}]))
    );
    assert_eq!(
        pod["containers"][0]["resources"]["limits"],
        json!({"cpu": "1"})
    );

    let (_, unchanged) = server.patch(&apply, content_type, &stateful_set).await;
    assert_eq!(
        unchanged["metadata"], created["metadata"],
        "a repeated apply is a no-op"
    );
    let (code, co_applied) = server
        .patch(
            &format!("{path}?fieldManager=other"),
            content_type,
            &stateful_set,
        )
        .await;
    assert_eq!(
        code, 200,
        "applying the same values must not conflict: {co_applied}"
    );

    let status = json!({"status": {"replicas": 3, "currentReplicas": 3}});
    assert_eq!(
        server
            .merge_patch(&format!("{path}/status?fieldManager=controller"), &status)
            .await
            .0,
        200
    );
    let (code, reapplied) = server.patch(&apply, content_type, &stateful_set).await;
    assert_eq!(
        (code, &reapplied["status"]["replicas"]),
        (200, &json!(3)),
        "{reapplied}"
    );
}

#[tokio::test]
async fn service_update_keeps_node_port_and_clears_inapplicable_fields() {
    let server = Server::start().await;
    let path = "/api/v1/namespaces/default/services";
    let service = |spec: Value| {
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "a" },
            "spec": spec,
        })
    };
    let (code, created) = server
        .post(
            path,
            &service(json!({"type": "NodePort", "ports": [{"port": 80}]})),
        )
        .await;
    assert_eq!(code, 201, "{created}");
    let node_port = &created["spec"]["ports"][0]["nodePort"];
    let (_, updated) = server
        .put(
            &format!("{path}/a"),
            &service(json!({"type": "NodePort", "ports": [{"port": 8080}]})),
        )
        .await;
    assert_eq!(
        (
            &updated["spec"]["ports"][0]["port"],
            &updated["spec"]["ports"][0]["nodePort"]
        ),
        (&json!(8080), node_port)
    );

    let mut external = service(json!({"ports": [{"port": 80}], "externalIPs": ["192.0.2.1"]}));
    external["metadata"]["name"] = json!("b");
    let (_, created) = server.post(path, &external).await;
    assert_eq!(created["spec"]["externalTrafficPolicy"], "Cluster");
    let (code, internal) = server
        .merge_patch(
            &format!("{path}/b"),
            &json!({"spec": {"externalIPs": null}}),
        )
        .await;
    assert_eq!(
        (code, &internal["spec"]["externalTrafficPolicy"]),
        (200, &Value::Null),
        "{internal}"
    );
}

#[tokio::test]
async fn access_and_token_reviews_are_evaluated() {
    let server = Server::start().await;
    let review = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let request = json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    assert_eq!(
        server.post(review, &request).await.1["status"]["allowed"],
        true
    );
    let bob = format!("Bearer {BOB_TOKEN}");
    let headers = [
        ("authorization", bob.as_str()),
        ("content-type", "application/json"),
    ];
    let (code, _, body) = server
        .send(Method::POST, review, &headers, request.to_string())
        .await;
    let response: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((code, &response["status"]["allowed"]), (201, &json!(false)));
    let (_, self_review) = server
        .post(
            "/apis/authentication.k8s.io/v1/selfsubjectreviews",
            &json!({}),
        )
        .await;
    assert_eq!(self_review["status"]["userInfo"]["username"], "admin");
    let token = |t: &str| json!({"spec": {"token": t}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    assert_eq!(
        server.post(reviews, &token(BOB_TOKEN)).await.1["status"]["user"]["username"],
        "bob"
    );
    assert_eq!(
        server.post(reviews, &token("nope")).await.1["status"]["error"],
        "invalid bearer token"
    );
}

#[tokio::test]
async fn object_that_outlived_its_namespace_can_be_updated() {
    let server = Server::start().await;
    let metadata = json!({"name": "c", "namespace": "gone", "uid": "u", "finalizers": ["a.b/c"]});
    let orphan = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    server.put_in_store("/registry/configmaps/gone/c", &orphan);
    let patch = json!({"metadata": {"finalizers": null}});
    let (code, body) = server
        .merge_patch("/api/v1/namespaces/gone/configmaps/c", &patch)
        .await;
    assert_eq!(code, 200, "{body}");
}
