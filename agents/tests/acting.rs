//! Tests the client, informers, controller workers, scheduler and node sessions against a fake API
//! server that injects faults.

#![allow(
    clippy::unwrap_used,
    reason = "a test may panic when it cannot continue"
)]

mod aggregated_scales;
mod common;
mod containment;
mod custom_scales;
mod leadership;
mod node_sessions;
mod relists;
mod scheduler_inputs;
mod slow_webhooks;
mod volume_binding;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use common::{FakeApiServer, api_config, eventually};
use kontiki_agents::autoscale::AutoscalerState;
use kontiki_agents::metrics::Metrics;
use kontiki_agents::session::{self, Liveness, SessionConfig};
use kontiki_agents::{Caches, Controllers, ControllersConfig};
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Term};
use kontiki_client::Client;
use kontiki_client::api::Scope;
use kontiki_client::feed::{self, Decoder};
use kontiki_control::Kind;
use kontiki_control::cluster_state::Settings;
use kontiki_control::feed::Replica;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{
    AgentMessage, FeedUpdate, Heartbeat, Hello, PodSet, PodStatus, PodStatusBatch,
};
use kontiki_wait::{TIMEOUT, in_time};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};

/// The caches, controllers and session service of one server.
struct TestServer {
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    leadership: watch::Sender<Option<Term>>,
    /// The leadership as node sessions see it. It follows each change of `leadership`.
    confirmed_leadership: watch::Sender<Option<Term>>,
    is_fit: watch::Sender<bool>,
    url: String,
    /// Stops the caches, as a server shutdown does.
    stop: Arc<Notify>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

/// Differs from the default, so that tests notice whether agents are told.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);

/// The node grace period of the tests that wait for it to expire.
const SHORT_GRACE_PERIOD: Duration = Duration::from_secs(2);

fn settings(node_grace_period: Duration) -> Settings {
    Settings {
        node_grace_period,
        node_startup_grace_period: node_grace_period * 2,
        missing_node_quarantine: node_grace_period / 2,
        ..Settings::default()
    }
}

async fn forward<T: Copy>(mut from: watch::Receiver<T>, to: watch::Sender<T>) {
    while from.changed().await.is_ok() {
        to.send_replace(*from.borrow());
    }
}

/// Starts a server that gives up on no node, however long the test stalls.
async fn start_server(api: &str, peers: &[&str], leader_term: Option<u64>) -> TestServer {
    start_server_with(api, peers, leader_term, settings(TIMEOUT * 4)).await
}

/// Starts a server that gives up on a node after [`SHORT_GRACE_PERIOD`].
async fn start_strict_server(api: &str, peers: &[&str], leader_term: Option<u64>) -> TestServer {
    start_server_with(api, peers, leader_term, settings(SHORT_GRACE_PERIOD)).await
}

async fn start_server_with(
    api: &str,
    peers: &[&str],
    leader_term: Option<u64>,
    settings: Settings,
) -> TestServer {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let caches = Caches::new(
        &api_config(&[api]),
        env.clone(),
        Arc::new(Metrics::default()),
        settings,
    )
    .unwrap();
    let (leadership, receiver) = watch::channel(leader_term.map(Term::new));
    let confirmed_leadership = watch::Sender::new(*receiver.borrow());
    let confirm = forward(receiver.clone(), confirmed_leadership.clone());
    let liveness = Arc::new(Liveness::new(env));
    let autoscaling = Arc::new(AutoscalerState::default());
    let is_fit = watch::Sender::new(true);
    let service = session::service(SessionConfig {
        caches: caches.clone(),
        is_fit: is_fit.subscribe(),
        leadership: confirmed_leadership.subscribe(),
        liveness: liveness.clone(),
        autoscaling: autoscaling.clone(),
        heartbeat_interval: HEARTBEAT_INTERVAL,
        peers: api_config(peers),
        server: "s1".into(),
        authorize: Arc::new(|_, _| Ok(())),
    })
    .unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let serve = tonic::transport::Server::builder()
        .add_service(service)
        .serve_with_incoming(incoming);
    let controllers = ControllersConfig {
        caches: caches.clone(),
        leadership: receiver,
        liveness,
        autoscaling: autoscaling.clone(),
        workers: 4,
        max_experiment_pods: None,
    };
    let stop = Arc::new(Notify::new());
    let stopped = stop.clone();
    let tasks = vec![
        tokio::spawn(confirm),
        tokio::spawn(caches.clone().run(async move { stopped.notified().await })),
        tokio::spawn(async move { serve.await.unwrap() }),
        tokio::spawn(async move {
            Controllers::run(controllers, std::future::pending())
                .await
                .unwrap()
        }),
    ];
    TestServer {
        caches,
        autoscaling,
        leadership,
        confirmed_leadership,
        is_fit,
        url,
        stop,
        tasks,
    }
}

/// Starts a fake node agent that reports every pod as ready, and every deleted pod as terminated.
fn start_agent(url: String, name: &'static str) -> tokio::task::JoinHandle<()> {
    start_agent_with_cpu(url, name, "4")
}

fn start_agent_with_cpu(
    url: String,
    name: &'static str,
    cpu: &'static str,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let mut client = NodeSessionClient::connect(url).await.unwrap();
        let (outbound, messages) = mpsc::channel(64);
        let node = json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
            "status": {
                "capacity": { "cpu": cpu, "memory": "8Gi", "pods": "20" },
                "allocatable": { "cpu": cpu, "memory": "8Gi", "pods": "20" },
                "conditions": [{
                    "type": "Ready",
                    "status": "True",
                    "reason": "KubeletReady",
                    "message": "ready",
                }],
            },
        });
        let hello = Hello {
            node_name: name.into(),
            boot: 1,
            node_json: node.to_string().into_bytes().into(),
            ..Hello::default()
        };
        let to_message = |message| AgentMessage {
            message: Some(message),
        };
        outbound.send(to_message(Up::Hello(hello))).await.unwrap();
        let mut inbound = client
            .session(tokio_stream::wrappers::ReceiverStream::new(messages))
            .await
            .unwrap()
            .into_inner();
        let Ok(Some(first)) = inbound.message().await else {
            return;
        };
        let Some(Down::Welcome(welcome)) = first.message else {
            panic!("the session did not begin with Welcome");
        };
        let mut beat = tokio::time::interval(Duration::from_millis(welcome.heartbeat_ms.into()));
        assert_eq!(beat.period(), HEARTBEAT_INTERVAL);
        let mut seq = 0;
        let mut last_sent = Vec::<PodStatus>::new();
        loop {
            seq += 1;
            tokio::select! {
                _ = beat.tick() => {
                    let beat = Heartbeat {
                        seq,
                        conditions_json: bytes::Bytes::new(),
                        usage: None,
                    };
                    if outbound
                        .send(to_message(Up::Heartbeat(beat)))
                        .await
                        .is_err()
                    {
                        return
                    }
                }
                message = inbound.message() => {
                    let Ok(Some(message)) = message else { return };
                    let statuses: Vec<PodStatus> = match message.message {
                        Some(Down::Pods(set)) => {
                            set.pods.iter().map(|raw| running_status(raw)).collect()
                        }
                        Some(Down::StatusAck(ack)) => last_sent
                            .iter()
                            .filter(|s| ack.refused.contains(&s.uid))
                            .cloned()
                            .collect(),
                        _ => Vec::new(),
                    };
                    if !statuses.is_empty() {
                        last_sent.clone_from(&statuses);
                        outbound
                            .send(to_message(Up::Statuses(PodStatusBatch {
                                seq,
                                statuses,
                                retries: true,
                            })))
                            .await
                            .unwrap();
                    }
                }
            }
        }
    })
}

