//! The aggregation layer: APIServices whose requests are proxied to an extension API server.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use kontiki_apiserver::ClientIdentity;
use kontiki_base::kv::PutReq;
use kontiki_mvcc::{Command, LocalKv};
use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::common::{self, ADMIN_TOKEN, BOB_TOKEN, Pki, Server};
use crate::helpers::core_resource;
use crate::mock_server::{MockServer, json_response};
use crate::watch_resume::PartitionableKv;

pub(crate) const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const PODS: &str = "/apis/metrics.test.io/v1beta1/pods";
const MOVED: &str = "/apis/metrics.test.io/v1beta1/moved";

/// Handler of a mock extension API server that echoes the request and the caller's identity.
fn handle_request(request: &Request<Bytes>) -> Response<Bytes> {
    let header_values = |name: &str| {
        request
            .headers()
            .get_all(name)
            .iter()
            .map(|v| v.to_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    match request.uri().path() {
        "/apis/metrics.test.io/v1beta1" => {
            let pods = json!({
                "name": "pods",
                "singularName": "pod",
                "namespaced": true,
                "kind": "PodMetrics",
                "verbs": ["get", "list"],
            });
            json_response(&json!({
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": "metrics.test.io/v1beta1",
                "resources": [pods],
            }))
        }
        PODS => {
            let body = String::from_utf8_lossy(request.body()).into_owned();
            let uri = request.uri().to_string();
            let method = request.method().as_str();
            json_response(&json!({
                "uri": uri,
                "method": method,
                "user": header_values("x-remote-user"),
                "groups": header_values("x-remote-group"),
                "tokens": header_values("authorization"),
                "body": body,
            }))
        }
        MOVED => Response::builder()
            .status(302)
            .header("location", "/elsewhere")
            .body(Bytes::new())
            .unwrap(),
        _ => Response::builder()
            .status(404)
            .body("nothing here".into())
            .unwrap(),
    }
}

pub(crate) fn api_service(backend: &MockServer, service: &str) -> Value {
    json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": { "name": "v1beta1.metrics.test.io" },
        "spec": {
            "group": "metrics.test.io",
            "version": "v1beta1",
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
            "service": { "namespace": "default", "name": service },
            "caBundle": backend.ca_bundle(),
        },
    })
}

impl Server {
    /// Waits until the APIService's condition has this reason, and returns the condition's message.
    pub(crate) async fn wait_for_api_service_reason(&self, reason: &str) -> String {
        let path = format!("{API_SERVICES}/v1beta1.metrics.test.io");
        let condition = |service: &Value| service["status"]["conditions"][0].clone();
        let service = self
            .wait_for_object(&path, |_, service| condition(service)["reason"] == reason)
            .await;
        condition(&service)["message"].as_str().unwrap().to_owned()
    }
}

#[tokio::test]
async fn requests_are_proxied_with_the_callers_identity() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = common::config(&pki, &kv);
    let (cert, key) = pki.issue("kontiki:server-1", &["system:masters"]);
    let ca_pem = pki.ca_pem().into_bytes();
    config.node_client = Some(ClientIdentity {
        cert_pem: cert.into_bytes(),
        key_pem: key.into_bytes(),
        ca_pem,
    });
    let server = Server::start_with(pki, kv, config).await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    backend.expose_as_service(&server).await;
    assert_eq!(server.get(PODS).await.0, 404);
    assert_eq!(
        server
            .post(API_SERVICES, &api_service(&backend, "outside"))
            .await
            .0,
        201
    );
    assert_eq!(
        server.wait_for_api_service_reason("Passed").await,
        "all checks passed"
    );

    let client = crate::typed_client::TypedClient::admin(&server).await;
    let create = json!({
        "resource": {"group": "metrics.test.io", "resource": "pods"},
        "object": {"raw": "e30="},
        "options": {"dryRun": true, "fieldManager": "a b"},
    });
    let created = client
        .call("api.v1.Resources/Create", create)
        .await
        .unwrap();
    let raw = base64::Engine::decode(
        &base64::engine::general_purpose::STANDARD,
        created["raw"].as_str().unwrap(),
    );
    let echoed: Value = serde_json::from_slice(&raw.unwrap()).unwrap();
    assert_eq!(echoed["uri"], format!("{PODS}?dryRun=All&fieldManager=a+b"));
    assert_eq!(
        [&echoed["user"], &echoed["body"]],
        [&json!(["admin"]), &json!("{}")]
    );

    let headers = [
        ("authorization", format!("Bearer {ADMIN_TOKEN}")),
        ("x-remote-user", "root".into()),
        ("content-type", "text/plain".into()),
    ];
    let headers: Vec<(&str, &str)> = headers.iter().map(|(k, v)| (*k, v.as_str())).collect();
    let (code, _, body) = server
        .send(
            Method::POST,
            &format!("{PODS}?dryRun=All"),
            &headers,
            "hello",
        )
        .await;
    let echoed: Value = serde_json::from_slice(&body).unwrap();
    let expected = json!({
        "uri": format!("{PODS}?dryRun=All"),
        "method": "POST",
        "user": ["admin"],
        "groups": ["system:masters", "system:authenticated"],
        "tokens": [],
        "body": "hello",
    });
    assert_eq!((code, echoed), (200, expected));
    assert_eq!(
        server.get("/apis/metrics.test.io/v1beta1/nothing").await.0,
        404
    );
    let bob = format!("Bearer {BOB_TOKEN}");
    assert_eq!(
        server
            .send(Method::GET, PODS, &[("authorization", &bob)], "")
            .await
            .0,
        403,
        "RBAC also applies to aggregated APIs"
    );

    let (_, groups) = server.get("/apis").await;
    assert!(
        groups["groups"]
            .as_array()
            .unwrap()
            .iter()
            .any(|group| group["name"] == "metrics.test.io"),
        "{groups}"
    );
    assert_eq!(
        server.get("/apis/metrics.test.io").await.1["preferredVersion"]["version"],
        "v1beta1"
    );
    assert_eq!(
        server.get("/apis/metrics.test.io/v1beta1").await.1["resources"][0]["kind"],
        "PodMetrics"
    );
    let (_, config_map) = server
        .get("/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication")
        .await;
    assert_eq!(
        config_map["data"]["requestheader-allowed-names"], "[\"kontiki:server-1\"]",
        "{config_map}"
    );
}

