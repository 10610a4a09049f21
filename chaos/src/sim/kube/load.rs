//! Clients of the simulated API: operators who create, scale, change and delete Deployments and pods, and informers who list and watch and
//! take down every frame.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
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

use super::super::net::Net;
use super::super::rng::Stream;
use super::super::rt::Proc;
use super::super::schedule::Knobs;
use super::super::trace::{Event, Node};
use super::rest_watcher::RestWatcher;
use super::tenant::Tenant;
use super::workloads::Workload;
use super::{door, node};
use crate::history::{ApiFrame, ApiWatch, Record, Recorder};

/// Clients of the API are on these nodes of the world.
pub const FIRST_CLIENT: Node = 300;

/// Deployments that the operators share.
const DEPLOYMENTS: u64 = 2;

/// The most replicas of one.
const REPLICAS: u64 = 5;

/// Operators.
const OPERATORS: u16 = 2;

/// Informers.
const INFORMERS: u16 = 2;

/// How many nodes of clients there are. Tenants and REST watchers share one.
pub const CLIENTS: u16 = OPERATORS + INFORMERS + 1;

/// What the clients of the API share.
pub struct Load {
    /// True: operators stop.
    pub stop: AtomicBool,
    /// True: informers stop, too.
    pub stop_watching: AtomicBool,
    pub(super) recorder: Recorder,
    /// Answered requests of operators, and those that failed.
    answered: AtomicU64,
    failed: AtomicU64,
}

/// The clients at work.
pub struct Running {
    /// Operators: they end by [`Load::stop`].
    pub operators: Vec<tokio::task::JoinHandle<()>>,
    /// Informers: they end by [`Load::stop_watching`].
    pub informers: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    /// A load that has not begun.
    pub fn new(recorder: Recorder) -> Arc<Self> {
        Arc::new(Self {
            stop: AtomicBool::new(false),
            stop_watching: AtomicBool::new(false),
            recorder,
            answered: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        })
    }

    /// Requests of operators that were answered, and those that failed.
    pub fn counts(&self) -> (u64, u64) {
        (self.answered.load(Ordering::Relaxed), self.failed.load(Ordering::Relaxed))
    }
}

/// Starts all clients.
pub fn start(seed: u64, knobs: Knobs, net: &Arc<Net>, load: &Arc<Load>) -> Running {
    let process = |number: u16| {
        let process = Proc::new(seed, FIRST_CLIENT + number, 0, 0, Arc::clone(net.trace()));
        net.join(&process);
        process
    };
    let client = |process: &Arc<Proc>, number: u16| {
        Client::new(&door::config(process, net, knobs.members, usize::from(number), None), process.env()).expect("the world has servers")
    };
    let operators = (0..OPERATORS).filter(|_| !knobs.steady).map(|number| {
        let process = process(number);
        let random = Stream::new(seed, "operator", number.into());
        let nodes = node::names(knobs.nodes);
        let operator = Operator { client: client(&process, number), load: Arc::clone(load), random, number, changes: 0, nodes };
        process.run(operator.work(Arc::clone(&process), Arc::clone(net)))
    });
    let shared = process(OPERATORS + INFORMERS);
    let tenants = Vec::<Workload>::from(knobs.workloads).into_iter().map(|workload| {
        let clients = (0..u16::from(knobs.members)).map(|first| client(&shared, first + workload as u16)).collect();
        let (tenant, load) = (Tenant { workload, clients, random: Stream::new(seed, "tenant", workload as u64) }, Arc::clone(load));
        shared.run(async move { tenant.work(knobs.steady, &load.stop).await })
    });
    let operators = operators.chain(tenants).collect();
    // Hours of virtual time are affordable only in an idle cluster.
    if knobs.workloads.has(Workload::Mounts) {
        return Running { operators, informers: Vec::new() };
    }
    let resources = std::iter::once("pods").chain(knobs.workloads.has(Workload::Transactions).then_some("configmaps"));
    let rest_watchers = resources.zip(u64::from(INFORMERS)..).map(|(resource, session)| {
        let servers = transport::channels(&door::config(&shared, net, knobs.members, 0, None)).expect("the world has servers");
        let random = Stream::new(seed, "rest-watcher", session);
        shared.run(RestWatcher { resource, servers, session, random, load: Arc::clone(load), trace: Arc::clone(net.trace()) }.run())
    });
    let informers = (0..INFORMERS).map(|number| {
        let process = process(OPERATORS + number);
        let random = Stream::new(seed, "informer", number.into());
        let clients = (0..u16::from(knobs.members)).map(|first| client(&process, first)).collect();
        let informer = Informer { clients, load: Arc::clone(load), random, session: number.into(), net: Arc::clone(net) };
        process.run(informer.follow())
    });
    Running { operators, informers: informers.chain(rest_watchers).collect() }
}