fn running_status(raw: &[u8]) -> PodStatus {
    let pod: Value = serde_json::from_slice(raw).unwrap();
    let text = |f: &str| pod["metadata"][f].as_str().unwrap().to_owned();
    let deleting = !pod["metadata"]["deletionTimestamp"].is_null();
    let ready = json!([{ "type": "Ready", "status": if deleting { "False" } else { "True" } }]);
    let status = json!({ "phase": "Running", "podIP": "10.0.0.1", "conditions": ready });
    PodStatus {
        namespace: text("namespace"),
        name: text("name"),
        uid: text("uid"),
        status_json: status.to_string().into_bytes().into(),
        finished_deleting: deleting,
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("d", name)
}

fn create_namespace(fake: &FakeApiServer) {
    fake.create(json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "d" } }));
}

fn deployment(replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "web", "namespace": "d" },
        "spec": {
            "replicas": replicas,
            "progressDeadlineSeconds": 600,
            "selector": { "matchLabels": { "app": "web" } },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "c", "image": "i" }] },
            },
        },
    })
}

fn available_replicas(fake: &FakeApiServer) -> u64 {
    fake.get(Kind::Deployment, &key("web"))
        .and_then(|d| d["status"]["availableReplicas"].as_u64())
        .unwrap_or(0)
}

