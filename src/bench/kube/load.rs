//! What is asked of an API server.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::node::Node;
use crate::bench::stats::Histogram;
use crate::kube::{self, Kube, Method, Refused};

const JSON: &str = "application/json";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// Lists of all pods in a turn.
const LISTS: u32 = 2;
/// Changes that every watcher is told of in a turn.
const CHANGES: u32 = 500;
/// A turn of `flood`, and the pause between its writes.
const FLOOD: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(20);
/// Heartbeats of each node in a turn of `beat`.
const BEATS: u32 = 50;
/// Pods that are replaced in each second of churn.
const CHURN: u32 = 100;
/// Who lists in it, and who writes: administrators are exempt from fairness.
pub(super) const USERS: [&str; 2] = ["kontiki-bench:lister", "kontiki-bench:writer"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Workload {
    /// Always runs, and first: the others need its pods
    Create,
    Get,
    /// A merge patch of a label
    Patch,
    /// A merge patch of the status
    Status,
    /// Server-side apply of an annotation
    Apply,
    /// All pods as JSON; counts objects
    List,
    /// All pods as kubectl's table; counts objects
    Table,
    /// Patches while many watch; counts events, and times the patches
    Watch,
    /// Four gets for each patch
    Mix,
    /// One user patches, while another lists all pods in a loop for each client; times the patches
    Flood,
    /// Heartbeats, of a node for each client: in sessions to Kontiki, as renewals of Leases to any other server
    Beat,
    /// As flood, but times the heartbeats of one node
    FloodBeat,
}

impl Workload {
    /// Whether it runs if none is named.
    pub(super) fn is_usual(self) -> bool {
        !matches!(self, Self::Flood | Self::FloodBeat)
    }
}

/// How much of it.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Size {
    /// Pods
    #[arg(long, value_name = "N", default_value_t = 6_000, value_parser = clap::value_parser!(u32).range(100..))]
    pub(super) pods: u32,

    /// Bytes that an annotation adds to each, beyond its 1.5 kB
    #[arg(long, value_name = "BYTES", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=250_000))]
    padding: u32,

    /// Requests under way at once
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,

    /// Watches of all pods, in the workload `watch`
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    watchers: u32,

    /// Turns of each workload on each server; each takes its share of the pods
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) repeat: u32,
}

/// What one turn did.
#[derive(Default)]
pub(super) struct Done {
    pub(super) count: u32,
    pub(super) took: Duration,
    pub(super) latency: Histogram,
}

impl Done {
    fn one_more(&mut self, took: Duration) {
        self.latency.record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        self.count += 1;
    }
}

/// The pods of one namespace.
pub(super) struct Pods<'a> {
    pub(super) kube: &'a Kube,
    pub(super) namespace: &'a str,
    pub(super) size: Size,
}

