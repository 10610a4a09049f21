//! The Kubernetes API workload: operators that create, scale, update and delete Deployments and
//! pods, and informers that list, watch and record every frame.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::code::Code;
use kontiki_base::ids::Uid;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{DeleteOptions, Object, Scope, WatchEvent};
use kontiki_client::{ApiError, Client, transport};
use kontiki_control::Kind;
use kontiki_control::plan::PatchType;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::load_state::Load;
use super::rest_watcher::RestWatcher;
use super::tenant::Tenant;
use super::{api_client, node};
use crate::history::{ApiFrame, ApiWatchRecord, Record};
use crate::sim::runtime::rng::RngStream;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{NodeId, TraceEvent};
use crate::sim::schedule::Knobs;
use crate::sim::schedule::workload::Workload;
use crate::sim::transport::net::Net;

/// The node ID of the first API client.
pub const FIRST_CLIENT: NodeId = 300;

/// The number of Deployments that the operators share.
const DEPLOYMENTS: u64 = 2;

/// The maximum replica count of a Deployment.
const MAX_REPLICAS: u64 = 5;

const OPERATORS: u16 = 2;

const INFORMERS: u16 = 2;

/// The number of node IDs that API clients use. Tenants and REST watchers share one.
pub const CLIENT_NODES: u16 = OPERATORS + INFORMERS + 1;

/// The tasks of the running API clients.
pub struct ClientTasks {
    /// The operators and tenants, which stop on [`Load::stop`].
    pub operators: Vec<tokio::task::JoinHandle<()>>,
    /// The informers and REST watchers, which stop on [`Load::stop_watching`].
    pub informers: Vec<tokio::task::JoinHandle<()>>,
}

/// Starts all clients.
pub fn start(seed: u64, knobs: Knobs, net: &Arc<Net>, load: &Arc<Load>) -> ClientTasks {
    let process = |number: u16| {
        let process = SimProcess::new(seed, FIRST_CLIENT + number, 0, 0, Arc::clone(net.trace()));
        net.join(&process);
        process
    };
    let client = |process: &Arc<SimProcess>, number: u16| {
        Client::new(
            &api_client::config(process, net, knobs.members, usize::from(number), None),
            process.env(),
        )
        .expect("the simulation has servers")
    };
    let operators = (0..OPERATORS).filter(|_| !knobs.steady).map(|number| {
        let process = process(number);
        let rng = RngStream::new(seed, "operator", number.into());
        let nodes = node::node_names(knobs.nodes);
        let operator = Operator {
            client: client(&process, number),
            load: Arc::clone(load),
            rng,
            number,
            change_count: 0,
            nodes,
        };
        process.spawn(operator.run(Arc::clone(&process), Arc::clone(net)))
    });
    let shared = process(OPERATORS + INFORMERS);
    let tenants = Vec::<Workload>::from(knobs.workloads)
        .into_iter()
        .map(|workload| {
            let clients = (0..u16::from(knobs.members))
                .map(|first| client(&shared, first + workload as u16))
                .collect();
            let tenant = Tenant {
                workload,
                clients,
                rng: RngStream::new(seed, "tenant", workload as u64),
            };
            let load = Arc::clone(load);
            shared.spawn(async move { tenant.run(knobs.steady, &load.stop).await })
        });
    let operators = operators.chain(tenants).collect();
    // Hours of virtual time are affordable only in an idle cluster.
    if knobs.workloads.contains(Workload::Mounts) {
        return ClientTasks {
            operators,
            informers: Vec::new(),
        };
    }
    let resources = std::iter::once("pods").chain(
        knobs
            .workloads
            .contains(Workload::Transactions)
            .then_some("configmaps"),
    );
    let rest_watchers = resources
        .zip(u64::from(INFORMERS)..)
        .map(|(resource, session)| {
            let servers = transport::build_channels(&api_client::config(
                &shared,
                net,
                knobs.members,
                0,
                None,
            ))
            .expect("the simulation has servers");
            let rng = RngStream::new(seed, "rest-watcher", session);
            shared.spawn(
                RestWatcher {
                    resource,
                    servers,
                    session,
                    rng,
                    load: Arc::clone(load),
                    now: {
                        let trace = Arc::clone(net.trace());
                        Box::new(move || trace.now())
                    },
                }
                .run(),
            )
        });
    let informers = (0..INFORMERS).map(|number| {
        let process = process(OPERATORS + number);
        let rng = RngStream::new(seed, "informer", number.into());
        let clients = (0..u16::from(knobs.members))
            .map(|first| client(&process, first))
            .collect();
        let informer = Informer {
            clients,
            load: Arc::clone(load),
            rng,
            session: number.into(),
            net: Arc::clone(net),
        };
        process.spawn(informer.run())
    });
    ClientTasks {
        operators,
        informers: informers.chain(rest_watchers).collect(),
    }
}