fn observed_replicas(fake: &FakeApiServer) -> u64 {
    let deployment = fake.get(Kind::Deployment, &key("web")).unwrap();
    deployment["status"]["replicas"].as_u64().unwrap_or(0)
}

fn has_converged(fake: &FakeApiServer, replicas: u64) -> bool {
    let pods = fake.list(Kind::Pod);
    let ready = pods
        .iter()
        .filter(|p| {
            p["status"]["phase"] == "Running" && p["metadata"]["deletionTimestamp"].is_null()
        })
        .count() as u64;
    available_replicas(fake) == replicas && ready == replicas && pods.len() as u64 == replicas
}

#[tokio::test(flavor = "multi_thread")]
async fn deployment_converges_and_idle_cluster_causes_no_writes() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_strict_server(&api, &[], Some(7)).await;
    let agents = [
        start_agent(server.url.clone(), "n1"),
        start_agent(server.url.clone(), "n2"),
    ];
    eventually("both nodes have a pod CIDR", || {
        fake.list(Kind::Node)
            .iter()
            .filter(|n| n["spec"]["podCIDR"].is_string())
            .count()
            == 2
    })
    .await;
    fake.create(deployment(6));
    eventually("six pods are available", || has_converged(&fake, 6)).await;
    let nodes: BTreeMap<String, usize> =
        fake.list(Kind::Pod)
            .iter()
            .fold(BTreeMap::new(), |mut m, p| {
                *m.entry(p["spec"]["nodeName"].as_str().unwrap().to_owned())
                    .or_default() += 1;
                m
            });
    assert_eq!(
        nodes.values().copied().collect::<Vec<_>>(),
        [3, 3],
        "{nodes:?}"
    );
    let created = fake.writes().iter().filter(|w| *w == "create pods").count();
    assert_eq!(created, 6, "no extra pod is created");
    assert!(fake.get(Kind::ServiceAccount, &key("default")).is_some());
    eventually("a Scheduled event is recorded", || {
        fake.list(Kind::Event)
            .iter()
            .any(|e| e["reason"] == "Scheduled")
    })
    .await;

    let writes_during_heartbeats = async |count: u64| {
        let before = fake.writes().len();
        let heartbeats = &server.caches.metrics.heartbeats;
        let last = heartbeats.get() + count;
        eventually("heartbeats arrive", || heartbeats.get() >= last).await;
        fake.writes().split_off(before)
    };
    let has_settled = async || writes_during_heartbeats(8).await.is_empty();
    kontiki_wait::eventually("the controllers settle", has_settled).await;
    assert_eq!(writes_during_heartbeats(20).await, [""; 0]);

    fake.update(Kind::Deployment, &key("web"), |d| {
        d["spec"]["replicas"] = json!(2)
    });
    eventually("scaled down", || has_converged(&fake, 2)).await;
    agents.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_has_its_pods_replaced_and_can_rejoin() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_strict_server(&api, &[], Some(1)).await;
    let agents: Vec<_> = ["n1", "n2", "n3"]
        .map(|n| start_agent(server.url.clone(), n))
        .into();
    eventually("three nodes are registered", || {
        fake.list(Kind::Node).len() == 3
    })
    .await;
    fake.create(deployment(6));
    eventually("six pods are available", || has_converged(&fake, 6)).await;
    agents[2].abort();
    let is_replacement = |p: &Value| {
        p["metadata"]["deletionTimestamp"].is_null()
            && p["spec"]["nodeName"] != "n3"
            && p["status"]["phase"] == "Running"
    };
    eventually("six pods run on the other nodes", || {
        fake.list(Kind::Pod)
            .iter()
            .filter(|p| is_replacement(p))
            .count()
            == 6
    })
    .await;
    let ready = |n: &Value| {
        n["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|c| c["type"] == "Ready")
            .unwrap()["status"]
            .clone()
    };
    let n3 = || fake.get(Kind::Node, &ObjectKey::new("", "n3")).unwrap();
    assert_eq!(ready(&n3()), "Unknown");
    for name in ["n1", "n2"] {
        assert_eq!(
            ready(&fake.get(Kind::Node, &ObjectKey::new("", name)).unwrap()),
            "True"
        );
    }
    // The node rejoins: it reports Ready, terminates its evicted pods, and loses its taints.
    let rejoined = start_agent(server.url.clone(), "n3");
    eventually("n3 is ready and untainted", || {
        ready(&n3()) == "True" && n3()["spec"]["taints"].as_array().is_none_or(Vec::is_empty)
    })
    .await;
    eventually("no pod is left over", || has_converged(&fake, 6)).await;
    rejoined.abort();
    agents.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_relays_heartbeats_to_the_leader() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let leader = start_strict_server(&api, &[], Some(3)).await;
    let follower = start_strict_server(&api, &["http://127.0.0.1:1", &leader.url], None).await;
    let agent = start_agent(follower.url.clone(), "n1");
    let ready = || {
        let node = fake.get(Kind::Node, &ObjectKey::new("", "n1"));
        node.is_some_and(|n| {
            n["status"]["conditions"]
                .as_array()
                .unwrap()
                .iter()
                .any(|c| c["type"] == "Ready" && c["status"] == "True")
        })
    };
    eventually("the node is registered", ready).await;
    eventually(
        "the agent has sent heartbeats for two grace periods",
        || {
            assert!(ready(), "the node became not ready despite its heartbeats");
            let heartbeats = follower.caches.metrics.heartbeats.get();
            HEARTBEAT_INTERVAL * u32::try_from(heartbeats).unwrap() > SHORT_GRACE_PERIOD * 2
        },
    )
    .await;
    agent.abort();
    eventually("the node is not ready after its heartbeats stop", || {
        !ready()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_shutdown_closes_node_sessions() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let server = start_server(&api, &[], Some(1)).await;
    let first = start_agent(server.url.clone(), "n1");
    eventually("the node is registered", || {
        !fake.list(Kind::Node).is_empty()
    })
    .await;
    server.stop.notify_one();
    for agent in [first, start_agent(server.url.clone(), "n2")] {
        in_time("the session closes", agent).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unlistable_kind_fails_readiness_but_does_not_block_node_sessions() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let spec = json!({ "containers": [{ "name": "c" }], "nodeName": "n1" });
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "p", "namespace": "d" },
        "spec": spec,
    }));
    fake.with_state(|s| s.unlistable = Some(Kind::PersistentVolume));
    let server = start_server(&api, &[], Some(1)).await;
    let agent = start_agent(server.url.clone(), "n1");
    eventually("the pod runs", || {
        fake.get(Kind::Pod, &key("p")).unwrap()["status"]["phase"] == "Running"
    })
    .await;
    eventually("all other kinds are listed", || {
        let readiness = server.caches.check_ready();
        readiness.is_err_and(|error| error.to_string() == "not listed yet: persistentvolumes")
    })
    .await;
    fake.with_state(|s| s.unlistable = None);
    eventually("the last kind is listed", || {
        server.caches.check_ready().is_ok()
    })
    .await;
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_informers_keep_no_objects_and_catch_up_afterwards() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], None).await;
    let caches = &server.caches;
    eventually("the caches have synced", || caches.has_synced()).await;
    caches.set_paused(true);
    fake.create(deployment(1));
    // The metadata informer is not paused.
    eventually("the event has been sent", || {
        let state = caches.state();
        let mut objects = state.graph.all();
        objects.any(|(id, _)| id.kind == Kind::Deployment)
    })
    .await;
    assert_eq!(caches.state().count(Kind::Deployment), 0);
    assert!(caches.check_ready().is_err());
    caches.set_paused(false);
    eventually("the Deployment is cached", || {
        caches.has_synced() && caches.state().count(Kind::Deployment) == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unserved_kind_blocks_neither_controllers_nor_scheduler() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.with_state(|s| s.unserved = Some(Kind::DeviceTaintRule));
    let server = start_server(&api, &[], Some(1)).await;
    let agent = start_agent(server.url.clone(), "n1");
    fake.create(deployment(2));
    eventually("two pods are available", || has_converged(&fake, 2)).await;
    assert_eq!(server.caches.check_ready(), Ok(()));
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_watches_do_not_cause_duplicate_creates() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.with_state(|s| s.lag = Duration::from_millis(150));
    let _server = start_server(&api, &[], Some(1)).await;
    fake.create(deployment(20));
    eventually("the controllers have seen their pods", || {
        observed_replicas(&fake) >= 20
    })
    .await;
    let created = fake.writes().iter().filter(|w| *w == "create pods").count();
    assert_eq!(
        (
            created,
            fake.list(Kind::Pod).len(),
            fake.list(Kind::ReplicaSet).len()
        ),
        (20, 20, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn informers_recover_from_closed_watches_and_compaction() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.with_state(|s| {
        s.injected_errors
            .extend([("list", Code::NoLeader), ("list", Code::TooManyRequests)])
    });
    let server = start_server(&api, &[], None).await;
    let account = |name: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": { "name": name, "namespace": "d" },
        })
    };
    fake.create(account("a"));
    let names = || {
        server
            .caches
            .state()
            .keys(Kind::ServiceAccount)
            .into_iter()
            .map(|k| k.name)
            .collect::<Vec<_>>()
    };
    eventually("a is cached", || names() == ["a"]).await;
    fake.close_watches();
    fake.create(account("b"));
    eventually("the watch is resumed", || names() == ["a", "b"]).await;
    let lists = |k: Kind| {
        server
            .caches
            .metrics
            .lists
            .get_or_create(&kontiki_agents::metrics::KindLabel { kind: k.plural() })
            .get()
    };
    let before = lists(Kind::ServiceAccount);
    // A relist finds the changes that were compacted before a watch delivered them, including
    // deletions.
    fake.with_state(|s| s.remove(Kind::ServiceAccount, &key("a")));
    fake.create(account("c"));
    fake.compact();
    eventually("the informer relists", || names() == ["b", "c"]).await;
    fake.create(account("d"));
    eventually("the informer watches again", || names() == ["b", "c", "d"]).await;
    assert!(lists(Kind::ServiceAccount) <= before + 1);
    let label = kontiki_agents::metrics::KindLabel {
        kind: Kind::ServiceAccount.plural(),
    };
    let cached = || server.caches.metrics.objects.get_or_create(&label).get();
    eventually("the gauge counts the cached objects", || cached() == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catching_up_does_not_relist_a_kind_that_has_not_changed() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.with_state(|s| s.omits_bookmarks = true);
    let server = start_server(&api, &[], None).await;
    let caches = &server.caches;
    eventually("the caches sync", || caches.has_synced()).await;
    // The metadata informer is late too.
    fake.with_state(|s| s.lag = Duration::from_millis(600));
    create_object(&fake, "Service", "s", &json!({}));
    let target = caches.catch_up(&[Kind::Service, Kind::Pod]).await.unwrap();
    assert_eq!(caches.state().keys(Kind::Service), [key("s")]);
    assert!(
        caches.synced_revision(Kind::Pod) < target,
        "pods were listed again"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_retries_failed_binding_and_reports_unschedulable_pod() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], Some(1)).await;
    let agent = start_agent(server.url.clone(), "n1");
    eventually("the node is registered", || {
        !fake.list(Kind::Node).is_empty()
    })
    .await;
    fake.with_state(|s| s.injected_errors.push(("transact", Code::Internal)));
    let pod = |name: &str, cpu: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name, "namespace": "d" },
            "spec": {
                "containers": [{ "name": "c", "resources": { "requests": { "cpu": cpu } } }],
            },
        })
    };
    fake.create(pod("a", "1"));
    eventually("the pod is bound despite the failed attempt", || {
        fake.get(Kind::Pod, &key("a")).unwrap()["spec"]["nodeName"] == "n1"
    })
    .await;
    fake.create(pod("big", "64"));
    let condition = || {
        let pod = fake.get(Kind::Pod, &key("big")).unwrap();
        pod["status"]["conditions"]
            .as_array()
            .and_then(|c| c.first().cloned())
            .unwrap_or_default()
    };
    eventually("the pod is marked Unschedulable", || {
        condition()["reason"] == "Unschedulable"
    })
    .await;
    assert_eq!(
        condition()["message"],
        "0/1 nodes are available: 1 Insufficient cpu. n1: cpu requested 64, free 3 of 4."
    );
    eventually("a FailedScheduling event is recorded", || {
        fake.list(Kind::Event)
            .iter()
            .any(|e| e["reason"] == "FailedScheduling")
    })
    .await;
    // A second node adds capacity.
    let huge = start_agent_with_cpu(server.url.clone(), "huge", "128");
    eventually("the pod is bound to the new node", || {
        fake.get(Kind::Pod, &key("big")).unwrap()["spec"]["nodeName"] == "huge"
    })
    .await;
    huge.abort();
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_is_not_marked_unschedulable_before_its_claim_is_generated() {
    let fake = FakeApiServer::new();
    create_namespace(&fake);
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    for (name, source) in [
        ("a", "resourceClaimTemplateName"),
        ("b", "resourceClaimName"),
    ] {
        fake.create(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name, "namespace": "d" },
            "spec": {
                "containers": [{ "name": "c" }],
                "resourceClaims": [{ "name": "gpu", source: "missing" }],
            },
        }));
    }
    let is_marked =
        |name| fake.get(Kind::Pod, &key(name)).unwrap()["status"]["conditions"].is_array();
    eventually("the later pod is marked", || is_marked("b")).await;
    assert!(!is_marked("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_writes_each_unschedulable_pod_once_and_binds_the_pods_behind_them() {
    const UNSCHEDULABLE: usize = 50;
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], Some(1)).await;
    let agent = start_agent(server.url.clone(), "n1");
    let create = |name: &str, cpu: &str| {
        let spec =
            json!({ "containers": [{ "name": "c", "resources": { "requests": { "cpu": cpu } } }] });
        fake.create(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name, "namespace": "d" },
            "spec": spec,
        }));
    };
    let is_running =
        |name: &str| fake.get(Kind::Pod, &key(name)).unwrap()["status"]["phase"] == "Running";
    let reported = || -> Vec<Value> {
        fake.list(Kind::Pod)
            .into_iter()
            .filter(|pod| pod["status"]["conditions"][0]["reason"] == "Unschedulable")
            .collect()
    };
    create("first", "100m");
    eventually("the node runs pods", || is_running("first")).await;

    fake.with_state(|s| s.injected_errors.push(("patch", Code::Conflict)));
    (0..UNSCHEDULABLE).for_each(|i| create(&format!("big-{i}"), "64"));
    eventually(
        "every pod is marked Unschedulable, despite a failed write",
        || reported().len() == UNSCHEDULABLE,
    )
    .await;
    let before = reported();

    // The `small` pod changes the free CPU that the condition messages mention. The `waiting` pod
    // is bound only after its own backoff, so the backoffs of the big pods have expired by then
    // too.
    create("small", "3");
    create("waiting", "3");
    eventually("one pod fits", || {
        is_running("small") && reported().len() == UNSCHEDULABLE + 1
    })
    .await;
    fake.with_state(|s| s.remove(Kind::Pod, &key("first")));
    fake.with_state(|s| s.remove(Kind::Pod, &key("small")));
    eventually("the released CPU is used", || is_running("waiting")).await;
    assert_eq!(reported()[..UNSCHEDULABLE], before);
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_object_gets_a_warning_event() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "s", "namespace": "d" },
        "spec": { "ports": 80 },
    }));
    let _server = start_server(&api, &[], Some(1)).await;
    let is_warning = |event: &Value| {
        event["reason"] == "Unreadable"
            && event["type"] == "Warning"
            && event["involvedObject"]["name"] == "s"
    };
    eventually("an event names the Service", || {
        fake.list(Kind::Event).iter().any(is_warning)
    })
    .await;
}

