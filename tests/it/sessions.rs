//! Tests node session authorization on a real cluster: which identities may open a session, and
//! that it has no more rights than its node.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{
    AgentMessage, FeedRequest, Hello, LivenessRequest, PodStatus, PodStatusBatch, RelayRequest,
    ServerMessage, UsageRequest,
};
use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;
use kontiki_wait::let_time_pass;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status, Streaming};

/// The certificate that `kontiki up` issues to the first simulated node.
const NODE_1_CERT: &str = "node-1-127.0.0.1";

/// Returns a client that presents the named certificate, or an anonymous client for `None`.
fn session_client(cluster: &Cluster, certificate: Option<&str>) -> NodeSessionClient<Channel> {
    let read = |name: String| std::fs::read(cluster.file("pki").join(name)).unwrap();
    let mut tls =
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("ca.crt".into())));
    if let Some(name) = certificate {
        tls = tls.identity(Identity::from_pem(
            read(format!("{name}.crt")),
            read(format!("{name}.key")),
        ));
    }
    let endpoint =
        Endpoint::from_shared(format!("https://127.0.0.1:{}", cluster.server(0)["api"])).unwrap();
    NodeSessionClient::new(endpoint.tls_config(tls).unwrap().connect_lazy())
}

fn hello(node: &str, labels: &Value) -> Up {
    let object = json!({"metadata": {"name": node, "labels": labels}});
    Up::Hello(Hello {
        node_name: node.into(),
        boot: 1,
        node_json: object.to_string().into(),
        ..Hello::default()
    })
}

/// Returns an agent stream that sends `messages` and then stays open.
fn agent_stream(messages: Vec<Up>) -> impl tokio_stream::Stream<Item = AgentMessage> {
    tokio_stream::iter(messages)
        .map(|message| AgentMessage {
            message: Some(message),
        })
        .chain(tokio_stream::pending())
}

fn impersonating<T>(user: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(user) = user {
        request
            .metadata_mut()
            .insert("impersonate-user", user.parse().unwrap());
        request
            .metadata_mut()
            .insert("impersonate-group", "devs".parse().unwrap());
    }
    request
}

async fn wait_for_status_ack(mut replies: Streaming<ServerMessage>) -> Result<(), Status> {
    while !matches!(
        replies.message().await?.unwrap().message,
        Some(Down::StatusAck(_))
    ) {}
    Ok(())
}

fn get_object(cluster: &Cluster, object: &str) -> Value {
    serde_json::from_str(&cluster.kubectl(&["get", object, "-o", "json"]).expect_ok()).unwrap()
}

fn run_pod(cluster: &Cluster, name: &str, node: &str) -> Value {
    let overrides = format!("--overrides={}", json!({"spec": {"nodeName": node}}));
    eventually("the pod is created", || {
        cluster
            .kubectl(&["run", name, "--image=pause", &overrides])
            .success
    });
    cluster
        .kubectl(&[
            "wait",
            "--for=condition=Ready",
            &format!("pod/{name}"),
            "--timeout=120s",
        ])
        .expect_ok();
    get_object(cluster, &format!("pod/{name}"))
}

fn pod_status(pod: &Value, uid: &str, status: &Value, finished_deleting: bool) -> PodStatus {
    let name = pod["metadata"]["name"].as_str().unwrap().into();
    PodStatus {
        namespace: "default".into(),
        name,
        uid: uid.into(),
        status_json: status.to_string().into(),
        finished_deleting,
    }
}

#[tokio::test]
async fn session_service_rejects_callers_other_than_node_and_servers() {
    let cluster = Cluster::start(1, 1);
    let service = kontiki_proto::pool()
        .get_service_by_name("kontiki.node.v1.NodeSession")
        .unwrap();
    // An anonymous client, a user without permissions, the node's user name without the
    // `system:nodes` group, and another node.
    for (certificate, user) in [
        (None, None),
        (Some("admin"), Some("bob")),
        (Some("admin"), Some("system:node:other")),
        (Some(NODE_1_CERT), None),
    ] {
        let mut client = session_client(&cluster, certificate);
        let errors = [
            client
                .session(impersonating(
                    user,
                    agent_stream(vec![hello("other", &json!({}))]),
                ))
                .await
                .err(),
            client
                .liveness(impersonating(
                    user,
                    LivenessRequest {
                        node_name: "other".into(),
                        ..LivenessRequest::default()
                    },
                ))
                .await
                .err(),
            client
                .feed(impersonating(
                    user,
                    FeedRequest {
                        node_name: "other".into(),
                        topics: Vec::new(),
                    },
                ))
                .await
                .err(),
            client
                .relay(impersonating(user, RelayRequest::default()))
                .await
                .err(),
            client
                .usage(impersonating(user, UsageRequest::default()))
                .await
                .err(),
        ];
        let codes: Vec<_> = errors
            .iter()
            .map(|error| error.as_ref().map(Status::code))
            .collect();
        assert_eq!(
            codes,
            vec![Some(Code::PermissionDenied); service.methods().len()],
            "{certificate:?} {user:?}"
        );
    }
    session_client(&cluster, Some(NODE_1_CERT))
        .liveness(LivenessRequest {
            node_name: "node-1".into(),
            ..LivenessRequest::default()
        })
        .await
        .unwrap();
}

