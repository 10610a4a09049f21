//! The turns of `kontiki bench kube`, and its table.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum as _};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::load::{Pods, Size, USERS, Workload};
use super::servers::{Servers, Start};
use crate::bench::procs::{self, Usage};
use crate::bench::stats::Spread;
use crate::kube::{self, Kube, KubeArgs, Method, Refused};

/// `kontiki bench kube`.
#[derive(Debug, Args)]
#[command(mut_arg("namespace", |arg| arg.help("The namespace to make and delete; by default one with a new name")))]
pub(crate) struct KubeBenchArgs {
    #[command(flatten)]
    kube: KubeArgs,

    /// The kubeconfig of a server to compare with
    #[arg(long, value_name = "FILE")]
    vs: Option<PathBuf>,

    /// That server's etcd on this machine, whose processor time and memory count with it: host:port
    #[arg(long, value_name = "ADDR", requires = "vs")]
    vs_etcd: Option<SocketAddr>,

    #[command(flatten)]
    start: Start,

    /// What to measure; by default everything but the floods
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    run: Vec<Workload>,

    #[command(flatten)]
    size: Size,

    /// Then replace 100 pods a second for so many seconds, and tell the memory again
    #[arg(long, value_name = "SECONDS", value_parser = crate::cli::seconds)]
    churn: Option<std::time::Duration>,

    /// At the end wait so many seconds, and tell the memory again
    #[arg(long, value_name = "SECONDS", value_parser = crate::cli::seconds)]
    idle: Option<std::time::Duration>,

    /// Leave the pods there
    #[arg(long, conflicts_with = "start")]
    keep: bool,
}

/// A server with a namespace of ours.
struct Side {
    kube: Kube,
    namespace: String,
    /// Processes that count with it.
    beside: BTreeSet<u32>,
}

/// Runs the command.
pub(crate) async fn run(args: &KubeBenchArgs) -> Result<()> {
    kontiki_proto::files::raise_limit().ok();
    if args.start.wanted {
        let mut servers = Servers::prepare(&args.start).await?;
        let outcome = async { compare(args, servers.start(&args.start).await?).await }.await;
        return outcome.and(servers.stop().await);
    }
    let etcd = args.vs_etcd.map(|addr| procs::listener(addr).with_context(|| format!("no process of this machine listens at {addr}")));
    let mut wanted = vec![(args.kube.connect()?, None)];
    if args.vs.is_some() {
        wanted.push((KubeArgs { kubeconfig: args.vs.clone(), ..KubeArgs::default() }.connect()?, etcd.transpose()?));
    }
    compare(args, wanted).await
}

/// Measures servers, each with the process that counts with it.
async fn compare(args: &KubeBenchArgs, wanted: Vec<(Kube, Option<u32>)>) -> Result<()> {
    let mut sides = Vec::new();
    let outcome = async {
        for (kube, etcd) in wanted {
            sides.push(Side::open(kube, args.kube.namespace.as_deref(), etcd).await?);
        }
        measure(args, &sides).await
    };
    let outcome = outcome.await;
    for side in sides.iter().filter(|_| !args.keep && !args.start.wanted) {
        if let Err(error) = side.kube.send(Method::DELETE, &side.path(""), &Value::Null).await {
            eprintln!("warning: the namespace {} is still there: {error:#}", side.namespace);
        }
    }
    outcome
}

