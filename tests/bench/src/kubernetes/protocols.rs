//! The workloads of `kontiki bench kube` that compare typed gRPC with REST. They count the CPU time
//! of the client too, because it decodes what it reads.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use kontiki_cli::OutputArgs;
use kontiki_client::kube::Method;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::load::{LoadArgs, PodLoad, WATCH_CHANGES_PER_ROUND, Workload};
use super::pod_clients::{PodClient, PodWatch, Protocol};
use super::servers::is_kontiki;
use super::target::TargetServer;
use crate::stats::Summary;

/// The length of one round of gets. A server reports its CPU time in steps of 10 ms.
const GET_DURATION: Duration = Duration::from_secs(2);
/// A server limits the number of streams on one HTTP/2 connection.
const WATCHES_PER_CONNECTION: u32 = 500;

/// One row of a table: a server and one of its protocols.
struct Candidate<'a> {
    server: &'a TargetServer,
    pods: PodLoad<'a>,
    protocol: Protocol,
    /// `measured` or `compared`.
    role: &'static str,
    /// The first cells of the row.
    label: String,
    client: PodClient<'a>,
}

/// The measurements of one round.
struct Round {
    count: f64,
    elapsed: Duration,
    server_cpu_us: f64,
    client_cpu_us: f64,
}

/// Runs the workloads, prints their tables and returns the rows. Ratios are relative to REST with
/// JSON on the first server.
pub(super) async fn compare(
    servers: &[TargetServer],
    size: LoadArgs,
    workloads: &[Workload],
    fields: &[String],
    output: OutputArgs,
) -> Result<Vec<Value>> {
    let mut rows = Vec::new();
    if workloads.is_empty() {
        return Ok(rows);
    }
    let candidates = connect(servers, size).await?;
    let mut timed = workloads.to_vec();
    timed.retain(|workload| *workload != Workload::ListSize);
    if !timed.is_empty() {
        output.progress(
            "\n| workload | server | protocol | per second | server CPU, µs | client CPU, µs | \
             per CPU-second | ratio |\n|---|---|---|---|---|---|---|---|",
        );
    }
    for workload in timed {
        rows.extend(print_rates(&candidates, workload, size.repeat, output).await?);
    }
    if workloads.contains(&Workload::ListSize) {
        rows.extend(print_list_sizes(&candidates, fields, output).await?);
    }
    Ok(rows)
}

async fn connect(servers: &[TargetServer], size: LoadArgs) -> Result<Vec<Candidate<'_>>> {
    let mut candidates = Vec::new();
    for (server, role) in servers.iter().zip(["measured", "compared"]) {
        let pods = server.pods(size);
        let has_grpc = is_kontiki(pods.kube).await?;
        let protocols = [Protocol::RestJson, Protocol::RestProtobuf].into_iter();
        for protocol in protocols.chain(has_grpc.then_some(Protocol::Grpc)) {
            let client = PodClient::connect(pods, protocol).await?;
            client.check_decodes_all_fields("pod-0").await?;
            candidates.push(Candidate {
                server,
                pods,
                protocol,
                role,
                label: format!("{role} | {}", protocol.name()),
                client,
            });
        }
    }
    Ok(candidates)
}