#[tokio::test]
async fn session_is_limited_to_its_nodes_permissions() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 2);
    let own = run_pod(&cluster, "own", "node-1");
    let foreign = run_pod(&cluster, "foreign", "node-2");
    for condition in own["status"]["conditions"].as_array().unwrap() {
        assert_eq!(
            [&condition["reason"], &condition["message"]],
            [&Value::Null; 2],
            "a ready pod must not keep a stale reason: {condition}"
        );
    }
    let mut node = session_client(&cluster, Some(NODE_1_CERT));

    let restricted_label = "node-restriction.kubernetes.io/pci";
    let mut replies = node
        .session(agent_stream(vec![hello(
            "node-1",
            &json!({restricted_label: "yes"}),
        )]))
        .await
        .unwrap()
        .into_inner();
    let error = replies.message().await.unwrap_err();
    assert!(
        error.code() == Code::PermissionDenied && error.message().contains(restricted_label),
        "{error}"
    );
    assert_eq!(
        get_object(&cluster, "node/node-1")["metadata"]["labels"][restricted_label],
        Value::Null
    );

    let uid = |pod: &Value| pod["metadata"]["uid"].as_str().unwrap().to_owned();
    let failed = json!({"phase": "Failed"});
    let mut status_with_claim = own["status"].clone();
    status_with_claim["resourceClaimStatuses"] =
        json!([{"name": "gpu", "resourceClaimName": "theirs"}]);
    let statuses = vec![
        pod_status(&foreign, "", &failed, true),
        pod_status(&foreign, &uid(&foreign), &failed, true),
        pod_status(&own, &uid(&own), &status_with_claim, false),
    ];
    let batch = Up::Statuses(PodStatusBatch {
        seq: 1,
        statuses,
        retries: true,
    });
    wait_for_status_ack(
        node.session(agent_stream(vec![hello("node-1", &json!({})), batch]))
            .await
            .unwrap()
            .into_inner(),
    )
    .await
    .unwrap();
    assert_eq!(get_object(&cluster, "pod/foreign"), foreign);
    assert_eq!(get_object(&cluster, "pod/own"), own);

    cluster
        .kubectl(&["delete", "pod", "own", "--timeout=120s"])
        .expect_ok();
}

#[tokio::test]
async fn node_stays_alive_while_its_session_is_slow_to_start() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 0);
    // A webhook that never responds delays the registration of the Node.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "slow"},
        "webhooks": [{
            "name": "slow.example.com",
            "clientConfig": {"url": format!("https://{}", silent.local_addr().unwrap())},
            "rules": [{
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["CREATE"],
                "resources": ["nodes"],
            }],
            "timeoutSeconds": 30,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }],
    });
    let file = cluster.file("webhook.json");
    std::fs::write(&file, webhook.to_string()).unwrap();
    let file = file.to_str().unwrap();
    cluster.kubectl(&["create", "-f", file]).expect_ok();

    let mut client = session_client(&cluster, Some("admin"));
    let stream = agent_stream(vec![hello("slow", &json!({}))]);
    let _replies = client.session(stream).await.unwrap();
    let_time_pass(std::time::Duration::from_secs(5)).await;
    let request = LivenessRequest {
        node_name: "slow".into(),
        ..LivenessRequest::default()
    };
    let liveness = client.liveness(request).await.unwrap().into_inner();
    assert!(!cluster.kubectl(&["get", "node", "slow"]).success);
    assert!(
        liveness.known && liveness.last_heartbeat_age_ms < 4_000,
        "{liveness:?}"
    );
}

#[tokio::test]
async fn attempts_of_a_rejected_node_are_not_heartbeats() {
    let cluster = Cluster::start(1, 0);
    let mut client = session_client(&cluster, Some("admin"));
    for pause in [2, 0] {
        let stream = agent_stream(vec![hello("Invalid_Name", &json!({}))]);
        let mut replies = client.session(stream).await.unwrap().into_inner();
        replies.message().await.unwrap_err();
        let_time_pass(std::time::Duration::from_secs(pause)).await;
    }
    let request = LivenessRequest {
        node_name: "Invalid_Name".into(),
        ..LivenessRequest::default()
    };
    let liveness = client.liveness(request).await.unwrap().into_inner();
    assert!(liveness.last_heartbeat_age_ms >= 2_000, "{liveness:?}");
}
