//! `kontiki bench kube`: runs each workload alternately on the compared API servers, and prints the
//! result table.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum as _};
use futures::future::try_join_all;
use indicatif::ProgressBar;
use kontiki_cli::OutputArgs;
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_machinery::duration_flags::parse_interval;
use serde_json::{Value, json};

use super::load::{LoadArgs, Workload};
use super::protocols;
use super::servers::{Servers, StartArgs, describe_version};
use super::target::TargetServer;
use crate::process::procfs;
use crate::stats::Summary;

/// Arguments of `kontiki bench kube`.
#[derive(Debug, Args)]
#[command(
    mut_arg("namespace", |arg| arg.help("Namespace to create for the benchmark and delete \
        afterwards [default: a generated name]"))
)]
pub(crate) struct KubeBenchArgs {
    #[command(flatten)]
    kube: KubeArgs,

    /// Kubeconfig of a server to compare with
    #[arg(long, value_name = "FILE")]
    vs: Option<PathBuf>,

    /// Address (host:port) of that server's etcd on this machine. Its CPU time and memory are added
    /// to the server's
    #[arg(long, value_name = "ADDR", requires = "vs", conflicts_with = "start")]
    vs_etcd: Option<SocketAddr>,

    #[command(flatten)]
    start: StartArgs,

    /// Workloads to run [default: all except flood and flood-beat]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    run: Vec<Workload>,

    #[command(flatten)]
    size: LoadArgs,

    /// Field mask of the `list-size` workload
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "metadata.labels,spec.nodeName,status.phase"
    )]
    fields: Vec<String>,

    /// After the workloads, replace 100 pods per second for this long, and report memory
    /// again
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    churn: Option<std::time::Duration>,

    /// At the end, stay idle for this long, and report memory again
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    idle: Option<std::time::Duration>,

    /// Do not delete the pods afterwards
    #[arg(long, conflicts_with = "StartArgs")]
    keep: bool,

    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: &KubeBenchArgs) -> Result<()> {
    kontiki_proto::files::raise_limit().ok();
    if args.start.wanted {
        let mut servers = Servers::prepare(&args.start).await?;
        let outcome = async {
            let clients = servers.start(&args.start).await?;
            compare(args, clients, servers.etcd_version().await?).await
        };
        let outcome = outcome.await;
        return outcome.and(servers.stop().await);
    }
    let etcd = args.vs_etcd.map(|addr| {
        procfs::listening_pid(addr).with_context(|| {
            format!("cannot find a process on this machine that listens on {addr}")
        })
    });
    let mut clients = vec![(args.kube.connect()?, None)];
    if args.vs.is_some() {
        clients.push((
            KubeArgs {
                kubeconfig: args.vs.clone(),
                ..KubeArgs::default()
            }
            .connect()?,
            etcd.transpose()?,
        ));
    }
    compare(args, clients, None).await
}

/// Measures the servers. Each comes with the process ID of its etcd, if that counts toward its
/// usage.
async fn compare(
    args: &KubeBenchArgs,
    clients: Vec<(KubeClient, Option<u32>)>,
    etcd_version: Option<String>,
) -> Result<()> {
    let mut targets = Vec::new();
    let outcome = async {
        for (kube, etcd) in clients {
            targets.push(TargetServer::set_up(kube, args.kube.namespace.as_deref(), etcd).await?);
        }
        measure(args, &targets, etcd_version.as_deref()).await
    };
    let outcome = outcome.await;
    for target in targets.iter().filter(|_| !args.keep && !args.start.wanted) {
        if let Err(error) = target
            .kube
            .send(Method::DELETE, &target.path(""), &Value::Null)
            .await
        {
            eprintln!(
                "warning: cannot delete namespace {}: {error:#}",
                target.namespace
            );
        }
    }
    outcome
}

