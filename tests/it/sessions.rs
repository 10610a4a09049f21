//! Node sessions on a real cluster: who may open one, and that it can do no more than its node.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails here")]

use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{AgentMessage, Hello, LivenessRequest, PodStatus, PodStatusBatch, RelayRequest, ServerMessage, UsageRequest};
use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status, Streaming};

use crate::cluster::eventually;

/// The certificate that `kontiki up` issues to the first simulated node.
const NODE_1: &str = "node-1-127.0.0.1";

/// A client with the certificate of this name; `None` is anonymous.
fn client(cluster: &Cluster, certificate: Option<&str>) -> NodeSessionClient<Channel> {
    let read = |name: String| std::fs::read(cluster.file("pki").join(name)).unwrap();
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("ca.crt".into())));
    if let Some(name) = certificate {
        tls = tls.identity(Identity::from_pem(read(format!("{name}.crt")), read(format!("{name}.key"))));
    }
    let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{}", cluster.server(0)["api"])).unwrap();
    NodeSessionClient::new(endpoint.tls_config(tls).unwrap().connect_lazy())
}

fn hello(node: &str, labels: &Value) -> Up {
    let object = json!({"metadata": {"name": node, "labels": labels}});
    Up::Hello(Hello { node_name: node.into(), boot: 1, node_json: object.to_string().into(), agent_address: String::new() })
}

/// An agent's stream that stays open after these messages.
fn stream(messages: Vec<Up>) -> impl tokio_stream::Stream<Item = AgentMessage> {
    tokio_stream::iter(messages).map(|message| AgentMessage { message: Some(message) }).chain(tokio_stream::pending())
}

fn impersonating<T>(user: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(user) = user {
        request.metadata_mut().insert("impersonate-user", user.parse().unwrap());
        request.metadata_mut().insert("impersonate-group", "devs".parse().unwrap());
    }
    request
}

async fn until_status_ack(mut replies: Streaming<ServerMessage>) -> Result<(), Status> {
    while !matches!(replies.message().await?.unwrap().message, Some(Down::StatusAck(_))) {}
    Ok(())
}

fn get(cluster: &Cluster, object: &str) -> Value {
    serde_json::from_str(&cluster.kubectl(&["get", object, "-o", "json"]).expect_ok()).unwrap()
}

fn run_pod(cluster: &Cluster, name: &str, node: &str) -> Value {
    let overrides = format!("--overrides={}", json!({"spec": {"nodeName": node}}));
    eventually("the pod is created", || cluster.kubectl(&["run", name, "--image=pause", &overrides]).ok);
    cluster.kubectl(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=50s"]).expect_ok();
    get(cluster, &format!("pod/{name}"))
}

fn status(pod: &Value, uid: &str, status: &Value, finished_deleting: bool) -> PodStatus {
    let name = pod["metadata"]["name"].as_str().unwrap().into();
    PodStatus { namespace: "default".into(), name, uid: uid.into(), status_json: status.to_string().into(), finished_deleting }
}

#[tokio::test]
async fn session_service_refuses_everyone_but_the_node_and_servers() {
    let cluster = Cluster::start(1, 1);
    let service = kontiki_proto::pool().get_service_by_name("kontiki.node.v1.NodeSession").unwrap();
    // Anonymous, a user without rights, the node's name without the group of nodes, and another node.
    for (certificate, user) in
        [(None, None), (Some("admin"), Some("bob")), (Some("admin"), Some("system:node:other")), (Some(NODE_1), None)]
    {
        let mut client = client(&cluster, certificate);
        let refusals = [
            client.session(impersonating(user, stream(vec![hello("other", &json!({}))]))).await.err(),
            client.liveness(impersonating(user, LivenessRequest { node_name: "other".into() })).await.err(),
            client.relay(impersonating(user, RelayRequest::default())).await.err(),
            client.usage(impersonating(user, UsageRequest::default())).await.err(),
        ];
        let codes: Vec<_> = refusals.iter().map(|refusal| refusal.as_ref().map(Status::code)).collect();
        assert_eq!(codes, vec![Some(Code::PermissionDenied); service.methods().len()], "{certificate:?} {user:?}");
    }
    client(&cluster, Some(NODE_1)).liveness(LivenessRequest { node_name: "node-1".into() }).await.unwrap();
}

#[tokio::test]
async fn session_can_do_no_more_than_its_node() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 2);
    let own = run_pod(&cluster, "own", "node-1");
    let foreign = run_pod(&cluster, "foreign", "node-2");
    for condition in own["status"]["conditions"].as_array().unwrap() {
        assert_eq!([&condition["reason"], &condition["message"]], [&Value::Null; 2], "a ready pod keeps no old reason: {condition}");
    }
    let mut node = client(&cluster, Some(NODE_1));

    let restricted = "node-restriction.kubernetes.io/pci";
    let mut replies = node.session(stream(vec![hello("node-1", &json!({restricted: "yes"}))])).await.unwrap().into_inner();
    let refusal = replies.message().await.unwrap_err();
    assert!(refusal.code() == Code::PermissionDenied && refusal.message().contains(restricted), "{refusal}");
    assert_eq!(get(&cluster, "node/node-1")["metadata"]["labels"][restricted], Value::Null);

    let uid = |pod: &Value| pod["metadata"]["uid"].as_str().unwrap().to_owned();
    let failed = json!({"phase": "Failed"});
    let mut claiming = own["status"].clone();
    claiming["resourceClaimStatuses"] = json!([{"name": "gpu", "resourceClaimName": "theirs"}]);
    let statuses = vec![
        status(&foreign, "", &failed, true),
        status(&foreign, &uid(&foreign), &failed, true),
        status(&own, &uid(&own), &claiming, false),
    ];
    let batch = Up::Statuses(PodStatusBatch { seq: 1, statuses, retries: true });
    until_status_ack(node.session(stream(vec![hello("node-1", &json!({})), batch])).await.unwrap().into_inner()).await.unwrap();
    assert_eq!(get(&cluster, "pod/foreign"), foreign);
    assert_eq!(get(&cluster, "pod/own"), own);

    cluster.kubectl(&["delete", "pod", "own", "--timeout=50s"]).expect_ok();
}
