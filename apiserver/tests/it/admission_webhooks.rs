//! Admission webhooks: matching, call order, reinvocation, failure policy, and the handling of
//! their responses.

use std::time::Duration;

use http::{Method, Response};
use kontiki_base::kv::Kv as _;
use kontiki_tree::{Value, json};

use crate::common::{BOB_TOKEN, Server};
use crate::helpers::assert_rejected;
use crate::mock_server::{MockServer, patch_response};

const ADMISSION_API: &str = "/apis/admissionregistration.k8s.io/v1";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

/// Returns a webhook that matches every ConfigMap write. `overrides` replaces top-level fields.
fn webhook_spec(name: &str, client_config: Value, overrides: &Value) -> Value {
    let rule = json!({
        "operations": ["CREATE", "UPDATE", "DELETE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": ["configmaps"],
    });
    let mut spec = json!({
        "name": name,
        "clientConfig": client_config,
        "rules": [rule],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        // Exclude the namespace in which the server writes its own objects.
        "matchConditions": [{"name": "mine", "expression": "request.namespace == 'default'"}],
    });
    for (field, value) in overrides.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    spec
}

impl Server {
    /// Creates a webhook configuration and waits for it to take effect.
    pub(crate) async fn register_webhooks(&self, kind: &str, name: &str, webhooks: &[Value]) {
        let object = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": kind,
            "metadata": { "name": name },
            "webhooks": webhooks,
        });
        let (code, response) = self
            .post(
                &format!("{ADMISSION_API}/{}s", kind.to_lowercase()),
                &object,
            )
            .await;
        assert_eq!(code, 201, "{response}");
        self.activity.wait_until_idle().await;
    }

    /// Creates an object as the built-in controllers do: with a fencing term.
    pub(crate) async fn create_as_controller(&self, path: &str, object: &Value) -> (u16, Value) {
        let term = self.kv.status().term.to_string();
        let headers = [
            ("content-type", "application/json"),
            ("kontiki-fence-term", &*term),
        ];
        let (code, _, body) = self
            .send(Method::POST, path, &headers, object.to_string())
            .await;
        (code, serde_json::from_slice(&body).unwrap())
    }
}

#[tokio::test]
async fn unavailable_webhook_that_fails_closed_stops_controllers_and_nodes() {
    for kind in [MUTATING, VALIDATING] {
        let server = Server::start().await;
        let account = json!({"metadata": {"name": "default"}});
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        server.must_create(accounts, account).await;
        let overrides = json!({
            "rules": [{
                "operations": ["CREATE"],
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "resources": ["pods", "nodes"],
            }],
            "matchConditions": [],
        });
        let service = json!({"service": {"namespace": "default", "name": "absent"}});
        let webhook = webhook_spec("w.test.io", service, &overrides);
        server.register_webhooks(kind, "w", &[webhook]).await;
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "c"}]}});
        let pod = server.create_as_controller("/api/v1/namespaces/default/pods", &pod);
        assert_rejected(pod.await, 500, "failed calling webhook");
        let node = json!({"metadata": {"name": "n"}});
        let node = server.send_as("system:node:n", Method::POST, "/api/v1/nodes", node);
        assert_rejected(node.await, 500, "failed calling webhook");
    }
}

const MUTATING: &str = "MutatingWebhookConfiguration";
const VALIDATING: &str = "ValidatingWebhookConfiguration";