struct Operator {
    client: Client,
    load: Arc<Load>,
    random: Stream,
    number: u16,
    changes: u64,
    /// The names of all nodes.
    nodes: Vec<String>,
}

fn name(slot: u64) -> String {
    format!("web-{slot}")
}

/// What a pod asks for, of a node's 1,000m: all pods fit the nodes, however they lie, and where there are several nodes, five of the larger ones
/// do not fit one.
const fn cpu(slot: u64, nodes: usize) -> &'static str {
    match (nodes, slot) {
        (..=1, 0) => "50m",
        (..=1, _) | (2, 0) => "100m",
        (2, _) => "210m",
        (_, 0) => "150m",
        _ => "300m",
    }
}

fn deployment(slot: u64, replicas: u64, version: &str, nodes: usize) -> Value {
    let name = name(slot);
    let cpu = cpu(slot, nodes);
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
                    // Nodes that fall silent are given up soon, so that replacements are part of a run.
                    "tolerations": [
                        { "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2 },
                        { "key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2 },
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
    async fn work(mut self, process: Arc<Proc>, net: Arc<Net>) {
        while !self.load.stop.load(Ordering::Relaxed) {
            let slot = self.random.below(DEPLOYMENTS);
            self.changes += 1;
            let outcome = self.change(slot).await;
            let count = if outcome.is_ok() { &self.load.answered } else { &self.load.failed };
            count.fetch_add(1, Ordering::Relaxed);
            let told = outcome.err().map_or_else(String::new, |error| error.to_string());
            net.trace().say(
                process.node(),
                Event::Answer,
                slot,
                self.changes,
                format_args!("change {} of {}: {told}", self.changes, name(slot)),
            );
            tokio::time::sleep(Duration::from_millis(self.random.between(200, 3_000))).await;
        }
    }

    /// One change of a Deployment. That it does not exist, or exists already, is an answer.
    async fn change(&mut self, slot: u64) -> Result<(), ApiError> {
        let key = ObjectKey::new("default", name(slot));
        let version = format!("{}-{}", self.number, self.changes);
        let replicas = self.random.below(REPLICAS + 1);
        let patch = match self.random.below(12) {
            0..=2 => {
                let created = self.client.create(Kind::Deployment, &deployment(slot, replicas, &version, self.nodes.len())).await;
                return answered(created.map(drop));
            }
            3..=5 => json!({ "spec": { "replicas": replicas } }),
            6..=7 => json!({ "spec": { "template": { "metadata": { "annotations": { "version": version } } } } }),
            8 => return self.delete_a_pod(slot).await,
            9 => return self.bind_again(slot).await,
            again => {
                let options = DeleteOptions { propagation: "Background", ..DeleteOptions::default() };
                let deleted = answered(self.client.delete(Kind::Deployment, &key, &options).await.map(drop));
                if again == 10 || deleted.is_err() {
                    return deleted;
                }
                // Another one of that name, before anybody has cleaned up.
                let created = self.client.create(Kind::Deployment, &deployment(slot, replicas, &version, self.nodes.len())).await;
                return answered(created.map(drop));
            }
        };
        answered(self.client.patch(Kind::Deployment, &key, "", PatchType::Merge, &patch).await.map(drop))
    }

    async fn a_pod(&mut self, slot: u64) -> Result<Option<Object>, ApiError> {
        let scope = Scope { namespace: "default".into(), label_selector: format!("app={}", name(slot)), ..Scope::default() };
        let (_, mut pods) = self.client.list(Kind::Pod, &scope).await?;
        let at = usize::try_from(self.random.below(pods.len().max(1) as u64)).unwrap_or(0);
        Ok((at < pods.len()).then(|| pods.swap_remove(at)))
    }

    async fn delete_a_pod(&mut self, slot: u64) -> Result<(), ApiError> {
        let Some(pod) = self.a_pod(slot).await? else { return Ok(()) };
        answered(self.client.delete(Kind::Pod, &key(&pod), &DeleteOptions::default()).await.map(drop))
    }

    /// Does what a second scheduler might: binds a pod that has a node to another one. That has to be refused.
    async fn bind_again(&mut self, slot: u64) -> Result<(), ApiError> {
        let Some(pod) = self.a_pod(slot).await? else { return Ok(()) };
        let value: Value = serde_json::from_slice(&pod.raw).unwrap_or_default();
        let bound = value["spec"]["nodeName"].as_str().unwrap_or_default();
        let Some(other) = self.nodes.iter().find(|node| !bound.is_empty() && *node != bound) else { return Ok(()) };
        let uid = Uid(value["metadata"]["uid"].as_str().unwrap_or_default().to_owned());
        answered(self.client.transact(vec![self.client.bind_write(&key(&pod), &uid, other)]).await.map(drop))
    }
}

fn answered(outcome: Result<(), ApiError>) -> Result<(), ApiError> {
    match outcome {
        Err(error) if matches!(error.code, Code::NotFound | Code::AlreadyExists | Code::Conflict) => Ok(()),
        outcome => outcome,
    }
}

fn key(object: &Object) -> ObjectKey {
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

/// The store's key of a pod.
fn stored(object: &Object) -> String {
    let key = key(object);
    format!("{PREFIX}{}/{}", key.namespace, key.name)
}

const PREFIX: &str = "/registry/pods/";

/// Lists and watches pods, as informers do.
struct Informer {
    /// One for each server: whoever sends a client to a server may send it to another one next time.
    clients: Vec<Client>,
    load: Arc<Load>,
    random: Stream,
    session: u64,
    net: Arc<Net>,
}

impl Informer {
    fn note(&self, client: &Client, frame: ApiFrame) {
        let at = self.net.trace().now();
        let member = client.server().bytes().find(u8::is_ascii_digit).map_or(0, |digit| usize::from(digit - b'0'));
        self.net.trace().add(FIRST_CLIENT, Event::Answer, self.session, 8);
        self.load.recorder.record(Record::Api(ApiWatch { session: self.session, rest: false, member, at, frame }));
    }

    fn over(&self) -> bool {
        self.load.stop_watching.load(Ordering::Relaxed)
    }

    async fn follow(mut self) {
        while !self.over() {
            let client = self.random.pick(&self.clients).clone();
            let Ok((revision, pods)) = client.list(Kind::Pod, &Scope::default()).await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let items = pods.iter().map(|pod| (stored(pod), pod.revision.get())).collect();
            self.note(&client, ApiFrame::List { prefix: PREFIX.into(), revision: revision.get(), items });
            let mut reached = revision;
            // Resumed as long as the history is there, and not for ever: lists are asked for, too.
            let until = Instant::now() + Duration::from_millis(self.random.between(1_000, 12_000));
            while !self.over() && Instant::now() < until {
                let Ok(mut watch) = client.watch(Kind::Pod, &Scope::default(), reached).await else { break };
                let patience = Instant::now() + Duration::from_millis(self.random.between(1_000, 8_000));
                let gone = self.hear(&client, &mut watch, patience).await;
                reached = reached.max(watch.reached());
                if gone {
                    self.note(&client, ApiFrame::Gone);
                    break;
                }
                self.note(&client, ApiFrame::Closed);
                if self.random.chance(400_000) {
                    // Somewhere else at once: what it was told before must be there, too.
                    break;
                }
                tokio::time::sleep(Duration::from_millis(self.random.between(1, 300))).await;
            }
        }
    }

    /// Hears a watch until it ends or `until`; whether its history is gone.
    async fn hear(&self, client: &Client, watch: &mut kontiki_client::api::Watch, until: Instant) -> bool {
        while !self.over() {
            let Ok(next) = tokio::time::timeout_at(until, watch.next()).await else { return false };
            match next {
                Ok(Some(WatchEvent::Upsert(pod))) => self.note(client, ApiFrame::Put { key: stored(&pod), revision: pod.revision.get() }),
                Ok(Some(WatchEvent::Removed(pod))) => {
                    self.note(client, ApiFrame::Delete { key: stored(&pod), revision: pod.revision.get() })
                }
                Ok(Some(WatchEvent::Bookmark(revision))) => self.note(client, ApiFrame::Bookmark { revision: revision.get() }),
                Ok(None) => return false,
                Err(error) => return error.code == Code::Compacted,
            }
        }
        false
    }
}
