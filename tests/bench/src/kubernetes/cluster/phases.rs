//! Runs the phases of the benchmark on one control plane, and measures each of them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::jiff::Timestamp;
use kontiki_client::kube::KubeClient;
use kontiki_machinery::duration_flags::parse_interval;
use tokio::task::JoinSet;

use super::api::TimedClient;
use super::load::{Load, total_pods};
use super::monitor::{Monitor, UsageSource};
use super::probes;
use super::report::{PhaseReport, Report};
use super::workload::{self, App, WorkloadArgs};
use crate::kubernetes::servers::{Servers, describe_version};

/// The object whose reads are timed during the load.
const READ_PATH: &str = "/api/v1/namespaces/default";

/// The phases that follow the registration of the nodes and the creation of the pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Phase {
    /// Nothing beyond creating the Deployments, which always happens first
    Create,
    /// Start five single-pod Deployments a second, and time their pods and endpoints
    Latency,
    /// Do nothing for 30 seconds
    Idle,
    /// Kill the leader, and time a new Deployment. Requires --start and --servers 3
    Failover,
    /// Kill and restart all servers, and time a new Deployment. Requires --start
    Restart,
    /// Scale every Deployment to between half and one and a half times its size
    Scale,
    /// Replace every pod with a rolling update
    Roll,
    /// Delete the namespaces
    Delete,
}

const IDLE_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(super) struct PhaseArgs {
    #[command(flatten)]
    pub(super) workload: WorkloadArgs,

    /// Phases to run. Their order is fixed
    #[arg(
        long = "run",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "create,latency,scale,roll,delete"
    )]
    pub(super) phases: Vec<Phase>,

    /// Create, scale and roll the Deployments of at most this many pods per second [default: no
    /// limit]
    #[arg(long, value_name = "PODS", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,

    /// Number of Deployments in the latency phase
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    probes: u32,

    /// Let the nodes receive only their pods, and no Services, endpoints or NetworkPolicies
    #[arg(long)]
    pods_only: bool,

    /// Give up if a phase takes longer than this
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = parse_interval)]
    timeout: Duration,
}

struct Run<'a> {
    args: &'a PhaseArgs,
    load: Load,
    monitor: Monitor,
    report: Report,
}

/// Runs the benchmark. `servers` are the control plane's processes, if the benchmark started them.
/// A failure is recorded in the report, after the phases that completed.
pub(super) async fn run(
    args: &PhaseArgs,
    name: String,
    kube: KubeClient,
    servers: Option<&mut Servers>,
) -> Report {
    let source = match &servers {
        Some(servers) => UsageSource::Processes(servers.pids()),
        None => UsageSource::Metrics(Box::new(kube.clone())),
    };
    let load = Load {
        api: TimedClient::new(kube),
        run: format!("bench-{:x}", Timestamp::now().as_millisecond()),
        tracker: Arc::default(),
        rate: args.rate,
    };
    eprintln!(
        "{name}: the nodes and namespaces have the label {}={}",
        workload::RUN_KEY,
        load.run
    );
    let mut run = Run {
        args,
        monitor: Monitor::new(source, load.tracker.clone()),
        load,
        report: Report::new(name, args.workload.nodes),
    };
    let mut nodes = JoinSet::new();
    let cleans_up = servers.is_none();
    let mut outcome = tokio::select! {
        outcome = Box::pin(run.run_phases(&mut nodes, servers)) => outcome,
        () = kontiki_proto::env::terminated() => Err(anyhow::anyhow!("interrupted")),
    };
    run.report.samples = run.monitor.samples();
    run.report.last_node_error = run.load.tracker.last_error();
    if cleans_up {
        eprintln!(
            "cleaning up; if this is interrupted, run `kubectl delete nodes,namespaces -l {}={}`",
            workload::RUN_KEY,
            run.load.run
        );
        outcome = outcome.and(clean_up(&run.load, nodes, args.timeout).await);
    }
    run.report.error = outcome.err().map(|error| format!("{error:#}"));
    run.report
}

/// Deletes what the benchmark created. The nodes must run until their pods are gone.
async fn clean_up(load: &Load, mut nodes: JoinSet<Result<()>>, timeout: Duration) -> Result<()> {
    let deletion = async {
        load.delete_namespaces("").await?;
        nodes.shutdown().await;
        load.delete_nodes().await
    };
    let outcome = tokio::time::timeout(timeout, deletion).await;
    outcome
        .context("timed out")
        .flatten()
        .context("cannot delete the benchmark's namespaces and nodes")
}