#[tokio::test]
async fn webhook_denial_and_warnings_reach_the_client() {
    let server = Server::start().await;
    let backend = MockServer::start_webhook(|request| {
        let object = if request["object"].is_null() {
            &request["oldObject"]
        } else {
            &request["object"]
        };
        if object["data"]["bad"] == "yes" {
            return json!({
                "allowed": false,
                "status": { "message": "bad is bad", "code": 422, "reason": "Invalid" },
                "warnings": ["careful"],
            });
        }
        json!({
            "allowed": true,
            "warnings": ["fine \"so\" far"],
            "auditAnnotations": { "seen": "true" },
        })
    })
    .await;
    server
        .register_webhooks(
            VALIDATING,
            "v",
            &[webhook_spec(
                "v.test.io",
                backend.client_config("/check"),
                &json!({}),
            )],
        )
        .await;

    let (code, status) = server
        .post(CONFIG_MAPS, &config_map("a", &json!({"bad": "yes"})))
        .await;
    assert_eq!((code, &status["reason"]), (422, &json!("Invalid")));
    assert_eq!(
        status["message"],
        "admission webhook \"v.test.io\" denied the request: bad is bad"
    );
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.0, 404);

    let body = config_map("a", &json!({"good": "yes"})).to_string();
    let (code, headers, _) = server
        .send(
            Method::POST,
            CONFIG_MAPS,
            &[("content-type", "application/json")],
            body,
        )
        .await;
    assert_eq!(
        (code, headers["warning"].to_str().unwrap()),
        (201, "299 - \"fine \\\"so\\\" far\"")
    );

    backend.take_requests();
    let (code, _) = server
        .merge_patch(
            &format!("{CONFIG_MAPS}/a"),
            &json!({"data": {"bad": "yes"}}),
        )
        .await;
    assert_eq!(code, 422);
    let reviews = backend.take_requests();
    assert_eq!(reviews.len(), 1, "one write causes one webhook call");
    let request = &reviews[0]["request"];
    assert_eq!(
        (
            &request["operation"],
            &request["name"],
            &request["namespace"]
        ),
        (&json!("UPDATE"), &json!("a"), &json!("default"))
    );
    assert_eq!(
        (
            &request["object"]["data"]["bad"],
            &request["oldObject"]["data"]["bad"]
        ),
        (&json!("yes"), &Value::Null)
    );
    assert_eq!(
        (
            &request["userInfo"]["username"],
            &request["options"]["kind"]
        ),
        (&json!("admin"), &json!("UpdateOptions"))
    );
    assert_eq!(
        request["resource"],
        json!({"group": "", "version": "v1", "resource": "configmaps"})
    );

    assert_eq!(
        server
            .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
            .await
            .0,
        200
    );
    let reviews = backend.take_requests();
    assert_eq!(
        (
            &reviews[0]["request"]["operation"],
            &reviews[0]["request"]["object"]
        ),
        (&json!("DELETE"), &Value::Null)
    );
    assert_eq!(reviews[0]["request"]["oldObject"]["data"]["good"], "yes");
    assert_eq!(
        backend.connection_count(),
        1,
        "all calls reuse one connection"
    );
}

#[tokio::test]
async fn mutating_webhooks_run_in_order_and_are_reinvoked() {
    let server = Server::start().await;
    let start_adding_webhook = |key: &'static str| {
        MockServer::start_webhook(move |request| {
            let key_count = request["object"]["data"]
                .as_object()
                .map_or(0, |data| data.len());
            patch_response(&json!([
                { "op": "add", "path": format!("/data/{key}"), "value": key_count.to_string() },
                { "op": "add", "path": "/nope", "value": 1 },
            ]))
        })
    };
    let first = start_adding_webhook("first").await;
    let second = start_adding_webhook("second").await;
    let reinvoke = json!({"reinvocationPolicy": "IfNeeded"});
    server
        .register_webhooks(
            MUTATING,
            "b",
            &[webhook_spec(
                "b.test.io",
                second.client_config("/"),
                &json!({}),
            )],
        )
        .await;
    server
        .register_webhooks(
            MUTATING,
            "a",
            &[webhook_spec(
                "a.test.io",
                first.client_config("/"),
                &reinvoke,
            )],
        )
        .await;

    let (code, created) = server
        .post(CONFIG_MAPS, &config_map("a", &json!({"own": "x"})))
        .await;
    assert_eq!((code, &created["nope"]), (201, &Value::Null), "{created}");
    // Configurations run in name order: `a` runs first, and is reinvoked because `b` then changed
    // the object.
    assert_eq!(
        created["data"],
        json!({"own": "x", "first": "3", "second": "2"})
    );
    assert_eq!(
        (first.take_requests().len(), second.take_requests().len()),
        (2, 1)
    );
    let managed_fields = created["metadata"]["managedFields"].to_string();
    assert!(
        managed_fields.contains("f:own") && !managed_fields.contains("f:first"),
        "{managed_fields}"
    );

    // The mutated object must pass validation.
    let broken = MockServer::start_webhook(|_| {
        patch_response(
            &json!([{"op": "add", "path": "/metadata/labels", "value": {"a": "not valid!"}}]),
        )
    })
    .await;
    server
        .register_webhooks(
            MUTATING,
            "c",
            &[webhook_spec(
                "c.test.io",
                broken.client_config("/"),
                &json!({}),
            )],
        )
        .await;
    assert_eq!(
        server
            .post(CONFIG_MAPS, &config_map("b", &json!({"own": "x"})))
            .await
            .0,
        422
    );
}

