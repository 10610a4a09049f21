//! A level that is full: who waits, who is refused, and who gets through all the same.

use http::Method;
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use crate::common::{BOB, Server};
use crate::guarded::{SECRETS, resource, soon};

const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";

#[tokio::test]
async fn a_full_level_queues_and_refuses_at_both_doors_and_holds_up_nobody_else() {
    let s = Server::start().await;
    s.entitle("bob", "*", "", "*", &[]).await;
    let rule = json!({
        "subjects": [{"kind": "Group", "group": {"name": "*"}}],
        "resourceRules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["secrets"], "namespaces": ["default"]}],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    });
    let spec = json!({"matchingPrecedence": 2, "priorityLevelConfiguration": {"name": "narrow"}, "rules": [rule]});
    let schema = s.must(SCHEMAS, json!({"metadata": {"name": "all"}, "spec": spec})).await;
    let dangles = async || s.get(&format!("{SCHEMAS}/all")).await.1["status"]["conditions"][0]["status"].clone();
    soon("it has no level", async || dangles().await == "True").await;
    let queue = json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 1}});
    let spec = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 0, "limitResponse": queue}});
    s.must(LEVELS, json!({"metadata": {"name": "narrow"}, "spec": spec})).await;
    soon("it has one", async || dangles().await == "False").await;
    let sorted =
        async || s.send(Method::GET, SECRETS, &[("impersonate-user", "bob")], "").await.1["x-kubernetes-pf-flowschema-uid"].clone();
    soon("it acts", async || sorted().await == schema["metadata"]["uid"].as_str().unwrap()).await;

    // A body that does not come keeps the only seat.
    let tcp = tokio::net::TcpStream::connect(s.addr()).await.unwrap();
    let mut slow = s.tls(b"http/1.1", None).connect("localhost".try_into().unwrap(), tcp).await.unwrap();
    let head = format!(
        "POST {SECRETS} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {BOB}\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n"
    );
    slow.write_all(head.as_bytes()).await.unwrap();
    s.counts("apiserver_flowcontrol_current_executing_seats{priority_level=\"narrow\"} 1").await;
    let mut bob = ResourcesClient::new(s.channel(Some(s.pki.issue("bob", &[]))).await);
    let list = |plural| api::ListRequest { resource: resource(plural), namespace: "default".into(), ..Default::default() };
    let meanwhile = async {
        s.counts("apiserver_flowcontrol_current_inqueue_requests{priority_level=\"narrow\"} 1").await;
        let (code, refusal) = s.by("bob", Method::GET, SECRETS, Value::Null).await;
        assert!(code == 429 && refusal["message"].as_str().unwrap().contains("\"narrow\""), "{refusal}");
        assert_eq!(bob.list(list("secrets")).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
        bob.list(list("pods")).await.unwrap();
        assert_eq!(s.get(SECRETS).await.0, 200);
        assert_eq!(s.by("system:node:n1", Method::GET, SECRETS, Value::Null).await.0, 403, "a node session's request does not queue");
        assert_eq!(s.send(Method::GET, "/readyz", &[("authorization", "")], "").await.0, 200);
        drop(slow);
    };
    assert_eq!(tokio::join!(s.by("bob", Method::GET, SECRETS, Value::Null), meanwhile).0.0, 200, "the seat of one who hangs up is free");
    s.counts("apiserver_flowcontrol_current_executing_seats{priority_level=\"narrow\"} 0").await;
}

#[tokio::test]
async fn defaults_come_back_and_the_fixed_ones_cannot_be_changed() {
    let s = Server::start().await;
    for (name, code) in [("exempt", 403), ("catch-all", 403), ("probes", 200)] {
        assert_eq!(s.merge(&format!("{SCHEMAS}/{name}"), &json!({"spec": {"matchingPrecedence": 7}})).await.0, code, "{name}");
    }
    assert_eq!(s.delete(&format!("{LEVELS}/system"), &Value::Null).await.0, 200);
    soon("it is back", async || s.get(&format!("{LEVELS}/system")).await.0 == 200).await;
    assert_eq!(s.get(&format!("{SCHEMAS}/probes")).await.1["spec"]["matchingPrecedence"], 7);
}