struct Operator {
    client: Client,
    load: Arc<Load>,
    rng: RngStream,
    number: u16,
    change_count: u64,
    /// The names of all nodes.
    nodes: Vec<String>,
}

fn deployment_name(slot: u64) -> String {
    format!("web-{slot}")
}

/// Returns a pod's CPU request, for nodes with 1,000m each. All pods fit the cluster however they
/// are placed. With several nodes, five of the larger pods do not fit on one.
const fn cpu_request(slot: u64, nodes: usize) -> &'static str {
    match (nodes, slot) {
        (..=1, 0) => "50m",
        (..=1, _) | (2, 0) => "100m",
        (2, _) => "210m",
        (_, 0) => "150m",
        _ => "300m",
    }
}

fn deployment(slot: u64, replicas: u64, version: &str, nodes: usize) -> Value {
    let name = deployment_name(slot);
    let cpu = cpu_request(slot, nodes);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": name, "namespace": "default" },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name }, "annotations": { "version": version } },
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    // Evict pods from unreachable nodes quickly, so that a run includes their
                    // replacement.
                    "tolerations": [
                        {
                            "key": "node.kubernetes.io/unreachable",
                            "operator": "Exists",
                            "effect": "NoExecute",
                            "tolerationSeconds": 2,
                        },
                        {
                            "key": "node.kubernetes.io/not-ready",
                            "operator": "Exists",
                            "effect": "NoExecute",
                            "tolerationSeconds": 2,
                        },
                    ],
                    "containers": [{
                        "name": "main", "image": "kontiki.dev/demo:1",
                        "resources": { "requests": { "cpu": cpu, "memory": "64Mi" } },
                    }],
                },
            },
        },
    })
}

impl Operator {
    async fn run(mut self, process: Arc<SimProcess>, net: Arc<Net>) {
        while !self.load.stop.load(Ordering::Relaxed) {
            let slot = self.rng.below(DEPLOYMENTS);
            self.change_count += 1;
            let outcome = self.apply_random_change(slot).await;
            let count = if outcome.is_ok() {
                &self.load.answered
            } else {
                &self.load.failed
            };
            count.fetch_add(1, Ordering::Relaxed);
            let error_text = outcome
                .err()
                .map_or_else(String::new, |error| error.to_string());
            net.trace().log(
                process.node(),
                TraceEvent::Response,
                slot,
                self.change_count,
                format_args!(
                    "change {} of {}: {error_text}",
                    self.change_count,
                    deployment_name(slot)
                ),
            );
            tokio::time::sleep(Duration::from_millis(self.rng.between(200, 3_000))).await;
        }
    }