/// The fake agent does not reconnect, so the test fails if its session closes.
#[tokio::test(flavor = "multi_thread")]
async fn status_rejected_by_unavailable_webhook_keeps_session_open() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    let server = start_server(&api, &[], None).await;
    let agent = start_agent(server.url.clone(), "n1");
    eventually("the node is registered", || {
        !fake.list(Kind::Node).is_empty()
    })
    .await;
    fake.with_state(|s| s.injected_errors.push(("patch", Code::Internal)));
    let spec = json!({ "nodeName": "n1", "containers": [{ "name": "c" }] });
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "a", "namespace": "d" },
        "spec": spec,
    }));
    eventually("the status is resent and stored", || {
        fake.get(Kind::Pod, &key("a")).unwrap()["status"]["phase"] == "Running"
    })
    .await;
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn bindings_and_statuses_never_share_a_revision() {
    const PODS: usize = 20;
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], Some(1)).await;
    for index in 0..PODS {
        let metadata = json!({ "name": format!("p{index}"), "namespace": "d" });
        fake.create(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": metadata,
            "spec": { "containers": [{ "name": "c" }] },
        }));
    }
    let agent = start_agent(server.url.clone(), "n1");
    eventually("all pods are running", || {
        fake.list(Kind::Pod)
            .iter()
            .all(|pod| pod["status"]["phase"] == "Running")
    })
    .await;
    assert_eq!(fake.with_state(|s| s.largest_transaction), 1);
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_retries_pending_pod_after_its_spec_changes() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], Some(1)).await;
    let agent = start_agent(server.url.clone(), "n1");
    eventually("the node is registered", || {
        !fake.list(Kind::Node).is_empty()
    })
    .await;
    let spec = json!({ "containers": [{ "name": "c" }], "nodeSelector": { "disk": "ssd" } });
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "p", "namespace": "d" },
        "spec": spec,
    }));
    let pod = || fake.get(Kind::Pod, &key("p")).unwrap();
    eventually("the pod is marked Unschedulable", || {
        pod()["status"]["conditions"][0]["reason"] == "Unschedulable"
    })
    .await;
    // The pod's own update is the only change in the cluster.
    fake.update(Kind::Pod, &key("p"), |p| {
        p["spec"]["nodeSelector"] = Value::Null
    });
    eventually("the pod is bound", || pod()["spec"]["nodeName"] == "n1").await;
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_fails_over_to_the_next_server() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let client = Client::new(
        &api_config(&["http://127.0.0.1:1", &api]),
        Arc::new(SystemEnv::new()),
    )
    .unwrap();
    let (revision, namespaces) = client
        .list(Kind::Namespace, &Scope::default())
        .await
        .unwrap();
    assert_eq!((revision, namespaces.len()), (Revision::new(2), 1));
    assert_eq!(
        client.current_server_url(),
        api,
        "the client stays on the working server"
    );
    let missing = client.get(Kind::Pod, &key("x")).await.unwrap_err();
    assert_eq!(missing.code, Code::NotFound);
    // A write is retried after a transient error, but not after a permanent one.
    fake.with_state(|s| {
        s.injected_errors.extend([
            ("create", Code::NoLeader),
            ("create", Code::TooManyRequests),
        ])
    });
    let config_map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": "m", "namespace": "d" },
    });
    client.create(Kind::ConfigMap, &config_map).await.unwrap();
    assert_eq!(
        client
            .create(Kind::ConfigMap, &config_map)
            .await
            .unwrap_err()
            .code,
        Code::AlreadyExists
    );
    fake.with_state(|s| s.term = 9);
    let fenced = client
        .fenced_by(Term::new(8))
        .create(
            Kind::ConfigMap,
            &json!({ "metadata": { "name": "f", "namespace": "d" } }),
        )
        .await;
    assert_eq!(fenced.unwrap_err().code, Code::Fenced);
    assert!(Client::new(&api_config(&[]), Arc::new(SystemEnv::new())).is_err());
    assert!(Client::new(&api_config(&["ftp://x"]), Arc::new(SystemEnv::new())).is_err());
}