async fn measure(
    args: &KubeBenchArgs,
    targets: &[TargetServer],
    etcd_version: Option<&str>,
) -> Result<()> {
    let versions = try_join_all(
        targets
            .iter()
            .map(|target| describe_version(&target.kube, etcd_version)),
    )
    .await?;
    args.output
        .progress(format!("version: {}", versions.join(" / ")));
    let encoding = args.size.encoding.name();
    args.output.progress(format!("encoding: {encoding}\n"));
    let mut memory = vec![("before", resident_megabytes(targets).await?)];
    args.output.progress(
        "| workload | per second | p50, ms | p99, ms | CPU, µs per operation |\n\
         |---|---|---|---|---|",
    );
    let runs_by_default = |workload: Workload| {
        workload == Workload::Create || (args.run.is_empty() && workload.is_default())
    };
    let is_selected =
        |workload: &&Workload| runs_by_default(**workload) || args.run.contains(workload);
    let selected = Workload::value_variants().iter().filter(is_selected);
    let (protocol_workloads, workloads): (Vec<Workload>, Vec<_>) =
        selected.partition(|workload| workload.compares_protocols());
    let mut results = Vec::new();
    for workload in workloads {
        results.push(run_workload(args, targets, workload).await?);
        if workload == Workload::Create {
            memory.push(("with the pods", resident_megabytes(targets).await?));
        }
    }
    memory.push(("at the end", resident_megabytes(targets).await?));
    if let Some(duration) = args.churn {
        eprintln!("replacing pods for {duration:?}");
        try_join_all(
            targets
                .iter()
                .map(async |target| target.pods(args.size).churn(duration).await),
        )
        .await?;
        memory.push(("after churn", resident_megabytes(targets).await?));
    }
    if let Some(idle) = args.idle {
        eprintln!("idle for {idle:?}");
        tokio::time::sleep(idle).await;
        memory.push(("after idling", resident_megabytes(targets).await?));
    }
    let output = args.output;
    output.progress("");
    for (label, megabytes) in &memory {
        output.progress(format!("memory {label}, MB: {}", format_cell(megabytes)));
    }
    let protocols = protocols::compare(
        targets,
        args.size,
        &protocol_workloads,
        &args.fields,
        output,
    )
    .await?;
    output.finish(&json!({
        "versions": versions,
        "encoding": encoding,
        "workloads": results,
        "memory_mb": Value::from_iter(memory),
        "protocols": protocols,
    }))
}

/// Runs a workload on each server in turn, prints its row and returns it.
async fn run_workload(
    args: &KubeBenchArgs,
    targets: &[TargetServer],
    workload: Workload,
) -> Result<Value> {
    let name = workload.name();
    let progress = ProgressBar::new(u64::from(args.size.repeat) * targets.len() as u64);
    let mut rounds = vec![Vec::new(); targets.len()];
    for round in 0..args.size.repeat {
        for (target, rounds) in targets.iter().zip(&mut rounds) {
            rounds.push(
                target
                    .run_round(workload, args.size, round)
                    .await
                    .with_context(|| format!("{name} in {}", target.namespace))?,
            );
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    let median = |rounds: &[[f64; 4]], column: usize| {
        Summary::from_values(rounds.iter().map(|round| round[column]).collect())
            .unwrap_or_default()
            .median
    };
    // Each column has one value for each server.
    let columns: [Vec<f64>; 4] =
        std::array::from_fn(|column| rounds.iter().map(|rounds| median(rounds, column)).collect());
    let [per_second, p50_ms, p99_ms, cpu_us] = &columns;
    let cells = columns.each_ref().map(|values| format_cell(values));
    args.output
        .progress(format!("| {name} | {} |", cells.join(" | ")));
    Ok(json!({
        "workload": name,
        "per_second": per_second,
        "p50_ms": p50_ms,
        "p99_ms": p99_ms,
        "cpu_us": cpu_us,
    }))
}

async fn resident_megabytes(targets: &[TargetServer]) -> Result<Vec<f64>> {
    try_join_all(
        targets
            .iter()
            .map(|target| async { anyhow::Ok(target.usage().await?.1 / 1e6) }),
    )
    .await
}

/// Formats one value per server as `measured / compared (ratio)`.
pub(super) fn format_cell(values: &[f64]) -> String {
    let joined = values
        .iter()
        .map(|value| format!("{value:.*}", usize::from(*value < 100.0)))
        .collect::<Vec<_>>()
        .join(" / ");
    if let [measured, baseline] = values {
        format!("{joined} ({:.2})", measured / baseline)
    } else {
        joined
    }
}
