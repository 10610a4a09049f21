//! Tests which agents get a session, and what the leader concludes from their heartbeats.

use std::time::Duration;

use kontiki_agents::session::DUPLICATE_AGENT;
use kontiki_base::object::ObjectKey;
use kontiki_client::feed;
use kontiki_control::Kind;
use kontiki_control::feed::Replica;
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{AgentMessage, Heartbeat, Hello, RelayRequest};
use kontiki_wait::TIMEOUT;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::common::{FakeApiServer, eventually};
use crate::{
    HEARTBEAT_INTERVAL, SHORT_GRACE_PERIOD, TestServer, create_namespace, start_agent,
    start_server, start_strict_server,
};

/// The `Hello` of one run of the agent of `n1`.
fn hello(run: u64, address: &str, boot_id: &str) -> Hello {
    let status = json!({
        "addresses": [{ "type": "InternalIP", "address": address }],
        "allocatable": { "pods": "20" },
        "nodeInfo": { "bootID": boot_id },
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    let node = json!({ "metadata": { "name": "n1" }, "status": status });
    Hello {
        node_name: "n1".into(),
        boot: run,
        node_json: node.to_string().into(),
        ..Hello::default()
    }
}

/// Opens a session. Returns a task that sends heartbeats, and ends with the session's error.
async fn connect(server: &TestServer, hello: Hello) -> Result<JoinHandle<Status>, Status> {
    let to_message = |message| AgentMessage {
        message: Some(message),
    };
    let (outbound, messages) = tokio::sync::mpsc::channel(8);
    outbound.send(to_message(Up::Hello(hello))).await.unwrap();
    let messages = tokio_stream::wrappers::ReceiverStream::new(messages);
    let client = NodeSessionClient::connect(server.url.clone()).await;
    let mut inbound = client.unwrap().session(messages).await?.into_inner();
    let first = inbound.message().await?.unwrap();
    assert!(matches!(first.message, Some(Down::Welcome(_))));
    Ok(tokio::spawn(async move {
        let mut interval = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                _ = interval.tick() => {
                    drop(outbound.send(to_message(Up::Heartbeat(Heartbeat::default()))).await)
                }
                message = inbound.message() => match message {
                    Ok(Some(_)) => {}
                    Ok(None) => return Status::ok(""),
                    Err(status) => return status,
                },
            }
        }
    }))
}

/// Like [`connect`], but tries again while the server has not decided.
async fn connect_until_decided(
    server: &TestServer,
    hello: Hello,
) -> Result<JoinHandle<Status>, Status> {
    for _ in 0..10 {
        match connect(server, hello.clone()).await {
            Err(status) if status.code() == Code::Unavailable => {}
            decision => return decision,
        }
    }
    panic!("the server never decided");
}

async fn end_of(session: JoinHandle<Status>) -> Code {
    let ended = tokio::time::timeout(TIMEOUT, session).await;
    ended.expect("the session ends").unwrap().code()
}

fn node(fake: &FakeApiServer) -> Value {
    fake.get(Kind::Node, &ObjectKey::new("", "n1")).unwrap()
}

fn condition(fake: &FakeApiServer, kind: &str) -> Option<Value> {
    let node = node(fake);
    let mut conditions = node["status"]["conditions"].as_array()?.iter();
    conditions.find(|c| c["type"] == kind).cloned()
}

/// Makes the caches miss all further changes, as on a server that has been partitioned.
fn freeze_caches(fake: &FakeApiServer) {
    fake.with_state(|state| state.lag = Duration::from_secs(3_600));
}

fn create_pod(fake: &FakeApiServer, status: &Value) {
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "p", "namespace": "d" },
        "spec": { "nodeName": "n1", "containers": [{ "name": "c" }] },
        "status": status,
    }));
}

fn set_status(fake: &FakeApiServer, field: &str, value: Value) {
    let mut changed = node(fake);
    changed["status"][field] = value;
    fake.with_state(|state| state.put(Kind::Node, changed));
}

