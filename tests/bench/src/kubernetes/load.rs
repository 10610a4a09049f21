//! The workloads of `kontiki bench kube`.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::kube::{KubeClient, Method, StatusError, error_for_status};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::encoding::Encoding;
use super::heartbeat::HeartbeatNode;
use super::raw_watch;
use crate::stats::Histogram;

const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// Number of times that all pods are listed in one round.
const LISTS_PER_ROUND: u32 = 2;
/// Number of events that each watcher receives in one round.
pub(super) const WATCH_CHANGES_PER_ROUND: u32 = 500;
/// The length of one `flood` round, and the pause between its timed requests.
const FLOOD_DURATION: Duration = Duration::from_secs(10);
const FLOOD_PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Number of heartbeats that each node sends in one `beat` round.
const HEARTBEATS_PER_ROUND: u32 = 50;
const CHURN_PODS_PER_SECOND: u32 = 100;
/// The listing user and the writing user of `flood`. Administrators cannot be used, because they
/// are exempt from flow control (API Priority and Fairness).
pub(super) const FLOOD_USERS: [&str; 2] = ["kontiki-bench:lister", "kontiki-bench:writer"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Workload {
    /// Create the pods. Always runs first, because the other workloads need them
    Create,
    Get,
    /// Merge-patch a label
    Patch,
    /// Merge-patch the status
    Status,
    /// Server-side apply of an annotation
    Apply,
    /// List all pods as JSON; counts objects
    List,
    /// List all pods as protobuf; counts objects
    ProtobufList,
    /// List all pods as a kubectl table; counts objects
    Table,
    /// Patch pods while many clients watch; counts events, and times the patches
    Watch,
    /// Four gets for each patch
    Mix,
    /// One user patches while another lists all pods in a loop on each client; times the patches
    Flood,
    /// Heartbeats from one node per client: over node sessions for Kontiki, as Lease renewals for
    /// any other server
    Beat,
    /// Like flood, but times the heartbeats of one node
    FloodBeat,
    /// Get pods over each protocol, and decode them into typed structs
    TypedGet,
    /// Like watch, over each protocol, and decode each event into typed structs
    TypedWatch,
    /// Bytes of a list of all pods over each protocol, and over gRPC with a field mask
    ListSize,
}

impl Workload {
    /// Returns whether the workload runs when `--run` is not given.
    pub(super) fn is_default(self) -> bool {
        !matches!(self, Self::Flood | Self::FloodBeat)
    }

    /// Returns whether the workload has a row for each protocol, in a table of its own.
    pub(super) fn compares_protocols(self) -> bool {
        matches!(self, Self::TypedGet | Self::TypedWatch | Self::ListSize)
    }

    pub(super) fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self)
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// The size of the load.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct LoadArgs {
    /// Number of pods
    #[arg(
        long,
        value_name = "N",
        default_value_t = 6_000,
        value_parser = clap::value_parser!(u32).range(100..)
    )]
    pub(super) pods: u32,

    /// Size of an annotation that is added to each pod, on top of its 1.5 kB
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 0,
        value_parser = clap::value_parser!(u32).range(..=250_000)
    )]
    padding: u32,

    /// Encoding of the objects, in the workloads that do not name one
    #[arg(long, value_name = "ENCODING", default_value = "protobuf")]
    pub(super) encoding: Encoding,

    /// Number of concurrent requests
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    pub(super) clients: u16,

    /// Number of watches on all pods in the `watch` and `typed-watch` workloads
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub(super) watchers: u32,

    /// Number of rounds of each workload on each server. The pods are divided among the rounds
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    pub(super) repeat: u32,
}

/// The measurements of one round.
#[derive(Default)]
pub(super) struct RoundResult {
    pub(super) count: u32,
    pub(super) elapsed: Duration,
    pub(super) latency: Histogram,
}

impl RoundResult {
    fn record(&mut self, elapsed: Duration) {
        self.latency.record_duration(elapsed);
        self.count += 1;
    }
}

/// Generates load on the pods of one namespace.
#[derive(Clone, Copy)]
pub(super) struct PodLoad<'a> {
    pub(super) kube: &'a KubeClient,
    pub(super) namespace: &'a str,
    pub(super) size: LoadArgs,
}