#[tokio::test]
async fn failing_webhook_rejects_the_write_unless_failure_policy_is_ignore() {
    let server = Server::start().await;
    let slow = MockServer::start(|_| Response::new("{}".into()), Duration::from_secs(30)).await;
    let match_name = |name: &str| {
        json!([{
            "name": "this",
            "expression": format!("object != null && object.metadata.name == '{name}'"),
        }])
    };
    let unreachable = json!({"url": "https://127.0.0.1:1/x"});
    let other_backend = MockServer::start_webhook(|_| json!({"allowed": true})).await;
    let wrong_ca =
        json!({"url": slow.client_config("/")["url"], "caBundle": other_backend.ca_bundle()});
    let webhooks = [
        webhook_spec(
            "slow.test.io",
            slow.client_config("/"),
            &json!({"timeoutSeconds": 1, "matchConditions": match_name("slow")}),
        ),
        webhook_spec(
            "down.test.io",
            unreachable.clone(),
            &json!({"matchConditions": match_name("down")}),
        ),
        webhook_spec(
            "stranger.test.io",
            wrong_ca,
            &json!({"matchConditions": match_name("stranger")}),
        ),
        webhook_spec(
            "optional.test.io",
            unreachable,
            &json!({"matchConditions": match_name("optional"), "failurePolicy": "Ignore"}),
        ),
        webhook_spec(
            "confused.test.io",
            slow.client_config("/"),
            &json!({
                "matchConditions": [{
                    "name": "c",
                    "expression": "object.metadata.name == 'confused' && object.nope",
                }],
            }),
        ),
    ];
    server.register_webhooks(VALIDATING, "v", &webhooks).await;
    let (code, response) = server
        .post(CONFIG_MAPS, &config_map("slow", &json!({})))
        .await;
    let message = response["message"].as_str().unwrap();
    assert_eq!(code, 500);
    assert!(
        message.starts_with(
            "Internal error occurred: failed calling webhook \"slow.test.io\": failed to call \
             webhook: Post \"https://127.0.0.1:"
        ),
        "{message}"
    );
    assert!(
        message.ends_with("/?timeout=1s\": context deadline exceeded"),
        "{message}"
    );
    let (code, response) = server
        .post(CONFIG_MAPS, &config_map("down", &json!({})))
        .await;
    assert!(
        code == 500 && response["message"].as_str().unwrap().contains("connect"),
        "{response}"
    );
    let (code, response) = server
        .post(CONFIG_MAPS, &config_map("stranger", &json!({})))
        .await;
    assert!(
        code == 500 && response["message"].as_str().unwrap().contains("tls"),
        "{response}"
    );
    assert_eq!(
        server
            .post(CONFIG_MAPS, &config_map("optional", &json!({})))
            .await
            .0,
        201
    );
    let (code, response) = server
        .post(CONFIG_MAPS, &config_map("confused", &json!({})))
        .await;
    assert!(
        code == 403
            && response["message"]
                .as_str()
                .unwrap()
                .contains("match condition \"c\""),
        "{response}"
    );
}