async fn measure(args: &KubeBenchArgs, sides: &[Side]) -> Result<()> {
    let mut memory = vec![("before", resident(sides).await?)];
    println!("| workload | per second | p50, ms | p99, ms | processor, µs each |\n|---|---|---|---|---|");
    let usual = |workload: Workload| workload == Workload::Create || (args.run.is_empty() && workload.is_usual());
    let chosen = |workload: &&Workload| usual(**workload) || args.run.contains(workload);
    for &workload in Workload::value_variants().iter().filter(chosen) {
        let name = workload.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        let progress = ProgressBar::new(u64::from(args.size.repeat) * sides.len() as u64);
        let mut turns = vec![Vec::new(); sides.len()];
        for turn in 0..args.size.repeat {
            for (side, turns) in sides.iter().zip(&mut turns) {
                turns.push(side.turn(workload, args.size, turn).await.with_context(|| format!("{name} in {}", side.namespace))?);
                progress.inc(1);
            }
        }
        progress.finish_and_clear();
        let median =
            |turns: &[[f64; 4]], column: usize| Spread::of(turns.iter().map(|turn| turn[column]).collect()).unwrap_or_default().median;
        let cells = [0, 1, 2, 3].map(|column| cell(&turns.iter().map(|turns| median(turns, column)).collect::<Vec<_>>()));
        println!("| {name} | {} |", cells.join(" | "));
        if workload == Workload::Create {
            memory.push(("with the pods", resident(sides).await?));
        }
    }
    memory.push(("at the end", resident(sides).await?));
    if let Some(time) = args.churn {
        eprintln!("replacing pods for {time:?}");
        futures::future::try_join_all(sides.iter().map(async |side| side.pods(args.size).churn(time).await)).await?;
        memory.push(("after churn", resident(sides).await?));
    }
    if let Some(idle) = args.idle {
        eprintln!("idle for {idle:?}");
        tokio::time::sleep(idle).await;
        memory.push(("after a rest", resident(sides).await?));
    }
    println!();
    memory.iter().for_each(|(when, megabytes)| println!("memory {when}, MB: {}", cell(megabytes)));
    Ok(())
}

async fn resident(sides: &[Side]) -> Result<Vec<f64>> {
    futures::future::try_join_all(sides.iter().map(|side| async { anyhow::Ok(side.usage().await?.1 / 1e6) })).await
}

/// `ours / theirs (ratio)`.
fn cell(figures: &[f64]) -> String {
    let shown = figures.iter().map(|figure| format!("{figure:.*}", usize::from(*figure < 100.0))).collect::<Vec<_>>().join(" / ");
    if let [ours, theirs] = figures { format!("{shown} ({:.2})", ours / theirs) } else { shown }
}

impl Side {
    async fn open(kube: Kube, name: Option<&str>, beside: Option<u32>) -> Result<Self> {
        let namespace = kube.make_namespace(name).await?;
        let side = Self { kube, namespace, beside: beside.into_iter().collect() };
        let rbac = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{}", side.namespace);
        let role =
            json!({"metadata": {"name": "bench"}, "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "patch"]}]});
        side.kube.send(Method::POST, &format!("{rbac}/roles"), &role).await?;
        let subjects = USERS.map(|name| json!({"kind": "User", "name": name}));
        let binding = json!({"metadata": {"name": "bench"}, "roleRef": {"kind": "Role", "name": "bench"}, "subjects": subjects});
        side.kube.send(Method::POST, &format!("{rbac}/rolebindings"), &binding).await?;
        // A server without controllers makes none, and takes no pod without it.
        match side.kube.send(Method::POST, &side.path("/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await {
            Err(error) if !matches!(error.downcast_ref(), Some(Refused { code: 409, .. })) => Err(error),
            _ => Ok(side),
        }
    }

    fn path(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}{rest}", self.namespace)
    }

    fn pods(&self, size: Size) -> Pods<'_> {
        Pods { kube: &self.kube, namespace: &self.namespace, size }
    }

    /// Microseconds of processor time so far, and resident bytes.
    async fn usage(&self) -> Result<(f64, f64)> {
        let text = kube::success(self.kube.request(Method::GET, "/metrics", "text/plain", &Value::Null).await?).await?.text().await?;
        let value = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            value.with_context(|| format!("the server's /metrics has no {name}"))
        };
        let beside = Usage::of(&self.beside);
        Ok((
            value("process_cpu_seconds_total")? * 1e6 + beside.cpu_us as f64,
            value("process_resident_memory_bytes")? + beside.resident as f64,
        ))
    }

    /// The columns of the table.
    async fn turn(&self, workload: Workload, size: Size, turn: u32) -> Result<[f64; 4]> {
        let before = self.usage().await?.0;
        let done = self.pods(size).turn(workload, turn).await?;
        let (count, millis) = (f64::from(done.count), |share| done.latency.quantile(share) as f64 / 1e6);
        Ok([count / done.took.as_secs_f64(), millis(0.5), millis(0.99), (self.usage().await?.0 - before) / count])
    }
}