#[tokio::test]
async fn unavailable_api_service_does_not_affect_other_apis() {
    let server = Server::start().await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    assert_eq!(
        server
            .post(API_SERVICES, &api_service(&backend, "nobody"))
            .await
            .0,
        201
    );
    assert_eq!(
        server.wait_for_api_service_reason("ServiceNotFound").await,
        "service/nobody in \"default\" is not present"
    );
    let (code, response) = server.get(PODS).await;
    assert_eq!((code, response), (503, json!("service unavailable\n")));
    assert_eq!(server.get("/apis").await.0, 200);
    assert_eq!(server.get("/api/v1/namespaces/default/pods").await.0, 200);
    assert_eq!(
        server
            .delete(
                &format!("{API_SERVICES}/v1beta1.metrics.test.io"),
                &Value::Null
            )
            .await
            .0,
        200
    );
    server.wait_for_object(PODS, |code, _| code == 404).await;
}

#[tokio::test]
async fn api_service_stays_available_while_the_store_cannot_be_read() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let store = Arc::new(PartitionableKv {
        kv: kv.clone(),
        has_leader: watch::Sender::new(true),
    });
    let mut config = common::config(&pki, &kv);
    config.kv = store.clone();
    let server = Server::start_with(pki, kv, config).await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    backend.expose_as_service(&server).await;
    let mut object = api_service(&backend, "outside");
    assert_eq!(server.post(API_SERVICES, &object).await.0, 201);
    server.wait_for_api_service_reason("Passed").await;
    assert_eq!(server.get(PODS).await.0, 200);

    store.has_leader.send_replace(false);
    // Adding an APIService makes the server probe all of them. The new API gets 503 instead of 404
    // once those probes have finished.
    object["metadata"]["name"] = json!("v2.metrics.test.io");
    object["spec"]["version"] = json!("v2");
    let put = PutReq {
        key: "/registry/apiregistration.k8s.io/apiservices/v2.metrics.test.io".into(),
        value: object.to_string().into(),
        ..PutReq::default()
    };
    server.kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
    eventually("the APIs have been probed", async || {
        server.get("/apis/metrics.test.io/v2/pods").await.0 == 503
    })
    .await;
    assert_eq!(server.get(PODS).await.0, 200);
}

#[tokio::test]
async fn redirect_of_a_backend_does_not_reach_the_client() {
    let server = Server::start().await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    backend.expose_as_service(&server).await;
    server
        .must_create(API_SERVICES, api_service(&backend, "outside"))
        .await;
    server.wait_for_api_service_reason("Passed").await;
    let (code, headers, _) = server.send(Method::GET, MOVED, &[], "").await;
    assert_eq!((code, headers.get("location")), (502, None));
}