impl PodLoad<'_> {
    pub(super) async fn run_round(&self, workload: Workload, round: u32) -> Result<RoundResult> {
        let size = self.size;
        let pod_numbers = (round..size.pods).step_by(size.repeat as usize);
        match workload {
            Workload::List | Workload::ProtobufList | Workload::Table => Ok(RoundResult {
                count: LISTS_PER_ROUND * size.pods,
                ..self.run_requests(workload, 0..LISTS_PER_ROUND, 1).await?
            }),
            Workload::Watch => {
                self.run_watch(pod_numbers.take(WATCH_CHANGES_PER_ROUND as usize), size)
                    .await
            }
            Workload::Flood => {
                let kube = self.kube.as_user(FLOOD_USERS[1]);
                let mut numbers = pod_numbers;
                let writer = PodLoad {
                    kube: &kube,
                    ..*self
                };
                // Patch each pod at most once, because a second patch would be a no-op.
                self.run_flood(numbers.len(), async || {
                    writer
                        .timed_request(workload, numbers.next().unwrap_or(0))
                        .await
                        .map(drop)
                })
                .await
            }
            Workload::FloodBeat => {
                let mut node = HeartbeatNode::register(self.kube, self.namespace, 0).await?;
                let result = self
                    .run_flood(usize::MAX, async || node.send_heartbeat().await)
                    .await;
                node.close().await.and(result)
            }
            Workload::Beat => self.run_heartbeats().await,
            _ => self.run_requests(workload, pod_numbers, size.clients).await,
        }
    }

    async fn run_requests(
        &self,
        workload: Workload,
        numbers: impl Iterator<Item = u32>,
        clients: u16,
    ) -> Result<RoundResult> {
        let start = Instant::now();
        let mut result = RoundResult::default();
        let mut responses = stream::iter(numbers)
            .map(|number| self.timed_request(workload, number))
            .buffer_unordered(clients.into());
        while let Some(elapsed) = responses.try_next().await? {
            result.record(elapsed);
        }
        Ok(RoundResult {
            elapsed: start.elapsed(),
            ..result
        })
    }

    async fn run_heartbeats(&self) -> Result<RoundResult> {
        let mut nodes = try_join_all(
            (0..self.size.clients)
                .map(|number| HeartbeatNode::register(self.kube, self.namespace, number)),
        )
        .await?;
        let start = Instant::now();
        let result = RefCell::new(RoundResult::default());
        let beat = async |node: &mut HeartbeatNode<'_>| {
            for _ in 0..HEARTBEATS_PER_ROUND {
                let start = Instant::now();
                node.send_heartbeat().await?;
                result.borrow_mut().record(start.elapsed());
            }
            anyhow::Ok(())
        };
        let outcome = try_join_all(nodes.iter_mut().map(beat)).await;
        let elapsed = start.elapsed();
        try_join_all(nodes.into_iter().map(HeartbeatNode::close)).await?;
        outcome.map(|_| RoundResult {
            elapsed,
            ..result.take()
        })
    }

    /// Deletes and recreates pods at a steady rate.
    pub(super) async fn churn(&self, duration: Duration) -> Result<()> {
        let start = Instant::now();
        let mut numbers = (0..self.size.pods).cycle();
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        let replace = async |number: u32| {
            self.kube
                .send(
                    Method::DELETE,
                    &format!("{}/pod-{number}", self.path()),
                    &Value::Null,
                )
                .await?;
            self.timed_request(Workload::Create, number).await
        };
        while start.elapsed() < duration {
            ticker.tick().await;
            try_join_all(
                numbers
                    .by_ref()
                    .take(CHURN_PODS_PER_SECOND as usize)
                    .map(replace),
            )
            .await?;
        }
        Ok(())
    }

    pub(super) fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.namespace)
    }

    async fn timed_request(&self, workload: Workload, number: u32) -> Result<Duration> {
        let name = format!("pod-{number}");
        let (method, suffix, body) = match workload {
            Workload::Create => (
                Method::POST,
                String::new(),
                pod_json(&name, self.size.padding),
            ),
            Workload::Mix if !number.is_multiple_of(5) => {
                (Method::GET, format!("/{name}"), Value::Null)
            }
            Workload::Get => (Method::GET, format!("/{name}"), Value::Null),
            Workload::Patch | Workload::Watch | Workload::Mix | Workload::Flood => (
                Method::PATCH,
                format!("/{name}"),
                json!({"metadata": {"labels": {"last": format!("{workload:?}")}}}),
            ),
            Workload::Status => (
                Method::PATCH,
                format!("/{name}/status"),
                json!({"status": {"message": "measured"}}),
            ),
            Workload::Apply => {
                let config = json!({
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "metadata": { "name": name, "annotations": { "applied": "yes" } },
                });
                (Method::PATCH, format!("/{name}?fieldManager=bench"), config)
            }
            Workload::List | Workload::ProtobufList | Workload::Table => {
                (Method::GET, String::new(), Value::Null)
            }
            _ => bail!("{} sends its own requests", workload.name()),
        };
        let start = Instant::now();
        let mut response = self.send_request(workload, method, &suffix, &body).await?;
        while response.chunk().await?.is_some() {}
        Ok(start.elapsed())
    }

    /// Sends a request without parsing the response, which would take CPU time away from the
    /// server.
    pub(super) async fn send_request(
        &self,
        workload: Workload,
        method: Method,
        suffix: &str,
        body: &Value,
    ) -> Result<reqwest::Response> {
        let path = format!("{}{suffix}", self.path());
        let encoding = match workload {
            Workload::Table => {
                let response = self.kube.request(method, &path, ACCEPT_TABLE, body);
                return error_for_status(response.await?).await;
            }
            Workload::List => Encoding::Json,
            Workload::ProtobufList => Encoding::Protobuf,
            _ => self.size.encoding,
        };
        encoding.request(self.kube, method, &path, body).await
    }

    /// Times `probe` up to `max_probes` times while all clients list pods in a loop.
    async fn run_flood(
        &self,
        max_probes: usize,
        mut probe: impl AsyncFnMut() -> Result<()>,
    ) -> Result<RoundResult> {
        let lister = PodLoad {
            kube: &self.kube.as_user(FLOOD_USERS[0]),
            ..*self
        };
        let list = async |_| loop {
            match lister.timed_request(Workload::List, 0).await {
                Err(error)
                    if !matches!(error.downcast_ref(), Some(StatusError { code: 429, .. })) =>
                {
                    return Err::<(), _>(error);
                }
                _ => {}
            }
        };
        let probing = async {
            let start = Instant::now();
            let mut result = RoundResult::default();
            for _ in (0..max_probes).take_while(|_| start.elapsed() < FLOOD_DURATION) {
                tokio::time::sleep(FLOOD_PROBE_INTERVAL).await;
                let sent_at = Instant::now();
                probe().await?;
                result.record(sent_at.elapsed());
            }
            Ok(RoundResult {
                elapsed: start.elapsed(),
                ..result
            })
        };
        tokio::select! {
            biased;
            result = probing => result,
            Err(error) = try_join_all((0..self.size.clients).map(list)) => Err(error),
        }
    }

    /// Returns the `resourceVersion` from which a watch sees only new changes.
    pub(super) async fn revision(&self) -> Result<String> {
        let list = self.kube.get(&format!("{}?limit=1", self.path())).await?;
        let revision = list["metadata"]["resourceVersion"].as_str();
        Ok(revision.context("a list has no resourceVersion")?.into())
    }

    async fn run_watch(
        &self,
        numbers: impl ExactSizeIterator<Item = u32>,
        size: LoadArgs,
    ) -> Result<RoundResult> {
        let revision = self.revision().await?;
        let open = async |revision: String| {
            let query = format!("?watch=true&resourceVersion={revision}");
            self.send_request(Workload::Watch, Method::GET, &query, &Value::Null)
                .await
        };
        let opening = stream::iter(0..size.watchers).map(|_| open(revision.clone()));
        let watches: Vec<_> = opening
            .buffer_unordered(size.clients.into())
            .try_collect()
            .await?;
        let start = Instant::now();
        let changes = numbers.len();
        let receiving = try_join_all(watches.into_iter().map(|watch| {
            raw_watch::receive(size.encoding, watch, revision.clone(), changes, &open)
        }));
        let (result, _) = tokio::try_join!(
            self.run_requests(Workload::Watch, numbers, size.clients),
            receiving
        )?;
        Ok(RoundResult {
            count: result.count * size.watchers,
            elapsed: start.elapsed(),
            ..result
        })
    }
}

pub(super) fn pod_json(name: &str, padding: u32) -> Value {
    let container = json!({
        "name": "web",
        "image": "kontiki.dev/demo:1",
        "resources": { "requests": { "cpu": "100m", "memory": "64Mi" } },
    });
    let spec = json!({
        "schedulerName": "nobody",
        "automountServiceAccountToken": false,
        "containers": [container],
    });
    let mut metadata = json!({"name": name, "labels": {"app": "bench"}});
    if padding > 0 {
        metadata["annotations"] = json!({"padding": "x".repeat(padding as usize)});
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}