/// One `Feed` stream of the node `n1`.
struct FeedStream(tonic::Streaming<FeedUpdate>, Decoder);

impl FeedStream {
    async fn open(server: &TestServer, replica: &Replica) -> Self {
        let mut client = NodeSessionClient::connect(server.url.clone())
            .await
            .unwrap();
        let stream = client.feed(feed::request("n1", replica)).await.unwrap();
        Self(stream.into_inner(), Decoder::default())
    }

    /// Applies the next update and returns the keys of its records, or `None` if the stream ends.
    async fn next(&mut self, replica: &mut Replica) -> Option<Vec<String>> {
        loop {
            let message = tokio::time::timeout(TIMEOUT, self.0.message()).await;
            if let Some(changes) = self.1.push(message.unwrap().unwrap()?).unwrap() {
                changes
                    .iter()
                    .for_each(|change| replica.apply(change, |_| {}));
                let records = changes.into_iter().flat_map(|change| change.records);
                return Some(records.map(|(key, _)| key).collect());
            }
        }
    }
}

fn create_object(fake: &FakeApiServer, kind: &str, name: &str, spec: &Value) {
    let metadata = json!({ "name": name, "namespace": "d" });
    fake.create(json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec }));
}

#[tokio::test(flavor = "multi_thread")]
async fn feed_sends_changes_and_resumes_at_another_server_without_resending() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let volumes = json!([{ "name": "v", "secret": { "secretName": "mounted" } }]);
    let spec = json!({ "containers": [{ "name": "c" }], "nodeName": "n1", "volumes": volumes });
    create_object(&fake, "Pod", "p", &spec);
    create_object(&fake, "Service", "a", &json!({}));
    let first = start_server(&api, &[], None).await;
    let mut replica = Replica::default();
    let mut stream = FeedStream::open(&first, &replica).await;
    assert_eq!(stream.next(&mut replica).await.unwrap(), ["d/a"]);
    create_object(&fake, "Service", "b", &json!({}));
    assert_eq!(stream.next(&mut replica).await.unwrap(), ["d/b"]);
    create_object(&fake, "Secret", "other", &Value::Null);
    create_object(&fake, "Secret", "mounted", &Value::Null);
    assert_eq!(
        stream.next(&mut replica).await.unwrap(),
        ["secrets/d/mounted"]
    );
    first.stop.notify_one();
    assert_eq!(stream.next(&mut replica).await, None);

    let second = start_server(&api, &[], None).await;
    let mut stream = FeedStream::open(&second, &replica).await;
    assert_eq!(stream.next(&mut replica).await, Some(Vec::new()));
    create_object(&fake, "Service", "c", &json!({}));
    let mut newer_stream = FeedStream::open(&second, &replica).await;
    let keys = newer_stream.next(&mut replica).await.unwrap();
    assert!(keys.contains(&"d/c".into()), "the first update is current");
    while stream.next(&mut Replica::default()).await.is_some() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn feed_is_rejected_while_a_kind_that_it_needs_cannot_be_listed() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    fake.with_state(|s| s.unlistable = Some(Kind::NetworkPolicy));
    let server = start_server(&api, &[], Some(1)).await;
    let mut stream = FeedStream::open(&server, &Replica::default()).await;
    let message = tokio::time::timeout(TIMEOUT, stream.0.message()).await;
    let status = message.unwrap().unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert!(status.message().contains("networkpolicies"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_does_not_resend_unchanged_pods() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], None).await;
    let open = async |pods_checksum| {
        let hello = Hello {
            node_name: "n1".into(),
            node_json: json!({ "metadata": { "name": "n1" } }).to_string().into(),
            pods_checksum,
            ..Hello::default()
        };
        let message = Some(Up::Hello(hello));
        let messages = futures::stream::iter([AgentMessage { message }]);
        let messages = futures::StreamExt::chain(messages, futures::stream::pending());
        let mut client = NodeSessionClient::connect(server.url.clone())
            .await
            .unwrap();
        client.session(messages).await.unwrap().into_inner()
    };
    async fn next_set(
        session: &mut tonic::Streaming<kontiki_proto::node::ServerMessage>,
    ) -> PodSet {
        loop {
            if let Some(Down::Pods(set)) = session.message().await.unwrap().unwrap().message {
                return set;
            }
        }
    }
    let mut session = open(0).await;
    let without_pods = next_set(&mut session).await;
    assert!(without_pods.full);
    let spec = json!({ "containers": [{ "name": "c" }], "nodeName": "n1" });
    create_object(&fake, "Pod", "p", &spec);
    let with_pod = next_set(&mut session).await;

    let resumed = next_set(&mut open(with_pod.checksum).await).await;
    assert!(!resumed.full && resumed.pods.is_empty());
    let outdated = next_set(&mut open(without_pods.checksum).await).await;
    assert!(outdated.full && outdated.pods.len() == 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_does_not_use_the_api_before_pods_are_listed() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    fake.with_state(|s| s.unlistable = Some(Kind::Pod));
    let server = start_server(&api, &[], None).await;
    let hello = Hello {
        node_name: "n1".into(),
        node_json: json!({ "metadata": { "name": "n1" } }).to_string().into(),
        ..Hello::default()
    };
    let message = Some(Up::Hello(hello));
    let messages = futures::stream::iter([AgentMessage { message }]);
    let mut client = NodeSessionClient::connect(server.url.clone())
        .await
        .unwrap();
    let mut session = client.session(messages).await.unwrap().into_inner();

    let status = session.message().await.unwrap_err();

    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
    assert!(fake.get(Kind::Node, &ObjectKey::new("", "n1")).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn informers_return_to_their_own_server() {
    // Only one fake gets the Service, so the cache shows which one is watched.
    let [own, other] = [FakeApiServer::new(), FakeApiServer::new()];
    create_namespace(&own);
    create_namespace(&other);
    let api = api_config(&[&own.serve().await, &other.serve().await]);
    let caches = Caches::new(
        &api,
        Arc::new(SystemEnv::new()),
        Arc::default(),
        Settings::default(),
    )
    .unwrap();
    caches.client.switch_server();
    let _informers = tokio::spawn(caches.clone().run(std::future::pending()));
    eventually("the caches sync", || caches.has_synced()).await;
    create_object(&own, "Service", "s", &json!({}));
    eventually("both informers watch their own server", || {
        let state = caches.state();
        state.count(Kind::Service) == 1 && state.graph.in_namespace(Kind::Service, "d").count() == 1
    })
    .await;
}

#[tokio::test]
async fn resync_check_finds_a_key_that_is_not_queued() {
    let api = FakeApiServer::new();
    let server = start_server(&api.serve().await, &[], None).await;
    let caches = &server.caches;
    caches.wait_until(Caches::has_synced).await;
    caches.set_enqueueing(true);
    api.create(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "new"}}));
    let revision = caches
        .catch_up(&Vec::from_iter(Kind::watched()))
        .await
        .unwrap();
    let mut check = kontiki_agents::informer::ResyncCheck::default();
    let mut missed = || check.find_missed(caches, revision).concat();
    assert!(!(missed() + &missed()).contains("queued new"));

    caches.queue.clear();
    assert!(
        !missed().contains("queued new"),
        "its event may be on the way"
    );
    assert!(missed().contains("service-account-controller has not queued new"));
}