#[tokio::test]
async fn webhooks_match_by_namespace_selector_and_skip_their_own_configuration() {
    let server = Server::start().await;
    let backend = MockServer::start_webhook(|_| json!({"allowed": false})).await;
    let rule = json!({
        "operations": ["*"],
        "apiGroups": ["*"],
        "apiVersions": ["*"],
        "resources": ["*/*"],
    });
    let labelled = json!({
        "rules": [rule],
        "namespaceSelector": { "matchLabels": { "watched": "yes" } },
        "matchConditions": [],
    });
    server
        .register_webhooks(
            VALIDATING,
            "v",
            &[webhook_spec(
                "v.test.io",
                backend.client_config("/"),
                &labelled,
            )],
        )
        .await;
    let namespace =
        |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}});
    assert_eq!(
        server
            .post("/api/v1/namespaces", &namespace("free", json!({})))
            .await
            .0,
        201
    );
    assert_eq!(
        server
            .post(
                "/api/v1/namespaces",
                &namespace("watched", json!({"watched": "yes"}))
            )
            .await
            .0,
        403,
        "a Namespace is matched by its own labels"
    );
    let labels = json!({"metadata": {"labels": {"watched": "yes"}}});
    assert_eq!(
        server
            .post(
                "/api/v1/namespaces/free/configmaps",
                &config_map("a", &json!({}))
            )
            .await
            .0,
        201
    );
    assert_eq!(
        server
            .merge_patch("/api/v1/namespaces/free", &labels)
            .await
            .0,
        403
    );
    // An administrator who is locked out by a webhook can still delete its configuration.
    let match_all = json!({"rules": labelled["rules"], "matchConditions": []});
    server
        .register_webhooks(
            VALIDATING,
            "w",
            &[webhook_spec(
                "w.test.io",
                backend.client_config("/"),
                &match_all,
            )],
        )
        .await;
    assert_eq!(
        server
            .post(
                "/api/v1/namespaces/free/configmaps",
                &config_map("b", &json!({}))
            )
            .await
            .0,
        403
    );
    let bob_headers = [("authorization", format!("Bearer {BOB_TOKEN}"))];
    let (code, _, _) = server
        .send(
            Method::DELETE,
            &format!("{ADMISSION_API}/validatingwebhookconfigurations/w"),
            &[(bob_headers[0].0, &bob_headers[0].1)],
            "",
        )
        .await;
    assert_eq!(
        code, 403,
        "deleting the configuration still requires permission"
    );
    assert_eq!(
        server
            .delete(
                &format!("{ADMISSION_API}/validatingwebhookconfigurations/w"),
                &Value::Null
            )
            .await
            .0,
        200
    );
    server.activity.wait_until_idle().await;
    assert_eq!(
        server
            .post(
                "/api/v1/namespaces/free/configmaps",
                &config_map("b", &json!({}))
            )
            .await
            .0,
        201
    );
}