fn registered_address(fake: &FakeApiServer) -> Value {
    node(fake)["status"]["addresses"][0]["address"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_running_node_is_refused_by_every_server() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let leader = start_strict_server(&api, &[], Some(1)).await;
    let follower = start_strict_server(&api, &[&leader.url], None).await;
    let other_follower = start_strict_server(&api, &[&leader.url], None).await;
    let original = connect(&follower, hello(1, "10.0.0.1", "a")).await.unwrap();

    let copies = [
        (&leader, hello(2, "10.0.0.2", "b")),
        (&follower, hello(3, "10.0.0.2", "b")),
        (&other_follower, hello(4, "10.0.0.2", "b")),
        // This leader cannot ask its peers, and may not have the first heartbeat yet.
        (&follower, hello(5, "10.0.0.1", "b")),
    ];
    let attempts = copies.map(|(server, copy)| connect_until_decided(server, copy));
    for attempt in futures::future::join_all(attempts).await {
        let refusal = attempt.unwrap_err();
        assert_eq!(refusal.code(), Code::AlreadyExists, "{refusal}");
        assert!(refusal.message().contains("runs on 10.0.0.1 (boot ID a)"));
    }

    assert!(!original.is_finished());
    assert_eq!(registered_address(&fake), "10.0.0.1");
    assert_eq!(condition(&fake, DUPLICATE_AGENT).unwrap()["status"], "True");
    eventually("a warning is recorded", || {
        let events = fake.list(Kind::Event);
        let mut events = events.iter();
        events.any(|event| event["reason"] == DUPLICATE_AGENT && event["type"] == "Warning")
    })
    .await;

    // The copy does not take over while the original reboots.
    original.abort();
    let is_unreachable = || condition(&fake, "Ready").unwrap()["status"] == "Unknown";
    eventually("the node is unreachable", is_unreachable).await;
    let refused_copy = Hello {
        was_refused: true,
        ..hello(2, "10.0.0.2", "b")
    };
    let refusal = connect(&leader, refused_copy).await.unwrap_err();
    assert_eq!(refusal.code(), Code::AlreadyExists);
    let rebooted = connect_until_decided(&follower, hello(6, "10.0.0.1", "c")).await;
    rebooted.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_cannot_ask_the_leader_gives_the_node_to_no_other_machine() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let leader = start_strict_server(&api, &[], Some(1)).await;
    let isolated = start_strict_server(&api, &["http://127.0.0.1:1"], None).await;
    let _original = connect(&leader, hello(1, "10.0.0.1", "a")).await.unwrap();
    let copy = connect(&isolated, hello(2, "10.0.0.1", "b")).await;
    assert_eq!(copy.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_is_refused_if_an_earlier_version_has_registered_the_node() {
    let fake = FakeApiServer::new();
    let server = start_strict_server(&fake.serve().await, &[], Some(1)).await;
    let _original = connect(&server, hello(1, "10.0.0.1", "a")).await.unwrap();
    fake.update(Kind::Node, &ObjectKey::new("", "n1"), |node| {
        node["metadata"]["annotations"] = json!({});
    });
    let copy = connect_until_decided(&server, hello(2, "10.0.0.2", "b")).await;
    assert_eq!(copy.unwrap_err().code(), Code::AlreadyExists);
}

#[tokio::test(flavor = "multi_thread")]
async fn condition_is_removed_when_no_agent_is_refused() {
    let fake = FakeApiServer::new();
    let conditions = [DUPLICATE_AGENT, "Ready"].map(|c| json!({ "type": c, "status": "True" }));
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": "n1" },
        "status": { "conditions": conditions },
    }));
    assert!(condition(&fake, DUPLICATE_AGENT).is_some());
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    let is_removed = || condition(&fake, DUPLICATE_AGENT).is_none();
    eventually("the condition is removed", is_removed).await;
    assert!(condition(&fake, "Ready").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_agent_is_accepted_at_once_and_a_moved_one_after_the_grace_period() {
    let fake = FakeApiServer::new();
    let server = start_strict_server(&fake.serve().await, &[], Some(1)).await;
    // The server cannot know yet that the first process has ended.
    let first = connect(&server, hello(1, "10.0.0.1", "a")).await.unwrap();
    let second = connect(&server, hello(2, "10.0.0.1", "a")).await.unwrap();
    first.abort();
    second.abort();

    let stopped_at = server.caches.env.now_mono();
    let moved = connect_until_decided(&server, hello(3, "10.0.0.2", "b")).await;
    let waited = server.caches.env.now_mono().since(stopped_at);
    assert!(waited >= SHORT_GRACE_PERIOD / 2, "{waited:?}");
    assert_eq!(registered_address(&fake), "10.0.0.2");
    assert_eq!(condition(&fake, DUPLICATE_AGENT), None);

    fake.update(Kind::Node, &ObjectKey::new("", "n1"), |node| {
        node["metadata"]["annotations"]["kontiki.dev/machine"] = "10.0.0.3/c".into();
    });
    assert_eq!(end_of(moved.unwrap()).await, Code::Aborted);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_machine_waits_for_the_leases_of_fenced_pods() {
    let fake = FakeApiServer::new();
    create_namespace(&fake);
    let server = start_strict_server(&fake.serve().await, &[], Some(1)).await;
    let original = connect(&server, hello(1, "10.0.0.1", "a")).await.unwrap();
    original.abort();
    let is_unreachable = || condition(&fake, "Ready").unwrap()["status"] == "Unknown";
    eventually("the node is unreachable", is_unreachable).await;
    freeze_caches(&fake);
    let lease = kontiki_control::failover::CONDITION;
    let conditions = json!([{ "type": lease, "status": "True", "message": "100s" }]);
    create_pod(&fake, &json!({ "conditions": conditions }));

    let status = connect(&server, hello(2, "10.0.0.2", "b")).await;

    let status = status.unwrap_err();
    assert!(status.message().ends_with("silent for 110 s"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_is_written_although_the_cache_has_an_earlier_pod_of_that_name() {
    let fake = FakeApiServer::new();
    create_namespace(&fake);
    create_pod(&fake, &json!({}));
    let server = start_server(&fake.serve().await, &[], None).await;
    eventually("the caches sync", || server.caches.has_synced()).await;
    freeze_caches(&fake);
    let key = ObjectKey::new("d", "p");
    fake.with_state(|state| state.remove(Kind::Pod, &key));
    create_pod(&fake, &json!({}));

    let _agent = start_agent(server.url.clone(), "n1");

    let is_running = || fake.get(Kind::Pod, &key).unwrap()["status"]["phase"] == "Running";
    eventually("the pod is running", is_running).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_is_not_deleted_while_a_webhook_refuses_its_last_status() {
    assert_last_status_is_retried_after(kontiki_base::Code::Internal).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_is_not_deleted_while_a_policy_denies_its_last_status() {
    assert_last_status_is_retried_after(kontiki_base::Code::Invalid).await;
}

async fn assert_last_status_is_retried_after(error: kontiki_base::Code) {
    let fake = FakeApiServer::new();
    let server = start_server(&fake.serve().await, &[], None).await;
    let _other_agent = start_agent(server.url.clone(), "n0");
    eventually("the cache is filled", || {
        server.caches.state().node("n0").is_some()
    })
    .await;
    fake.with_state(|state| {
        // The cache never sees the pod.
        state.lag = Duration::from_secs(3600);
        state.injected_errors.push(("patch", error));
    });

    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "p", "namespace": "d", "deletionTimestamp": "2024-01-01T00:00:00Z" },
        "spec": { "nodeName": "n1", "containers": [{ "name": "c" }] },
    }));
    let _agent = start_agent(server.url.clone(), "n1");

    eventually("the pod is deleted", || fake.list(Kind::Pod).is_empty()).await;
    let mut writes = fake.with_state(|state| state.writes.clone());
    writes.retain(|write| write.ends_with(" pods"));
    assert_eq!(writes, ["patch pods", "delete pods"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn time_without_a_quorum_does_not_count_against_a_node() {
    let fake = FakeApiServer::new();
    let leader = start_strict_server(&fake.serve().await, &[], Some(1)).await;
    let session = connect(&leader, hello(1, "10.0.0.1", "a")).await.unwrap();
    let term = leader.confirmed_leadership.send_replace(None);
    session.abort();

    let silence_ms = || leader.caches.state().liveness.get("n1")?.heartbeat_age_ms;
    eventually("the node is silent for two grace periods", || {
        silence_ms().map(Duration::from_millis) > Some(2 * SHORT_GRACE_PERIOD)
    })
    .await;
    let is_unreachable = || condition(&fake, "Ready").unwrap()["status"] == "Unknown";
    assert!(!is_unreachable());

    leader.confirmed_leadership.send_replace(term);
    eventually("the node is unreachable", is_unreachable).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_fetches_the_heartbeats_that_a_follower_cannot_relay() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let follower = start_strict_server(&api, &["http://127.0.0.1:1"], None).await;
    let leader = start_strict_server(&api, &[&follower.url], Some(1)).await;
    let session = connect(&follower, hello(1, "10.0.0.1", "a")).await.unwrap();
    let heard_for_ms = || {
        let liveness = leader.caches.state().liveness.get("n1").copied()?;
        liveness
            .since_leader_ms
            .checked_sub(liveness.heartbeat_age_ms?)
    };
    let grace_period_ms = SHORT_GRACE_PERIOD.as_millis();
    eventually("the leader hears the node for a grace period", || {
        heard_for_ms().is_some_and(|ms| u128::from(ms) > grace_period_ms)
    })
    .await;
    let is_unreachable = || condition(&fake, "Ready").unwrap()["status"] == "Unknown";
    assert!(!is_unreachable());
    session.abort();
    eventually("the node is unreachable", is_unreachable).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfit_server_keeps_no_sessions_or_feeds_but_accepts_relayed_heartbeats() {
    let fake = FakeApiServer::new();
    let server = start_server(&fake.serve().await, &[], Some(1)).await;
    let agent = hello(1, "10.0.0.1", "a");
    let session = connect(&server, agent.clone()).await.unwrap();
    let mut client = NodeSessionClient::connect(server.url.clone())
        .await
        .unwrap();
    let request = feed::request("n1", &Replica::default());
    let mut feed = client.feed(request.clone()).await.unwrap().into_inner();
    feed.message().await.unwrap();

    server.is_fit.send_replace(false);

    assert_eq!(end_of(session).await, Code::Unavailable);
    let feed = tokio::spawn(async move {
        loop {
            match feed.message().await {
                Ok(update) => assert!(update.is_some(), "the feed ended without an error"),
                Err(status) => return status,
            }
        }
    });
    assert_eq!(end_of(feed).await, Code::Unavailable);
    let refusal = connect(&server, agent.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    let refusal = client.feed(request).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    let relayed = client.relay(RelayRequest::default()).await.unwrap();
    assert!(relayed.get_ref().leader);

    server.is_fit.send_replace(true);
    connect(&server, agent).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_node_returns_only_when_its_agent_restarts() {
    let fake = FakeApiServer::new();
    let server = start_server(&fake.serve().await, &[], Some(1)).await;
    let deleted = hello_with_metadata("deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    connect(&server, deleted).await.unwrap().abort();
    assert!(!fake.writes().contains(&"create nodes".to_owned()));
    connect_until_decided(&server, hello(2, "10.0.0.1", "a"))
        .await
        .unwrap();
    assert_eq!(registered_address(&fake), "10.0.0.1");
}

fn hello_with_metadata(field: &str, value: Value) -> Hello {
    let mut hello = hello(1, "10.0.0.1", "a");
    let mut node: Value = serde_json::from_slice(&hello.node_json).unwrap();
    node["metadata"][field] = value;
    hello.node_json = node.to_string().into();
    hello
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_of_a_cloud_controller_survive_restarts_of_server_and_agent() {
    const PROVIDED_IP: &str = "alpha.kubernetes.io/provided-node-ip";
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let server = start_server(&api, &[], Some(1)).await;
    let external = hello_with_metadata("annotations", json!({PROVIDED_IP: "10.0.0.1"}));
    connect(&server, external.clone()).await.unwrap().abort();
    assert_eq!(registered_address(&fake), "10.0.0.1");

    let from_cloud = json!([
        { "type": "InternalIP", "address": "10.0.0.1" },
        { "type": "ExternalIP", "address": "203.0.113.7" },
        { "type": "InternalDNS", "address": "n1.cloud.example" },
    ]);
    set_status(&fake, "addresses", from_cloud.clone());
    let restarted = start_server(&api, &[], Some(2)).await;
    for boot in [1, 2] {
        let hello = Hello {
            boot,
            ..external.clone()
        };
        let session = connect_until_decided(&restarted, hello).await;
        session.unwrap().abort();
        assert_eq!(node(&fake)["status"]["addresses"], from_cloud, "run {boot}");
    }

    // Without a cloud provider the agent owns the addresses, as the kubelet does.
    let session = connect_until_decided(&restarted, hello(3, "10.0.0.1", "a")).await;
    session.unwrap().abort();
    assert_eq!(node(&fake)["status"]["addresses"], json!([from_cloud[0]]));
    assert!(node(&fake)["metadata"]["annotations"][PROVIDED_IP].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_no_longer_behind_nat_loses_its_annotation_and_condition() {
    use kontiki_proto::tunnel::{NODE_ANNOTATION, UNAVAILABLE_CONDITION};
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let server = start_server(&api, &[], Some(1)).await;
    let behind_nat = hello_with_metadata("annotations", json!({NODE_ANNOTATION: "true"}));
    connect(&server, behind_nat).await.unwrap().abort();
    let failed = json!({ "type": UNAVAILABLE_CONDITION, "status": "True" });
    let ready = condition(&fake, "Ready").unwrap();
    set_status(&fake, "conditions", json!([failed, ready]));
    let session = connect_until_decided(&server, hello(2, "10.0.0.1", "a")).await;
    session.unwrap().abort();
    assert!(node(&fake)["metadata"]["annotations"][NODE_ANNOTATION].is_null());
    assert_eq!(node(&fake)["status"]["conditions"], json!([ready]));
}
