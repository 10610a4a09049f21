//! `kontiki bench cluster`: its flags, and the control planes that it measures one after another.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_cli::OutputArgs;
use kontiki_cluster::client::select::KubeArgs;
use nix::sys::resource::{Resource, getrlimit};

use super::node::POD_CIDR;
use super::phases::{self, Phase, PhaseArgs};
use super::report::{self, Report};
use crate::kubernetes::servers::{Servers, StartArgs, UPSTREAM_COMPONENTS, is_kontiki};

/// Open files that the benchmark needs besides the connections of its nodes.
const SPARE_FILES: u64 = 512;
/// The connections of a server besides those of the nodes.
const SPARE_CONNECTIONS: u64 = 20;

/// Arguments of `kontiki bench cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// Kubeconfig of the cluster to measure. Its user must be an administrator [default: as for
    /// kubectl]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,

    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,

    /// Kubeconfig of a cluster to compare with
    #[arg(long, value_name = "FILE")]
    vs: Option<PathBuf>,

    #[command(flatten)]
    start: StartArgs,

    /// With --start: number of Kontiki servers
    #[arg(long, value_name = "N", default_value_t = 1, requires = "start", value_parser = clap::value_parser!(u8).range(1..=5))]
    #[arg(conflicts_with_all = ["kubeconfig", "context", "vs"])]
    servers: u8,

    #[command(flatten)]
    phases: PhaseArgs,

    /// File to write an SVG chart of pods, CPU usage, memory and traffic to. With two control
    /// planes, it shows the first
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,

    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: &ClusterArgs) -> Result<()> {
    check(args)?;
    let chart_file = args.chart.as_ref().map(|path| {
        // An earlier chart is kept until there is a new one.
        let file = File::options().create(true).append(true).open(path);
        file.with_context(|| format!("cannot create {}", path.display()))
    });
    let chart_file = chart_file.transpose()?;
    let reports = if args.start.wanted {
        measure_started(args).await?
    } else {
        measure_existing(args).await?
    };
    if args.output.is_json() {
        // On one line, as released: scripts collect several runs in one file.
        println!("{}", serde_json::to_string(&reports)?);
    } else {
        println!("{}", report::table(&reports));
    }
    if let Some((mut file, report)) = chart_file.zip(reports.first()) {
        file.set_len(0)
            .and_then(|()| file.write_all(report.chart().as_bytes()))
            .context("cannot write the chart")?;
    }
    for report in &reports {
        if let Some(error) = &report.last_node_error {
            eprintln!(
                "{}: the last failure of a node's connection: {error}",
                report.name
            );
        }
    }
    let errors = reports
        .iter()
        .filter_map(|report| Some(format!("{}: {}", report.name, report.error.as_ref()?)));
    let errors: Vec<String> = errors.collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Rejects a run that would fail only after minutes of load.
fn check(args: &ClusterArgs) -> Result<()> {
    let wants = |phase| args.phases.phases.contains(&phase);
    if wants(Phase::Failover) || wants(Phase::Restart) {
        ensure!(
            args.start.wanted && args.start.kube_apiserver.is_none(),
            "the phases failover and restart kill Kontiki servers: use --start, without --kube-apiserver"
        );
    }
    if wants(Phase::Failover) && args.servers < 3 {
        bail!(
            "the phase failover needs a cluster that survives the loss of a server: use --servers 3"
        );
    }
    if let Some(apiserver) = &args.start.kube_apiserver {
        for binary in UPSTREAM_COMPONENTS.map(|name| apiserver.with_file_name(name)) {
            ensure!(
                binary.is_file(),
                "{} is missing: put it next to kube-apiserver",
                binary.display()
            );
        }
    }
    kontiki_proto::files::raise_limit().context("cannot raise the limit of open files")?;
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let nodes = u64::from(args.phases.workload.nodes);
    let mut needed = nodes + SPARE_FILES;
    if args.start.wanted {
        // A server inherits the limit, and gives API clients three eighths of it.
        let connections = nodes.div_ceil(args.servers.into()) + SPARE_CONNECTIONS;
        needed = needed.max(connections.div_ceil(3) * 8);
    }
    ensure!(
        limit >= needed,
        "the nodes need at least {needed} open files, but the limit is {limit}: raise it with `ulimit -n`"
    );
    Ok(())
}

async fn measure_started(args: &ClusterArgs) -> Result<Vec<Report>> {
    let mut servers = Servers::prepare(&args.start).await?;
    let outcome = async {
        let flags = [format!("--cluster-cidr={POD_CIDR}")];
        let kube = servers
            .start_kontiki(&args.start, args.servers.into(), &flags)
            .await?;
        let mut reports =
            vec![phases::run(&args.phases, "Kontiki".into(), kube, Some(&mut servers)).await];
        if let Some(apiserver) = &args.start.kube_apiserver
            && reports[0].error.is_none()
        {
            servers.kill_all().await?;
            let kube = servers
                .start_upstream(&args.start, apiserver, POD_CIDR)
                .await?;
            reports.push(
                phases::run(&args.phases, "Kubernetes".into(), kube, Some(&mut servers)).await,
            );
        }
        anyhow::Ok(reports)
    };
    let outcome = outcome.await;
    servers.stop().await.and(outcome)
}

async fn measure_existing(args: &ClusterArgs) -> Result<Vec<Report>> {
    let first = KubeArgs {
        kubeconfig: args.kubeconfig.clone(),
        context: args.context.clone(),
        namespace: None,
    };
    let mut clients = vec![first.connect()?];
    if args.kubeconfig.is_none() && args.context.is_none() {
        let path = "/api/v1/pods?limit=1&fieldSelector=metadata.namespace!%3Dkube-system";
        let pods = clients[0].get(path).await?;
        ensure!(
            pods["items"][0].is_null(),
            "kubectl's current cluster runs pods, which the benchmark would disturb: use --start, \
             or name a cluster with --context or --kubeconfig"
        );
    }
    if args.vs.is_some() {
        clients.push(
            KubeArgs {
                kubeconfig: args.vs.clone(),
                ..KubeArgs::default()
            }
            .connect()?,
        );
    }
    let mut reports = Vec::new();
    for kube in clients {
        let name = if is_kontiki(&kube).await? {
            "Kontiki"
        } else {
            "Kubernetes"
        };
        let report = phases::run(&args.phases, name.into(), kube, None).await;
        let has_failed = report.error.is_some();
        reports.push(report);
        if has_failed {
            break;
        }
    }
    Ok(reports)
}