#[tokio::test]
async fn webhook_behind_a_service_is_called_for_connect_and_scale() {
    let server = Server::start().await;
    let backend = MockServer::start_webhook(|request| {
        json!({
            "allowed": request["operation"] != "CONNECT",
            "status": { "message": "no way in" },
        })
    })
    .await;
    backend.expose_as_service(&server).await;
    let client_config = json!({
        "service": { "namespace": "default", "name": "outside", "path": "/check" },
        "caBundle": backend.ca_bundle(),
    });
    let rule = |operation: &str, resource: &str| {
        json!({
            "operations": [operation],
            "apiGroups": ["*"],
            "apiVersions": ["*"],
            "resources": [resource],
        })
    };
    let rules = json!({
        "rules": [
            rule("CREATE", "pods"),
            rule("CONNECT", "pods/attach"),
            rule("UPDATE", "deployments/scale"),
        ],
    });
    server
        .register_webhooks(
            VALIDATING,
            "v",
            &[webhook_spec("v.test.io", client_config, &rules)],
        )
        .await;
    let pod = json!({
        "metadata": { "name": "p" },
        "spec": {
            "containers": [{ "name": "c", "image": "i" }],
            "automountServiceAccountToken": false,
        },
    });
    let account = json!({"metadata": {"name": "default"}});
    assert_eq!(
        server
            .post("/api/v1/namespaces/default/serviceaccounts", &account)
            .await
            .0,
        201
    );
    let (code, response) = server.post("/api/v1/namespaces/default/pods", &pod).await;
    assert_eq!(code, 201, "{response}");
    let (code, response) = server
        .post(
            "/api/v1/namespaces/default/pods/p/attach?stdout=true&container=c",
            &Value::Null,
        )
        .await;
    assert_eq!(
        (code, &response["message"]),
        (
            403,
            &json!("admission webhook \"v.test.io\" denied the request: no way in")
        )
    );
    let reviews = backend.take_requests();
    assert_eq!(
        reviews[1]["request"]["object"],
        json!({"kind": "PodAttachOptions", "apiVersion": "v1", "stdout": true, "container": "c"})
    );

    let template = json!({
        "metadata": { "labels": { "a": "b" } },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let spec =
        json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    let path = "/apis/apps/v1/namespaces/default/deployments";
    assert_eq!(
        server
            .post(path, &json!({"metadata": {"name": "d"}, "spec": spec}))
            .await
            .0,
        201
    );
    let (code, response) = server
        .merge_patch(
            &format!("{path}/d/scale"),
            &json!({"spec": {"replicas": 3}}),
        )
        .await;
    assert_eq!(code, 200, "{response}");
    let request = &backend.take_requests()[0]["request"];
    assert_eq!(
        (&request["kind"]["kind"], &request["object"]["kind"]),
        (&json!("Scale"), &json!("Scale"))
    );
    assert_eq!(
        (
            &request["object"]["spec"]["replicas"],
            &request["oldObject"]["spec"]["replicas"]
        ),
        (&json!(3), &json!(1))
    );
}

#[tokio::test]
async fn webhook_that_matches_everything_does_not_see_reviews() {
    let server = Server::start().await;
    let backend = MockServer::start_webhook(|_| json!({"allowed": false})).await;
    let rule = json!({
        "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"],
    });
    let match_all = json!({"rules": [rule], "matchConditions": []});
    let webhook = webhook_spec("v.test.io", backend.client_config("/"), &match_all);
    server.register_webhooks(VALIDATING, "v", &[webhook]).await;
    let namespace = json!({"metadata": {"name": "a"}});
    assert_eq!(server.post("/api/v1/namespaces", &namespace).await.0, 403);
    let review = json!({"spec": {"token": BOB_TOKEN}});
    server
        .must_create("/apis/authentication.k8s.io/v1/tokenreviews", review)
        .await;
}

#[tokio::test]
async fn webhook_call_drops_a_trailing_slash_and_follows_redirects() {
    let server = Server::start().await;
    let handler = |request: &http::Request<bytes::Bytes>| {
        let review: Value = serde_json::from_slice(request.body()).unwrap();
        if request.uri().path() == "/check" || review["request"]["name"] == "endless" {
            let redirect = Response::builder()
                .status(307)
                .header("location", "/check/");
            return redirect.body(bytes::Bytes::new()).unwrap();
        }
        crate::mock_server::json_response(&json!({
            "apiVersion": review["apiVersion"],
            "kind": review["kind"],
            "response": {"uid": review["request"]["uid"], "allowed": true},
        }))
    };
    let backend = MockServer::start(handler, Duration::ZERO).await;
    let webhook = webhook_spec("v.test.io", backend.client_config("/check/"), &json!({}));
    server.register_webhooks(VALIDATING, "v", &[webhook]).await;
    for (name, expected_code, requests) in [("a", 201, 2), ("endless", 500, 10)] {
        let (code, body) = server
            .post(CONFIG_MAPS, &config_map(name, &json!({})))
            .await;
        assert_eq!(code, expected_code, "{body}");
        assert_eq!(backend.take_requests().len(), requests);
    }
}

#[tokio::test]
async fn webhook_can_refuse_to_fill_a_token_secret_or_an_aggregated_role() {
    let server = Server::start().await;
    let backend = MockServer::start_webhook(|r| json!({"allowed": r["name"] != "a"})).await;
    let overrides = json!({
        "rules": [{
            "operations": ["UPDATE"],
            "apiGroups": ["*"],
            "apiVersions": ["v1"],
            "resources": ["secrets", "clusterroles"],
        }],
        "matchConditions": [],
    });
    let webhook = webhook_spec("w.test.io", backend.client_config("/"), &overrides);
    server.register_webhooks(VALIDATING, "w", &[webhook]).await;
    let root_ca = config_map("kube-root-ca.crt", &json!({"ca.crt": "pem"}));
    server.must_create(CONFIG_MAPS, root_ca).await;
    let account = json!({"metadata": {"name": "robot"}});
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.must_create(accounts, account).await;
    let secret = json!({
        "metadata": {"annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token",
    });
    let labels = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
    let role = json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": labels}]}});
    for (path, mut object, field) in [
        ("/api/v1/namespaces/default/secrets", secret, "data"),
        (
            "/apis/rbac.authorization.k8s.io/v1/clusterroles",
            role,
            "rules",
        ),
    ] {
        // The controllers take them in this order.
        for name in ["a", "z"] {
            object["metadata"]["name"] = json!(name);
            server.must_create(path, object.clone()).await;
        }
        server
            .wait_for_object(&format!("{path}/z"), |_, object| !object[field].is_null())
            .await;
        assert_eq!(server.get(&format!("{path}/a")).await.1[field], Value::Null);
    }
}