async fn print_rates(
    candidates: &[Candidate<'_>],
    workload: Workload,
    repeat: u32,
    output: OutputArgs,
) -> Result<Vec<Value>> {
    let name = workload.name();
    let progress = ProgressBar::new(u64::from(repeat) * candidates.len() as u64);
    let mut rounds: Vec<Vec<Round>> = candidates.iter().map(|_| Vec::new()).collect();
    for _ in 0..repeat {
        for (candidate, rounds) in candidates.iter().zip(&mut rounds) {
            let round = match workload {
                Workload::TypedGet => candidate.run_gets().await,
                _ => candidate.run_watches().await,
            };
            rounds.push(round.with_context(|| format!("{name}: {}", candidate.label))?);
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    let median = |rounds: &[Round], value: fn(&Round) -> f64| {
        let summary = Summary::from_values(rounds.iter().map(value).collect());
        summary.unwrap_or_default().median
    };
    let per_cpu_second = |r: &Round| r.count * 1e6 / (r.server_cpu_us + r.client_cpu_us);
    let mut rows = Vec::new();
    let baseline = median(&rounds[0], per_cpu_second);
    for (candidate, rounds) in candidates.iter().zip(&rounds) {
        let efficiency = median(rounds, per_cpu_second);
        let per_second = median(rounds, |r| r.count / r.elapsed.as_secs_f64());
        let server_cpu_us = median(rounds, |r| r.server_cpu_us / r.count);
        let client_cpu_us = median(rounds, |r| r.client_cpu_us / r.count);
        rows.push(json!({
            "workload": name,
            "server": candidate.role,
            "protocol": candidate.protocol.name(),
            "per_second": per_second,
            "server_cpu_us": server_cpu_us,
            "client_cpu_us": client_cpu_us,
            "per_cpu_second": efficiency,
        }));
        output.progress(format!(
            "| {name} | {} | {per_second:.0} | {server_cpu_us:.1} | {client_cpu_us:.1} | \
             {efficiency:.0} | {:.2} |",
            candidate.label,
            efficiency / baseline,
        ));
    }
    Ok(rows)
}

async fn print_list_sizes(
    candidates: &[Candidate<'_>],
    mask: &[String],
    output: OutputArgs,
) -> Result<Vec<Value>> {
    output.progress(
        "\n| workload | server | protocol | fields | bytes | ratio |\n|---|---|---|---|---|---|",
    );
    let mut rows = Vec::new();
    let mut baseline = None;
    for candidate in candidates {
        let mask = (candidate.protocol == Protocol::Grpc).then_some(mask);
        for fields in [&[][..]].into_iter().chain(mask) {
            let bytes = candidate.client.list_bytes(fields).await?;
            let ratio = bytes as f64 / *baseline.get_or_insert(bytes) as f64;
            rows.push(json!({
                "workload": "list-size",
                "server": candidate.role,
                "protocol": candidate.protocol.name(),
                "fields": fields,
                "bytes": bytes,
            }));
            let fields = match fields {
                [] => "all".into(),
                _ => fields.join(","),
            };
            output.progress(format!(
                "| list-size | {} | {fields} | {bytes} | {ratio:.3} |",
                candidate.label
            ));
        }
    }
    Ok(rows)
}

fn own_cpu_us() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64)
}

impl Candidate<'_> {
    /// Measures `work`, which returns its number of operations.
    async fn measure(&self, work: impl Future<Output = Result<u32>>) -> Result<Round> {
        let server_before = self.server.usage().await?.0;
        let client_before = own_cpu_us()?;
        let start = Instant::now();
        let count = work.await?;
        Ok(Round {
            count: count.into(),
            elapsed: start.elapsed(),
            client_cpu_us: own_cpu_us()? - client_before,
            server_cpu_us: self.server.usage().await?.0 - server_before,
        })
    }

    /// Gets all pods in turn, so that a server's caches of recent responses help only if all fit.
    async fn run_gets(&self) -> Result<Round> {
        let size = self.pods.size;
        let count = Cell::new(0);
        let get_next = async || {
            let number = count.replace(count.get() + 1) % size.pods;
            self.client.get(&format!("pod-{number}")).await
        };
        // The TLS handshakes of the connection pool are not measured.
        try_join_all((0..size.clients).map(|_| get_next())).await?;
        let unmeasured = count.get();
        let get_until = async |end: Instant| loop {
            get_next().await?;
            if Instant::now() >= end {
                return anyhow::Ok(());
            }
        };
        self.measure(async {
            let end = Instant::now() + GET_DURATION;
            try_join_all((0..size.clients).map(|_| get_until(end))).await?;
            Ok(count.get() - unmeasured)
        })
        .await
    }

    /// The patches that cause the events are the same REST requests for every protocol.
    async fn run_watches(&self) -> Result<Round> {
        let pods = self.pods;
        let size = pods.size;
        let changes = WATCH_CHANGES_PER_ROUND.min(size.pods);
        let revision = pods.revision().await?;
        let connections = (0..size.watchers.div_ceil(WATCHES_PER_CONNECTION))
            .map(|_| PodClient::connect(pods, self.protocol));
        let clients = try_join_all(connections).await?;
        let open = async |number: u32| {
            let client = &clients[(number / WATCHES_PER_CONNECTION) as usize];
            anyhow::Ok((client, client.watch(&revision).await?))
        };
        let mut watches: Vec<(&PodClient<'_>, PodWatch)> = stream::iter(0..size.watchers)
            .map(&open)
            .buffer_unordered(size.clients.into())
            .try_collect()
            .await?;
        // The watches have taken the pool's connections, and new ones are not to be measured.
        let writer = PodClient::connect(pods, Protocol::RestJson).await?;
        try_join_all((0..size.clients).map(|_| writer.get("pod-0"))).await?;
        // No pod has this label value yet, so that each patch causes an event.
        let patch = json!({"metadata": {"labels": {"last": revision}}});
        let send_patch = async |number: u32| {
            let name = format!("/pod-{number}");
            let response = pods.send_request(Workload::Patch, Method::PATCH, &name, &patch);
            response.await?.bytes().await?;
            anyhow::Ok(())
        };
        let receiving = watches
            .iter_mut()
            .map(|(client, watch)| watch.receive(client, revision.clone(), changes));
        self.measure(async {
            let patching = stream::iter(0..changes)
                .map(Ok)
                .try_for_each_concurrent(usize::from(size.clients), &send_patch);
            tokio::try_join!(patching, try_join_all(receiving))?;
            Ok(changes * size.watchers)
        })
        .await
    }
}