/// Mirrors an installed cluster, where the node CA also signs CSRs.
#[tokio::test]
async fn request_header_ca_excludes_the_ca_of_nodes_and_csrs() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = common::config(&pki, &kv);
    let node_ca = Pki::new().ca_pem();
    config.tls.client_ca_pem.extend(node_ca.as_bytes());
    let (cert, key) = pki.issue("kontiki:server-1", &["system:masters"]);
    config.node_client = Some(ClientIdentity {
        cert_pem: cert.into(),
        key_pem: key.into(),
        ca_pem: node_ca.clone().into(),
    });
    let mut tls = config.tls.clone();
    let server = Server::start_with(pki, kv, config).await;
    let published = async || {
        server
            .get("/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication")
            .await
            .1["data"]
            .take()
    };
    let server_ca = server.pki.ca_pem();
    eventually("the ConfigMap is written", async || {
        published().await["client-ca-file"] == format!("{server_ca}{node_ca}")
    })
    .await;
    assert_eq!(published().await["requestheader-client-ca-file"], server_ca);

    // During a rotation there are two CAs of each kind.
    let [next_server_ca, next_node_ca] = [(); 2].map(|()| Pki::new().ca_pem());
    tls.client_ca_pem = format!("{server_ca}{next_server_ca}{node_ca}{next_node_ca}").into();
    server
        .handle
        .reload_certificates(&tls, format!("{node_ca}{next_node_ca}").as_bytes(), None)
        .unwrap();
    eventually("both server CAs are published", async || {
        published().await["requestheader-client-ca-file"] == format!("{server_ca}{next_server_ca}")
    })
    .await;
}

#[tokio::test]
async fn api_behind_an_external_name_is_reached() {
    let server = Server::start().await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    let service = json!({
        "metadata": {"name": "outside"},
        "spec": {"type": "ExternalName", "externalName": "localhost"},
    });
    server
        .must_create("/api/v1/namespaces/default/services", service)
        .await;
    let mut api = api_service(&backend, "outside");
    api["spec"]["service"]["port"] = json!(backend.addr.port());
    server.must_create(API_SERVICES, api).await;
    server.wait_for_api_service_reason("Passed").await;
    assert_eq!(server.get(PODS).await.0, 200);
}

/// Serves `things`, which are deleted as a collection, and `parts`, which are deleted one by one.
fn serve_objects(objects: &Mutex<Vec<String>>, request: &Request<Bytes>) -> Response<Bytes> {
    let path = request.uri().path();
    let Some(selected) = path.strip_prefix("/apis/metrics.test.io/v1beta1/namespaces/") else {
        let resource = |name, verbs: &[&str]| json!({"name": name, "namespaced": true, "kind": name, "verbs": verbs});
        return json_response(&json!({"resources": [
            resource("things", &["list", "delete", "deletecollection"]),
            resource("parts", &["list", "delete"]),
        ]}));
    };
    let mut objects = objects.lock();
    if request.method() == Method::DELETE {
        objects.retain(|object| !object.starts_with(selected) || object.ends_with("stuck"));
    }
    let names = objects
        .iter()
        .filter_map(|object| object.strip_prefix(selected)?.strip_prefix('/'));
    json_response(
        &json!({"items": Vec::from_iter(names.map(|name| json!({"metadata": {"name": name}})))}),
    )
}

#[tokio::test]
async fn namespace_is_finalized_only_after_its_aggregated_objects_are_deleted() {
    let server = Server::start().await;
    let names = [
        "shop/things/a",
        "shop/parts/b",
        "shop/parts/stuck",
        "other/things/c",
    ];
    let objects = Arc::new(Mutex::new(Vec::from(names.map(String::from))));
    let served = objects.clone();
    let backend = MockServer::start(
        move |request| serve_objects(&served, request),
        Duration::ZERO,
    )
    .await;
    server
        .must_create(API_SERVICES, api_service(&backend, "outside"))
        .await;
    server.wait_for_api_service_reason("ServiceNotFound").await;
    let shop = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    server.must_create("/api/v1/namespaces", shop.clone()).await;
    server.delete("/api/v1/namespaces/shop", &Value::Null).await;
    let client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let finalize = async || {
        let request = api::UpdateRequest {
            r#ref: Some(api::ObjectRef {
                resource: core_resource("namespaces"),
                name: "shop".into(),
                subresource: "finalize".into(),
                ..api::ObjectRef::default()
            }),
            object: Some(api::Object {
                raw: shop.to_string().into(),
                ..api::Object::default()
            }),
            options: None,
        };
        client.clone().update(request).await
    };
    assert!(
        finalize()
            .await
            .unwrap_err()
            .message()
            .contains("is unavailable")
    );

    backend.expose_as_service(&server).await;
    server.wait_for_api_service_reason("Passed").await;
    // The finalizer of a stored object may wait for these, so they go before anything finalizes.
    let condition = json!({"type": "NamespaceFinalizersRemaining", "status": "True"});
    let status = json!({"status": {"conditions": [condition]}});
    server
        .merge_patch("/api/v1/namespaces/shop/status", &status)
        .await;
    kontiki_wait::eventually("the objects are deleted", async || {
        *objects.lock() == names[2..]
    })
    .await;
    assert!(
        finalize()
            .await
            .unwrap_err()
            .message()
            .contains("parts/stuck")
    );
    objects.lock().remove(0);
    finalize().await.unwrap();
    assert_eq!(server.get("/api/v1/namespaces/shop").await.0, 404);
}
