//! Flow control (API Priority and Fairness): which requests are queued, rejected or exempt when a
//! priority level is saturated.

use http::Method;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tokio::io::AsyncWriteExt as _;

use crate::common::{BOB_TOKEN, Server};
use crate::helpers::{SECRETS, core_resource};

const FLOW_SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const PRIORITY_LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";

#[tokio::test]
async fn saturated_priority_level_queues_and_rejects_only_its_own_requests() {
    let server = Server::start().await;
    server.grant_permission("bob", "*", "", "*", &[]).await;
    let rule = json!({
        "subjects": [{ "kind": "Group", "group": { "name": "*" } }],
        "resourceRules": [{
            "verbs": ["*"],
            "apiGroups": [""],
            "resources": ["secrets"],
            "namespaces": ["default"],
        }],
        "nonResourceRules": [{ "verbs": ["*"], "nonResourceURLs": ["*"] }],
    });
    let spec = json!({
        "matchingPrecedence": 2,
        "priorityLevelConfiguration": { "name": "narrow" },
        "rules": [rule],
    });
    let schema = server
        .must_create(
            FLOW_SCHEMAS,
            json!({"metadata": {"name": "all"}, "spec": spec}),
        )
        .await;
    let dangling_status = async || {
        server.get(&format!("{FLOW_SCHEMAS}/all")).await.1["status"]["conditions"][0]["status"]
            .clone()
    };
    eventually("the FlowSchema is dangling", async || {
        dangling_status().await == "True"
    })
    .await;
    let queue =
        json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 1}});
    let spec = json!({
        "type": "Limited",
        "limited": { "nominalConcurrencyShares": 0, "limitResponse": queue },
    });
    server
        .must_create(
            PRIORITY_LEVELS,
            json!({"metadata": {"name": "narrow"}, "spec": spec}),
        )
        .await;
    eventually("the FlowSchema is no longer dangling", async || {
        dangling_status().await == "False"
    })
    .await;
    let matched_schema_uid = async || {
        server
            .send(Method::GET, SECRETS, &[("impersonate-user", "bob")], "")
            .await
            .1["x-kubernetes-pf-flowschema-uid"]
            .clone()
    };
    eventually("the FlowSchema takes effect", async || {
        matched_schema_uid().await == schema["metadata"]["uid"].as_str().unwrap()
    })
    .await;

    // A request whose body never arrives occupies the only seat.
    let tcp = tokio::net::TcpStream::connect(server.addr()).await.unwrap();
    let mut stalled_connection = server
        .tls_connector(b"http/1.1", None)
        .connect("localhost".try_into().unwrap(), tcp)
        .await
        .unwrap();
    let head = format!(
        "POST {SECRETS} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {BOB_TOKEN}\r\nContent-Type: \
         application/json\r\nContent-Length: 9\r\n\r\n"
    );
    stalled_connection.write_all(head.as_bytes()).await.unwrap();
    server
        .wait_for_metric(
            "apiserver_flowcontrol_current_executing_seats{priority_level=\"narrow\"} 1",
        )
        .await;
    let mut bob = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("bob", &[])))
            .await,
    );
    let list = |plural| api::ListRequest {
        resource: core_resource(plural),
        namespace: "default".into(),
        ..Default::default()
    };
    let while_queued = async {
        server
            .wait_for_metric(
                "apiserver_flowcontrol_current_inqueue_requests{priority_level=\"narrow\"} 1",
            )
            .await;
        let (code, status) = server
            .send_as("bob", Method::GET, SECRETS, Value::Null)
            .await;
        assert!(
            code == 429 && status["message"].as_str().unwrap().contains("\"narrow\""),
            "{status}"
        );
        assert_eq!(
            bob.list(list("secrets")).await.unwrap_err().code(),
            tonic::Code::ResourceExhausted
        );
        bob.list(list("pods")).await.unwrap();
        assert_eq!(server.get(SECRETS).await.0, 200);
        assert_eq!(
            server
                .send_as("system:node:n1", Method::GET, SECRETS, Value::Null)
                .await
                .0,
            403,
            "a node session's request does not queue"
        );
        assert_eq!(
            server
                .send(Method::GET, "/readyz", &[("authorization", "")], "")
                .await
                .0,
            200
        );
        drop(stalled_connection);
    };
    assert_eq!(
        tokio::join!(
            server.send_as("bob", Method::GET, SECRETS, Value::Null),
            while_queued
        )
        .0
        .0,
        200,
        "the seat is released when its client disconnects"
    );
    server
        .wait_for_metric(
            "apiserver_flowcontrol_current_executing_seats{priority_level=\"narrow\"} 0",
        )
        .await;
}

#[tokio::test]
async fn list_of_one_nodes_pods_takes_seats_only_for_those_pods() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let server = Server::start().await;
    server
        .grant_permission("bob", "list", "", "pods", &[])
        .await;
    server
        .must_create(
            "/api/v1/namespaces/default/serviceaccounts",
            json!({"metadata": {"name": "default"}}),
        )
        .await;
    for (name, node) in [
        ("a", "n1"),
        ("b", "n1"),
        ("c", "n2"),
        ("d", "n2"),
        ("e", "n2"),
    ] {
        let pod = json!({
            "metadata": {"name": name, "annotations": {"padding": "x".repeat(200_000)}},
            "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
        });
        server.must_create(PODS, pod).await;
    }
    // Loads the cache, on which the estimate is based.
    assert_eq!(server.get(PODS).await.0, 200);
    let (cert_pem, _) = server.pki.issue("bob", &[]);
    let bob = server
        .handle
        .local_connector()
        .connect(cert_pem.as_bytes())
        .unwrap();
    let list = http::Request::get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1");
    // A large list holds its seats until its body has been read. All pods would take four.
    let unread = bob
        .send(list.body(axum::body::Body::empty()).unwrap())
        .await;
    assert_eq!(unread.as_ref().unwrap().status(), 200);
    server
        .wait_for_metric(
            "apiserver_flowcontrol_current_executing_seats{priority_level=\"global-default\"} 2",
        )
        .await;
}

#[tokio::test]
async fn default_objects_are_recreated_and_mandatory_ones_are_immutable() {
    let server = Server::start().await;
    for (name, code) in [("exempt", 403), ("catch-all", 403), ("probes", 200)] {
        assert_eq!(
            server
                .merge_patch(
                    &format!("{FLOW_SCHEMAS}/{name}"),
                    &json!({"spec": {"matchingPrecedence": 7}})
                )
                .await
                .0,
            code,
            "{name}"
        );
    }
    assert_eq!(
        server
            .delete(&format!("{PRIORITY_LEVELS}/system"), &Value::Null)
            .await
            .0,
        200
    );
    eventually("the priority level is recreated", async || {
        server.get(&format!("{PRIORITY_LEVELS}/system")).await.0 == 200
    })
    .await;
    assert_eq!(
        server.get(&format!("{FLOW_SCHEMAS}/probes")).await.1["spec"]["matchingPrecedence"],
        7
    );
}