    /// Makes one random change to a Deployment. `NotFound` and `AlreadyExists` count as answers,
    /// not as failures.
    async fn apply_random_change(&mut self, slot: u64) -> Result<(), ApiError> {
        let key = ObjectKey::new("default", deployment_name(slot));
        let version = format!("{}-{}", self.number, self.change_count);
        let replicas = self.rng.below(MAX_REPLICAS + 1);
        let patch = match self.rng.below(12) {
            0..=2 => {
                let created = self
                    .client
                    .create(
                        Kind::Deployment,
                        &deployment(slot, replicas, &version, self.nodes.len()),
                    )
                    .await;
                return ignore_expected_errors(created.map(drop));
            }
            3..=5 => json!({ "spec": { "replicas": replicas } }),
            6..=7 => {
                json!({
                    "spec": {
                        "template": { "metadata": { "annotations": { "version": version } } },
                    },
                })
            }
            8 => return self.delete_random_pod(slot).await,
            9 => return self.rebind_pod(slot).await,
            choice => {
                let options = DeleteOptions {
                    propagation_policy: "Background",
                    ..DeleteOptions::default()
                };
                let deleted = ignore_expected_errors(
                    self.client
                        .delete(Kind::Deployment, &key, &options)
                        .await
                        .map(drop),
                );
                if choice == 10 || deleted.is_err() {
                    return deleted;
                }
                // Recreate it under the same name before the garbage collector has cleaned up.
                let created = self
                    .client
                    .create(
                        Kind::Deployment,
                        &deployment(slot, replicas, &version, self.nodes.len()),
                    )
                    .await;
                return ignore_expected_errors(created.map(drop));
            }
        };
        ignore_expected_errors(
            self.client
                .patch(Kind::Deployment, &key, "", PatchType::Merge, &patch)
                .await
                .map(drop),
        )
    }

    async fn random_pod(&mut self, slot: u64) -> Result<Option<Object>, ApiError> {
        let scope = Scope {
            namespace: "default".into(),
            label_selector: format!("app={}", deployment_name(slot)),
            ..Scope::default()
        };
        let (_, mut pods) = self.client.list(Kind::Pod, &scope).await?;
        let index = usize::try_from(self.rng.below(pods.len().max(1) as u64)).unwrap_or(0);
        Ok((index < pods.len()).then(|| pods.swap_remove(index)))
    }

    async fn delete_random_pod(&mut self, slot: u64) -> Result<(), ApiError> {
        let Some(pod) = self.random_pod(slot).await? else {
            return Ok(());
        };
        ignore_expected_errors(
            self.client
                .delete(Kind::Pod, &object_key(&pod), &DeleteOptions::default())
                .await
                .map(drop),
        )
    }

    /// Binds an already bound pod to another node, as a second scheduler might. The API server must
    /// refuse.
    async fn rebind_pod(&mut self, slot: u64) -> Result<(), ApiError> {
        let Some(pod) = self.random_pod(slot).await? else {
            return Ok(());
        };
        let value: Value = serde_json::from_slice(&pod.raw).unwrap_or_default();
        let bound = value["spec"]["nodeName"].as_str().unwrap_or_default();
        let Some(other) = self
            .nodes
            .iter()
            .find(|node| !bound.is_empty() && *node != bound)
        else {
            return Ok(());
        };
        let uid = Uid(value["metadata"]["uid"]
            .as_str()
            .unwrap_or_default()
            .to_owned());
        ignore_expected_errors(
            self.client
                .transact(vec![self.client.bind_write(&object_key(&pod), &uid, other)])
                .await
                .map(drop),
        )
    }
}

fn ignore_expected_errors(outcome: Result<(), ApiError>) -> Result<(), ApiError> {
    match outcome {
        Err(error)
            if matches!(
                error.code,
                Code::NotFound | Code::AlreadyExists | Code::Conflict
            ) =>
        {
            Ok(())
        }
        outcome => outcome,
    }
}

fn object_key(object: &Object) -> ObjectKey {
    #[derive(Default, Deserialize)]
    struct Named {
        metadata: Name,
    }
    #[derive(Default, Deserialize)]
    struct Name {
        namespace: String,
        name: String,
    }
    let Named { metadata } = serde_json::from_slice(&object.raw).unwrap_or_default();
    ObjectKey::new(metadata.namespace, metadata.name)
}