/// Runs one phase and measures it. If `times_reads` is set, the API must stay available.
async fn measure<T>(
    run: &Run<'_>,
    name: &'static str,
    times_reads: bool,
    phase: impl Future<Output = Result<T>>,
) -> Result<(PhaseReport, T)> {
    let Run {
        load,
        monitor,
        args,
        ..
    } = run;
    let start = monitor.sample().await?;
    load.api.take_latency();
    let outcome = tokio::select! {
        outcome = phase => outcome,
        error = monitor.watch(name) => Err(error),
        error = load.api.read_repeatedly(READ_PATH), if times_reads => Err(error),
        () = tokio::time::sleep(args.timeout) => Err(anyhow::anyhow!(
            "it did not finish within {:?} (--timeout); {} pods are bound, and {} are running",
            args.timeout,
            load.tracker.bound.get(),
            load.tracker.running.get(),
        )),
    };
    let value = outcome.with_context(|| format!("the phase {name} failed"))?;
    monitor.sample().await?;
    let samples = monitor.samples();
    let samples = &samples[samples.partition_point(|sample| sample.seconds < start.seconds)..];
    let report = PhaseReport::new(name, samples, &load.api.take_latency());
    eprintln!("{name}: {:.1} s", report.seconds);
    Ok((report, value))
}

impl Run<'_> {
    fn wants(&self, phase: Phase) -> bool {
        self.args.phases.contains(&phase)
    }

    async fn run_phases(
        &mut self,
        nodes: &mut JoinSet<Result<()>>,
        servers: Option<&mut Servers>,
    ) -> Result<()> {
        let etcd = match &servers {
            Some(servers) => servers.etcd_version().await?,
            None => None,
        };
        self.report.version = describe_version(&self.load.api.kube, etcd.as_deref()).await?;
        let mut apps = workload::plan(&self.load.run, self.args.workload);
        let registration = async {
            self.load
                .register_nodes(nodes, self.args.workload.nodes, self.args.pods_only)
                .await?;
            self.load.create_namespaces(&apps).await
        };
        let (phase, ()) = measure(self, "register", true, registration).await?;
        self.report.phases.push(phase);
        self.create(&apps).await?;
        if self.wants(Phase::Idle) {
            let idle = async {
                tokio::time::sleep(IDLE_TIME).await;
                Ok(())
            };
            let (phase, ()) = measure(self, "idle", true, idle).await?;
            self.report.phases.push(phase);
        }
        self.run_probes(servers).await?;
        if self.wants(Phase::Scale) {
            let (phase, ()) = measure(self, "scale", true, self.load.scale(&mut apps)).await?;
            self.report.phases.push(phase);
        }
        if self.wants(Phase::Roll) {
            let (phase, ()) = measure(self, "roll", true, self.load.roll(&apps)).await?;
            self.report.phases.push(phase.per_pod(total_pods(&apps)));
        }
        if self.wants(Phase::Delete) {
            let (phase, ()) =
                measure(self, "delete", true, self.load.delete_namespaces("")).await?;
            self.report.phases.push(phase.per_pod(total_pods(&apps)));
        }
        Ok(())
    }

    async fn create(&mut self, apps: &[App]) -> Result<()> {
        let (phase, until_bound) = measure(self, "create", true, self.load.create(apps)).await?;
        let pods = total_pods(apps);
        let mut phase = phase.per_pod(pods);
        phase.seconds_until_bound = Some(until_bound.as_secs_f64());
        let before = self
            .report
            .phases
            .last()
            .map_or(0.0, |phase| phase.peak_megabytes);
        phase.kilobytes_per_pod = Some((phase.peak_megabytes - before) * 1e3 / pods as f64);
        self.report.phases.push(phase);
        Ok(())
    }

    async fn run_probes(&mut self, mut servers: Option<&mut Servers>) -> Result<()> {
        if ![Phase::Latency, Phase::Failover, Phase::Restart]
            .into_iter()
            .any(|phase| self.wants(phase))
        {
            return Ok(());
        }
        probes::create_namespace(&self.load).await?;
        if self.wants(Phase::Latency) {
            let probes = probes::measure_latency(&self.load, self.args.probes, self.args.pods_only);
            let (phase, latency) = measure(self, "latency", true, probes).await?;
            self.report.phases.push(phase.with_probe_latency(&latency));
        }
        for (kind, name) in [(Phase::Failover, "failover"), (Phase::Restart, "restart")] {
            if self.wants(kind) {
                let Some(servers) = servers.as_deref_mut() else {
                    bail!("the phase {name} requires --start");
                };
                self.disrupt(kind, name, servers).await?;
            }
        }
        let deletion =
            tokio::time::timeout(self.args.timeout, probes::delete_namespace(&self.load));
        deletion
            .await
            .context("the namespace of the probes was not deleted in time")?
    }

    async fn disrupt(
        &mut self,
        kind: Phase,
        name: &'static str,
        servers: &mut Servers,
    ) -> Result<()> {
        let disruption = async {
            if kind == Phase::Failover {
                return servers.kill_leader().await;
            }
            servers.kill_all().await?;
            servers.start_stopped_members().await?;
            self.monitor
                .set_source(UsageSource::Processes(servers.pids()));
            Ok(())
        };
        let recovery = probes::measure_recovery(&self.load, name, Box::pin(disruption));
        let (phase, recovery) = measure(self, name, false, recovery).await?;
        self.report.phases.push(phase.with_recovery(&recovery));
        Ok(())
    }
}
