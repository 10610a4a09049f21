//! Creates with `generateName`, idempotency keys and short deadlines are retried while the leader is
//! killed. Each must leave exactly one object.
//!
//! `KONTIKI_CREATES=10000 cargo test --workspace --test it retried_creates -- --nocapture` runs a
//! long version.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::error::Error as _;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_tests::Cluster;
use kontiki_wait::{TIMEOUT, pace, until_ok};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

const SERVERS: usize = 3;
const DEFAULT_CREATES: usize = 200;
const MAX_CREATES_PER_KILL: usize = 500;
const CLIENTS: usize = 32;
/// The first attempts have these deadlines in turn. Each retry doubles its deadline, so that a busy
/// machine makes progress too.
const FIRST_DEADLINES_MS: [u64; 4] = [5, 20, 80, 250];
const MAX_DEADLINE: Duration = Duration::from_secs(4);

/// The number in an object's data, and the object's name.
type Created = (usize, String);

struct Load {
    servers: Vec<ResourcesClient<Channel>>,
    /// The results that the clients have received.
    created: Mutex<Vec<Created>>,
}

fn config_maps() -> Option<api::Resource> {
    Some(api::Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "configmaps".into(),
    })
}

fn identify(object: &api::Object) -> Created {
    let object: Value = serde_json::from_slice(&object.raw).unwrap();
    let text = |pointer| object.pointer(pointer).unwrap().as_str().unwrap();
    let number = text("/data/number").parse().unwrap();
    (number, text("/metadata/name").to_owned())
}

fn connect(cluster: &Cluster, server: usize) -> ResourcesClient<Channel> {
    let file = |name| std::fs::read(cluster.file("pki").join(name)).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(file("ca.crt")))
        .identity(Identity::from_pem(file("admin.crt"), file("admin.key")));
    let url = format!("https://localhost:{}", cluster.server(server)["api"]);
    let endpoint = Endpoint::from_shared(url).unwrap();
    ResourcesClient::new(endpoint.tls_config(tls).unwrap().connect_lazy())
}

/// Waits until all servers run and know the same leader, and returns its process.
async fn wait_for_leader(cluster: &Cluster) -> Pid {
    let agreed_leader = async || {
        let mut members = Vec::new();
        for server in 0..SERVERS {
            let mut client = MaintenanceClient::new(cluster.store_channel(server));
            let status = client.status(StatusRequest {}).await.ok()?;
            let status = status.into_inner();
            members.push((status.header?.member_id, status.leader));
        }
        let is_leader = |(id, _): &(u64, u64)| members.iter().all(|(_, leader)| leader == id);
        let pid = cluster.server(members.iter().position(is_leader)?)["pid"].as_i64()?;
        // The state file can still name the server's previous process.
        let pid = Pid::from_raw(pid.try_into().ok().filter(|pid| *pid > 0)?);
        kill(pid, None).ok().map(|()| pid)
    };
    until_ok("the servers agree on a leader", async || {
        agreed_leader().await.ok_or("no leader")
    })
    .await
}

impl Load {
    /// Retries a create on one server after another. Returns the number of failed attempts.
    async fn create(&self, number: usize) -> usize {
        let object = json!({
            "metadata": {"generateName": "retried-", "labels": {"retried": "true"}},
            "data": {"number": number.to_string()},
        });
        let message = api::CreateRequest {
            resource: config_maps(),
            namespace: "default".into(),
            object: Some(api::Object {
                raw: object.to_string().into(),
                ..api::Object::default()
            }),
            ..api::CreateRequest::default()
        };
        let first_deadline = FIRST_DEADLINES_MS[number % FIRST_DEADLINES_MS.len()];
        let mut deadline = Duration::from_millis(first_deadline);
        // Some responses are dropped, so that there are retries of committed writes in every run.
        let mut drops_response = number.is_multiple_of(25);
        let mut failures = 0;
        let start = Instant::now();
        for server in self.servers.iter().cycle().skip(number % SERVERS) {
            let mut request = tonic::Request::new(message.clone());
            let key = format!("create-{number}").parse().unwrap();
            request.metadata_mut().insert("idempotency-key", key);
            match timeout(deadline, server.clone().create(request)).await {
                Ok(Ok(_)) if std::mem::take(&mut drops_response) => continue,
                Ok(Ok(object)) => {
                    let created = identify(object.get_ref());
                    self.created.lock().push(created);
                    break;
                }
                // Only the errors of the connection have a source.
                Ok(Err(error)) => assert!(
                    error.source().is_some()
                        || matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded),
                    "create {number}: {error:?}"
                ),
                Err(_) => deadline = MAX_DEADLINE.min(deadline * 2),
            }
            failures += 1;
            assert!(start.elapsed() < TIMEOUT, "create {number} is stuck");
            pace(Duration::from_millis(20)).await;
        }
        failures
    }

    /// Creates these objects, and kills the leader after a quarter of them. Returns the number of
    /// failed attempts.
    async fn run_round(self: &Arc<Self>, numbers: Range<usize>, leader: Pid) -> usize {
        let kill_after = numbers.len() / 4;
        let mut waiting = numbers;
        let mut running = JoinSet::new();
        let mut failures = 0;
        for finished in 0.. {
            for number in waiting.by_ref().take(CLIENTS - running.len()) {
                let load = self.clone();
                running.spawn(async move { load.create(number).await });
            }
            if finished == kill_after {
                kill(leader, Signal::SIGKILL).unwrap();
            }
            match running.join_next().await {
                Some(result) => failures += result.unwrap(),
                None => break,
            }
        }
        failures
    }
}

async fn stored_objects(mut client: ResourcesClient<Channel>) -> Vec<Created> {
    let request = api::ListRequest {
        resource: config_maps(),
        namespace: "default".into(),
        label_selector: "retried".into(),
        ..api::ListRequest::default()
    };
    let list = until_ok("the server lists", async || {
        client.list(request.clone()).await
    });
    let mut list = list.await.into_inner();
    let mut stored = Vec::new();
    while let Some(message) = list.message().await.unwrap() {
        stored.extend(message.items.iter().map(identify));
    }
    stored
}

#[test]
fn retries_through_leader_kills_create_each_object_once() {
    let creates = std::env::var("KONTIKI_CREATES").map_or(DEFAULT_CREATES, |n| n.parse().unwrap());
    let kills = creates.div_ceil(MAX_CREATES_PER_KILL).max(2);
    let cluster = Cluster::start(SERVERS as u8, 0);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let load = Arc::new(Load {
            servers: (0..SERVERS).map(|index| connect(&cluster, index)).collect(),
            created: Mutex::default(),
        });
        let mut failures = 0;
        for round in 0..kills {
            let numbers = creates * round / kills..creates * (round + 1) / kills;
            let leader = wait_for_leader(&cluster).await;
            failures += load.run_round(numbers, leader).await;
        }
        wait_for_leader(&cluster).await;
        let mut stored = stored_objects(connect(&cluster, 0)).await;
        println!(
            "{creates} creates, {kills} leader kills, {failures} failed attempts, {} objects",
            stored.len()
        );
        assert_eq!(stored.len(), creates);
        let mut received = std::mem::take(&mut *load.created.lock());
        stored.sort();
        received.sort();
        assert!(stored == received, "a client has received another object");
    });
}