impl Pods<'_> {
    pub(super) async fn turn(&self, workload: Workload, turn: u32) -> Result<Done> {
        let size = self.size;
        let share = (turn..size.pods).step_by(size.repeat as usize);
        match workload {
            Workload::List | Workload::Table => Ok(Done { count: LISTS * size.pods, ..self.each(workload, 0..LISTS, 1).await? }),
            Workload::Watch => self.watched(share.take(CHANGES as usize), size).await,
            Workload::Flood => {
                let (kube, mut numbers) = (self.kube.as_user(USERS[1]), share);
                let writer = Pods { kube: &kube, ..*self };
                // A second patch of a pod would change nothing.
                self.flooded(numbers.len(), async || writer.one(workload, numbers.next().unwrap_or(0)).await.map(drop)).await
            }
            Workload::FloodBeat => {
                let mut node = Node::open(self.kube, self.namespace, 0).await?;
                let done = self.flooded(usize::MAX, async || node.beat().await).await;
                node.close().await.and(done)
            }
            Workload::Beat => self.beats().await,
            _ => self.each(workload, share, size.clients).await,
        }
    }

    async fn each(&self, workload: Workload, numbers: impl Iterator<Item = u32>, clients: u16) -> Result<Done> {
        let (began, mut done) = (Instant::now(), Done::default());
        let mut answers = stream::iter(numbers).map(|number| self.one(workload, number)).buffer_unordered(clients.into());
        while let Some(took) = answers.try_next().await? {
            done.one_more(took);
        }
        Ok(Done { took: began.elapsed(), ..done })
    }

    async fn beats(&self) -> Result<Done> {
        let mut nodes = try_join_all((0..self.size.clients).map(|number| Node::open(self.kube, self.namespace, number))).await?;
        let (began, done) = (Instant::now(), RefCell::new(Done::default()));
        let beat = async |node: &mut Node<'_>| {
            for _ in 0..BEATS {
                let began = Instant::now();
                node.beat().await?;
                done.borrow_mut().one_more(began.elapsed());
            }
            anyhow::Ok(())
        };
        let outcome = try_join_all(nodes.iter_mut().map(beat)).await;
        let took = began.elapsed();
        try_join_all(nodes.into_iter().map(Node::close)).await?;
        outcome.map(|_| Done { took, ..done.take() })
    }

    /// Deletes pods and makes them anew, at a steady pace.
    pub(super) async fn churn(&self, time: Duration) -> Result<()> {
        let (began, mut numbers, mut second) = (Instant::now(), (0..self.size.pods).cycle(), tokio::time::interval(Duration::from_secs(1)));
        let replace = async |number: u32| {
            self.kube.send(Method::DELETE, &format!("{}/pod-{number}", self.path()), &Value::Null).await?;
            self.one(Workload::Create, number).await
        };
        while began.elapsed() < time {
            second.tick().await;
            try_join_all(numbers.by_ref().take(CHURN as usize).map(replace)).await?;
        }
        Ok(())
    }

    fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.namespace)
    }

    async fn one(&self, workload: Workload, number: u32) -> Result<Duration> {
        let name = format!("pod-{number}");
        let (method, rest, body) = match workload {
            Workload::Create => (Method::POST, String::new(), pod(&name, self.size.padding)),
            Workload::Mix if !number.is_multiple_of(5) => (Method::GET, format!("/{name}"), Value::Null),
            Workload::Get => (Method::GET, format!("/{name}"), Value::Null),
            Workload::Patch | Workload::Watch | Workload::Mix | Workload::Flood => {
                (Method::PATCH, format!("/{name}"), json!({"metadata": {"labels": {"last": format!("{workload:?}")}}}))
            }
            Workload::Status => (Method::PATCH, format!("/{name}/status"), json!({"status": {"message": "measured"}})),
            Workload::Apply => {
                let part = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": {"applied": "yes"}}});
                (Method::PATCH, format!("/{name}?fieldManager=bench"), part)
            }
            Workload::List | Workload::Table => (Method::GET, String::new(), Value::Null),
            Workload::Beat | Workload::FloodBeat => bail!("heartbeats are no requests about pods"),
        };
        let began = Instant::now();
        let mut answer = self.open(method, &rest, if workload == Workload::Table { TABLE } else { JSON }, &body).await?;
        while answer.chunk().await?.is_some() {}
        Ok(began.elapsed())
    }

    /// Answers are not parsed: that would take the processor from the server.
    async fn open(&self, method: Method, rest: &str, accept: &str, body: &Value) -> Result<reqwest::Response> {
        kube::success(self.kube.request(method, &format!("{}{rest}", self.path()), accept, body).await?).await
    }

    /// Times `probe`, at most so often, while all clients list.
    async fn flooded(&self, most: usize, mut probe: impl AsyncFnMut() -> Result<()>) -> Result<Done> {
        let lister = Pods { kube: &self.kube.as_user(USERS[0]), ..*self };
        let list = async |_| loop {
            match lister.one(Workload::List, 0).await {
                Err(error) if !matches!(error.downcast_ref(), Some(Refused { code: 429, .. })) => return Err::<(), _>(error),
                _ => {}
            }
        };
        let write = async {
            let (began, mut done) = (Instant::now(), Done::default());
            for _ in (0..most).take_while(|_| began.elapsed() < FLOOD) {
                tokio::time::sleep(PAUSE).await;
                let asked = Instant::now();
                probe().await?;
                done.one_more(asked.elapsed());
            }
            Ok(Done { took: began.elapsed(), ..done })
        };
        tokio::select! {
            biased;
            done = write => done,
            Err(error) = try_join_all((0..self.size.clients).map(list)) => Err(error),
        }
    }

    async fn watched(&self, numbers: impl ExactSizeIterator<Item = u32>, size: Size) -> Result<Done> {
        let list = self.kube.get(&format!("{}?limit=1", self.path())).await?;
        let query = format!("?watch=true&resourceVersion={}", list["metadata"]["resourceVersion"].as_str().unwrap_or_default());
        let opening = stream::iter(0..size.watchers).map(|_| self.open(Method::GET, &query, JSON, &Value::Null));
        let watches: Vec<_> = opening.buffer_unordered(size.clients.into()).try_collect().await?;
        let (began, changes) = (Instant::now(), numbers.len());
        let hearing = try_join_all(watches.into_iter().map(|mut watch| async move {
            let mut heard = 0;
            while heard < changes {
                let chunk = watch.chunk().await?.context("the server has ended a watch: try fewer --watchers")?;
                heard += memchr::memchr_iter(b'\n', &chunk).count();
            }
            anyhow::Ok(())
        }));
        let (done, _) = tokio::try_join!(self.each(Workload::Watch, numbers, size.clients), hearing)?;
        Ok(Done { count: done.count * size.watchers, took: began.elapsed(), ..done })
    }
}

fn pod(name: &str, padding: u32) -> Value {
    let container = json!({"name": "web", "image": "kontiki.dev/demo:1", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}});
    let spec = json!({"schedulerName": "nobody", "automountServiceAccountToken": false, "containers": [container]});
    let mut metadata = json!({"name": name, "labels": {"app": "bench"}});
    if padding > 0 {
        metadata["annotations"] = json!({"padding": "x".repeat(padding as usize)});
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}