/// Returns a pod's key in the store.
fn storage_key(object: &Object) -> String {
    let key = object_key(object);
    format!("{PODS_PREFIX}{}/{}", key.namespace, key.name)
}

const PODS_PREFIX: &str = "/registry/pods/";

/// Lists and watches pods, as informers do.
struct Informer {
    /// One client per server, because a load balancer may send each connection to a different
    /// server.
    clients: Vec<Client>,
    load: Arc<Load>,
    rng: RngStream,
    session: u64,
    net: Arc<Net>,
}

impl Informer {
    fn record_frame(&self, client: &Client, frame: ApiFrame) {
        let at = self.net.trace().now();
        let member = client
            .current_server_url()
            .bytes()
            .find(u8::is_ascii_digit)
            .map_or(0, |digit| usize::from(digit - b'0'));
        self.net
            .trace()
            .record(FIRST_CLIENT, TraceEvent::Response, self.session, 8);
        self.load.recorder.record(Record::Api(ApiWatchRecord {
            session: self.session,
            rest: false,
            member,
            at,
            frame,
        }));
    }

    fn is_stopped(&self) -> bool {
        self.load.stop_watching.load(Ordering::Relaxed)
    }

    async fn run(mut self) {
        while !self.is_stopped() {
            let client = self.rng.pick(&self.clients).clone();
            let Ok((revision, pods)) = client.list(Kind::Pod, &Scope::default()).await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let items = pods
                .iter()
                .map(|pod| (storage_key(pod), pod.revision.get()))
                .collect();
            self.record_frame(
                &client,
                ApiFrame::List {
                    prefix: PODS_PREFIX.into(),
                    revision: revision.get(),
                    items,
                },
            );
            let mut resume_revision = revision;
            // Resume the watch while its revision is available, but only for a limited time, so
            // that lists are exercised too.
            let until = Instant::now() + Duration::from_millis(self.rng.between(1_000, 12_000));
            while !self.is_stopped() && Instant::now() < until {
                let Ok(mut watch) = client
                    .watch(Kind::Pod, &Scope::default(), resume_revision)
                    .await
                else {
                    break;
                };
                let deadline =
                    Instant::now() + Duration::from_millis(self.rng.between(1_000, 8_000));
                let is_compacted = self.read_watch(&client, &mut watch, deadline).await;
                resume_revision = resume_revision.max(watch.resume_revision());
                if is_compacted {
                    self.record_frame(&client, ApiFrame::Gone);
                    break;
                }
                self.record_frame(&client, ApiFrame::Closed);
                if self.rng.chance(400_000) {
                    // Switch servers immediately. The next server must also reflect everything that
                    // this client has seen.
                    break;
                }
                tokio::time::sleep(Duration::from_millis(self.rng.between(1, 300))).await;
            }
        }
    }

    /// Records watch events until the watch ends or `until`. Returns whether the watch's revision
    /// was compacted.
    async fn read_watch(
        &self,
        client: &Client,
        watch: &mut kontiki_client::api::Watch,
        until: Instant,
    ) -> bool {
        while !self.is_stopped() {
            let Ok(next) = tokio::time::timeout_at(until, watch.next()).await else {
                return false;
            };
            match next {
                Ok(Some(WatchEvent::Upsert(pod))) => self.record_frame(
                    client,
                    ApiFrame::Put {
                        key: storage_key(&pod),
                        revision: pod.revision.get(),
                    },
                ),
                Ok(Some(WatchEvent::Removed(pod))) => self.record_frame(
                    client,
                    ApiFrame::Delete {
                        key: storage_key(&pod),
                        revision: pod.revision.get(),
                    },
                ),
                Ok(Some(WatchEvent::Bookmark(revision))) => self.record_frame(
                    client,
                    ApiFrame::Bookmark {
                        revision: revision.get(),
                    },
                ),
                Ok(None) => return false,
                Err(error) => return error.code == Code::Compacted,
            }
        }
        false
    }
}
